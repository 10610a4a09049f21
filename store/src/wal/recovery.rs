//! WAL recovery: replays the segments in order at startup and verifies that they are intact.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kontiki_base::ids::{LogIndex, LogPos};
use kontiki_machinery::splitmix::SplitMix64;

use super::record::{Record, SEGMENT_HEADER_BYTES, SegmentHeader, Tail, Vote, segment_name};
use super::spare::SparePool;
use super::state::{Location, LocationUpdate, SegmentHandle, SharedState};
use super::writer::{ActiveSegment, SealedSegment, WalWriter, activate_segment, next_seed};
use super::{WalDisk, WalError, WalFile, WalOptions, WalStatus, record};

/// The state accumulated by replaying the records in order.
#[derive(Default)]
struct ReplayState {
    epoch: u64,
    vote: Option<Vote>,
    committed: LogPos,
    purged: LogPos,
    last: LogPos,
    highest_index: LogIndex,
    bytes: u64,
    /// The last entry before the oldest remaining segment. That entry must have been purged.
    base: LogPos,
}

/// A segment that has been read into memory.
struct LoadedSegment {
    number: u64,
    file: Arc<dyn WalFile>,
    bytes: Bytes,
    /// `None` if the header is invalid or belongs to another segment number.
    header: Option<SegmentHeader>,
}

fn io_error(operation: &'static str, file: &str) -> impl FnOnce(std::io::Error) -> WalError {
    let file = file.to_owned();
    move |source| WalError::Io {
        operation,
        file,
        source,
    }
}

fn corrupt(number: u64, offset: usize, reason: impl Into<String>) -> WalError {
    WalError::Corrupt {
        file: segment_name(number),
        offset: offset as u64,
        reason: reason.into(),
    }
}

/// Recovers the WAL and returns its writer.
pub(super) fn open(
    disk: Arc<dyn WalDisk>,
    options: WalOptions,
    shared: Arc<SharedState>,
    mut rng: SplitMix64,
    in_background: bool,
) -> Result<WalWriter, WalError> {
    let (numbers, spares) = list_segments(&*disk, &options)?;
    let spares = Arc::new(spares);
    let Recovered {
        replay,
        sealed,
        active,
        torn_tail,
        unused_segment,
        unconfirmed,
    } = replay_all(&*disk, numbers, &shared)?;
    // No segment is changed before this point, so a corrupt WAL is left as it was found.
    torn_tail.iter().try_for_each(TornTail::wipe)?;
    if let Some(number) = unused_segment {
        spares.recycle(&*disk, number, 0..=u64::MAX)?;
    }
    unconfirmed.iter().try_for_each(UnconfirmedWrite::rewrite)?;
    let active = match active {
        Some(active) => active,
        None => create_first_segment(&*disk, &options, &spares, &shared, next_seed(&mut rng))?,
    };
    shared.set_recovered_status(WalStatus {
        purged: replay.purged,
        last: replay.last,
        vote: replay.vote,
        committed: replay.committed,
        written_bytes: replay.bytes,
    });
    let mut writer = WalWriter {
        disk,
        options,
        shared,
        active,
        sealed,
        highest_index: replay.highest_index,
        epoch: replay.epoch,
        vote: replay.vote,
        last: replay.last,
        purged: replay.purged,
        spares,
        spare_prepared_for: None,
        in_background,
        rng,
        buffer: BytesMut::new(),
        location_updates: Vec::new(),
        written_commit_hint: replay.committed,
    };
    writer.recycle_purged_segments()?;
    Ok(writer)
}

/// The result of replaying all segments.
struct Recovered {
    replay: ReplayState,
    sealed: VecDeque<SealedSegment>,
    /// The segment to continue writing; `None` for a new WAL.
    active: Option<ActiveSegment>,
    torn_tail: Option<TornTail>,
    /// The number of a last segment that was created but never written to.
    unused_segment: Option<u64>,
    unconfirmed: Vec<UnconfirmedWrite>,
}

