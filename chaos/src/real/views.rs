//! What members say of themselves, watched all the time: who leads, in which term, how far they are; and whether each of them serves.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{MemberListRequest, MemberListResponse, RangeRequest, StatusRequest, kv_client::KvClient};
use tonic::transport::Channel;

use crate::history::{At, Record, Recorder, Role, Sample};
use crate::load::dial::Port;
use crate::load::kv::Run;

/// How often members are asked.
const POLL: Duration = Duration::from_millis(20);

/// Who does not answer in this time does not serve.
const PATIENCE: Duration = Duration::from_millis(400);

/// A member's state is recorded when it changes, and at least this often.
const AT_LEAST: At = 500_000_000;

/// Answers that are remembered for each member; older ones are forgotten in blocks.
const REMEMBERED: usize = 1 << 20;

/// What is known of leadership and service.
#[derive(Default)]
pub(crate) struct Views {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Terms, with who leads in each and when that was first seen.
    terms: BTreeMap<u64, (usize, At)>,
    /// When each member answered a linearizable read.
    served: BTreeMap<usize, Vec<At>>,
    /// The last state of each member.
    last: BTreeMap<usize, Sample>,
}

impl Views {
    /// Who leads in the highest term that a leader was seen in: member and term.
    pub(crate) fn leader(&self) -> Option<(usize, u64)> {
        let inner = self.inner.lock().expect("no holder of this lock panics");
        inner.terms.last_key_value().map(|(term, (member, _))| (*member, *term))
    }

    /// Changes of leader, with their times.
    pub(crate) fn elections(&self) -> Vec<(u64, usize, At)> {
        let inner = self.inner.lock().expect("no holder of this lock panics");
        inner.terms.iter().map(|(term, (member, at))| (*term, *member, *at)).collect()
    }

    /// When all these members had answered a linearizable read after `from`.
    pub(crate) fn all_served_after(&self, members: &[usize], from: At) -> Option<At> {
        let inner = self.inner.lock().expect("no holder of this lock panics");
        let first = |member: &usize| {
            let times = inner.served.get(member)?;
            times.get(times.partition_point(|at| *at <= from)).copied()
        };
        members.iter().map(first).try_fold(0, |latest, at| at.map(|at| latest.max(at)))
    }

    fn sampled(&self, sample: Sample, recorder: &Recorder) {
        let mut inner = self.inner.lock().expect("no holder of this lock panics");
        if sample.role == Role::Leader {
            inner.terms.entry(sample.term).or_insert((sample.member, sample.at));
        }
        let last = inner.last.get(&sample.member);
        let same = last.is_some_and(|l| l.role == sample.role && l.term == sample.term && sample.at < l.at + AT_LEAST);
        if !same {
            inner.last.insert(sample.member, sample.clone());
            recorder.record(Record::Sample(sample));
        }
    }

    fn answered(&self, member: usize, at: At) {
        let mut inner = self.inner.lock().expect("no holder of this lock panics");
        let times = inner.served.entry(member).or_default();
        times.push(at);
        if times.len() > REMEMBERED {
            times.drain(..REMEMBERED / 2);
        }
    }
}

/// A connection to one member.
struct Link {
    port: Port,
    channel: Channel,
    /// Requests in a row that had no answer.
    silent: u32,
}

impl Link {
    fn new(port: &Port) -> Option<Self> {
        let channel = channel(port)?;
        Some(Self { port: port.clone(), channel, silent: 0 })
    }

    /// Whether the last request was answered. A connection that was cut may take long to notice: a new one does not.
    fn heard(&mut self, answered: bool) {
        self.silent = if answered { 0 } else { self.silent + 1 };
        if self.silent > 0
            && self.silent.is_multiple_of(2)
            && let Some(fresh) = channel(&self.port)
        {
            self.channel = fresh;
        }
    }
}

fn channel(port: &Port) -> Option<Channel> {
    port.channel(|to| to.connect_timeout(PATIENCE).timeout(PATIENCE)).ok()
}

/// Asks one member for its state, and for linearizable reads, until the run stops. `life` counts its starts.
///
/// The two do not wait for each other: while there is no leader a read takes all of its time, and that is when the state is wanted.
pub(crate) async fn watch(run: Arc<Run>, views: Arc<Views>, member: usize, life: Arc<dyn Fn() -> u32 + Send + Sync>) {
    let (Some(states), Some(reads)) = (Link::new(&run.members[member]), Link::new(&run.members[member])) else { return };
    tokio::join!(watch_state(&run, &views, member, states, &*life), watch_service(&run, &views, member, reads));
}

async fn watch_state(run: &Run, views: &Views, member: usize, mut link: Link, life: &(dyn Fn() -> u32 + Send + Sync)) {
    while !run.stop.load(Ordering::Relaxed) {
        let state = state(&link.channel).await;
        link.heard(state.is_some());
        views.sampled(Sample { at: run.now(), member, life: life(), ..state.unwrap_or_default() }, &run.recorder);
        run.env.sleep(POLL).await;
    }
}

