//! The CRD controller: accepts names, establishes CRDs and serves their resources. When a CRD is
//! deleted, it deletes the custom resources first.

use std::time::Duration;

use kontiki_registry::json;
use kontiki_registry::strategy::crd::{is_established, storage_version};
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use crate::error::Result;
use crate::extensions::crd::naming::{self, NamingDecision};
use crate::extensions::crd::resource_types::{served_resources, storage_type};
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::conditions::set_condition;
use crate::util::env::EnvExt as _;
use crate::verbs::update::Update;

/// The finalizer that keeps a CRD until its objects are deleted.
const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Delay before retrying unfinished work.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the served resources in sync with the CRDs. Every server runs this controller, and all of
/// them compute the same writes.
pub(crate) async fn run(ctx: ControllerContext) {
    let resource_type =
        ctx.storage
            .builtin_type("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let mut served = Vec::new();
    loop {
        let Some(cache) = ctx.storage.ensure_cache(&resource_type).await else {
            ctx.env.sleep(RETRY_DELAY).await;
            continue;
        };
        let mut changes = cache.subscribe();
        while cache.phase() == crate::storage::cache::resource::Phase::Ready {
            changes.mark_unchanged();
            let (_, objects) = cache
                .snapshot(resource_type.storage_prefix(None).as_bytes(), || {
                    ctx.storage.watch_cache.applied_revision()
                });
            let crds: Vec<Value> = objects.iter().map(|o| o.value()).collect();
            // Rebuild only if a field that affects serving has changed, and not for other changes
            // such as most conditions.
            let fingerprints: Vec<Value> = crds.iter().map(serving_fingerprint).collect();
            if fingerprints != served {
                ctx.storage
                    .set_kinds(served_resources(&crds, &ctx.storage.kinds()));
                served = fingerprints;
            }
            let mut all_done = true;
            for (crd, naming) in crds.iter().zip(naming::decide_names(&crds)) {
                match reconcile(&ctx, crd, &naming).await {
                    Ok(done) => all_done &= done,
                    Err(status) => {
                        tracing::debug!(%status, "cannot reconcile a CRD; retrying");
                        all_done = false;
                    }
                }
            }
            let delay = if all_done {
                Duration::from_secs(3_600)
            } else {
                RETRY_DELAY
            };
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = ctx.env.sleep(delay) => {}
                () = ctx.shutdown.wait() => return,
            }
        }
    }
}

/// Returns the parts of a CRD that determine its resource types.
fn serving_fingerprint(crd: &Value) -> Value {
    let meta = &crd["metadata"];
    let is_terminating = meta["deletionTimestamp"].is_string();
    json!([
        meta["uid"],
        meta["generation"],
        is_terminating,
        is_established(crd),
        crd["status"]["acceptedNames"]
    ])
}