/// Replays and verifies all segments without changing them.
fn replay_all(
    disk: &dyn WalDisk,
    numbers: Vec<u64>,
    shared: &SharedState,
) -> Result<Recovered, WalError> {
    let mut replay = ReplayState::default();
    let mut sealed = VecDeque::new();
    let mut active = None;
    let mut torn_tail = None;
    let mut unused_segment = None;
    let mut unconfirmed = Vec::new();
    let mut buffer = BytesMut::new();
    let mut numbers = numbers.into_iter().peekable();
    while let Some(number) = numbers.next() {
        let segment = load_segment(disk, number, buffer)?;
        let is_last = numbers.peek().is_none();
        if segment.header.is_none()
            && is_last
            && (active.is_some() || is_blank_first_segment(&segment))
        {
            // A crash interrupted the creation of this segment. Its header was never fsynced, so no
            // record was written to it.
            unused_segment = Some(number);
            break;
        }
        if let Some(ActiveSegment {
            number: unsealed,
            offset,
            ..
        }) = active
        {
            if is_last && has_no_batches(&segment) {
                unused_segment = Some(number);
                break;
            }
            return Err(corrupt(
                unsealed,
                offset as usize,
                format!(
                    "the segment is not sealed, but the next segment {} was written",
                    segment_name(number)
                ),
            ));
        }
        let (unsealed, last_batch, torn) =
            replay_segment(&segment, shared, &mut replay, sealed.is_empty())?;
        torn_tail = torn;
        match &last_batch {
            Some(_) => unconfirmed = vec![UnconfirmedWrite::new(&segment, last_batch)],
            None => unconfirmed.push(UnconfirmedWrite::new(&segment, None)),
        }
        match unsealed {
            None if is_last => {
                return Err(corrupt(
                    number + 1,
                    0,
                    "the segment is missing, but the previous segment is sealed",
                ));
            }
            None => sealed.push_back(SealedSegment {
                number,
                highest_index: replay.highest_index,
            }),
            Some(unsealed) => active = Some(unsealed),
        }
        buffer = segment.bytes.try_into_mut().unwrap_or_default();
    }
    if replay.base.index > replay.purged.index {
        let reason = format!(
            "entries up to {:?} are missing, but only those up to {:?} were purged",
            replay.base, replay.purged
        );
        return Err(corrupt(sealed.front().map_or(0, |s| s.number), 0, reason));
    }
    Ok(Recovered {
        replay,
        sealed,
        active,
        torn_tail,
        unused_segment,
        unconfirmed,
    })
}

/// Returns the segment numbers in order, and the spare files. Fails if the numbers have a gap.
/// Removes unusable spare files.
fn list_segments(
    disk: &dyn WalDisk,
    options: &WalOptions,
) -> Result<(Vec<u64>, SparePool), WalError> {
    let mut numbers = Vec::new();
    let spares = SparePool::new(options);
    for name in disk.list().map_err(io_error("list", "the WAL directory"))? {
        if let Some(number) = name
            .strip_suffix(".seg")
            .and_then(|n| u64::from_str_radix(n, 16).ok())
        {
            numbers.push(number);
        } else if name.ends_with(".spare") {
            spares.adopt(disk, name)?;
        }
    }
    numbers.sort_unstable();
    for pair in numbers.windows(2) {
        if pair[0] + 1 != pair[1] {
            return Err(corrupt(pair[0] + 1, 0, "the segment is missing"));
        }
    }
    Ok((numbers, spares))
}

/// Reads a segment, reusing `buffer` if it is large enough. Page faults on fresh memory cost more
/// than all other work on a segment.
fn load_segment(
    disk: &dyn WalDisk,
    number: u64,
    mut buffer: BytesMut,
) -> Result<LoadedSegment, WalError> {
    let name = segment_name(number);
    let file = disk.open(&name).map_err(io_error("open", &name))?;
    let len = file.len().map_err(io_error("read the size of", &name))? as usize;
    if buffer.capacity() < len {
        buffer = BytesMut::zeroed(len);
    }
    buffer.resize(len, 0);
    file.read_at(0, &mut buffer)
        .map_err(io_error("read", &name))?;
    let header = SegmentHeader::decode(&buffer).filter(|h| h.number == number);
    Ok(LoadedSegment {
        number,
        file,
        bytes: buffer.freeze(),
        header,
    })
}

