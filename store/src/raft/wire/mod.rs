//! The binary encoding of Raft messages between members.
//!
//! Layouts are fixed. Integers are big-endian, a list is its length followed by its items, and a
//! string or blob is its length (u32) followed by its bytes. A message that cannot be decoded
//! completely is rejected.
//!
//! - `admin`: admin requests and their replies.
//! - `hash_check`: the requests and results of the corruption check.
//! - `report`: the reports that members exchange about their logs and disks.
//! - `survey`: the measurements that decide who should lead.

pub(crate) mod admin;
pub(crate) mod hash_check;
pub(crate) mod report;
pub(crate) mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_base::ids::{LogIndex, LogPos, Term};
use kontiki_proto::store::HandOver;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};

use super::types::{
    self, Entry, LogId, Membership, Payload, Peer, Proposal, SnapshotMeta, StoredMembership,
    TypeConfig, Vote, log_id, pos,
};
use crate::engine::AppliedMark;
use crate::wal::WalEntry;

type C = TypeConfig;

/// A message from a peer is malformed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode message from peer")]
pub(crate) struct DecodeError;

/// Decodes a whole message with `get`. Fails if any bytes are left over.
pub(super) fn decode<T>(
    mut buf: Bytes,
    get: impl FnOnce(&mut Bytes) -> Option<T>,
) -> Result<T, DecodeError> {
    match get(&mut buf) {
        Some(value) if buf.is_empty() => Ok(value),
        _ => Err(DecodeError),
    }
}

pub(super) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).expect("a message part is smaller than 4 GiB"));
    out.put_slice(bytes);
}

pub(super) fn get_bytes(buf: &mut Bytes) -> Option<Bytes> {
    let len = buf.try_get_u32().ok()? as usize;
    (len <= buf.len()).then(|| buf.split_to(len))
}

pub(super) fn get_string(buf: &mut Bytes) -> Option<String> {
    String::from_utf8(get_bytes(buf)?.to_vec()).ok()
}

/// Reads the length of a list whose items take at least `min_item_bytes` each. Rejects a length
/// that cannot fit in the rest of the message.
fn get_len(buf: &mut Bytes, min_item_bytes: usize) -> Option<usize> {
    let len = buf.try_get_u32().ok()? as usize;
    (len.checked_mul(min_item_bytes)? <= buf.len()).then_some(len)
}

fn put_len(out: &mut BytesMut, len: usize) {
    out.put_u32(u32::try_from(len).expect("a list in a message is shorter than 2^32"));
}

fn put_strings(out: &mut BytesMut, strings: &[String]) {
    put_len(out, strings.len());
    strings.iter().for_each(|s| put_bytes(out, s.as_bytes()));
}

fn get_strings(buf: &mut Bytes) -> Option<Vec<String>> {
    (0..get_len(buf, 4)?).map(|_| get_string(buf)).collect()
}

pub(super) fn get_u64(buf: &mut Bytes) -> Option<u64> {
    buf.try_get_u64().ok()
}

fn get_bool(buf: &mut Bytes) -> Option<bool> {
    match buf.try_get_u8().ok()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

fn put_pos(out: &mut BytesMut, pos: LogPos) {
    out.put_u64(pos.term.get());
    out.put_u64(pos.index.get());
}

fn get_pos(buf: &mut Bytes) -> Option<LogPos> {
    Some(LogPos {
        term: Term::new(get_u64(buf)?),
        index: LogIndex::new(get_u64(buf)?),
    })
}

fn put_log_id(out: &mut BytesMut, id: Option<LogId>) {
    put_pos(out, types::pos_or_zero(id));
}

fn get_log_id(buf: &mut Bytes) -> Option<Option<LogId>> {
    get_pos(buf).map(types::log_id)
}

pub(super) fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_u64(vote.leader_id.term);
    out.put_u64(vote.leader_id.voted_for);
    out.put_u8(u8::from(vote.committed));
}

pub(super) fn get_vote(buf: &mut Bytes) -> Option<Vote> {
    let leader_id = openraft::impls::leader_id_std::LeaderId {
        term: get_u64(buf)?,
        voted_for: get_u64(buf)?,
    };
    Some(Vote {
        leader_id,
        committed: get_bool(buf)?,
    })
}

pub(super) fn put_peer(out: &mut BytesMut, peer: &Peer) {
    put_bytes(out, peer.name.as_bytes());
    put_strings(out, &peer.peer_urls);
    put_strings(out, &peer.client_urls);
    out.put_u8(u8::from(peer.started));
}

pub(super) fn get_peer(buf: &mut Bytes) -> Option<Peer> {
    Some(Peer {
        name: get_string(buf)?,
        peer_urls: get_strings(buf)?,
        client_urls: get_strings(buf)?,
        started: get_bool(buf)?,
    })
}

