//! The etcd watch clients.
//!
//! They start at their last revision, at the current one, in the past or in the future. They use
//! filters, fragments and progress requests, and some read too slowly to keep up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_proto::etcd::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::load::{Client, REQUEST_TIMEOUT};
use crate::history::{Record, WatchFrame, WatchParams, WatchRecord};
use crate::load::etcd;
use crate::load::kv::KEY_PREFIX;
use crate::load::watch::KEY_PREFIX_END;
use crate::sim::runtime::trace::TraceEvent;

/// How often an idle watcher checks whether it should stop or switch members.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How a client behaves during one watch.
struct WatchBehavior {
    /// The approximate interval between progress requests. 0 disables them.
    progress_interval_ms: u64,
    /// The longest time that the client waits before reading the next response.
    max_read_delay_ms: u64,
    /// When the client switches to another member, so that every member has to serve catch-up
    /// watches.
    switch_member_at: Instant,
}

impl Client {
    /// Runs one watch after another, most of them resuming where the previous one ended.
    pub(super) async fn run_watches(mut self) {
        let mut next_revision = 1;
        let mut oldest = None;
        while !self.load.stop_watching.load(Ordering::Relaxed) {
            let watch_id = self.load.next_watch_id.fetch_add(1, Ordering::Relaxed);
            let params = self.random_params(next_revision, oldest);
            let behavior = self.random_behavior();
            self.record_frame(watch_id, WatchFrame::Requested(params.clone()));
            match self
                .run_watch(watch_id, &params, &behavior, &mut next_revision)
                .await
            {
                Ok(()) => return,
                Err(0) => {}
                Err(compact) => oldest = Some(compact),
            }
            self.record_frame(watch_id, WatchFrame::Closed);
            self.next_member();
            tokio::time::sleep(Duration::from_millis(self.rng.between(5, 200))).await;
        }
    }

    /// Chooses the parameters of the next watch. `oldest` is the compact revision reported when an
    /// earlier watch started too far back.
    fn random_params(&mut self, next_revision: i64, oldest: Option<i64>) -> WatchParams {
        let (key, end) = match self.rng.below(6) {
            0 => (format!("{KEY_PREFIX}k0"), String::new()),
            1 => (format!("{KEY_PREFIX}k1"), format!("{KEY_PREFIX}k3")),
            _ => (KEY_PREFIX.to_owned(), KEY_PREFIX_END.to_owned()),
        };
        let to_i64 = |n: u64| i64::try_from(n).unwrap_or(0);
        let start = match self.rng.below(8) {
            3 | 4 => oldest.unwrap_or(next_revision),
            0 => 0,
            1 => (next_revision - to_i64(self.rng.below(60))).max(1),
            2 => next_revision + to_i64(self.rng.below(40)),
            _ => next_revision,
        };
        let mut chance = |per_million| self.rng.chance(per_million);
        let prev = chance(300_000);
        let no_put = chance(100_000);
        let no_delete = chance(150_000);
        WatchParams {
            key,
            end,
            start,
            prev,
            no_put,
            no_delete,
            fragment: chance(200_000),
        }
    }

    fn random_behavior(&mut self) -> WatchBehavior {
        WatchBehavior {
            progress_interval_ms: *self.rng.pick(&[0, 0, 15, 150, 700]),
            max_read_delay_ms: *self.rng.pick(&[0, 0, 0, 20, 400, 3_000]),
            switch_member_at: Instant::now()
                + Duration::from_millis(self.rng.between(2_000, 20_000)),
        }
    }

    fn record_frame(&self, watch_id: u64, frame: WatchFrame) {
        let at = self.trace().now();
        let member = self.member;
        let record = WatchRecord {
            watch: watch_id,
            client: self.number,
            member,
            at,
            frame,
        };
        self.trace()
            .record(self.process.node(), TraceEvent::Response, watch_id, 7);
        self.load.recorder.record(Record::Watch(record));
    }

    /// Runs a watch until the workload stops (`Ok`) or the watch ends. The error is the compact
    /// revision if compaction ended it, and 0 otherwise.
    async fn run_watch(
        &mut self,
        watch_id: u64,
        params: &WatchParams,
        behavior: &WatchBehavior,
        next_revision: &mut i64,
    ) -> Result<(), i64> {
        let (requests, outgoing) = mpsc::channel(4);
        // The channel is still empty, so this cannot fail.
        let _ = requests.try_send(etcd::watch_request(params, true));
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let opened = tokio::time::timeout(
            REQUEST_TIMEOUT,
            WatchClient::new(self.channel()).watch(outgoing),
        )
        .await;
        let Ok(Ok(stream)) = opened else {
            return Err(0);
        };
        let mut stream = stream.into_inner();
        let mut next_progress_request = Instant::now();
        let pause = if behavior.progress_interval_ms == 0 {
            IDLE_POLL_INTERVAL
        } else {
            Duration::from_millis(behavior.progress_interval_ms).min(IDLE_POLL_INTERVAL)
        };
        loop {
            if behavior.progress_interval_ms > 0 && Instant::now() >= next_progress_request {
                next_progress_request = Instant::now()
                    + Duration::from_millis(self.rng.between(
                        behavior.progress_interval_ms / 2,
                        behavior.progress_interval_ms,
                    ));
                // Dropping a progress request is harmless, because the next one follows soon.
                let _ = requests.try_send(etcd::progress_request());
            }
            let response = tokio::select! {
                biased;
                response = stream.message() => response,
                () = tokio::time::sleep(pause) => {
                    if self.load.stop_watching.load(Ordering::Relaxed) {
                        return Ok(());
                    }
                    if Instant::now() > behavior.switch_member_at && !self.is_stopped() {
                        return Err(0);
                    }
                    continue;
                }
            };
            let Ok(Some(response)) = response else {
                return Err(0);
            };
            self.handle_response(watch_id, response, next_revision)?;
            // Slow watchers catch up at the end of the run, so that the checks can require every
            // watcher to have every event.
            if behavior.max_read_delay_ms > 0 && !self.is_stopped() {
                tokio::time::sleep(Duration::from_millis(
                    self.rng.below(behavior.max_read_delay_ms),
                ))
                .await;
            }
        }
    }

    /// Records a watch response. Returns the compact revision as an error if the watch was
    /// cancelled.
    fn handle_response(
        &self,
        watch_id: u64,
        response: pb::WatchResponse,
        next_revision: &mut i64,
    ) -> Result<(), i64> {
        let ended = response.canceled.then_some(response.compact_revision);
        self.record_frame(watch_id, etcd::to_watch_frame(response, next_revision));
        ended.map_or(Ok(()), Err)
    }
}
