//! Creates the objects that every cluster has: the four system namespaces, the system
//! PriorityClasses, the default StorageClass, the ServiceCIDR, and the Services `kubernetes` and
//! `kube-dns`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join_all;
use kontiki_base::ids::Term;
use kontiki_base::{Code, local_storage};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_registry::admission::cluster_ip::DEFAULT_SERVICE_CIDR;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_tree::{Value, json};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::sync::watch;

use super::context::ControllerContext;
use super::kubernetes_endpoints::{self, EndpointsObject, ServerAddresses, ServerProber};
use super::{autoregister, flow_control, front_proxy, rbac, service_cidrs};
use crate::certificates::signer::certificate_to_pem;
use crate::error::Result;
use crate::request::options::{WriteOptions, server_write_options};
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::env::EnvExt as _;
use crate::verbs::create::NewObject;
use crate::verbs::update::Update;

const SYSTEM_NAMESPACES: &[&str] = &["default", "kube-system", "kube-public", "kube-node-lease"];
const TOKEN_TRACKING_CONFIG_MAP: &str = "kube-apiserver-legacy-service-account-token-tracking";
const SYSTEM_PRIORITY_CLASSES: &[(&str, i64, &str)] = &[
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another \
         node if necessary.",
    ),
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
];
/// Interval between checks of the bootstrap objects, and delay before a retry. A check is cheap
/// because it reads from the watch cache.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The Service addresses with which a cluster is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceNetwork {
    /// The CIDRs of the default ServiceCIDR: one per IP family, the primary family first.
    pub cidrs: Vec<IpNet>,
    /// The cluster IP of the `kubernetes` Service.
    pub kubernetes_ip: IpAddr,
    /// The cluster IP of the `kube-dns` Service.
    pub dns_ip: IpAddr,
}

impl Default for ServiceNetwork {
    fn default() -> Self {
        let address = |last| IpAddr::V4(Ipv4Addr::new(10, 96, 0, last));
        Self {
            cidrs: vec![IpNet::new_assert(address(0), 16)],
            kubernetes_ip: address(1),
            dns_ip: address(10),
        }
    }
}

impl ServiceNetwork {
    /// Returns the value for [`crate::ApiConfig::service_network`] of a server that knows the
    /// addresses from its start.
    pub fn known(self) -> watch::Receiver<Option<Self>> {
        watch::channel(Some(self)).1
    }
}

/// Selects the objects that not every server creates.
pub(crate) struct Options {
    /// Adds what nodes and pods need, and kube-apiserver does not create.
    pub(crate) is_cluster: bool,
    /// Adds kube-apiserver's ConfigMaps, for a server that is no front proxy.
    pub(crate) client_ca_pem: Option<Arc<[u8]>>,
}

/// Runs the controller once the cluster's Service addresses are known.
pub(crate) async fn run(
    ctx: ControllerContext,
    advertise: Arc<ServerAddresses>,
    mut network: watch::Receiver<Option<ServiceNetwork>>,
    options: Options,
) {
    let known = network.wait_for(Option::is_some).await.map(|n| n.clone());
    // The sender is dropped without a value only when the server stops.
    if let Ok(Some(network)) = known {
        BootstrapController {
            ctx,
            advertise,
            network,
            options,
        }
        .run()
        .await;
    }
}

/// Keeps the objects in place that every cluster has.
struct BootstrapController {
    ctx: ControllerContext,
    advertise: Arc<ServerAddresses>,
    network: ServiceNetwork,
    options: Options,
}

/// What a server remembers about the endpoints of the `kubernetes` Service while it leads.
#[derive(Default)]
struct Publisher {
    prober: ServerProber,
    /// The servers for which the unused EndpointSlices were last deleted.
    cleaned_for: Option<Vec<SocketAddr>>,
}

impl BootstrapController {
    /// Creates the bootstrap objects as soon as the store has a leader, and recreates any that are
    /// deleted. Every server runs this; objects that already exist are skipped.
    async fn run(self) {
        self.bootstrap_until_done().await;
        let mut publisher = Publisher::default();
        loop {
            let published = self.publish_servers(&mut publisher).await;
            self.ctx.env.sleep(RESYNC_INTERVAL).await;
            if !self.ctx.storage.kv.status().has_leader {
                continue;
            }
            let result = published
                .and(self.ensure_system_objects().await)
                .and(self.ensure_dns_service().await);
            if let Err(status) = result {
                tracing::debug!(%status, "cannot reconcile bootstrap objects; retrying");
            }
        }
    }

