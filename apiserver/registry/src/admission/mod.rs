//! The built-in admission plugins, as pure functions of the object and of a few related objects in
//! the cluster.
//!
//! The API server first calls [`required_objects`] and reads those objects. It passes them to
//! [`admit_create`] and [`allocate_service`], or to [`admit_update`]. After all mutations,
//! [`validate`] runs the validating plugins on the final object. ResourceQuotas are checked
//! separately, immediately before the write is committed.
//!
//! - [`namespace_lifecycle`]: no new objects in a missing or terminating namespace.
//! - [`node_restriction`], [`pod_certificate`]: the objects that a node may write.
//! - [`pod`], `mountable_secrets`, [`priority`], [`topology`]: the plugins for new pods.
//! - `pod_resize`, [`pvc_resize`]: checks of resizes.
//! - [`pod_security`]: the Pod Security Standards.
//! - [`limit_ranger`], [`quota`]: LimitRanges and ResourceQuotas.
//! - [`default_class`]: the default StorageClass and IngressClass.
//! - [`storage_protection`]: the finalizers of PVs, PVCs and VolumeAttributesClasses.
//! - `dra_admin_access`: admin access to devices.
//! - [`service`], [`cluster_ip`], `ip_families`: allocation of cluster IPs and node ports.
//! - `default_plugin`: the names of the plugins that are on by default.
//! - [`optional`]: the plugins that are off by default.
//! - `denial`: the error of the checks that end in a 403.

pub mod allocation;
pub mod cluster_ip;
pub mod default_class;
mod default_plugin;
mod denial;
mod dra_admin_access;
mod ip_families;
pub mod limit_ranger;
mod mountable_secrets;
pub mod namespace_lifecycle;
pub mod node_port;
pub mod node_restriction;
pub mod optional;
pub mod pod;
pub mod pod_certificate;
mod pod_resize;
pub mod pod_security;
pub mod priority;
pub mod pvc_resize;
pub mod quota;
pub mod service;
pub mod storage_protection;
pub mod topology;

use std::sync::Arc;

use kontiki_tree::Value;

pub use self::default_plugin::DefaultPlugin;
pub use self::denial::Denial;
use crate::authz::User;
use crate::json::{semantic_eq, str_at};
use crate::resource_type::{ResourceType, Subresource};
use crate::status::Status;

/// What an administrator has configured for these plugins.
#[derive(Clone, Debug, Default)]
pub struct Config {
    pub pod_security: pod_security::Config,
    pub optional: Vec<optional::Plugin>,
    pub disabled: Vec<DefaultPlugin>,
}

impl Config {
    pub fn runs(&self, plugin: DefaultPlugin) -> bool {
        !self.disabled.contains(&plugin)
    }
}

/// The objects that the API server must read before it can run admission for a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredObjects {
    /// The request's Namespace object.
    pub namespace: bool,
    /// The name of a ServiceAccount in the request's namespace.
    pub service_account: Option<String>,
    /// The name of a RuntimeClass.
    pub runtime_class: Option<String>,
    /// The name of a Node.
    pub node: Option<String>,
    /// All PriorityClasses.
    pub priority_classes: bool,
    /// All StorageClasses.
    pub storage_classes: bool,
    /// All IngressClasses.
    pub ingress_classes: bool,
    /// The LimitRanges in the request's namespace.
    pub limit_ranges: bool,
    /// All pods in the named namespace.
    pub pods_in_namespace: Option<String>,
    /// All Services, ServiceCIDRs and IPAddresses, to find free cluster IPs and node ports. The
    /// write must be serialized with other Service writes, or have a precondition on a key that
    /// each of those writes modifies.
    pub services: bool,
}

/// The objects that were read for a [`RequiredObjects`]. A single object is `None` if it does not
/// exist or was not required.
#[derive(Clone, Debug, Default)]
pub struct RelatedObjects<'a> {
    pub namespace: Option<&'a Value>,
    pub service_account: Option<&'a Value>,
    pub runtime_class: Option<&'a Value>,
    pub node: Option<&'a Value>,
    pub priority_classes: &'a [&'a Value],
    pub storage_classes: &'a [&'a Value],
    pub ingress_classes: &'a [&'a Value],
    pub limit_ranges: &'a [&'a Value],
    pub pods: &'a [&'a Value],
    pub allocations: service::Allocations<'a>,
    pub config: Arc<Config>,
}

/// The attributes of a request that admission plugins use (upstream's `admission.Attributes`).
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub user: &'a User,
    pub resource_type: &'a ResourceType,
    pub subresource: Option<&'a Subresource>,
    /// The namespace in the request path; empty for cluster-scoped resources.
    pub namespace: &'a str,
    /// Five random characters, for names that admission generates.
    pub name_suffix: &'a str,
}

impl Request<'_> {
    /// Returns the kind, if the request is for a whole object of the core group.
    pub fn core_kind(&self) -> Option<&str> {
        let is_core_object = self.resource_type.group.is_empty() && self.subresource.is_none();
        is_core_object.then_some(&self.resource_type.kind)
    }

    fn subresource_name(&self) -> &str {
        self.subresource.map_or("", |subresource| &subresource.name)
    }
}

