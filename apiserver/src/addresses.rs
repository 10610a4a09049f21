//! The address of every Service as an object of its own, an `IPAddress`: so that people see which are taken, and by whom.
//!
//! Addresses are given when a Service is written, and nothing here decides about them. What is missing is added, what is left over goes: after
//! a crash, an upgrade, or a deletion by hand the objects are right again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::row::Row;
use serde_json::{Value, json};

use crate::bootstrap::{options, server_user};
use crate::cache::row::RowCache;
use crate::core::Core;
use crate::error::Result;
use crate::verbs::Target;
use crate::verbs::create::NewObject;

/// Wait after a change: several come together. Servers that do not lead the store wait longer, and mostly find it done.
const GATHER: Duration = Duration::from_millis(50);
const GATHER_BEHIND: Duration = Duration::from_secs(3);
/// Wait before a failed attempt is repeated.
const RETRY: Duration = Duration::from_secs(1);

/// Label that tells our objects from those that people make.
const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const MANAGER: &str = "ipallocator.k8s.io";

/// Keeps the objects in step with the Services until the server ends.
pub(crate) async fn run(core: Arc<Core>) {
    let (services, addresses) = (core.builtin("", "v1", "services"), core.builtin("networking.k8s.io", "v1", "ipaddresses"));
    loop {
        let caches = (core.cache(&services).await, core.cache(&addresses).await);
        let (Some(taken), Some(shown)) = caches else {
            core.env.sleep(RETRY).await;
            continue;
        };
        let (mut one, mut other) = (taken.subscribe(), shown.subscribe());
        if let Err(status) = settle(&core, &addresses, &taken, &shown).await {
            tracing::debug!(%status, "the addresses of services are not up to date");
            core.env.sleep(RETRY).await;
            continue;
        }
        // Neither sender can be gone: the caches are held here.
        tokio::select! {
            _ = one.changed() => {}
            _ = other.changed() => {}
        }
        core.env.sleep(if core.kv.status().is_leader { GATHER } else { GATHER_BEHIND }).await;
    }
}

/// Owner of an address: namespace and name of a Service.
type Owner = (String, String);

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

async fn settle(core: &Core, row: &Arc<Row>, services: &RowCache, addresses: &RowCache) -> Result<()> {
    let everything = |cache: &RowCache, row: &Row| cache.snapshot(row.storage_prefix(None).as_bytes(), || core.hub.applied()).1;
    let mut wanted: BTreeMap<String, Owner> = BTreeMap::new();
    for service in everything(services, &services.row) {
        let service = service.gist();
        let (address, meta) = (text(&service["spec"]["clusterIP"]), &service["metadata"]);
        if !matches!(address.as_str(), "" | "None") {
            wanted.insert(address, (text(&meta["namespace"]), text(&meta["name"])));
        }
    }
    for address in everything(addresses, row) {
        let address = address.gist();
        let (meta, parent) = (&address["metadata"], &address["spec"]["parentRef"]);
        let name = text(&meta["name"]);
        let owner = (text(&parent["namespace"]), text(&parent["name"]));
        let stale = match wanted.get(&name) {
            Some(service) => parent["resource"] != "services" || *service != owner,
            None => meta["labels"][MANAGED_BY] == MANAGER,
        };
        if stale {
            let how = DeleteOptions { uid: Some(text(&meta["uid"])), ..DeleteOptions::default() };
            passed_over(core.delete(&server_user(), &Target::of(row, "", &name), &how, &options()).await.map(|_| ()))?;
        } else {
            wanted.remove(&name);
        }
    }
    for (address, (namespace, name)) in wanted {
        let object = json!({
            "apiVersion": row.api_version(),
            "kind": row.kind,
            "metadata": {"name": address, "labels": {"ipaddress.kubernetes.io/ip-family": "IPv4", MANAGED_BY: MANAGER}},
            "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}},
        });
        let new = NewObject { target: Target::of(row, "", ""), body: object, applied: false };
        passed_over(core.create(&server_user(), &new, &options()).await.map(|_| ()))?;
    }
    Ok(())
}

/// Another server was faster.
fn passed_over(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(status) if matches!(status.code, Code::AlreadyExists | Code::NotFound | Code::Conflict) => Ok(()),
        other => other,
    }
}
