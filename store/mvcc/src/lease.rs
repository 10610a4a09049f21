//! Lease records: their TTLs and their attached keys.
//!
//! The state machine has no clock. The leader keeps an in-memory timer for each lease, rebuilds the
//! timers from [`list`] when it is elected, and proposes to revoke the leases that expire.

use bytes::Bytes;
use kontiki_base::ids::{LeaseId, LogIndex};
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::KvError;
use kontiki_base::{check, mutant};

use crate::storage::state::ReadError;
use crate::storage::view::{Space, View, ViewError};
use crate::storage::write::Writer;
use crate::storage::{keys, state};

/// A lease that has been granted and not revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub id: LeaseId,
    /// The number of seconds that the lease lasts without a keep-alive.
    pub ttl: i64,
    /// The log entry that granted the lease, which distinguishes it from an earlier lease with the
    /// same ID. Zero if the lease was restored from a snapshot file.
    pub grant_index: LogIndex,
}

fn decode_lease(id: LeaseId, record: &[u8]) -> Result<Lease, ViewError> {
    let (ttl, grant_index) = keys::decode_lease_record(record)?;
    Ok(Lease {
        id,
        ttl,
        grant_index,
    })
}

fn find(view: &dyn View, id: LeaseId) -> Result<Option<Lease>, ViewError> {
    view.get(Space::Lease, &keys::lease_key(id))?
        .map(|record| decode_lease(id, &record))
        .transpose()
}

/// Returns all leases, sorted by ID.
pub fn list(view: &dyn View) -> Result<Vec<Lease>, ViewError> {
    let (from, to) = keys::LEASE_BOUNDS;
    view.scan(Space::Lease, from, to, false)
        .map(|record| {
            let (key, value) = record?;
            decode_lease(keys::decode_lease_key(&key)?, &value)
        })
        .collect()
}

/// Returns the TTL of a lease in seconds, or `None` if the lease does not exist.
pub fn ttl(view: &dyn View, id: LeaseId) -> Result<Option<i64>, ViewError> {
    Ok(find(view, id)?.map(|lease| lease.ttl))
}

/// Returns the keys attached to a lease, in order. The result is empty if the lease does not exist.
pub fn attached_keys(view: &dyn View, id: LeaseId) -> Result<Vec<Bytes>, ViewError> {
    let (from, to) = keys::attach_bounds(id);
    view.scan(
        Space::Lease,
        from.as_ref().map(Vec::as_slice),
        to.as_ref().map(Vec::as_slice),
        false,
    )
    .map(|record| record.map(|(key, _)| key.slice(keys::ATTACH_PREFIX_LEN..)))
    .collect()
}

pub(crate) fn exists(view: &dyn View, id: LeaseId) -> Result<bool, ViewError> {
    Ok(view.get(Space::Lease, &keys::lease_key(id))?.is_some())
}

/// Grants a lease and returns its TTL in seconds.
///
/// The proposer has already raised the TTL to the cluster's minimum, which depends on
/// configuration. This function only ensures that it is positive.
pub(crate) fn grant(
    writer: &mut Writer<'_>,
    id: LeaseId,
    ttl: i64,
    grant_index: LogIndex,
) -> Result<i64, ReadError> {
    if exists(&writer.view(), id)? {
        return Err(KvError::LeaseExists.into());
    }
    let ttl = ttl.max(1);
    let record = keys::lease_record(ttl, grant_index);
    writer.set(
        Space::Lease,
        Bytes::copy_from_slice(&keys::lease_key(id)),
        Bytes::copy_from_slice(&record),
    );
    Ok(ttl)
}

/// Revokes an expired lease, unless it was granted after `granted_up_to` and is therefore a
/// different lease with the same ID.
pub(crate) fn expire(
    writer: &mut Writer<'_>,
    id: LeaseId,
    granted_up_to: LogIndex,
) -> Result<(), ReadError> {
    let lease = find(&writer.view(), id)?;
    if lease.is_none_or(|lease| lease.grant_index > granted_up_to) {
        return Err(KvError::LeaseNotFound.into());
    }
    revoke(writer, id)
}

/// Revokes a lease and deletes its keys, in key order and in one revision.
pub(crate) fn revoke(writer: &mut Writer<'_>, id: LeaseId) -> Result<(), ReadError> {
    let view = writer.view();
    if !exists(&view, id)? {
        return Err(KvError::LeaseNotFound.into());
    }
    let mut to_delete = Vec::new();
    for key in attached_keys(&view, id)? {
        let Some(meta) = state::key_meta(&view, &key)? else {
            return Err(keys::malformed(
                Space::Lease,
                "lease attachment: the attached key does not exist",
            )
            .into());
        };
        check!(
            Invariant::LeaseHonored,
            meta.lease == id,
            "revoking lease {id} deletes a key of lease {}",
            meta.lease
        );
        to_delete.push((key, meta));
    }
    // Mutant M61: revoking a lease leaves one of its keys behind.
    mutant!("M61", drop(to_delete.pop()));
    for (key, meta) in to_delete {
        writer.delete_key(key, &meta);
    }
    writer.unset(Space::Lease, Bytes::copy_from_slice(&keys::lease_key(id)));
    Ok(())
}
