//! The audit log backend: a file of JSON lines with rotation.
//!
//! Only a thread of its own touches the file, which may be a pipe or on a file system that hangs.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use jiff::Timestamp;
use kontiki_base::env::{Env as _, WallMs};
use kontiki_base::limits;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::line_writer::{LineWriter, WriteFailure};

use crate::error::ConfigError;

/// Timestamp format in the name of a rotated file, as in kube-apiserver:
/// `audit-2026-01-02T15-04-05.000.log`. The names sort chronologically.
const BACKUP_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const DAY_MS: i64 = 86_400_000;

/// Whether a request waits for its `RequestReceived` event, as with kube-apiserver's
/// `--audit-log-mode`. No request waits for more than a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuditLogMode {
    /// The request does not wait.
    Batch,
    /// The request waits, and is served even if the event has not been written.
    #[default]
    Blocking,
    /// The request waits, and fails if the event has not been written.
    BlockingStrict,
}

/// Path and rotation limits of the audit log. A limit of zero means unlimited.
#[derive(Clone, Debug, Default)]
pub struct AuditLogSettings {
    /// Path of the log file, or `-` for standard output.
    pub path: PathBuf,
    /// Maximum size of a file before it is rotated.
    pub max_bytes: u64,
    /// Maximum number of rotated files to keep.
    pub max_backups: usize,
    /// Maximum age of a rotated file, in days.
    pub max_days: u16,
    pub mode: AuditLogMode,
}

/// Starts the thread that writes the log. Fails if the file cannot be opened, but does not wait for
/// one that blocks.
pub(super) async fn start_writer(settings: AuditLogSettings) -> Result<LineWriter, ConfigError> {
    let path = settings.path.clone();
    let cannot_open = |error: &dyn std::fmt::Display| {
        ConfigError::Invalid(format!(
            "cannot open the audit log {}: {error}",
            path.display()
        ))
    };
    let clock = SystemEnv::new();
    let mut open_file = None;
    // The file is opened again after an error, which recovers from a stale NFS handle.
    let write = move |line: &[u8]| {
        let mut file = match open_file.take() {
            Some(file) => file,
            None => LogFile::open(settings.clone())?,
        };
        if !line.is_empty() {
            file.append(line, clock.now_wall())?;
        }
        open_file = Some(file);
        Ok(())
    };
    let writer = LineWriter::spawn("audit-log", limits::MAX_AUDIT_BUFFER_BYTES, write);
    let writer = writer.map_err(|error| cannot_open(&error))?;
    let opened = writer
        .push(Bytes::new())
        .map_err(|error| cannot_open(&error))?;
    match writer.written(opened).await {
        Ok(()) => {}
        Err(WriteFailure::Stalled) => {
            tracing::warn!(file = %path.display(), "opening the audit log blocks; buffering events");
        }
        Err(error) => return Err(cannot_open(&error)),
    }
    Ok(writer)
}

struct LogFile {
    settings: AuditLogSettings,
    /// `None` for standard output.
    file: Option<File>,
}

fn open_for_append(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path.with_file_name(""))?;
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

fn format_backup_time(millis: i64) -> String {
    Timestamp::from_millisecond(millis)
        .unwrap_or_default()
        .strftime(BACKUP_TIME_FORMAT)
        .to_string()
}

impl LogFile {
    fn open(settings: AuditLogSettings) -> io::Result<Self> {
        let file = (settings.path != Path::new("-"))
            .then(|| open_for_append(&settings.path))
            .transpose()?;
        Ok(Self { settings, file })
    }

    fn append(&mut self, line: &[u8], now: WallMs) -> io::Result<()> {
        let Some(file) = &mut self.file else {
            return io::stdout().write_all(line);
        };
        let mut size = file.metadata()?.len();
        if size > 0 && (1..size + line.len() as u64).contains(&self.settings.max_bytes) {
            (*file, size) = (rotate(&self.settings, now)?, 0);
        }
        // Truncate after a failed write: on a full disk, a partial line would also corrupt the next
        // one.
        file.write_all(line)
            .inspect_err(|_| drop(file.set_len(size)))
    }
}

/// Renames the current file to a backup, removes the backups that exceed the count or age limit,
/// and opens a new file.
fn rotate(
    AuditLogSettings {
        path,
        max_backups,
        max_days,
        ..
    }: &AuditLogSettings,
    now: WallMs,
) -> io::Result<File> {
    let prefix = format!("{}-", path.file_stem().unwrap_or_default().display());
    let suffix = path
        .extension()
        .map(|extension| format!(".{}", extension.display()))
        .unwrap_or_default();
    let backup_path = |stamp: &str| path.with_file_name(format!("{prefix}{stamp}{suffix}"));
    // Another process may have moved the file already.
    if let Some(backup) = (now.0..)
        .map(|millis| backup_path(&format_backup_time(millis)))
        .find(|name| !name.exists())
        .filter(|_| path.exists())
    {
        fs::rename(path, backup)?;
    }
    let new_file = open_for_append(path)?;
    let names = fs::read_dir(path.with_file_name("."))
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut stamps: Vec<String> = names
        .filter_map(|name| {
            Some(
                name.strip_prefix(&prefix)?
                    .strip_suffix(&suffix)?
                    .to_owned(),
            )
        })
        .collect();
    stamps.retain(|stamp| jiff::civil::DateTime::strptime(BACKUP_TIME_FORMAT, stamp).is_ok());
    stamps.sort();
    let cutoff = format_backup_time(now.0 - i64::from(*max_days) * DAY_MS);
    for (newer_count, stamp) in stamps.iter().rev().enumerate() {
        if (*max_backups > 0 && newer_count >= *max_backups || *max_days > 0 && *stamp < cutoff)
            && let Err(error) = fs::remove_file(backup_path(stamp))
        {
            tracing::warn!(
                %error,
                file = %backup_path(stamp).display(),
                "cannot remove an old audit log file"
            );
        }
    }
    Ok(new_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_prunes_backups_by_count_and_age() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("audit-notes.log"), "mine").unwrap();
        let contents = || {
            let mut paths: Vec<_> = fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .collect();
            paths.sort();
            paths
                .iter()
                .map(|path| fs::read_to_string(path).unwrap())
                .collect::<Vec<_>>()
        };
        let settings = AuditLogSettings {
            path: dir.path().join("audit.log"),
            max_bytes: 4,
            max_backups: 2,
            max_days: 1,
            ..AuditLogSettings::default()
        };
        let mut log = LogFile::open(settings.clone()).unwrap();
        (1..=7).for_each(|n| log.append(format!("{n}\n").as_bytes(), WallMs(0)).unwrap());
        assert_eq!(contents(), ["3\n4\n", "5\n6\n", "mine", "7\n"]);
        LogFile::open(settings)
            .unwrap()
            .append(b"a long one\n", WallMs(2 * DAY_MS))
            .unwrap();
        assert_eq!(contents(), ["7\n", "mine", "a long one\n"]);
        assert!(
            dir.path()
                .join("audit-1970-01-03T00-00-00.000.log")
                .exists()
        );
    }
}
