//! The live keys of a snapshot, in memory, for a restore that converts their values.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_mvcc::keys::RevisionStamp;
use kontiki_proto::etcd::mvccpb::KeyValue;
use prost::Message as _;

use super::SnapshotError;
use super::file::SnapshotFile;
use super::schema::{self, bucket};

/// The latest version of a key.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The write in the snapshot that this value stands for. `None` for a key that is added.
    pub stamp: Option<RevisionStamp>,
    pub value: Bytes,
}

/// Entries by key.
pub type Entries = BTreeMap<Bytes, Entry>;

/// Reads the latest version of every key that is not deleted.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn read(file: &SnapshotFile) -> Result<Entries, SnapshotError> {
    let invalid = |reason: String| SnapshotError::Record {
        bucket: bucket::KEY,
        reason,
    };
    let db = file.open_db()?;
    let mut entries = Entries::new();
    for bucket in db
        .buckets()?
        .iter()
        .filter(|bucket| bucket.name == bucket::KEY)
    {
        let mut cursor = db.cursor(bucket)?;
        while let Some((revision, record)) = cursor.next()? {
            let (stamp, deleted) = schema::parse_revision_key(&revision)
                .ok_or_else(|| invalid(format!("{revision:?} is not a valid revision key")))?;
            // Decode from a slice, which copies: an entry must not keep its whole page in memory.
            let kv = KeyValue::decode(&record[..]).map_err(|error| invalid(error.to_string()))?;
            if deleted || kv.key.is_empty() {
                entries.remove(&kv.key);
            } else {
                let entry = Entry {
                    stamp: Some(stamp),
                    value: kv.value,
                };
                entries.insert(kv.key, entry);
            }
        }
    }
    Ok(entries)
}
