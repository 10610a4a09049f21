//! The on-disk format of a WAL segment (a header followed by records), and the scan that
//! distinguishes a torn tail from corruption.
//!
//! A record is `length u32 | crc32c u32 | epoch u64 | kind u8 | 7 zero bytes | payload | padding to
//! 8`. Integers are little-endian. The checksum starts from a random seed that is chosen whenever a
//! file becomes a segment. Stale records in a recycled file, and records that a client stored
//! inside a value, therefore never pass as records of this segment.
//!
//! Records are written in batches. A batch ends with [`Record::BatchEnd`] and is fsynced before the
//! next one is written. All records of a batch have the same epoch, and the epoch increases by one
//! per batch. An invalid record may therefore be a torn write as long as only records of the same
//! batch follow it. A valid record of any later batch proves that the invalid one had been fsynced.
//! In that case the medium has failed, and truncating the WAL would lose acknowledged writes.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_base::ids::{LogIndex, LogPos, MemberId, Term};
use kontiki_base::mutant;

/// Size of the segment header, and thus the offset of the first record.
pub(super) const SEGMENT_HEADER_BYTES: u64 = 4096;
/// Size of the fields before a record's payload.
pub(super) const RECORD_HEADER_BYTES: usize = 24;
const MAGIC: &[u8; 8] = b"KTKRAFT1";

/// A Raft vote: the candidate that this member voted for, or the leader that it follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub term: Term,
    /// The candidate or leader.
    pub member: MemberId,
    /// Whether a quorum has granted the vote, which makes `member` the leader.
    pub committed: bool,
}

/// A Raft log entry. The WAL does not interpret `kind` or `body`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    /// The term and index. Indexes start at 1.
    pub pos: LogPos,
    /// Identifies the type of `body`.
    pub kind: u8,
    pub body: Bytes,
}

/// A WAL record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// An entry was appended.
    Entry(WalEntry),
    /// The member has voted.
    Vote(Vote),
    /// The entries after this position were removed.
    Truncate(LogPos),
    /// The entries up to this position were purged, because the state machine contains them.
    Purge(LogPos),
    /// Ends a batch, and carries the commit position known at that time.
    BatchEnd(LogPos),
    /// The segment is full, and the next segment exists and has a valid header.
    Seal,
}

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const TRUNCATE: u8 = 3;
const PURGE: u8 = 4;
const BATCH_END: u8 = 5;
const SEAL: u8 = 6;

fn encode_pos(out: &mut BytesMut, pos: LogPos) {
    out.put_u64_le(pos.term.get());
    out.put_u64_le(pos.index.get());
}

fn decode_pos(input: &mut impl Buf) -> Option<LogPos> {
    let term = input.try_get_u64_le().ok()?;
    let index = input.try_get_u64_le().ok()?;
    Some(LogPos {
        term: Term::new(term),
        index: LogIndex::new(index),
    })
}

fn encode_vote(out: &mut BytesMut, vote: Vote) {
    out.put_u64_le(vote.term.get());
    out.put_u64_le(vote.member.get());
    out.put_u8(u8::from(vote.committed));
}

fn decode_vote(input: &mut impl Buf) -> Option<Vote> {
    let term = input.try_get_u64_le().ok()?;
    let member = input.try_get_u64_le().ok()?;
    let committed = input.try_get_u8().ok()?;
    Some(Vote {
        term: Term::new(term),
        member: MemberId::new(member),
        committed: committed == 1,
    })
}

impl Record {
    /// Returns the encoded size, including the header and padding.
    pub(super) fn size(&self) -> usize {
        let payload = match self {
            Self::Entry(e) => 17 + e.body.len(),
            Self::Vote(_) => 17,
            Self::Truncate(_) | Self::Purge(_) | Self::BatchEnd(_) => 16,
            Self::Seal => 0,
        };
        RECORD_HEADER_BYTES + payload.next_multiple_of(8)
    }

