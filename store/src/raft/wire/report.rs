//! The reports that members exchange about their logs, disks and processes.
//!
//! Decoding ignores trailing bytes, so that a later version can add fields.

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::ids::{LogIndex, LogPos, MemberId, Term};

use super::{get_bool, get_pos, get_u64, put_pos};
use crate::wal::DurableMark;

/// Asks a member for its [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReportRequest {
    pub(crate) from: MemberId,
    /// A random number that identifies the sender's process.
    pub(crate) boot_id: u64,
    /// Whether the receiver checks which process answers at the sender's address.
    pub(crate) verify_sender: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) cluster: u64,
    pub(crate) id: MemberId,
    pub(crate) boot_id: u64,
    pub(crate) uptime_ms: u64,
    /// The term of the member's latest vote.
    pub(crate) term: Term,
    /// The last entry in the member's log.
    pub(crate) last: LogPos,
    pub(crate) durable: DurableMark,
    /// Free bytes above the disk reserve.
    pub(crate) spare_bytes: u64,
    pub(crate) is_below_reserve: bool,
    pub(crate) is_nearly_full: bool,
    /// Whether the member cannot store the leader's entries for lack of space.
    pub(crate) is_blocked: bool,
    pub(crate) requester: KnownState,
}

/// What the sender of a report knows about the member that requested it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownState {
    /// The most that the member has ever reported as durable.
    pub(crate) durable: DurableMark,
    /// The same, counting only other processes than the one that sent the request.
    pub(crate) durable_before_boot: DurableMark,
    /// Set if another process has just answered at the member's address.
    pub(crate) rival_uptime_ms: Option<u64>,
}

fn put_mark(out: &mut BytesMut, mark: DurableMark) {
    out.put_u64(mark.term.get());
    out.put_u64(mark.index.get());
}

fn get_mark(buf: &mut Bytes) -> Option<DurableMark> {
    Some(DurableMark {
        term: Term::new(get_u64(buf)?),
        index: LogIndex::new(get_u64(buf)?),
    })
}

impl ReportRequest {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u64(self.from.get());
        out.put_u64(self.boot_id);
        out.put_u8(self.verify_sender.into());
    }

    pub(crate) fn decode(mut buf: Bytes) -> Option<Self> {
        Some(Self {
            from: MemberId::new(get_u64(&mut buf)?),
            boot_id: get_u64(&mut buf)?,
            verify_sender: get_bool(&mut buf)?,
        })
    }
}

impl Report {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64(self.cluster);
        out.put_u64(self.id.get());
        out.put_u64(self.boot_id);
        out.put_u64(self.uptime_ms);
        out.put_u64(self.term.get());
        put_pos(&mut out, self.last);
        put_mark(&mut out, self.durable);
        out.put_u64(self.spare_bytes);
        out.put_u8(self.is_below_reserve.into());
        out.put_u8(self.is_nearly_full.into());
        out.put_u8(self.is_blocked.into());
        put_mark(&mut out, self.requester.durable);
        put_mark(&mut out, self.requester.durable_before_boot);
        out.put_u8(self.requester.rival_uptime_ms.is_some().into());
        out.put_u64(self.requester.rival_uptime_ms.unwrap_or(0));
        out.freeze()
    }

    pub(crate) fn decode(mut buf: Bytes) -> Option<Self> {
        let buf = &mut buf;
        Some(Self {
            cluster: get_u64(buf)?,
            id: MemberId::new(get_u64(buf)?),
            boot_id: get_u64(buf)?,
            uptime_ms: get_u64(buf)?,
            term: Term::new(get_u64(buf)?),
            last: get_pos(buf)?,
            durable: get_mark(buf)?,
            spare_bytes: get_u64(buf)?,
            is_below_reserve: get_bool(buf)?,
            is_nearly_full: get_bool(buf)?,
            is_blocked: get_bool(buf)?,
            requester: KnownState {
                durable: get_mark(buf)?,
                durable_before_boot: get_mark(buf)?,
                rival_uptime_ms: get_bool(buf)?.then_some(get_u64(buf)?),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_round_trips_and_may_have_more_fields() {
        let mark = |n| DurableMark {
            term: Term::new(n),
            index: LogIndex::new(n + 1),
        };
        let report = Report {
            cluster: 1,
            id: MemberId::new(2),
            boot_id: 3,
            uptime_ms: 4,
            term: Term::new(5),
            last: LogPos {
                term: Term::new(6),
                index: LogIndex::new(7),
            },
            durable: mark(8),
            spare_bytes: 10,
            is_below_reserve: true,
            is_nearly_full: true,
            is_blocked: false,
            requester: KnownState {
                durable: mark(11),
                durable_before_boot: mark(13),
                rival_uptime_ms: Some(15),
            },
        };
        let longer = [&report.encode()[..], b"more"].concat();
        assert_eq!(Report::decode(longer.into()), Some(report));
        assert_eq!(Report::decode(report.encode().slice(..20)), None);
    }
}
