//! The state that all of a member's outgoing RPCs share, and the conversion of network errors to
//! openraft's.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use kontiki_base::env::Env;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{NetError, PeerNet};
use openraft::errors::{NetworkError, RPCError, Unreachable};
use tokio::sync::watch;

use super::relay::Nomination;
use super::snapshot_transfers::SnapshotTransfers;
use crate::engine::space::SpaceLimits;
use crate::raft::consensus::RaftStatus;
use crate::raft::election_history::ElectionHistory;
use crate::raft::lease::LeaderLease;
use crate::raft::peers::Peers;
use crate::raft::types::TypeConfig;
use crate::raft::wire::DecodeError;

type C = TypeConfig;
/// Everything needed to reach the other members. openraft creates its clients from this.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) local_id: MemberId,
    pub(crate) net: Arc<dyn PeerNet>,
    pub(crate) env: Arc<dyn Env>,
    /// Directory for the checkpoints of snapshot transfers.
    pub(crate) scratch: PathBuf,
    pub(crate) inline: bool,
    /// Records votes and leadership transfers.
    pub(crate) election_history: Arc<ElectionHistory>,
    /// Decides whether this member may campaign.
    pub(crate) peers: Arc<Peers>,
    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) nomination: Arc<Nomination>,
    /// Snapshot transfers in progress.
    pub(crate) transfers: Arc<SnapshotTransfers>,
    /// Limits the disk space that incoming snapshots may use.
    pub(crate) space_limits: Arc<SpaceLimits>,
    /// This member's Raft status. Set once the member is running.
    pub(crate) status: Arc<OnceLock<watch::Receiver<RaftStatus>>>,
}

impl Network {
    /// Returns a member's current address, or `fallback` if the status does not list one. openraft
    /// keeps a client for as long as this member leads, and the peer's address may change in that
    /// time.
    pub(super) fn address(&self, to: MemberId, fallback: &str) -> String {
        let status = self.status.get().map(watch::Receiver::borrow);
        let member = status
            .as_ref()
            .and_then(|status| status.members.iter().find(|member| member.id == to));
        member
            .and_then(|member| member.peer_urls.first())
            .map_or(fallback, String::as_str)
            .to_owned()
    }
}

pub(crate) fn rpc_error(error: &NetError) -> RPCError<C> {
    match error {
        NetError::Unreachable { .. }
        | NetError::CertificateTime { .. }
        | NetError::Closed { .. } => RPCError::Unreachable(Unreachable::new(error)),
        NetError::Timeout { .. } | NetError::Refused { .. } => {
            RPCError::Network(NetworkError::new(error))
        }
    }
}

pub(crate) fn decode_error(error: DecodeError) -> RPCError<C> {
    RPCError::Network(NetworkError::from_string(error.to_string()))
}

pub(crate) type RpcResult<T> = Result<T, RPCError<C>>;