/// Returns whether this is the first segment of a WAL whose creation was interrupted. The first
/// segment is never a recycled file, so it then contains only zeros after the header.
fn is_blank_first_segment(segment: &LoadedSegment) -> bool {
    segment.number == 1
        && segment
            .bytes
            .iter()
            .skip(SEGMENT_HEADER_BYTES as usize)
            .all(|b| *b == 0)
}

fn has_no_batches(segment: &LoadedSegment) -> bool {
    segment.header.as_ref().is_none_or(|header| {
        let mut records = 0;
        let (_, _, tail) = record::scan(&segment.bytes, header, |_, _| records += 1);
        records == 0 && matches!(tail, Tail::Open { .. })
    })
}

/// The last write before the restart, which is readable but may not be durable.
///
/// The process may have died before its fsync, or the fsync may have failed, after which the kernel
/// treats the pages as clean. Only writing the data again makes it durable, and that must happen
/// before anything depends on it. All earlier data is durable, because a batch is written only
/// after the previous batch's fsync has succeeded.
struct UnconfirmedWrite {
    number: u64,
    file: Arc<dyn WalFile>,
    offset: usize,
    bytes: Bytes,
}

impl UnconfirmedWrite {
    /// Captures the last batch of a segment, or its header if it has no batch. The bytes are copied
    /// so that the segment's buffer can be released.
    fn new(segment: &LoadedSegment, last_batch: Option<Range<usize>>) -> Self {
        let range = last_batch.unwrap_or(0..SEGMENT_HEADER_BYTES as usize);
        Self {
            number: segment.number,
            file: segment.file.clone(),
            offset: range.start,
            bytes: Bytes::copy_from_slice(&segment.bytes[range]),
        }
    }

    fn rewrite(&self) -> Result<(), WalError> {
        let name = segment_name(self.number);
        self.file
            .write_at(self.offset as u64, &self.bytes)
            .map_err(io_error("rewrite the tail of", &name))?;
        self.file.sync().map_err(io_error("fsync", &name))
    }
}

/// The segment to continue writing (`None` if it is sealed), the byte range of its last batch, and
/// its torn tail.
type ReplayedSegment = (
    Option<ActiveSegment>,
    Option<Range<usize>>,
    Option<TornTail>,
);

fn replay_segment(
    segment: &LoadedSegment,
    shared: &SharedState,
    replay: &mut ReplayState,
    is_first: bool,
) -> Result<ReplayedSegment, WalError> {
    let number = segment.number;
    let header = segment
        .header
        .as_ref()
        .ok_or_else(|| corrupt(number, 0, "the segment header is unreadable"))?;
    if is_first {
        replay.epoch = header.epoch;
        replay.vote = header.vote;
        replay.committed = header.committed;
        replay.purged = header.purged;
        replay.last = header.last;
        replay.highest_index = header.last.index;
        replay.base = header.last;
        shared.record_written(&[LocationUpdate::Purged(header.last.index)], 0);
    } else if (header.epoch, header.last, header.purged)
        != (replay.epoch, replay.last, replay.purged)
    {
        let reason = format!(
            "the segment header expects to follow entry {:?} in batch {}, but the previous \
             segment ends with entry {:?} in batch {}",
            header.last, header.epoch, replay.last, replay.epoch
        );
        return Err(corrupt(number, 0, reason));
    }
    let mut updates = Vec::new();
    let mut first_error = None;
    let mut batch_start = None;
    let mut starts_batch = true;
    let (end, epoch, tail) = record::scan(&segment.bytes, header, |offset, record| {
        if std::mem::replace(&mut starts_batch, matches!(record, Record::BatchEnd(_))) {
            batch_start = Some(offset);
        }
        if first_error.is_none()
            && let Err(error) = replay.apply(number, offset, &record, &mut updates)
        {
            first_error = Some(error);
        }
    });
    if let Some(first_error) = first_error {
        return Err(first_error);
    }
    shared.record_written(&updates, 0);
    replay.bytes += end as u64 - SEGMENT_HEADER_BYTES;
    replay.epoch = epoch;
    let handle = SegmentHandle {
        file: segment.file.clone(),
        name: segment_name(number).into(),
        seed: header.seed,
    };
    shared.add_segment(number as u32, handle);
    let last_batch = batch_start.map(|offset| offset..end);
    match tail {
        Tail::Corrupt(reason) => Err(corrupt(number, end, reason)),
        Tail::Sealed => Ok((None, last_batch, None)),
        Tail::Open { wipe_to } => {
            let torn_tail = (end < wipe_to).then(|| TornTail {
                number,
                file: segment.file.clone(),
                range: end..wipe_to,
            });
            let size = segment.bytes.len() as u64;
            let active = ActiveSegment {
                number,
                file: segment.file.clone(),
                seed: header.seed,
                size,
                offset: end as u64,
            };
            Ok((Some(active), last_batch, torn_tail))
        }
    }
}

