//! The `pods/eviction` subresource: a pod deletion that a PodDisruptionBudget (PDB) can reject. The
//! PDB is decremented in the same transaction that deletes the pod.

use kontiki_base::Code;
use kontiki_registry::authz::User;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json;
use kontiki_registry::selector::LabelSelector;
use kontiki_registry::status::{Cause, Details, Status};
use kontiki_tree::{Value, json};

use super::state::Subresources;
use crate::admission::Admitted;
use crate::admission::security::check_node_delete;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::Target;
use crate::util::conditions::set_condition;
use crate::util::env::EnvExt as _;
use crate::verbs::commit::{CommitOutcome, PreparedWrite};
use crate::verbs::retry::{Attempts, contention_error};
use crate::verbs::update::DerivedUpdate;

/// A PDB with more than this many entries in `disruptedPods` rejects further evictions.
const MAX_DISRUPTED_PODS: usize = 2_000;

impl Subresources {
    /// Admits and executes an Eviction. Either `options` or the Eviction's own delete options can
    /// request a dry run.
    pub(crate) async fn evict(
        &self,
        user: &User,
        target: &Target,
        mut eviction: Value,
        options: &WriteOptions,
    ) -> Result<()> {
        let admitted = self
            .admission
            .admit_request(user, target, "eviction", &mut eviction, options)
            .await?;
        let delete_options = &DeleteOptions::from_body(&eviction["deleteOptions"])?;
        if json::str_at(&eviction, &["metadata", "name"]) != target.name {
            return Err(Status::bad_request(
                "name in URL does not match name in Eviction object",
            ));
        }
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            let mut current = self.storage.read_fresh(target).await?;
            let pod = current
                .value
                .clone()
                .ok_or_else(|| Status::not_found(&target.resource_type, &target.name))?;
            check_node_delete(user, target, &pod)?;
            let mut writes: Vec<PreparedWrite> = Vec::new();
            if !can_ignore_pdb(&pod) {
                writes.extend(
                    self.prepare_pdb_update(admitted.clone(), user, target, &pod, options)
                        .await?,
                );
            }
            if let Some(value) = &mut current.value {
                let message = "Eviction API: evicting";
                let condition = json!({
                    "type": "DisruptionTarget",
                    "status": "True",
                    "reason": "EvictionByEvictionAPI",
                    "message": message,
                });
                set_condition(value, condition, &self.env.now_rfc3339());
            }
            let delete = self.verbs.prepare_admitted_delete(
                admitted.clone(),
                target,
                &current,
                delete_options,
            )?;
            let is_noop = delete.is_noop() && writes.iter().all(PreparedWrite::is_noop);
            if options.dry_run || delete_options.dry_run || (is_noop && options.can_skip_noop()) {
                return Ok(());
            }
            let committing = self
                .verbs
                .commit_delete(&delete, &current, &writes, options);
            if let CommitOutcome::Committed(_) = Box::pin(committing).await? {
                return Ok(());
            }
        }
        Err(contention_error(target))
    }

    /// Prepares the write that decrements the pod's PDB. Returns `None` if no PDB has to be
    /// decremented.
    async fn prepare_pdb_update(
        &self,
        admitted: Admitted,
        user: &User,
        target: &Target,
        pod: &Value,
        options: &WriteOptions,
    ) -> Result<Option<PreparedWrite>> {
        let resource_type = self
            .storage
            .builtin_type("policy", "v1", "poddisruptionbudgets");
        self.storage
            .wait_until_fresh(self.storage.quorum_revision().await?)
            .await?;
        let cache = self
            .storage
            .ensure_cache(&resource_type)
            .await
            .ok_or_else(|| {
                Status::new(
                    Code::Unavailable,
                    "the cache of PodDisruptionBudgets is not ready",
                )
            })?;
        let prefix = resource_type.storage_prefix(Some(&target.namespace));
        cache.check_decodable(prefix.as_bytes())?;
        let (_, pdbs) = cache.snapshot(prefix.as_bytes(), || {
            self.storage.watch_cache.applied_revision()
        });
        let mut matching = Vec::new();
        for pdb in pdbs {
            let selector = pdb.inspect(|pdb| LabelSelector::from_object(&pdb["spec"]["selector"]));
            if selector.await??.matches(pod) {
                matching.push(pdb.parse().await?);
            }
        }
        let pdb = match matching.as_slice() {
            [] => return Ok(None),
            [only] => only,
            _ => {
                return Err(Status::internal(
                    "This pod has more than one PodDisruptionBudget, which the eviction \
                     subresource does not support.",
                ));
            }
        };
        if !is_ready(pod) && can_evict_unhealthy(pdb) {
            return Ok(None);
        }
        let name = pdb["metadata"]["name"].as_str().unwrap_or_default();
        let pdb_target = Target::new(&resource_type, &target.namespace, name);
        let pod_name = target.name.clone();
        let now = self.env.now_rfc3339();
        let update = DerivedUpdate::new(admitted, pdb_target.clone(), move |live| {
            check_and_decrement(live, &pod_name, &now)
        });
        let current = self.storage.read_fresh(&pdb_target).await?;
        self.verbs
            .prepare_derived(user, &update, &current, options)
            .await
            .map(Some)
    }
}

fn can_ignore_pdb(pod: &Value) -> bool {
    let phase = pod["status"]["phase"].as_str().unwrap_or("Pending");
    matches!(phase, "Pending" | "Succeeded" | "Failed")
        || pod["metadata"]["deletionTimestamp"].is_string()
}

