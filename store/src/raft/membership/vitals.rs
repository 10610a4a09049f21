//! Lets members exchange their vitals. The store only carries them: the server that it is part of
//! produces and judges them.

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{NetError, PeerRpc};
use kontiki_proto::store::Vitals;
use prost::Message as _;

use crate::raft::inner::Inner;

/// Sends this member's vitals to `to`, and passes the reply on to the vitals' handler. Vitals travel
/// both ways, so that two members learn of each other if either can connect.
pub(crate) async fn exchange(inner: &Inner, to: MemberId) -> Result<(), NetError> {
    let address = inner.peer_address(to)?;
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