    /// Appends the record to `out`.
    pub(super) fn encode(&self, out: &mut BytesMut, seed: u32, epoch: u64) {
        let start = out.len();
        out.put_bytes(0, RECORD_HEADER_BYTES);
        let kind = match self {
            Self::Entry(entry) => {
                encode_pos(out, entry.pos);
                out.put_u8(entry.kind);
                out.put_slice(&entry.body);
                ENTRY
            }
            Self::Vote(vote) => {
                encode_vote(out, *vote);
                VOTE
            }
            Self::Truncate(after) => {
                encode_pos(out, *after);
                TRUNCATE
            }
            Self::Purge(pos) => {
                encode_pos(out, *pos);
                PURGE
            }
            Self::BatchEnd(pos) => {
                encode_pos(out, *pos);
                BATCH_END
            }
            Self::Seal => SEAL,
        };
        let payload = out.len() - start - RECORD_HEADER_BYTES;
        out.put_bytes(0, payload.next_multiple_of(8) - payload);
        let length = u32::try_from(payload)
            .expect("a record fits in a segment, which is smaller than 4 GiB");
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
        out[start + 8..start + 16].copy_from_slice(&epoch.to_le_bytes());
        out[start + 16] = kind;
        let crc = checksum(seed, &out[start..]);
        out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    }

    fn decode(kind: u8, mut payload: Bytes) -> Option<Self> {
        let record = match kind {
            ENTRY => {
                let pos = decode_pos(&mut payload)?;
                let kind = payload.try_get_u8().ok()?;
                return Some(Self::Entry(WalEntry {
                    pos,
                    kind,
                    body: payload,
                }));
            }
            VOTE => Self::Vote(decode_vote(&mut payload)?),
            TRUNCATE => Self::Truncate(decode_pos(&mut payload)?),
            PURGE => Self::Purge(decode_pos(&mut payload)?),
            BATCH_END => Self::BatchEnd(decode_pos(&mut payload)?),
            SEAL => Self::Seal,
            _ => return None,
        };
        payload.is_empty().then_some(record)
    }
}

/// Computes the checksum of an encoded record over everything except the checksum field.
fn checksum(seed: u32, framed: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(seed, &framed[..4]);
    crc32c::crc32c_append(crc, &framed[8..])
}

/// A record that was read from a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DecodedRecord {
    pub(super) record: Record,
    pub(super) epoch: u64,
    /// The encoded size, in bytes.
    pub(super) size: usize,
}

/// Decodes the record at `offset`. Returns `None` if there is no valid record.
pub(super) fn read(segment: &Bytes, offset: usize, seed: u32) -> Option<DecodedRecord> {
    let record_header = segment.get(offset..offset + RECORD_HEADER_BYTES)?;
    // Check the kind before the checksum. A search for records in a recycled file hits stale values
    // at every offset, and checksumming each of them up to an arbitrary length would take minutes.
    let kind = u8::try_from(u64::from_le_bytes(record_header[16..].try_into().ok()?)).ok()?;
    if !(ENTRY..=SEAL).contains(&kind) {
        return None;
    }
    let length = u32::from_le_bytes(record_header[..4].try_into().ok()?) as usize;
    let size = RECORD_HEADER_BYTES + length.next_multiple_of(8);
    let framed = segment.get(offset..offset.checked_add(size)?)?;
    let stored_crc = u32::from_le_bytes(framed[4..8].try_into().ok()?);
    // Mutant M29: checksums are not verified, so a torn record is accepted.
    if mutant!("M29", checksum(seed, framed) != stored_crc, false) {
        return None;
    }
    let epoch = u64::from_le_bytes(framed[8..16].try_into().ok()?);
    let record = Record::decode(
        kind,
        segment.slice(offset + RECORD_HEADER_BYTES..offset + RECORD_HEADER_BYTES + length),
    )?;
    Some(DecodedRecord {
        record,
        epoch,
        size,
    })
}

/// Returns the encoded size of the record for an entry with a body of `body_len` bytes.
pub(super) fn entry_size(body_len: usize) -> usize {
    RECORD_HEADER_BYTES + (17 + body_len).next_multiple_of(8)
}

