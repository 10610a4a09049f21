//! Quotas are charged in the transaction that writes the object, under the condition that nobody else has charged them meanwhile: parallel
//! writes never share the same room, on however many servers they are made.
//!
//! Writes to a namespace that has quotas take turns on a server, so that they do not make each other start over. A namespace without
//! quotas costs one look into a cache. That look cannot miss a new quota: whoever makes one writes its namespace along, and every creation
//! compares the revision of its namespace.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::kv::{KeyValue, RangeReq};
use kontiki_base::{Code, KeyRange, Term};
use kontiki_registry::admit::quota::{self, Charge};
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;

use super::commit::{Committed, Effect, KeyWrite, Prepared, is_at};
use super::{Current, Target, stored};
use crate::cache::change::Cached;
use crate::codec;
use crate::core::Core;
use crate::error::Result;

/// How often a write that loses a race for a quota tries again. Whenever it loses, a write of another server has won.
const TRIES: usize = 64;
/// How long a write waits for a new quota, or a new limit, to be counted. Then it goes by the old one.
const PATIENCE: Duration = Duration::from_secs(1);
/// The time between two looks.
const LOOK: Duration = Duration::from_millis(10);

/// The writes that quotas may count.
fn counted(writes: &[Prepared]) -> impl Iterator<Item = &Prepared> {
    let writes = writes.iter().filter(|write| matches!(write.write.effect, Effect::Put(_)) && (write.created || write.before.is_some()));
    writes.filter(|write| quota::limits(&write.target.row) && (write.created || !charge(write).is_free()))
}

fn charge(write: &Prepared) -> Charge<'_> {
    Charge::of(&write.target.row, &write.object, write.before.as_ref())
}

/// What becomes of the quotas, as writes that go into the same transaction: of those that count one of the writes.
fn charged(row: &Row, quotas: Vec<KeyValue>, writes: &[Prepared]) -> Result<Vec<KeyWrite>> {
    let mut charges = Vec::new();
    for kv in quotas {
        let key = kv.key.clone();
        let namespace = row.key_of(&key).map(|key| key.namespace).unwrap_or_default();
        let Current { value: Some(mut quota), revision, .. } = Current::stored(Some(kv))? else { continue };
        let mut touched = false;
        for write in counted(writes).filter(|write| write.target.namespace == namespace) {
            let room = charge(write).take(&mut quota);
            touched |= room.map_err(|why| Status::forbidden(&write.target.row, &write.target.name, &why))?;
        }
        if kontiki_base::mutant!("M77", !touched, true) {
            continue;
        }
        if writes.iter().any(|write| write.write.key == key) {
            return Err(Status::new(Code::BadRequest, "one transaction cannot change a quota and make objects that it counts"));
        }
        charges.push(KeyWrite { key, expect: revision, effect: Effect::Put(codec::encode(&mut stored(row, quota))) });
    }
    Ok(charges)
}

impl Core {
    /// Carries out prepared writes, all of them at one revision or none, and charges the quotas of their namespaces.
    pub(crate) async fn commit_charged(&self, writes: &[Prepared], fence: Option<Term>) -> Result<Committed> {
        let announced = self.announce(writes).await?;
        let namespaces = self.limited(writes).await?;
        if namespaces.is_empty() {
            return self.commit_with(writes, &announced, fence).await;
        }
        self.wait_for_counts(writes, &namespaces).await?;
        let _turns = self.turns.take_all(&namespaces).await;
        let row = self.builtin("", "v1", "resourcequotas");
        let mut quotas = self.quotas(&namespaces).await?;
        for _ in 0..TRIES {
            let mut also = charged(&row, quotas, writes)?;
            also.extend(announced.iter().cloned());
            match self.commit_with(writes, &also, fence).await? {
                // Only the quotas have changed, and this is what they are now.
                Committed::Stale(found)
                    if writes.iter().all(|write| write.holds(&found))
                        && announced.iter().all(|one| is_at(&found, &one.key, one.expect)) =>
                {
                    quotas = found.into_values().flatten().filter(|kv| row.key_of(&kv.key).is_some()).collect();
                }
                done => return Ok(done),
            }
        }
        let which = namespaces.into_iter().collect::<Vec<_>>().join(", ");
        Err(Status::new(Code::Conflict, format!("the quotas of {which} are charged by too many at once; please try again")))
    }