const NO_INGRESS_CLASS_WARNING: &str = "the cluster has no IngressClass, so there may be no \
    controller that serves this Ingress; to install one, run: kontiki manifest ingress | kubectl \
    apply -f -";

/// The warnings and audit messages for an object that passed validating admission.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationOutcome {
    /// Warnings to return to the client.
    pub warnings: Vec<String>,
    /// Pod Security violations to record in the audit log.
    pub audit_violations: Vec<String>,
}

/// Returns the objects that admission needs for creating `obj`, or for updating `old` to `obj`.
pub fn required_objects(
    config: &Config,
    req: &Request<'_>,
    obj: &Value,
    old: Option<&Value>,
) -> RequiredObjects {
    let is_core_kind = |kind: &str| req.core_kind() == Some(kind);
    let is_pod_subresource = |name: &str| {
        req.resource_type.group.is_empty()
            && req.resource_type.kind == "Pod"
            && req.subresource_name() == name
    };
    let is_resize = is_pod_subresource("resize");
    let is_new_pod = is_core_kind("Pod") && old.is_none();
    let adds_containers = is_new_pod || is_pod_subresource("ephemeralcontainers");
    let spec_field = |field: &str| obj["spec"][field].as_str().map(String::from);
    let pods_in_namespace = old
        .filter(|old| {
            is_core_kind("Namespace")
                && pod_security::must_check_existing_pods(&config.pod_security, obj, old)
        })
        .map(|old| str_at(old, &["metadata", "name"]).into());
    RequiredObjects {
        namespace: req.resource_type.namespaced,
        service_account: (adds_containers && config.runs(DefaultPlugin::ServiceAccount))
            .then(|| pod::service_account_name(obj).to_string()),
        runtime_class: is_new_pod.then(|| spec_field("runtimeClassName")).flatten(),
        node: (is_new_pod || is_resize)
            .then(|| spec_field("nodeName"))
            .flatten(),
        priority_classes: is_new_pod
            || req.subresource.is_none() && priority::is_global_default(req.resource_type, obj),
        storage_classes: is_core_kind("PersistentVolumeClaim"),
        ingress_classes: req.resource_type.group == "networking.k8s.io"
            && req.resource_type.kind == "Ingress"
            && req.subresource.is_none(),
        // Without LimitRanges, the plugin does nothing.
        limit_ranges: config.runs(DefaultPlugin::LimitRanger)
            && (is_new_pod || is_resize || is_core_kind("PersistentVolumeClaim")),
        pods_in_namespace,
        services: is_core_kind("Service"),
    }
}

/// Runs the mutating plugins on a new object. The object must already be defaulted, and must be
/// defaulted again afterwards.
///
/// The function can be reinvoked: a second call mutates only the parts that were added since the
/// first.
pub fn admit_create(
    req: &Request<'_>,
    obj: &mut Value,
    related: &RelatedObjects<'_>,
) -> Result<(), Status> {
    let runs = |plugin| related.config.runs(plugin);
    let protect = |obj: &mut Value, finalizer| {
        if runs(DefaultPlugin::StorageObjectInUseProtection) {
            storage_protection::add_protection_finalizer(obj, finalizer);
        }
    };
    if runs(DefaultPlugin::NamespaceLifecycle) {
        namespace_lifecycle::check_create(req, obj, related.namespace)?;
    }
    node_restriction::restrict_write(req, obj, None)?;
    if req.subresource.is_some() {
        return Ok(());
    }
    match (
        req.resource_type.group.as_str(),
        req.resource_type.kind.as_str(),
    ) {
        ("", "Pod") => {
            limit_ranger::apply_defaults(obj, related.limit_ranges);
            mutate_optional(req, obj, None, related);
            pod::admit_create(req, obj, related)?;
        }
        ("", "Node") if runs(DefaultPlugin::TaintNodesByCondition) => {
            node_restriction::taint_not_ready(obj);
        }
        ("", "PersistentVolumeClaim") => {
            if runs(DefaultPlugin::DefaultStorageClass) {
                default_class::default_storage_class(obj, related.storage_classes);
            }
            protect(obj, "kubernetes.io/pvc-protection");
        }
        ("", "PersistentVolume") => protect(obj, "kubernetes.io/pv-protection"),
        ("storage.k8s.io", "VolumeAttributesClass") => protect(obj, "kubernetes.io/vac-protection"),
        ("networking.k8s.io", "Ingress") if runs(DefaultPlugin::DefaultIngressClass) => {
            default_class::default_ingress_class(obj, related.ingress_classes);
        }
        _ => {}
    }
    Ok(())
}

fn mutate_optional(
    req: &Request<'_>,
    obj: &mut Value,
    old: Option<&Value>,
    related: &RelatedObjects<'_>,
) {
    if req.core_kind() == Some("Pod") {
        for plugin in &related.config.optional {
            plugin.mutate_pod(obj, old, related.namespace);
        }
    }
}

