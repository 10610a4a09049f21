//! Admission: what is added to an object, and why it may be refused, given a few facts about the rest of the cluster.
//!
//! The server first asks [`wants`], reads those objects, and calls [`create`] and [`allocate`], or [`update`], with them. When the object is as it is to be
//! stored, [`check`] has the last word; what quotas say is asked right before the write is carried out.

pub mod claim;
mod device;
pub mod limits;
mod mountable;
pub mod namespace;
pub mod node;
pub mod pod;
pub mod priority;
pub mod quota;
mod resize;
pub mod service;
pub mod standards;
pub mod topology;

use serde_json::Value;

use crate::rbac::User;
use crate::row::{Row, Sub};
use crate::status::Status;
use crate::val::{same, str_at};

/// What admission needs to read before it can decide about an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wants {
    /// The namespace object of the request.
    pub namespace: bool,
    /// This ServiceAccount in the namespace of the request.
    pub service_account: Option<String>,
    /// This RuntimeClass.
    pub runtime_class: Option<String>,
    /// This Node.
    pub node: Option<String>,
    /// All PriorityClasses.
    pub priority_classes: bool,
    /// All StorageClasses.
    pub storage_classes: bool,
    /// All IngressClasses.
    pub ingress_classes: bool,
    /// The LimitRanges of the namespace of the request.
    pub limit_ranges: bool,
    /// The pods in this namespace.
    pub pods_in: Option<String>,
    /// All Services, in all namespaces: addresses and ports are allocated among them. The write must be serialized with other
    /// writes of Services, or guarded by a key that each of them changes.
    pub services: bool,
}

/// What was read.
#[derive(Clone, Debug, Default)]
pub struct Facts<'a> {
    /// As asked; `None` is "there is none".
    pub namespace: Option<&'a Value>,
    /// As asked; `None` is "there is none".
    pub service_account: Option<&'a Value>,
    /// As asked; `None` is "there is none".
    pub runtime_class: Option<&'a Value>,
    /// As asked; `None` is "there is none".
    pub node: Option<&'a Value>,
    /// As asked.
    pub priority_classes: &'a [&'a Value],
    /// As asked.
    pub storage_classes: &'a [&'a Value],
    /// As asked.
    pub ingress_classes: &'a [&'a Value],
    /// As asked.
    pub limit_ranges: &'a [&'a Value],
    /// As asked.
    pub pods: &'a [&'a Value],
    /// As asked.
    pub services: &'a [&'a Value],
}

/// Who asks, and about what.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// Who.
    pub user: &'a User,
    /// The kind.
    pub row: &'a Row,
    /// The subresource, if any.
    pub sub: Option<&'a Sub>,
    /// Namespace of the path; empty for kinds without.
    pub namespace: &'a str,
    /// Five random characters, for names that admission makes up.
    pub suffix: &'a str,
}

impl Request<'_> {
    fn sub_name(&self) -> &str {
        self.sub.map_or("", |sub| &sub.name)
    }
}

/// What has been decided about an object that may be stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// For who wrote it.
    pub warnings: Vec<String>,
    /// For the records of the server.
    pub audit: Vec<String>,
}

/// What to read before a creation of `obj`, or an update of `old` to it.
pub fn wants(req: &Request<'_>, obj: &Value, old: Option<&Value>) -> Wants {
    let core = req.row.group.is_empty() && req.sub.is_none();
    let is = |kind: &str| core && req.row.kind == kind;
    let is_pod_subresource = |name: &str| req.row.group.is_empty() && req.row.kind == "Pod" && req.sub_name() == name;
    let resized = is_pod_subresource("resize");
    let new_pod = is("Pod") && old.is_none();
    let spec_field = |field: &str| obj["spec"][field].as_str().map(String::from);
    let pods_in =
        old.filter(|old| is("Namespace") && standards::asks_for_pods(obj, old)).map(|old| str_at(old, &["metadata", "name"]).into());
    Wants {
        namespace: req.row.namespaced,
        service_account: (new_pod || is_pod_subresource("ephemeralcontainers")).then(|| pod::service_account_name(obj).to_string()),
        runtime_class: new_pod.then(|| spec_field("runtimeClassName")).flatten(),
        node: (new_pod || resized).then(|| spec_field("nodeName")).flatten(),
        priority_classes: new_pod || req.sub.is_none() && priority::is_default(req.row, obj),
        storage_classes: is("PersistentVolumeClaim"),
        ingress_classes: req.row.group == "networking.k8s.io" && req.row.kind == "Ingress" && req.sub.is_none(),
        limit_ranges: new_pod || resized || is("PersistentVolumeClaim"),
        pods_in,
        services: is("Service"),
    }
}

