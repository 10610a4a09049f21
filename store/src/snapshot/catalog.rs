//! The snapshots at a backup location in the order of their revisions, and which of them expire.
//!
//! The time in a snapshot's name is only a label: the clock that wrote it may have been wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use kontiki_base::mutant;
use parking_lot::{Mutex, MutexGuard};

use super::bbolt::Db;
use super::header::Header;
use super::location::SnapshotLocation;
use super::name::is_snapshot_name;
use super::{BoltError, SnapshotError};

const CONCURRENT_READS: usize = 4;
const HEADER_BLOCK_BYTES: u64 = 64 << 10;

/// A snapshot whose header could be read.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub name: String,
    pub header: Arc<Header>,
}

impl Snapshot {
    pub(super) fn generation(&self) -> Option<u64> {
        self.header.label.map(|label| label.generation)
    }
}

/// The snapshots at a location.
#[derive(Debug, Default)]
pub struct Listing {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The snapshots of which neither the revision nor the cluster is known, each with the reason.
    /// They are never deleted.
    pub unreadable: BTreeMap<String, String>,
    /// Those of them that may be intact, because it is the access that failed.
    pub(super) inaccessible: BTreeSet<String>,
}

impl Listing {
    /// Returns the snapshots of the same cluster as `member`, oldest first.
    pub(super) fn cluster_of<'a>(
        &'a self,
        member: &'a Snapshot,
    ) -> impl Iterator<Item = &'a Snapshot> {
        let snapshots = self.snapshots.iter();
        snapshots
            .filter(|other| other.name == member.name || other.header.is_related(&member.header))
    }

    /// Returns the newest snapshot that is of another cluster than `member`.
    pub(super) fn foreign_to(&self, member: &Snapshot) -> Option<&Snapshot> {
        let mut others = self
            .snapshots
            .iter()
            .filter(|other| other.name != member.name);
        others.rfind(|other| !other.header.is_related(&member.header))
    }

    /// Returns the snapshots of the same cluster that are not among the newest `keep`, now that
    /// `saved` has been added. Any that are ahead of it are neither counted nor returned.
    pub fn replaced_by(&self, saved: &Snapshot, keep: usize) -> Vec<Snapshot> {
        let mut snapshots: Vec<_> = self.cluster_of(saved).cloned().collect();
        snapshots
            .retain(|old| old.name != saved.name && old.header.revision <= saved.header.revision);
        snapshots.push(saved.clone());
        expired(&snapshots, keep)
    }

    pub fn get(&self, name: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == name)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.get(name).is_some() || self.unreadable.contains_key(name)
    }
}

/// Lists a location, and reads the header of each snapshot once.
pub struct Catalog {
    pub(super) dir: SnapshotLocation,
    headers: Mutex<BTreeMap<String, Arc<Header>>>,
}

impl Catalog {
    pub fn new(dir: SnapshotLocation) -> Self {
        Self {
            dir,
            headers: Mutex::default(),
        }
    }

