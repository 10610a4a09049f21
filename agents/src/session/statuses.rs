//! Pod statuses on their way up: a batch is one transaction where possible. A status that says what the API says already is not
//! written; a pod that has been terminated on its node is then removed, that very one and no other of its name.

use futures::future::join_all;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid, limits};
use kontiki_client::api::{Client, DeleteOptions};
use kontiki_client::error::ApiError;
use kontiki_control::conditions::{RESIZE_IN_PROGRESS, RESIZE_PENDING};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use kontiki_proto::node::PodStatus;
use serde_json::{Value, json};

use crate::informer::Caches;

/// Finished pods are removed from the API so many at a time.
const REMOVALS_AT_ONCE: usize = 32;

/// Conditions that a node takes away again when they hold no more.
const PASSING: [&str; 2] = [RESIZE_PENDING, RESIZE_IN_PROGRESS];

/// A status to be written.
struct Write {
    uid: String,
    key: ObjectKey,
    patch: Value,
}

/// Stores a batch, and names the pods that were refused for now. On an error the agent sends all of it again; what was stored already is
/// then found to be so.
pub(super) async fn store(caches: &Caches, node: &str, statuses: &[PodStatus]) -> Result<Vec<String>, ApiError> {
    let client = caches.client.as_manager("kubelet");
    caches.metrics.pod_statuses.inc_by(statuses.len() as u64);
    let writes: Vec<Write> = statuses.iter().filter_map(|s| write_of(caches, node, s)).collect();
    let mut refused = Vec::new();
    let mut note = |uid: &str, outcome: Result<(), ApiError>| match outcome {
        // A webhook that is down refuses this one, and a later one may be that of its own pod.
        Err(error) if error.code == Code::Internal => {
            tracing::debug!(node, uid, %error, "a status is refused for now");
            refused.push(uid.to_owned());
            Ok(())
        }
        other => other,
    };
    for batch in writes.chunks(limits::STATUS_BATCH) {
        let all = batch.iter().map(|w| client.patch_write(Kind::Pod, &w.key, "status", PatchType::Strategic, &w.patch)).collect();
        let Err(error) = client.transact(all).await else { continue };
        // One that cannot be written must not hold the others up.
        tracing::debug!(node, %error, pods = batch.len(), "statuses are written one by one");
        for write in batch {
            note(&write.uid, settle(client.patch(Kind::Pod, &write.key, "status", PatchType::Strategic, &write.patch).await))?;
        }
    }
    let finished: Vec<&PodStatus> = statuses.iter().filter(|s| s.finished_deleting).collect();
    for batch in finished.chunks(REMOVALS_AT_ONCE) {
        let removed = join_all(batch.iter().map(|status| remove(caches, &client, node, status))).await;
        batch.iter().zip(removed).try_for_each(|(status, outcome)| note(&status.uid, outcome))?;
    }
    Ok(refused)
}

/// The write that a status needs; `None`: it is not this node's pod, or the API says the same already.
fn write_of(caches: &Caches, node: &str, status: &PodStatus) -> Option<Write> {
    let key = ObjectKey::new(status.namespace.clone(), status.name.clone());
    let said: Value = match serde_json::from_slice(&status.status_json) {
        Ok(said @ Value::Object(_)) => said,
        Ok(_) => return None,
        Err(error) => {
            tracing::warn!(node, pod = %key, %error, "unreadable pod status");
            return None;
        }
    };
    let write = |said| Write { uid: status.uid.clone(), key: key.clone(), patch: patch_of(&status.uid, said) };
    let world = caches.world();
    if let Some(pod) = world.pods.packed(&key) {
        if meta::uid(&pod.metadata).0 != status.uid || meta::node_of(pod) != node {
            return None;
        }
        let raw = serde_json::from_slice::<Value>(pod.json()).ok();
        if let Some(present) = raw.as_ref().map(|pod| &pod["status"]) {
            let said = without_what_passed(present, said);
            return (!says_the_same(present, &said)).then(|| write(said));
        }
    }
    Some(write(said))
}

/// Conditions that a node takes away again. They are merged by their type, so one that is not said any more has to be deleted.
fn without_what_passed(present: &Value, mut said: Value) -> Value {
    let kinds = |status: &Value| -> Vec<String> {
        let all = status["conditions"].as_array().into_iter().flatten();
        all.filter_map(|c| c["type"].as_str().map(str::to_owned)).collect()
    };
    let still = kinds(&said);
    let passed = kinds(present).into_iter().filter(|kind| PASSING.contains(&kind.as_str()) && !still.contains(kind));
    let passed: Vec<Value> = passed.map(|kind| json!({ "type": kind, "$patch": "delete" })).collect();
    if let Some(conditions) = said.get_mut("conditions").and_then(Value::as_array_mut) {
        conditions.extend(passed);
    }
    said
}

/// The patch that says a status. Conditions are merged, because others have some of their own. Addresses are replaced: those of a sandbox
/// that is gone must not stay beside the new ones, where endpoints would find them.
fn patch_of(uid: &str, mut said: Value) -> Value {
    for field in ["podIPs", "hostIPs"] {
        if let Some(addresses) = said.get_mut(field).and_then(Value::as_array_mut) {
            addresses.push(json!({ "$patch": "replace" }));
        }
    }
    json!({ "metadata": { "uid": uid }, "status": said })
}

