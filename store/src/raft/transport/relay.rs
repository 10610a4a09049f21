//! Sends the requests of one campaign through another member (see `leadership::nomination`).

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::kv::KvError;
use kontiki_base::net::{NetError, PeerNet, PeerRpc};
use parking_lot::Mutex;

use crate::raft::wire::admin::{AdminRequest, decode_reply};

/// A member that passes requests on.
#[derive(Clone, Debug)]
pub(crate) struct Hub {
    pub(crate) id: MemberId,
    pub(crate) address: String,
}

impl Hub {
    /// Sends a vote request or an admin request to `to`.
    pub(crate) async fn call(
        &self,
        net: &dyn PeerNet,
        to: MemberId,
        rpc: PeerRpc,
        body: Bytes,
    ) -> Result<Bytes, NetError> {
        if to == self.id {
            return net.call(to, &self.address, rpc, body).await;
        }
        let request = AdminRequest::Relay { to, rpc, body }.encode();
        let reply = net.call(self.id, &self.address, PeerRpc::Admin, request);
        decode_reply(reply.await?).map_err(|error| match error {
            KvError::Timeout => NetError::Timeout { to },
            other => NetError::Refused {
                to,
                reason: other.to_string(),
            },
        })
    }
}

/// The last nomination of this member.
#[derive(Default)]
pub(crate) struct Nomination(Mutex<Option<(u64, Hub)>>);

impl Nomination {
    pub(crate) fn set(&self, term: u64, hub: Hub) {
        *self.0.lock() = Some((term, hub));
    }

    /// Withdraws the nomination, because a leader has been heard.
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the hub that has nominated this member for `term`.
    pub(crate) fn hub(&self, term: u64) -> Option<Hub> {
        let nomination = self.0.lock();
        let (nominated_term, hub) = nomination.as_ref()?;
        (*nominated_term == term).then(|| hub.clone())
    }
}