    /// On the leader, sets the endpoints of the `kubernetes` Service to the servers that can
    /// serve requests. No other server changes them, because it does not probe.
    async fn publish_servers(&self, publisher: &mut Publisher) -> Result<()> {
        let status = self.ctx.storage.kv.status();
        if !status.is_leader {
            *publisher = Publisher::default();
            return Ok(());
        }
        let servers = self.advertise.get();
        let reachable = match servers.len() {
            0 | 1 => servers.clone(),
            _ => publisher.prober.probe(&self.ctx.env, &servers).await,
        };
        let listed = self.advertise.states().select(&servers, reachable);
        self.reconcile_endpoints(&listed, status.term).await?;
        if publisher.cleaned_for.as_ref() != Some(&servers) {
            self.delete_unused_slices(&servers).await?;
            publisher.cleaned_for = Some(servers);
        }
        Ok(())
    }

    async fn bootstrap_until_done(&self) {
        loop {
            let status = self.ctx.storage.kv.status();
            if !status.has_leader {
                tokio::select! {
                    () = self.ctx.storage.kv.status_changed(status) => {}
                    () = self.ctx.env.sleep(RESYNC_INTERVAL) => {}
                }
                continue;
            }
            match self.try_bootstrap().await {
                Ok(()) => return tracing::info!("bootstrap objects are in place"),
                Err(status) => {
                    tracing::debug!(%status, "bootstrap failed; retrying");
                    self.ctx.env.sleep(RESYNC_INTERVAL).await;
                }
            }
        }
    }

    /// The health checks wait for the `kubernetes` Service, so what clients need comes before it.
    async fn try_bootstrap(&self) -> Result<()> {
        try_join_all([
            self.ensure_service_cidr().boxed(),
            self.ensure_namespaces().boxed(),
        ])
        .await?;
        try_join_all([
            autoregister::ensure_built_in(&self.ctx).boxed(),
            rbac::ensure_default_roles(&self.ctx).boxed(),
            self.ensure_classes().boxed(),
            self.ensure_config_maps().boxed(),
            flow_control::ensure_defaults_and_status(&self.ctx).boxed(),
        ])
        .await?;
        self.ensure_kubernetes_service().await?;
        match self.ensure_dns_service().await {
            // In a cluster created before `kube-dns` existed, another Service may have its cluster
            // IP. That must not block the rest of the bootstrap.
            Err(status) if status.code == Code::Invalid => {
                tracing::warn!(
                    %status,
                    "cannot create the kube-dns Service; if another Service has its cluster IP, \
                     give that Service a different one"
                );
                Ok(())
            }
            result => result,
        }
    }

    async fn ensure_config_maps(&self) -> Result<()> {
        let Some(pem) = &self.options.client_ca_pem else {
            return Ok(());
        };
        let ensure = |name: &str, data: &Value| {
            let metadata = json!({"name": name, "namespace": "kube-system"});
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
            Box::pin(self.ensure_object(("", "configmaps"), "kube-system", object))
        };
        let now = self.ctx.env.now_rfc3339();
        let since = json!({"since": now.split('T').next()});
        ensure(TOKEN_TRACKING_CONFIG_MAP, &since).await?;
        let data = json!({"client-ca-file": only_certificates(pem)});
        let target = ensure(front_proxy::CONFIG_MAP_NAME, &data).await?;
        let desired = json!({"data": data});
        self.sync_fields(target, &["data"], desired, None).await
    }

    /// Creates the cluster DNS Service. Every node answers DNS queries on its cluster IP.
    async fn ensure_dns_service(&self) -> Result<()> {
        if !self.options.is_cluster {
            return Ok(());
        }
        self.ensure_object(("", "services"), "kube-system", self.dns_service())
            .await
            .map(drop)
    }

