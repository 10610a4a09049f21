//! Proves that the newest backup restores: reads everything that a restore of the latest state
//! would read, and compares the resulting keys with the store's at the same revision.
//!
//! Nothing is written to disk, reads are paced, and memory use is one hash per key.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Consistency, KvError, RangeReq};
use kontiki_machinery::hash::{Fnv64, fnv64};
use kontiki_proto::etcd::mvccpb::KeyValue;
use prost::Message as _;

use super::source::{Chain, Source, list_sources, newest};
use crate::service::Service;
use crate::snapshot::auth_buckets::AuthData;
use crate::snapshot::bbolt::{Db, ReadAt};
use crate::snapshot::catalog::Catalog;
use crate::snapshot::file::SnapshotFile;
use crate::snapshot::location::{on_thread, thread};
use crate::snapshot::schema::{self, bucket};
use crate::snapshot::{SnapshotError, within};

/// How fast the backup and the store are read.
const BYTES_PER_SECOND: u64 = 8 << 20;
const BLOCK_BYTES: u64 = 1 << 20;
const KEYS_PER_PAGE: usize = 32;
/// For the listing of all logs, and for the download of one segment.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub(in crate::snapshot) enum VerifyError {
    /// The store could not be read, which says nothing about the backup.
    #[error("cannot read the store: {0}")]
    Store(KvError),
    #[error(transparent)]
    Listing(SnapshotError),
    #[error("{name} or its change log is unusable: {cause}")]
    Unusable { name: String, cause: SnapshotError },
    #[error("at revision {revision}, {name} with its change log differs from this server's data")]
    Differs { name: String, revision: Revision },
}

/// Verifies the newest backup of the cluster that the snapshot `anchor` belongs to.
pub(in crate::snapshot) async fn verify_newest(
    store: &Service,
    catalog: &Catalog,
    anchor: &str,
) -> Result<(), VerifyError> {
    let sources = within(&*store.env, TIMEOUT, list_sources(catalog, Some(anchor))).await;
    let sources = sources.map_err(VerifyError::Listing)?;
    let gone = || VerifyError::Listing(SnapshotError::Refused(format!("{anchor} was deleted")));
    let source = newest(&sources).ok_or_else(gone)?;
    let name = source.log.snapshot.clone();
    let revision = source.end();
    // The store comes first, before compaction removes the revision.
    let expected = match store_digest(store, revision).await {
        Ok(digest) => Some(digest),
        // Without a change log, the newest backup can be older than the store's history.
        Err(KvError::Compacted { .. }) => None,
        Err(error) => return Err(VerifyError::Store(error)),
    };
    match backup_digest(store, catalog, source).await {
        Err(cause) => Err(VerifyError::Unusable { name, cause }),
        Ok(digest) if expected.is_none_or(|expected| expected == digest) => Ok(()),
        Ok(_) => Err(VerifyError::Differs { name, revision }),
    }
}

fn time_for(bytes: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000) / BYTES_PER_SECOND)
}

fn version_hash(key: &[u8], value: &[u8], numbers: [i64; 3]) -> u64 {
    let hash = Fnv64::new()
        .chain(key)
        .chain(crc32c::crc32c(value).to_le_bytes());
    let hash = numbers
        .iter()
        .fold(hash, |hash, n| hash.chain(n.to_le_bytes()));
    hash.finish()
}

/// Returns the sum of the [`version_hash`]es of all keys at a revision.
async fn store_digest(store: &Service, at: Revision) -> Result<u64, KvError> {
    store.reader.read_barrier().await?;
    let mut range = KeyRange::prefix("");
    let mut digest = 0_u64;
    loop {
        let request = RangeReq {
            at,
            limit: KEYS_PER_PAGE,
            consistency: Consistency::Serializable,
            ..RangeReq::new(range.clone())
        };
        let page = store.range_page(request).await?;
        let mut bytes = 0;
        for kv in &page.kvs {
            let numbers = [kv.create_revision.get(), kv.mod_revision.get(), kv.version];
            digest = digest.wrapping_add(version_hash(&kv.key, &kv.value, numbers));
            bytes += (kv.key.len() + kv.value.len()) as u64;
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            return Ok(digest);
        };
        range.start = [&last.key[..], &[0]].concat().into();
        store.env.sleep(time_for(bytes)).await;
    }
}