impl ReplayState {
    fn apply(
        &mut self,
        segment: u64,
        offset: usize,
        record: &Record,
        updates: &mut Vec<LocationUpdate>,
    ) -> Result<(), WalError> {
        match record {
            Record::Entry(entry) => {
                if entry.pos.index.get() != self.last.index.get() + 1
                    || entry.pos.term < self.last.term
                {
                    let reason =
                        format!("entry {:?} cannot follow entry {:?}", entry.pos, self.last);
                    return Err(corrupt(segment, offset, reason));
                }
                let location = Location {
                    segment: segment as u32,
                    offset: offset as u32,
                    length: record.size() as u32,
                };
                updates.push(LocationUpdate::Entry(entry.pos.index, location));
                self.last = entry.pos;
                self.highest_index = self.highest_index.max(entry.pos.index);
            }
            Record::Vote(vote) => self.vote = Some(*vote),
            Record::Truncate(after) => {
                if after.index < self.purged.index {
                    let reason = format!(
                        "a record truncates the log after {after:?}, but entries up to {:?} were \
                         already purged",
                        self.purged
                    );
                    return Err(corrupt(segment, offset, reason));
                }
                if after.index < self.last.index {
                    self.last = *after;
                    updates.push(LocationUpdate::Truncated(after.index));
                }
            }
            Record::Purge(upto) => {
                if upto.index > self.purged.index {
                    self.purged = *upto;
                }
                if upto.index > self.last.index {
                    self.last = *upto;
                }
                updates.push(LocationUpdate::Purged(upto.index));
            }
            Record::BatchEnd(committed) => {
                if committed.index > self.committed.index {
                    self.committed = *committed;
                }
            }
            Record::Seal => {}
        }
        Ok(())
    }
}

/// The remains of a torn batch at the end of the active segment.
struct TornTail {
    number: u64,
    file: Arc<dyn WalFile>,
    range: Range<usize>,
}

impl TornTail {
    /// Zeroes the remains, so that they can never be mistaken for valid records.
    fn wipe(&self) -> Result<(), WalError> {
        let name = segment_name(self.number);
        let Range {
            start: from,
            end: to,
        } = self.range;
        tracing::info!(segment = %name, from, to, "discarding a torn write at the end of the WAL");
        self.file
            .write_at(from as u64, &vec![0; to - from])
            .map_err(io_error("zero the torn tail of", &name))?;
        self.file.sync().map_err(io_error("fsync", &name))
    }
}

fn create_first_segment(
    disk: &dyn WalDisk,
    options: &WalOptions,
    spares: &SparePool,
    shared: &SharedState,
    seed: u32,
) -> Result<ActiveSegment, WalError> {
    let header = SegmentHeader {
        number: 1,
        seed,
        ..SegmentHeader::default()
    };
    let bytes = options.first_segment_bytes.min(options.segment_bytes);
    let (file, size) = activate_segment(disk, spares, &header, bytes.into())?;
    shared.add_segment(
        1,
        SegmentHandle {
            file: file.clone(),
            name: segment_name(1).into(),
            seed,
        },
    );
    Ok(ActiveSegment {
        number: 1,
        file,
        seed,
        size,
        offset: SEGMENT_HEADER_BYTES,
    })
}