    fn headers(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Header>>> {
        self.headers.lock()
    }

    /// Lists the snapshots. If the future is dropped, the next call reuses the headers read so far.
    ///
    /// # Errors
    /// Fails if the location cannot be listed.
    pub async fn list(&self) -> Result<Listing, SnapshotError> {
        let names = self.dir.list(is_snapshot_name).await?;
        self.headers()
            .retain(|name, _| names.binary_search(name).is_ok());
        let mut headers = stream::iter(names)
            .map(|name| async move {
                let header = self.header(&name).await;
                (name, header)
            })
            .buffered(CONCURRENT_READS);
        let mut listing = Listing::default();
        while let Some((name, header)) = headers.next().await {
            match header {
                Ok(Some(header)) => listing.snapshots.push(Snapshot { name, header }),
                Ok(None) => {}
                Err(error) => {
                    if !is_damage(&error) {
                        listing.inaccessible.insert(name.clone());
                    }
                    listing.unreadable.insert(name, error.to_string());
                }
            }
        }
        // The sort is stable, so names decide only between snapshots with the same contents.
        let order = |snapshot: &Snapshot| (snapshot.header.revision, snapshot.generation());
        // Mutant M101: snapshots are ordered by the times in their names.
        mutant!("M101", listing.snapshots.sort_by_key(order), ());
        Ok(listing)
    }

    /// Deletes a snapshot, unless its name now holds another one or it cannot be accessed. Returns
    /// whether it did.
    ///
    /// # Errors
    /// Fails if the file cannot be deleted.
    pub async fn remove(&self, snapshot: &Snapshot) -> Result<bool, SnapshotError> {
        // A clock that is set back repeats names, so the cached header may be of a deleted file.
        self.headers().remove(&snapshot.name);
        let is_same = match self.header(&snapshot.name).await {
            Ok(header) => header.is_some_and(|header| header == snapshot.header),
            // The next listing reports a file that cannot be accessed.
            Err(error) => is_damage(&error),
        };
        if is_same {
            self.headers().remove(&snapshot.name);
            self.dir.join(&snapshot.name).remove().await?;
        }
        Ok(is_same)
    }

    /// Returns `None` if the snapshot is no longer available.
    async fn header(&self, name: &str) -> Result<Option<Arc<Header>>, SnapshotError> {
        let cached = self.headers().get(name).cloned();
        if cached.is_some() {
            return Ok(cached);
        }
        let location = self.dir.join(name);
        let read = location.inspect(HEADER_BLOCK_BYTES, |file, reader| {
            Header::read(&Db::from_reader(reader, file.db_bytes)?)
        });
        let header = read.await?.map(Arc::new);
        if let Some(header) = &header {
            self.headers().insert(name.into(), header.clone());
        }
        Ok(header)
    }
}

/// Returns whether an error is about a file's contents, as opposed to the access to it.
fn is_damage(error: &SnapshotError) -> bool {
    matches!(
        error,
        SnapshotError::Damaged { .. }
            | SnapshotError::Record { .. }
            | SnapshotError::Bolt(BoltError::Corrupt { .. })
    )
}

/// Returns those of `snapshots`, which are oldest first, that precede the newest `keep` generations.
/// If more than twice that many would remain, the most crowded generations lose their oldest.
pub(super) fn expired(snapshots: &[Snapshot], keep: usize) -> Vec<Snapshot> {
    let generations = snapshots.chunk_by(|a, b| {
        // A snapshot without a label is a generation of its own.
        a.generation().is_some() && a.generation() == b.generation()
    });
    let mut kept: Vec<&[Snapshot]> = generations.rev().take(keep).collect();
    let count: usize = kept.iter().map(|generation| generation.len()).sum();
    let mut expired = snapshots[..snapshots.len() - count].to_vec();
    for _ in keep.saturating_mul(2)..count {
        if let Some(crowded) = kept.iter_mut().max_by_key(|generation| generation.len()) {
            expired.extend(crowded.split_off_first().cloned());
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::header::Label;

    #[test]
    fn snapshots_of_one_generation_count_once() {
        let expired_generations = |generations: &[u64], keep| {
            let snapshot = |generation: &u64| Snapshot {
                name: String::new(),
                header: Arc::new(Header {
                    label: (*generation > 0).then_some(Label {
                        generation: *generation,
                        ..Label::default()
                    }),
                    ..Header::default()
                }),
            };
            let snapshots: Vec<_> = generations.iter().map(snapshot).collect();
            let expired = expired(&snapshots, keep).into_iter();
            let generations = expired.map(|snapshot| snapshot.generation().unwrap_or(0));
            generations.collect::<Vec<u64>>()
        };
        assert!(expired_generations(&[1, 2, 3, 3, 3], 3).is_empty());
        assert_eq!(expired_generations(&[1, 1, 2, 3, 3, 4], 3), [1_u64, 1]);
        assert_eq!(expired_generations(&[0, 0, 0, 1], 3), [0_u64]);
        assert_eq!(expired_generations(&[1, 2, 2, 2, 2, 2], 2), [2_u64, 2]);
    }
}
