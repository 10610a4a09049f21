//! Writes log lines on a thread of their own, so that a file or pipe that blocks holds up nothing
//! else.
//!
//! Lines wait in a bounded queue, and are written in order. A line whose write fails is retried.
//! While the queue is full, further lines are dropped and counted.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::{Env as _, MonoTime};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::dependency::MAX_SILENCE;
use crate::env::SystemEnv;

/// Callers wait for the output only while the oldest queued line is younger than this.
const MAX_WAIT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a dropped line counts as a current failure.
const DROP_REPORT_PERIOD: Duration = Duration::from_secs(10);
/// The memory that a queued line needs besides its text.
const LINE_OVERHEAD_BYTES: usize = 64;

/// Why lines do not reach the output.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteFailure {
    /// The last write returned this error.
    #[error("{0}")]
    Failed(String),
    /// The output has not accepted a line in time.
    #[error("writes are blocked or too slow")]
    Stalled,
    /// The queue was full.
    #[error("lines were dropped because writes are too slow")]
    Dropped,
}

/// The position of a queued line, for [`LineWriter::written`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(u64);

/// The queue of a writer thread. The thread stops when this is dropped.
#[derive(Debug)]
pub struct LineWriter(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    queue: Mutex<Queue>,
    max_bytes: usize,
    clock: SystemEnv,
    /// Wakes the thread.
    queued: Condvar,
    /// Both are notified after every attempt to write.
    attempted: Condvar,
    attempted_async: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    /// Each line with the time when it was queued. It stays here until it has been written.
    lines: VecDeque<(MonoTime, Bytes)>,
    bytes: usize,
    written: u64,
    dropped: u64,
    last_drop: Option<MonoTime>,
    last_error: Option<String>,
    is_closed: bool,
}

impl Queue {
    fn oldest_age(&self, now: MonoTime) -> Duration {
        let oldest = self.lines.front();
        oldest.map_or(Duration::ZERO, |(queued_at, _)| now.since(*queued_at))
    }

    /// Returns how long to wait for a line, or `None` if it has been written.
    fn time_to_wait(&self, line: Ticket, now: MonoTime) -> Result<Option<Duration>, WriteFailure> {
        let remaining = MAX_WAIT.saturating_sub(self.oldest_age(now));
        match &self.last_error {
            _ if self.written >= line.0 => Ok(None),
            Some(error) => Err(WriteFailure::Failed(error.clone())),
            None if remaining.is_zero() => Err(WriteFailure::Stalled),
            None => Ok(Some(remaining)),
        }
    }

    fn last_ticket(&self) -> Ticket {
        Ticket(self.written + self.lines.len() as u64)
    }
}

impl LineWriter {
    /// Starts a thread that calls `write` for each line. At most `max_bytes` are queued.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn spawn(
        name: &str,
        max_bytes: usize,
        write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Mutex::default(),
            max_bytes,
            clock: SystemEnv::new(),
            queued: Condvar::new(),
            attempted: Condvar::new(),
            attempted_async: Notify::new(),
        });
        let writer = Self(shared.clone());
        let thread = std::thread::Builder::new().name(name.into());
        thread.spawn(move || shared.run(write))?;
        Ok(writer)
    }

    /// Queues a line, and never blocks.
    ///
    /// # Errors
    /// Drops the line if the queue is full.
    pub fn push(&self, line: Bytes) -> Result<Ticket, WriteFailure> {
        let now = self.0.clock.now_mono();
        let size = line.len() + LINE_OVERHEAD_BYTES;
        let mut queue = self.0.lock();
        if queue.bytes + size > self.0.max_bytes {
            queue.dropped += 1;
            queue.last_drop = Some(now);
            return Err(WriteFailure::Dropped);
        }
        queue.bytes += size;
        queue.lines.push_back((now, line));
        if queue.lines.len() == 1 {
            self.0.queued.notify_one();
        }
        Ok(queue.last_ticket())
    }

    /// Waits until a line has been written, for at most a second after it was queued.
    ///
    /// # Errors
    /// Fails without waiting if the output is failing or already behind. The line stays queued.
    pub async fn written(&self, line: Ticket) -> Result<(), WriteFailure> {
        let clock = &self.0.clock;
        loop {
            let attempted = self.0.attempted_async.notified();
            let Some(remaining) = self.0.lock().time_to_wait(line, clock.now_mono())? else {
                return Ok(());
            };
            tokio::select! {
                () = attempted => {}
                () = clock.sleep(remaining) => {}
            }
        }
    }

    /// Returns the ticket of the line that was queued last.
    pub fn last_ticket(&self) -> Ticket {
        self.0.lock().last_ticket()
    }

    /// Like [`Self::written`] for all queued lines, but blocks the calling thread.
    ///
    /// # Errors
    /// Fails if some lines are still queued.
    pub fn flush(&self) -> Result<(), WriteFailure> {
        let mut queue = self.0.lock();
        let last = queue.last_ticket();
        while let Some(remaining) = queue.time_to_wait(last, self.0.clock.now_mono())? {
            self.0.attempted.wait_for(&mut queue, remaining);
        }
        Ok(())
    }

    /// Returns the number of lines that have been dropped.
    pub fn dropped(&self) -> u64 {
        self.0.lock().dropped
    }

    /// Returns what is wrong with the output now.
    pub fn failure(&self) -> Option<WriteFailure> {
        let now = self.0.clock.now_mono();
        let queue = self.0.lock();
        let is_recent = |dropped_at| now.since(dropped_at) < DROP_REPORT_PERIOD;
        if let Some(error) = &queue.last_error {
            Some(WriteFailure::Failed(error.clone()))
        } else if queue.oldest_age(now) >= MAX_SILENCE {
            Some(WriteFailure::Stalled)
        } else {
            let has_dropped = queue.last_drop.is_some_and(is_recent);
            has_dropped.then_some(WriteFailure::Dropped)
        }
    }
}

