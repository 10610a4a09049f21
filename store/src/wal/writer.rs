//! The WAL's single writer. It implements group commit: it writes all queued jobs as one batch,
//! fsyncs once, and then runs their callbacks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use kontiki_base::ids::{LogIndex, LogPos};
use kontiki_base::invariant::Invariant;
use kontiki_base::{check, mutant, require};
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::trace::{self, names};

use super::record::{
    RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader, Vote, WalEntry, segment_name,
};
use super::spare::{SparePool, max_segment_size, next_segment_size};
use super::state::{Failure, Location, LocationUpdate, SegmentHandle, SharedState};
use super::{
    DISK_FULL_RETRY_INTERVAL, TracedEntry, WalDisk, WalError, WalFile, WalOptions, WriteCallback,
    record,
};

/// Bytes that every batch leaves free for its own end record and for the batch that seals the
/// segment.
const RESERVED_BYTES: usize = 2 * (RECORD_HEADER_BYTES + 16) + RECORD_HEADER_BYTES;

/// Returns the size of the smallest segment that can hold a record of `record_bytes` bytes.
const fn min_segment_bytes(record_bytes: usize) -> u64 {
    SEGMENT_HEADER_BYTES + (record_bytes + RESERVED_BYTES) as u64
}

/// Returns whether an entry with a body of `body_len` bytes fits in a segment.
pub(super) fn fits(body_len: usize, segment_bytes: u32) -> bool {
    min_segment_bytes(record::entry_size(body_len)) <= segment_bytes.into()
}

/// The operation that a job performs.
pub(super) enum WriteOp {
    Append {
        entries: Vec<WalEntry>,
        traced: Vec<TracedEntry>,
    },
    Vote(Vote),
    RewriteVote,
    Truncate(LogPos),
    Purge(LogPos),
    /// The record is already staged or written. Prevents a duplicate when the jobs are retried
    /// because the disk was too full for a later one.
    Written,
    /// Closes the WAL. Later jobs fail.
    Close,
}

/// The outcome of [`WalWriter::run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    /// The callbacks of all jobs have run.
    Completed,
    /// The WAL was closed.
    Closed,
    /// The disk is full, and the remaining jobs must be retried.
    DiskFull,
}

/// A queued write.
pub(super) struct Job {
    pub(super) op: WriteOp,
    pub(super) id: u64,
    pub(super) callback: WriteCallback,
}

impl Job {
    pub(super) fn fail(self, failure: &Failure) {
        (self.callback)(Err(failure.to_error()));
    }
}

/// A full segment.
pub(super) struct SealedSegment {
    pub(super) number: u64,
    /// The highest index ever appended to this segment or an earlier one.
    pub(super) highest_index: LogIndex,
}

/// The segment that is being written.
pub(super) struct ActiveSegment {
    pub(super) number: u64,
    pub(super) file: Arc<dyn WalFile>,
    pub(super) seed: u32,
    pub(super) size: u64,
    pub(super) offset: u64,
}

/// The state of the writer. Recovery constructs it.
pub(super) struct WalWriter {
    pub(super) disk: Arc<dyn WalDisk>,
    pub(super) options: WalOptions,
    pub(super) shared: Arc<SharedState>,
    pub(super) active: ActiveSegment,
    pub(super) sealed: VecDeque<SealedSegment>,
    /// The highest index ever appended to the active segment or an earlier one.
    pub(super) highest_index: LogIndex,
    pub(super) epoch: u64,
    pub(super) vote: Option<Vote>,
    pub(super) last: LogPos,
    pub(super) purged: LogPos,
    pub(super) spares: Arc<SparePool>,
    /// The number of the last segment for whose successor preallocation was started.
    pub(super) spare_prepared_for: Option<u64>,
    pub(super) in_background: bool,
    /// The generator of segment checksum seeds.
    pub(super) rng: SplitMix64,
    pub(super) buffer: BytesMut,
    pub(super) location_updates: Vec<LocationUpdate>,
    pub(super) written_commit_hint: LogPos,
}

impl WalWriter {
    /// Writes all `jobs` and runs their callbacks. If the disk is full, the unfinished jobs stay in
    /// `jobs` for a retry.
    pub(super) fn run(&mut self, jobs: &mut Vec<Job>) -> RunOutcome {
        let close_index = jobs.iter().position(|job| matches!(job.op, WriteOp::Close));
        let after_close = close_index
            .map(|index| jobs.split_off(index))
            .unwrap_or_default();
        let disk_full = !self.process_jobs(jobs);
        if disk_full && self.shared.is_stopping() {
            let failure = self
                .shared
                .fail(Failure::new("the disk is full and the member is stopping"));
            jobs.drain(..).for_each(|job| job.fail(&failure));
        }
        let disk_full = disk_full && !jobs.is_empty();
        if close_index.is_none() {
            return if disk_full {
                RunOutcome::DiskFull
            } else {
                RunOutcome::Completed
            };
        }
        if !disk_full {
            self.close();
        }
        let failure = self.shared.fail(Failure::new("the WAL is closed"));
        jobs.drain(..)
            .chain(after_close)
            .for_each(|job| job.fail(&failure));
        RunOutcome::Closed
    }

