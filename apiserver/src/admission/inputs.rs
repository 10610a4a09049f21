//! Reads the objects that the built-in admission plugins need, and builds the preconditions that
//! keep their decision valid until the commit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::kv::RangeReq;
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_registry::admission::allocation::Taken;
use kontiki_registry::admission::cluster_ip::DEFAULT_SERVICE_CIDR;
use kontiki_registry::admission::node_port::NodePortRange;
use kontiki_registry::admission::service::Allocations;
use kontiki_registry::admission::{self, DefaultPlugin, RelatedObjects, Request, RequiredObjects};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::state::AdmissionChain;
use super::taken::CachedAllocations;
use crate::error::Result;
use crate::memory::objects::reserve_stored;
use crate::request::options::WarningRecorder;
use crate::request::pending::PendingObjects;
use crate::storage::Target;
use crate::storage::cache::change::CachedObject;
use crate::storage::get::LiveObject;
use crate::storage::key_write::{KeyOp, KeyWrite};

/// Every write that allocates Service IPs or ports also writes this key, so two concurrent
/// allocations conflict.
pub const SERVICE_ALLOCATION_KEY: &[u8] = b"/registry/ranges/services";
/// How many times a missing `default` ServiceAccount is looked up, and the delay between lookups.
/// kube-apiserver retries in the same way.
const SERVICE_ACCOUNT_ATTEMPTS: usize = 10;
const SERVICE_ACCOUNT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The objects that the built-in admission plugins need, and the conditions that must still hold at
/// the commit.
#[derive(Debug, Default)]
pub(crate) struct AdmissionInputs {
    namespace: Option<Value>,
    service_account: Option<Value>,
    runtime_class: Option<Value>,
    node: Option<Value>,
    priority_classes: Vec<Arc<CachedObject>>,
    storage_classes: Vec<Value>,
    ingress_classes: Vec<Value>,
    limit_ranges: Vec<Value>,
    pods: Vec<Value>,
    taken: Option<CachedAllocations>,
    service_cidrs: Vec<Value>,
    node_ports: NodePortRange,
    config: Arc<admission::Config>,
    /// Keys that must still be at these revisions.
    pub(crate) preconditions: Vec<(Bytes, Revision)>,
    /// Additional writes for the same transaction.
    pub(crate) extra_writes: Vec<KeyWrite>,
}

