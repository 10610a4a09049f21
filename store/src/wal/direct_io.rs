//! Writes WAL segments with direct I/O (`O_DIRECT`), bypassing the page cache.
//!
//! The kernel caches files in large folios and writes a dirty folio back as a whole, so a buffered
//! 300-byte record can cause a megabyte of disk writes. A direct write covers only the blocks that
//! it touches. A partial block is rewritten until it is full, and its existing data is kept in
//! memory for that purpose. Reads use the page cache, which the kernel invalidates for the range of
//! each direct write.
//!
//! Writes are followed by an explicit `fdatasync`. `O_DSYNC` would save the system call but no
//! time, and some file systems, including FUSE, are not known to honour it for direct writes.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use nix::fcntl::OFlag;
use parking_lot::Mutex;

use super::WalFile;

/// Alignment of direct writes, both in the file and in memory. It is sufficient for all common
/// disks.
const BLOCK_BYTES: usize = 4096;

/// The buffer for the aligned copy of a write. It grows to the largest write and never shrinks, so
/// all files of a WAL share one. They are written one at a time.
pub(super) type SharedBuffer = Arc<Mutex<Vec<u8>>>;

/// A file that is written sequentially in whole blocks.
pub(super) struct DirectFile {
    direct: File,
    cached: File,
    last_block: Mutex<LastBlock>,
    buffer: SharedBuffer,
}

#[derive(Default)]
struct LastBlock {
    /// The file offset of the block that was written last.
    offset: u64,
    /// The data in that block, without the padding.
    data: Vec<u8>,
}

