//! Reads a bbolt file page by page, holding at most one path of the tree in memory. The file is
//! untrusted, so everything is validated.

use std::fs::File;
use std::path::Path;

use bytes::{Buf, Bytes};

use super::{
    BRANCH_PAGE_FLAG, BUCKET_HEADER_BYTES, BUCKET_LEAF_FLAG, BoltError, ELEMENT_BYTES,
    LEAF_PAGE_FLAG, META_BYTES, Meta, PAGE_HEADER_BYTES, PageHeader, corrupt,
};

/// The range of page sizes that operating systems use.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 512..=(1 << 20);

/// A depth that no tree of up to 2^64 records reaches.
const MAX_DEPTH: usize = 64;

/// A file, or something that can be read like one.
pub trait ReadAt: Send + Sync {
    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// Fails if they cannot all be read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()>;
}

impl ReadAt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, buffer, offset)
    }
}

/// A bbolt file that is open for reading.
pub struct Db {
    file: Box<dyn ReadAt>,
    bytes: u64,
    meta: Meta,
}

/// A bucket's name and the location of its root.
#[derive(Clone, Debug)]
pub struct Bucket {
    pub name: Bytes,
    root: Root,
}

#[derive(Clone, Debug)]
enum Root {
    Page(u64),
    Inline { offset: u64, node: Bytes },
}

/// A branch or leaf node of a B+ tree.
#[derive(Clone)]
struct Node {
    /// The node's byte offset in the file.
    offset: u64,
    is_leaf: bool,
    count: usize,
    bytes: Bytes,
}

impl Db {
    /// Opens a file whose first `bytes` bytes are the database.
    ///
    /// # Errors
    /// Fails if the file cannot be read, has no valid meta page, or is shorter than its meta page
    /// says.
    pub fn open(path: &Path, bytes: u64) -> Result<Self, BoltError> {
        Self::from_reader(Box::new(File::open(path)?), bytes)
    }

    /// Like [`Self::open`], for any source of bytes.
    ///
    /// # Errors
    /// The same as [`Self::open`].
    pub fn from_reader(file: Box<dyn ReadAt>, bytes: u64) -> Result<Self, BoltError> {
        let meta = newest_meta(&*file, bytes)?;
        if meta
            .pages
            .checked_mul(meta.page_size.into())
            .is_none_or(|size| size > bytes)
        {
            return Err(corrupt(
                bytes,
                format!(
                    "the file is truncated: its meta page specifies {} pages of {} bytes",
                    meta.pages, meta.page_size
                ),
            ));
        }
        Ok(Self { file, bytes, meta })
    }

