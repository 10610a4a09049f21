//! Reservations for objects. `tests/memory` checks the numbers of copies against the allocator.

use bytes::Bytes;
use kontiki_proto::memory::Demand;
use kontiki_registry::status::Status;
use kontiki_registry::structural::{PruneError, StructuralSchema};
use kontiki_tree::Value;

use super::estimate;
use super::meter::{Meter, Reservation};
use crate::error::Result;

/// A write keeps this many copies of each object that it submits or reads, until it has responded.
const KEPT_COPIES: usize = 3;

/// Admitting and storing an object takes this many more. A transaction does that for one at a time.
const SCRATCH_COPIES: usize = 6;

/// A read that parses an object also converts or renders it, and then encodes it.
pub(crate) const READ_COPIES: usize = 3;

/// Encoded bytes are copied into a message, that into a buffer that grows by doubling, and that
/// into the compressor.
pub(crate) const BYTE_COPIES: usize = 4;

/// A write that has read more objects than this is a transaction, and can be split.
const MAX_SINGLE_WRITE_OBJECTS: usize = 4;

/// Makes `reservation` cover an object of this decoded size. `key` is `None` for a submitted one.
async fn reserve(
    meter: &Meter,
    reservation: &Reservation,
    key: Option<&Bytes>,
    size: usize,
    scratch_copies: usize,
) -> Result<()> {
    let (added, is_single) = {
        let objects = meter.objects();
        let known = key.and_then(|key| objects.stored.get(key)).unwrap_or(&0);
        let scratch = (scratch_copies * size).saturating_sub(objects.scratch_bytes);
        (
            KEPT_COPIES * size.saturating_sub(*known) + scratch,
            objects.stored.len() < MAX_SINGLE_WRITE_OBJECTS,
        )
    };
    // An administrator can repair or delete an object that was stored with more memory.
    let is_repair = key.is_some() && is_single && meter.is_administrator();
    reservation
        .grow_to(
            added,
            if is_repair {
                Demand::AtMost
            } else {
                Demand::Exact
            },
        )
        .await?;
    reservation.shrink_to(added);
    let mut objects = meter.objects();
    objects.scratch_bytes = objects.scratch_bytes.max(scratch_copies * size);
    if let Some(key) = key {
        let known = objects.stored.entry(key.clone()).or_default();
        *known = size.max(*known);
    }
    Ok(())
}

/// Reserves memory for a write to read or delete a stored object. Reading it again costs no more.
pub(crate) async fn reserve_stored(key: &Bytes, size: impl FnOnce() -> usize) -> Result<()> {
    match Meter::current() {
        Some(meter) => reserve(&meter, &Reservation::begin(), Some(key), size(), 1).await,
        None => Ok(()),
    }
}

/// The memory that a write has before its first attempt.
pub(crate) struct Checkpoint {
    reservation: Reservation,
    for_objects: usize,
}

impl Checkpoint {
    pub(crate) fn new() -> Self {
        Self {
            reservation: Reservation::begin(),
            for_objects: reserved_for_objects(),
        }
    }

    /// Releases what the attempts so far have reserved, except for what the next does not reserve
    /// again.
    pub(crate) fn rewind(&self) {
        let growth = reserved_for_objects().saturating_sub(self.for_objects);
        self.reservation.shrink_to(growth);
    }
}

/// Returns the bytes that [`reserve`] remembers for the current write.
fn reserved_for_objects() -> usize {
    Meter::current().map_or(0, |meter| {
        let objects = meter.objects();
        KEPT_COPIES * objects.stored.values().sum::<usize>() + objects.scratch_bytes
    })
}

/// Decodes a submitted object or patch, for which `bound` bytes suffice, and reserves memory for
/// the write to work on it.
pub(crate) async fn decode(bound: usize, decode: impl FnOnce() -> Result<Value>) -> Result<Value> {
    let Some(meter) = Meter::current() else {
        return decode();
    };
    let reservation = Reservation::begin();
    reservation.grow_to(2 * bound, Demand::AtMost).await?;
    let object = decode()?;
    reserve(
        &meter,
        &reservation,
        None,
        estimate::of_value(&object),
        SCRATCH_COPIES,
    )
    .await?;
    Ok(object)
}

/// Records the `copy` operations of a JSON patch, each of which can double its object.
pub(crate) fn expect_copies(count: usize) {
    if let Some(meter) = Meter::current() {
        let mut objects = meter.objects();
        objects.copy_operations = objects
            .copy_operations
            .max(count.try_into().unwrap_or(u32::MAX));
    }
}

/// Computes the new state of a stored object, which can be larger than the old state and the patch
/// together.
pub(crate) async fn update(key: &Bytes, update: impl FnOnce() -> Result<Value>) -> Result<Value> {
    let Some(meter) = Meter::current() else {
        return update();
    };
    let old_size = meter.objects().stored.get(key).copied().unwrap_or(0);
    reserve(
        &meter,
        &Reservation::begin(),
        Some(key),
        old_size,
        SCRATCH_COPIES,
    )
    .await?;
    let largest = meter.objects().scratch_bytes / SCRATCH_COPIES;
    let copy_operations = meter.objects().copy_operations;
    let reservation = Reservation::begin();
    if copy_operations > 0 {
        let bound = estimate::doubled(2 * largest, copy_operations);
        reservation.grow_to(2 * bound, Demand::AtMost).await?;
    }
    let object = update()?;
    let size = estimate::of_value(&object);
    if size > largest {
        reserve(&meter, &reservation, Some(key), size, SCRATCH_COPIES).await?;
    } else {
        reservation.shrink_to(0);
    }
    Ok(object)
}

/// Prunes and defaults a custom resource. Its defaults can be far larger than the request, so memory
/// is reserved for them first.
pub(crate) async fn prune_and_default(schema: &StructuralSchema, object: &mut Value) -> Result<()> {
    let bad_request = |error: PruneError| Status::bad_request(error.to_string());
    let mut added = 0;
    let count = |name: &str, value: &Value| added += estimate::of_field(name, value);
    schema
        .for_each_default(object, count)
        .map_err(bad_request)?;
    let bytes = (KEPT_COPIES + SCRATCH_COPIES) * added;
    Reservation::begin().grow_to(bytes, Demand::Exact).await?;
    schema
        .prune_and_default(object)
        .map(drop)
        .map_err(bad_request)
}
