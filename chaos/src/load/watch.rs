//! Watch workload: clients that watch all workload keys and, after a failure, resume from their
//! last revision at the next member.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use kontiki_proto::etcd::etcdserverpb::WatchResponse;
use kontiki_proto::etcd::etcdserverpb::watch_client::WatchClient;
use tokio_stream::StreamExt as _;
use tonic::Streaming;

use super::dial::ServerPort;
use super::etcd;
use super::kv::{KEY_PREFIX, RunContext};
use crate::history::{Record, WatchFrame, WatchParams, WatchRecord};

/// The range end that selects all keys with [`KEY_PREFIX`].
pub const KEY_PREFIX_END: &str = "chaos0";

/// How often a watcher requests a progress notification. The watcher switches members after three
/// intervals without a message.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The watcher tries the next member if connecting takes longer than this.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Opens a watch on `member`, and requests progress notifications periodically.
pub(super) async fn open_watch(
    member: &ServerPort,
    params: &WatchParams,
) -> Result<Streaming<WatchResponse>> {
    let create = etcd::watch_request(params, false);
    let ticks =
        tokio_stream::wrappers::IntervalStream::new(tokio::time::interval(PROGRESS_INTERVAL))
            .skip(1);
    let requests = tokio_stream::once(create).chain(ticks.map(|_| etcd::progress_request()));
    let channel = member.channel(|endpoint| {
        endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PROGRESS_INTERVAL)
            .keep_alive_timeout(PROGRESS_INTERVAL)
            .keep_alive_while_idle(true)
    })?;
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    Ok(
        tokio::time::timeout(CONNECT_TIMEOUT * 2, client.watch(requests))
            .await??
            .into_inner(),
    )
}

/// Watches until the run stops. Calls `on_created` each time the server creates a watch.
///
/// # Errors
/// Fails if a member's address is invalid.
pub async fn run_watcher(
    run: Arc<RunContext>,
    id: u16,
    on_created: Arc<dyn Fn() + Send + Sync>,
) -> Result<()> {
    let mut member = usize::from(id) % run.members.len();
    let mut next_revision = 1_i64;
    while !run.stop.load(Ordering::Relaxed) {
        let params = WatchParams {
            key: KEY_PREFIX.into(),
            end: KEY_PREFIX_END.into(),
            start: next_revision,
            prev: id.is_multiple_of(2),
            ..WatchParams::default()
        };
        let watch = run.recorder.next_id();
        let record_frame = |frame: WatchFrame| {
            run.recorder.record(Record::Watch(WatchRecord {
                watch,
                client: id,
                member,
                at: run.now(),
                frame,
            }))
        };
        record_frame(WatchFrame::Requested(params.clone()));
        if let Ok(mut stream) = open_watch(&run.members[member], &params).await {
            record_stream(
                &run,
                &mut stream,
                &mut next_revision,
                &record_frame,
                &*on_created,
            )
            .await;
        }
        record_frame(WatchFrame::Closed);
        member = (member + 1) % run.members.len();
        run.env.sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Records the frames of one watch and advances `next_revision`, until the watch ends or times out,
/// or the run stops.
async fn record_stream(
    run: &RunContext,
    stream: &mut Streaming<WatchResponse>,
    next_revision: &mut i64,
    record_frame: &(impl Fn(WatchFrame) + Sync),
    on_created: &(dyn Fn() + Send + Sync),
) {
    while !run.stop.load(Ordering::Relaxed) {
        let Ok(Ok(Some(response))) =
            tokio::time::timeout(PROGRESS_INTERVAL * 3, stream.message()).await
        else {
            return;
        };
        let WatchResponse {
            created, canceled, ..
        } = response;
        record_frame(etcd::to_watch_frame(response, next_revision));
        if canceled {
            return;
        }
        if created {
            on_created();
        }
    }
}