impl AdmissionInputs {
    fn with_related_objects<T>(&self, decide: impl FnOnce(&RelatedObjects<'_>) -> T) -> T {
        let priority_classes: Vec<_> = self
            .priority_classes
            .iter()
            .map(|class| class.summary())
            .collect();
        let [
            storage_classes,
            ingress_classes,
            limit_ranges,
            pods,
            service_cidrs,
        ] = [
            &self.storage_classes,
            &self.ingress_classes,
            &self.limit_ranges,
            &self.pods,
            &self.service_cidrs,
        ]
        .map(|objects| objects.iter().collect::<Vec<_>>());
        decide(&RelatedObjects {
            node: self.node.as_ref(),
            namespace: self.namespace.as_ref(),
            service_account: self.service_account.as_ref(),
            runtime_class: self.runtime_class.as_ref(),
            priority_classes: &priority_classes,
            storage_classes: &storage_classes,
            ingress_classes: &ingress_classes,
            limit_ranges: &limit_ranges,
            pods: &pods,
            config: self.config.clone(),
            allocations: Allocations {
                taken: self
                    .taken
                    .as_ref()
                    .map_or_else(Default::default, |taken| taken as &dyn Taken),
                service_cidrs: &service_cidrs,
                node_ports: self.node_ports,
            },
        })
    }

    /// Runs the built-in mutating plugins on a new object.
    pub(crate) fn mutate_create(&self, request: &Request<'_>, object: &mut Value) -> Result<()> {
        self.with_related_objects(|related| admission::admit_create(request, object, related))
    }

    /// Allocates the cluster IPs and node ports of a new Service.
    pub(crate) fn allocate_service(&self, request: &Request<'_>, object: &mut Value) -> Result<()> {
        self.with_related_objects(|related| admission::allocate_service(request, object, related))
    }

    /// Runs the built-in mutating plugins on an update.
    pub(crate) fn mutate_update(
        &self,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<()> {
        self.with_related_objects(|related| admission::admit_update(request, object, old, related))
    }

    /// Runs the built-in validating plugins on the final object, and records their warnings and
    /// audit annotations.
    pub(crate) fn validate(
        &self,
        request: &Request<'_>,
        object: &Value,
        old: Option<&Value>,
        warnings: &WarningRecorder,
    ) -> Result<()> {
        let is_new_pod = old.is_none() && request.core_kind() == Some("Pod");
        let verdict = self.with_related_objects(|related| {
            if is_new_pod
                && self.config.runs(DefaultPlugin::PodSecurity)
                && let Some(namespace) = related.namespace
            {
                let config = &related.config.pod_security;
                let (key, value) = config.audit_annotation(&request.user.name, object, namespace);
                crate::audit::context::annotate(key, &value);
            }
            admission::validate(request, object, old, related)
        })?;
        for text in &verdict.audit_violations {
            crate::audit::context::annotate("pod-security.kubernetes.io/audit-violations", text);
            let resource = request.resource_type.group_resource();
            let namespace = request.namespace;
            let user = &request.user.name;
            tracing::info!(
                resource,
                namespace,
                name = object["metadata"]["name"].as_str(),
                user,
                "audit: {text}"
            );
        }
        warnings.set_admission_warnings(verdict.warnings);
        Ok(())
    }
}

async fn parse_all(objects: Vec<Arc<CachedObject>>) -> Result<Vec<Value>> {
    for object in &objects {
        reserve_stored(&object.key, || object.decoded_bytes()).await?;
    }
    Ok(objects.iter().map(|object| object.value()).collect())
}

fn is_namespace_active(namespace: &Value) -> bool {
    namespace["metadata"]["deletionTimestamp"].is_null()
        && namespace["status"]["phase"] != "Terminating"
}

impl AdmissionChain {
    /// Reads the objects that admission needs for a write of `object` over `old`. For a create,
    /// adds the precondition that the namespace does not change before the commit.
    pub(crate) async fn gather_admission_inputs(
        &self,
        request: &Request<'_>,
        object: &Value,
        old: Option<&Value>,
        pending: &PendingObjects,
    ) -> Result<AdmissionInputs> {
        let creating = old.is_none();
        let required: RequiredObjects =
            admission::required_objects(&self.plugins.config, request, object, old);
        let mut inputs = AdmissionInputs {
            node_ports: self.node_ports,
            config: self.plugins.config.clone(),
            ..AdmissionInputs::default()
        };
        let mut is_namespace_pending = false;
        if required.namespace && !request.namespace.is_empty() {
            let target = self.builtin_target("", "namespaces", "", request.namespace);
            if let Some(namespace) = pending.get(&target) {
                // The write of the namespace compares its revision.
                is_namespace_pending = true;
                inputs.namespace = namespace;
            } else {
                let namespace = self.read_namespace_for_admission(&target).await?;
                if creating && namespace.value.is_some() {
                    inputs
                        .preconditions
                        .push((target.key(), namespace.revision));
                }
                inputs.namespace = namespace.value;
            }
        }
        if let Some(name) = &required.service_account {
            let target = self.builtin_target("", "serviceaccounts", request.namespace, name);
            let will_be_created = creating
                && name == "default"
                && inputs.namespace.as_ref().is_some_and(is_namespace_active);
            inputs.service_account = match pending.get(&target) {
                Some(account) => account,
                // The controller can create the account only after this transaction.
                None if will_be_created && is_namespace_pending => {
                    let stored = self.read_service_account(&target, false).await?;
                    stored.or_else(|| Some(json!({"metadata": {"name": name}})))
                }
                None => self.read_service_account(&target, will_be_created).await?,
            };
        }
        if let Some(name) = &required.runtime_class {
            let target = self.builtin_target("node.k8s.io", "runtimeclasses", "", name);
            inputs.runtime_class = match pending.get(&target) {
                Some(class) => class,
                None => self.read_runtime_class(&target).await?,
            };
        }
        if let Some(name) = &required.node {
            inputs.node = self
                .storage
                .cached_node(name)
                .await?
                .map(|node| node.value());
        }
        for (is_required, group, plural, destination) in [
            (
                required.storage_classes,
                "storage.k8s.io",
                "storageclasses",
                &mut inputs.storage_classes,
            ),
            (
                required.ingress_classes,
                "networking.k8s.io",
                "ingressclasses",
                &mut inputs.ingress_classes,
            ),
        ] {
            if is_required {
                *destination =
                    parse_all(self.list_inputs(group, plural, None, pending).await?).await?;
            }
        }
        if required.priority_classes {
            inputs.priority_classes = self
                .list_inputs("scheduling.k8s.io", "priorityclasses", None, pending)
                .await?;
        }
        if required.limit_ranges {
            let namespace = Some(request.namespace);
            inputs.limit_ranges = parse_all(
                self.list_inputs("", "limitranges", namespace, pending)
                    .await?,
            )
            .await?;
        }
        if let Some(namespace) = &required.pods_in_namespace {
            inputs.pods = self
                .storage
                .list_cached("", "pods", Some(namespace))
                .await?;
        }
        if required.services {
            self.read_allocations(request, &mut inputs, pending).await?;
        }
        Ok(inputs)
    }

    fn builtin_target(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Target {
        Target::new(
            &self.storage.builtin_type(group, "v1", plural),
            namespace,
            name,
        )
    }

    /// Lists a built-in resource from the watch cache, as the pending writes leave it.
    async fn list_inputs(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
        pending: &PendingObjects,
    ) -> Result<Vec<Arc<CachedObject>>> {
        let storage = &self.storage;
        let mut objects = storage
            .list_cached_objects(group, plural, namespace)
            .await?;
        let prefix = storage
            .builtin_type(group, "v1", plural)
            .storage_prefix(namespace);
        pending.apply_to(&prefix, &mut objects);
        Ok(objects)
    }

    async fn read_runtime_class(&self, target: &Target) -> Result<Option<Value>> {
        let class = self.storage.read_for_write(target).await?;
        if class.value.is_none() && !class.is_fresh {
            return Ok(self.storage.read_fresh(target).await?.value);
        }
        Ok(class.value)
    }

    /// Reads what is allocated to Services, and adds the write that makes concurrent allocations
    /// conflict.
    async fn read_allocations(
        &self,
        request: &Request<'_>,
        inputs: &mut AdmissionInputs,
        pending: &PendingObjects,
    ) -> Result<()> {
        let key = Bytes::from_static(SERVICE_ALLOCATION_KEY);
        let lock = self
            .storage
            .kv
            .range(RangeReq::new(KeyRange::single(key.clone())))
            .await?;
        let expected_revision = lock
            .kvs
            .first()
            .map_or(Revision::ZERO, |kv| kv.mod_revision);
        // After this wait, the cache has every Service, ServiceCIDR and IPAddress that was written
        // before this request.
        self.storage.wait_until_fresh(lock.revision).await?;
        inputs.taken = Some(CachedAllocations::new(&self.storage, pending).await?);
        let service_cidrs = self.list_inputs("networking.k8s.io", "servicecidrs", None, pending);
        inputs.service_cidrs = parse_all(service_cidrs.await?).await?;
        let is_default = |object: &Value| object["metadata"]["name"] == DEFAULT_SERVICE_CIDR;
        if !inputs.service_cidrs.iter().any(is_default) {
            return Err(Status::new(
                Code::Unavailable,
                "cannot allocate a cluster IP before the servers have created the default ServiceCIDR; try again",
            ));
        }
        let value = format!("{{\"serialized\":\"{}\"}}", request.name_suffix);
        inputs.extra_writes.push(KeyWrite {
            key,
            expected_revision,
            op: KeyOp::Put(value.into()),
        });
        Ok(())
    }

    /// Reads a ServiceAccount. With `wait_for_creation`, retries for a short time: a pod can be
    /// created right after its namespace, before the `default` ServiceAccount exists.
    async fn read_service_account(
        &self,
        target: &Target,
        wait_for_creation: bool,
    ) -> Result<Option<Value>> {
        let live = self.storage.read_for_write(target).await?;
        if live.value.is_some() {
            return Ok(live.value);
        }
        for _ in 0..if wait_for_creation {
            SERVICE_ACCOUNT_ATTEMPTS
        } else {
            0
        } {
            if let Some(account) = self.storage.read_fresh(target).await?.value {
                return Ok(Some(account));
            }
            self.env.sleep(SERVICE_ACCOUNT_RETRY_DELAY).await;
        }
        Ok(self.storage.read_fresh(target).await?.value)
    }

    /// Reads a namespace from the cache if it is active there. A missing or terminating namespace
    /// is read from the store, because it may have been recreated.
    async fn read_namespace_for_admission(&self, target: &Target) -> Result<LiveObject> {
        let live = self.storage.read_for_write(target).await?;
        if live.is_fresh || live.value.as_ref().is_some_and(is_namespace_active) {
            Ok(live)
        } else {
            self.storage.read_fresh(target).await
        }
    }
}
