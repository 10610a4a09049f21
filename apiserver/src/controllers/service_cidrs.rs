//! The ServiceCIDR controller (upstream's `pkg/controller/servicecidrs`): marks ServiceCIDRs as
//! ready, and keeps a deleted one until no address depends on it.

use std::net::IpAddr;
use std::time::Duration;

use kontiki_machinery::cidr::IpNet;
use kontiki_registry::admission::cluster_ip::{self, MANAGED_BY_ALLOCATOR, MANAGED_BY_LABEL};
use kontiki_registry::json::{list_at, set_at, str_at};
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::env::EnvExt as _;
use crate::verbs::update::Update;

const GROUP: &str = "networking.k8s.io";
pub(super) const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// A check is cheap, because it reads a few objects from the watch cache.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);

const READY_MESSAGE: &str = "Kubernetes Service CIDR is ready";
const TERMINATING_MESSAGE: &str = "There are still IPAddresses referencing the ServiceCIDR, \
    please remove them or create a new ServiceCIDR";

/// Reconciles all ServiceCIDRs periodically while this server is the leader. Never returns.
pub(crate) async fn run(ctx: ControllerContext) {
    // The UIDs of the ServiceCIDRs that were being deleted and unused at the previous check.
    let mut unused = Vec::new();
    loop {
        ctx.env.sleep(RESYNC_INTERVAL).await;
        if !ctx.storage.kv.status().is_leader {
            continue;
        }
        match reconcile(&ctx, &unused).await {
            Ok(still_unused) => unused = still_unused,
            Err(status) => tracing::debug!(%status, "cannot reconcile ServiceCIDRs; retrying"),
        }
    }
}

fn is_deleting(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Returns the UIDs of the ServiceCIDRs that are being deleted and are unused. One is released only
/// when two checks in a row find it so, because an allocation from it may still be in flight.
async fn reconcile(ctx: &ControllerContext, previously_unused: &[Value]) -> Result<Vec<Value>> {
    let objects = ctx.storage.list_cached(GROUP, "servicecidrs", None).await?;
    let mut unused = Vec::new();
    for object in &objects {
        let uid = &object["metadata"]["uid"];
        if !is_deleting(object) {
            set_finalizer(ctx, object, true).await?;
            set_ready(ctx, object, ("True", "", READY_MESSAGE)).await?;
        } else if is_in_use(object, &objects, &allocated_addresses(ctx).await?) {
            set_ready(ctx, object, ("False", "Terminating", TERMINATING_MESSAGE)).await?;
        } else if previously_unused.contains(uid) {
            set_finalizer(ctx, object, false).await?;
        } else {
            unused.push(uid.clone());
        }
    }
    Ok(unused)
}

async fn allocated_addresses(ctx: &ControllerContext) -> Result<Vec<IpAddr>> {
    let objects = ctx
        .storage
        .list_cached_objects(GROUP, "ipaddresses", None)
        .await?;
    Ok(objects
        .iter()
        .filter(|object| object.label(MANAGED_BY_LABEL) == Some(MANAGED_BY_ALLOCATOR))
        .filter_map(|object| object.name_and_parent().0.parse().ok())
        .collect())
}

/// Returns whether an address lies in `deleted`, and in no ServiceCIDR that remains.
fn is_in_use(deleted: &Value, all: &[Value], addresses: &[IpAddr]) -> bool {
    let own: Vec<IpNet> = cluster_ip::cidrs_of(deleted).collect();
    let remaining = all.iter().filter(|object| !is_deleting(object));
    let remaining: Vec<IpNet> = remaining.flat_map(cluster_ip::cidrs_of).collect();
    let is_in = |cidrs: &[IpNet], ip| cidrs.iter().any(|net| cluster_ip::is_allocatable(*net, ip));
    addresses
        .iter()
        .any(|ip| is_in(&own, *ip) && !is_in(&remaining, *ip))
}

async fn set_finalizer(ctx: &ControllerContext, object: &Value, is_wanted: bool) -> Result<()> {
    let mut finalizers = list_at(object, &["metadata", "finalizers"]).to_vec();
    if finalizers.contains(&json!(FINALIZER)) == is_wanted {
        return Ok(());
    }
    finalizers.retain(|name| name != FINALIZER);
    finalizers.extend(is_wanted.then(|| json!(FINALIZER)));
    set_field(ctx, object, ["metadata", "finalizers"], json!(finalizers)).await
}

async fn set_ready(
    ctx: &ControllerContext,
    object: &Value,
    (status, reason, message): (&str, &str, &str),
) -> Result<()> {
    let mut conditions = list_at(object, &["status", "conditions"]).to_vec();
    if conditions
        .iter()
        .any(|c| c["type"] == "Ready" && c["status"] == status)
    {
        return Ok(());
    }
    conditions.retain(|condition| condition["type"] != "Ready");
    conditions.push(json!({
        "type": "Ready",
        "status": status,
        "reason": reason,
        "message": message,
        "lastTransitionTime": ctx.env.now_rfc3339(),
    }));
    set_field(ctx, object, ["status", "conditions"], json!(conditions)).await
}

/// Sets a field, unless it has changed since `object` was read. The next check then tries again.
async fn set_field(
    ctx: &ControllerContext,
    object: &Value,
    path: [&'static str; 2],
    value: Value,
) -> Result<()> {
    let resource_type = ctx.storage.builtin_type(GROUP, "v1", "servicecidrs");
    let target = Target::new(&resource_type, "", str_at(object, &["metadata", "name"]));
    let expected = object[path[0]][path[1]].clone();
    let update = Update::internal(target, move |live| {
        let mut new = live.clone();
        if live[path[0]][path[1]] == expected {
            set_at(&mut new, &path, value.clone());
        }
        Ok(new)
    });
    let options = server_write_options();
    ctx.verbs
        .update(&server_user(), &update, &options)
        .await
        .map(drop)
}
