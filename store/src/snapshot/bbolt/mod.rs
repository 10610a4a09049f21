//! A minimal reader and writer for bbolt files (format version 2), the database format of etcd.
//!
//! # Why Kontiki has its own implementation
//!
//! Kontiki stores its data in RocksDB and needs bbolt only to exchange snapshots with etcd: an etcd
//! snapshot is a bbolt file. That takes a sequential scan and a bulk write of sorted records, not a
//! database with transactions, and it has requirements of its own:
//!
//! - `Maintenance.Snapshot` must not build the file on the member's disk, which may be full, and it
//!   announces the file size in its first message. The [`Writer`] therefore streams pages strictly
//!   in order to any [`Write`](std::io::Write), in bounded memory, after a counting pass that
//!   determines the size.
//! - A file to restore may be corrupt or come from anywhere. The reader ([`Db`]) validates every
//!   page, offset and length, so that a bad file causes an error rather than a panic or an endless
//!   loop. It holds only one path of the tree in memory.
//!
//! # Format
//!
//! A file is an array of equally sized pages. Pages 0 and 1 are *meta* pages, of which the one with
//! the higher transaction ID is current. One page holds the freelist. The others are nodes of B+
//! trees: the leaves of the root tree map each bucket name to the root of that bucket's tree. A
//! node that does not fit in one page continues in the following *overflow* pages. All integers are
//! little-endian.
//!
//! | structure | fields |
//! |---|---|
//! | page header | id u64, flags u16, count u16, overflow u32 |
//! | meta | magic u32, version u32, page size u32, flags u32, root u64, sequence u64, freelist u64, pages u64, transaction u64, FNV-1a u64 |
//! | leaf element | flags u32 (1: a bucket), position u32 (relative to the element), key length u32, value length u32 |
//! | branch element | position u32, key length u32, child u64 |
//! | bucket | root u64, sequence u64; if the root is 0, the bucket's only leaf follows (an *inline* bucket) |
//!
//! Source: go.etcd.io/bbolt, `page.go`, `db.go`, `node.go` and `bucket.go`.

mod read;
#[cfg(test)]
mod tests;
mod write;

use bytes::{Buf, BufMut};
use kontiki_machinery::hash::fnv64;
pub use read::{Bucket, Cursor, Db, ReadAt};
pub use write::{Layout, Tree, Writer};

/// The page size of the files that Kontiki writes. The reader takes the page size from the file.
pub const PAGE_BYTES: usize = 4096;

const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_HEADER_BYTES: usize = 16;
const META_BYTES: usize = 64;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const BRANCH_PAGE_FLAG: u16 = 0x01;
const LEAF_PAGE_FLAG: u16 = 0x02;
const META_PAGE_FLAG: u16 = 0x04;
const FREELIST_PAGE_FLAG: u16 = 0x10;
const BUCKET_LEAF_FLAG: u32 = 1;

/// An error from reading or writing a bbolt file.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    /// An I/O error, which includes the consumer of the output going away.
    #[error("bbolt file: {0}")]
    Io(#[from] std::io::Error),
    /// The file's content is invalid.
    #[error("bbolt file is corrupt at byte {offset}: {reason}")]
    Corrupt {
        /// The byte offset in the file.
        offset: u64,
        reason: String,
    },
    /// The input cannot be written as a bbolt file.
    #[error("bbolt file: {0}")]
    Unwritable(String),
}

fn corrupt(offset: u64, reason: impl Into<String>) -> BoltError {
    BoltError::Corrupt {
        offset,
        reason: reason.into(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PageHeader {
    id: u64,
    flags: u16,
    count: u16,
    overflow: u32,
}

impl PageHeader {
    fn encode(self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.flags);
        out.put_u16_le(self.count);
        out.put_u32_le(self.overflow);
    }

    /// Decodes a page header. Panics if `bytes` is too short.
    fn decode(mut bytes: &[u8]) -> Self {
        Self {
            id: bytes.get_u64_le(),
            flags: bytes.get_u16_le(),
            count: bytes.get_u16_le(),
            overflow: bytes.get_u32_le(),
        }
    }
}

/// The content of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Meta {
    page_size: u32,
    root: u64,
    freelist: u64,
    /// The number of pages, which is also the first unused page ID.
    pages: u64,
    txid: u64,
}

impl Meta {
    fn encode(self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u32_le(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(self.page_size);
        out.put_u32_le(0);
        out.put_u64_le(self.root);
        out.put_u64_le(0);
        out.put_u64_le(self.freelist);
        out.put_u64_le(self.pages);
        out.put_u64_le(self.txid);
        let checksum = fnv64(&out[start..]);
        out.put_u64_le(checksum);
    }

    /// Decodes a meta record. Returns `None` if its magic, version or checksum is wrong.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.get(..META_BYTES)?;
        let checksum = fnv64(&fields[..META_BYTES - 8]);
        if fields.get_u32_le() != MAGIC || fields.get_u32_le() != VERSION {
            return None;
        }
        let page_size = fields.get_u32_le();
        fields.advance(4);
        let root = fields.get_u64_le();
        fields.advance(8);
        let meta = Self {
            page_size,
            root,
            freelist: fields.get_u64_le(),
            pages: fields.get_u64_le(),
            txid: fields.get_u64_le(),
        };
        (fields.get_u64_le() == checksum).then_some(meta)
    }
}
