//! Restores a Kontiki or etcd snapshot file into the data directory of a member of a new cluster.
//!
//! Everything is built in a staging directory next to the final one and renamed at the end, so an
//! interrupted restore leaves nothing that a member would open. The file's hash is verified while
//! the records are loaded.
//!
//! A restored cluster is at an older revision than its clients have seen. If it continued from
//! there, it would reuse revisions, and a client that watches from revision 1000 would silently
//! miss changes. The revision is therefore bumped far beyond any that can have been issued, and the
//! history before it is marked as compacted. Every watch then fails with a compaction error, and
//! its client relists.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kontiki_base::ids::{LeaseId, LogIndex, Revision};
use kontiki_mvcc::keys::{self, KeyMeta, RevisionStamp};
use kontiki_mvcc::{Batch, INITIAL_REVISION, MemView, NEVER_COMPACTED, Space};
use kontiki_proto::etcd::mvccpb::KeyValue;
use prost::Message as _;

use super::auth_buckets::AuthData;
use super::bbolt::{Bucket, Db};
use super::entries::{Entries, Entry};
use super::file::SnapshotFile;
use super::schema::{self, bucket, meta};
use super::{OnProgress, Progress, SnapshotError, io_error};
use crate::engine::bulk_load::{BulkLoad, LeaseLookup, LoadMetadata, LoadStats};
use crate::engine::rocks::RocksOptions;
use crate::raft::membership::bootstrap::SnapshotBootstrap;
use crate::raft::node::{InitialMember, StartError};
use crate::wal::disk::{create_dir_durably, sync_dir};

/// The default revision bump: more revisions than a busy store creates in a year.
pub const DEFAULT_BUMP_REVISION: u64 = 1_000_000_000;

/// Progress is reported, and cancellation is checked, each time this many bytes have been loaded.
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct RestorePlan {
    /// The member's data directory. It must not exist.
    pub dir: PathBuf,
    /// The member's name, which must appear in `initial_cluster`.
    pub name: String,
    /// All members of the new cluster. Each is restored from the same file.
    pub initial_cluster: Vec<InitialMember>,
    /// The new cluster's token.
    pub cluster_token: String,
    /// The amount to add to the snapshot's revision.
    pub bump_revision: u64,
    /// Whether to mark the history up to the bumped revision as compacted.
    pub mark_compacted: bool,
    /// Whether to skip verifying the file's hash.
    pub skip_hash_check: bool,
    /// Set to `true` to cancel. The restore then fails with [`SnapshotError::Stopped`] and leaves
    /// nothing behind.
    pub stopped: Arc<AtomicBool>,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    pub snapshot_revision: Revision,
    /// The revision at which the new cluster starts.
    pub revision: Revision,
    /// The compact revision. Negative if the history was never compacted.
    pub compact: Revision,
    /// Number of live keys.
    pub keys: u64,
    /// Number of key versions and tombstones.
    pub changes: u64,
    /// Number of leases. Each restarts with its full TTL at the first election.
    pub leases: u64,
    /// Number of users.
    pub users: u64,
    pub auth_enabled: bool,
}

/// Restores `file` into the directory `plan.dir`.
///
/// # Errors
/// On failure nothing is left behind. A crash can leave a directory whose name ends in
/// `.restoring`.
pub async fn restore(
    file: SnapshotFile,
    plan: RestorePlan,
    random: u64,
    progress: OnProgress<'_>,
) -> Result<RestoreSummary, SnapshotError> {
    restore_converted(file, None, plan, random, progress).await
}

/// Like [`restore`], but with `converted`, the store gets exactly those keys and values instead of
/// the file's, and no history. A key keeps its revisions and its lease.
///
/// # Errors
/// As for [`restore`].
pub async fn restore_converted(
    file: SnapshotFile,
    converted: Option<&Entries>,
    plan: RestorePlan,
    random: u64,
    progress: OnProgress<'_>,
) -> Result<RestoreSummary, SnapshotError> {
    let bootstrap = SnapshotBootstrap::new(&plan.name, &plan.initial_cluster, &plan.cluster_token)?;
    if plan.bump_revision > 0 && !plan.mark_compacted || i64::try_from(plan.bump_revision).is_err()
    {
        let reason = "cannot bump the revision: the bump must be less than 2^63, and the history \
            must be marked as compacted";
        return Err(SnapshotError::Refused(reason.into()));
    }
    if plan.dir.exists() {
        return Err(SnapshotError::Refused(format!(
            "{} already exists: restore into a directory that does not exist yet",
            plan.dir.display()
        )));
    }
    let staging = StagingDir::new(&plan.dir)?;
    let restored = tokio::task::block_in_place(|| {
        load_and_verify(&file, converted, &plan, &bootstrap, &staging.0, progress)
    })?;
    bootstrap.write(&staging.0, random).await?;
    staging.commit(&plan.dir)?;
    Ok(restored)
}

