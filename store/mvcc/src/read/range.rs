//! Range reads at the latest or an earlier revision.
//!
//! The latest state is read through `Meta`, which has one small record per live key. An earlier
//! state is read from `Kv`, where the versions of a key are adjacent and ordered newest first: the
//! scan takes the first version that is not too new and skips the rest. The latest state can also
//! be read that way [when lookups are slow](range_by_versions).
//!
//! The key count at an earlier revision is derived from `Meta` and the changes since that revision,
//! so no values are read.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{KeyValue, KvError, RangeReq, RangeRes, SortOrder, SortTarget};
use kontiki_base::limits::MAX_STORE_PAGE_BYTES;
use kontiki_base::mutant;

use crate::storage::keys::{KeyMeta, KeyVersion, RevisionStamp};
use crate::storage::state::{ReadError, Revisions};
use crate::storage::view::{Space, View, ViewError};
use crate::storage::{keys, state};

/// The number of versions of one key that a scan steps over before it seeks instead. One seek costs
/// about as much as this many steps.
const STEPS_BEFORE_SEEK: usize = 8;

/// Reading one version with its value costs about as much as scanning this many change records,
/// which hold only keys.
const CHANGES_PER_VALUE: usize = 8;

/// Reads a range.
///
/// # Errors
/// Returns [`KvError::EmptyKey`], [`KvError::Compacted`] or [`KvError::FutureRevision`].
pub fn range(view: &dyn View, req: &RangeReq) -> Result<RangeRes, ReadError> {
    range_with_revisions(view, req, state::current_revisions(view)?)
}

/// Like [`range`], but reads only `Kv`: one record per key instead of two. This is slower when the
/// data is in memory, and costs half as much when every read waits for the disk.
///
/// # Errors
/// See [`range`].
pub fn range_by_versions(view: &dyn View, req: &RangeReq) -> Result<RangeRes, ReadError> {
    execute_range(view, req, state::current_revisions(view)?, false)
}

/// Reads a range with the store's revisions supplied by the caller, because inside a transaction
/// the new revision has not been written yet.
pub(crate) fn range_with_revisions(
    view: &dyn View,
    req: &RangeReq,
    revisions: Revisions,
) -> Result<RangeRes, ReadError> {
    execute_range(view, req, revisions, true)
}

/// Executes a range request. If `can_use_meta` is set, the latest state may be read through `Meta`.
fn execute_range(
    view: &dyn View,
    req: &RangeReq,
    revisions: Revisions,
    can_use_meta: bool,
) -> Result<RangeRes, ReadError> {
    if req.range.start.is_empty() {
        return Err(KvError::EmptyKey.into());
    }
    let at = revisions.resolve(req.at)?;
    // Mutant M65: a read at an earlier revision returns the latest state.
    let at_latest = mutant!("M65", at == revisions.revision, true);
    let mut res = RangeRes {
        revision: revisions.revision,
        ..RangeRes::default()
    };
    if req.range.is_empty() {
        return Ok(res);
    }
    if req.count_only {
        let count = if at_latest {
            count_latest(view, &req.range)?
        } else {
            count_at(view, &req.range, at)?
        };
        res.count = i64::try_from(count).unwrap_or(i64::MAX);
        return Ok(res);
    }
    let plan = ReadPlan::new(req, at_latest && can_use_meta);
    let (mut kvs, count) = match plan.source {
        Source::Meta => collect_latest(
            view,
            &req.range,
            plan.max_results,
            plan.reverse,
            plan.keys_only,
        )?,
        Source::Versions => collect_at(view, &req.range, at, plan.max_results, plan.reverse)?,
    };
    // Mutant M64: a range with a limit counts only the keys that it returns.
    let reported_count = mutant!(
        "M64",
        count,
        if req.limit > 0 {
            count.min(req.limit)
        } else {
            count
        }
    );
    res.count = i64::try_from(reported_count).unwrap_or(i64::MAX);
    let mut total = count;
    if plan.needs_all {
        kvs.retain(|kv| passes_filters(req, kv));
        total = kvs.len();
        sort(req, &mut kvs);
    }
    if req.limit > 0 {
        kvs.truncate(req.limit);
        res.more = total > req.limit;
    }
    if req.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    res.kvs = kvs;
    Ok(res)
}

