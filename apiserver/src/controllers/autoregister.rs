//! Registers a local APIService for each built-in group version, and for each one that a CRD serves.
//!
//! Only clients read these objects: routing and discovery use the resource table. Built-in ones are
//! never changed or deleted, so servers of different versions do not undo each other's writes.

use std::collections::BTreeMap;

use kontiki_base::Code;
use kontiki_registry::json::str_at;
use kontiki_tree::{Value, json};
use serde::Deserialize;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::conditions::set_condition;
use crate::util::env::EnvExt as _;
use crate::verbs::create::NewObject;
use crate::verbs::transact::WriteOp;
use crate::verbs::update::Update;

const GROUP: &str = "apiregistration.k8s.io";
const RESOURCE: &str = "apiservices";
const CRD_GROUP: &str = "apiextensions.k8s.io";
const CRD_RESOURCE: &str = "customresourcedefinitions";
/// Its value is `onstart` for a built-in API, and `true` for that of a CRD.
const MANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// etcd allows at most 128 operations.
const MAX_WRITES_PER_TXN: usize = 100;

const CRD_GROUP_PRIORITY: u16 = 1_000;
const CRD_VERSION_PRIORITY: u16 = 100;
/// The names, group priorities and version priorities that kube-apiserver registers.
const BUILT_IN: &[(&str, u16, u16)] = &[
    ("v1.", 18_000, 1),
    ("v1.apps", 17_800, 15),
    ("v1.events.k8s.io", 17_750, 15),
    ("v1.authentication.k8s.io", 17_700, 15),
    ("v1.authorization.k8s.io", 17_600, 15),
    ("v1.autoscaling", 17_500, 15),
    ("v2.autoscaling", 17_500, 30),
    ("v1.batch", 17_400, 15),
    ("v1.certificates.k8s.io", 17_300, 15),
    ("v1.networking.k8s.io", 17_200, 15),
    ("v1.policy", 17_100, 15),
    ("v1.rbac.authorization.k8s.io", 17_000, 15),
    ("v1.storage.k8s.io", 16_800, 15),
    ("v1.admissionregistration.k8s.io", 16_700, 15),
    ("v1.apiextensions.k8s.io", 16_700, 15),
    ("v1.scheduling.k8s.io", 16_600, 15),
    ("v1.coordination.k8s.io", 16_500, 15),
    ("v1.node.k8s.io", 16_300, 15),
    ("v1.discovery.k8s.io", 16_200, 15),
    ("v1.resource.k8s.io", 16_200, 21),
    ("v1.flowcontrol.apiserver.k8s.io", 16_100, 21),
    ("v1.storagemigration.k8s.io", 15_800, 15),
];

/// A CRD without its schemas, which are expensive to parse.
#[derive(Deserialize)]
struct Crd {
    spec: CrdSpec,
}

#[derive(Deserialize)]
struct CrdSpec {
    group: String,
    versions: Vec<CrdVersion>,
}

#[derive(Deserialize)]
struct CrdVersion {
    name: String,
    #[serde(default)]
    served: bool,
}

/// Creates the APIServices of the built-in groups that are missing.
pub(super) async fn ensure_built_in(ctx: &ControllerContext) -> Result<()> {
    let mut desired = Vec::new();
    for &(name, group_priority, version_priority) in BUILT_IN {
        desired.push(api_service(
            name,
            "onstart",
            group_priority,
            version_priority,
        ));
    }
    create_missing(ctx, desired).await?;
    mark_available(ctx).await
}

/// Maintains the APIServices of CRDs, and the status of all local ones, until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    let kinds = [(GROUP, RESOURCE), (CRD_GROUP, CRD_RESOURCE)];
    reconcile_loop::run_controller(&ctx, "autoregister", &kinds, || reconcile(&ctx)).await;
}

async fn reconcile(ctx: &ControllerContext) -> Result<()> {
    reconcile_loop::defer_to_leader(ctx).await;
    // These are read first, so that the CRD of each is already cached.
    let mut managed = list(ctx).await?;
    managed.retain(|live| {
        let metadata = &live["metadata"];
        metadata["labels"][MANAGED_LABEL] == "true" && metadata["deletionTimestamp"].is_null()
    });
    let desired = desired_for_crds(ctx).await?;
    for live in &managed {
        let target = target_of(ctx, live);
        match desired.get(&target.name) {
            None => ctx.delete_object(&target, live).await?,
            Some(object) if object["spec"] == live["spec"] => {}
            Some(object) => {
                let restore = |new: &mut Value| new["spec"] = object["spec"].clone();
                ctx.update_object(&target, restore).await?;
            }
        }
    }
    create_missing(ctx, desired.into_values().collect()).await?;
    mark_available(ctx).await
}

