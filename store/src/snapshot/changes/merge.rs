//! Writes a snapshot file from an earlier one and the segments that follow it.
//!
//! The segments are collected in a temporary file, because a snapshot is written in two passes.
//! Memory use is bounded by a few segments and the leases.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write};
use std::path::Path;

use kontiki_base::ids::Revision;
use kontiki_base::mutant;
use prost::Message as _;

use super::segment::Segment;
use crate::snapshot::bbolt::{Bucket, Db, Tree, Writer};
use crate::snapshot::export::ChunkWriter;
use crate::snapshot::location::file::create_private;
use crate::snapshot::schema::{Lease, bucket, revision_of};
use crate::snapshot::{OnProgress, Progress, SnapshotError, io_error};

/// A temporary file of verified segments that continue a snapshot without a gap.
pub(super) struct Spool<'a> {
    path: &'a Path,
    file: File,
    /// The size of each segment in the file.
    sizes: Vec<usize>,
    /// The last revision that the snapshot and the segments have.
    pub(super) revision: Revision,
    /// By ID, as an unsigned integer, which is the order in a snapshot.
    leases: BTreeMap<u64, Lease>,
}

impl<'a> Spool<'a> {
    pub(super) fn create(path: &'a Path, revision: Revision) -> Result<Self, SnapshotError> {
        Ok(Self {
            path,
            file: create_private(path)?,
            sizes: Vec::new(),
            revision,
            leases: BTreeMap::new(),
        })
    }

    /// Adds a segment, which was decoded from `file`.
    pub(super) fn add(&mut self, segment: &Segment, file: &[u8]) -> Result<(), SnapshotError> {
        if segment.last > self.revision.get() {
            self.file
                .write_all(file)
                .map_err(io_error("write", self.path))?;
            self.sizes.push(file.len());
            self.revision = Revision::new(segment.last);
        }
        for lease in &segment.leases {
            self.leases.insert(lease.id.cast_unsigned(), *lease);
        }
        Ok(())
    }
}

/// Writes a snapshot with the changes of a spool.
pub(super) struct Merge<'a> {
    pub(super) base: Db,
    pub(super) base_revision: Revision,
    pub(super) spool: Spool<'a>,
    /// The last revision to include. It can precede `base_revision`, because saving takes time.
    pub(super) revision: Revision,
}

impl Merge<'_> {
    pub(super) fn write(&self, path: &Path, progress: OnProgress<'_>) -> Result<(), SnapshotError> {
        let mut counter = Writer::counting();
        self.write_buckets(&mut counter)?;
        let (layout, _) = counter.finish()?;
        let mut file = create_private(path)?;
        let mut done = 0;
        let chunks = ChunkWriter::new(|chunk: bytes::Bytes| {
            done += chunk.len() as u64;
            progress(Progress {
                phase: "replaying",
                done,
                total: layout.bytes().max(done),
            });
            file.write_all(&chunk)
        });
        let mut writer = Writer::new(chunks, layout)?;
        self.write_buckets(&mut writer)?;
        let (_, chunks) = writer.finish()?;
        chunks.append_hash().map_err(io_error("write", path))
    }

    fn write_buckets<W: Write>(&self, writer: &mut Writer<W>) -> Result<(), SnapshotError> {
        for source in self.base.buckets()? {
            writer.bucket(&source.name, |tree| {
                if source.name == bucket::KEY {
                    self.write_versions(&source, tree)
                } else if source.name == bucket::LEASE {
                    self.write_leases(&source, tree)
                } else {
                    let mut cursor = self.base.cursor(&source)?;
                    while let Some((key, value)) = cursor.next()? {
                        tree.put(key, value)?;
                    }
                    Ok(())
                }
            })?;
        }
        Ok(())
    }

    fn write_versions<W: Write>(
        &self,
        source: &Bucket,
        tree: &mut Tree<'_, W>,
    ) -> Result<(), SnapshotError> {
        let mut cursor = self.base.cursor(source)?;
        while let Some((key, record)) = cursor.next()? {
            if revision_of(&key)? <= self.revision {
                tree.put(key, record)?;
            }
        }
        let path = self.spool.path;
        let mut file = File::open(path).map_err(io_error("read", path))?;
        let mut written = self.base_revision;
        for size in &self.spool.sizes {
            let mut bytes = vec![0; *size];
            let segment = file
                .read_exact(&mut bytes)
                .and_then(|()| Segment::from_file(&bytes))
                .map_err(io_error("read", path))?;
            for change in segment.changes {
                let revision = revision_of(&change.revision_key)?;
                // Mutant M99: a replay applies whole segments, past the requested revision.
                if written < revision && mutant!("M99", revision <= self.revision, true) {
                    tree.put(change.revision_key, change.record)?;
                }
            }
            written = Revision::new(segment.last);
        }
        Ok(())
    }

    fn write_leases<W: Write>(
        &self,
        source: &Bucket,
        tree: &mut Tree<'_, W>,
    ) -> Result<(), SnapshotError> {
        let mut leases = self.spool.leases.clone();
        let mut cursor = self.base.cursor(source)?;
        while let Some((_, record)) = cursor.next()? {
            let lease = Lease::decode(record).map_err(|error| SnapshotError::Record {
                bucket: bucket::LEASE,
                reason: error.to_string(),
            })?;
            leases.entry(lease.id.cast_unsigned()).or_insert(lease);
        }
        for (id, lease) in leases {
            tree.put(id.to_be_bytes().to_vec(), lease.encode_to_vec())?;
        }
        Ok(())
    }
}