impl DirectFile {
    /// Opens a file for direct I/O. Returns `None` if its length is not a multiple of the block
    /// size, or if its file system does not support `O_DIRECT`.
    pub(super) fn open(path: &Path, buffer: &SharedBuffer) -> io::Result<Option<Self>> {
        let cached = File::open(path)?;
        if !cached.metadata()?.len().is_multiple_of(BLOCK_BYTES as u64) {
            return Ok(None);
        }
        match File::options()
            .write(true)
            .custom_flags(OFlag::O_DIRECT.bits())
            .open(path)
        {
            Ok(direct) => Ok(Some(Self {
                direct,
                cached,
                last_block: Mutex::default(),
                buffer: Arc::clone(buffer),
            })),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Fills an existing file with `len` zero bytes using direct I/O, which needs almost no CPU and
/// evicts nothing from the page cache.
///
/// Returns `false` if `len` is not a multiple of the block size, or if the file system does not
/// support `O_DIRECT`.
pub(super) fn fill_with_zeros(path: &Path, len: u64) -> io::Result<bool> {
    const CHUNK_BYTES: usize = 1 << 20;
    if !len.is_multiple_of(BLOCK_BYTES as u64) {
        return Ok(false);
    }
    let file = match File::options()
        .write(true)
        .custom_flags(OFlag::O_DIRECT.bits())
        .open(path)
    {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(false),
        opened => opened?,
    };
    let mut buffer = Vec::new();
    let zeros = aligned_slice(&mut buffer, CHUNK_BYTES);
    let mut offset = 0;
    while offset < len {
        let chunk_len = usize::try_from(len - offset)
            .unwrap_or(CHUNK_BYTES)
            .min(CHUNK_BYTES);
        file.write_all_at(&zeros[..chunk_len], offset)?;
        offset += chunk_len as u64;
    }
    Ok(true)
}

/// Returns a block-aligned slice of `len` bytes within `buffer`, which grows as needed.
fn aligned_slice(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    if buffer.len() < len + BLOCK_BYTES {
        buffer.resize(len + BLOCK_BYTES, 0);
    }
    let padding = buffer.as_ptr().align_offset(BLOCK_BYTES);
    &mut buffer[padding..padding + len]
}

impl WalFile for DirectFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.cached.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.cached.read_exact_at(buf, offset)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut last_block = self.last_block.lock();
        let LastBlock {
            offset: block_offset,
            data: prefix,
        } = &mut *last_block;
        let prefix_len = offset as usize % BLOCK_BYTES;
        let start = offset - prefix_len as u64;
        if prefix_len > 0 && (*block_offset != start || prefix.len() < prefix_len) {
            prefix.resize(prefix_len, 0);
            self.cached.read_exact_at(prefix, start)?;
        }
        let end = prefix_len + data.len();
        let mut buffer = self.buffer.lock();
        let blocks = aligned_slice(&mut buffer, end.next_multiple_of(BLOCK_BYTES));
        blocks[..prefix_len].copy_from_slice(&prefix[..prefix_len]);
        blocks[prefix_len..end].copy_from_slice(data);
        blocks[end..].fill(0);
        self.direct.write_all_at(blocks, start)?;
        let last_block_start = end - end % BLOCK_BYTES;
        *block_offset = start + last_block_start as u64;
        prefix.clear();
        prefix.extend_from_slice(&blocks[last_block_start..end]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.direct.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unaligned_writes_read_back_intact() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        std::fs::write(&path, vec![7; 16 * BLOCK_BYTES]).unwrap();
        let Some(mut file) = DirectFile::open(&path, &SharedBuffer::default()).unwrap() else {
            return;
        };
        let mut model = vec![7; 16 * BLOCK_BYTES];
        let mut offset = BLOCK_BYTES;
        for (n, len) in [
            1,
            100,
            BLOCK_BYTES - 101,
            BLOCK_BYTES,
            5,
            3 * BLOCK_BYTES + 1,
            0,
            4000,
            90,
            300,
        ]
        .into_iter()
        .enumerate()
        {
            if n % 4 == 3 {
                // Reopen the file, as after a crash. The data already in the block must survive.
                file = DirectFile::open(&path, &SharedBuffer::default())
                    .unwrap()
                    .unwrap();
            }
            let data = vec![u8::try_from(n).unwrap(); len];
            file.write_at(offset as u64, &data).unwrap();
            file.sync().unwrap();
            model[offset..offset + len].copy_from_slice(&data);
            offset += len;
            let mut read_back = vec![0; offset];
            file.read_at(0, &mut read_back).unwrap();
            assert_eq!(read_back, model[..offset], "after write {n}");
        }
        assert_eq!(
            file.len().unwrap(),
            16 * BLOCK_BYTES as u64,
            "a segment keeps its length"
        );
        let mut rest = vec![0; BLOCK_BYTES];
        file.read_at(15 * BLOCK_BYTES as u64, &mut rest).unwrap();
        assert_eq!(rest, vec![7; BLOCK_BYTES], "unwritten blocks are unchanged");
    }

    /// The WAL keeps its segments open, and a large batch needs a buffer of tens of megabytes.
    #[test]
    fn files_share_one_write_buffer() {
        let dir = tempfile::tempdir().unwrap();
        let buffer = SharedBuffer::default();
        let mut read_back = [1; BLOCK_BYTES];
        for len in [9 * BLOCK_BYTES, 5] {
            let path = dir.path().join(len.to_string());
            std::fs::write(&path, vec![0; 16 * BLOCK_BYTES]).unwrap();
            let Some(file) = DirectFile::open(&path, &buffer).unwrap() else {
                return;
            };
            file.write_at(0, &vec![7; len]).unwrap();
            file.read_at(0, &mut read_back).unwrap();
            assert_eq!(
                buffer.lock().len(),
                10 * BLOCK_BYTES,
                "the buffer is sized for the largest write"
            );
        }
        assert!(
            read_back.starts_with(&[7; 5]) && read_back[5..].iter().all(|byte| *byte == 0),
            "no data leaks from the other file"
        );
    }

    #[test]
    fn open_declines_files_with_unaligned_length() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("odd");
        std::fs::write(&path, [1; 100]).unwrap();
        assert!(
            DirectFile::open(&path, &SharedBuffer::default())
                .unwrap()
                .is_none()
        );
    }
}
