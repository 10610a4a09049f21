//! Hashes of the whole state, for detecting divergence between members.
//!
//! Members at the same applied position must have the same [`state_hash`]. Members with the same
//! compact revision must have the same [`hash_kv`] for a given revision. Both hashes cover only
//! readable data, and ignore compacted records that are [not yet removed](crate::compact). The
//! [`consistency`](mod@super::consistency) module checks a single state for internal consistency.

use std::ops::Bound;

use kontiki_base::ids::Revision;
use kontiki_machinery::splitmix;

use crate::compact::for_each_retained_version;
use crate::storage::state::ReadError;
use crate::storage::view::{Space, View, ViewError};
use crate::storage::{keys, state};

/// A 64-bit non-cryptographic hash of a sequence of byte strings. It detects accidental corruption,
/// not tampering.
///
/// Each 8-byte word is XORed in and mixed with a multiplication and a shift, both of which are
/// reversible. Lengths are hashed too, so string boundaries affect the result.
#[derive(Clone, Debug)]
pub struct Hash64(u64);

impl Default for Hash64 {
    fn default() -> Self {
        Self(0x243f_6a88_85a3_08d3)
    }
}

impl Hash64 {
    /// Adds a byte string.
    pub fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u64(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.write_u64(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            let mut last = [0; 8];
            last[..rest.len()].copy_from_slice(rest);
            self.write_u64(u64::from_le_bytes(last));
        }
    }

    /// Adds a number.
    pub fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(splitmix::GOLDEN_GAMMA);
        self.0 ^= self.0 >> 29;
    }

    /// Adds the unversioned state, which is the same on all members at the same log position: all
    /// records of these keyspaces, and the alarms.
    pub(crate) fn write_unversioned(
        &mut self,
        view: &dyn View,
        spaces: &[Space],
    ) -> Result<(), ViewError> {
        for space in spaces {
            self.write_u64(u64::from(*space as u8));
            for record in view.scan(*space, Bound::Unbounded, Bound::Unbounded, false) {
                let (key, value) = record?;
                // Hash only a lease's TTL. The grant index is missing on members that ran an
                // earlier version when the lease was granted.
                let hashed_len = if *space == Space::Lease {
                    value.len().min(keys::TTL_LEN)
                } else {
                    value.len()
                };
                self.write_bytes(&key);
                self.write_bytes(&value[..hashed_len]);
            }
        }
        self.write_bytes(
            &view
                .get(Space::Sys, crate::alarm::SYS_ALARMS)?
                .unwrap_or_default(),
        );
        Ok(())
    }

    /// Returns the hash. The SplitMix64 finalizer spreads the last words over all bits.
    pub fn finish(&self) -> u64 {
        splitmix::mix(self.0)
    }
}

/// Hashes everything that is readable: the current and compact revisions, keys with their retained
/// history, leases, users and alarms.
///
/// Membership and the other `Sys` records are excluded. They belong to Raft and can differ between
/// members temporarily.
pub fn state_hash(view: &dyn View) -> Result<u64, ViewError> {
    let mut hash = Hash64::default();
    let revisions = state::current_revisions(view)?;
    hash.write_u64(revisions.revision.get().cast_unsigned());
    hash.write_u64(revisions.compact.get().cast_unsigned());
    for_each_retained_version(view, revisions.compact, &mut |kv_key, _, record| {
        hash.write_bytes(kv_key);
        hash.write_bytes(record);
    })?;
    hash.write_unversioned(view, &[Space::Meta, Space::Lease, Space::Auth])?;
    Ok(hash.finish())
}

/// The result of [`hash_kv`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The hash function differs from etcd's, which is harmless because only members of one cluster
    /// are compared.
    pub hash: u32,
    /// The highest revision that the hash covers.
    pub revision: Revision,
    /// The compact revision. Hashes are comparable only if their compact revisions are equal.
    pub compact: Revision,
}

