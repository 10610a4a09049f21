//! Reads an S3 object like a file, with range requests, so that a snapshot can be inspected
//! without a copy on the local disk.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::s3::S3Location;
use crate::snapshot::bbolt::ReadAt;

const CACHED_BLOCKS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Its reads block, so it must not be used on a thread of the runtime.
pub(super) struct ObjectReader {
    object: S3Location,
    bytes: u64,
    block_bytes: u64,
    runtime: Handle,
    /// The most recently used blocks, with their offsets.
    cache: Mutex<VecDeque<(u64, Bytes)>>,
}

impl ObjectReader {
    pub(super) fn new(object: S3Location, bytes: u64, block_bytes: u64) -> Self {
        Self {
            object,
            bytes,
            block_bytes,
            runtime: Handle::current(),
            cache: Mutex::default(),
        }
    }

    fn block(&self, start: u64) -> io::Result<Bytes> {
        let mut cache = self.cache.lock();
        let position = cache.iter().position(|(offset, _)| *offset == start);
        let block = match position.and_then(|position| cache.remove(position)) {
            Some((_, block)) => block,
            None => self.request(start)?,
        };
        cache.push_front((start, block.clone()));
        cache.truncate(CACHED_BLOCKS);
        Ok(block)
    }

    fn request(&self, start: u64) -> io::Result<Bytes> {
        let range = start..self.bytes.min(start + self.block_bytes);
        let object = self.object.clone();
        let (sender, response) = oneshot::channel();
        self.runtime.spawn(async move {
            let request = tokio::time::timeout(REQUEST_TIMEOUT, object.get_range(range));
            drop(sender.send(request.await));
        });
        let block = response.blocking_recv().map_err(io::Error::other)??;
        block.map_err(io::Error::other)
    }
}

impl ReadAt for ObjectReader {
    fn read_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            let skipped = offset % self.block_bytes;
            let block = self.block(offset - skipped)?;
            let available = block.get(skipped as usize..).unwrap_or_default();
            let count = available.len().min(buffer.len());
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let (filled, rest) = buffer.split_at_mut(count);
            filled.copy_from_slice(&available[..count]);
            buffer = rest;
            offset += count as u64;
        }
        Ok(())
    }
}