impl Drop for LineWriter {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.queued.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn run(&self, mut write: impl FnMut(&[u8]) -> io::Result<()>) {
        while let Some(line) = self.next_line() {
            let error = write(&line).err().map(|error| error.to_string());
            let has_failed = error.is_some();
            let mut queue = self.lock();
            queue.last_error = error;
            if !has_failed {
                queue.lines.pop_front();
                queue.bytes -= line.len() + LINE_OVERHEAD_BYTES;
                queue.written += 1;
            }
            drop(queue);
            self.attempted.notify_all();
            self.attempted_async.notify_waiters();
            if has_failed {
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }

    /// Waits for a line. Returns `None` once the queue is closed and no more can be written.
    fn next_line(&self) -> Option<Bytes> {
        let is_idle = |queue: &mut Queue| queue.lines.is_empty() && !queue.is_closed;
        let mut queue = self.lock();
        self.queued.wait_while(&mut queue, is_idle);
        if queue.is_closed && queue.last_error.is_some() {
            return None;
        }
        queue.lines.front().map(|(_, line)| line.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn blocked_output_costs_only_the_lines_that_do_not_fit() {
        let (output, reader) = mpsc::sync_channel(0);
        let write = move |line: &[u8]| output.send(line[0]).map_err(io::Error::other);
        let writer = LineWriter::spawn("test", 2 * (1 + LINE_OVERHEAD_BYTES), write).unwrap();
        let first = writer.push("a".into()).unwrap();
        writer.push("b".into()).unwrap();
        assert_eq!(writer.push("c".into()), Err(WriteFailure::Dropped));
        assert_eq!(writer.failure(), Some(WriteFailure::Dropped));
        assert_eq!(writer.written(first).await, Err(WriteFailure::Stalled));
        assert_eq!(writer.flush(), Err(WriteFailure::Stalled));
        assert_eq!([reader.recv(), reader.recv()], [Ok(b'a'), Ok(b'b')]);
        assert_eq!(writer.written(first).await, Ok(()));
        assert_eq!(writer.dropped(), 1);
    }

    #[tokio::test]
    async fn failed_line_is_retried_and_the_failure_clears_without_another_line() {
        let (outcomes, next_outcome) = mpsc::channel();
        let writer = LineWriter::spawn("test", 1_024, move |_| next_outcome.recv().unwrap());
        let writer = writer.unwrap();
        outcomes.send(Err(io::Error::other("disk full"))).unwrap();
        let line = writer.push("a".into()).unwrap();
        while writer.failure() != Some(WriteFailure::Failed("disk full".into())) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(writer.written(line).await.err(), writer.failure());
        outcomes.send(Ok(())).unwrap();
        while writer.failure().is_some() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!((writer.flush(), writer.dropped()), (Ok(()), 0));
    }
}
