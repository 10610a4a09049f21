//! etcd's bbolt schema at storage version 3.5, which etcd 3.4 to 3.6 can all open. BE means
//! big-endian.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | BE(main) `_` BE(sub), followed by `t` for a tombstone | `mvccpb.KeyValue` |
//! | `lease` | BE(id) | `leasepb.Lease` |
//! | `meta` | `consistent_index`, `term`, `confState`, `scheduledCompactRev`, … | see [`export`](super::export) |
//! | `members` | member ID in hexadecimal | JSON |
//! | `auth`, `authUsers`, `authRoles` | | see [`auth_buckets`](super::auth_buckets) |
//! | `alarm`, `cluster`, `members_removed` | | |
//! | `kontiki` | key space byte, key | users and roles in files from older Kontiki versions; read, but no longer written |
//!
//! Source: etcd, `server/storage/schema` and `server/storage/mvcc/revision.go`.

use bytes::{BufMut as _, Bytes};
use kontiki_base::ids::Revision;
use kontiki_mvcc::keys::RevisionStamp;
use prost::Message;

use super::SnapshotError;

/// The storage version of the files that Kontiki writes, which states the minimum etcd version
/// needed to read them.
pub const STORAGE_VERSION: &str = "3.5.0";

/// Bucket names.
pub mod bucket {
    /// Versions of keys, by revision.
    pub const KEY: &str = "key";
    pub const LEASE: &str = "lease";
    /// Store metadata.
    pub const META: &str = "meta";
    /// Members of the cluster.
    pub const MEMBERS: &str = "members";
    /// Whether auth is enabled, and the auth revision.
    pub const AUTH: &str = "auth";
    pub const AUTH_ROLES: &str = "authRoles";
    pub const AUTH_USERS: &str = "authUsers";
    /// Kontiki's own auth records, in files written before it stored users in etcd's buckets.
    pub const KONTIKI: &str = "kontiki";
}

/// Keys of the `meta` bucket.
pub mod meta {
    /// The index of the last applied Raft entry, 8 bytes.
    pub const CONSISTENT_INDEX: &str = "consistent_index";
    /// The term of the last applied Raft entry, 8 bytes.
    pub const TERM: &str = "term";
    /// Marks a server's scheduled snapshot. etcd ignores it.
    pub const BACKUP_LABEL: &str = "kontikiBackup";
    /// The voters, JSON.
    pub const CONF_STATE: &str = "confState";
    /// The revision of the latest compaction that was scheduled.
    pub const SCHEDULED_COMPACT: &str = "scheduledCompactRev";
    /// The revision of the latest compaction that finished.
    pub const FINISHED_COMPACT: &str = "finishedCompactRev";
    /// The storage version. Written by etcd 3.6 and later.
    pub const STORAGE_VERSION: &str = "storageVersion";
}

const REVISION_KEY_BYTES: usize = 17;
const TOMBSTONE: u8 = b't';

/// etcd's `leasepb.Lease`.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining TTL in seconds at the last checkpoint.
    #[prost(int64, tag = "3")]
    pub remaining: i64,
}

/// Encodes a main and sub revision as a key of the `key` bucket.
pub fn encode_revision_key(stamp: RevisionStamp, deleted: bool) -> Bytes {
    let mut out = Vec::with_capacity(REVISION_KEY_BYTES + 1);
    out.put_i64(stamp.main.get());
    out.put_u8(b'_');
    out.put_i64(stamp.sub.into());
    if deleted {
        out.put_u8(TOMBSTONE);
    }
    out.into()
}

/// Parses a key of the `key` bucket into its revision and its tombstone flag. Returns `None` if it
/// is malformed.
pub fn parse_revision_key(key: &[u8]) -> Option<(RevisionStamp, bool)> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let (separator, rest) = rest.split_first()?;
    let (sub, rest) = rest.split_first_chunk::<8>()?;
    let deleted = match rest {
        [] => false,
        [TOMBSTONE] => true,
        _ => return None,
    };
    let main = i64::from_be_bytes(*main);
    let sub = u32::try_from(i64::from_be_bytes(*sub)).ok()?;
    (*separator == b'_' && main >= 0).then_some((
        RevisionStamp {
            main: Revision::new(main),
            sub,
        },
        deleted,
    ))
}

/// Parses a revision stored as a value of the `meta` bucket.
pub fn parse_revision(value: &[u8]) -> Option<Revision> {
    parse_revision_key(value).map(|(stamp, _)| stamp.main)
}

/// Like [`parse_revision`], but a malformed key is an error.
pub(super) fn revision_of(key: &[u8]) -> Result<Revision, SnapshotError> {
    parse_revision(key).ok_or_else(|| SnapshotError::Record {
        bucket: bucket::KEY,
        reason: format!("{key:?} is not a valid revision key"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_keys_match_etcd_encoding() {
        let stamp = RevisionStamp {
            main: Revision::new(0x0102),
            sub: 3,
        };
        assert_eq!(
            &encode_revision_key(stamp, false)[..],
            b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03"
        );
        for deleted in [false, true] {
            assert_eq!(
                parse_revision_key(&encode_revision_key(stamp, deleted)),
                Some((stamp, deleted))
            );
        }
        for bad in [
            &b""[..],
            b"12345678_1234567",
            b"\0\0\0\0\0\0\x01\x02-\0\0\0\0\0\0\0\x03",
            b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03x",
        ] {
            assert_eq!(parse_revision_key(bad), None);
        }
        assert_eq!(
            parse_revision_key(b"\xff\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03"),
            None,
            "negative"
        );
    }
}
