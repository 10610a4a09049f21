//! The steps of server startup, exposed as health checks.
//!
//! kube-apiserver reports a check for each of its post-start hooks, and probes and scripts exclude
//! or wait for them by name. Here each name maps to the equivalent state of this server: the watch
//! cache that a controller reads is loaded, or the objects that it creates exist.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::storage::Storage;

/// An API group and a plural name, in version `v1`.
type Resource = (&'static str, &'static str);

enum Condition {
    /// The watch caches of these resources are loaded.
    Cached(&'static [Resource]),
    /// Objects with these names exist in this namespace.
    Exist(Resource, &'static str, &'static [&'static str]),
}

pub(super) struct Step {
    pub name: &'static str,
    condition: Condition,
}

const fn cached(name: &'static str, resources: &'static [Resource]) -> Step {
    Step {
        name,
        condition: Condition::Cached(resources),
    }
}

const fn exist(
    name: &'static str,
    resource: Resource,
    namespace: &'static str,
    names: &'static [&'static str],
) -> Step {
    Step {
        name,
        condition: Condition::Exist(resource, namespace, names),
    }
}

const WEBHOOKS: &[Resource] = &[
    (
        "admissionregistration.k8s.io",
        "mutatingwebhookconfigurations",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingwebhookconfigurations",
    ),
];
const RBAC: &[Resource] = &[
    ("rbac.authorization.k8s.io", "clusterroles"),
    ("rbac.authorization.k8s.io", "clusterrolebindings"),
    ("rbac.authorization.k8s.io", "roles"),
    ("rbac.authorization.k8s.io", "rolebindings"),
];
const CRDS: &[Resource] = &[("apiextensions.k8s.io", "customresourcedefinitions")];
const API_SERVICES: &[Resource] = &[("apiregistration.k8s.io", "apiservices")];
const SERVICE_IPS: &[Resource] = &[
    ("", "services"),
    ("networking.k8s.io", "ipaddresses"),
    ("networking.k8s.io", "servicecidrs"),
];

pub(super) const STEPS: &[Step] = &[
    cached(
        "poststarthook/start-apiserver-admission-initializer",
        WEBHOOKS,
    ),
    cached("poststarthook/generic-apiserver-start-informers", RBAC),
    cached(
        "poststarthook/storage-readiness",
        &[("", "namespaces"), ("", "nodes"), ("", "pods")],
    ),
    cached("poststarthook/start-apiextensions-informers", CRDS),
    cached("poststarthook/start-apiextensions-controllers", CRDS),
    cached("poststarthook/crd-informer-synced", CRDS),
    exist(
        "poststarthook/start-system-namespaces-controller",
        ("", "namespaces"),
        "",
        &["default", "kube-system", "kube-public", "kube-node-lease"],
    ),
    cached(
        "poststarthook/start-cluster-authentication-info-controller",
        &[("", "configmaps")],
    ),
    cached(
        "poststarthook/start-service-ip-repair-controllers",
        SERVICE_IPS,
    ),
    exist(
        "poststarthook/rbac/bootstrap-roles",
        ("rbac.authorization.k8s.io", "clusterrolebindings"),
        "",
        &["cluster-admin"],
    ),
    exist(
        "poststarthook/scheduling/bootstrap-system-priority-classes",
        ("scheduling.k8s.io", "priorityclasses"),
        "",
        &["system-cluster-critical", "system-node-critical"],
    ),
    exist(
        "poststarthook/bootstrap-controller",
        ("", "services"),
        "default",
        &["kubernetes"],
    ),
    cached(
        "poststarthook/start-kube-aggregator-informers",
        API_SERVICES,
    ),
    cached(
        "poststarthook/apiservice-status-local-available-controller",
        API_SERVICES,
    ),
    cached(
        "poststarthook/apiservice-status-remote-available-controller",
        API_SERVICES,
    ),
    cached(
        "poststarthook/apiservice-registration-controller",
        API_SERVICES,
    ),
    cached(
        "poststarthook/kube-apiserver-autoregistration",
        API_SERVICES,
    ),
    cached("autoregister-completion", API_SERVICES),
    cached("poststarthook/apiservice-openapi-controller", API_SERVICES),
];

/// The steps that have completed. A step stays complete, so that deleting a bootstrap object does
/// not make a server unready.
#[derive(Default)]
pub(super) struct Startup(Mutex<BTreeSet<&'static str>>);

impl Startup {
    pub(super) fn is_done(&self, storage: &Storage, step: &Step) -> bool {
        let mut done = self.0.lock();
        if !done.contains(step.name) && step.condition.is_met(storage) {
            done.insert(step.name);
        }
        done.contains(step.name)
    }
}

impl Condition {
    fn is_met(&self, storage: &Storage) -> bool {
        match self {
            Self::Cached(resources) => resources.iter().all(|(group, plural)| {
                storage
                    .watch_cache
                    .is_synced(&storage.builtin_type(group, "v1", plural))
            }),
            Self::Exist((group, plural), namespace, names) => {
                let resource_type = storage.builtin_type(group, "v1", plural);
                let Some(cache) = storage.watch_cache.get_ready(&resource_type) else {
                    return false;
                };
                names.iter().all(|name| {
                    cache
                        .get(resource_type.storage_key(namespace, name).as_bytes())
                        .is_some()
                })
            }
        }
    }
}
