//! The trace of a run: a running 128-bit hash of every event with its time and node. Two runs with
//! the same hash behaved identically.

use std::collections::VecDeque;
use std::fmt;

use parking_lot::{Mutex, MutexGuard};

/// The address of a process in the simulated network. Members come first, then clients.
pub type NodeId = u16;

/// The pseudo-node for events of the simulator itself.
pub const SIMULATOR: NodeId = u16::MAX;

/// The kind of a trace event. The discriminants are part of the trace hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TraceEvent {
    /// A task was polled.
    Poll = 1,
    /// A message was sent. The arguments identify the recipient, and the message's kind or
    /// checksum.
    Send,
    /// A message arrived.
    Arrive,
    /// A message or a connection was lost.
    Lost,
    /// Entries were applied. The arguments are the last index and the revision.
    Apply,
    /// A snapshot was installed.
    Install,
    /// A client sent a request.
    Request,
    /// A client received a response.
    Response,
    /// A process started, died, was paused or resumed.
    Process,
    /// A fault was injected or healed.
    Fault,
    /// Any other event that is worth logging.
    Note,
}

struct Inner {
    hash: u128,
    events: u64,
    /// The most recent lines.
    lines: VecDeque<String>,
    print: bool,
}

/// The trace of one run.
pub struct Trace {
    origin: tokio::time::Instant,
    inner: Mutex<Inner>,
    /// Whether every logged event produces a line, and not only faults, process events and notes.
    verbose: bool,
}

/// The number of recent lines that are kept for a failure report.
const MAX_LINES: usize = 60;

/// The 128-bit FNV parameters, applied here to 64-bit values instead of bytes.
const FNV_OFFSET_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
const FNV_PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

impl Trace {
    /// Creates a trace that starts now. With `print`, every line is also written to standard
    /// output. Polls never produce lines.
    pub fn new(print: bool) -> Self {
        let inner = Inner {
            hash: FNV_OFFSET_BASIS,
            events: 0,
            lines: VecDeque::new(),
            print,
        };
        Self {
            origin: tokio::time::Instant::now(),
            inner: Mutex::new(inner),
            verbose: print,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the simulated time since the start of the run, in nanoseconds.
    pub fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns when the run started.
    pub const fn origin(&self) -> tokio::time::Instant {
        self.origin
    }

    /// Adds an event to the hash. The meaning of `a` and `b` depends on the event.
    pub fn record(&self, node: NodeId, event: TraceEvent, a: u64, b: u64) {
        let now = self.now();
        let mut inner = self.lock();
        for value in [now, (u64::from(node) << 8) | event as u64, a, b] {
            inner.hash = (inner.hash ^ u128::from(value))
                .wrapping_mul(FNV_PRIME)
                .rotate_left(29);
        }
        inner.events += 1;
    }

    /// Adds an event to the hash, with a human-readable line that is not hashed.
    pub fn log(&self, node: NodeId, event: TraceEvent, a: u64, b: u64, line: fmt::Arguments<'_>) {
        self.record(node, event, a, b);
        if self.verbose
            || matches!(
                event,
                TraceEvent::Fault | TraceEvent::Process | TraceEvent::Note
            )
        {
            self.push_line(node, event, line);
        }
    }

    fn push_line(&self, node: NodeId, event: TraceEvent, line: fmt::Arguments<'_>) {
        let source = if node == SIMULATOR {
            "sim".to_owned()
        } else {
            format!("n{node}")
        };
        let text = format!(
            "{:>12.6} {source:<6} {event:?} {line}",
            self.now() as f64 / 1e9
        );
        let mut inner = self.lock();
        if inner.print {
            println!("{text}");
        }
        inner.lines.push_back(text);
        if inner.lines.len() > MAX_LINES {
            inner.lines.pop_front();
        }
    }

    /// Returns the hash and the number of events so far.
    pub fn digest(&self) -> (u128, u64) {
        let inner = self.lock();
        (inner.hash, inner.events)
    }

    pub fn recent_lines(&self) -> Vec<String> {
        self.lock().lines.iter().cloned().collect()
    }
}
