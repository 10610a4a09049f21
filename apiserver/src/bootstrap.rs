//! Objects that a cluster has from its first minute: four namespaces, a class of volumes, and the Services through which pods find the API and names.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::{Code, disk};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::rbac::User;
use kontiki_registry::val;
use kontiki_registry::write_rules::Write;
use serde_json::{Value, json};

use crate::core::Core;
use crate::error::Result;
use crate::servers::{self, Roll};
use crate::verbs::create::NewObject;
use crate::verbs::update::Update;
use crate::verbs::{Target, WriteOptions};
use crate::{access, fairness};

/// Namespaces that are always there.
const NAMESPACES: &[&str] = &["default", "kube-system", "kube-public", "kube-node-lease"];
/// Priorities of what a cluster cannot do without.
const PRIORITY_CLASSES: &[(&str, i64, &str)] = &[
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
    ("system-node-critical", 2_000_001_000, "Used for system critical pods that must not be moved from their current node."),
];
/// Wait before a failed attempt is repeated, and between two looks at what is there. A look costs nothing: it is one into the caches.
const RETRY: Duration = Duration::from_secs(1);

/// Creates what is missing as soon as the store has a leader, and whatever of it somebody deletes. Every server does this; whoever comes
/// second finds it done.
pub(crate) async fn run(core: Arc<Core>) {
    let mut known = core.advertise.now();
    first(&core).await;
    let mut roll = Roll::default();
    loop {
        core.env.sleep(RETRY).await;
        let store = core.kv.status();
        if !store.has_leader {
            continue;
        }
        let mut outcome = ensure_all(&core).await.and(ensure_names(&core).await);
        let servers = core.advertise.now();
        if store.is_leader && servers != known && lead_to_all(&core).await.is_ok() {
            known.clone_from(&servers);
        }
        // One server asks for all, and one that is alone need not ask.
        if store.is_leader && servers.len() > 1 {
            let living = roll.call(&core.env, &servers).await;
            outcome = outcome.and(lead_to(&core, &living).await);
        }
        if let Err(status) = outcome {
            tracing::debug!(%status, "bootstrap objects are not in place");
        }
    }
}

/// The same for the objects of priority and fairness, whenever one of them changes.
pub(crate) async fn keep_flows(core: Arc<Core>) {
    fairness::keep::tend(core, &server_user(), &options()).await;
}

async fn first(core: &Arc<Core>) {
    loop {
        let status = core.kv.status();
        if !status.has_leader {
            tokio::select! {
                () = core.kv.status_changed(status) => {}
                () = core.env.sleep(RETRY) => {}
            }
            continue;
        }
        match all(core).await {
            Ok(()) => return tracing::info!("bootstrap objects are in place"),
            Err(status) => {
                tracing::debug!(%status, "bootstrap is not done yet");
                core.env.sleep(RETRY).await;
            }
        }
    }
}

/// The server itself, as a user.
pub(crate) fn server_user() -> User {
    User { name: "system:apiserver".into(), groups: vec!["system:masters".into(), "system:authenticated".into()], ..User::default() }
}

/// Options of the server's own writes.
pub(crate) fn options() -> WriteOptions {
    WriteOptions { manager: "kube-apiserver".into(), own: true, ..WriteOptions::default() }
}

async fn all(core: &Arc<Core>) -> Result<()> {
    ensure_namespaces(core).await?;
    access::ensure_defaults(core).await?;
    fairness::keep::ensure(core, &server_user(), &options()).await?;
    ensure_all(core).await?;
    // Servers may be others than at the last start.
    lead_to_all(core).await?;
    match ensure_names(core).await {
        // In a cluster that is older than this Service another one may have its address. Everything else goes on.
        Err(status) if status.code == Code::Invalid => {
            tracing::warn!(%status, "the cluster's name server has no Service: give the one that has its address another");
            Ok(())
        }
        done => done,
    }
}

/// The Service of the cluster's name server: every node answers at its address.
async fn ensure_names(core: &Arc<Core>) -> Result<()> {
    ensure(core, ("", "services"), "kube-system", names(core)).await.map(drop)
}

/// Makes the Service `kubernetes` lead to all servers, and to none that there was before.
async fn lead_to_all(core: &Arc<Core>) -> Result<()> {
    let row = core.builtin("discovery.k8s.io", "v1", "endpointslices");
    for name in servers::spare_slices(&core.advertise.now()) {
        let gone = core.delete(&server_user(), &Target::of(&row, "default", &name), &DeleteOptions::default(), &options()).await;
        gone.map(drop).or_else(|status| if status.code == Code::NotFound { Ok(()) } else { Err(status) })?;
    }
    lead_to(core, &core.advertise.now()).await
}

