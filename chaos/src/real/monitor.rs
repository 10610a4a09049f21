//! Continuously polls the store's members for their Raft status (leader, term, applied index) and
//! for whether they serve linearizable reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{
    MemberListRequest, MemberListResponse, RangeRequest, StatusRequest,
};
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::history::{MemberSample, Nanos, Record, Recorder, Role};
use crate::load::dial::ServerPort;
use crate::load::kv::RunContext;

/// How often each member is polled by default.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A member that does not respond within this time counts as not serving.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// A member's status is recorded when its role or term changes, and at least this often.
const MAX_SAMPLE_INTERVAL: Nanos = 500_000_000;

/// The observed leaders, and how many reads each member has served.
pub(crate) struct MemberMonitor {
    inner: Mutex<Inner>,
    poll_interval: Duration,
}

impl Default for MemberMonitor {
    fn default() -> Self {
        Self::with_poll_interval(POLL_INTERVAL)
    }
}

#[derive(Default)]
struct Inner {
    /// The leader of each term, and when it was first observed.
    terms: BTreeMap<u64, (usize, Nanos)>,
    /// How many linearizable reads each member has answered.
    reads: BTreeMap<usize, u64>,
    /// The last recorded status of each member.
    last_samples: BTreeMap<usize, MemberSample>,
}

impl MemberMonitor {
    pub(crate) fn with_poll_interval(poll_interval: Duration) -> Self {
        Self {
            inner: Mutex::default(),
            poll_interval,
        }
    }

    /// Returns the member and term of the leader with the highest observed term.
    pub(crate) fn leader(&self) -> Option<(usize, u64)> {
        let inner = self.inner.lock();
        inner
            .terms
            .last_key_value()
            .map(|(term, (member, _))| (*member, *term))
    }

    /// Returns the term, leader and time of every observed election.
    pub(crate) fn elections(&self) -> Vec<(u64, usize, Nanos)> {
        let inner = self.inner.lock();
        inner
            .terms
            .iter()
            .map(|(term, (member, at))| (*term, *member, *at))
            .collect()
    }

    fn read_count(&self, member: usize) -> u64 {
        self.inner.lock().reads.get(&member).copied().unwrap_or(0)
    }

    fn record_sample(&self, sample: MemberSample, recorder: &Recorder) {
        let mut inner = self.inner.lock();
        if sample.role == Role::Leader {
            inner
                .terms
                .entry(sample.term)
                .or_insert((sample.member, sample.at));
        }
        let last = inner.last_samples.get(&sample.member);
        let is_unchanged = last.is_some_and(|l| {
            l.role == sample.role && l.term == sample.term && sample.at < l.at + MAX_SAMPLE_INTERVAL
        });
        if !is_unchanged {
            inner.last_samples.insert(sample.member, sample.clone());
            recorder.record(Record::Sample(sample));
        }
    }

    fn record_read(&self, member: usize) {
        *self.inner.lock().reads.entry(member).or_default() += 1;
    }
}

/// A connection to one member.
struct MemberConnection {
    port: ServerPort,
    channel: Channel,
    /// The number of consecutive failed requests.
    failures: u32,
}

impl MemberConnection {
    fn new(port: &ServerPort) -> Option<Self> {
        let channel = probe_channel(port)?;
        Some(Self {
            port: port.clone(),
            channel,
            failures: 0,
        })
    }

    /// Records whether a request succeeded, and reconnects after every second consecutive failure.
    /// An existing connection can take a long time to notice a cut, but a new one does not.
    fn record_result(&mut self, succeeded: bool) {
        self.failures = if succeeded { 0 } else { self.failures + 1 };
        if self.failures > 0
            && self.failures.is_multiple_of(2)
            && let Some(new_channel) = probe_channel(&self.port)
        {
            self.channel = new_channel;
        }
    }
}

fn probe_channel(port: &ServerPort) -> Option<Channel> {
    port.channel(|endpoint| {
        endpoint
            .connect_timeout(PROBE_TIMEOUT)
            .timeout(PROBE_TIMEOUT)
    })
    .ok()
}

/// Polls one member for its status and with linearizable reads until the run stops. `incarnation`
/// returns how many times the member has started.
///
/// The two loops are independent. Without a leader, each read runs into its timeout, and that is
/// when the status matters most.
pub(crate) async fn monitor_member(
    run: Arc<RunContext>,
    monitor: Arc<MemberMonitor>,
    member: usize,
    incarnation: Arc<dyn Fn() -> u32 + Send + Sync>,
) {
    let (Some(status_connection), Some(read_connection)) = (
        MemberConnection::new(&run.members[member]),
        MemberConnection::new(&run.members[member]),
    ) else {
        return;
    };
    tokio::join!(
        poll_status(&run, &monitor, member, status_connection, &*incarnation),
        poll_reads(&run, &monitor, member, read_connection)
    );
}

async fn poll_status(
    run: &RunContext,
    monitor: &MemberMonitor,
    member: usize,
    mut connection: MemberConnection,
    incarnation: &(dyn Fn() -> u32 + Send + Sync),
) {
    while !run.stop.load(Ordering::Relaxed) {
        let sample = fetch_status(&connection.channel).await;
        connection.record_result(sample.is_some());
        monitor.record_sample(
            MemberSample {
                at: run.now(),
                member,
                incarnation: incarnation(),
                ..sample.unwrap_or_default()
            },
            &run.recorder,
        );
        run.env.sleep(monitor.poll_interval).await;
    }
}