/// Returns the first `limit` keys of a range at a revision, and whether more follow.
///
/// Unlike [`range`], this does not count the remaining keys. Its cost is proportional to the
/// result, so a large range can be read in pages. A page also ends with the key or value that takes
/// it past [`MAX_STORE_PAGE_BYTES`].
///
/// # Errors
/// See [`range`].
pub fn range_page(
    view: &dyn View,
    range: &KeyRange,
    at: Revision,
    limit: usize,
    keys_only: bool,
) -> Result<(Vec<KeyValue>, bool), ReadError> {
    if range.start.is_empty() {
        return Err(KvError::EmptyKey.into());
    }
    let revisions = state::current_revisions(view)?;
    let at = revisions.resolve(at)?;
    if range.is_empty() {
        return Ok((Vec::new(), false));
    }
    let mut page = Page {
        limit,
        keys_only,
        ..Page::default()
    };
    if range.is_single() {
        let found = if at == revisions.revision {
            state::latest(view, &range.start)?
        } else {
            state::version_at(view, &range.start, at)?
        };
        if let Some(kv) = found {
            page.add(view, kv)?;
        }
    } else if keys_only && at == revisions.revision {
        for record in live_keys(view, range) {
            let (key, meta) = record?;
            page.add(view, state::without_value(key, &meta))?;
            if page.more {
                break;
            }
        }
    } else {
        walk_at(view, range, at, &mut |kv_key, stamp, record| {
            let key = keys::user_key(kv_key)?;
            if let Some(kv) = state::key_value(key, stamp.main, KeyVersion::decode(record)?) {
                page.add(view, kv)?;
            }
            Ok(if page.more {
                Walk::Stop
            } else {
                Walk::Continue
            })
        })?;
    }
    Ok((page.kvs, page.more))
}

/// Collects the result of [`range_page`].
#[derive(Default)]
struct Page {
    limit: usize,
    keys_only: bool,
    kvs: Vec<KeyValue>,
    /// The size of the keys and values that were read, even if only the keys are kept.
    bytes: usize,
    more: bool,
}

impl Page {
    /// Adds `kv`, or sets `more` if the page is full.
    fn add(&mut self, view: &dyn View, mut kv: KeyValue) -> Result<(), ViewError> {
        if self.kvs.len() == self.limit || self.bytes >= MAX_STORE_PAGE_BYTES {
            self.more = true;
            return Ok(());
        }
        self.bytes += kv.key.len() + kv.value.len();
        if self.keys_only {
            kv.value = Bytes::new();
        }
        charge(view, &kv)?;
        self.kvs.push(kv);
        Ok(())
    }
}

/// The strategy for reading a range.
struct ReadPlan {
    source: Source,
    /// The whole range must be read before the first result is known, because it is filtered or not
    /// sorted by key.
    needs_all: bool,
    /// Scan from the end of the range.
    reverse: bool,
    /// The maximum number of results to collect.
    max_results: usize,
    /// The response does not depend on values.
    keys_only: bool,
}

/// The keyspace that a range is read from.
enum Source {
    /// Scan the live keys in `Meta`, with one lookup per value.
    Meta,
    /// Scan all versions in `Kv`, with their values.
    Versions,
}

impl ReadPlan {
    /// Chooses the strategy. `can_use_meta` means that the request is for the latest state, which
    /// `Meta` can serve.
    fn new(req: &RangeReq, can_use_meta: bool) -> Self {
        let filtered = [req.min_mod, req.max_mod, req.min_create, req.max_create]
            .iter()
            .any(|r| *r != Revision::ZERO);
        let by_key = req.target == SortTarget::Key;
        let needs_all = filtered || !by_key;
        let keys_only = req.keys_only && req.target != SortTarget::Value;
        let max_results = if needs_all || req.limit == 0 {
            usize::MAX
        } else {
            req.limit
        };
        // For many values, scanning `Kv` is cheaper than looking each one up.
        let source =
            if can_use_meta && (keys_only || max_results < usize::MAX || req.range.is_single()) {
                Source::Meta
            } else {
                Source::Versions
            };
        Self {
            source,
            needs_all,
            reverse: !needs_all && req.order == SortOrder::Descend,
            max_results,
            keys_only,
        }
    }
}

