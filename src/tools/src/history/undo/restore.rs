//! Carries out the plan that undoes a deletion.
//!
//! All objects are created first, and get the references to their restored owners afterwards. It
//! stops at the first object that is rejected, so that no workload starts without its volume.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_client::json::list_at;
use kontiki_client::kube::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::args::UndoArgs;
use super::cascade::{owner_uid, owners};
use super::plan::{Action, Plan, Step};
use super::recreate;
use crate::history::client::{HistoryClient, status_code};
use crate::history::object::{ObjectId, uid};

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A wait is reported once it has lasted this many attempts.
const QUIET_ATTEMPTS: u32 = 8;

pub(super) async fn run(client: &HistoryClient, plan: &Plan, args: &UndoArgs) -> Result<()> {
    let mut restorer = Restorer {
        client,
        timeout: args.timeout,
        new_uids: BTreeMap::new(),
    };
    for pv in &plan.released {
        let patch = json!({"spec": {"claimRef": {"uid": null, "resourceVersion": null}}});
        let path = pv.path("v1");
        let reserve = async || client.kube.send(Method::PATCH, &path, &patch).await;
        restorer.retry(pv, reserve).await?;
        println!("{pv} reserved");
    }
    for step in &plan.steps {
        let new_uid = restorer.restore(step).await?;
        let old_uid = uid(&step.deleted.object).into();
        restorer.new_uids.insert(old_uid, new_uid);
    }
    for step in plan.steps.iter().filter(|step| !step.is_done()) {
        let deleted = &step.deleted;
        restorer
            .patch_metadata(&deleted.id, &deleted.object, &step.later_owners, &[])
            .await?;
    }
    for orphan in &plan.orphans {
        let reference = std::slice::from_ref(&orphan.reference);
        restorer
            .patch_metadata(&orphan.id, &orphan.object, reference, &[])
            .await?;
        println!("{} adopted", orphan.id);
    }
    Ok(())
}

struct Restorer<'a> {
    client: &'a HistoryClient,
    timeout: Duration,
    /// The UID of each restored object, by its old one.
    new_uids: BTreeMap<String, String>,
}

/// A restored CRD is not served at once, and a restored webhook server must start first.
fn is_temporary(error: &anyhow::Error) -> bool {
    status_code(error).is_none_or(|code| matches!(code, 404 | 409 | 429 | 500..))
}

impl Restorer<'_> {
    async fn retry<T>(&self, id: &ObjectId, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        let mut attempts = 0;
        loop {
            attempts += 1;
            match attempt().await {
                Err(error) if is_temporary(&error) && started.elapsed() < self.timeout => {
                    if attempts == QUIET_ATTEMPTS {
                        eprintln!("retrying {id}: {error:#}");
                    }
                }
                outcome => {
                    return outcome.with_context(|| format!("cannot restore {id} (see --except)"));
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the UID of the object that has the deleted one's place afterwards.
    async fn restore(&self, step: &Step) -> Result<String> {
        match &step.action {
            Action::Restored(live) => return Ok(uid(live).into()),
            Action::Keep(live_uid) => return Ok(live_uid.clone()),
            Action::Create | Action::Replace => {}
        }
        let id = &step.deleted.id;
        let restored = self.retry(id, async || self.write(step).await).await?;
        let restored =
            restored.with_context(|| format!("{id} has been created again meanwhile"))?;
        // Without its old field managers, the next server-side apply would conflict.
        let managers = list_at(&step.deleted.object, &["metadata", "managedFields"]).iter();
        let managers = Vec::from_iter(managers.filter(|entry| entry["subresource"] != "status"));
        self.patch_metadata(id, &restored, &[], &managers).await?;
        println!("{id} restored");
        Ok(uid(&restored).into())
    }

    /// Returns `None` if another object has taken the name since the plan was made.
    async fn write(&self, step: &Step) -> Result<Option<Value>> {
        let id = &step.deleted.id;
        let Some(live) = self.client.live(id, &step.request).await? else {
            return self.create(id, &step.request).await.map(Some);
        };
        // The response to an earlier attempt may have been lost.
        if recreate::stands_for(&live, uid(&step.deleted.object)) {
            return Ok(Some(live));
        }
        if step.action != Action::Replace && !recreate::is_default_service_account(id) {
            return Ok(None);
        }
        let mut request = step.request.clone();
        request["metadata"]["resourceVersion"] = live["metadata"]["resourceVersion"].clone();
        if id.is("", "services") {
            recreate::release_addresses(&mut request, |_| true);
        }
        let path = id.path_for(&request);
        let kube = &self.client.kube;
        kube.send(Method::PUT, &path, &request).await.map(Some)
    }

    async fn create(&self, id: &ObjectId, request: &Value) -> Result<Value> {
        let kube = &self.client.kube;
        let path = id.collection().path_for(request);
        let mut request = request.clone();
        loop {
            let error = match kube.send(Method::POST, &path, &request).await {
                Err(error) if id.is("", "services") => error,
                outcome => return outcome,
            };
            let message = error.to_string();
            let is_taken = |value: &Value| {
                message.contains(&match value {
                    Value::String(ip) => format!(" {ip}: provided IP is already allocated"),
                    port => format!(" {port}: provided port is already allocated"),
                })
            };
            if !recreate::release_addresses(&mut request, is_taken) {
                return Err(error);
            }
            eprintln!("warning: {id} gets another address or node port: {message}");
        }
    }

    /// Adds references to restored owners, and replaces the field managers unless there are none.
    async fn patch_metadata(
        &self,
        id: &ObjectId,
        like: &Value,
        references: &[Value],
        managers: &[&Value],
    ) -> Result<()> {
        if references.is_empty() && managers.is_empty() {
            return Ok(());
        }
        let kube = &self.client.kube;
        let path = id.path_for(like);
        let patch = async || {
            // A controller may have deleted the object again.
            let Some(live) = self.client.live(id, like).await? else {
                return Ok(());
            };
            let mut metadata = json!({"resourceVersion": live["metadata"]["resourceVersion"]});
            if !references.is_empty() {
                metadata["ownerReferences"] = self.merge_owners(owners(&live), references).into();
            }
            if !managers.is_empty() {
                metadata["managedFields"] = json!(managers);
            }
            let patch = json!({ "metadata": metadata });
            kube.send(Method::PATCH, &path, &patch).await.map(drop)
        };
        self.retry(id, patch).await
    }

    /// A controller may already have adopted the object.
    fn merge_owners(&self, current: &[Value], old: &[Value]) -> Vec<Value> {
        let mut merged = current.to_vec();
        for reference in old {
            let Some(new_uid) = self.new_uids.get(owner_uid(reference)) else {
                continue;
            };
            if !merged.iter().any(|other| owner_uid(other) == new_uid) {
                let mut reference = reference.clone();
                reference["uid"] = new_uid.as_str().into();
                merged.push(reference);
            }
        }
        merged
    }
}
