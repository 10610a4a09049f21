//! The on-disk layout of the records in each keyspace ([`Space`]). Any change here changes the
//! storage format.
//!
//! | keyspace | key | value |
//! |---|---|---|
//! | `Kv` | escaped user key, `00 01`, BE(!main), BE(!sub) | kind, create revision, version, lease, value (a tombstone has only the kind) |
//! | `Rev` | BE(main), BE(sub) | kind, user key |
//! | `Meta` | user key | create revision, mod main, mod sub, version, lease |
//! | `Lease` | `01`, ID | granted TTL in seconds, log index of the grant |
//! | `Lease` | `02`, ID, user key | empty; marks the key as attached to the lease |
//! | `Member` | `01`, ID | empty; marks the member as removed |
//! | `Sys` | name | see the `SYS_*` constants |
//!
//! BE means big-endian. `main` is the revision (8 bytes), and `sub` numbers the changes within it
//! (4 bytes).
//!
//! Escaping replaces each zero byte with `00 FF`. Together with the terminator `00 01`, this
//! preserves key order and ensures that no encoded key is a prefix of another. Complementing the
//! revision puts the newest version of a key first, so a read at a given revision takes one seek.

use std::ops::Bound;

use bytes::{BufMut, Bytes};
use kontiki_base::ids::{LeaseId, LogIndex, MemberId, Revision};
use kontiki_base::key::{KeyRange, RangeEnd};

use super::view::{Space, ViewError};

/// The key in `Sys` of the store's revision (8 bytes). Absent in an empty store.
pub const SYS_REVISION: &[u8] = b"revision";
/// The key in `Sys` of the compact revision (8 bytes). Absent before the first compaction.
pub const SYS_COMPACT: &[u8] = b"compact";
/// The key in `Sys` of the sweep cursor: the [`RevisionStamp`] at which physical removal resumes,
/// and the compact revision that it applies to. Can differ between members.
pub const SYS_SWEEP: &[u8] = b"sweep";

/// The encoded length of a revision, which is the first part of a [`RevisionStamp`].
pub const REVISION_LEN: usize = 8;
/// The encoded length of a [`RevisionStamp`].
pub const STAMP_LEN: usize = REVISION_LEN + 4;
/// The length of a record in `Meta`.
pub const META_LEN: usize = 36;
/// The number of bytes before the value in a `Kv` record.
pub const VERSION_HEADER_LEN: usize = 25;

const KIND_PUT: u8 = 1;
const KIND_TOMBSTONE: u8 = 2;
const LEASE_TAG: u8 = 1;
const REMOVED_TAG: u8 = 1;
const ATTACH_TAG: u8 = 2;

/// Returns the key in `Member` that marks a member as removed.
pub fn removed_member_key(id: MemberId) -> [u8; 9] {
    let mut out = [REMOVED_TAG; 9];
    out[1..].copy_from_slice(&id.get().to_be_bytes());
    out
}

/// The position of a change in history: its revision and sub-revision (etcd's `main` and `sub`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionStamp {
    /// The revision.
    pub main: Revision,
    /// The index of the change within the revision, starting at 0.
    pub sub: u32,
}

impl RevisionStamp {
    /// Returns the stamp of the first change in a revision.
    pub const fn first(main: Revision) -> Self {
        Self { main, sub: 0 }
    }

    /// Encodes the stamp as a key in `Rev`.
    pub fn encode(self) -> [u8; STAMP_LEN] {
        let mut out = [0; STAMP_LEN];
        out[..REVISION_LEN].copy_from_slice(&self.main.get().to_be_bytes());
        out[REVISION_LEN..].copy_from_slice(&self.sub.to_be_bytes());
        out
    }

    /// Decodes a stamp. `space` is used only in the error.
    pub fn decode(space: Space, bytes: &[u8]) -> Result<Self, ViewError> {
        let (main, sub) = bytes
            .split_at_checked(REVISION_LEN)
            .ok_or_else(|| malformed(space, "revision stamp"))?;
        Ok(Self {
            main: Revision(decode_i64(space, main)?),
            sub: u32::from_be_bytes(
                sub.try_into()
                    .map_err(|_| malformed(space, "revision stamp"))?,
            ),
        })
    }

    fn put_complement(self, out: &mut Vec<u8>) {
        out.put_i64(!self.main.get());
        out.put_u32(!self.sub);
    }
}