/// Whether all that is said stands in the present status. Conditions compare one by one: others may have some of their own.
fn says_the_same(present: &Value, said: &Value) -> bool {
    let Some(said) = said.as_object() else { return true };
    said.iter().all(|(field, value)| {
        if field != "conditions" {
            return present.get(field).unwrap_or(&Value::Null) == value;
        }
        let has = |c: &Value| present["conditions"].as_array().into_iter().flatten().any(|p| p["type"] == c["type"] && covers(p, c));
        value.as_array().into_iter().flatten().all(has)
    })
}

fn covers(present: &Value, said: &Value) -> bool {
    said.as_object().into_iter().flatten().all(|(k, v)| present.get(k) == Some(v))
}

/// A pod that is gone, or another one by now, needs no status.
fn settle<T>(result: Result<T, ApiError>) -> Result<(), ApiError> {
    match result {
        Ok(_) => Ok(()),
        Err(e) if matches!(e.code, Code::NotFound | Code::Conflict | Code::FailedPrecondition | Code::Invalid | Code::Forbidden) => {
            tracing::debug!(error = %e, "status is dropped");
            Ok(())
        }
        // The agent would come back with it, and be sent away again.
        Err(e) if matches!(e.code, Code::TooLarge | Code::BadRequest) => {
            tracing::warn!(error = %e, "a status that the API will never take is dropped");
            Ok(())
        }
        Err(e) => Err(e),
    }
}

async fn remove(caches: &Caches, client: &Client, node: &str, status: &PodStatus) -> Result<(), ApiError> {
    let key = ObjectKey::new(status.namespace.clone(), status.name.clone());
    let foreign = caches.world().pods.get(&key).is_some_and(|p| meta::uid(&p.metadata).0 == status.uid && meta::node_of(p) != node);
    if foreign {
        return Ok(());
    }
    let options = DeleteOptions { uid: Some(Uid(status.uid.clone())), grace: Some(0), ..DeleteOptions::default() };
    settle(client.delete(Kind::Pod, &key, &options).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_pass_ends_the_session() {
        let refused = |code| settle::<()>(Err(ApiError::new("patch", code, "no")));
        for code in [Code::NotFound, Code::Conflict, Code::Invalid, Code::TooLarge, Code::BadRequest] {
            assert_eq!(refused(code).map_err(|e| e.code), Ok(()), "the same answer would come again");
        }
        for code in [Code::NoLeader, Code::Timeout, Code::NoSpace] {
            assert_eq!(refused(code).map_err(|e| e.code), Err(code));
        }
    }

    #[test]
    fn a_resize_that_is_done_leaves_no_condition() {
        let condition = |kind: &str| json!({ "type": kind, "status": "True" });
        let present = json!({ "conditions": [condition("Ready"), condition("PodResizeInProgress"), condition("example.com/own")] });
        let said = without_what_passed(&present, json!({ "conditions": [condition("Ready")] }));
        assert!(!says_the_same(&present, &said));
        assert_eq!(said["conditions"][1], json!({ "type": "PodResizeInProgress", "$patch": "delete" }));
        assert_eq!(said["conditions"].as_array().map(Vec::len), Some(2), "others' stay");
        let same = without_what_passed(&present, present.clone());
        assert!(says_the_same(&present, &same));
    }

    #[test]
    fn only_news_is_written() {
        let present = json!({
            "phase": "Running",
            "podIP": "10.0.0.1",
            "conditions": [{ "type": "Ready", "status": "True", "lastTransitionTime": "t" }, { "type": "PodScheduled", "status": "True" }],
        });
        let ready = |status: &str| json!([{ "type": "Ready", "status": status }]);
        assert!(says_the_same(&present, &json!({ "phase": "Running", "conditions": ready("True") })));
        assert!(!says_the_same(&present, &json!({ "phase": "Running", "conditions": ready("False") })));
        assert!(!says_the_same(&present, &json!({ "phase": "Failed" })));
        assert!(!says_the_same(&present, &json!({ "startTime": "t" })));
    }

    #[test]
    fn new_addresses_take_the_place_of_the_old_ones() {
        let ready = json!([{ "type": "Ready", "status": "True" }]);
        let said = json!({ "podIP": "10.0.0.2", "podIPs": [{ "ip": "10.0.0.2" }], "hostIPs": [{ "ip": "10.9.0.1" }], "conditions": ready });
        let patch = patch_of("u", said);
        let replaced = |ip: &str| json!([{ "ip": ip }, { "$patch": "replace" }]);
        assert_eq!(patch["status"]["podIPs"], replaced("10.0.0.2"), "the API merges this list by address");
        assert_eq!(patch["status"]["hostIPs"], replaced("10.9.0.1"));
        assert_eq!((&patch["metadata"]["uid"], &patch["status"]["conditions"]), (&json!("u"), &ready), "others keep their conditions");
        assert_eq!(patch_of("u", json!({ "phase": "Pending" }))["status"], json!({ "phase": "Pending" }));
    }
}