/// The header of a segment. It repeats the state from earlier segments that is still needed, so
/// that they can be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    pub(super) seed: u32,
    /// The epoch of the last batch before this segment.
    pub(super) epoch: u64,
    pub(super) vote: Option<Vote>,
    pub(super) committed: LogPos,
    pub(super) purged: LogPos,
    /// The last entry before this segment.
    pub(super) last: LogPos,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(SEGMENT_HEADER_BYTES as usize);
        out.put_slice(MAGIC);
        out.put_u32_le(0);
        out.put_u32_le(self.seed);
        out.put_u64_le(self.number);
        out.put_u64_le(self.epoch);
        out.put_u8(u8::from(self.vote.is_some()));
        encode_vote(&mut out, self.vote.unwrap_or_default());
        encode_pos(&mut out, self.committed);
        encode_pos(&mut out, self.purged);
        encode_pos(&mut out, self.last);
        out.put_bytes(0, SEGMENT_HEADER_BYTES as usize - out.len());
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    pub(super) fn decode(mut input: &[u8]) -> Option<Self> {
        if input.len() < SEGMENT_HEADER_BYTES as usize {
            return None;
        }
        input = &input[..SEGMENT_HEADER_BYTES as usize];
        if &input[..8] != MAGIC
            || u32::from_le_bytes(input[8..12].try_into().ok()?) != crc32c::crc32c(&input[12..])
        {
            return None;
        }
        input.advance(12);
        let seed = input.get_u32_le();
        let number = input.get_u64_le();
        let epoch = input.get_u64_le();
        let voted = input.get_u8() == 1;
        let vote = decode_vote(&mut input)?;
        let committed = decode_pos(&mut input)?;
        let purged = decode_pos(&mut input)?;
        let last = decode_pos(&mut input)?;
        Some(Self {
            number,
            seed,
            epoch,
            vote: voted.then_some(vote),
            committed,
            purged,
            last,
        })
    }
}

/// How the records of a segment end.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Tail {
    /// The segment ends with a seal, so the next segment must be valid.
    Sealed,
    /// The segment is not sealed. Any bytes between the last complete batch and `wipe_to` are the
    /// remains of a torn batch and must be zeroed.
    Open {
        /// The end of the torn remains. Equals the end of the last batch if there are none.
        wipe_to: usize,
    },
    /// Data that had been fsynced is damaged.
    Corrupt(String),
}

/// Scans a segment, and calls `on_record` with the offset and content of each record in each
/// complete batch.
///
/// Returns the end offset of the last complete batch, its epoch, and what follows it.
pub(super) fn scan(
    segment: &Bytes,
    header: &SegmentHeader,
    mut on_record: impl FnMut(usize, Record),
) -> (usize, u64, Tail) {
    let mut end = SEGMENT_HEADER_BYTES as usize;
    let mut epoch = header.epoch;
    let mut offset = end;
    let mut batch = Vec::new();
    while let Some(decoded) = read(segment, offset, header.seed) {
        if decoded.epoch != epoch + 1 {
            break;
        }
        let is_batch_end = matches!(decoded.record, Record::BatchEnd(_));
        batch.push((offset, decoded.record));
        offset += decoded.size;
        if is_batch_end {
            end = offset;
            epoch += 1;
            let sealed = batch.iter().any(|(_, r)| *r == Record::Seal);
            batch
                .drain(..)
                .for_each(|(offset, record)| on_record(offset, record));
            if sealed {
                return (end, epoch, Tail::Sealed);
            }
        }
    }
    (end, epoch, classify_tail(segment, header.seed, end, epoch))
}

/// Classifies the bytes after the last complete batch, which ends at `end` and has the given
/// `epoch`.
fn classify_tail(segment: &Bytes, seed: u32, end: usize, epoch: u64) -> Tail {
    let mut wipe_to = end;
    let mut offset = end;
    while offset + RECORD_HEADER_BYTES <= segment.len() {
        let Some(decoded) = read(segment, offset, seed) else {
            offset += 8;
            continue;
        };
        // Mutant M30: corruption in the middle of the WAL is mistaken for a torn tail.
        if mutant!("M30", decoded.epoch > epoch + 1, false) {
            return Tail::Corrupt(format!(
                "batch {} is unreadable at byte {end}, but it had been fsynced: byte {offset} \
                 holds a record of the later batch {}",
                epoch + 1,
                decoded.epoch
            ));
        }
        offset += decoded.size;
        wipe_to = offset;
    }
    Tail::Open { wipe_to }
}