/// Reconciles one CRD. Returns `true` if nothing is left to do.
async fn reconcile(ctx: &ControllerContext, crd: &Value, naming: &NamingDecision) -> Result<bool> {
    let resource_type =
        ctx.storage
            .builtin_type("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let target = Target::new(&resource_type, "", json::str_at(crd, &["metadata", "name"]));
    let user = server_user();
    let options = server_write_options();
    if crd["metadata"]["deletionTimestamp"].is_string() {
        if !delete_crd_objects(ctx, crd).await? {
            return Ok(false);
        }
        let remove_finalizer = Update::internal(target, |live| {
            let mut new = live.clone();
            json::ensure_list(&mut new, &["metadata", "finalizers"])
                .retain(|f| f != CLEANUP_FINALIZER);
            Ok(new)
        });
        return ctx
            .verbs
            .update(&user, &remove_finalizer, &options)
            .await
            .map(|_| true);
    }
    let now = ctx.env.now_rfc3339();
    if with_status_and_finalizer(crd, naming, &now) == *crd {
        return Ok(true);
    }
    let generation = crd["metadata"]["generation"].clone();
    let update_status = Update::internal(target, move |live| {
        // The naming decision holds only for the generation that it was made for. A newer
        // generation triggers its own reconcile.
        Ok(if live["metadata"]["generation"] == generation {
            with_status_and_finalizer(live, naming, &now)
        } else {
            live.clone()
        })
    });
    ctx.verbs
        .update(&user, &update_status, &options)
        .await
        .map(|_| true)
}

/// Returns the CRD with its desired status and the clean-up finalizer.
fn with_status_and_finalizer(live: &Value, naming: &NamingDecision, now: &str) -> Value {
    let mut new = live.clone();
    let condition = |kind: &str, status: &str, reason: &str, message: &str| {
        json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
        })
    };
    json::set_at(
        &mut new,
        &["status", "acceptedNames"],
        naming.accepted.clone(),
    );
    // The conditions get none, because servers of an earlier version would remove it again.
    json::set_at(
        &mut new,
        &["status", "observedGeneration"],
        live["metadata"]["generation"].clone(),
    );
    let names = match &naming.conflict {
        None => condition("NamesAccepted", "True", "NoConflicts", "no conflicts found"),
        Some((reason, message)) => condition("NamesAccepted", "False", reason, message),
    };
    set_condition(&mut new, names, now);
    if !is_established(live) {
        let established = match naming.conflict {
            None => condition(
                "Established",
                "True",
                "InitialNamesAccepted",
                "the initial names have been accepted",
            ),
            Some(_) => condition(
                "Established",
                "False",
                "NotAccepted",
                "not all names are accepted",
            ),
        };
        set_condition(&mut new, established, now);
    }
    if let Some(storage) = storage_version(live).map(|v| v["name"].clone()) {
        let stored = json::ensure_list(&mut new, &["status", "storedVersions"]);
        if !stored.contains(&storage) {
            stored.push(storage);
        }
    }
    let finalizers = json::ensure_list(&mut new, &["metadata", "finalizers"]);
    if !finalizers.iter().any(|f| f == CLEANUP_FINALIZER) {
        finalizers.push(json!(CLEANUP_FINALIZER));
    }
    new
}

/// Deletes the objects of a CRD. Returns `true` if none remain.
async fn delete_crd_objects(ctx: &ControllerContext, crd: &Value) -> Result<bool> {
    let Some(resource_type) = storage_type(crd) else {
        return Ok(true);
    };
    ctx.verbs
        .delete_all(&resource_type, "", &server_write_options())
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_update_is_idempotent() {
        let names = json!({"plural": "foos", "kind": "Foo"});
        let live = json!({
            "metadata": { "name": "foos.ex.com" },
            "spec": { "names": names, "versions": [{ "name": "v1", "storage": true }] },
        });
        let no_conflict = NamingDecision {
            accepted: names,
            conflict: None,
        };
        let established = with_status_and_finalizer(&live, &no_conflict, "t1");
        assert_eq!(established["status"]["storedVersions"], json!(["v1"]));
        assert_eq!(
            established["status"]["conditions"][1]["type"],
            "Established"
        );
        assert_eq!(
            established["metadata"]["finalizers"],
            json!([CLEANUP_FINALIZER])
        );
        assert_eq!(
            with_status_and_finalizer(&established, &no_conflict, "t2"),
            established,
            "transition times should change only with the status"
        );
        let conflicting = NamingDecision {
            conflict: Some(("KindConflict", "x".into())),
            ..no_conflict
        };
        let rejected = with_status_and_finalizer(&live, &conflicting, "t1");
        assert_eq!(
            rejected["status"]["conditions"][0]["reason"],
            "KindConflict"
        );
        assert_eq!(rejected["status"]["conditions"][1]["status"], "False");
        assert_eq!(
            with_status_and_finalizer(&established, &conflicting, "t2")["status"]["conditions"][1]
                ["status"],
            "True",
            "an established CRD should stay established"
        );
    }
}