pub(super) fn put_membership(out: &mut BytesMut, membership: &Membership) {
    put_len(out, membership.get_joint_config().len());
    for config in membership.get_joint_config() {
        put_len(out, config.len());
        config.iter().for_each(|id| out.put_u64(*id));
    }
    put_len(out, membership.nodes().count());
    for (id, peer) in membership.nodes() {
        out.put_u64(*id);
        put_peer(out, peer);
    }
}

pub(super) fn get_membership(buf: &mut Bytes) -> Option<Membership> {
    let mut configs = Vec::new();
    for _ in 0..get_len(buf, 4)? {
        let config: Option<BTreeSet<u64>> = (0..get_len(buf, 8)?).map(|_| get_u64(buf)).collect();
        configs.push(config?);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..get_len(buf, 8)? {
        nodes.insert(get_u64(buf)?, get_peer(buf)?);
    }
    Membership::new(configs, nodes).ok()
}

pub(super) fn put_stored_membership(out: &mut BytesMut, stored: &StoredMembership) {
    put_log_id(out, *stored.log_id());
    put_membership(out, stored.membership());
}

pub(super) fn get_stored_membership(buf: &mut Bytes) -> Option<StoredMembership> {
    Some(StoredMembership::new(
        get_log_id(buf)?,
        get_membership(buf)?,
    ))
}

pub(super) fn put_snapshot_meta(out: &mut BytesMut, meta: &SnapshotMeta) {
    put_log_id(out, meta.last_log_id);
    put_stored_membership(out, &meta.last_membership);
}

pub(super) fn get_snapshot_meta(buf: &mut Bytes) -> Option<SnapshotMeta> {
    Some(SnapshotMeta {
        last_log_id: get_log_id(buf)?,
        last_membership: get_stored_membership(buf)?,
    })
}

pub(super) fn encode_append_request(request: AppendEntriesRequest<C>) -> Bytes {
    let entries: Vec<WalEntry> = request.entries.into_iter().map(to_wal_entry).collect();
    let bytes: usize = entries.iter().map(|e| e.body.len() + 21).sum();
    let mut out = BytesMut::with_capacity(64 + bytes);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.prev_log_id);
    put_log_id(&mut out, request.leader_commit);
    put_len(&mut out, entries.len());
    for entry in entries {
        put_pos(&mut out, entry.pos);
        out.put_u8(entry.kind);
        put_bytes(&mut out, &entry.body);
    }
    out.freeze()
}

pub(super) fn get_append_request(buf: &mut Bytes) -> Option<AppendEntriesRequest<C>> {
    let vote = get_vote(buf)?;
    let prev_log_id = get_log_id(buf)?;
    let leader_commit = get_log_id(buf)?;
    let mut entries = Vec::new();
    for _ in 0..get_len(buf, 21)? {
        let pos = get_pos(buf)?;
        let kind = buf.try_get_u8().ok()?;
        let body = get_bytes(buf)?;
        entries.push(from_wal_entry(WalEntry { pos, kind, body })?);
    }
    let request = AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    };
    (!has_gap(&request)).then_some(request)
}

/// Returns whether the entries do not directly follow the previous one. openraft builds such a
/// request if the log is purged during a retry, and the receiver must not append it.
pub(super) fn has_gap(request: &AppendEntriesRequest<C>) -> bool {
    let next = types::pos_or_zero(request.prev_log_id).index.next();
    let first = request.entries.first();
    first.is_some_and(|entry| pos(entry.log_id).index != next)
}