/// Returns the file name of the segment with this number.
pub(crate) fn segment_name(number: u64) -> String {
    format!("{number:016x}.seg")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pos(term: u64, index: u64) -> LogPos {
        LogPos {
            term: Term::new(term),
            index: LogIndex::new(index),
        }
    }

    fn samples() -> Vec<Record> {
        vec![
            Record::Entry(WalEntry {
                pos: pos(3, 7),
                kind: 2,
                body: Bytes::from_static(b"hello"),
            }),
            Record::Entry(WalEntry {
                pos: pos(3, 8),
                kind: 0,
                body: Bytes::new(),
            }),
            Record::Vote(Vote {
                term: Term::new(4),
                member: MemberId::new(9),
                committed: true,
            }),
            Record::Truncate(pos(2, 6)),
            Record::Purge(pos(1, 2)),
            Record::BatchEnd(pos(2, 5)),
            Record::Seal,
        ]
    }

    #[test]
    fn records_round_trip_and_detect_bit_flips() {
        for record in samples() {
            let mut out = BytesMut::new();
            record.encode(&mut out, 77, 5);
            assert_eq!(out.len(), record.size());
            let bytes = out.freeze();
            assert_eq!(
                read(&bytes, 0, 77),
                Some(DecodedRecord {
                    record: record.clone(),
                    epoch: 5,
                    size: bytes.len()
                })
            );
            assert_eq!(
                read(&bytes, 0, 78),
                None,
                "the seed of another segment must not match"
            );
            for bit in 0..bytes.len() * 8 {
                let mut corrupted = bytes.to_vec();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(
                    read(&Bytes::from(corrupted), 0, 77),
                    None,
                    "bit {bit} of {record:?}"
                );
            }
        }
    }

    #[test]
    fn read_rejects_invalid_kind_despite_valid_checksum() {
        for invalid_kind in [[0, 0], [7, 0], [1, 1]] {
            let mut framed = BytesMut::new();
            samples()[0].encode(&mut framed, 77, 3);
            framed[16..18].copy_from_slice(&invalid_kind);
            let crc = checksum(77, &framed);
            framed[4..8].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(
                read(&framed.freeze(), 0, 77),
                None,
                "{invalid_kind:?} must be rejected despite a valid checksum"
            );
        }
    }

    #[test]
    fn segment_header_round_trips() {
        let header = SegmentHeader {
            number: 12,
            seed: 99,
            epoch: 1000,
            vote: Some(Vote {
                term: Term::new(4),
                member: MemberId::new(9),
                committed: false,
            }),
            committed: pos(2, 5),
            purged: pos(1, 2),
            last: pos(3, 8),
        };
        assert_eq!(
            SegmentHeader::decode(&header.encode()),
            Some(header.clone())
        );
        let mut corrupted = header.encode().to_vec();
        corrupted[40] ^= 1;
        assert_eq!(SegmentHeader::decode(&corrupted), None);
        assert_eq!(SegmentHeader::decode(&[0; 4096]), None);
    }

    /// Returns a segment with three batches of two entries each, and the end offset of each batch.
    fn sample_segment() -> (SegmentHeader, Vec<u8>, Vec<usize>) {
        let header = SegmentHeader {
            seed: 5,
            epoch: 10,
            ..SegmentHeader::default()
        };
        let mut out = BytesMut::from(&header.encode()[..]);
        let mut ends = Vec::new();
        for batch in 0..3 {
            for i in 0..2 {
                let body = Bytes::from(vec![7; 100]);
                Record::Entry(WalEntry {
                    pos: pos(1, batch * 2 + i + 1),
                    kind: 1,
                    body,
                })
                .encode(&mut out, 5, 11 + batch);
            }
            Record::BatchEnd(LogPos::default()).encode(&mut out, 5, 11 + batch);
            ends.push(out.len());
        }
        out.put_bytes(0, 8192);
        (header, out.to_vec(), ends)
    }

    fn scan_all(header: &SegmentHeader, bytes: Vec<u8>) -> (usize, usize, Tail) {
        let mut entries = 0;
        let (end, _, tail) = scan(&bytes.into(), header, |_, r| {
            entries += usize::from(matches!(r, Record::Entry(_)))
        });
        (end, entries, tail)
    }

    #[test]
    fn scan_distinguishes_torn_tail_from_corruption() {
        let (header, bytes, ends) = sample_segment();
        assert_eq!(
            scan_all(&header, bytes.clone()),
            (ends[2], 6, Tail::Open { wipe_to: ends[2] })
        );
        for offset in SEGMENT_HEADER_BYTES as usize..ends[2] {
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= 0x10;
            let (end, entries, tail) = scan_all(&header, corrupted);
            if offset >= ends[1] {
                assert_eq!((end, entries), (ends[1], 4), "byte {offset}");
                assert!(matches!(tail, Tail::Open { .. }), "byte {offset}: {tail:?}");
            } else {
                assert!(matches!(tail, Tail::Corrupt(_)), "byte {offset}: {tail:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn scan_never_panics_on_random_bytes(
            junk in proptest::collection::vec(any::<u8>(), 0..2000),
            seed in any::<u32>()
        ) {
            let header = SegmentHeader {
                seed,
                ..SegmentHeader::default()
            };
            let bytes: Vec<u8> = header.encode().iter().copied().chain(junk).collect();
            scan_all(&header, bytes);
        }
    }
}
