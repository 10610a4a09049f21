//! Maintains an `IPAddress` object for the cluster IP of every Service, so that users can see which
//! addresses are allocated, and to which Service.
//!
//! This controller does not allocate addresses: that happens when a Service is written. It creates
//! missing objects and deletes stale ones, which repairs them after a crash, an upgrade or a manual
//! deletion.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kontiki_base::{Code, Revision};
use kontiki_machinery::cidr::IpFamily;
use kontiki_registry::admission::allocation::Allocation;
use kontiki_registry::admission::cluster_ip::{MANAGED_BY_ALLOCATOR, MANAGED_BY_LABEL};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json::str_at;
use kontiki_tree::json;

use super::context::ControllerContext;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::storage::cache::change::CachedObject;
use crate::storage::cache::index::IndexValue;
use crate::storage::cache::resource::{Cursor, ResourceCache, Step};
use crate::verbs::create::NewObject;

/// Delay after a change, which batches bursts of changes. Followers wait longer, and usually find
/// that the leader has done the work.
const LEADER_DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
const FOLLOWER_DEBOUNCE_DELAY: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the `IPAddress` objects in sync with the Services until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    loop {
        if let Err(status) = follow_changes(&ctx).await {
            tracing::debug!(%status, "cannot sync IPAddress objects with Services; retrying");
            ctx.env.sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the addresses that an object concerns.
type AddressesOf = fn(&CachedObject) -> Vec<IpAddr>;

fn service_addresses(service: &CachedObject) -> Vec<IpAddr> {
    let addresses = service.index_values.iter().filter_map(|value| match value {
        IndexValue::Allocation(Allocation::ClusterIp(ip)) => Some(*ip),
        _ => None,
    });
    addresses.collect()
}

fn own_address(object: &CachedObject) -> Vec<IpAddr> {
    // Validation guarantees that the name is an address.
    object.name_and_parent().0.parse().into_iter().collect()
}

/// Reconciles all addresses, and then those that change. Returns when changes were missed.
async fn follow_changes(ctx: &ControllerContext) -> Result<()> {
    let services = ctx.storage.ready_cache("", "services").await?;
    let addresses = ctx
        .storage
        .ready_cache("networking.k8s.io", "ipaddresses")
        .await?;
    let mut service_changes = services.subscribe();
    let mut address_changes = addresses.subscribe();
    let mut dirty = BTreeSet::new();
    let sources: [(_, AddressesOf); 2] =
        [(&services, service_addresses), (&addresses, own_address)];
    let mut cursors = sources.map(|(cache, addresses_of)| {
        let (_, objects, cursor) = cache.snapshot_with_cursor(b"", || Revision::ZERO);
        dirty.extend(objects.iter().flat_map(|object| addresses_of(object)));
        (cursor, addresses_of)
    });
    loop {
        while let Some(ip) = dirty.pop_first() {
            reconcile(ctx, &services, &addresses, ip).await?;
        }
        // `changed()` cannot fail: the senders belong to the caches, which are held here.
        tokio::select! {
            _ = service_changes.changed() => {}
            _ = address_changes.changed() => {}
        }
        let is_leader = ctx.storage.kv.status().is_leader;
        ctx.env
            .sleep(if is_leader {
                LEADER_DEBOUNCE_DELAY
            } else {
                FOLLOWER_DEBOUNCE_DELAY
            })
            .await;
        for (cursor, addresses_of) in &mut cursors {
            if !collect_changes(cursor, *addresses_of, &mut dirty) {
                return Ok(());
            }
        }
    }
}

/// Adds the addresses of changed objects to `dirty`. Returns false if changes were missed.
fn collect_changes(
    cursor: &mut Cursor,
    addresses_of: AddressesOf,
    dirty: &mut BTreeSet<IpAddr>,
) -> bool {
    loop {
        match cursor.advance(|| Revision::ZERO) {
            Step::Changes(changes) => {
                let objects = changes
                    .iter()
                    .flat_map(|change| change.old.iter().chain(&change.new));
                dirty.extend(objects.flat_map(|object| addresses_of(object)));
            }
            Step::Idle(_) => return true,
            Step::Expired | Step::Terminated => return false,
        }
    }
}

async fn reconcile(
    ctx: &ControllerContext,
    services: &ResourceCache,
    addresses: &ResourceCache,
    ip: IpAddr,
) -> Result<()> {
    let resource_type = &addresses.resource_type;
    let service = services
        .find(IndexValue::Allocation(Allocation::ClusterIp(ip)))
        .pop();
    let owner = service.as_ref().map(|service| service.name_and_parent());
    let target = Target::new(resource_type, "", &ip.to_string());
    if let Some(existing) = addresses.get(&target.key()) {
        let object = existing.value();
        let parent = |field| str_at(&object, &["spec", "parentRef", field]);
        let is_stale = match owner {
            Some(owner) => {
                parent("resource") != "services" || owner != (parent("name"), parent("namespace"))
            }
            None => existing.label(MANAGED_BY_LABEL) == Some(MANAGED_BY_ALLOCATOR),
        };
        if !is_stale {
            return Ok(());
        }
        let options = DeleteOptions {
            uid: Some(str_at(&object, &["metadata", "uid"]).to_owned()),
            ..DeleteOptions::default()
        };
        let deleted = ctx
            .verbs
            .delete(&server_user(), &target, &options, &server_write_options())
            .await;
        ignore_lost_race(deleted.map(drop))?;
    }
    let Some((name, namespace)) = owner else {
        return Ok(());
    };
    let body = json!({
        "apiVersion": resource_type.api_version(),
        "kind": resource_type.kind,
        "metadata": {
            "name": ip,
            "labels": {
                "ipaddress.kubernetes.io/ip-family": IpFamily::of(ip).name(),
                MANAGED_BY_LABEL: MANAGED_BY_ALLOCATOR,
            },
        },
        "spec": { "parentRef": { "resource": "services", "namespace": namespace, "name": name } },
    });
    let new = NewObject {
        target,
        body,
        is_apply: false,
    };
    let created = ctx
        .verbs
        .create(&server_user(), &new, &server_write_options())
        .await;
    ignore_lost_race(created.map(drop))
}

/// Ignores the errors that mean that another server made the same change first.
fn ignore_lost_race(result: Result<()>) -> Result<()> {
    match result {
        Err(status)
            if matches!(
                status.code,
                Code::AlreadyExists | Code::NotFound | Code::Conflict
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}