/// The directory in which a restore is built. It is removed on drop unless it was committed.
pub(super) struct StagingDir(pub(super) PathBuf);

impl StagingDir {
    pub(super) fn new(dir: &Path) -> Result<Self, SnapshotError> {
        let mut name = dir.file_name().unwrap_or_default().to_owned();
        name.push(".restoring");
        let path = dir.with_file_name(name);
        if path.exists() {
            // It belongs to a restore that was killed, or to a concurrent one, which will now fail
            // with an error.
            std::fs::remove_dir_all(&path).map_err(io_error("remove", &path))?;
        }
        create_dir_durably(&path).map_err(io_error("create", &path))?;
        Ok(Self(path))
    }

    pub(super) fn commit(mut self, dir: &Path) -> Result<(), SnapshotError> {
        let path = std::mem::take(&mut self.0);
        sync_dir(&path).map_err(io_error("sync", &path))?;
        std::fs::rename(&path, dir).map_err(io_error("rename the finished directory to", dir))?;
        let parent = dir
            .parent()
            .filter(|p| !p.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        sync_dir(parent).map_err(io_error("sync", parent))
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        if self.0.exists()
            && let Err(error) = std::fs::remove_dir_all(&self.0)
        {
            tracing::warn!(
                dir = %self.0.display(),
                %error,
                "cannot remove the staging directory of an unfinished restore; the next restore \
                 will remove it"
            );
        }
    }
}

/// Loads the state, and verifies the file's hash on a second thread.
fn load_and_verify(
    file: &SnapshotFile,
    converted: Option<&Entries>,
    plan: &RestorePlan,
    bootstrap: &SnapshotBootstrap,
    dir: &Path,
    progress: OnProgress<'_>,
) -> Result<RestoreSummary, SnapshotError> {
    std::thread::scope(|scope| {
        let hash_check = (!plan.skip_hash_check).then(|| scope.spawn(|| file.verify_hash(&|_| ())));
        let loaded = load_snapshot(file, converted, plan, bootstrap, dir, progress);
        let verified = hash_check.map_or(Ok(()), |hash_check| {
            hash_check.join().unwrap_or_else(|_| {
                Err(SnapshotError::Refused(
                    "the thread that verifies the snapshot hash panicked".into(),
                ))
            })
        });
        // A hash mismatch takes precedence, because it explains any load error.
        verified.and(loaded)
    })
}

/// The leases of a snapshot.
#[derive(Default)]
struct LeaseTable {
    ids: BTreeSet<LeaseId>,
    records: Vec<(Bytes, Bytes)>,
}

impl LeaseLookup for LeaseTable {
    fn exists(&self, id: LeaseId) -> bool {
        self.ids.contains(&id)
    }
}

fn invalid_record(bucket: &'static str, reason: impl Into<String>) -> SnapshotError {
    SnapshotError::Record {
        bucket,
        reason: reason.into(),
    }
}

fn find_bucket<'b>(buckets: &'b [Bucket], name: &str) -> Option<&'b Bucket> {
    buckets.iter().find(|bucket| bucket.name == name)
}