/// The metadata of a live key's latest version, as stored in the `Meta` keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyMeta {
    /// The revision at which the key was most recently created.
    pub create_revision: Revision,
    /// The position of the last write.
    pub modified: RevisionStamp,
    /// The number of writes since the key was created.
    pub version: i64,
    /// The lease that the key is attached to, or zero.
    pub lease: LeaseId,
}

impl KeyMeta {
    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64(self.create_revision.get());
        out.put_slice(&self.modified.encode());
        out.put_i64(self.version);
        out.put_i64(self.lease.get());
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ViewError> {
        let space = Space::Meta;
        if bytes.len() != META_LEN {
            return Err(malformed(space, "record length"));
        }
        Ok(Self {
            create_revision: Revision(decode_i64(space, &bytes[..8])?),
            modified: RevisionStamp::decode(space, &bytes[8..20])?,
            version: decode_i64(space, &bytes[20..28])?,
            lease: LeaseId(decode_i64(space, &bytes[28..])?),
        })
    }
}

/// One version of a key, as stored in the `Kv` keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyVersion {
    /// The key was written.
    Put {
        /// The revision at which the key was most recently created.
        create_revision: Revision,
        /// The number of writes since the key was created.
        version: i64,
        /// The lease, or zero.
        lease: LeaseId,
        value: Bytes,
    },
    /// The key was deleted.
    Tombstone,
}

impl KeyVersion {
    /// Decodes a record. The value shares memory with `bytes`.
    pub fn decode(bytes: &Bytes) -> Result<Self, ViewError> {
        let space = Space::Kv;
        match bytes.first() {
            Some(&KIND_TOMBSTONE) if bytes.len() == 1 => Ok(Self::Tombstone),
            Some(&KIND_PUT) if bytes.len() >= VERSION_HEADER_LEN => Ok(Self::Put {
                create_revision: Revision(decode_i64(space, &bytes[1..9])?),
                version: decode_i64(space, &bytes[9..17])?,
                lease: LeaseId(decode_i64(space, &bytes[17..25])?),
                value: bytes.slice(VERSION_HEADER_LEN..),
            }),
            _ => Err(malformed(space, "record kind or length")),
        }
    }

    /// Returns whether an encoded record is a tombstone, without decoding the rest of it.
    pub fn is_tombstone(bytes: &[u8]) -> bool {
        bytes.first() == Some(&KIND_TOMBSTONE)
    }
}

/// The three records that a put writes, sliced from one allocation.
pub struct PutRecords {
    /// Key in `Kv`.
    pub kv_key: Bytes,
    /// Record in `Kv`.
    pub kv: Bytes,
    /// Key in `Rev`.
    pub rev_key: Bytes,
    /// Record in `Rev`.
    pub rev: Bytes,
    /// Record in `Meta`.
    pub meta: Bytes,
}

/// Encodes a write of `key`.
pub fn put_records(key: &[u8], meta: &KeyMeta, value: &[u8]) -> PutRecords {
    let kv_key_len = version_key_len(key);
    let mut out = Vec::with_capacity(
        kv_key_len + VERSION_HEADER_LEN + value.len() + STAMP_LEN + 1 + key.len() + META_LEN,
    );
    put_version_key(key, meta.modified, &mut out);
    out.put_u8(KIND_PUT);
    out.put_i64(meta.create_revision.get());
    out.put_i64(meta.version);
    out.put_i64(meta.lease.get());
    out.put_slice(value);
    let kv_end = out.len();
    out.put_slice(&meta.modified.encode());
    let rev_key_end = out.len();
    out.put_u8(KIND_PUT);
    out.put_slice(key);
    let rev_end = out.len();
    meta.encode(&mut out);
    let buffer = Bytes::from(out);
    PutRecords {
        kv_key: buffer.slice(..kv_key_len),
        kv: buffer.slice(kv_key_len..kv_end),
        rev_key: buffer.slice(kv_end..rev_key_end),
        rev: buffer.slice(rev_key_end..rev_end),
        meta: buffer.slice(rev_end..),
    }
}

/// The records that a delete writes.
pub struct TombstoneRecords {
    /// Key in `Kv`.
    pub kv_key: Bytes,
    /// Record in `Kv`.
    pub kv: Bytes,
    /// Key in `Rev`.
    pub rev_key: Bytes,
    /// Record in `Rev`.
    pub rev: Bytes,
}

