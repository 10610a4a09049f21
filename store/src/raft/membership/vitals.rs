//! Lets members exchange their vitals and probe each other's peer ports. The store only carries
//! the vitals: the server that it is part of produces and judges them.

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{NetError, PeerRpc};
use kontiki_proto::store::Vitals;
use prost::Message as _;

use crate::raft::inner::Inner;
use crate::raft::leadership::survey;

fn address_of(inner: &Inner, to: MemberId) -> Result<String, NetError> {
    inner.address_of(to).ok_or_else(|| NetError::Unreachable {
        to,
        reason: "it is not a member".into(),
    })
}

/// Sends this member's vitals to `to`, and passes the reply on to the vitals' handler. Vitals travel
/// both ways, so that two members learn of each other if either can connect.
pub(crate) async fn exchange(inner: &Inner, to: MemberId) -> Result<(), NetError> {
    let address = address_of(inner, to)?;
    let reply = inner
        .net
        .call(to, &address, PeerRpc::Vitals, encode_local(inner));
    deliver(inner, reply.await?).map_err(|error| NetError::Refused {
        to,
        reason: error.to_string(),
    })
}

/// Serves [`PeerRpc::Vitals`].
pub(crate) fn serve(inner: &Inner, request: Bytes) -> Result<Bytes, prost::DecodeError> {
    deliver(inner, request)?;
    Ok(encode_local(inner))
}

/// Opens a new connection to the peer port of `to`, and sends a large message. A refusal also shows
/// that the port works.
pub(crate) async fn probe(inner: &Inner, to: MemberId) -> Result<(), NetError> {
    let address = address_of(inner, to)?;
    match inner.net.open(to, &address, PeerRpc::Probe).await {
        Ok(stream) => {
            let has_arrived = survey::test_link(inner, stream).await;
            has_arrived.then_some(()).ok_or(NetError::Timeout { to })
        }
        Err(NetError::Refused { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// A member without a handler sends an empty message.
fn encode_local(inner: &Inner) -> Bytes {
    let handler = inner.election_history.vitals.get();
    let vitals = handler.and_then(|handler| handler.local());
    vitals.unwrap_or_default().encode_to_vec().into()
}

fn deliver(inner: &Inner, message: Bytes) -> Result<(), prost::DecodeError> {
    let vitals = Vitals::decode(message)?;
    if let Some(handler) = inner.election_history.vitals.get() {
        handler.receive(vitals);
    }
    Ok(())
}
