//! openraft's type configuration, and conversions between its types and the store's.
//!
//! openraft numbers entries from 0 and uses `None` for "no entry". The store numbers them from 1
//! and uses 0 for "no entry". This module defines the mapping.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_base::ids::{LogIndex, LogPos, MemberId, Term};
use kontiki_mvcc::{Command, DecodeError};
use kontiki_proto::trace::TraceContext;
use openraft::impls::leader_id_std::LeaderId;

use super::consensus::Member;
use crate::engine::Engine;

openraft::declare_raft_types!(
    /// The openraft type configuration of the store.
    pub TypeConfig:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = Peer,
        LeaderId = LeaderId<u64, u64>,
        AsyncRuntime = super::runtime::RaftRuntime,
);

pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Payload = openraft::EntryPayload<Proposal, u64, Peer>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// Identifies a proposal, so that its outcome can be routed to the proposer once the entry is
/// applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The proposing member.
    pub member: MemberId,
    /// A random value that changes at every start of the member.
    pub boot_id: u64,
    /// Sequence number of the proposal since that start.
    pub seq: u64,
}

/// Encoded commands with their origin. The same bytes are sent, logged and applied.
///
/// The layout is:
///
/// 1. The [`Origin`].
/// 2. If the commands' trace is being recorded, [`TRACE_TAG`] and the context of the proposing
///    span.
/// 3. The commands, which start with their own format version.
///
/// That version is below 128, so the byte after the origin shows whether a trace follows, and an
/// untraced proposal needs no extra byte.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub(crate) Bytes);

/// Size of an encoded [`Origin`].
const ORIGIN_BYTES: usize = 24;

/// Marks a trace context. Values from 128 up tag header fields. This is the first such tag; it is
/// stored on disk and must never be reused.
const TRACE_TAG: u8 = 0x80;

/// Maximum size of the header that precedes the commands.
pub(crate) const MAX_HEADER_BYTES: usize = ORIGIN_BYTES + 1 + TraceContext::BYTES;

impl Proposal {
    /// Builds a proposal from already encoded commands.
    pub fn new(origin: Origin, trace: Option<TraceContext>, commands: &Bytes) -> Self {
        let mut out = BytesMut::with_capacity(MAX_HEADER_BYTES + commands.len());
        out.put_u64(origin.member.get());
        out.put_u64(origin.boot_id);
        out.put_u64(origin.seq);
        if let Some(trace) = trace {
            out.put_u8(TRACE_TAG);
            out.put_slice(&trace.encode());
        }
        out.put_slice(commands);
        Self(out.freeze())
    }

    /// Wraps an encoded proposal. Returns `None` if the header is invalid.
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        let proposal = (bytes.len() >= ORIGIN_BYTES).then_some(Self(bytes))?;
        (!proposal.is_traced() || proposal.trace().is_some()).then_some(proposal)
    }

    fn is_traced(&self) -> bool {
        self.0.get(ORIGIN_BYTES) == Some(&TRACE_TAG)
    }

    /// Returns the context of the proposing span, if the proposal is traced.
    pub fn trace(&self) -> Option<TraceContext> {
        if !self.is_traced() {
            return None;
        }
        TraceContext::decode(
            self.0
                .get(ORIGIN_BYTES + 1..MAX_HEADER_BYTES)?
                .try_into()
                .ok()?,
        )
    }

    pub fn origin(&self) -> Origin {
        let mut header = &self.0[..ORIGIN_BYTES];
        Origin {
            member: MemberId::new(header.get_u64()),
            boot_id: header.get_u64(),
            seq: header.get_u64(),
        }
    }

    /// Decodes the proposed commands.
    pub fn commands(&self) -> Result<Vec<Command>, DecodeError> {
        let header_len = if self.is_traced() {
            MAX_HEADER_BYTES
        } else {
            ORIGIN_BYTES
        };
        Command::decode_batch(self.0.slice(header_len..))
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({:?}, {} bytes)", self.origin(), self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The empty response that openraft gets for an applied entry. The real outcome goes directly to
/// the proposer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied;

/// A member's attributes as stored in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    pub name: String,
    /// URLs for peer traffic.
    pub peer_urls: Vec<String>,
    /// URLs for client traffic.
    pub client_urls: Vec<String>,
    /// Whether the member has ever run. A member that has run and returns without data has lost its
    /// vote and must not take part.
    pub started: bool,
}

impl Peer {
    pub(crate) fn to_member(&self, id: u64, learner: bool) -> Member {
        Member {
            id: MemberId::new(id),
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            client_urls: self.client_urls.clone(),
            learner,
        }
    }

    /// Returns the address for peer RPCs: the first peer URL.
    pub(crate) fn address(&self) -> &str {
        self.peer_urls.first().map_or("", String::as_str)
    }
}