async fn poll_reads(
    run: &RunContext,
    monitor: &MemberMonitor,
    member: usize,
    mut connection: MemberConnection,
) {
    while !run.stop.load(Ordering::Relaxed) {
        let range = RangeRequest {
            key: "chaos/served".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let read = KvClient::new(connection.channel.clone()).range(range).await;
        connection.record_result(read.is_ok());
        if read.is_ok() {
            monitor.record_read(member);
        }
        run.env.sleep(monitor.poll_interval).await;
    }
}

/// Returns a member's status, or `None` if the member does not respond or has not loaded its state
/// yet.
async fn fetch_status(channel: &Channel) -> Option<MemberSample> {
    let status = MaintenanceClient::new(channel.clone())
        .status(StatusRequest {})
        .await
        .ok()?
        .into_inner();
    let header = status.header?;
    // The port is open, but the member has not loaded its Raft state from disk yet.
    if status.raft_term == 0 {
        return None;
    }
    let role = match status {
        _ if status.leader == header.member_id && status.leader != 0 => Role::Leader,
        _ if status.is_learner => Role::Learner,
        _ => Role::Follower,
    };
    Some(MemberSample {
        role,
        id: header.member_id,
        term: status.raft_term,
        applied: status.raft_applied_index,
        committed: status.raft_index,
        revision: header.revision,
        ..MemberSample::default()
    })
}

/// Waits until a member answers a linearizable read. Returns `false` on timeout.
pub(crate) async fn wait_until_serving(
    run: &RunContext,
    monitor: &MemberMonitor,
    member: usize,
    max_wait: Duration,
) -> bool {
    let start = run.env.now_mono();
    let reads = monitor.read_count(member);
    while run.env.now_mono().since(start) < max_wait {
        if monitor.read_count(member) > reads {
            return true;
        }
        run.env.sleep(POLL_INTERVAL).await;
    }
    false
}

/// Waits until a member reports that it is a voter, because a joining member starts as a learner.
/// Returns `false` on timeout.
pub(crate) async fn wait_until_voter(run: &RunContext, member: usize, max_wait: Duration) -> bool {
    let voting = async {
        loop {
            // Reconnect for each attempt, because the process may not have started yet.
            if let Some(member_channel) = probe_channel(&run.members[member])
                && let Ok(list) = ClusterClient::new(member_channel)
                    .member_list(MemberListRequest { linearizable: true })
                    .await
                && let MemberListResponse {
                    header: Some(header),
                    members,
                } = list.into_inner()
                && members
                    .iter()
                    .any(|member| member.id == header.member_id && !member.is_learner)
            {
                return;
            }
            run.env.sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(max_wait, voting).await.is_ok()
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, AtomicU32};

    use axum::routing::{any, post};
    use kontiki_proto::env::SystemEnv;
    use kontiki_proto::etcd::etcdserverpb::{ResponseHeader, StatusResponse};
    use tonic::server::Grpc;
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;
    use tonic_prost::ProstCodec;

    use super::*;
    use crate::history::Header;
    use crate::plan::KvLoad;

    #[derive(Default)]
    struct RequestCounts {
        statuses: AtomicU32,
        reads: AtomicU32,
    }

    /// A mock member that answers status requests but never answers a read.
    fn mock_member(counts: &Arc<RequestCounts>) -> Routes {
        let status_counts = counts.clone();
        let read_counts = counts.clone();
        let status = tower::service_fn(|_: tonic::Request<StatusRequest>| async {
            let header = Some(ResponseHeader {
                member_id: 7,
                ..ResponseHeader::default()
            });
            Ok(tonic::Response::new(StatusResponse {
                header,
                leader: 7,
                raft_term: 3,
                ..StatusResponse::default()
            }))
        });
        let handle_status = move |request: axum::extract::Request| async move {
            status_counts.statuses.fetch_add(1, Ordering::Relaxed);
            Grpc::new(ProstCodec::<StatusResponse, StatusRequest>::default())
                .unary(status, request)
                .await
        };
        let hang = move || async move {
            read_counts.reads.fetch_add(1, Ordering::Relaxed);
            pending::<()>().await;
        };
        axum::Router::new()
            .route("/etcdserverpb.Maintenance/Status", post(handle_status))
            .route("/etcdserverpb.KV/Range", any(hang))
            .into()
    }

    #[tokio::test]
    async fn status_polling_is_not_blocked_by_reads() {
        let counts = Arc::new(RequestCounts::default());
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = ServerPort {
            address: incoming.local_addr().unwrap().to_string(),
            credentials: None,
        };
        let server = tokio::spawn(
            Server::builder()
                .add_routes(mock_member(&counts))
                .serve_with_incoming(incoming),
        );
        let env = Arc::new(SystemEnv::new());
        let recorder = Recorder::in_memory(Header::default());
        let members = vec![port];
        let run = RunContext {
            env,
            started_at: OnceLock::new(),
            stop: AtomicBool::new(false),
            members,
            seed: 0,
            load: KvLoad::default(),
            recorder,
        };
        let run = Arc::new(run);
        let monitor = Arc::new(MemberMonitor::default());
        let monitor_task = tokio::spawn(monitor_member(
            run.clone(),
            monitor.clone(),
            0,
            Arc::new(|| 1),
        ));
        let count = || {
            (
                counts.statuses.load(Ordering::Relaxed),
                counts.reads.load(Ordering::Relaxed),
            )
        };
        while count().0 < count().1 + 2 {
            assert!(
                count().1 < 20,
                "the status was polled only as often as reads completed: {:?}",
                count()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(monitor.leader(), Some((0, 3)));
        run.stop.store(true, Ordering::Relaxed);
        monitor_task.abort();
        server.abort();
    }
}