/// Allocates the cluster IP and node ports of a new Service, and ignores other kinds. Call it after
/// all mutations, because they may change the Service's type.
pub fn allocate_service(
    req: &Request<'_>,
    obj: &mut Value,
    related: &RelatedObjects<'_>,
) -> Result<(), Status> {
    if req.core_kind() == Some("Service") {
        service::allocate(req.resource_type, obj, None, related.allocations)
    } else {
        Ok(())
    }
}

/// Runs admission for an update. `obj` is the new object, already defaulted and with the fields
/// that an update copies from `old`.
pub fn admit_update(
    req: &Request<'_>,
    obj: &mut Value,
    old: &Value,
    related: &RelatedObjects<'_>,
) -> Result<(), Status> {
    node_restriction::restrict_write(req, obj, Some(old))?;
    mutate_optional(req, obj, Some(old), related);
    if req.core_kind() == Some("Service") {
        service::allocate(req.resource_type, obj, Some(old), related.allocations)?;
    }
    Ok(())
}

/// Runs the validating plugins on the final object. `old` is the stored object, or `None` for a
/// create.
pub fn validate(
    req: &Request<'_>,
    obj: &Value,
    old: Option<&Value>,
    related: &RelatedObjects<'_>,
) -> Result<ValidationOutcome, Status> {
    let runs = |plugin| related.config.runs(plugin);
    let forbidden = |denial: Denial| {
        Status::forbidden(
            req.resource_type,
            str_at(obj, &["metadata", "name"]),
            &denial.to_string(),
        )
    };
    match (
        req.resource_type.group.as_str(),
        req.resource_type.kind.as_str(),
        req.subresource_name(),
    ) {
        ("", "Pod", "") if old.is_none() => {
            limit_ranger::check_pod(obj, related.limit_ranges).map_err(forbidden)?;
            pod::validate_create(req, obj, related)?;
        }
        ("", "Pod", "resize") => {
            limit_ranger::check_pod(obj, related.limit_ranges).map_err(forbidden)?;
            old.zip(related.node).map_or(Ok(()), |(old, node)| {
                pod_resize::check(&related.config, req.resource_type, obj, old, node)
            })?;
        }
        ("", "Pod", "ephemeralcontainers") => {
            related
                .service_account
                .map_or(Ok(()), |account| {
                    mountable_secrets::check_ephemeral_containers(obj, account)
                })
                .map_err(forbidden)?;
        }
        // An existing PVC is checked only if its resources change.
        ("", "PersistentVolumeClaim", "")
            if old.is_none_or(|old| {
                !semantic_eq(&old["spec"]["resources"], &obj["spec"]["resources"])
            }) =>
        {
            limit_ranger::check_pvc(obj, related.limit_ranges).map_err(forbidden)?;
            let old = old.filter(|_| runs(DefaultPlugin::PersistentVolumeClaimResize));
            old.map_or(Ok(()), |old| {
                pvc_resize::check_expansion(obj, old, related.storage_classes)
            })
            .map_err(forbidden)?;
        }
        ("", "Namespace", "") if runs(DefaultPlugin::PodSecurity) => {
            pod_security::check_namespace(req.resource_type, obj, old)?;
            let config = &related.config.pod_security;
            let mut warnings = old
                .map(|old| pod_security::existing_pod_warnings(config, obj, old, related.pods))
                .unwrap_or_default();
            warnings.extend(config.exemption_warning(obj, old));
            return Ok(ValidationOutcome {
                warnings,
                ..ValidationOutcome::default()
            });
        }
        ("networking.k8s.io", "Ingress", "") if related.ingress_classes.is_empty() => {
            return Ok(ValidationOutcome {
                warnings: vec![NO_INGRESS_CLASS_WARNING.to_owned()],
                ..ValidationOutcome::default()
            });
        }
        ("resource.k8s.io", "ResourceClaim" | "ResourceClaimTemplate", _) => {
            dra_admin_access::check(obj, old, related.namespace).map_err(forbidden)?
        }
        ("scheduling.k8s.io", "PriorityClass", "") if runs(DefaultPlugin::Priority) => {
            priority::check_single_default(obj, related.priority_classes).map_err(forbidden)?
        }
        _ => {}
    }
    let kind = req.core_kind().unwrap_or_default();
    for plugin in &related.config.optional {
        plugin
            .validate(kind, obj, old, related.namespace)
            .map_err(forbidden)?;
    }
    let config = &related.config.pod_security;
    let is_checked = runs(DefaultPlugin::PodSecurity) && !config.exempts_user(&req.user.name);
    match (related.namespace, req.subresource_name()) {
        (Some(namespace), "" | "ephemeralcontainers") if is_checked => {
            pod_security::check(config, req.resource_type, obj, old, namespace)
        }
        _ => Ok(ValidationOutcome::default()),
    }
}