    /// Deletes the EndpointSlices of the `kubernetes` Service that `servers` do not need.
    async fn delete_unused_slices(&self, servers: &[SocketAddr]) -> Result<()> {
        let resource_type =
            self.ctx
                .storage
                .builtin_type("discovery.k8s.io", "v1", "endpointslices");
        for name in kubernetes_endpoints::unused_slice_names(servers) {
            let deleted = self
                .ctx
                .verbs
                .delete(
                    &server_user(),
                    &Target::new(&resource_type, "default", &name),
                    &DeleteOptions::default(),
                    &server_write_options(),
                )
                .await;
            deleted.map(drop).or_else(|status| {
                if status.code == Code::NotFound {
                    Ok(())
                } else {
                    Err(status)
                }
            })?;
        }
        Ok(())
    }

    /// Sets the endpoints of the `kubernetes` Service to the `reachable` servers.
    /// Writes only in `term`: a leader that was cut off takes most other servers for unreachable.
    async fn reconcile_endpoints(&self, reachable: &[SocketAddr], term: Term) -> Result<()> {
        for desired in self.endpoints_objects(reachable) {
            let target = self
                .ensure_object(desired.resource, "default", desired.object.clone())
                .await?;
            self.sync_fields(target, desired.fields, desired.object, Some(term))
                .await?;
        }
        Ok(())
    }

    fn endpoints_objects(&self, reachable: &[SocketAddr]) -> Vec<EndpointsObject> {
        let family = IpFamily::of(self.network.kubernetes_ip);
        kubernetes_endpoints::endpoints_objects(&self.advertise.get(), reachable, family)
    }

    async fn ensure_service_cidr(&self) -> Result<()> {
        let resource = ("networking.k8s.io", "servicecidrs");
        let object = self.default_service_cidr();
        self.ensure_object(resource, "", object).await.map(drop)
    }

    async fn ensure_namespaces(&self) -> Result<()> {
        let mut writes = Vec::new();
        for name in SYSTEM_NAMESPACES {
            let object =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            writes.push(self.ensure_object(("", "namespaces"), "", object));
        }
        try_join_all(writes).await.map(drop)
    }

    async fn ensure_classes(&self) -> Result<()> {
        for (name, value, description) in SYSTEM_PRIORITY_CLASSES {
            let object = json!({
                "apiVersion": "scheduling.k8s.io/v1",
                "kind": "PriorityClass",
                "metadata": {"name": name},
                "value": value,
                "description": description,
            });
            self.ensure_object(("scheduling.k8s.io", "priorityclasses"), "", object)
                .await?;
        }
        if self.options.is_cluster {
            let resource = ("storage.k8s.io", "storageclasses");
            self.ensure_object(resource, "", default_storage_class())
                .await?;
        }
        Ok(())
    }

    /// Creates the system objects that are missing, except `kube-dns`, the ConfigMaps, and the RBAC
    /// and flow control defaults.
    async fn ensure_system_objects(&self) -> Result<()> {
        self.ensure_namespaces().await?;
        self.ensure_classes().await?;
        self.ensure_service_cidr().await?;
        self.ensure_kubernetes_service().await
    }

    async fn ensure_kubernetes_service(&self) -> Result<()> {
        self.ensure_object(("", "services"), "default", self.kubernetes_service())
            .await?;
        for desired in self.endpoints_objects(&self.advertise.get()) {
            self.ensure_object(desired.resource, "default", desired.object)
                .await?;
        }
        Ok(())
    }

