//! The messages of the admin RPC.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::PeerRpc;

use super::hash_check::HashRequest;
use super::report::ReportRequest;
use crate::raft::consensus::Member;
use crate::raft::types::Peer;
use crate::raft::wire;

/// An admin request. Only the leader serves it, unless the variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdminRequest {
    /// An opaque payload for the leader's `LeaderHandler`.
    Forward(Bytes),
    AddLearner(Member),
    SetVoters(Vec<MemberId>),
    RemoveLearner(MemberId),
    UpdateMember(Member),
    TransferLeader(MemberId),
    /// Promotes a learner to voter. With `true`, only if the learner has nearly all of the log.
    Promote(MemberId, bool),
    RemoveVoter(MemberId),
    /// Replaces a dead voter with a learner that has nearly all of the log.
    Replace {
        dead: MemberId,
        learner: MemberId,
    },
    /// Served by any member. Returns its view of the membership and how much of the log is
    /// committed.
    GetMembership,
    /// Served by any member. Returns its cluster ID and the reply to
    /// [`AdminRequest::GetMembership`]. Sent by a member that does not know its own ID yet.
    GetClusterInfo,
    /// Served by any member. Returns the hash of a part of its state.
    HashCheck(HashRequest),
    /// Served by any member. Returns its [`Report`](super::report::Report).
    Report(ReportRequest),
    /// Served by any member. Returns its election history.
    Observations,
    /// Served by any member. Returns its [`View`](super::survey::View), and those that it can get
    /// of these members.
    Survey(Vec<MemberId>),
    /// Served by any member, which then campaigns in `term` through `hub`.
    Nominate {
        hub: MemberId,
        term: Term,
    },
    /// Served by any member, which passes a vote request or an admin request on to `to`.
    Relay {
        to: MemberId,
        rpc: PeerRpc,
        body: Bytes,
    },
}

