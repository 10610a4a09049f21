//! Clients that write through every member, and the time in which none succeeds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use kontiki_local::launch::wait::retry;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{PutRequest, StatusRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};
use tonic::transport::{Channel, Endpoint};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Writes overlap, so that one that waits for a lost leader does not delay the next.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than the request timeout of both stores, which therefore report most failures themselves.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A shorter pause between two acknowledged writes does not count. Nor does the time of one commit.
const MIN_OUTAGE: Duration = Duration::from_millis(500);

pub(super) struct Writers {
    channels: Vec<Channel>,
}

/// Writes a value that needs a large packet.
async fn put(channel: Channel) -> Result<()> {
    let request = PutRequest {
        key: "key".into(),
        value: vec![b'v'; 2_000].into(),
        ..PutRequest::default()
    };
    KvClient::new(channel).put(request).await?;
    Ok(())
}

impl Writers {
    /// Waits until every member takes writes. Must run in the clients' network namespace.
    pub(super) async fn connect(members: Vec<SocketAddr>) -> Result<Self> {
        let channels = members.into_iter().map(|member| async move {
            let endpoint = Endpoint::try_from(format!("http://{member}"))?.timeout(WRITE_TIMEOUT);
            let channel = endpoint.connect_lazy();
            let written = retry(START_TIMEOUT, WRITE_INTERVAL, |_| put(channel.clone())).await;
            written.with_context(|| format!("the member at {member} takes no writes"))?;
            anyhow::Ok(channel)
        });
        let channels = try_join_all(channels).await?;
        Ok(Self { channels })
    }

    /// Returns the index of the member that says that it leads.
    pub(super) async fn leader(&self) -> Result<usize> {
        for (index, channel) in self.channels.iter().enumerate() {
            let mut client = MaintenanceClient::new(channel.clone());
            let status = client.status(StatusRequest {}).await?.into_inner();
            if status
                .header
                .is_some_and(|it| it.member_id == status.leader)
            {
                return Ok(index);
            }
        }
        anyhow::bail!("no member is the leader")
    }

    /// Writes through every member for `duration`, and returns the time without a success.
    pub(super) async fn outage(&self, duration: Duration, commit_time: Duration) -> Duration {
        let started = Instant::now();
        let acknowledged = Arc::new(Mutex::new(vec![Duration::ZERO]));
        // The timeout of a write bounds their number.
        let mut writes = JoinSet::new();
        let mut ticks = interval(WRITE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while timeout_at(started + duration, ticks.tick()).await.is_ok() {
            for channel in self.channels.iter().cloned() {
                let acknowledged = Arc::clone(&acknowledged);
                writes.spawn(async move {
                    if put(channel).await.is_ok() {
                        acknowledged.lock().push(started.elapsed());
                    }
                });
            }
            while writes.try_join_next().is_some() {}
        }
        writes.shutdown().await;
        let mut times = acknowledged.lock();
        times.push(duration);
        time_without_writes(&times, commit_time)
    }
}

/// Adds up the long pauses between consecutive `times`.
fn time_without_writes(times: &[Duration], commit_time: Duration) -> Duration {
    let pauses = times
        .windows(2)
        .map(|pair| pair[1].saturating_sub(pair[0] + commit_time));
    pauses.filter(|pause| *pause >= MIN_OUTAGE).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_pauses_count_including_the_last() {
        let times = [0, 200, 1_700, 1_900, 2_300, 5_000].map(Duration::from_millis);
        let millis = |ms| time_without_writes(&times, Duration::from_millis(ms)).as_millis();
        assert_eq!([millis(0), millis(1_200)], [4_200, 1_500]);
    }
}
