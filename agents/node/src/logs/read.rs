//! Opens logs and streams them to their readers.

use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, Take};
use tokio::sync::mpsc;

use super::record::{Printer, tail_offset};
use super::{LogOptions, ROTATE_BYTES};
use crate::runtime::{LogSource, wire};
use crate::work::Workshop;

/// A log that is followed is looked at this often.
const FOLLOW_EVERY: Duration = Duration::from_millis(200);
const BLOCK: usize = 64 << 10;
/// A termination message is looked for in so much of the log's end.
const END_BYTES: u64 = 1 << 20;

/// A log that is open.
pub(crate) enum Log {
    /// All of it.
    Memory(Bytes),
    /// A file, and its name: after a rotation another one has that.
    File(File, PathBuf),
}

/// Opens a log.
///
/// # Errors
/// Of the file system, with the file's name.
pub(crate) async fn open(source: LogSource) -> io::Result<Log> {
    match source {
        LogSource::Memory(bytes) => Ok(Log::Memory(bytes)),
        LogSource::File(path) => match File::open(&path).await {
            Ok(file) => Ok(Log::File(file, path)),
            Err(e) => Err(io::Error::new(e.kind(), format!("{}: {e}", path.display()))),
        },
    }
}

/// The end of a log as plain text, for a termination message.
pub fn tail_text(path: &Path, bytes: usize) -> Vec<u8> {
    let Ok((end, _)) = last_part(path, END_BYTES) else { return Vec::new() };
    let mut text = Printer::default().feed(&end[tail_offset(&end, 80)..]);
    let cut = text.len().saturating_sub(bytes);
    text.drain(..cut);
    text
}

/// The last `most` bytes of a log, without the record that they begin in the middle of, and where they begin.
fn last_part(path: &Path, most: u64) -> io::Result<(Vec<u8>, u64)> {
    let mut file = std::fs::File::open(path)?;
    let size = file.metadata()?.len();
    let from = size.saturating_sub(most);
    file.seek(io::SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.take(size - from).read_to_end(&mut bytes)?;
    let broken = if from == 0 { 0 } else { bytes.iter().position(|b| *b == b'\n').map_or(bytes.len(), |n| n + 1) };
    bytes.drain(..broken);
    Ok((bytes, from + broken as u64))
}

/// Streams a log to `out` until it ends, the container ends, or the reader goes away.
///
/// # Errors
/// Of the file system.
pub(crate) async fn stream(
    shop: &Workshop,
    id: &str,
    log: Log,
    options: LogOptions,
    out: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    match log {
        Log::Memory(bytes) => {
            let from = options.tail.map_or(0, |n| tail_offset(&bytes, n));
            let text = Printer::new(options).feed(&bytes[from..]);
            let _ = out.send(Ok(text.into())).await;
            Ok(())
        }
        Log::File(file, path) => stream_file(shop, id, (file, path), options, out).await,
    }
}

/// The part of a log that is asked for. Unless it is followed, it ends where the log ends now.
async fn wanted(mut file: File, path: &Path, options: &LogOptions) -> io::Result<Take<File>> {
    let mut length = file.metadata().await?.len();
    if let Some(lines) = options.tail {
        let name = path.to_owned();
        // A log may be larger than the limit of rotation until it is rotated; further back than this nobody looks.
        let end = tokio::task::spawn_blocking(move || last_part(&name, 2 * ROTATE_BYTES)).await;
        let (bytes, from) = end.map_err(io::Error::other)??;
        let skipped = tail_offset(&bytes, lines);
        file.seek(io::SeekFrom::Start(from + skipped as u64)).await?;
        length = (bytes.len() - skipped) as u64;
    }
    Ok(file.take(if options.follow { u64::MAX } else { length }))
}

async fn stream_file(
    shop: &Workshop,
    id: &str,
    (file, path): (File, PathBuf),
    options: LogOptions,
    out: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let mut file = wanted(file, &path, &options).await?;
    let follow = options.follow;
    let mut printer = Printer::new(options);
    let mut block = vec![0; BLOCK];
    let mut next = None;
    let mut ended = false;
    loop {
        let n = file.read(&mut block).await?;
        if n > 0 {
            let text = printer.feed(&block[..n]);
            if (!text.is_empty() && out.send(Ok(text.into())).await.is_err()) || printer.done {
                return Ok(());
            }
            continue;
        }
        if let Some(newer) = next.take() {
            *file.get_mut() = newer;
            continue;
        }
        if !follow {
            return Ok(());
        }
        // What was written before the runtime changed files is still to be read.
        next = rotated(file.get_ref(), &path).await;
        if next.is_some() {
            continue;
        }
        if ended {
            return Ok(());
        }
        tokio::select! {
            () = out.closed() => return Ok(()),
            () = shop.env.sleep(FOLLOW_EVERY) => {}
        }
        // Once more to the end after the container has ended: its last words may have been written in between. A runtime that does not
        // answer is being restarted, and its containers run on.
        ended = match shop.runtime.container_status(id).await {
            Ok(status) => status.state() == wire::ContainerState::ContainerExited,
            Err(error) => error.is_not_found(),
        };
    }
}

/// The file that has taken the place of the one that is open.
async fn rotated(open: &File, path: &Path) -> Option<File> {
    let here = tokio::fs::metadata(path).await.ok()?;
    let old = open.metadata().await.ok()?;
    if here.ino() == old.ino() { None } else { File::open(path).await.ok() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_log_that_cannot_be_opened_is_an_error_with_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let error = open(LogSource::File(path.clone())).await.err().unwrap();
        assert!(error.to_string().starts_with(&path.display().to_string()), "{error}");
        std::fs::write(&path, "").unwrap();
        assert!(matches!(open(LogSource::File(path)).await, Ok(Log::File(..))));
    }

    #[tokio::test]
    async fn lines_that_come_meanwhile_are_for_followers_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        for (tail, follow, lines) in [(Some(1), false, 1), (None, false, 3), (Some(1), true, 2)] {
            std::fs::write(&path, "t stdout F line\n".repeat(3)).unwrap();
            let options = LogOptions { tail, follow, ..LogOptions::default() };
            let mut part = wanted(File::open(&path).await.unwrap(), &path, &options).await.unwrap();
            std::fs::write(&path, "t stdout F line\n".repeat(4)).unwrap();
            let mut text = String::new();
            part.read_to_string(&mut text).await.unwrap();
            assert_eq!(text.lines().count(), lines, "{tail:?} {follow}");
        }
    }

    #[test]
    fn the_end_of_a_log_begins_with_a_whole_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, "t stdout F one\nt stdout F two\nt stdout F three\n").unwrap();
        let part = |most| last_part(&path, most).map(|(bytes, from)| (String::from_utf8(bytes).unwrap(), from)).unwrap();
        assert_eq!(part(1_000).1, 0);
        assert_eq!(part(20), ("t stdout F three\n".to_owned(), 30));
        assert_eq!(part(3), (String::new(), 47));
        assert_eq!(tail_text(&path, 5), b"hree\n");
    }
}