fn is_ready(pod: &Value) -> bool {
    json::list_at(pod, &["status", "conditions"])
        .iter()
        .any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// Returns whether a pod that is not ready can be evicted without decrementing the PDB.
fn can_evict_unhealthy(pdb: &Value) -> bool {
    if pdb["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow" {
        return true;
    }
    let count = |field: &str| pdb["status"][field].as_i64().unwrap_or(0);
    count("currentHealthy") >= count("desiredHealthy") && count("desiredHealthy") > 0
}

fn pdb_violation(message: &str, retry_after_seconds: u32) -> Status {
    let cause = Cause {
        reason: "DisruptionBudget".into(),
        message: message.into(),
        field: String::new(),
    };
    Status::new(
        Code::TooManyRequests,
        "Cannot evict pod as it would violate the pod's disruption budget.",
    )
    .with_details(Details {
        causes: vec![cause],
        retry_after_seconds,
        ..Details::default()
    })
}

/// Returns the PDB with one disruption fewer, or an error if it allows none.
fn check_and_decrement(pdb: &Value, pod: &str, now: &str) -> Result<Value> {
    let name = pdb["metadata"]["name"].as_str().unwrap_or_default();
    let status = &pdb["status"];
    let number = |v: &Value| v.as_i64().unwrap_or(0);
    if number(&status["observedGeneration"]) < number(&pdb["metadata"]["generation"]) {
        return Err(pdb_violation(
            &format!("The disruption budget {name} is still being processed by the server."),
            10,
        ));
    }
    let allowed = number(&status["disruptionsAllowed"]);
    let forbidden = |reason: &str| {
        Status::new(
            Code::Forbidden,
            format!("poddisruptionbudgets.policy {name:?} is forbidden: {reason}"),
        )
    };
    if allowed < 0 {
        return Err(forbidden("pdb disruptions allowed is negative"));
    }
    if status["disruptedPods"]
        .as_object()
        .is_some_and(|p| p.len() > MAX_DISRUPTED_PODS)
    {
        return Err(forbidden(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }
    if allowed == 0 {
        return Err(pdb_violation(&no_disruptions_message(pdb, name), 0));
    }
    let mut new = pdb.clone();
    // Mutant M42: an eviction checks the PDB but does not decrement it.
    json::set_at(
        &mut new,
        &["status", "disruptionsAllowed"],
        json!(kontiki_base::mutant!("M42", allowed - 1, allowed)),
    );
    json::set_at(&mut new, &["status", "disruptedPods", pod], json!(now));
    if allowed == 1 {
        set_condition(
            &mut new,
            json!({"type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods"}),
            now,
        );
    }
    Ok(new)
}

fn no_disruptions_message(pdb: &Value, name: &str) -> String {
    let status = &pdb["status"];
    let condition = json::list_at(pdb, &["status", "conditions"])
        .iter()
        .find(|c| c["type"] == "DisruptionAllowed" && c["status"] == "False");
    let text = |c: &Value, field: &str| c[field].as_str().unwrap_or_default().to_owned();
    if let Some(c) = condition.filter(|c| c["reason"] == "SyncFailed") {
        return format!(
            "The disruption budget {name} does not allow evicting pods currently because it \
             failed sync: {}",
            text(c, "message")
        );
    }
    let current = status["currentHealthy"].as_i64().unwrap_or(0);
    let desired = status["desiredHealthy"].as_i64().unwrap_or(0);
    if current <= desired {
        return format!(
            "The disruption budget {name} needs {desired} healthy pods and has {current} currently"
        );
    }
    match condition.filter(|c| !text(c, "message").is_empty()) {
        Some(c) => {
            format!(
                "The disruption budget {name} does not allow evicting pods currently ({}): {}",
                text(c, "reason"),
                text(c, "message")
            )
        }
        None => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pdb_is_decremented_until_no_disruptions_remain() {
        let pdb = json!({
            "metadata": { "name": "b", "generation": 1 },
            "status": {
                "observedGeneration": 1,
                "disruptionsAllowed": 1,
                "currentHealthy": 2,
                "desiredHealthy": 1,
            },
        });
        let decremented = check_and_decrement(&pdb, "p", "2026-01-01T00:00:00Z").unwrap();
        assert_eq!(decremented["status"]["disruptionsAllowed"], 0);
        assert_eq!(
            decremented["status"]["disruptedPods"],
            json!({"p": "2026-01-01T00:00:00Z"})
        );
        let error = check_and_decrement(&decremented, "q", "2026-01-01T00:00:00Z").unwrap_err();
        assert_eq!((error.http_code, error.retry_after()), (429, None));
        let mut unobserved = pdb.clone();
        unobserved["metadata"]["generation"] = json!(2);
        assert_eq!(
            check_and_decrement(&unobserved, "p", "")
                .unwrap_err()
                .retry_after(),
            Some(10)
        );
    }

    #[test]
    fn unhealthy_pod_eviction_follows_the_pdb_policy() {
        let pdb_with = |policy: &str, current: i64| {
            json!({
                "spec": { "unhealthyPodEvictionPolicy": policy },
                "status": { "currentHealthy": current, "desiredHealthy": 2 },
            })
        };
        assert!(can_evict_unhealthy(&pdb_with("AlwaysAllow", 0)));
        assert!(can_evict_unhealthy(&pdb_with("IfHealthyBudget", 2)));
        assert!(!can_evict_unhealthy(&pdb_with("IfHealthyBudget", 1)));
    }
}