/// Implements etcd's `HashKV`: hashes the key versions that compaction retains, up to a revision (0
/// means the latest).
///
/// # Errors
/// Returns [`Compacted`](kontiki_base::KvError::Compacted) or
/// [`FutureRevision`](kontiki_base::KvError::FutureRevision).
pub fn hash_kv(view: &dyn View, at: Revision) -> Result<KvHash, ReadError> {
    let revisions = state::current_revisions(view)?;
    let revision = revisions.resolve(at)?;
    let mut hash = Hash64::default();
    for_each_retained_version(view, revisions.compact, &mut |kv_key, stamp, record| {
        if stamp.main <= revision {
            hash.write_bytes(kv_key);
            hash.write_bytes(record);
        }
    })?;
    let [a, b, c, d, e, f, g, h] = hash.finish().to_be_bytes();
    let hash = u32::from_be_bytes([a, b, c, d]) ^ u32::from_be_bytes([e, f, g, h]);
    Ok(KvHash {
        hash,
        revision,
        compact: revisions.compact,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kontiki_base::ids::{LeaseId, LogIndex, LogPos};
    use kontiki_base::kv::PutReq;

    use super::*;
    use crate::integrity::consistency::verify;
    use crate::{Batch, Command, MemView, apply};

    fn small_store() -> MemView {
        let mut batch = Batch::default();
        let lease = LeaseId(3);
        let put = |key: &'static str, lease| {
            Command::Put(PutReq {
                key: key.into(),
                value: "v".into(),
                lease,
                ..PutReq::default()
            })
        };
        for command in [
            Command::LeaseGrant { id: lease, ttl: 9 },
            put("a", lease),
            put("b", LeaseId::ZERO),
            put("b", LeaseId::ZERO),
        ] {
            assert!(
                apply(&MemView::new(), LogPos::default(), &command, &mut batch)
                    .unwrap()
                    .reply
                    .is_ok()
            );
        }
        let mut view = MemView::new();
        view.commit(batch);
        view
    }

    fn records(view: &MemView, space: Space) -> Vec<(Bytes, Bytes)> {
        view.scan(space, Bound::Unbounded, Bound::Unbounded, false)
            .collect::<Result<_, _>>()
            .unwrap()
    }

    /// Removing or modifying any single record must fail verification or change the state hash.
    #[test]
    fn missing_or_modified_record_is_detected() {
        let intact = small_store();
        verify(&intact).unwrap();
        for space in [Space::Kv, Space::Rev, Space::Meta, Space::Lease] {
            for (key, value) in records(&intact, space) {
                let mut batch = Batch::default();
                batch.delete(space, key.clone());
                let mut corrupted = intact.clone();
                corrupted.commit(batch);
                assert!(verify(&corrupted).is_err(), "{space:?} {key:?} is missing");
                assert!(space == Space::Rev || state_hash(&corrupted) != state_hash(&intact));
                if value.is_empty() {
                    continue;
                }
                let mut changed = value.to_vec();
                changed[if space == Space::Lease {
                    keys::TTL_LEN
                } else {
                    value.len()
                } - 1] ^= 1;
                let mut batch = Batch::default();
                batch.put(space, key.clone(), changed);
                let mut corrupted = intact.clone();
                corrupted.commit(batch);
                assert!(
                    space == Space::Rev || state_hash(&corrupted) != state_hash(&intact),
                    "{space:?} {key:?} differs"
                );
                // Values and TTLs are stored only once, so `verify` cannot cross-check them.
                assert!(
                    matches!(space, Space::Kv | Space::Lease) || verify(&corrupted).is_err(),
                    "{space:?} {key:?} differs"
                );
            }
        }
    }

    #[test]
    fn state_hash_ignores_lease_grant_index() {
        let hash_with_lease = |record: &[u8]| {
            let mut batch = Batch::default();
            batch.put(
                Space::Lease,
                keys::lease_key(LeaseId(3)).to_vec(),
                record.to_vec(),
            );
            let mut view = small_store();
            view.commit(batch);
            state_hash(&view).unwrap()
        };
        assert_eq!(
            hash_with_lease(&9_i64.to_be_bytes()),
            hash_with_lease(&keys::lease_record(9, LogIndex(5)))
        );
    }

    #[test]
    fn hash64_is_stable() {
        let hash = |parts: &[&[u8]]| {
            let mut hash = Hash64::default();
            parts.iter().for_each(|part| hash.write_bytes(part));
            hash.finish()
        };
        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
        assert_ne!(hash(&[b"a"]), hash(&[b"a\0"]));
        // The hash must never change, because members that run different versions compare it.
        assert_eq!(
            hash(&[b"", b"kontiki", b"twelve bytes"]),
            13_400_059_595_049_861_917
        );
    }
}
