//! Records a history during a run, and reads and writes the `history.jsonl` file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::ops::{Op, OpRequest, OpResponse};
use super::record::{Conclusion, Header, Record};
use super::{History, Nanos};

/// Name of the history file in a run's directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// The write buffer is flushed when it reaches this size.
const MAX_BUFFER_BYTES: usize = 64 << 10;

/// The write buffer is flushed when its oldest record reaches this age, measured in record
/// timestamps. This limits what a killed harness loses.
const MAX_BUFFER_AGE: Nanos = 100_000_000;

/// An error reading a history file.
#[derive(Debug, thiserror::Error)]
pub enum HistoryFileError {
    #[error("cannot read {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A line is not a valid record. Only the last line may be truncated.
    #[error("{path}:{line}: invalid history record")]
    Corrupt {
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        #[source]
        source: serde_json::Error,
    },
}

/// Records the history of a run. All clients of a run share one recorder, and cloning it is cheap.
#[derive(Clone, Debug)]
pub struct Recorder(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    next_id: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    builder: HistoryBuilder,
    writer: Option<HistoryWriter>,
}

#[derive(Debug)]
struct HistoryWriter {
    file: File,
    path: PathBuf,
    buffer: Vec<u8>,
    oldest_buffered_at: Nanos,
    /// The first write error. Nothing is written after it.
    error: Option<io::Error>,
}

impl HistoryWriter {
    fn write(&mut self, record: &Record) {
        if self.buffer.is_empty() {
            self.oldest_buffered_at = record_time(record).unwrap_or(self.oldest_buffered_at);
        }
        serde_json::to_writer(&mut self.buffer, record)
            .expect("serializing a record into a Vec cannot fail");
        self.buffer.push(b'\n');
        let is_urgent = matches!(
            record,
            Record::Header(_)
                | Record::Fault(_)
                | Record::Heal(_)
                | Record::Alarm { .. }
                | Record::End { .. }
        );
        let is_stale =
            record_time(record).is_some_and(|at| at > self.oldest_buffered_at + MAX_BUFFER_AGE);
        if is_urgent || is_stale || self.buffer.len() >= MAX_BUFFER_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if self.error.is_none()
            && let Err(e) = self.file.write_all(&self.buffer)
        {
            self.error = Some(e);
        }
        self.buffer.clear();
    }
}

fn record_time(record: &Record) -> Option<Nanos> {
    match record {
        Record::Invoke { at, .. } | Record::Return { at, .. } | Record::End { at } => Some(*at),
        Record::Start { .. } => Some(0),
        Record::Op(op) => Some(op.ret),
        Record::Watch(w) => Some(w.at),
        Record::Sample(s) => Some(s.at),
        Record::Fault(f) => Some(f.at),
        Record::Heal(h) => Some(h.at),
        Record::Node(n) => Some(n.at),
        Record::Api(a) => Some(a.at),
        Record::Lane(l) => Some(l.at),
        Record::Rollout(r) => Some(r.at),
        Record::Status(s) => Some(s.returned_at),
        Record::Owner(o) => Some(o.until),
        Record::Attempt(a) => Some(a.returned_at),
        Record::Usage(u) => Some(u.at),
        Record::Header(_) | Record::Change(_) | Record::Fenced(_) | Record::Applied { .. } => None,
        Record::Final(_) | Record::Alarm { .. } | Record::Conclusion(_) => None,
    }
}

impl Recorder {
    /// Creates a recorder that keeps the history only in memory. Simulations use this because they
    /// can be replayed.
    pub fn in_memory(header: Header) -> Self {
        Self::new(header, None)
    }