/// The [`version_hash`] of each live key, by the hash of the key.
#[derive(Default)]
struct LiveKeys {
    hashes: HashMap<u64, u64>,
    revision: Revision,
}

impl LiveKeys {
    /// Applies a record of the `key` bucket, unless its revision is at most `applied`.
    fn apply(&mut self, key: &[u8], record: &[u8], applied: Revision) -> Result<(), SnapshotError> {
        let parsed = schema::parse_revision_key(key).zip(KeyValue::decode(record).ok());
        let ((stamp, is_deletion), kv) = parsed.ok_or_else(|| SnapshotError::Record {
            bucket: bucket::KEY,
            reason: format!("cannot decode the record {key:?}"),
        })?;
        if stamp.main <= applied {
            return Ok(());
        }
        self.revision = stamp.main;
        if is_deletion || kv.key.is_empty() {
            self.hashes.remove(&fnv64(&kv.key));
        } else {
            let numbers = [kv.create_revision, stamp.main.get(), kv.version];
            let hash = version_hash(&kv.key, &kv.value, numbers);
            self.hashes.insert(fnv64(&kv.key), hash);
        }
        Ok(())
    }
}

/// Like [`store_digest`], for the end of a source.
async fn backup_digest(
    store: &Service,
    catalog: &Catalog,
    source: &Source,
) -> Result<u64, SnapshotError> {
    let log = &source.log;
    let running = Arc::new(());
    let is_running = Arc::downgrade(&running);
    let snapshot = catalog.dir.join(&log.snapshot);
    let read = snapshot.inspect(BLOCK_BYTES, |file, inner| {
        let paced = PacedReader {
            inner,
            unpaced_bytes: AtomicU64::new(0),
            is_running,
        };
        read_snapshot(&file, paced)
    });
    let missing = || SnapshotError::Refused("the snapshot does not exist".into());
    let mut keys = read.await?.ok_or_else(missing)?;
    let mut chain = Chain::new(source.revision.max(keys.revision));
    for name in source.segments_to_end().iter().copied() {
        let applied = chain.revision;
        if !chain.accept(name) {
            continue;
        }
        let file = within(&*store.env, TIMEOUT, log.download(name)).await?;
        let log = log.clone();
        let apply = move |_: &_| {
            let mut bytes = file.len();
            for change in log.decode(name, &file)?.changes {
                bytes += change.record.len();
                keys.apply(&change.revision_key, &change.record, applied)?;
            }
            Ok((keys, bytes as u64))
        };
        let (updated, bytes) = on_thread(name.to_string().as_ref(), apply).await?;
        keys = updated;
        store.env.sleep(time_for(bytes)).await;
    }
    chain.finish(log)?;
    Ok(keys.hashes.into_values().fold(0, u64::wrapping_add))
}

fn read_snapshot(file: &SnapshotFile, reader: PacedReader) -> Result<LiveKeys, SnapshotError> {
    file.verify_hash_of(&reader, &|_| ())?;
    let db = Db::from_reader(Box::new(reader), file.db_bytes)?;
    let buckets = db.buckets()?;
    AuthData::read(&db, &buckets)?;
    let mut keys = LiveKeys::default();
    for source in &buckets {
        let mut cursor = db.cursor(source)?;
        while let Some((key, record)) = cursor.next()? {
            if source.name == bucket::KEY {
                keys.apply(&key, &record, Revision::ZERO)?;
            }
        }
    }
    Ok(keys)
}

/// Reads at [`BYTES_PER_SECOND`], and fails once the verification has been canceled.
struct PacedReader {
    inner: Box<dyn ReadAt>,
    unpaced_bytes: AtomicU64,
    is_running: Weak<()>,
}

impl ReadAt for PacedReader {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let bytes = buffer.len() as u64;
        let is_pause_due = self.unpaced_bytes.fetch_add(bytes, Ordering::Relaxed) >= BLOCK_BYTES;
        if is_pause_due && !thread::is_simulated() {
            std::thread::sleep(time_for(self.unpaced_bytes.swap(0, Ordering::Relaxed)));
        }
        if self.is_running.strong_count() == 0 {
            return Err(io::Error::other("the verification was canceled"));
        }
        self.inner.read_at(buffer, offset)
    }
}
