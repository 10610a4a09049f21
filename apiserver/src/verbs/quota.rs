//! ResourceQuota admission: charges quotas in the same transaction that writes the object.
//!
//! The transaction requires that the quotas have not changed since they were read. Concurrent
//! writes therefore cannot exceed a quota together, even on different servers. On one server,
//! writes to a namespace with quotas are serialized to avoid conflicts and retries.
//!
//! A namespace without quotas costs one cache lookup. That lookup cannot miss a new quota: creating
//! a quota also rewrites its namespace, and every create compares the revision of its namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::WallMs;
use kontiki_base::kv::{KeyValue, RangeReq};
use kontiki_base::{Code, KeyRange};
use kontiki_registry::admission::DefaultPlugin;
use kontiki_registry::admission::quota::{self, Charge, ClaimContext};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::commit::{CommitOutcome, PreparedWrite, is_at_revision};
use super::retry::Attempts;
use super::state::Verbs;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::cache::change::CachedObject;
use crate::storage::get::LiveObject;
use crate::storage::key_write::{KeyOp, KeyWrite};
use crate::storage::versions::to_storage_version;
use crate::storage::{Target, codec};

/// How long a write waits for the status of a new or changed quota to be calculated. After that,
/// the old status applies.
const QUOTA_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const QUOTA_STATUS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What the charges of a transaction depend on, besides its objects.
struct ChargeContext {
    now: WallMs,
    /// The context of each ResourceClaim that the transaction creates, by storage key.
    claims: BTreeMap<Bytes, ClaimContext>,
}

/// Returns the writes that can consume quota.
fn chargeable_writes(writes: &[PreparedWrite]) -> impl Iterator<Item = &PreparedWrite> {
    let writes = writes.iter().filter(|write| {
        matches!(write.write.op, KeyOp::Put(_)) && (write.created || write.old_object.is_some())
    });
    writes.filter(|write| {
        quota::applies_to(&write.target.resource_type)
            && (write.created || !charge_for(write).is_free())
    })
}

/// Returns whether one of the writes changes the object at `key`.
fn is_written(writes: &[PreparedWrite], key: &[u8]) -> bool {
    let mut writes = writes.iter().map(|prepared| &prepared.write);
    writes.any(|write| write.key == key && write.op != KeyOp::NoOp)
}

fn charge_for(write: &PreparedWrite) -> Charge<'_> {
    Charge::new(
        &write.target.resource_type,
        &write.object,
        write.old_object.as_ref(),
    )
}

/// Like [`charge_for`], but takes the time and other objects into account.
fn full_charge_for<'a>(write: &'a PreparedWrite, context: &ChargeContext) -> Charge<'a> {
    let mut charge = charge_for(write);
    charge.exempt_overdue_pod(context.now);
    if let Some(claim) = context.claims.get(&write.write.key) {
        charge.add_extended_resources(claim);
    }
    charge
}

/// Charges `writes` to `quotas`, and returns a write for each quota that changed, for the same
/// transaction. Fails if a quota would be exceeded.
fn charge_quotas(
    resource_type: &ResourceType,
    quotas: Vec<KeyValue>,
    writes: &[PreparedWrite],
    context: &ChargeContext,
) -> Result<Vec<KeyWrite>> {
    let mut charges = Vec::new();
    for kv in quotas {
        let key = kv.key.clone();
        let namespace = resource_type
            .parse_storage_key(&key)
            .map(|key| key.namespace)
            .unwrap_or_default();
        let LiveObject {
            value: Some(mut quota),
            revision,
            ..
        } = LiveObject::from_stored(Some(kv))?
        else {
            continue;
        };
        let mut touched = false;
        for write in chargeable_writes(writes).filter(|write| write.target.namespace == namespace) {
            let result = full_charge_for(write, context).apply_to(&mut quota);
            touched |= result.map_err(|reason| {
                Status::forbidden(
                    &write.target.resource_type,
                    &write.target.name,
                    &reason.to_string(),
                )
            })?;
        }
        // Mutant M77: quotas are checked but never charged.
        if kontiki_base::mutant!("M77", !touched, true) {
            continue;
        }
        if is_written(writes, &key) {
            return Err(Status::new(
                Code::BadRequest,
                "a transaction cannot both change a ResourceQuota and write objects that count \
                 against it",
            ));
        }
        charges.push(KeyWrite {
            key,
            expected_revision: revision,
            op: KeyOp::Put(codec::encode(&mut to_storage_version(resource_type, quota))),
        });
    }
    Ok(charges)
}