    /// Creates a recorder that also writes to [`HISTORY_FILE`] in `dir`. Creates `dir` if
    /// necessary.
    ///
    /// # Errors
    /// Fails if the directory or the file cannot be created.
    pub fn with_file(dir: &Path, header: Header) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let path = dir.join(HISTORY_FILE);
        let file = File::create(&path)?;
        Ok(Self::new(
            header,
            Some(HistoryWriter {
                file,
                path,
                buffer: Vec::new(),
                oldest_buffered_at: 0,
                error: None,
            }),
        ))
    }

    fn new(header: Header, writer: Option<HistoryWriter>) -> Self {
        let inner = Mutex::new(Inner {
            builder: HistoryBuilder::default(),
            writer,
        });
        let recorder = Self(Arc::new(Shared {
            next_id: AtomicU64::new(1),
            inner,
        }));
        recorder.record(Record::Header(header));
        recorder
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock()
    }

    /// Appends a record to the history.
    pub fn record(&self, record: Record) {
        let mut inner = self.lock();
        if let Some(writer) = &mut inner.writer {
            writer.write(&record);
        }
        inner.builder.add(record);
    }

    /// Returns an ID that is unique among the operations, watches and sessions of this run.
    pub fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that a client sent a request. Returns the operation's ID.
    pub fn record_request(&self, client: u16, member: usize, at: Nanos, request: OpRequest) -> u64 {
        let id = self.next_id();
        self.record(Record::Invoke {
            id,
            client,
            member,
            at,
            request,
        });
        id
    }

    /// Records that the client of operation `id` got a response or gave up.
    pub fn record_response(&self, id: u64, at: Nanos, response: OpResponse) {
        self.record(Record::Return { id, at, response });
    }

    /// Ends the recording and returns the history. Later records are lost.
    ///
    /// # Errors
    /// Fails if a write to the file failed, which means that the file is incomplete.
    pub fn finish(&self, at: Nanos) -> io::Result<History> {
        self.record(Record::End { at });
        let mut inner = self.lock();
        if let Some(writer) = inner.writer.take()
            && let Some(e) = &writer.error
        {
            return Err(io::Error::new(
                e.kind(),
                format!("cannot write {}: {e}", writer.path.display()),
            ));
        }
        Ok(std::mem::take(&mut inner.builder).finish())
    }
}

impl Drop for HistoryWriter {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Groups records by kind, and pairs requests with their responses.
#[derive(Debug, Default)]
struct HistoryBuilder {
    history: History,
    pending_ops: BTreeMap<u64, Op>,
}

impl HistoryBuilder {
    fn add(&mut self, record: Record) {
        let history = &mut self.history;
        match record {
            Record::Header(header) => history.header = header,
            Record::Start { wall_ms } => history.header.started_ms = wall_ms,
            Record::Invoke {
                id,
                client,
                member,
                at,
                request,
            } => {
                let response = OpResponse::Unknown {
                    reason: "the history ends before the response".into(),
                };
                self.pending_ops.insert(
                    id,
                    Op {
                        client,
                        member,
                        call: at,
                        ret: at,
                        request,
                        response,
                    },
                );
            }
            Record::Return { id, at, response } => {
                if let Some(op) = self.pending_ops.remove(&id) {
                    history.ops.push(Op {
                        ret: at,
                        response,
                        ..op
                    });
                }
            }
            Record::Op(op) => history.ops.push(op),
            Record::Change(change) => history.changes.push(change),
            Record::Watch(watch) => history.watches.push(watch),
            Record::Sample(sample) => history.samples.push(sample),
            Record::Fault(fault) => history.faults.push(fault),
            Record::Heal(heal) => history.heals.push(heal),
            Record::Final(state) => history.final_states.push(state),
            Record::Node(node) => history.node_records.push(node),
            Record::Api(api) => history.api_watches.push(api),
            Record::Lane(lane) => history.lanes.push(lane),
            Record::Rollout(rollout) => history.rollouts.push(rollout),
            Record::Status(status) => history.statuses.push(status),
            Record::Owner(owner) => history.owners.push(owner),
            Record::Attempt(attempt) => history.attempts.push(attempt),
            Record::Usage(usage) => history.usage.push(usage),
            Record::Applied { at, revision } => history.applied.push((at, revision)),
            Record::Fenced(write) => history.fenced_writes.push(write),
            Record::Alarm { check, detail } => history.alarms.push((check, detail)),
            Record::End { at } => history.ended_at = Some(at),
            Record::Conclusion(conclusion) => history.conclusion = Some(conclusion),
        }
    }