/// Encodes a deletion of `key`.
pub fn tombstone_records(key: &[u8], stamp: RevisionStamp) -> TombstoneRecords {
    let kv_key_len = version_key_len(key);
    let mut out = Vec::with_capacity(kv_key_len + STAMP_LEN + 1 + key.len());
    put_version_key(key, stamp, &mut out);
    out.put_slice(&stamp.encode());
    let rev_key_end = out.len();
    out.put_u8(KIND_TOMBSTONE);
    out.put_slice(key);
    let buffer = Bytes::from(out);
    TombstoneRecords {
        kv_key: buffer.slice(..kv_key_len),
        kv: Bytes::from_static(&[KIND_TOMBSTONE]),
        rev_key: buffer.slice(kv_key_len..rev_key_end),
        rev: buffer.slice(rev_key_end..),
    }
}

/// Decodes a record in `Rev`. Returns whether the change was a deletion, and the changed key.
pub fn decode_rev(bytes: &Bytes) -> Result<(bool, Bytes), ViewError> {
    match bytes.first() {
        Some(&KIND_PUT) => Ok((false, bytes.slice(1..))),
        Some(&KIND_TOMBSTONE) => Ok((true, bytes.slice(1..))),
        _ => Err(malformed(Space::Rev, "record kind")),
    }
}

/// Returns the key in `Kv` of one version of a user key.
pub fn version_key(key: &[u8], stamp: RevisionStamp) -> Vec<u8> {
    let mut out = Vec::with_capacity(version_key_len(key));
    put_version_key(key, stamp, &mut out);
    out
}

/// Returns the prefix in `Kv` that all versions of this user key share and that no other key has.
pub fn versions_prefix(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(version_key_len(key));
    escape(key, &mut out);
    out.put_slice(&[0, 1]);
    out
}

/// Returns the position in `Kv` to seek to for the newest version at or before `revision` of the
/// key with this [`versions_prefix`].
pub fn seek_key_at(prefix: &[u8], revision: Revision) -> Vec<u8> {
    let mut out = Vec::with_capacity(prefix.len() + STAMP_LEN);
    out.put_slice(prefix);
    RevisionStamp {
        main: revision,
        sub: u32::MAX,
    }
    .put_complement(&mut out);
    out
}

/// Returns the first position in `Kv` after all versions of the key with this [`versions_prefix`].
pub fn after_versions(mut prefix: Vec<u8>) -> Vec<u8> {
    let last = prefix
        .last_mut()
        .expect("a version prefix ends with its terminator");
    *last += 1;
    prefix
}

/// Strips the stamp from a key in `Kv`, leaving the prefix that all versions share. Returns `None`
/// if the key is too short.
pub fn without_stamp(version_key: &[u8]) -> Option<&[u8]> {
    version_key
        .len()
        .checked_sub(STAMP_LEN)
        .map(|end| &version_key[..end])
}

/// Returns whether the range between two positions in `Kv` can contain versions of only one user
/// key.
pub fn is_within_one_key(from: &[u8], to: &[u8]) -> bool {
    let ends_in_same_key =
        |prefix: &[u8]| without_stamp(to) == Some(prefix) || to == after_versions(prefix.to_vec());
    without_stamp(from).is_some_and(|prefix| prefix.ends_with(&[0, 1]) && ends_in_same_key(prefix))
}

/// Splits a key in `Kv` into its [`versions_prefix`] and its stamp.
pub fn split_version_key(bytes: &[u8]) -> Result<(&[u8], RevisionStamp), ViewError> {
    let stamp_offset = bytes
        .len()
        .checked_sub(STAMP_LEN)
        .ok_or_else(|| malformed(Space::Kv, "key length"))?;
    let (prefix, stamp) = bytes.split_at(stamp_offset);
    if !prefix.ends_with(&[0, 1]) {
        return Err(malformed(Space::Kv, "key terminator"));
    }
    let stamp = RevisionStamp::decode(Space::Kv, stamp)?;
    Ok((
        prefix,
        RevisionStamp {
            main: Revision(!stamp.main.get()),
            sub: !stamp.sub,
        },
    ))
}

/// Extracts the user key from a key in `Kv`. The result shares memory with `bytes` unless the key
/// contains an escaped zero byte.
pub fn user_key(bytes: &Bytes) -> Result<Bytes, ViewError> {
    let end = split_version_key(bytes)?.0.len() - 2;
    let escaped = &bytes[..end];
    if !escaped.contains(&0) {
        return Ok(bytes.slice(..end));
    }
    let mut out = Vec::with_capacity(end);
    let mut rest = escaped.iter();
    while let Some(byte) = rest.next() {
        if *byte == 0 && rest.next() != Some(&0xff) {
            return Err(malformed(Space::Kv, "key escape"));
        }
        out.push(*byte);
    }
    Ok(out.into())
}