    /// Whether there is room for writes that are not carried out.
    pub(crate) async fn check_quotas(&self, writes: &[Prepared]) -> Result<()> {
        let namespaces = self.limited(writes).await?;
        if namespaces.is_empty() {
            return Ok(());
        }
        charged(&self.builtin("", "v1", "resourcequotas"), self.quotas(&namespaces).await?, writes).map(drop)
    }

    /// The namespaces of the writes that have quotas.
    async fn limited<'a>(&self, writes: &'a [Prepared]) -> Result<BTreeSet<&'a str>> {
        let mut namespaces = BTreeSet::new();
        for write in counted(writes).filter(|write| !write.target.namespace.is_empty()) {
            for (_, revision) in &write.guards {
                self.not_older(*revision).await?;
            }
            if !self.cached_quotas(&write.target.namespace).await?.is_empty() {
                namespaces.insert(write.target.namespace.as_str());
            }
        }
        Ok(namespaces)
    }

    async fn cached_quotas(&self, namespace: &str) -> Result<Vec<Arc<Cached>>> {
        let row = self.builtin("", "v1", "resourcequotas");
        let cache = self.cache(&row).await.ok_or_else(|| Status::new(Code::Unavailable, "the cache of resourcequotas is not ready"))?;
        Ok(cache.snapshot(row.storage_prefix(Some(namespace)).as_bytes(), || self.hub.applied()).1)
    }

    /// A quota that has just been made, or changed, is counted within moments: until then nobody knows whether there is room.
    async fn wait_for_counts(&self, writes: &[Prepared], namespaces: &BTreeSet<&str>) -> Result<()> {
        let since = self.env.now_mono();
        while self.env.now_mono().since(since) < PATIENCE {
            let mut waits = false;
            for write in counted(writes).filter(|write| namespaces.contains(write.target.namespace.as_str())) {
                let charge = charge(write);
                waits |= self.cached_quotas(&write.target.namespace).await?.iter().any(|quota| charge.awaits(&quota.value()));
            }
            if !waits {
                break;
            }
            self.env.sleep(LOOK).await;
        }
        Ok(())
    }

    /// The quotas of some namespaces as they are now.
    async fn quotas(&self, namespaces: &BTreeSet<&str>) -> Result<Vec<KeyValue>> {
        let row = self.builtin("", "v1", "resourcequotas");
        let mut all = Vec::new();
        for namespace in namespaces {
            all.extend(self.kv.range(RangeReq::new(KeyRange::prefix(row.storage_prefix(Some(namespace))))).await?.kvs);
        }
        Ok(all)
    }

    /// Namespaces that get a quota, or a new limit, are written as they are: creations that were decided without it find that out.
    async fn announce(&self, writes: &[Prepared]) -> Result<Vec<KeyWrite>> {
        let mut announced: Vec<KeyWrite> = Vec::new();
        let limit = |write: &&Prepared| {
            let row = &write.target.row;
            let changed = write.created || write.before.as_ref().is_some_and(|old| old["spec"] != write.object["spec"]);
            row.group.is_empty() && row.kind == "ResourceQuota" && changed && matches!(write.write.effect, Effect::Put(_))
        };
        for write in writes.iter().filter(limit) {
            let key = Target::of(&self.builtin("", "v1", "namespaces"), "", &write.target.namespace).key();
            if announced.iter().any(|one| one.key == key) || writes.iter().any(|write| write.write.key == key) {
                continue;
            }
            let found = self.kv.range(RangeReq::new(KeyRange::single(key.clone()))).await?.kvs.pop();
            let Some(KeyValue { value, mod_revision, .. }) = found else { continue };
            // The namespace as the write was decided on it, if it was.
            let expect = write.guards.iter().find(|(guarded, _)| *guarded == key).map_or(mod_revision, |(_, revision)| *revision);
            announced.push(KeyWrite { key, expect, effect: Effect::Put(value) });
        }
        Ok(announced)
    }
}