    /// Returns the size of all pages in bytes, which is what bbolt reports as the database size.
    pub fn size(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_size)
    }

    /// Returns all buckets, sorted by name.
    ///
    /// # Errors
    /// The same as [`Cursor::next`].
    pub fn buckets(&self) -> Result<Vec<Bucket>, BoltError> {
        let mut found = Vec::new();
        let mut cursor = Cursor::new(self, &Root::Page(self.meta.root))?;
        while let Some((flags, name, value, offset)) = cursor.next_element()? {
            if flags & BUCKET_LEAF_FLAG == 0 || value.len() < BUCKET_HEADER_BYTES {
                return Err(corrupt(offset, "an entry of the root tree is not a bucket"));
            }
            let root = match (&value[..]).get_u64_le() {
                0 => Root::Inline {
                    offset,
                    node: value.slice(BUCKET_HEADER_BYTES..),
                },
                page => Root::Page(page),
            };
            found.push(Bucket { name, root });
        }
        Ok(found)
    }

    /// Returns a cursor positioned before the first record of `bucket`.
    ///
    /// # Errors
    /// Fails if the bucket's root cannot be read.
    pub fn cursor(&self, bucket: &Bucket) -> Result<Cursor<'_>, BoltError> {
        Cursor::new(self, &bucket.root)
    }

    /// Returns the greatest key of `bucket`. Reads only one path of its tree.
    ///
    /// # Errors
    /// The same as [`Cursor::next`].
    pub fn last_key(&self, bucket: &Bucket) -> Result<Option<Bytes>, BoltError> {
        let mut node = self.read_root(&bucket.root)?;
        for _ in 0..MAX_DEPTH {
            let Some(last) = node.count.checked_sub(1) else {
                return Ok(None);
            };
            if node.is_leaf {
                return Ok(Some(node.leaf_element(last)?.1));
            }
            node = self.read_node(node.child(last))?;
        }
        Err(corrupt(node.offset, "the tree is too deep"))
    }

    fn read_root(&self, root: &Root) -> Result<Node, BoltError> {
        match root {
            Root::Page(id) => self.read_node(*id),
            Root::Inline { offset, node } => Node::new(*offset, node.clone()),
        }
    }

    fn read_node(&self, id: u64) -> Result<Node, BoltError> {
        let page_size = u64::from(self.meta.page_size);
        if id < 2 || id >= self.meta.pages {
            return Err(corrupt(
                0,
                format!(
                    "page {id} is out of range (the file has {} pages)",
                    self.meta.pages
                ),
            ));
        }
        let offset = id * page_size;
        let mut bytes = vec![0; page_size as usize];
        self.file.read_at(&mut bytes, offset)?;
        let header = PageHeader::decode(&bytes);
        if header.id != id {
            return Err(corrupt(
                offset,
                format!("page {id} has ID {} in its header", header.id),
            ));
        }
        let node_bytes = (u64::from(header.overflow) + 1) * page_size;
        if offset + node_bytes > self.size().min(self.bytes) {
            return Err(corrupt(
                offset,
                format!("page {id} extends past the end of the file"),
            ));
        }
        if header.overflow > 0 {
            bytes.resize(
                usize::try_from(node_bytes)
                    .map_err(|_| corrupt(offset, "a node is too large to fit in memory"))?,
                0,
            );
            self.file
                .read_at(&mut bytes[page_size as usize..], offset + page_size)?;
        }
        Node::new(offset, bytes.into())
    }
}

fn newest_meta(file: &dyn ReadAt, bytes: u64) -> Result<Meta, BoltError> {
    let read_meta = |offset: u64| -> Result<Option<Meta>, BoltError> {
        let mut record = [0; META_BYTES];
        let offset = offset + PAGE_HEADER_BYTES as u64;
        if offset + META_BYTES as u64 > bytes {
            return Ok(None);
        }
        file.read_at(&mut record, offset)?;
        Ok(Meta::decode(&record).filter(|meta| {
            PAGE_SIZES.contains(&meta.page_size) && meta.page_size.is_power_of_two()
        }))
    };
    let first = read_meta(0)?;
    let second = match first {
        Some(meta) => read_meta(meta.page_size.into())?,
        // The first meta page gives the page size, and so the offset of the second. Without it, try
        // every page size.
        None => {
            let mut found = None;
            for shift in PAGE_SIZES.start().ilog2()..=PAGE_SIZES.end().ilog2() {
                found =
                    found.or(read_meta(1 << shift)?.filter(|meta| meta.page_size == 1 << shift));
            }
            found
        }
    };
    let newest = first.into_iter().chain(second).max_by_key(|meta| meta.txid);
    newest.ok_or_else(|| {
        corrupt(
            0,
            "no valid meta page: this is not a bbolt version 2 file, or \
        its first pages are corrupt",
        )
    })
}

impl Node {
    fn new(offset: u64, bytes: Bytes) -> Result<Self, BoltError> {
        if bytes.len() < PAGE_HEADER_BYTES {
            return Err(corrupt(offset, "a page is shorter than its header"));
        }
        let header = PageHeader::decode(&bytes);
        let is_leaf = match header.flags {
            LEAF_PAGE_FLAG => true,
            BRANCH_PAGE_FLAG => false,
            other => {
                return Err(corrupt(
                    offset,
                    format!("expected a branch or leaf page, found flags {other:#x}"),
                ));
            }
        };
        let count = usize::from(header.count);
        if PAGE_HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() || !is_leaf && count == 0 {
            return Err(corrupt(offset, format!("invalid element count {count}")));
        }
        Ok(Self {
            offset,
            is_leaf,
            count,
            bytes,
        })
    }

