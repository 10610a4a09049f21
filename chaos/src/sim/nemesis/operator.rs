//! The operator, an etcd client that changes the membership. It tries one server after another
//! until the member list is as intended.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use kontiki_proto::etcd::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
};
use tokio::task::JoinHandle;
use tonic::Status;

use crate::sim::cluster::SimCluster;
use crate::sim::etcd::load::REQUEST_TIMEOUT;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{NodeId, TraceEvent};
use crate::sim::transport::http::Channel;
use crate::sim::transport::net::Net;

const OPERATOR_NODE: NodeId = 95;

/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The intended state of the member list.
#[derive(Clone, Debug)]
pub(super) enum MembershipGoal {
    /// This member is not in the list.
    Removed(MemberId),
    /// A member with this peer URL is in the list.
    Added {
        /// The member's peer URL.
        url: String,
        /// Whether a missing member is added as a voter and not as a learner.
        as_voter: bool,
    },
    /// This member is a voter.
    Promoted(MemberId),
}

pub(super) struct Operator {
    process: Arc<SimProcess>,
    net: Arc<Net>,
    servers: NodeId,
}

impl Operator {
    pub(super) fn new(cluster: &SimCluster) -> Self {
        let process = SimProcess::new(
            cluster.seed,
            OPERATOR_NODE,
            0,
            0,
            Arc::clone(&cluster.trace),
        );
        cluster.net.join(&process);
        Self {
            process,
            net: Arc::clone(&cluster.net),
            servers: (cluster.knobs.members + cluster.knobs.spares).into(),
        }
    }

    /// Spawns a task that retries until the goal is reached, and returns the ID of the affected
    /// member.
    pub(super) fn pursue(&self, goal: MembershipGoal) -> JoinHandle<MemberId> {
        let process = Arc::clone(&self.process);
        let net = Arc::clone(&self.net);
        let servers = self.servers;
        self.process.spawn(async move {
            let mut server = 0;
            loop {
                let channel = Channel::new(
                    Arc::clone(&process),
                    Arc::clone(&net),
                    server,
                    REQUEST_TIMEOUT,
                );
                let attempt =
                    tokio::time::timeout(REQUEST_TIMEOUT, try_reach_goal(channel, &goal)).await;
                let (outcome, next) = match attempt {
                    Ok(Ok(Some(member))) => return member,
                    // The request was accepted. The next attempt verifies the result on the same
                    // server.
                    Ok(Ok(None)) => ("requested".to_owned(), server),
                    Ok(Err(status)) => (status.message().to_owned(), (server + 1) % servers),
                    Err(_) => ("timed out".to_owned(), (server + 1) % servers),
                };
                net.trace().log(
                    OPERATOR_NODE,
                    TraceEvent::Response,
                    server.into(),
                    9,
                    format_args!("{goal:?} at n{server}: {outcome}"),
                );
                server = next;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }
}

/// Returns the affected member if the goal is reached. Otherwise sends the request for it and
/// returns `None`.
async fn try_reach_goal(
    channel: Channel,
    goal: &MembershipGoal,
) -> Result<Option<MemberId>, Status> {
    let mut cluster = ClusterClient::new(channel);
    let listed = cluster
        .member_list(MemberListRequest { linearizable: true })
        .await?
        .into_inner()
        .members;
    match goal {
        MembershipGoal::Removed(id) if listed.iter().all(|m| m.id != id.get()) => {
            return Ok(Some(*id));
        }
        MembershipGoal::Removed(id) => drop(
            cluster
                .member_remove(MemberRemoveRequest { id: id.get() })
                .await?,
        ),
        MembershipGoal::Added { url, as_voter } => {
            match listed.iter().find(|m| m.peer_ur_ls.contains(url)) {
                Some(member) => return Ok(Some(MemberId::new(member.id))),
                None => drop(
                    cluster
                        .member_add(MemberAddRequest {
                            peer_ur_ls: vec![url.clone()],
                            is_learner: !as_voter,
                        })
                        .await?,
                ),
            }
        }
        MembershipGoal::Promoted(id)
            if listed.iter().any(|m| m.id == id.get() && !m.is_learner) =>
        {
            return Ok(Some(*id));
        }
        MembershipGoal::Promoted(id) => drop(
            cluster
                .member_promote(MemberPromoteRequest { id: id.get() })
                .await?,
        ),
    }
    Ok(None)
}
