//! Standard error of a service, which blocks when its reader, such as journald, stalls.
//!
//! After [`write_in_background`], log messages and panics go through a bounded queue to a thread of
//! their own. Nothing else may then use standard error, because that thread can hold its lock for
//! ever. Other commands write directly, so that their messages stay in order with their output.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;

use bytes::Bytes;
use kontiki_base::limits;
use kontiki_proto::line_writer::LineWriter;

pub(super) static WRITER: OnceLock<LineWriter> = OnceLock::new();

/// Makes all later writes to standard error non-blocking. Call [`flush`] before the process exits.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn write_in_background() -> io::Result<()> {
    let write = |line: &[u8]| io::stderr().write_all(line);
    let writer = LineWriter::spawn("log", limits::MAX_QUEUED_LOG_BYTES, write)?;
    WRITER.get_or_init(|| writer);
    std::panic::set_hook(Box::new(print_panic));
    Ok(())
}

/// Waits until the queued messages have been written, for at most a second.
pub fn flush() {
    if let Some(writer) = WRITER.get() {
        // There is nowhere to report a failure.
        let _ = writer.flush();
    }
}

/// Like `eprintln!`, but never blocks a service.
pub fn print_line(text: &str) {
    // There is nowhere to report a failure.
    let _ = Stderr.write_all(format!("{text}\n").as_bytes());
}

/// Prints a panic as the default hook does. It flushes, because the process may be about to abort.
fn print_panic(info: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let backtrace = Backtrace::capture();
    print_line(&match backtrace.status() {
        BacktraceStatus::Captured => {
            format!("thread '{name}' {info}\nstack backtrace:\n{backtrace}")
        }
        _ => format!("thread '{name}' {info}"),
    });
    flush();
}

/// Each call of `write` must pass whole lines.
pub(super) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        match WRITER.get() {
            // The writer counts a dropped line.
            Some(writer) => drop(writer.push(Bytes::copy_from_slice(text))),
            None => io::stderr().write_all(text)?,
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