    /// Writes the jobs that precede any close request. Returns `false` if the disk is full.
    fn process_jobs(&mut self, jobs: &mut Vec<Job>) -> bool {
        if let Some(failure) = self.shared.failure() {
            jobs.drain(..).for_each(|job| job.fail(&failure));
            return true;
        }
        let spans = fsync_spans(jobs);
        let result = self.write(jobs);
        drop(spans);
        match result {
            Err(WalError::DiskFull { file }) => {
                self.report_disk_full(&file);
                return false;
            }
            Ok(()) => {
                require!(
                    Invariant::AckedIsSynced,
                    self.buffer.is_empty(),
                    "{} staged bytes were not written",
                    self.buffer.len()
                );
                if self.shared.set_disk_full(false) {
                    tracing::info!("disk space is available again; the WAL has resumed writes");
                }
                if let Some(last) = jobs.iter().map(|job| job.id).max() {
                    self.shared.record_completed(last);
                }
                jobs.drain(..).for_each(|job| (job.callback)(Ok(())));
            }
            Err(error) => {
                // The state on disk is now unknown, and a retry would not reveal it, so the member
                // must stop.
                let failure = self.shared.fail(Failure::new(&error.to_string()));
                jobs.drain(..).for_each(|job| job.fail(&failure));
                return true;
            }
        }
        if let Err(error) = self.recycle_purged_segments() {
            self.shared.fail(Failure::new(&error.to_string()));
        }
        self.prepare_spare();
        true
    }

    /// Writes the commit hint if it is not on disk yet, so that the next start can replay more
    /// entries on its own.
    pub(super) fn close(&mut self) {
        // The hint is not worth waiting for space.
        self.shared.begin_shutdown();
        let Some(vote) = self.vote else { return };
        if self.shared.failure().is_some() || self.shared.committed() == self.written_commit_hint {
            return;
        }
        let record = Record::Vote(vote);
        if let Err(error) = self
            .ensure_capacity(record.size())
            .map(|()| self.stage(&record))
            .and_then(|()| self.commit_batch())
        {
            tracing::warn!(%error, "cannot write the commit position while closing the WAL");
        }
    }

    fn write(&mut self, jobs: &mut [Job]) -> Result<(), WalError> {
        for job in jobs {
            let record = match &mut job.op {
                WriteOp::Append { entries, .. } => {
                    self.write_entries(entries)?;
                    continue;
                }
                WriteOp::Vote(vote) => Record::Vote(*vote),
                WriteOp::RewriteVote => match self.vote {
                    Some(vote) => Record::Vote(vote),
                    None => continue,
                },
                // Mutant M56: a truncation is not written to the WAL.
                WriteOp::Truncate(after) => mutant!("M56", Record::Truncate(*after), continue),
                WriteOp::Purge(upto) => Record::Purge(*upto),
                WriteOp::Written | WriteOp::Close => continue,
            };
            self.ensure_capacity(record.size())?;
            self.stage(&record);
            job.op = WriteOp::Written;
        }
        self.commit_batch()
    }

    /// Stages entries. If the disk is full, those that were not staged stay in `entries`.
    fn write_entries(&mut self, entries: &mut Vec<WalEntry>) -> Result<(), WalError> {
        let mut staged = 0;
        let mut result = Ok(());
        for entry in &*entries {
            let record = Record::Entry(entry.clone());
            result = self.ensure_capacity(record.size());
            if result.is_err() {
                break;
            }
            self.stage(&record);
            staged += 1;
        }
        entries.drain(..staged);
        result
    }

    /// Rolls over to a new segment if a record of `size` bytes does not fit in the active one. If
    /// that fails because the disk is full, the only effect is that the batch staged so far has
    /// been written.
    fn ensure_capacity(&mut self, size: usize) -> Result<(), WalError> {
        if self.active.offset as usize + self.buffer.len() + size + RESERVED_BYTES
            > self.active.size as usize
        {
            self.commit_batch()?;
            self.roll_segment(size)?;
        }
        Ok(())
    }