    /// Creates an object unless it exists, and returns its target.
    async fn ensure_object(
        &self,
        (group, plural): (&str, &str),
        namespace: &str,
        object: Value,
    ) -> Result<Target> {
        let resource_type = self.ctx.storage.builtin_type(group, "v1", plural);
        let name = object["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        let target = Target::new(&resource_type, namespace, &name);
        let existing = self.ctx.storage.read_for_write(&target).await?.value;
        if existing.is_none() {
            let new = NewObject {
                target: Target::new(&resource_type, namespace, ""),
                body: object.clone(),
                is_apply: false,
            };
            match self
                .ctx
                .verbs
                .create(&server_user(), &new, &server_write_options())
                .await
            {
                Ok(_) => tracing::info!(resource = plural, name, "created"),
                Err(status) if status.code == Code::AlreadyExists => {}
                // A Service that another server has just created fails on its cluster IP instead.
                Err(status) => {
                    let current = self.ctx.storage.read_for_write(&target).await?;
                    if current.value.is_none() {
                        return Err(status);
                    }
                }
            }
        }
        // Create ignores the status, so the status needs its own update.
        if object["status"].is_object()
            && existing.is_none_or(|existing| json::is_semantically_empty(&existing["status"]))
        {
            let status = object["status"].clone();
            let update = Update::internal(target.clone(), move |live| {
                let mut new = live.clone();
                json::set_at(&mut new, &["status"], status.clone());
                Ok(new)
            });
            self.ctx
                .verbs
                .update(&server_user(), &update, &server_write_options())
                .await?;
        }
        Ok(target)
    }

    /// Sets the given top-level fields of an object to their values in `desired`, if they differ.
    async fn sync_fields(
        &self,
        target: Target,
        fields: &'static [&'static str],
        desired: Value,
        fence: Option<Term>,
    ) -> Result<()> {
        let is_in_sync = |live: &Value| {
            fields.iter().all(|field| {
                live[field] == desired[field]
                    || json::is_semantically_empty(&live[field])
                        && json::is_semantically_empty(&desired[field])
            })
        };
        if self
            .ctx
            .storage
            .read_for_write(&target)
            .await?
            .value
            .as_ref()
            .is_some_and(is_in_sync)
        {
            return Ok(());
        }
        let change = move |live: Option<&Value>| {
            let mut new = live.cloned().unwrap_or_default();
            fields
                .iter()
                .for_each(|field| json::set_at(&mut new, &[field], desired[field].clone()));
            Ok(new)
        };
        let update = Update {
            target,
            subresource: None,
            verb: WriteVerb::Patch,
            is_internal: false,
            update_fn: Box::new(change),
        };
        let options = WriteOptions {
            fence,
            ..server_write_options()
        };
        let updated = self
            .ctx
            .verbs
            .update(&server_user(), &update, &options)
            .await;
        updated.map(drop)
    }

    /// Returns the ServiceCIDR from which cluster IPs are allocated.
    fn default_service_cidr(&self) -> Value {
        let cidrs: Vec<String> = self.network.cidrs.iter().map(IpNet::to_string).collect();
        let ready = json!({
            "type": "Ready",
            "status": "True",
            "reason": "",
            "message": "Kubernetes Service CIDR is ready",
            "lastTransitionTime": self.ctx.env.now_rfc3339(),
        });
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "ServiceCIDR",
            "metadata": {"name": DEFAULT_SERVICE_CIDR, "finalizers": [service_cidrs::FINALIZER]},
            "spec": {"cidrs": cidrs},
            "status": {"conditions": [ready]},
        })
    }

    fn kubernetes_service(&self) -> Value {
        let address = self.network.kubernetes_ip;
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "kubernetes",
                "namespace": "default",
                "labels": kubernetes_service_labels(),
            },
            "spec": {
                "clusterIP": address,
                "clusterIPs": [address],
                "ipFamilies": [IpFamily::of(address).name()],
                "ipFamilyPolicy": "SingleStack",
                "type": "ClusterIP",
                "sessionAffinity": "None",
                "ports": [{
                    "name": "https",
                    "protocol": "TCP",
                    "port": 443,
                    "targetPort": kubernetes_endpoints::target_port(&self.advertise.get()),
                }],
            },
        })
    }

    /// Returns the `kube-dns` Service. It has no selector, so the endpoint controllers ignore it.
    fn dns_service(&self) -> Value {
        let address = self.network.dns_ip;
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "kube-dns",
                "namespace": "kube-system",
                "labels": {
                    "k8s-app": "kube-dns",
                    "kubernetes.io/cluster-service": "true",
                    "service.kubernetes.io/service-proxy-name": "kontiki-dns",
                },
            },
            "spec": {
                "clusterIP": address,
                "clusterIPs": [address],
                "ipFamilies": [IpFamily::of(address).name()],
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
}

/// The file of a CA may also hold its private key.
fn only_certificates(pem: &[u8]) -> String {
    let certificates = CertificateDer::pem_slice_iter(pem).flatten();
    certificates.map(|der| certificate_to_pem(&der)).collect()
}

fn kubernetes_service_labels() -> Value {
    json!({"component": "apiserver", "provider": "kubernetes"})
}

/// Returns the default StorageClass, which provisions volumes on the nodes' local disks. To use
/// another default, remove the annotation from this one.
fn default_storage_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {
            "name": local_storage::STORAGE_CLASS,
            "annotations": { "storageclass.kubernetes.io/is-default-class": "true" },
        },
        "provisioner": local_storage::PROVISIONER,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}