fn passes_filters(req: &RangeReq, kv: &KeyValue) -> bool {
    let is_set = |bound: Revision| bound != Revision::ZERO;
    !(is_set(req.max_mod) && kv.mod_revision > req.max_mod
        || is_set(req.min_mod) && kv.mod_revision < req.min_mod
        || is_set(req.max_create) && kv.create_revision > req.max_create
        || is_set(req.min_create) && kv.create_revision < req.min_create)
}

/// Sorts the results. The sort is stable, so ties stay in key order in both directions.
fn sort(req: &RangeReq, kvs: &mut [KeyValue]) {
    let compare = |a: &KeyValue, b: &KeyValue| match req.target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match req.order {
        SortOrder::Descend => kvs.sort_by(|a, b| compare(b, a)),
        SortOrder::None | SortOrder::Ascend => kvs.sort_by(compare),
    }
}

/// Iterates over the live keys of a multi-key range in order, without reading values.
pub(crate) fn live_keys<'a>(
    view: &'a dyn View,
    range: &KeyRange,
) -> impl Iterator<Item = Result<(Bytes, KeyMeta), ViewError>> + use<'a> {
    let (from, to) = keys::meta_bounds(range);
    view.scan(Space::Meta, from, to, false)
        .map(|record| record.and_then(|(key, bytes)| Ok((key, KeyMeta::decode(&bytes)?))))
}

fn count_latest(view: &dyn View, range: &KeyRange) -> Result<usize, ViewError> {
    if range.is_single() {
        return Ok(usize::from(view.get(Space::Meta, &range.start)?.is_some()));
    }
    let (from, to) = keys::meta_bounds(range);
    view.scan(Space::Meta, from, to, false)
        .try_fold(0, |count, record| record.map(|_| count + 1))
}

/// Counts the keys that existed at a revision: live keys created at or before it, plus keys that
/// existed then and were deleted later. Falls back to scanning versions if that is cheaper.
fn count_at(view: &dyn View, range: &KeyRange, at: Revision) -> Result<usize, ViewError> {
    if range.is_single() {
        return Ok(usize::from(
            state::version_at(view, &range.start, at)?.is_some(),
        ));
    }
    let mut live_now = 0_usize;
    let mut count = 0;
    for record in live_keys(view, range) {
        live_now += 1;
        count += usize::from(record?.1.create_revision <= at);
    }
    if let Some(deleted) =
        count_deleted_since(view, range, at, live_now.saturating_mul(CHANGES_PER_VALUE))?
    {
        return Ok(count + deleted);
    }
    count = 0;
    walk_at(view, range, at, &mut |_, _, _| {
        count += 1;
        Ok(Walk::Continue)
    })?;
    Ok(count)
}

/// Counts the keys that existed at revision `at` and were deleted afterwards, even if they have
/// been recreated. Returns `None` if that costs more than scanning `budget` changes.
///
/// `at` must not be before the compact revision, so that history has all later changes.
fn count_deleted_since(
    view: &dyn View,
    range: &KeyRange,
    at: Revision,
    budget: usize,
) -> Result<Option<usize>, ViewError> {
    let mut remaining = budget;
    let mut count = 0;
    let mut checked_keys = BTreeSet::new();
    let from = RevisionStamp::first(at.next()).encode();
    for change in view.scan(Space::Rev, Bound::Included(&from), Bound::Unbounded, false) {
        let (is_deletion, key) = keys::decode_rev(&change?.1)?;
        let needs_lookup = is_deletion && range.contains(&key) && !checked_keys.contains(&key);
        let Some(rest) = remaining.checked_sub(if needs_lookup { CHANGES_PER_VALUE } else { 1 })
        else {
            return Ok(None);
        };
        remaining = rest;
        if needs_lookup {
            count += usize::from(state::version_at(view, &key, at)?.is_some());
            checked_keys.insert(key);
        }
    }
    Ok(Some(count))
}

fn charge(view: &dyn View, kv: &KeyValue) -> Result<(), ViewError> {
    view.charge(size_of::<KeyValue>() + kv.key.len() + kv.value.len())
}