fn load_snapshot(
    file: &SnapshotFile,
    converted: Option<&Entries>,
    plan: &RestorePlan,
    bootstrap: &SnapshotBootstrap,
    dir: &Path,
    progress: OnProgress<'_>,
) -> Result<RestoreSummary, SnapshotError> {
    let db = file.open_db()?;
    let buckets = db.buckets()?;
    let keys = find_bucket(&buckets, bucket::KEY).ok_or_else(|| SnapshotError::Damaged {
        path: file.path.clone(),
        reason: "not an etcd snapshot: the database has no `key` bucket".into(),
    })?;
    let leases = read_leases(&db, &buckets)?;
    let mut loader = BulkLoad::create(&dir.join("engine"), RocksOptions::default())?;
    let (snapshot_revision, changes) =
        load_versions(&db, keys, converted, &mut loader, plan, progress)?;
    let compacted = read_compact_revision(&db, &buckets)?;
    // As in etcd: the last write may have been a deletion that compaction has removed since.
    let snapshot_revision = snapshot_revision.max(compacted);
    let last_revision = match converted {
        Some(entries) => load_added(entries, snapshot_revision.next(), &mut loader)?,
        None => snapshot_revision,
    };
    let (revision, compact) = bump_revision(last_revision, compacted, plan)?;
    loader.put_all(Space::Lease, leases.records.iter().cloned())?;
    let auth = read_auth(&db, &buckets)?;
    loader.put_all(Space::Auth, auth.iter().flat_map(AuthData::records))?;
    progress(Progress {
        phase: "sorting",
        done: 0,
        total: 0,
    });
    let metadata = LoadMetadata {
        revision,
        compact_revision: compact,
        mark: bootstrap.mark.clone(),
    };
    let LoadStats {
        keys,
        keys_with_missing_lease: orphaned,
    } = loader.finish(&metadata, &leases)?;
    if orphaned > 0 {
        tracing::warn!(
            keys = orphaned,
            "some keys refer to a lease that is not in the snapshot; they were restored without a \
             lease"
        );
    }
    Ok(RestoreSummary {
        snapshot_revision,
        revision,
        compact,
        keys,
        changes,
        leases: leases.ids.len() as u64,
        users: auth.as_ref().map_or(0, |auth| auth.users.len() as u64),
        auth_enabled: auth.is_some_and(|auth| auth.status.enabled),
    })
}

/// Returns the new cluster's initial revision and compact revision.
fn bump_revision(
    snapshot_revision: Revision,
    compacted: Revision,
    plan: &RestorePlan,
) -> Result<(Revision, Revision), SnapshotError> {
    let bumped = i64::try_from(plan.bump_revision)
        .ok()
        .and_then(|bump| snapshot_revision.get().checked_add(bump));
    let revision = Revision::new(bumped.ok_or_else(|| {
        SnapshotError::Refused(
            "cannot bump the revision: the result does not fit in 63 bits".into(),
        )
    })?);
    Ok((
        revision,
        if plan.mark_compacted {
            revision
        } else {
            compacted.min(revision)
        },
    ))
}

fn read_leases(db: &Db, buckets: &[Bucket]) -> Result<LeaseTable, SnapshotError> {
    let mut table = LeaseTable::default();
    let Some(bucket) = find_bucket(buckets, bucket::LEASE) else {
        return Ok(table);
    };
    let mut cursor = db.cursor(bucket)?;
    while let Some((_, value)) = cursor.next()? {
        let lease = schema::Lease::decode(value)
            .map_err(|e| invalid_record(bucket::LEASE, e.to_string()))?;
        let id = LeaseId::new(lease.id);
        table.ids.insert(id);
        let record = keys::lease_record(lease.ttl.max(1), LogIndex::ZERO);
        table.records.push((
            Bytes::copy_from_slice(&keys::lease_key(id)),
            Bytes::copy_from_slice(&record),
        ));
    }
    Ok(table)
}