impl Verbs {
    /// Commits prepared writes atomically at one revision, and charges the quotas of their
    /// namespaces.
    pub(crate) async fn commit_with_quota(
        &self,
        writes: &[PreparedWrite],
        options: &WriteOptions,
    ) -> Result<CommitOutcome> {
        let touches = self.namespace_touch_writes(writes).await?;
        let namespaces = self.namespaces_with_quotas(writes).await?;
        if namespaces.is_empty() {
            return self.commit_with(writes, &touches, options).await;
        }
        let context = self.charge_context(writes).await?;
        self.wait_for_quota_status(writes, &namespaces, &context)
            .await?;
        let _quota_locks = self.locks.quotas.lock_all(&namespaces).await;
        let resource_type = self.storage.builtin_type("", "v1", "resourcequotas");
        let mut quotas = self.read_quotas(&namespaces).await?;
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            let mut extra_writes = charge_quotas(&resource_type, quotas, writes, &context)?;
            extra_writes.extend(touches.iter().cloned());
            match self.commit_with(writes, &extra_writes, options).await? {
                // Only the quotas have changed. Retry with their current state.
                CommitOutcome::Conflict(states)
                    if writes.iter().all(|write| write.preconditions_hold(&states))
                        && touches.iter().all(|touch| {
                            is_at_revision(&states, &touch.key, touch.expected_revision)
                        }) =>
                {
                    quotas = states
                        .into_values()
                        .flatten()
                        .filter(|kv| resource_type.parse_storage_key(&kv.key).is_some())
                        .collect();
                }
                outcome => return Ok(outcome),
            }
        }
        let names = namespaces.into_iter().collect::<Vec<_>>().join(", ");
        Err(Status::new(
            Code::Conflict,
            format!(
                "cannot update the resource quotas of {names}: too many concurrent writes; please \
                 try again"
            ),
        ))
    }

    /// Checks that the writes fit in their quotas without charging them, as a dry run needs.
    pub(crate) async fn check_quotas(&self, writes: &[PreparedWrite]) -> Result<()> {
        let namespaces = self.namespaces_with_quotas(writes).await?;
        if namespaces.is_empty() {
            return Ok(());
        }
        charge_quotas(
            &self.storage.builtin_type("", "v1", "resourcequotas"),
            self.read_quotas(&namespaces).await?,
            writes,
            &self.charge_context(writes).await?,
        )
        .map(drop)
    }

    /// Reads the DeviceClasses and the owner of each ResourceClaim that the writes create.
    async fn charge_context(&self, writes: &[PreparedWrite]) -> Result<ChargeContext> {
        let now = self.env.now_wall();
        let mut claims = BTreeMap::new();
        let mut owners = BTreeSet::new();
        let creates_claim = |write: &&PreparedWrite| {
            let resource_type = &write.target.resource_type;
            write.created
                && resource_type.group == "resource.k8s.io"
                && resource_type.kind == "ResourceClaim"
        };
        for write in chargeable_writes(writes).filter(creates_claim) {
            let class_type = self
                .storage
                .builtin_type("resource.k8s.io", "v1", "deviceclasses");
            let mut context = ClaimContext::default();
            for name in quota::device_classes(&write.object) {
                let target = Target::new(&class_type, "", &name);
                let class = self.storage.read_for_write(&target).await?;
                context.classes.extend(class.value);
            }
            // A pod pays for one claim, even if a transaction creates several.
            if let Some(owner) = quota::extended_claim_owner(&write.object)
                && owners.insert(owner)
            {
                let pod = self.paying_pod(&write.target, owner).await?;
                context.owner = pod.filter(|pod| !quota::is_deletion_overdue(pod, now));
            }
            claims.insert(write.write.key.clone(), context);
        }
        Ok(ChargeContext { now, claims })
    }

    /// Returns the pod with this name and UID if the new claim is the one for its extended
    /// resources: its status names the claim, or it has no other.
    async fn paying_pod(&self, claim: &Target, owner: (&str, &str)) -> Result<Option<Value>> {
        let (name, uid) = owner;
        let pod_type = self.storage.builtin_type("", "v1", "pods");
        let target = Target::new(&pod_type, &claim.namespace, name);
        let pod = self.storage.read_fresh(&target).await?.value;
        let Some(pod) = pod.filter(|pod| pod["metadata"]["uid"] == uid) else {
            return Ok(None);
        };
        let recorded = &pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"];
        let is_its_claim = match recorded.as_str() {
            Some(recorded) => recorded == claim.name,
            None => {
                let others = self.cached(&claim.resource_type, &claim.namespace).await?;
                // The search for the UID avoids decoding every claim of the namespace.
                !others.iter().any(|other| {
                    other.key != claim.key()
                        && String::from_utf8_lossy(&other.json()).contains(uid)
                        && quota::extended_claim_owner(&other.value()) == Some(owner)
                })
            }
        };
        Ok(is_its_claim.then_some(pod))
    }

    /// Returns those namespaces of the writes that have a quota.
    async fn namespaces_with_quotas<'a>(
        &self,
        writes: &'a [PreparedWrite],
    ) -> Result<BTreeSet<&'a str>> {
        let mut namespaces = BTreeSet::new();
        if !self.admission.runs(DefaultPlugin::ResourceQuota) {
            return Ok(namespaces);
        }
        for write in chargeable_writes(writes).filter(|write| !write.target.namespace.is_empty()) {
            for (_, revision) in &write.preconditions {
                self.storage.wait_until_fresh(*revision).await?;
            }
            if !self
                .cached_quotas(&write.target.namespace)
                .await?
                .is_empty()
            {
                namespaces.insert(write.target.namespace.as_str());
            }
        }
        Ok(namespaces)
    }

    async fn cached_quotas(&self, namespace: &str) -> Result<Vec<Arc<CachedObject>>> {
        let resource_type = self.storage.builtin_type("", "v1", "resourcequotas");
        self.cached(&resource_type, namespace).await
    }

    async fn cached(
        &self,
        resource_type: &Arc<ResourceType>,
        namespace: &str,
    ) -> Result<Vec<Arc<CachedObject>>> {
        let cache = self
            .storage
            .ensure_cache(resource_type)
            .await
            .ok_or_else(|| {
                Status::new(
                    Code::Unavailable,
                    format!("the cache of {} is not ready", resource_type.plural),
                )
            })?;
        Ok(cache
            .snapshot(
                resource_type.storage_prefix(Some(namespace)).as_bytes(),
                || self.storage.watch_cache.applied_revision(),
            )
            .1)
    }

    /// Waits briefly for the status of a new or changed quota. Until it is calculated, the
    /// remaining quota is unknown.
    async fn wait_for_quota_status(
        &self,
        writes: &[PreparedWrite],
        namespaces: &BTreeSet<&str>,
        context: &ChargeContext,
    ) -> Result<()> {
        let start = self.env.now_mono();
        while self.env.now_mono().since(start) < QUOTA_STATUS_TIMEOUT {
            let mut is_pending = false;
            for write in chargeable_writes(writes)
                .filter(|write| namespaces.contains(write.target.namespace.as_str()))
            {
                let charge = full_charge_for(write, context);
                is_pending |= self
                    .cached_quotas(&write.target.namespace)
                    .await?
                    .iter()
                    .any(|quota| charge.needs_status_sync(&quota.value()));
            }
            if !is_pending {
                break;
            }
            self.env.sleep(QUOTA_STATUS_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reads the quotas of the namespaces from the store.
    async fn read_quotas(&self, namespaces: &BTreeSet<&str>) -> Result<Vec<KeyValue>> {
        let resource_type = self.storage.builtin_type("", "v1", "resourcequotas");
        let mut all = Vec::new();
        for namespace in namespaces {
            all.extend(
                self.storage
                    .kv
                    .range(RangeReq::new(KeyRange::prefix(
                        resource_type.storage_prefix(Some(namespace)),
                    )))
                    .await?
                    .kvs,
            );
        }
        Ok(all)
    }

    /// Returns writes that store, unchanged, each namespace whose quota is created or changed. The
    /// new revision makes creates that were prepared without the quota conflict and retry.
    async fn namespace_touch_writes(&self, writes: &[PreparedWrite]) -> Result<Vec<KeyWrite>> {
        let mut touches: Vec<KeyWrite> = Vec::new();
        let changes_quota = |write: &&PreparedWrite| {
            let resource_type = &write.target.resource_type;
            let changed = write.created
                || write
                    .old_object
                    .as_ref()
                    .is_some_and(|old| old["spec"] != write.object["spec"]);
            resource_type.group.is_empty()
                && resource_type.kind == "ResourceQuota"
                && changed
                && matches!(write.write.op, KeyOp::Put(_))
        };
        for write in writes.iter().filter(changes_quota) {
            let key = Target::new(
                &self.storage.builtin_type("", "v1", "namespaces"),
                "",
                &write.target.namespace,
            )
            .key();
            if touches.iter().any(|touch| touch.key == key) || is_written(writes, &key) {
                continue;
            }
            let namespace = self
                .storage
                .kv
                .range(RangeReq::new(KeyRange::single(key.clone())))
                .await?
                .kvs
                .pop();
            let Some(KeyValue {
                value,
                mod_revision,
                ..
            }) = namespace
            else {
                continue;
            };
            // Use the namespace revision that the write was prepared against, if it has one.
            let expected_revision = write
                .preconditions
                .iter()
                .find(|(precondition_key, _)| *precondition_key == key)
                .map_or(mod_revision, |(_, revision)| *revision);
            touches.push(KeyWrite {
                key,
                expected_revision,
                op: KeyOp::Put(value),
            });
        }
        Ok(touches)
    }
}