async fn watch_service(run: &Run, views: &Views, member: usize, mut link: Link) {
    while !run.stop.load(Ordering::Relaxed) {
        let range = RangeRequest { key: "chaos/served".into(), count_only: true, ..RangeRequest::default() };
        let read = KvClient::new(link.channel.clone()).range(range).await;
        link.heard(read.is_ok());
        if read.is_ok() {
            views.answered(member, run.now());
        }
        run.env.sleep(POLL).await;
    }
}

/// What a member says of itself; nothing if it does not answer, or does not know yet.
async fn state(link: &Channel) -> Option<Sample> {
    let status = MaintenanceClient::new(link.clone()).status(StatusRequest {}).await.ok()?.into_inner();
    let header = status.header?;
    // Its port is open, and it has not yet looked at what its disk says of consensus.
    if status.raft_term == 0 {
        return None;
    }
    let role = match status {
        _ if status.leader == header.member_id && status.leader != 0 => Role::Leader,
        _ if status.is_learner => Role::Learner,
        _ => Role::Follower,
    };
    Some(Sample {
        role,
        id: header.member_id,
        term: status.raft_term,
        applied: status.raft_applied_index,
        committed: status.raft_index,
        revision: header.revision,
        ..Sample::default()
    })
}

/// Waits until a member answers a linearizable read that is asked from now on.
pub(crate) async fn serves(env: &dyn Env, run: &Run, views: &Views, member: usize, limit: Duration) -> bool {
    let from = run.now();
    let until = from + u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
    while run.now() < until {
        if views.all_served_after(&[member], from).is_some() {
            return true;
        }
        env.sleep(POLL).await;
    }
    false
}

/// Waits until a member says that it has a vote: one that joins is a learner first.
pub(crate) async fn votes(run: &Run, member: usize, limit: Duration) -> bool {
    let voting = async {
        loop {
            // A new connection each time: the process may not be there yet.
            if let Some(link) = channel(&run.members[member])
                && let Ok(list) = ClusterClient::new(link).member_list(MemberListRequest { linearizable: true }).await
                && let MemberListResponse { header: Some(header), members } = list.into_inner()
                && members.iter().any(|member| member.id == header.member_id && !member.is_learner)
            {
                return;
            }
            run.env.sleep(POLL).await;
        }
    };
    tokio::time::timeout(limit, voting).await.is_ok()
}

#[cfg(test)]
mod tests {
    use std::future::pending;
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
    struct Asked {
        states: AtomicU32,
        reads: AtomicU32,
    }

    /// A member that answers what it is, and never a read.
    fn leaderless(asked: &Arc<Asked>) -> Routes {
        let (states, reads) = (asked.clone(), asked.clone());
        let status = tower::service_fn(|_: tonic::Request<StatusRequest>| async {
            let header = Some(ResponseHeader { member_id: 7, ..ResponseHeader::default() });
            Ok(tonic::Response::new(StatusResponse { header, leader: 7, raft_term: 3, ..StatusResponse::default() }))
        });
        let answer = move |request: axum::extract::Request| async move {
            states.states.fetch_add(1, Ordering::Relaxed);
            Grpc::new(ProstCodec::<StatusResponse, StatusRequest>::default()).unary(status, request).await
        };
        let silence = move || async move {
            reads.reads.fetch_add(1, Ordering::Relaxed);
            pending::<()>().await;
        };
        axum::Router::new().route("/etcdserverpb.Maintenance/Status", post(answer)).route("/etcdserverpb.KV/Range", any(silence)).into()
    }

    #[tokio::test]
    async fn a_state_does_not_wait_for_a_read() {
        let asked = Arc::new(Asked::default());
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = Port { address: incoming.local_addr().unwrap().to_string(), credentials: None };
        let server = tokio::spawn(Server::builder().add_routes(leaderless(&asked)).serve_with_incoming(incoming));
        let env = Arc::new(SystemEnv::new());
        let recorder = Recorder::memory(Header::default());
        let (origin, members) = (env.now_mono(), vec![port]);
        let run = Run { env, origin, stop: AtomicBool::new(false), members, seed: 0, load: KvLoad::default(), recorder };
        let (run, views) = (Arc::new(run), Arc::new(Views::default()));
        let watching = tokio::spawn(watch(run.clone(), views.clone(), 0, Arc::new(|| 1)));
        let count = || (asked.states.load(Ordering::Relaxed), asked.reads.load(Ordering::Relaxed));
        while count().0 < count().1 + 2 {
            assert!(count().1 < 20, "asked for its state only as often as reads ended: {:?}", count());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(views.leader(), Some((0, 3)));
        run.stop.store(true, Ordering::Relaxed);
        watching.abort();
        server.abort();
    }
}