    fn finish(self) -> History {
        let mut history = self.history;
        history.ops.extend(self.pending_ops.into_values());
        history.ops.sort_by_key(|op| op.call);
        history.watches.sort_by_key(|w| (w.watch, w.at));
        history.samples.sort_by_key(|s| s.at);
        history.faults.sort_by_key(|f| f.at);
        history.heals.sort_by_key(|h| h.at);
        history.node_records.sort_by_key(|n| n.at);
        history.api_watches.sort_by_key(|a| a.at);
        history.rollouts.sort_by_key(|r| r.at);
        history.statuses.sort_by_key(|s| s.at);
        history.owners.sort_by_key(|o| o.from);
        history.attempts.sort_by_key(|a| a.at);
        history.usage.sort_by_key(|u| u.at);
        history.fenced_writes.sort_unstable();
        history
    }
}

impl Conclusion {
    /// Appends the conclusion to the finished history in a run's directory.
    ///
    /// # Errors
    /// Fails if the history file does not exist or cannot be written.
    pub fn append(&self, dir: &Path) -> io::Result<()> {
        let mut line = serde_json::to_vec(&Record::Conclusion(self.clone()))?;
        line.push(b'\n');
        File::options()
            .append(true)
            .open(dir.join(HISTORY_FILE))?
            .write_all(&line)
    }
}

impl History {
    /// Reads a history from a file or from a run's directory.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt before its last line.
    pub fn read(path: &Path) -> Result<Self, HistoryFileError> {
        let path = if path.is_dir() {
            path.join(HISTORY_FILE)
        } else {
            path.to_path_buf()
        };
        let io_error = |source| HistoryFileError::Io {
            path: path.clone(),
            source,
        };
        let mut reader = BufReader::with_capacity(1 << 20, File::open(&path).map_err(io_error)?);
        let mut builder = HistoryBuilder::default();
        let mut text = Vec::new();
        let mut line = 0;
        while reader.read_until(b'\n', &mut text).map_err(io_error)? > 0 {
            line += 1;
            match serde_json::from_slice(&text) {
                Ok(record) => builder.add(record),
                // The harness was killed while it was writing this line.
                Err(_) if text.last() != Some(&b'\n') => break,
                Err(source) => return Err(HistoryFileError::Corrupt { path, line, source }),
            }
            text.clear();
        }
        Ok(builder.finish())
    }

