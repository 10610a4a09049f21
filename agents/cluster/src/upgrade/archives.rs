//! A server's copies of a release's archives, which it keeps while an upgrade is active. Each file
//! is named after its checksum, and has that name only once it is complete and verified.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::machine::ArchiveChunk;

use super::release::checksums::{Archive, CHUNK_BYTES, sha256_of};
use super::release::location::MAX_ARCHIVE_BYTES;
use super::staging::check_free_space;
use crate::host::files::create_private_dir;

pub(super) struct Archives(pub(super) PathBuf);

impl Archives {
    /// Appends `chunk` if it continues the file, and returns the number of bytes that are stored.
    /// Calls must not overlap.
    pub(super) async fn append(&self, archive: &Archive, chunk: &ArchiveChunk) -> Result<u64> {
        let complete = self.0.join(&archive.sha256);
        if let Ok(metadata) = complete.metadata() {
            return Ok(metadata.len());
        }
        ensure!(chunk.size <= MAX_ARCHIVE_BYTES, "it is too large");
        create_private_dir(&self.0)?;
        let partial = complete.with_extension("partial");
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&partial)?;
        let mut length = file.metadata()?.len();
        if chunk.offset == length {
            check_free_space(&self.0, chunk.size.saturating_sub(length))?;
            file.write_all(&chunk.data)?;
            length = file.metadata()?.len();
        }
        if length < chunk.size {
            return Ok(length);
        }
        // After a power cut, a file can have the right length and the wrong contents.
        if sha256_of(&partial).await? != archive.sha256 {
            fs::remove_file(&partial)?;
            return Ok(0);
        }
        tokio::task::spawn_blocking(move || file.sync_all()).await??;
        fs::rename(&partial, &complete)?;
        File::open(&self.0)?.sync_all()?;
        Ok(length)
    }

    pub(super) fn read(&self, archive: &Archive, offset: u64) -> Result<ArchiveChunk> {
        let file = File::open(self.0.join(&archive.sha256))?;
        let size = file.metadata()?.len();
        let mut data = vec![0; usize::try_from(size.saturating_sub(offset).min(CHUNK_BYTES))?];
        file.read_exact_at(&mut data, offset)?;
        Ok(ArchiveChunk {
            sha256: archive.sha256.clone(),
            size,
            offset,
            data: data.into(),
        })
    }

    /// Deletes the files of all other archives.
    pub(super) fn retain(&self, archives: &[Archive]) -> Result<()> {
        if !self.0.exists() {
            return Ok(());
        }
        let delete = || {
            for entry in self.0.read_dir()? {
                let path = entry?.path();
                let stem = path.file_stem().unwrap_or_default();
                if archives.iter().all(|archive| *archive.sha256 != *stem) {
                    fs::remove_file(path)?;
                }
            }
            std::io::Result::Ok(())
        };
        delete().with_context(|| format!("cannot clean up {}", self.0.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn upload_resumes_ignores_repeats_and_starts_over_after_damage() {
        let dir = tempfile::tempdir().unwrap();
        let archives = Archives(dir.path().join("releases"));
        fs::write(dir.path().join("original"), "abcd").unwrap();
        let archive = Archive {
            name: String::new(),
            platform: String::new(),
            sha256: sha256_of(&dir.path().join("original")).await.unwrap(),
        };
        for (offset, data, stored) in [
            (0, "xx", 2),
            (2, "cd", 0),
            (0, "ab", 2),
            (0, "ab", 2),
            (3, "d", 2),
            (2, "cd", 4),
        ] {
            assert!(archives.read(&archive, 0).is_err());
            let chunk = ArchiveChunk {
                size: 4,
                offset,
                data: data.into(),
                ..Default::default()
            };
            assert_eq!(archives.append(&archive, &chunk).await.unwrap(), stored);
        }
        archives.retain(std::slice::from_ref(&archive)).unwrap();
        assert_eq!(archives.read(&archive, 1).unwrap().data, "bcd");
        archives.retain(&[]).unwrap();
        assert!(archives.read(&archive, 0).is_err());
    }
}
