//! The flags that an administrator gave to kubeadm's control plane, in its configuration or by
//! editing the static pod manifests.

use kontiki_client::json::{list_at, str_at};
use serde_json::Value;

/// The flags that kubeadm sets for every cluster. Their values describe the old installation.
const INSTALLATION_FLAGS: &[&str] = &[
    "advertise-address",
    "allocate-node-cidrs",
    "authentication-kubeconfig",
    "authorization-kubeconfig",
    "bind-address",
    "client-ca-file",
    "cluster-cidr",
    "cluster-name",
    "cluster-signing-cert-file",
    "cluster-signing-key-file",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "etcd-servers",
    "kubeconfig",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "kubelet-preferred-address-types",
    "leader-elect",
    "proxy-client-cert-file",
    "proxy-client-key-file",
    "requestheader-allowed-names",
    "requestheader-client-ca-file",
    "root-ca-file",
    "service-account-key-file",
    "service-account-private-key-file",
    "service-account-signing-key-file",
    "service-cluster-ip-range",
    "tls-cert-file",
    "tls-private-key-file",
    "use-service-account-credentials",
];

/// The flags that matter only if they do not have kubeadm's value.
const DEFAULTS: &[(&str, &str)] = &[
    ("allow-privileged", "true"),
    ("anonymous-auth", "true"),
    ("authorization-mode", "Node,RBAC"),
    ("controllers", "*,bootstrapsigner,tokencleaner"),
    ("enable-admission-plugins", "NodeRestriction"),
    ("enable-bootstrap-token-auth", "true"),
    ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
    ("requestheader-group-headers", "X-Remote-Group"),
    ("requestheader-username-headers", "X-Remote-User"),
    ("secure-port", "6443"),
];

/// Returns whether a flag has the value that kubeadm gives it.
pub(super) fn is_default(name: &str, value: &str) -> bool {
    DEFAULTS.contains(&(name, value))
}

/// The name of a flag without its dashes, and its value.
pub(super) type Flag = (String, String);

/// Returns the `extraArgs` of a `ClusterConfiguration`.
pub(super) fn of_configuration(configuration: &Value) -> Vec<Flag> {
    let mut flags = Vec::new();
    for component in ["apiServer", "controllerManager", "scheduler"] {
        match &configuration[component]["extraArgs"] {
            Value::Array(list) => flags.extend(
                list.iter()
                    .map(|arg| (str_at(arg, &["name"]), str_at(arg, &["value"]))),
            ),
            // `v1beta3` has a map.
            Value::Object(map) => flags.extend(
                map.iter()
                    .map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default())),
            ),
            _ => {}
        }
    }
    flags
        .into_iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

/// Returns the flags in the mirror pod of a control plane component, without kubeadm's own.
pub(super) fn of_mirror_pod(pod: &Value) -> Vec<Flag> {
    if !str_at(pod, &["metadata", "labels", "component"]).starts_with("kube-") {
        return Vec::new();
    }
    let container = &pod["spec"]["containers"][0];
    let words = list_at(container, &["command"])
        .iter()
        .chain(list_at(container, &["args"]));
    let mut words = words.filter_map(Value::as_str).peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--") else {
            continue;
        };
        let (name, value) = flag.split_once('=').unwrap_or_else(|| {
            (
                flag,
                words
                    .next_if(|next| !next.starts_with('-'))
                    .unwrap_or("true"),
            )
        });
        if !INSTALLATION_FLAGS.contains(&name) && !is_default(name, value) {
            flags.push((name.into(), value.into()));
        }
    }
    flags
}
