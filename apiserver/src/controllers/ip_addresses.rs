//! Maintains an `IPAddress` object for the cluster IP of every Service, so that users can see which
//! addresses are allocated, and to which Service.
//!
//! This controller does not allocate addresses: that happens when a Service is written. It creates
//! missing objects and deletes stale ones, which repairs them after a crash, an upgrade or a manual
//! deletion.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_machinery::cidr::IpFamily;
use kontiki_registry::admission::cluster_ip::{self, MANAGED_BY_ALLOCATOR, MANAGED_BY_LABEL};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::resource_type::ResourceType;
use serde_json::{Value, json};

use super::context::ControllerContext;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::storage::cache::resource::ResourceCache;
use crate::verbs::create::NewObject;

/// Delay after a change, which batches bursts of changes. Followers wait longer, and usually find
/// that the leader has done the work.
const LEADER_DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
const FOLLOWER_DEBOUNCE_DELAY: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the `IPAddress` objects in sync with the Services until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    let service_type = ctx.storage.builtin_type("", "v1", "services");
    let address_type = ctx
        .storage
        .builtin_type("networking.k8s.io", "v1", "ipaddresses");
    loop {
        let caches = (
            ctx.storage.ensure_cache(&service_type).await,
            ctx.storage.ensure_cache(&address_type).await,
        );
        let (Some(service_cache), Some(address_cache)) = caches else {
            ctx.env.sleep(RETRY_DELAY).await;
            continue;
        };
        let mut service_changes = service_cache.subscribe();
        let mut address_changes = address_cache.subscribe();
        if let Err(status) = reconcile(&ctx, &address_type, &service_cache, &address_cache).await {
            tracing::debug!(%status, "cannot sync IPAddress objects with Services; retrying");
            ctx.env.sleep(RETRY_DELAY).await;
            continue;
        }
        // `changed()` cannot fail: the senders belong to the caches, which are held here.
        tokio::select! {
            _ = service_changes.changed() => {}
            _ = address_changes.changed() => {}
        }
        ctx.env
            .sleep(if ctx.storage.kv.status().is_leader {
                LEADER_DEBOUNCE_DELAY
            } else {
                FOLLOWER_DEBOUNCE_DELAY
            })
            .await;
    }
}

/// Namespace and name of the Service that owns an address.
type ServiceRef = (String, String);

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

async fn reconcile(
    ctx: &ControllerContext,
    resource_type: &Arc<ResourceType>,
    services: &ResourceCache,
    addresses: &ResourceCache,
) -> Result<()> {
    let list_all = |cache: &ResourceCache, resource_type: &ResourceType| {
        cache
            .snapshot(resource_type.storage_prefix(None).as_bytes(), || {
                ctx.storage.watch_cache.applied_revision()
            })
            .1
    };
    let mut desired: BTreeMap<IpAddr, ServiceRef> = BTreeMap::new();
    for service in list_all(services, &services.resource_type) {
        let service = service.summary();
        let meta = &service["metadata"];
        for address in cluster_ip::of_service(service) {
            desired.insert(
                address,
                (
                    string_or_empty(&meta["namespace"]),
                    string_or_empty(&meta["name"]),
                ),
            );
        }
    }
    for address in list_all(addresses, resource_type) {
        let address = address.summary();
        let meta = &address["metadata"];
        let parent = &address["spec"]["parentRef"];
        let name = string_or_empty(&meta["name"]);
        let owner = (
            string_or_empty(&parent["namespace"]),
            string_or_empty(&parent["name"]),
        );
        // Validation guarantees that the name is an address.
        let Ok(ip) = name.parse() else { continue };
        let is_stale = match desired.get(&ip) {
            Some(service) => parent["resource"] != "services" || *service != owner,
            None => meta["labels"][MANAGED_BY_LABEL] == MANAGED_BY_ALLOCATOR,
        };
        if is_stale {
            let delete_options = DeleteOptions {
                uid: Some(string_or_empty(&meta["uid"])),
                ..DeleteOptions::default()
            };
            ignore_lost_race(
                ctx.verbs
                    .delete(
                        &server_user(),
                        &Target::new(resource_type, "", &name),
                        &delete_options,
                        &server_write_options(),
                    )
                    .await
                    .map(|_| ()),
            )?;
        } else {
            desired.remove(&ip);
        }
    }
    for (address, (namespace, name)) in desired {
        let object = json!({
            "apiVersion": resource_type.api_version(),
            "kind": resource_type.kind,
            "metadata": {
                "name": address,
                "labels": {
                    "ipaddress.kubernetes.io/ip-family": IpFamily::of(address).name(),
                    MANAGED_BY_LABEL: MANAGED_BY_ALLOCATOR,
                },
            },
            "spec": {
                "parentRef": { "resource": "services", "namespace": namespace, "name": name },
            },
        });
        let new = NewObject {
            target: Target::new(resource_type, "", ""),
            body: object,
            is_apply: false,
        };
        ignore_lost_race(
            ctx.verbs
                .create(&server_user(), &new, &server_write_options())
                .await
                .map(|_| ()),
        )?;
    }
    Ok(())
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