pub(super) fn encode_append_result(result: &StreamAppendResult<C>) -> Bytes {
    let mut out = BytesMut::with_capacity(32);
    match result {
        Ok(matched) => {
            out.put_u8(0);
            put_log_id(&mut out, *matched);
        }
        Err(StreamAppendError::Conflict(log_id)) => {
            out.put_u8(1);
            put_log_id(&mut out, Some(*log_id));
        }
        Err(StreamAppendError::HigherVote(vote)) => {
            out.put_u8(2);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

/// Encodes the first response of an append stream. It includes the last entry that the member had
/// applied before the stream began, if that is beyond the matched entry.
pub(super) fn encode_first_append_result(
    result: &StreamAppendResult<C>,
    last_applied: Option<LogId>,
) -> Bytes {
    match result {
        Ok(matched) if last_applied > *matched => {
            let mut out = BytesMut::with_capacity(64);
            out.put_u8(3);
            put_log_id(&mut out, *matched);
            put_log_id(&mut out, last_applied);
            out.freeze()
        }
        _ => encode_append_result(result),
    }
}

/// Decodes a response in an append stream and, if present, the last entry that the member had
/// applied before the stream began.
pub(super) fn get_streamed_result(
    buf: &mut Bytes,
) -> Option<(StreamAppendResult<C>, Option<LogId>)> {
    if buf.first() != Some(&3) {
        return Some((get_append_result(buf)?, None));
    }
    buf.advance(1);
    Some((Ok(get_log_id(buf)?), get_log_id(buf)?))
}

pub(super) fn get_append_result(buf: &mut Bytes) -> Option<StreamAppendResult<C>> {
    Some(match buf.try_get_u8().ok()? {
        0 => Ok(get_log_id(buf)?),
        1 => Err(StreamAppendError::Conflict(get_log_id(buf)??)),
        2 => Err(StreamAppendError::HigherVote(get_vote(buf)?)),
        _ => return None,
    })
}

pub(super) fn encode_vote_request(request: &VoteRequest<C>) -> Bytes {
    let mut out = BytesMut::with_capacity(40);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id);
    out.put_u8(u8::from(request.leadership_transfer));
    out.freeze()
}

pub(super) fn get_vote_request(buf: &mut Bytes) -> Option<VoteRequest<C>> {
    let mut request = VoteRequest::new(get_vote(buf)?, get_log_id(buf)?);
    request.leadership_transfer = get_bool(buf)?;
    Some(request)
}

pub(super) fn encode_vote_response(response: &VoteResponse<C>) -> Bytes {
    let mut out = BytesMut::with_capacity(40);
    put_vote(&mut out, &response.vote);
    put_log_id(&mut out, response.last_log_id);
    out.put_u8(u8::from(response.vote_granted));
    out.freeze()
}

pub(super) fn get_vote_response(buf: &mut Bytes) -> Option<VoteResponse<C>> {
    let vote = get_vote(buf)?;
    let last_log_id = get_log_id(buf)?;
    Some(VoteResponse {
        vote,
        vote_granted: get_bool(buf)?,
        last_log_id,
    })
}

pub(super) fn encode_transfer_request(
    request: &TransferLeaderRequest<C>,
    reason: HandOver,
) -> Bytes {
    let mut out = BytesMut::with_capacity(48);
    put_vote(&mut out, request.from_leader());
    out.put_u64(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id().copied());
    out.put_u8(u8::try_from(i32::from(reason)).unwrap_or_default());
    out.freeze()
}

pub(super) fn get_transfer_request(
    buf: &mut Bytes,
) -> Option<(TransferLeaderRequest<C>, HandOver)> {
    let request = TransferLeaderRequest::new(get_vote(buf)?, get_u64(buf)?, get_log_id(buf)?);
    // A member of another version may send a reason that this version does not know.
    let reason = HandOver::try_from(i32::from(buf.try_get_u8().ok()?)).unwrap_or(HandOver::Unknown);
    Some((request, reason))
}

const KIND_BLANK: u8 = 0;
const KIND_PROPOSAL: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

/// Converts an entry to the form used in the WAL and on the wire.
pub(crate) fn to_wal_entry(entry: Entry) -> WalEntry {
    let pos = pos(entry.log_id);
    match entry.payload {
        Payload::Blank => WalEntry {
            pos,
            kind: KIND_BLANK,
            body: Bytes::new(),
        },
        Payload::Normal(proposal) => WalEntry {
            pos,
            kind: KIND_PROPOSAL,
            body: proposal.0,
        },
        Payload::Membership(membership) => {
            let mut body = BytesMut::new();
            put_membership(&mut body, &membership);
            WalEntry {
                pos,
                kind: KIND_MEMBERSHIP,
                body: body.freeze(),
            }
        }
    }
}

/// Converts a WAL entry to an openraft entry. Returns `None` if it is malformed.
pub(crate) fn from_wal_entry(entry: WalEntry) -> Option<Entry> {
    let payload = match entry.kind {
        KIND_BLANK => Payload::Blank,
        KIND_PROPOSAL => Payload::Normal(Proposal::from_bytes(entry.body)?),
        KIND_MEMBERSHIP => Payload::Membership(get_membership(&mut entry.body.clone())?),
        _ => return None,
    };
    Some(Entry {
        log_id: log_id(entry.pos)?,
        payload,
    })
}

/// Decodes the membership stored in an applied mark.
pub(crate) fn decode_membership(mark: &AppliedMark) -> io::Result<StoredMembership> {
    if mark.membership.is_empty() {
        return Ok(StoredMembership::default());
    }
    decode(mark.membership.clone(), get_stored_membership).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "cannot decode the stored membership",
        )
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn vote() -> Vote {
        types::from_wal_vote(crate::wal::Vote {
            term: Term::new(3),
            member: kontiki_base::MemberId::new(9),
            committed: true,
        })
    }

    fn membership() -> Membership {
        let peer = |n: u64| Peer {
            name: format!("m{n}"),
            peer_urls: vec![format!("http://{n}:1")],
            client_urls: vec![],
            started: n == 1,
        };
        let nodes: BTreeMap<u64, Peer> = (1..=4).map(|n| (n, peer(n))).collect();
        Membership::new(vec![[1, 2, 3].into(), [1, 2].into()], nodes).unwrap()
    }

    #[test]
    fn messages_round_trip() {
        let log_id = |index| types::LogId::new_term_index(2, index);
        let origin = types::Origin {
            member: kontiki_base::MemberId::new(1),
            boot_id: 2,
            seq: 3,
        };
        let proposal = |trace| {
            types::Payload::Normal(types::Proposal::new(
                origin,
                trace,
                &Bytes::from_static(b"commands"),
            ))
        };
        let entries = vec![
            types::Entry {
                log_id: log_id(5),
                payload: types::Payload::Blank,
            },
            types::Entry {
                log_id: log_id(6),
                payload: proposal(None),
            },
            types::Entry {
                log_id: log_id(7),
                payload: proposal(kontiki_base::trace::TraceContext::new([4; 16], [5; 8], 1)),
            },
            types::Entry {
                log_id: log_id(8),
                payload: types::Payload::Membership(membership()),
            },
        ];
        let request = AppendEntriesRequest {
            vote: vote(),
            prev_log_id: Some(log_id(4)),
            entries,
            leader_commit: None,
        };
        let decoded = decode(encode_append_request(request.clone()), get_append_request).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{request:?}"));
        let with_gap = AppendEntriesRequest {
            prev_log_id: Some(log_id(3)),
            ..request.clone()
        };
        assert!(decode(encode_append_request(with_gap), get_append_request).is_err());
        let sent = |r: AppendEntriesRequest<C>| {
            r.entries.into_iter().map(to_wal_entry).collect::<Vec<_>>()
        };
        assert_eq!(sent(decoded), sent(request));
        let ok: StreamAppendResult<C> = Ok(Some(log_id(0)));
        for result in [
            ok,
            Ok(None),
            Err(StreamAppendError::Conflict(log_id(3))),
            Err(StreamAppendError::HigherVote(vote())),
        ] {
            assert_eq!(
                decode(encode_append_result(&result), get_append_result).unwrap(),
                result
            );
            assert_eq!(
                decode(
                    encode_first_append_result(&result, None),
                    get_streamed_result
                )
                .unwrap(),
                (result, None)
            );
        }
        let ahead = decode(
            encode_first_append_result(&Ok(Some(log_id(4))), Some(log_id(9))),
            get_streamed_result,
        )
        .unwrap();
        assert_eq!(ahead, (Ok(Some(log_id(4))), Some(log_id(9))));
        let behind = decode(
            encode_first_append_result(&Ok(Some(log_id(4))), Some(log_id(3))),
            get_streamed_result,
        )
        .unwrap();
        assert_eq!(behind, (Ok(Some(log_id(4))), None));
        let mut vote_req = VoteRequest::new(vote(), Some(log_id(1)));
        vote_req.leadership_transfer = true;
        assert_eq!(
            decode(encode_vote_request(&vote_req), get_vote_request).unwrap(),
            vote_req
        );
        let vote_resp = VoteResponse::new(vote(), Some(log_id(1)), true);
        assert_eq!(
            decode(encode_vote_response(&vote_resp), get_vote_response).unwrap(),
            vote_resp
        );
        let transfer = TransferLeaderRequest::new(vote(), 7, None);
        let sent = encode_transfer_request(&transfer, HandOver::StallingDisk);
        assert_eq!(
            decode(sent, get_transfer_request).unwrap(),
            (transfer, HandOver::StallingDisk)
        );
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(8)),
            last_membership: StoredMembership::new(Some(log_id(2)), membership()),
        };
        let mut out = BytesMut::new();
        put_snapshot_meta(&mut out, &meta);
        assert_eq!(decode(out.freeze(), get_snapshot_meta).unwrap(), meta);
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_does_not_panic(
            junk in proptest::collection::vec(any::<u8>(), 0..200)
        ) {
            let junk = Bytes::from(junk);
            let _ = decode(junk.clone(), get_append_request);
            let _ = decode(junk.clone(), get_append_result);
            let _ = decode(junk.clone(), get_streamed_result);
            let _ = decode(junk.clone(), get_vote_request);
            let _ = decode(junk.clone(), get_snapshot_meta);
            let _ = decode(junk, get_transfer_request);
        }
    }
}