/// Returns all voters and learners of a membership.
pub(crate) fn members(membership: &Membership) -> Vec<Member> {
    let voters: std::collections::BTreeSet<u64> = membership.voter_ids().collect();
    membership
        .nodes()
        .map(|(id, peer)| peer.to_member(*id, !voters.contains(id)))
        .collect()
}

/// Returns whether the voters that `contains` accepts are a quorum. During a membership change, that
/// takes a majority of both the old and the new voters.
pub(crate) fn is_quorum(membership: &Membership, contains: impl Fn(u64) -> bool) -> bool {
    let mut configs = membership.get_joint_config().iter();
    configs.all(|voters| 2 * voters.iter().filter(|id| contains(**id)).count() > voters.len())
}

/// Converts an openraft log ID to a log position.
pub(crate) fn pos(id: LogId) -> LogPos {
    LogPos {
        term: Term::new(id.leader_id.term),
        index: LogIndex::new(id.index + 1),
    }
}

/// Converts an optional log ID to a log position. `None` becomes position zero.
pub(crate) fn pos_or_zero(id: Option<LogId>) -> LogPos {
    id.map(pos).unwrap_or_default()
}

/// Converts a log position to an openraft log ID. Index zero becomes `None`.
pub(crate) fn log_id(pos: LogPos) -> Option<LogId> {
    let index = pos.index.get().checked_sub(1)?;
    Some(LogId::new_term_index(pos.term.get(), index))
}

/// Returns the context of the span that proposed an entry, if the entry is traced.
pub(crate) fn trace_context(entry: &Entry) -> Option<TraceContext> {
    match &entry.payload {
        Payload::Normal(proposal) => proposal.trace(),
        Payload::Blank | Payload::Membership(_) => None,
    }
}

pub(crate) fn to_wal_vote(vote: &Vote) -> crate::wal::Vote {
    crate::wal::Vote {
        term: Term::new(vote.leader_id.term),
        member: MemberId::new(vote.leader_id.voted_for),
        committed: vote.committed,
    }
}

pub(crate) fn from_wal_vote(vote: crate::wal::Vote) -> Vote {
    let leader_id = LeaderId {
        term: vote.term.get(),
        voted_for: vote.member.get(),
    };
    Vote {
        leader_id,
        committed: vote.committed,
    }
}

pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The snapshot payload that openraft passes around.
pub(crate) enum SnapshotData {
    /// An outgoing snapshot. The engine creates a checkpoint at send time, which may be newer than
    /// the snapshot's metadata but never older.
    Engine(Arc<dyn Engine>),
    /// A received snapshot: the directory that holds the checkpoint files.
    Files(PathBuf),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_round_trips_with_and_without_trace() {
        let origin = Origin {
            member: MemberId::new(1),
            boot_id: 2,
            seq: 3,
        };
        let commands = Command::encode_batch(&[Command::LeaseRevoke {
            id: kontiki_base::LeaseId::new(7),
        }]);
        let decoded = Command::decode_batch(commands.clone()).unwrap();
        let trace = TraceContext::new([0xab; 16], [0xcd; 8], 1).unwrap();
        for (trace, header_len) in [(None, ORIGIN_BYTES), (Some(trace), MAX_HEADER_BYTES)] {
            let proposal = Proposal::new(origin, trace, &commands);
            assert_eq!(proposal.0.len(), header_len + commands.len());
            let parsed = Proposal::from_bytes(proposal.0.clone()).unwrap();
            assert_eq!(
                (parsed.origin(), parsed.trace(), parsed.commands().unwrap()),
                (origin, trace, decoded.clone())
            );
        }
        assert!(
            commands[0] < TRACE_TAG,
            "the command format version collides with the header tags"
        );
    }

    #[test]
    fn proposal_with_corrupt_header_is_rejected() {
        let intact = Proposal::new(
            Origin {
                member: MemberId::new(1),
                boot_id: 2,
                seq: 3,
            },
            TraceContext::new([1; 16], [2; 8], 1),
            &Bytes::new(),
        );
        assert!(Proposal::from_bytes(intact.0.clone()).is_some());
        for len in (0..ORIGIN_BYTES).chain(ORIGIN_BYTES + 1..MAX_HEADER_BYTES) {
            assert_eq!(
                Proposal::from_bytes(intact.0.slice(..len)),
                None,
                "{len} bytes"
            );
        }
        let mut zero_trace_id = BytesMut::from(&intact.0[..]);
        zero_trace_id[ORIGIN_BYTES + 1..ORIGIN_BYTES + 17].fill(0);
        assert_eq!(
            Proposal::from_bytes(zero_trace_id.freeze()),
            None,
            "an all-zero trace ID is invalid"
        );
    }
}