/// The lower and upper bound of a scan.
pub type Bounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns the bounds in `Kv` of all versions of the keys in a range.
pub fn kv_bounds(range: &KeyRange) -> Bounds {
    let from = versions_prefix(&range.start);
    let to = match &range.end {
        RangeEnd::Single => Bound::Excluded(after_versions(from.clone())),
        RangeEnd::Before(end) => Bound::Excluded(versions_prefix(end)),
        RangeEnd::Unbounded => Bound::Unbounded,
    };
    (Bound::Included(from), to)
}

/// Returns the bounds in `Meta` of the keys in a range.
pub fn meta_bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let to = match &range.end {
        RangeEnd::Single => Bound::Included(range.start.as_ref()),
        RangeEnd::Before(end) => Bound::Excluded(end.as_ref()),
        RangeEnd::Unbounded => Bound::Unbounded,
    };
    (Bound::Included(range.start.as_ref()), to)
}

/// Returns the key of a lease's record in `Lease`.
pub fn lease_key(id: LeaseId) -> [u8; 9] {
    let mut out = [LEASE_TAG; 9];
    out[1..].copy_from_slice(&sortable_id(id).to_be_bytes());
    out
}

/// Decodes the lease ID from a key that [`lease_key`] produced.
pub fn decode_lease_key(bytes: &[u8]) -> Result<LeaseId, ViewError> {
    match bytes.split_first() {
        Some((&LEASE_TAG, id)) => Ok(LeaseId(decode_i64(Space::Lease, id)? ^ i64::MIN)),
        _ => Err(malformed(Space::Lease, "key tag")),
    }
}

/// The length of the TTL at the start of a lease record.
pub(crate) const TTL_LEN: usize = 8;

/// Encodes a lease record: the TTL in seconds and the index of the log entry that granted the
/// lease.
pub fn lease_record(ttl: i64, granted: LogIndex) -> [u8; 16] {
    let mut out = [0; 16];
    out[..TTL_LEN].copy_from_slice(&ttl.to_be_bytes());
    out[TTL_LEN..].copy_from_slice(&granted.get().to_be_bytes());
    out
}

/// Decodes a [`lease_record`]. Records written by earlier versions have no grant index, which is
/// then returned as zero.
pub fn decode_lease_record(bytes: &[u8]) -> Result<(i64, LogIndex), ViewError> {
    let (ttl, granted) = bytes
        .split_at_checked(TTL_LEN)
        .ok_or_else(|| malformed(Space::Lease, "record length"))?;
    let granted = if granted.is_empty() {
        0
    } else {
        decode_i64(Space::Lease, granted)?.cast_unsigned()
    };
    Ok((decode_i64(Space::Lease, ttl)?, LogIndex(granted)))
}

/// The bounds of all lease records in `Lease`.
pub const LEASE_BOUNDS: (Bound<&[u8]>, Bound<&[u8]>) = (
    Bound::Included(&[LEASE_TAG]),
    Bound::Excluded(&[ATTACH_TAG]),
);

/// The bounds of all attachment records in `Lease`.
pub const ATTACHMENT_BOUNDS: (Bound<&[u8]>, Bound<&[u8]>) = (
    Bound::Included(&[ATTACH_TAG]),
    Bound::Excluded(&[ATTACH_TAG + 1]),
);

/// The number of bytes before the user key in an attachment's key.
pub const ATTACH_PREFIX_LEN: usize = 9;

/// Returns the key in `Lease` that attaches `key` to a lease. With an empty `key`, returns the
/// position before all attachments of that lease.
pub fn attach_key(id: LeaseId, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(ATTACH_PREFIX_LEN + key.len());
    out.put_u8(ATTACH_TAG);
    out.put_u64(sortable_id(id));
    out.put_slice(key);
    out
}

/// Decodes the lease ID from a key that [`attach_key`] produced.
pub fn decode_attach_key(bytes: &[u8]) -> Result<LeaseId, ViewError> {
    match bytes.split_first() {
        Some((&ATTACH_TAG, rest)) if rest.len() >= ATTACH_PREFIX_LEN - 1 => Ok(LeaseId(
            decode_i64(Space::Lease, &rest[..ATTACH_PREFIX_LEN - 1])? ^ i64::MIN,
        )),
        _ => Err(malformed(Space::Lease, "lease attachment key")),
    }
}