    /// Adds a record to the batch. The caller must have called [`Self::ensure_capacity`].
    fn stage(&mut self, record: &Record) {
        let size = record.size();
        let offset = self.active.offset as usize + self.buffer.len();
        record.encode(&mut self.buffer, self.active.seed, self.epoch + 1);
        match record {
            Record::Entry(entry) => {
                let to_u32 = |n: usize| u32::try_from(n).expect("a segment is smaller than 4 GiB");
                let segment = self.active.number as u32;
                let location = Location {
                    segment,
                    offset: to_u32(offset),
                    length: to_u32(size),
                };
                self.location_updates
                    .push(LocationUpdate::Entry(entry.pos.index, location));
                self.last = entry.pos;
                self.highest_index = self.highest_index.max(entry.pos.index);
            }
            Record::Vote(vote) => self.vote = Some(*vote),
            Record::Truncate(after) => {
                self.location_updates
                    .push(LocationUpdate::Truncated(after.index));
                if after.index < self.last.index {
                    self.last = *after;
                }
            }
            Record::Purge(upto) => {
                self.location_updates
                    .push(LocationUpdate::Purged(upto.index));
                if upto.index > self.purged.index {
                    self.purged = *upto;
                }
                if upto.index > self.last.index {
                    self.last = *upto;
                }
            }
            Record::BatchEnd(_) | Record::Seal => {}
        }
    }

    /// Ends the batch, writes it and fsyncs it.
    fn commit_batch(&mut self) -> Result<(), WalError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let committed = self.shared.committed();
        Record::BatchEnd(committed).encode(&mut self.buffer, self.active.seed, self.epoch + 1);
        let io_error = |operation, number| {
            move |source| WalError::Io {
                operation,
                file: segment_name(number),
                source,
            }
        };
        let number = self.active.number;
        self.write_buffer().map_err(io_error("write", number))?;
        // Mutant M01: entries are acknowledged before they are fsynced.
        let synced = mutant!("M01", self.active.file.sync(), Ok(()));
        // Mutant M28: a failed fsync is ignored.
        mutant!(
            "M28",
            synced.map_err(io_error("fsync", number))?,
            drop(synced)
        );
        self.epoch += 1;
        self.written_commit_hint = committed;
        self.active.offset += self.buffer.len() as u64;
        check!(
            Invariant::WalLayout,
            self.active.offset <= self.active.size,
            "a batch ends at byte {}, beyond segment {number}",
            self.active.offset
        );
        self.shared
            .record_written(&self.location_updates, self.buffer.len() as u64);
        self.shared.record_synced(self.vote, self.last);
        self.location_updates.clear();
        self.buffer.clear();
        Ok(())
    }

    /// Writes the batch to the active segment, and blocks while the disk is full.
    ///
    /// A segment needs space for that if it was copied as a sparse file, or if the file system is
    /// copy-on-write. Part of the batch may be on disk after a failure, so the retry must have the
    /// same bytes, and cannot take further jobs.
    fn write_buffer(&self) -> std::io::Result<()> {
        loop {
            match self.active.file.write_at(self.active.offset, &self.buffer) {
                Err(error) if is_disk_full(&error) && !self.shared.is_stopping() => {
                    self.report_disk_full(&segment_name(self.active.number));
                    std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
                }
                written => return written,
            }
        }
    }

    fn report_disk_full(&self, file: &str) {
        if !self.shared.set_disk_full(true) {
            tracing::error!(%file, "disk is full; the WAL is waiting for free space");
        }
    }

    /// Creates a new segment that can hold a record of `record_bytes` bytes, then seals the old
    /// one. This order guarantees that a sealed segment always has a valid successor.
    fn roll_segment(&mut self, record_bytes: usize) -> Result<(), WalError> {
        let next = self.active.number + 1;
        let header = SegmentHeader {
            number: next,
            seed: next_seed(&mut self.rng),
            // The seal takes one batch.
            epoch: self.epoch + 1,
            vote: self.vote,
            committed: self.shared.committed(),
            purged: self.purged,
            last: self.last,
        };
        let bytes = next_segment_size(
            &self.options,
            self.free_bytes(),
            self.active.size,
            min_segment_bytes(record_bytes),
        );
        let (file, size) = activate_segment(&*self.disk, &self.spares, &header, bytes)?;
        Record::Seal.encode(&mut self.buffer, self.active.seed, self.epoch + 1);
        self.commit_batch()?;
        self.sealed.push_back(SealedSegment {
            number: self.active.number,
            highest_index: self.highest_index,
        });
        let name = segment_name(next).into();
        self.shared.add_segment(
            next as u32,
            SegmentHandle {
                file: file.clone(),
                name,
                seed: header.seed,
            },
        );
        self.active = ActiveSegment {
            number: next,
            file,
            seed: header.seed,
            size,
            offset: SEGMENT_HEADER_BYTES,
        };
        Ok(())
    }

    /// Recycles or deletes the segments that contain only purged entries.
    pub(super) fn recycle_purged_segments(&mut self) -> Result<(), WalError> {
        while let Some(oldest) = self
            .sealed
            .pop_front_if(|s| s.highest_index <= self.purged.index)
        {
            self.shared.remove_segment(oldest.number as u32);
            let max_bytes = max_segment_size(&self.options, self.free_bytes());
            let sizes = self.next_segment_bytes()..=max_bytes;
            self.spares.recycle(&*self.disk, oldest.number, sizes)?;
        }
        Ok(())
    }

    /// Returns the size of the next segment, unless a large entry needs more.
    fn next_segment_bytes(&self) -> u64 {
        next_segment_size(&self.options, self.free_bytes(), self.active.size, 0)
    }

    fn free_bytes(&self) -> u64 {
        self.shared.free_bytes.load(Ordering::Relaxed)
    }

    /// Preallocates one spare segment. Waits until the active segment is half full, so that a new
    /// WAL does not start by writing more zeros than entries.
    fn prepare_spare(&mut self) {
        if self.active.offset < self.active.size / 2
            || self.spare_prepared_for == Some(self.active.number)
        {
            return;
        }
        self.spare_prepared_for = Some(self.active.number);
        let bytes = self.next_segment_bytes();
        if self.options.max_spares == 0 || self.spares.has(bytes) {
            return;
        }
        let disk = self.disk.clone();
        let spares = self.spares.clone();
        let name = format!("{:016x}.new.spare", self.active.number + 1);
        let preallocate = move || match disk.create(&name, bytes) {
            Ok(()) => spares.add(name, bytes),
            // Not fatal: the writer creates the file itself when it needs it, and reports any error
            // then.
            Err(error) => tracing::warn!(%error, "cannot preallocate a WAL segment"),
        };
        if !self.in_background {
            preallocate();
        } else if let Err(error) = std::thread::Builder::new()
            .name("raft-log-spare".into())
            .spawn(preallocate)
        {
            tracing::warn!(%error, "cannot start the thread that preallocates WAL segments");
        }
    }
}