/// Makes the Service `kubernetes` lead to these servers.
async fn lead_to(core: &Arc<Core>, living: &[SocketAddr]) -> Result<()> {
    for sign in servers::signs(&core.advertise.now(), living) {
        let target = ensure(core, sign.resource, "default", sign.object.clone()).await?;
        keep(core, target, sign.fields, sign.object).await?;
    }
    Ok(())
}

async fn ensure_namespaces(core: &Arc<Core>) -> Result<()> {
    for name in NAMESPACES {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        ensure(core, ("", "namespaces"), "", object).await?;
    }
    Ok(())
}

/// Creates what is missing.
async fn ensure_all(core: &Arc<Core>) -> Result<()> {
    ensure_namespaces(core).await?;
    for (name, value, description) in PRIORITY_CLASSES {
        let object = json!({
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": name},
            "value": value,
            "description": description,
        });
        ensure(core, ("scheduling.k8s.io", "priorityclasses"), "", object).await?;
    }
    ensure(core, ("storage.k8s.io", "storageclasses"), "", storage_class()).await?;
    ensure(core, ("networking.k8s.io", "servicecidrs"), "", range(core)).await?;
    ensure(core, ("", "services"), "default", service(core)).await?;
    for sign in servers::signs(&core.advertise.now(), &core.advertise.now()) {
        ensure(core, sign.resource, "default", sign.object).await?;
    }
    Ok(())
}

/// Creates an object unless it is there, and tells where it is.
async fn ensure(core: &Arc<Core>, (group, plural): (&str, &str), namespace: &str, object: Value) -> Result<Target> {
    let row = core.builtin(group, "v1", plural);
    let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let target = Target::of(&row, namespace, &name);
    let found = core.read_for_write(&target).await?.value;
    if found.is_none() {
        let new = NewObject { target: Target::of(&row, namespace, ""), body: object.clone(), applied: false };
        match core.create(&server_user(), &new, &options()).await {
            Ok(_) => tracing::info!(resource = plural, name, "created"),
            Err(status) if status.code == Code::AlreadyExists => {}
            Err(status) => return Err(status),
        }
    }
    // A status does not come with a creation.
    if object["status"].is_object() && found.is_none_or(|found| val::is_empty(&found["status"])) {
        let status = object["status"].clone();
        let update = Update::own(target.clone(), move |live| {
            let mut new = live.clone();
            val::put(&mut new, &["status"], status.clone());
            Ok(new)
        });
        core.update(&server_user(), &update, &options()).await?;
    }
    Ok(target)
}

/// Makes fields of an object what they should be.
async fn keep(core: &Arc<Core>, target: Target, fields: &'static [&'static str], wanted: Value) -> Result<()> {
    let same = |live: &Value| {
        fields.iter().all(|field| live[field] == wanted[field] || val::is_empty(&live[field]) && val::is_empty(&wanted[field]))
    };
    if core.read_for_write(&target).await?.value.as_ref().is_some_and(same) {
        return Ok(());
    }
    let change = move |live: Option<&Value>| {
        let mut new = live.cloned().unwrap_or_default();
        fields.iter().for_each(|field| val::put(&mut new, &[field], wanted[field].clone()));
        Ok(new)
    };
    let update = Update { target, sub: None, write: Write::Patch, own: false, change: Box::new(change) };
    core.update(&server_user(), &update, &options()).await.map(|_| ())
}

fn labels() -> Value {
    json!({"component": "apiserver", "provider": "kubernetes"})
}

/// Volumes on the nodes' own disks, for claims that ask for nothing else. Whoever prefers another default takes the annotation away.
fn storage_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": disk::CLASS, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": disk::PROVISIONER,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

/// The range that addresses of Services come from.
fn range(core: &Core) -> Value {
    let ready = json!({
        "type": "Ready",
        "status": "True",
        "reason": "",
        "message": "Kubernetes Service CIDR is ready",
        "lastTransitionTime": core.now(),
    });
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "ServiceCIDR",
        "metadata": {"name": "kubernetes"},
        "spec": {"cidrs": [core.service_cidr.to_string()]},
        "status": {"conditions": [ready]},
    })
}

fn service(core: &Core) -> Value {
    let address = core.service_cidr.nth(0).to_string();
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels()},
        "spec": {
            "clusterIP": address,
            "clusterIPs": [address],
            "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack",
            "type": "ClusterIP",
            "sessionAffinity": "None",
            "ports": [{"name": "https", "protocol": "TCP", "port": 443, "targetPort": servers::port(&core.advertise.now())}],
        },
    })
}

/// Without a selector, so that nobody looks for its pods.
fn names(core: &Core) -> Value {
    let address = core.service_cidr.nth(9).to_string();
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "kube-dns",
            "namespace": "kube-system",
            "labels": {"k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true"},
        },
        "spec": {
            "clusterIP": address,
            "clusterIPs": [address],
            "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack",
            "type": "ClusterIP",
            "sessionAffinity": "None",
            "ports": [
                {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": 53},
                {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": 53},
            ],
        },
    })
}