    /// Returns `len` bytes at `position + skip`, relative to the element at offset `element`.
    fn slice(
        &self,
        element: usize,
        position: u32,
        skip: u32,
        len: u32,
    ) -> Result<Bytes, BoltError> {
        let from = element + position as usize + skip as usize;
        let to = from + len as usize;
        if to > self.bytes.len() || from < PAGE_HEADER_BYTES + self.count * ELEMENT_BYTES {
            return Err(corrupt(
                self.offset + element as u64,
                "an element points outside its page",
            ));
        }
        Ok(self.bytes.slice(from..to))
    }

    /// Returns the flags, key, value and file offset of the leaf element at `index`.
    fn leaf_element(&self, index: usize) -> Result<(u32, Bytes, Bytes, u64), BoltError> {
        let element = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
        let mut fields = &self.bytes[element..element + ELEMENT_BYTES];
        let flags = fields.get_u32_le();
        let position = fields.get_u32_le();
        let key_len = fields.get_u32_le();
        let value_len = fields.get_u32_le();
        let key = self.slice(element, position, 0, key_len)?;
        let value = self.slice(element, position, key_len, value_len)?;
        Ok((flags, key, value, self.offset + element as u64))
    }

    fn child(&self, index: usize) -> u64 {
        let element = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
        (&self.bytes[element + 8..]).get_u64_le()
    }
}

/// Iterates over the records of a bucket in key order.
pub struct Cursor<'d> {
    db: &'d Db,
    /// The path to the next element: each node, with the index of its next element.
    path: Vec<(Node, usize)>,
    last_key: Option<Bytes>,
    /// Bytes of nodes that may still be read. No page occurs twice in a valid tree, so this budget
    /// stops the cursor if page references form a cycle.
    node_bytes_left: u64,
    /// Bytes of keys and values that may still be returned. Elements that overlap could otherwise
    /// yield far more than the file holds.
    record_bytes_left: u64,
}

impl<'d> Cursor<'d> {
    fn new(db: &'d Db, root: &Root) -> Result<Self, BoltError> {
        let node = db.read_root(root)?;
        Ok(Self {
            db,
            path: vec![(node, 0)],
            last_key: None,
            node_bytes_left: db.size(),
            record_bytes_left: db.size(),
        })
    }

    /// Returns the next key and value, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt. All records before the corruption have been
    /// returned by then.
    #[allow(
        clippy::should_implement_trait,
        reason = "`Iterator` cannot express that an error ends the iteration"
    )]
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, BoltError> {
        match self.next_element()? {
            Some((flags, _, _, offset)) if flags & BUCKET_LEAF_FLAG != 0 => {
                Err(corrupt(offset, "nested buckets are not supported"))
            }
            Some((_, key, value, _)) => Ok(Some((key, value))),
            None => Ok(None),
        }
    }

    fn next_element(&mut self) -> Result<Option<(u32, Bytes, Bytes, u64)>, BoltError> {
        while let Some((node, next)) = self.path.last_mut() {
            if *next == node.count {
                self.path.pop();
                continue;
            }
            let index = *next;
            *next += 1;
            if !node.is_leaf {
                let child = node.child(index);
                let offset = node.offset;
                if self.path.len() >= MAX_DEPTH {
                    return Err(corrupt(offset, "the tree is too deep"));
                }
                let child = self.db.read_node(child)?;
                let remaining = self.node_bytes_left.checked_sub(child.bytes.len() as u64);
                self.node_bytes_left =
                    remaining.ok_or_else(|| corrupt(offset, "page references form a cycle"))?;
                self.path.push((child, 0));
                continue;
            }
            let (flags, key, value, offset) = node.leaf_element(index)?;
            if key.is_empty() || self.last_key.as_ref().is_some_and(|last| *last >= key) {
                return Err(corrupt(offset, "keys are out of order"));
            }
            let remaining = self
                .record_bytes_left
                .checked_sub((key.len() + value.len()) as u64);
            self.record_bytes_left = remaining.ok_or_else(|| corrupt(offset, "records overlap"))?;
            self.last_key = Some(key.clone());
            return Ok(Some((flags, key, value, offset)));
        }
        Ok(None)
    }
}