/// Creates one span for each traced entry in the batch. All of them cover the same write and fsync.
fn fsync_spans(jobs: &[Job]) -> Vec<tracing::Span> {
    let appends = || {
        jobs.iter().filter_map(|job| match &job.op {
            WriteOp::Append { entries, traced } => Some((entries, traced)),
            _ => None,
        })
    };
    if appends().all(|(_, traced)| traced.is_empty()) {
        return Vec::new();
    }
    let entries: usize = appends().map(|(entries, _)| entries.len()).sum();
    let bytes: usize = appends()
        .flat_map(|(entries, _)| entries)
        .map(|entry| record::entry_size(entry.body.len()))
        .sum();
    let span = |(index, parent): &TracedEntry| {
        let span = tracing::debug_span!(
            parent: None,
            names::LOG_SYNC,
            index = index.get(),
            entries,
            bytes
        );
        trace::adopt(&span, *parent);
        span
    };
    appends().flat_map(|(_, traced)| traced).map(span).collect()
}

/// Returns the checksum seed for a new segment.
pub(super) fn next_seed(rng: &mut SplitMix64) -> u32 {
    (rng.next_u64() >> 32) as u32
}

/// Durably turns a spare file, or a new file, into the segment that `header` describes. Returns the
/// file and its size, which is at least `bytes`.
pub(super) fn activate_segment(
    disk: &dyn WalDisk,
    spares: &SparePool,
    header: &SegmentHeader,
    bytes: u64,
) -> Result<(Arc<dyn WalFile>, u64), WalError> {
    let name = segment_name(header.number);
    let io_error = |operation| {
        let file = name.clone();
        move |source| WalError::Io {
            operation,
            file,
            source,
        }
    };
    let size = match spares.take(disk, bytes)? {
        Some(spare) => {
            disk.rename(&spare.name, &name)
                .map_err(io_error("rename a spare file to"))?;
            spare.bytes
        }
        None => match disk.create(&name, bytes) {
            Err(error) if is_disk_full(&error) => return Err(WalError::DiskFull { file: name }),
            created => created.map(|()| bytes).map_err(io_error("create"))?,
        },
    };
    let file = disk.open(&name).map_err(io_error("open"))?;
    match file.write_at(0, &header.encode()) {
        // The file is left as by a crash at this point, and the retry replaces it.
        Err(error) if is_disk_full(&error) => return Err(WalError::DiskFull { file: name }),
        written => written.map_err(io_error("write the header of"))?,
    }
    file.sync().map_err(io_error("fsync"))?;
    Ok((file, size))
}

/// Returns whether the disk or its quota is full, the only error that the writer waits out.
fn is_disk_full(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
    )
}