impl AdminRequest {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Forward(payload) => {
                out.put_u8(0);
                out.put_slice(payload);
            }
            Self::AddLearner(member) => put_member(&mut out, 1, member),
            Self::SetVoters(voters) => put_ids(&mut out, 2, voters),
            Self::RemoveLearner(id) => put_id(&mut out, 3, *id),
            Self::UpdateMember(member) => put_member(&mut out, 4, member),
            Self::TransferLeader(id) => put_id(&mut out, 5, *id),
            Self::GetClusterInfo => out.put_u8(6),
            Self::HashCheck(payload) => {
                out.put_u8(7);
                payload.encode(&mut out);
            }
            Self::Report(request) => {
                out.put_u8(20);
                request.encode(&mut out);
            }
            Self::Promote(id, false) => put_id(&mut out, 8, *id),
            Self::Promote(id, true) => put_id(&mut out, 9, *id),
            Self::RemoveVoter(id) => put_id(&mut out, 10, *id),
            Self::GetMembership => out.put_u8(11),
            Self::Replace { dead, learner } => {
                put_id(&mut out, 13, *dead);
                out.put_u64(learner.get());
            }
            Self::Observations => out.put_u8(12),
            Self::Survey(others) => put_ids(&mut out, 21, others),
            Self::Nominate { hub, term } => {
                put_id(&mut out, 22, *hub);
                out.put_u64(term.get());
            }
            Self::Relay { to, rpc, body } => {
                put_id(&mut out, if *rpc == PeerRpc::Vote { 23 } else { 24 }, *to);
                out.put_slice(body);
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(mut buf: Bytes) -> Option<Self> {
        Some(match buf.try_get_u8().ok()? {
            0 => Self::Forward(buf),
            1 => Self::AddLearner(get_member(buf)?),
            2 => Self::SetVoters(get_ids(&buf)?),
            3 => Self::RemoveLearner(MemberId::new(wire::decode(buf, wire::get_u64).ok()?)),
            4 => Self::UpdateMember(get_member(buf)?),
            5 => Self::TransferLeader(MemberId::new(wire::decode(buf, wire::get_u64).ok()?)),
            6 if buf.is_empty() => Self::GetClusterInfo,
            7 => Self::HashCheck(HashRequest::decode(buf)?),
            20 => Self::Report(ReportRequest::decode(buf)?),
            8 => Self::Promote(MemberId::new(wire::decode(buf, wire::get_u64).ok()?), false),
            9 => Self::Promote(MemberId::new(wire::decode(buf, wire::get_u64).ok()?), true),
            10 => Self::RemoveVoter(MemberId::new(wire::decode(buf, wire::get_u64).ok()?)),
            11 if buf.is_empty() => Self::GetMembership,
            12 if buf.is_empty() => Self::Observations,
            13 => {
                let (dead, learner) = wire::decode(buf, |buf: &mut Bytes| {
                    Some((wire::get_u64(buf)?, wire::get_u64(buf)?))
                })
                .ok()?;
                Self::Replace {
                    dead: MemberId::new(dead),
                    learner: MemberId::new(learner),
                }
            }
            21 => Self::Survey(get_ids(&buf)?),
            22 => {
                let (hub, term) = wire::decode(buf, |buf: &mut Bytes| {
                    Some((wire::get_u64(buf)?, wire::get_u64(buf)?))
                })
                .ok()?;
                Self::Nominate {
                    hub: MemberId::new(hub),
                    term: Term::new(term),
                }
            }
            kind @ (23 | 24) => Self::Relay {
                to: MemberId::new(wire::get_u64(&mut buf)?),
                rpc: [PeerRpc::Admin, PeerRpc::Vote][usize::from(kind == 23)],
                body: buf,
            },
            _ => return None,
        })
    }
}

fn put_id(out: &mut BytesMut, kind: u8, id: MemberId) {
    out.put_u8(kind);
    out.put_u64(id.get());
}

fn put_ids(out: &mut BytesMut, kind: u8, ids: &[MemberId]) {
    out.put_u8(kind);
    ids.iter().for_each(|id| out.put_u64(id.get()));
}

fn get_ids(buf: &[u8]) -> Option<Vec<MemberId>> {
    let ids = buf.chunks_exact(8);
    let is_whole = ids.remainder().is_empty();
    is_whole.then(|| ids.map(|mut id| MemberId::new(id.get_u64())).collect())
}

fn put_member(out: &mut BytesMut, kind: u8, member: &Member) {
    put_id(out, kind, member.id);
    wire::put_peer(out, &to_peer(member, false));
}

fn get_member(buf: Bytes) -> Option<Member> {
    let parse = |buf: &mut Bytes| Some((wire::get_u64(buf)?, wire::get_peer(buf)?));
    let (id, peer) = wire::decode(buf, parse).ok()?;
    Some(peer.to_member(id, true))
}

pub(crate) fn to_peer(member: &Member, started: bool) -> Peer {
    Peer {
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        started,
    }
}

/// Returns the wire codes of the errors that keep their variant when the leader returns them to the
/// member that serves the client.
fn error_codes() -> [(u8, KvError); 12] {
    [
        (1, KvError::NoLeader),
        (2, KvError::LeaderChanged),
        (3, KvError::Timeout),
        (4, KvError::Stopped),
        (5, KvError::LeaseNotFound),
        (6, KvError::LeaseExists),
        (7, KvError::LeaseTtlTooLarge),
        (8, KvError::TooManyRequests),
        (9, KvError::NoSpace),
        (10, KvError::TooLarge),
        (11, KvError::KeyNotFound),
        (12, KvError::EmptyKey),
    ]
}

const UNAVAILABLE: u8 = 100;
const INTERNAL: u8 = 101;
const UNIMPLEMENTED: u8 = 102;

pub(crate) fn encode_reply(reply: &Result<Bytes, KvError>) -> Bytes {
    let mut out = BytesMut::new();
    match reply {
        Ok(body) => {
            out.put_u8(0);
            out.put_slice(body);
        }
        Err(error) => {
            let (code, text) = match error {
                KvError::Unavailable(message) => (UNAVAILABLE, message.clone()),
                KvError::Unimplemented(feature) => (UNIMPLEMENTED, feature.clone()),
                other => error_codes()
                    .into_iter()
                    .find(|(_, e)| e == other)
                    .map_or((INTERNAL, other.to_string()), |(n, _)| (n, String::new())),
            };
            out.put_u8(code);
            out.put_slice(text.as_bytes());
        }
    }
    out.freeze()
}

pub(crate) fn decode_reply(mut buf: Bytes) -> Result<Bytes, KvError> {
    let code = buf
        .try_get_u8()
        .map_err(|_| KvError::Internal("empty reply from the leader".into()))?;
    let text = || String::from_utf8_lossy(&buf).into_owned();
    match code {
        0 => Ok(buf),
        UNAVAILABLE => Err(KvError::Unavailable(text())),
        UNIMPLEMENTED => Err(KvError::Unimplemented(text())),
        _ => Err(error_codes()
            .into_iter()
            .find(|(n, _)| *n == code)
            .map_or_else(|| KvError::Internal(text()), |(_, e)| e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_replies_round_trip() {
        let member = Member {
            id: MemberId::new(5),
            name: "m".into(),
            peer_urls: vec!["http://a".into()],
            client_urls: vec![],
            learner: true,
        };
        let requests = [
            AdminRequest::Forward(Bytes::from_static(b"who")),
            AdminRequest::AddLearner(member.clone()),
            AdminRequest::SetVoters(vec![MemberId::new(1), MemberId::new(2)]),
            AdminRequest::RemoveLearner(MemberId::new(3)),
            AdminRequest::UpdateMember(member),
            AdminRequest::TransferLeader(MemberId::new(4)),
            AdminRequest::Promote(MemberId::new(5), false),
            AdminRequest::Promote(MemberId::new(5), true),
            AdminRequest::RemoveVoter(MemberId::new(6)),
            AdminRequest::GetClusterInfo,
            AdminRequest::GetMembership,
            AdminRequest::Observations,
            AdminRequest::Replace {
                dead: MemberId::new(7),
                learner: MemberId::new(8),
            },
        ];
        for request in requests {
            assert_eq!(AdminRequest::decode(request.encode()), Some(request));
        }
        assert_eq!(AdminRequest::decode(Bytes::from_static(&[99])), None);
        let coded_errors = error_codes().into_iter().map(|(_, e)| Err(e));
        for reply in coded_errors.chain([
            Ok(Bytes::from_static(b"me")),
            Err(KvError::Unavailable("x".into())),
            Err(KvError::Internal("y".into())),
        ]) {
            match decode_reply(encode_reply(&reply)) {
                Err(KvError::Internal(text)) => assert!(text.ends_with('y')),
                other => assert_eq!(other, reply),
            }
        }
    }
}