/// Returns up to `max_results` live keys from one end of the range, and the total count.
fn collect_latest(
    view: &dyn View,
    range: &KeyRange,
    max_results: usize,
    reverse: bool,
    keys_only: bool,
) -> Result<(Vec<KeyValue>, usize), ViewError> {
    let read_kv = |key: Bytes, meta: &KeyMeta| {
        let kv = if keys_only {
            state::without_value(key, meta)
        } else {
            state::with_value(view, key, meta)?
        };
        charge(view, &kv).map(|()| kv)
    };
    if range.is_single() {
        let found = state::key_meta(view, &range.start)?;
        let kvs = found
            .map(|meta| read_kv(range.start.clone(), &meta))
            .transpose()?
            .map_or_else(Vec::new, |kv| vec![kv]);
        let count = kvs.len();
        return Ok((kvs, count));
    }
    let mut kvs = Vec::new();
    let mut count = 0;
    let (from, to) = keys::meta_bounds(range);
    for record in view.scan(Space::Meta, from, to, reverse) {
        let (key, bytes) = record?;
        if count < max_results {
            kvs.push(read_kv(key, &KeyMeta::decode(&bytes)?)?);
        }
        count += 1;
    }
    Ok((kvs, count))
}

/// Returns up to `max_results` keys that existed at a revision, from one end of the range, and the
/// total count.
fn collect_at(
    view: &dyn View,
    range: &KeyRange,
    at: Revision,
    max_results: usize,
    reverse: bool,
) -> Result<(Vec<KeyValue>, usize), ViewError> {
    if range.is_single() {
        let kvs: Vec<_> = state::version_at(view, &range.start, at)?
            .into_iter()
            .collect();
        kvs.iter().try_for_each(|kv| charge(view, kv))?;
        let count = kvs.len();
        return Ok((kvs, count));
    }
    // The scan only runs forwards, because versions are ordered newest first. A reverse read must
    // therefore collect all keys to find the last ones.
    let scan_limit = if reverse { usize::MAX } else { max_results };
    let mut kvs = Vec::new();
    let mut next = None;
    walk_at(view, range, at, &mut |kv_key, stamp, record| {
        let key = keys::user_key(kv_key)?;
        if kvs.len() == scan_limit {
            next = Some(key);
            return Ok(Walk::Stop);
        }
        if let Some(kv) = state::key_value(key, stamp.main, KeyVersion::decode(record)?) {
            charge(view, &kv)?;
            kvs.push(kv);
        }
        Ok(Walk::Continue)
    })?;
    let mut count = kvs.len();
    if let Some(start) = next {
        // Count the remaining keys without reading their values.
        count += count_at(
            view,
            &KeyRange {
                start,
                end: range.end.clone(),
            },
            at,
        )?;
    }
    if reverse {
        kvs.reverse();
        kvs.truncate(max_results);
    }
    Ok((kvs, count))
}

/// The callback of [`walk_at`]. Receives the key in `Kv`, the stamp and the record of each visited
/// version.
type Visitor<'a> = dyn FnMut(&Bytes, RevisionStamp, &Bytes) -> Result<Walk, ViewError> + 'a;

/// Whether [`walk_at`] continues after a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Walk {
    Continue,
    Stop,
}

/// Visits the keys of a range that existed at a revision, in key order.
fn walk_at(
    view: &dyn View,
    range: &KeyRange,
    at: Revision,
    visit: &mut Visitor<'_>,
) -> Result<(), ViewError> {
    let (mut from, to) = keys::kv_bounds(range);
    let to = to.as_ref().map(Vec::as_slice);
    let mut prefix: Vec<u8> = Vec::new();
    loop {
        let mut resolved = false;
        let mut steps = 0;
        let mut seek = None;
        // A scan that resumes in the middle of a key's versions continues with that key.
        for record in view.scan(Space::Kv, from.as_ref().map(Vec::as_slice), to, false) {
            let (kv_key, bytes) = record?;
            let (key_prefix, stamp) = keys::split_version_key(&kv_key)?;
            if key_prefix != prefix {
                prefix.clear();
                prefix.extend_from_slice(key_prefix);
                resolved = false;
                steps = 0;
            }
            if !resolved && stamp.main <= at {
                resolved = true;
                steps = 0;
                if !KeyVersion::is_tombstone(&bytes) && visit(&kv_key, stamp, &bytes)? == Walk::Stop
                {
                    return Ok(());
                }
                continue;
            }
            steps += 1;
            if steps >= STEPS_BEFORE_SEEK {
                seek = Some(if resolved {
                    keys::after_versions(prefix.clone())
                } else {
                    keys::seek_key_at(&prefix, at)
                });
                break;
            }
        }
        match seek {
            Some(position) => from = Bound::Included(position),
            None => return Ok(()),
        }
    }
}