/// Returns the bounds of a lease's attachments.
pub fn attach_bounds(id: LeaseId) -> Bounds {
    let to = match sortable_id(id).checked_add(1) {
        Some(next) => {
            let mut out = vec![ATTACH_TAG];
            out.put_u64(next);
            Bound::Excluded(out)
        }
        None => Bound::Excluded(vec![ATTACH_TAG + 1]),
    };
    (Bound::Included(attach_key(id, &[])), to)
}

/// Decodes an 8-byte big-endian integer from a record.
pub fn decode_i64(space: Space, bytes: &[u8]) -> Result<i64, ViewError> {
    bytes
        .try_into()
        .map(i64::from_be_bytes)
        .map_err(|_| malformed(space, "number"))
}

/// Returns the error for a record that this code cannot have written.
pub fn malformed(space: Space, item: &str) -> ViewError {
    ViewError {
        space,
        reason: format!("malformed {item}"),
    }
}

/// Flips the sign bit, so that unsigned order matches the signed order of lease IDs.
fn sortable_id(id: LeaseId) -> u64 {
    (id.get() ^ i64::MIN).cast_unsigned()
}

fn version_key_len(key: &[u8]) -> usize {
    key.len() + key.iter().filter(|b| **b == 0).count() + 2 + STAMP_LEN
}

fn put_version_key(key: &[u8], stamp: RevisionStamp, out: &mut Vec<u8>) {
    escape(key, out);
    out.put_slice(&[0, 1]);
    stamp.put_complement(out);
}

