//! The file that lists the hits of seeded faults. Several servers can append to the same one.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

const MAX_QUEUED_LINES: usize = 4_096;
/// The file outlives test runs, and the latest run matters. A full file is therefore emptied.
const MAX_FILE_BYTES: u64 = 32 << 20;
const TRUNCATION_NOTE: &str = "(the log was full, and its earlier lines were discarded)\n";

pub(super) struct FaultLog(SyncSender<String>);

impl FaultLog {
    /// Starts the thread that writes the file. It stops when the log is dropped.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut file = File::options().create(true).append(true).open(path)?;
        let (sender, lines) = sync_channel::<String>(MAX_QUEUED_LINES);
        let write_lines = move || {
            for line in lines {
                if let Err(error) = append(&mut file, &line) {
                    tracing::warn!(%error, %line, "cannot write to the fault log");
                }
            }
        };
        std::thread::Builder::new()
            .name("fault-log".into())
            .spawn(write_lines)?;
        Ok(Self(sender))
    }

    /// Never blocks.
    pub(super) fn write(&self, line: &str) {
        if let Err(error) = self.0.try_send(format!("{line}\n")) {
            tracing::warn!(%error, %line, "cannot queue a line for the fault log");
        }
    }
}

/// Each line is one `write`, so the lines of several servers do not mix.
fn append(file: &mut File, line: &str) -> io::Result<()> {
    if file.metadata()?.len() >= MAX_FILE_BYTES {
        file.set_len(0)?;
        file.write_all(TRUNCATION_NOTE.as_bytes())?;
    }
    file.write_all(line.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_starts_again() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut file = File::options().append(true).open(log.path()).unwrap();
        file.set_len(MAX_FILE_BYTES).unwrap();
        append(&mut file, "a\n").unwrap();
        append(&mut file, "b\n").unwrap();
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(text, format!("{TRUNCATION_NOTE}a\nb\n"));
    }
}