/// Runs the mutating plugins on a new object, which has its defaults and must get them again afterwards. A second run changes only what
/// others have added since the first.
pub fn create(req: &Request<'_>, obj: &mut Value, facts: &Facts<'_>) -> Result<(), Status> {
    namespace::check_create(req, obj, facts.namespace)?;
    node::restrict(req, obj, None)?;
    if req.sub.is_some() {
        return Ok(());
    }
    match (req.row.group.as_str(), req.row.kind.as_str()) {
        ("", "Pod") => {
            limits::fill(obj, facts.limit_ranges);
            pod::create(req, obj, facts)
        }
        ("", "Node") => {
            node::taint_not_ready(obj);
            Ok(())
        }
        ("", "PersistentVolumeClaim") => {
            service::default_storage_class(obj, facts.storage_classes);
            service::protect(obj, "kubernetes.io/pvc-protection");
            Ok(())
        }
        ("", "PersistentVolume") => {
            service::protect(obj, "kubernetes.io/pv-protection");
            Ok(())
        }
        ("networking.k8s.io", "Ingress") => {
            service::default_ingress_class(obj, facts.ingress_classes);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Gives a new Service its addresses and ports. This comes after all mutations, which may change its type.
pub fn allocate(req: &Request<'_>, obj: &mut Value, facts: &Facts<'_>) -> Result<(), Status> {
    let is_service = req.sub.is_none() && req.row.group.is_empty() && req.row.kind == "Service";
    if is_service { service::allocate(req.row, obj, None, facts.services) } else { Ok(()) }
}

/// Admits an update. `obj` is the new state with defaults and with what an update copies from `old`.
pub fn update(req: &Request<'_>, obj: &mut Value, old: &Value, facts: &Facts<'_>) -> Result<(), Status> {
    namespace::check_update(req, facts.namespace)?;
    node::restrict(req, obj, Some(old))?;
    if req.sub.is_none() && req.row.group.is_empty() && req.row.kind == "Service" {
        service::allocate(req.row, obj, Some(old), facts.services)?;
    }
    Ok(())
}

/// Checks an object as it is about to be stored, in place of `old` if that is there.
pub fn check(req: &Request<'_>, obj: &Value, old: Option<&Value>, facts: &Facts<'_>) -> Result<Verdict, Status> {
    let forbidden = |why: String| Status::forbidden(req.row, str_at(obj, &["metadata", "name"]), &why);
    match (req.row.group.as_str(), req.row.kind.as_str(), req.sub_name()) {
        ("", "Pod", "") if old.is_none() => {
            limits::check_pod(obj, facts.limit_ranges).map_err(forbidden)?;
            pod::check_new(req, obj, facts)?;
        }
        ("", "Pod", "resize") => {
            limits::check_pod(obj, facts.limit_ranges).map_err(forbidden)?;
            old.zip(facts.node).map_or(Ok(()), |(old, node)| resize::check(req.row, obj, old, node))?;
        }
        ("", "Pod", "ephemeralcontainers") => {
            facts.service_account.map_or(Ok(()), |account| mountable::check_ephemeral_containers(obj, account)).map_err(forbidden)?;
        }
        // One that is there may stay as it is.
        ("", "PersistentVolumeClaim", "") if old.is_none_or(|old| !same(&old["spec"]["resources"], &obj["spec"]["resources"])) => {
            limits::check_claim(obj, facts.limit_ranges).map_err(forbidden)?;
            old.map_or(Ok(()), |old| claim::check_growth(obj, old, facts.storage_classes)).map_err(forbidden)?;
        }
        ("", "Namespace", "") => {
            standards::check_namespace(req.row, obj, old)?;
            let warnings = old.map(|old| standards::warn_of(obj, old, facts.pods)).unwrap_or_default();
            return Ok(Verdict { warnings, ..Verdict::default() });
        }
        ("resource.k8s.io", "ResourceClaim" | "ResourceClaimTemplate", _) => device::check(obj, old, facts.namespace).map_err(forbidden)?,
        ("scheduling.k8s.io", "PriorityClass", "") => priority::check(obj, facts.priority_classes).map_err(forbidden)?,
        _ => {}
    }
    match (facts.namespace, req.sub_name()) {
        (Some(namespace), "" | "ephemeralcontainers") => standards::check(req.row, obj, old, namespace),
        _ => Ok(Verdict::default()),
    }
}