/// Returns the APIServices that the CRDs need, by name.
async fn desired_for_crds(ctx: &ControllerContext) -> Result<BTreeMap<String, Value>> {
    let crds = ctx
        .storage
        .list_cached_objects(CRD_GROUP, CRD_RESOURCE, None)
        .await?;
    let mut desired = BTreeMap::new();
    for crd in crds {
        // A CRD without these fields serves nothing.
        let Ok(Crd { spec }) = serde_json::from_slice::<Crd>(&crd.json()) else {
            continue;
        };
        for version in spec.versions {
            let name = format!("{}.{}", version.name, spec.group);
            if version.served {
                let object = api_service(&name, "true", CRD_GROUP_PRIORITY, CRD_VERSION_PRIORITY);
                desired.insert(name, object);
            }
        }
    }
    Ok(desired)
}

fn api_service(name: &str, managed: &str, group_priority: u16, version_priority: u16) -> Value {
    let (version, group) = name.split_once('.').unwrap_or_default();
    json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": name, "labels": {MANAGED_LABEL: managed}},
        "spec": {
            "group": group,
            "version": version,
            "groupPriorityMinimum": group_priority,
            "versionPriority": version_priority,
        },
    })
}

fn target_of(ctx: &ControllerContext, object: &Value) -> Target {
    let resource_type = ctx.storage.builtin_type(GROUP, "v1", RESOURCE);
    Target::new(&resource_type, "", str_at(object, &["metadata", "name"]))
}

/// Skips objects that cannot be decoded, which must not hold up the bootstrap.
async fn list(ctx: &ControllerContext) -> Result<Vec<Value>> {
    let cache = ctx.storage.ready_cache(GROUP, RESOURCE).await?;
    let prefix = cache.resource_type.storage_prefix(None);
    let (_, objects) = cache.snapshot(prefix.as_bytes(), || {
        ctx.storage.watch_cache.applied_revision()
    });
    Ok(objects.iter().map(|object| object.value()).collect())
}

async fn create_missing(ctx: &ControllerContext, desired: Vec<Value>) -> Result<()> {
    let cache = ctx.storage.ready_cache(GROUP, RESOURCE).await?;
    let mut writes = Vec::new();
    for body in desired {
        let target = target_of(ctx, &body);
        let key = target.key();
        if cache.get(&key).is_none() && !cache.is_undecodable(&key) {
            writes.push(WriteOp::Create(NewObject {
                target,
                body,
                is_apply: false,
            }));
        }
    }
    commit(ctx, &writes).await
}

async fn mark_available(ctx: &ControllerContext) -> Result<()> {
    let now = ctx.env.now_rfc3339();
    let mut writes = Vec::new();
    for object in list(ctx).await? {
        if with_local_condition(&object, &now) != object {
            let target = target_of(ctx, &object);
            let update = Update::internal(target, |live| Ok(with_local_condition(live, &now)));
            writes.push(WriteOp::Update(update));
        }
    }
    commit(ctx, &writes).await
}

fn with_local_condition(object: &Value, now: &str) -> Value {
    let mut new = object.clone();
    if object["spec"].is_object() && object["spec"]["service"].is_null() {
        let condition = json!({
            "type": "Available",
            "status": "True",
            "reason": "Local",
            "message": "Local APIServices are always available",
        });
        set_condition(&mut new, condition, now);
    }
    new
}

/// Returns when the caches have these writes, or those of a server that was faster.
async fn commit(ctx: &ControllerContext, writes: &[WriteOp<'_>]) -> Result<()> {
    let user = server_user();
    let options = server_write_options();
    for batch in writes.chunks(MAX_WRITES_PER_TXN) {
        match ctx.verbs.transact(&user, batch, &options).await {
            Err(status) if status.code != Code::AlreadyExists => return Err(status),
            _ => ctx.storage.sync_caches().await?,
        }
    }
    Ok(())
}