/// Loads all key versions. Returns the last revision and the number of changes.
fn load_versions(
    db: &Db,
    bucket: &Bucket,
    converted: Option<&Entries>,
    loader: &mut BulkLoad,
    plan: &RestorePlan,
    progress: OnProgress<'_>,
) -> Result<(Revision, u64), SnapshotError> {
    let mut revision = INITIAL_REVISION;
    let mut changes = 0;
    let mut done = 0;
    let mut next_report = 0;
    let mut last: Option<RevisionStamp> = None;
    let mut cursor = db.cursor(bucket)?;
    while let Some((key, value)) = cursor.next()? {
        done += (key.len() + value.len()) as u64;
        if done >= next_report {
            next_report = done + PROGRESS_STEP_BYTES;
            progress(Progress {
                phase: "loading",
                done,
                total: db.size().max(done),
            });
            if plan.stopped.load(Ordering::Relaxed) {
                return Err(SnapshotError::Stopped);
            }
        }
        let (stamp, deleted) = schema::parse_revision_key(&key).ok_or_else(|| {
            invalid_record(bucket::KEY, format!("{key:?} is not a valid revision key"))
        })?;
        if last.is_some_and(|last| last >= stamp) {
            return Err(invalid_record(
                bucket::KEY,
                format!("revision {}.{} appears twice", stamp.main, stamp.sub),
            ));
        }
        last = Some(stamp);
        revision = revision.max(stamp.main);
        let kv = KeyValue::decode(value).map_err(|e| {
            invalid_record(
                bucket::KEY,
                format!("revision {}.{}: {e}", stamp.main, stamp.sub),
            )
        })?;
        // A record without a key is a placeholder that only carries the revision. A restore leaves
        // such a record.
        if kv.key.is_empty() {
            continue;
        }
        let value = match converted.map(|entries| entries.get(&kv.key)) {
            None => &kv.value,
            Some(Some(entry)) if entry.stamp == Some(stamp) => &entry.value,
            Some(_) => continue,
        };
        changes += 1;
        if deleted {
            loader.delete(keys::tombstone_records(&kv.key, stamp))?;
            continue;
        }
        if kv.version < 1 || kv.create_revision < 0 || kv.create_revision > stamp.main.get() {
            return Err(invalid_record(
                bucket::KEY,
                format!(
                    "revision {}.{}: invalid version or create revision",
                    stamp.main, stamp.sub
                ),
            ));
        }
        let key_meta = KeyMeta {
            create_revision: Revision::new(kv.create_revision),
            modified: stamp,
            version: kv.version,
            lease: LeaseId::new(kv.lease),
        };
        loader.put(keys::put_records(&kv.key, &key_meta, value))?;
    }
    Ok((revision, changes))
}

/// Loads the entries that the snapshot does not have, as one write at `revision`, and returns it.
fn load_added(
    entries: &Entries,
    revision: Revision,
    loader: &mut BulkLoad,
) -> Result<Revision, SnapshotError> {
    let added = entries.iter().filter(|(_, entry)| entry.stamp.is_none());
    for (sub, (key, Entry { value, .. })) in (0..).zip(added) {
        let key_meta = KeyMeta {
            create_revision: revision,
            modified: RevisionStamp {
                main: revision,
                sub,
            },
            version: 1,
            lease: LeaseId::ZERO,
        };
        loader.put(keys::put_records(key, &key_meta, value))?;
    }
    Ok(revision)
}

/// Returns the snapshot's compact revision, or [`NEVER_COMPACTED`].
fn read_compact_revision(db: &Db, buckets: &[Bucket]) -> Result<Revision, SnapshotError> {
    let mut compact = NEVER_COMPACTED;
    let Some(bucket) = find_bucket(buckets, bucket::META) else {
        return Ok(compact);
    };
    let mut cursor = db.cursor(bucket)?;
    while let Some((key, value)) = cursor.next()? {
        if key == meta::SCHEDULED_COMPACT || key == meta::FINISHED_COMPACT {
            let revision = schema::parse_revision(&value).ok_or_else(|| {
                invalid_record(
                    bucket::META,
                    format!("the value of {key:?} is not a revision"),
                )
            })?;
            compact = compact.max(revision);
        }
    }
    Ok(compact)
}

/// Reads users and roles from etcd's auth buckets, or else from the bucket that older Kontiki
/// versions used.
fn read_auth(db: &Db, buckets: &[Bucket]) -> Result<Option<AuthData>, SnapshotError> {
    if let Some(auth) = AuthData::read(db, buckets)? {
        return Ok(Some(auth));
    }
    let Some(bucket) = find_bucket(buckets, bucket::KONTIKI) else {
        return Ok(None);
    };
    let mut view = MemView::new();
    let mut batch = Batch::default();
    let mut cursor = db.cursor(bucket)?;
    while let Some((tagged, value)) = cursor.next()? {
        if tagged.first() != Some(&(Space::Auth as u8)) {
            return Err(invalid_record(
                bucket::KONTIKI,
                format!(
                    "{tagged:?} was written by a newer Kontiki version: restore with that version"
                ),
            ));
        }
        batch.put(Space::Auth, tagged.slice(1..), value);
    }
    view.commit(batch);
    Ok(Some(AuthData::from_view(&view)?))
}

impl From<StartError> for SnapshotError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Engine(error) => Self::Engine(error),
            StartError::Log(error) => Self::Log(error),
            other => Self::Refused(other.to_string()),
        }
    }
}