    /// Writes the history into `dir` in the format that [`History::read`] reads.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let recorder = Recorder::with_file(dir, self.header.clone())?;
        let ops = self.ops.iter().cloned().map(Record::Op);
        let changes = self.changes.iter().cloned().map(Record::Change);
        let watches = self.watches.iter().cloned().map(Record::Watch);
        let samples = self.samples.iter().cloned().map(Record::Sample);
        let faults = self
            .faults
            .iter()
            .cloned()
            .map(Record::Fault)
            .chain(self.heals.iter().cloned().map(Record::Heal));
        let final_states = self.final_states.iter().cloned().map(Record::Final);
        let nodes = self
            .node_records
            .iter()
            .cloned()
            .map(Record::Node)
            .chain(self.api_watches.iter().cloned().map(Record::Api));
        let alarms = self
            .alarms
            .iter()
            .cloned()
            .map(|(check, detail)| Record::Alarm { check, detail });
        ops.chain(changes)
            .chain(self.fenced_writes.iter().copied().map(Record::Fenced))
            .chain(
                self.applied
                    .iter()
                    .map(|&(at, revision)| Record::Applied { at, revision }),
            )
            .chain(watches)
            .chain(samples)
            .chain(faults)
            .chain(final_states)
            .chain(nodes)
            .chain(self.lanes.iter().cloned().map(Record::Lane))
            .chain(self.rollouts.iter().cloned().map(Record::Rollout))
            .chain(self.statuses.iter().cloned().map(Record::Status))
            .chain(self.owners.iter().copied().map(Record::Owner))
            .chain(self.attempts.iter().copied().map(Record::Attempt))
            .chain(self.usage.iter().cloned().map(Record::Usage))
            .chain(alarms)
            .chain(self.conclusion.clone().map(Record::Conclusion))
            .for_each(|r| recorder.record(r));
        match self.ended_at {
            Some(at) => recorder.finish(at).map(drop),
            None => {
                let writer = recorder.lock().writer.take();
                drop(writer);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_experiment::fault::FaultKind;

    use super::super::ops::{Change, KvOp, KvOpResult, ObservedKv, RangeQuery};
    use super::super::record::{
        FaultOutcome, FaultRecord, FinalState, HealRecord, MemberSample, NodeActivity, NodeRecord,
        Role, WatchFrame, WatchParams, WatchRecord,
    };
    use super::super::{Resource, UsageSample};
    use super::*;

    fn sample_records() -> Vec<Record> {
        let request = OpRequest::Single(KvOp::Range(RangeQuery {
            key: "a".into(),
            end: "\0".into(),
            limit: 3,
            ..RangeQuery::default()
        }));
        let kv = ObservedKv {
            key: "a".into(),
            value: "v".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 0,
        };
        let response = OpResponse::Single {
            revision: 4,
            step: KvOpResult::Range {
                kvs: vec![kv],
                more: false,
                count: 1,
            },
        };
        let outcome = FaultOutcome::Installed {
            proof: "40 of 40 probes lost".into(),
        };
        vec![
            Record::Invoke {
                id: 1,
                client: 0,
                member: 1,
                at: 10,
                request,
            },
            Record::Invoke {
                id: 2,
                client: 1,
                member: 1,
                at: 11,
                request: OpRequest::Put {
                    key: "a".into(),
                    value: "w".into(),
                },
            },
            Record::Return {
                id: 1,
                at: 20,
                response,
            },
            Record::Change(Change {
                create_revision: 2,
                version: 1,
                lease: 7,
                ..Change::put(2, "a", "v")
            }),
            Record::Watch(WatchRecord {
                watch: 3,
                client: 0,
                member: 0,
                at: 12,
                frame: WatchFrame::Requested(WatchParams::default()),
            }),
            Record::Sample(MemberSample {
                at: 13,
                role: Role::Leader,
                hash: Some(u64::MAX),
                ..MemberSample::default()
            }),
            Record::Fault(FaultRecord {
                id: 1,
                at: 14,
                members: vec![0],
                outcome,
                ..FaultRecord::new(FaultKind::Crash)
            }),
            Record::Heal(HealRecord {
                id: 1,
                at: 15,
                detail: String::new(),
            }),
            Record::Node(NodeRecord {
                at: 16,
                node: "n1".into(),
                activity: NodeActivity::Up,
            }),
            Record::Usage(UsageSample {
                used: [(Resource::Memory, Some(1)), (Resource::Wal, None)].into(),
                ..UsageSample::default()
            }),
            Record::Final(FinalState {
                member: 1,
                revision: 9,
                kvs: vec![ObservedKv::default()],
            }),
            Record::Alarm {
                check: "panic".into(),
                detail: "x".into(),
            },
        ]
    }

    #[test]
    fn history_round_trips_through_file() {
        let dir = tempfile::tempdir().unwrap();
        let header = Header {
            mode: "sim".into(),
            seed: 7,
            ..Header::default()
        };
        let recorder = Recorder::with_file(dir.path(), header).unwrap();
        sample_records()
            .into_iter()
            .for_each(|r| recorder.record(r));
        let history = recorder.finish(99).unwrap();
        assert_eq!(history.ops.len(), 2);
        assert!(
            matches!(history.ops[1].response, OpResponse::Unknown { .. }),
            "the operation got no response"
        );
        assert_eq!(History::read(dir.path()).unwrap(), history);
        let copy = tempfile::tempdir().unwrap();
        history.write(copy.path()).unwrap();
        assert_eq!(
            History::read(copy.path()).unwrap(),
            history,
            "a rewritten history must be identical"
        );
    }

    #[test]
    fn faults_are_flushed_immediately() {
        let dir = tempfile::tempdir().unwrap();
        let recorder = Recorder::with_file(dir.path(), Header::default()).unwrap();
        sample_records()
            .into_iter()
            .for_each(|r| recorder.record(r));
        // The recorder is never dropped, as if the harness had been killed. A fault record is
        // flushed immediately, with all earlier records.
        let history = History::read(dir.path()).unwrap();
        assert_eq!(
            (
                history.faults.len(),
                history.heals.len(),
                history.ops.len(),
                history.ended_at
            ),
            (1, 1, 2, None)
        );
        std::mem::forget(recorder);
    }

    #[test]
    fn read_ignores_truncated_last_line_and_rejects_corrupt_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(HISTORY_FILE);
        std::fs::write(&path, "{\"end\":{\"at\":5}}\n{\"fau").unwrap();
        assert_eq!(History::read(&path).unwrap().ended_at, Some(5));
        std::fs::write(
            &path,
            "{\"end\":{\"at\":5}}\n{\"fau\n{\"end\":{\"at\":6}}\n",
        )
        .unwrap();
        assert!(matches!(
            History::read(&path),
            Err(HistoryFileError::Corrupt { line: 2, .. })
        ));
        assert!(matches!(
            History::read(&dir.path().join("no")),
            Err(HistoryFileError::Io { .. })
        ));
    }
}