fn escape(key: &[u8], out: &mut Vec<u8>) {
    let mut rest = key;
    while let Some(zero) = rest.iter().position(|b| *b == 0) {
        out.put_slice(&rest[..=zero]);
        out.put_u8(0xff);
        rest = &rest[zero + 1..];
    }
    out.put_slice(rest);
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Generates keys from a small alphabet, so that shared prefixes and zero bytes are common.
    fn keys() -> impl Strategy<Value = Vec<u8>> {
        vec(
            prop_oneof![Just(0), Just(1), Just(b'a'), Just(0xfe), Just(0xff)],
            0..6,
        )
    }

    fn stamps() -> impl Strategy<Value = RevisionStamp> {
        (0..4_i64, 0..3_u32).prop_map(|(main, sub)| RevisionStamp {
            main: Revision([1, 2, 300, i64::MAX][main as usize]),
            sub,
        })
    }

    proptest! {
        #[test]
        fn versions_sort_by_key_then_newest_first(
            a in keys(),
            b in keys(),
            s in stamps(),
            t in stamps()
        ) {
            let order = a.cmp(&b).then(t.cmp(&s));
            prop_assert_eq!(version_key(&a, s).cmp(&version_key(&b, t)), order);
            prop_assert_eq!(s.encode().cmp(&t.encode()), s.cmp(&t));
        }

        #[test]
        fn version_keys_round_trip(key in keys(), at in stamps()) {
            let bytes = Bytes::from(version_key(&key, at));
            prop_assert_eq!(bytes.len(), version_key_len(&key));
            let (prefix, stamp) = split_version_key(&bytes).unwrap();
            prop_assert_eq!((prefix, stamp), (&versions_prefix(&key)[..], at));
            prop_assert_eq!(user_key(&bytes).unwrap(), key);
        }

        #[test]
        fn bounds_enclose_exactly_the_versions_of_the_range(
            start in keys(),
            end in keys(),
            key in keys(),
            at in stamps(),
            kind in 0..3
        ) {
            let end = match kind {
                0 => RangeEnd::Single,
                1 => RangeEnd::Before(end.into()),
                _ => RangeEnd::Unbounded,
            };
            let range = KeyRange {
                start: start.into(),
                end,
            };
            let (from, to) = kv_bounds(&range);
            let within = std::ops::RangeBounds::contains(&(from, to), &version_key(&key, at));
            prop_assert_eq!(within, range.contains(&key));
        }

        #[test]
        fn records_round_trip(
            key in keys(),
            value in keys(),
            at in stamps(),
            create in any::<i64>(),
            version in any::<i64>(),
            lease in any::<i64>()
        ) {
            let meta = KeyMeta {
                create_revision: Revision(create),
                modified: at,
                version,
                lease: LeaseId(lease),
            };
            let records = put_records(&key, &meta, &value);
            prop_assert_eq!(KeyMeta::decode(&records.meta).unwrap(), meta);
            prop_assert_eq!(&records.kv_key, &version_key(&key, at));
            let expected = KeyVersion::Put {
                create_revision: meta.create_revision,
                version,
                lease: meta.lease,
                value: value.into(),
            };
            prop_assert_eq!(KeyVersion::decode(&records.kv).unwrap(), expected);
            prop_assert!(!KeyVersion::is_tombstone(&records.kv));
            prop_assert_eq!(
                RevisionStamp::decode(Space::Rev, &records.rev_key).unwrap(),
                at
            );
            prop_assert_eq!(
                decode_rev(&records.rev).unwrap(),
                (false, Bytes::from(key.clone()))
            );
            let records = tombstone_records(&key, at);
            prop_assert_eq!(&records.kv_key, &version_key(&key, at));
            prop_assert_eq!(
                KeyVersion::decode(&records.kv).unwrap(),
                KeyVersion::Tombstone
            );
            prop_assert_eq!(decode_rev(&records.rev).unwrap(), (true, Bytes::from(key)));
        }

        #[test]
        fn lease_keys_sort_by_id(a in any::<i64>(), b in any::<i64>(), key in keys()) {
            let a = LeaseId(a);
            let b = LeaseId(b);
            prop_assert_eq!(lease_key(a).cmp(&lease_key(b)), a.cmp(&b));
            prop_assert_eq!(decode_lease_key(&lease_key(a)).unwrap(), a);
            let granted = LogIndex(b.get().cast_unsigned());
            prop_assert_eq!(
                decode_lease_record(&lease_record(a.get(), granted)).unwrap(),
                (a.get(), granted)
            );
            let within = std::ops::RangeBounds::contains(&attach_bounds(a), &attach_key(b, &key));
            prop_assert_eq!(within, a == b);
        }

        #[test]
        fn malformed_records_are_errors(bytes in vec(any::<u8>(), 0..40)) {
            let bytes = Bytes::from(bytes);
            let _ = (
                KeyVersion::decode(&bytes),
                user_key(&bytes),
                decode_rev(&bytes),
                decode_lease_key(&bytes),
            );
            prop_assert!(KeyMeta::decode(&bytes).is_err() || bytes.len() == META_LEN);
            prop_assert!(decode_lease_record(&bytes).is_err() || [8, 16].contains(&bytes.len()));
            prop_assert!(
                RevisionStamp::decode(Space::Rev, &bytes).is_err() || bytes.len() == STAMP_LEN
            );
        }
    }

    /// Pins the on-disk format. Assertions may be added, but existing ones must never change.
    #[test]
    fn on_disk_format_is_stable() {
        let stamp = RevisionStamp {
            main: Revision(0x0102),
            sub: 3,
        };
        let meta = KeyMeta {
            create_revision: Revision(7),
            modified: stamp,
            version: 9,
            lease: LeaseId(-2),
        };
        let put = put_records(b"k\0", &meta, b"v");
        let hex = |bytes: &[u8]| hex::encode(bytes);
        assert_eq!(hex(&put.kv_key), "6b00ff0001fffffffffffffefdfffffffc");
        assert_eq!(
            hex(&put.kv),
            "0100000000000000070000000000000009fffffffffffffffe76"
        );
        assert_eq!(hex(&put.rev_key), "000000000000010200000003");
        assert_eq!(hex(&put.rev), "016b00");
        assert_eq!(
            hex(&put.meta),
            "00000000000000070000000000000102000000030000000000000009fffffffffffffffe"
        );
        let tombstone = tombstone_records(b"k", stamp);
        assert_eq!(
            (hex(&tombstone.kv), hex(&tombstone.rev)),
            ("02".to_owned(), "026b".to_owned())
        );
        assert_eq!(hex(&lease_key(LeaseId(1))), "018000000000000001");
        assert_eq!(
            hex(&lease_record(60, LogIndex(0x0102))),
            "000000000000003c0000000000000102"
        );
        assert_eq!(
            decode_lease_record(&60_i64.to_be_bytes()),
            Ok((60, LogIndex(0))),
            "a record written by an earlier version has no grant index"
        );
        assert_eq!(hex(&attach_key(LeaseId(-1), b"k")), "027fffffffffffffff6b");
    }
}
