//! Finds the old cluster's settings in its objects, and names them by the flags of `kontiki server`.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_client::json::{list_at, str_at};
use serde_json::Value;

use super::kubeadm_flags::{self, Flag};

/// The flags without which the old cluster's pods or Services would be cut off.
pub(super) const REQUIRED_FLAGS: [&str; 2] = ["cluster-cidr", "service-cluster-ip-range"];
pub(super) const ISSUER_FLAG: &str = "service-account-issuer";

pub(super) const BACKEND_FLAG: &str = "pod-network-backend";
const NODE_PORTS_FLAG: &str = "service-node-port-range";

/// Flags of the old components whose effect is carried over.
const HANDLED_FLAGS: [&str; 6] = [
    NODE_PORTS_FLAG,
    "encryption-provider-config",
    ISSUER_FLAG,
    "node-cidr-mask-size",
    "node-cidr-mask-size-ipv4",
    "node-cidr-mask-size-ipv6",
];

/// Flags without which the new cluster would allow more, or record less, than the old one.
const POLICY_FLAGS: [&str; 10] = [
    "admission-control-config-file",
    "anonymous-auth",
    "audit-log-path",
    "audit-policy-file",
    "audit-webhook-config-file",
    "authentication-config",
    "authorization-config",
    "authorization-mode",
    "enable-admission-plugins",
    "oidc-required-claim",
];

/// The value of a flag, and where in the snapshot it was found.
#[derive(Debug, PartialEq)]
pub(super) struct Found {
    pub(super) values: Vec<String>,
    pub(super) source: &'static str,
}

/// The objects that record the old cluster's settings.
#[derive(Default)]
pub(super) struct SettingsSources {
    service_cidrs: Vec<String>,
    /// kubeadm's `ClusterConfiguration`.
    kubeadm: Value,
    /// The flags in the mirror pods of kubeadm's control plane, each once.
    pod_flags: Vec<Flag>,
    kubelet: Value,
    kube_proxy: Value,
    dns_address: String,
    pod_cidrs: BTreeSet<String>,
    /// The command line of a k3s server.
    k3s_args: Option<Vec<String>>,
}

fn strings(list: &[Value]) -> Vec<String> {
    list.iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

fn split(text: &str) -> Vec<String> {
    let items = text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    items.map(str::to_owned).collect()
}

impl SettingsSources {
    /// Remembers the settings in an object, if it has any.
    pub(super) fn observe(&mut self, resource: &str, object: &Value) {
        // A file that cannot be parsed provides no settings, and a required one is then reported.
        let yaml = |key| yaml_serde::from_str(str_at(object, &["data", key])).unwrap_or_default();
        let meta = |field| str_at(object, &["metadata", field]);
        match (resource, meta("namespace"), meta("name")) {
            ("servicecidrs.networking.k8s.io", _, "kubernetes") => {
                self.service_cidrs = strings(list_at(object, &["spec", "cidrs"]));
            }
            ("configmaps", "kube-system", "kubeadm-config") => {
                self.kubeadm = yaml("ClusterConfiguration");
            }
            ("configmaps", "kube-system", "kubelet-config") => self.kubelet = yaml("kubelet"),
            ("configmaps", "kube-system", "kube-proxy") => self.kube_proxy = yaml("config.conf"),
            ("services", "kube-system", "kube-dns") => {
                self.dns_address = str_at(object, &["spec", "clusterIP"]).into();
            }
            ("nodes", ..) => {
                self.pod_cidrs
                    .extend(strings(list_at(object, &["spec", "podCIDRs"])));
                let args = str_at(object, &["metadata", "annotations", "k3s.io/node-args"]);
                let args: Vec<String> = serde_json::from_str(args).unwrap_or_default();
                if args.first().is_some_and(|command| command == "server") {
                    self.k3s_args = Some(args);
                }
            }
            _ => {}
        }
    }

    /// Returns the values of a flag of the k3s server, or its default. Empty unless there is one.
    pub(super) fn k3s_flag(&self, flag: &str, default: &str) -> Vec<String> {
        let Some(args) = &self.k3s_args else {
            return Vec::new();
        };
        let given = args.windows(2).filter(|pair| pair[0] == flag);
        let values: Vec<String> = given.flat_map(|pair| split(&pair[1])).collect();
        if values.is_empty() {
            split(default)
        } else {
            values
        }
    }

    /// Remembers the flags of a component of the old control plane, if the object is its pod.
    pub(super) fn observe_control_plane(&mut self, object: &Value) {
        for flag in kubeadm_flags::of_mirror_pod(object) {
            if !self.pod_flags.contains(&flag) {
                self.pod_flags.push(flag);
            }
        }
    }

    /// Returns the flags that the administrator added to the old control plane. Those of the mirror
    /// pods were really in effect, so they replace the same flags of kubeadm's configuration.
    fn added_flags(&self) -> Vec<Flag> {
        const K3S_FLAGS: [&str; 3] = [
            "--kube-apiserver-arg",
            "--kube-controller-manager-arg",
            "--kube-scheduler-arg",
        ];
        let mut flags = kubeadm_flags::of_configuration(&self.kubeadm);
        flags.retain(|(name, _)| self.pod_flags.iter().all(|(other, _)| other != name));
        flags.extend(self.pod_flags.iter().cloned());
        for pair in self.k3s_args.iter().flat_map(|args| args.windows(2)) {
            if K3S_FLAGS.contains(&pair[0].as_str()) {
                let flag = pair[1].trim_start_matches('-');
                let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));
                flags.push((name.into(), value.into()));
            }
        }
        flags
    }

    fn added_values(&self, flag: &str) -> Vec<String> {
        let matching = self
            .added_flags()
            .into_iter()
            .filter(|(name, _)| name == flag);
        matching.map(|(_, value)| value).collect()
    }

    /// Returns the flags that the administrator must set, each with what would be lost without it.
    pub(super) fn protections(&self) -> BTreeMap<String, String> {
        let wireguard = self.k3s_flag("--flannel-backend", "").into_iter();
        let wireguard = wireguard
            .filter(|backend| backend.starts_with("wireguard"))
            .map(|_| "encrypts the traffic between pods, which Kontiki cannot".into())
            .map(|loss| (BACKEND_FLAG.into(), loss));
        let flags = self.added_flags().into_iter();
        flags
            .filter(|(name, value)| !kubeadm_flags::is_default(name, value))
            .filter_map(|(name, value)| {
                let flag = match name.as_str() {
                    // Pod Security admission can refuse privileged pods instead.
                    "allow-privileged" => "admission-control-config-file",
                    name => POLICY_FLAGS.into_iter().find(|flag| *flag == name)?,
                };
                Some((flag.to_owned(), format!("has --{name}={value}")))
            })
            .chain(wireguard)
            .collect()
    }

    /// Returns the added flags that are not carried over, as `NAME=VALUE`.
    pub(super) fn unhandled_flags(&self) -> BTreeSet<String> {
        self.added_flags()
            .into_iter()
            .filter(|(name, _)| !HANDLED_FLAGS.contains(&name.as_str()))
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }

    /// Returns the prefix length of the nodes' pod ranges of one address family.
    fn node_mask(&self, is_ipv6: bool) -> Vec<String> {
        let of_family = self
            .pod_cidrs
            .iter()
            .filter(|cidr| cidr.contains(':') == is_ipv6);
        let lengths = of_family.filter_map(|cidr| Some(cidr.split_once('/')?.1.to_owned()));
        lengths.take(1).collect()
    }

    /// Returns Kontiki's backend for the Flannel that is built into k3s. Any other CNI plugin runs
    /// as pods, and keeps doing so.
    fn backend(&self) -> Vec<String> {
        let flannel = self.k3s_flag("--flannel-backend", "vxlan").pop();
        split(match flannel.as_deref() {
            None | Some("none") => "none",
            Some("host-gw") => "host-gw",
            Some(_) => "vxlan",
        })
    }

    /// Returns the settings by flag. Of several sources, the first that has a value counts.
    pub(super) fn settings(&self) -> BTreeMap<&'static str, Found> {
        const KUBEADM: &str = "ConfigMap kubeadm-config";
        const KUBELET: &str = "ConfigMap kubelet-config";
        const K3S: &str = "the k3s server's arguments";
        const NODES: &str = "the nodes' podCIDRs";
        let networking = |field| split(str_at(&self.kubeadm, &["networking", field]));
        let mut found = BTreeMap::new();
        let mut offer = |flag, source, values: Vec<String>| {
            if !values.is_empty() {
                found.entry(flag).or_insert(Found { values, source });
            }
        };
        let [pods, services] = REQUIRED_FLAGS;
        offer(pods, KUBEADM, networking("podSubnet"));
        offer(pods, K3S, self.k3s_flag("--cluster-cidr", "10.42.0.0/16"));
        offer(
            pods,
            "ConfigMap kube-proxy",
            split(str_at(&self.kube_proxy, &["clusterCIDR"])),
        );
        offer(
            services,
            "ServiceCIDR kubernetes",
            self.service_cidrs.clone(),
        );
        offer(services, KUBEADM, networking("serviceSubnet"));
        offer(
            services,
            K3S,
            self.k3s_flag("--service-cidr", "10.43.0.0/16"),
        );
        offer("node-cidr-mask-size-ipv4", NODES, self.node_mask(false));
        offer("node-cidr-mask-size-ipv6", NODES, self.node_mask(true));
        offer("cluster-dns", "Service kube-dns", split(&self.dns_address));
        offer(
            "cluster-dns",
            KUBELET,
            strings(list_at(&self.kubelet, &["clusterDNS"])),
        );
        offer("cluster-dns", K3S, self.k3s_flag("--cluster-dns", ""));
        let domains = [
            (KUBEADM, networking("dnsDomain")),
            (KUBELET, split(str_at(&self.kubelet, &["clusterDomain"]))),
            (K3S, self.k3s_flag("--cluster-domain", "cluster.local")),
        ];
        for flag in [ISSUER_FLAG, NODE_PORTS_FLAG] {
            offer(flag, "the API server's arguments", self.added_values(flag));
        }
        offer(
            NODE_PORTS_FLAG,
            K3S,
            self.k3s_flag("--service-node-port-range", ""),
        );
        for (source, domain) in domains {
            let issuer = domain
                .iter()
                .map(|name| format!("https://kubernetes.default.svc.{name}"));
            offer(ISSUER_FLAG, "the cluster domain", issuer.collect());
            offer("cluster-domain", source, domain);
        }
        let decides_anonymous =
            |(name, _): &Flag| ["anonymous-auth", "authentication-config"].contains(&name.as_str());
        if self.k3s_args.is_some() && !self.added_flags().iter().any(decides_anonymous) {
            offer("anonymous-auth", "the default of k3s", split("false"));
        }
        let backend_source = match self.k3s_args {
            Some(_) => K3S,
            None => "the cluster has its own CNI plugin",
        };
        offer(BACKEND_FLAG, backend_source, self.backend());
        found
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summary(sources: &SettingsSources) -> Vec<String> {
        let line = |(flag, found): (&str, Found)| format!("{flag}={}", found.values.join(","));
        sources.settings().into_iter().map(line).collect()
    }

    #[test]
    fn k3s_settings_come_from_server_arguments_and_defaults() {
        let node = |args: Value| {
            json!({
                "metadata": {"annotations": {"k3s.io/node-args": args.to_string()}},
                "spec": {"podCIDRs": ["10.1.0.0/25", "fd00::/80"]},
            })
        };
        let mut sources = SettingsSources::default();
        sources.observe(
            "nodes",
            &node(json!([
                "server",
                "--cluster-cidr",
                "10.1.0.0/16,fd00::/64",
                "--kube-apiserver-arg",
                "audit-log-path=/a",
            ])),
        );
        sources.observe("nodes", &node(json!(["agent"])));
        assert_eq!(
            summary(&sources),
            [
                "anonymous-auth=false",
                "cluster-cidr=10.1.0.0/16,fd00::/64",
                "cluster-domain=cluster.local",
                "node-cidr-mask-size-ipv4=25",
                "node-cidr-mask-size-ipv6=80",
                "pod-network-backend=vxlan",
                "service-account-issuer=https://kubernetes.default.svc.cluster.local",
                "service-cluster-ip-range=10.43.0.0/16",
            ]
        );
        assert_eq!(
            sources.unhandled_flags(),
            ["audit-log-path=/a".into()].into()
        );
    }

    #[test]
    fn kubeadm_settings_fall_back_to_kube_proxy() {
        let config_map = |name: &str, key: &str, text: &str| json!({"metadata": {"namespace": "kube-system", "name": name}, "data": {key: text}});
        let kubeadm = "networking: {serviceSubnet: 10.2.0.0/20, dnsDomain: corp}\n\
            apiServer: {extraArgs: {service-account-issuer: 'https://id', oidc-client-id: c}}";
        let mut sources = SettingsSources::default();
        for object in [
            config_map("kubeadm-config", "ClusterConfiguration", kubeadm),
            config_map("kube-proxy", "config.conf", "clusterCIDR: 10.1.0.0/16"),
            config_map("kubelet-config", "kubelet", "clusterDNS: [10.2.0.3]"),
        ] {
            sources.observe("configmaps", &object);
        }
        assert_eq!(
            summary(&sources),
            [
                "cluster-cidr=10.1.0.0/16",
                "cluster-dns=10.2.0.3",
                "cluster-domain=corp",
                "pod-network-backend=none",
                "service-account-issuer=https://id",
                "service-cluster-ip-range=10.2.0.0/20",
            ]
        );
        assert_eq!(
            sources.unhandled_flags(),
            ["oidc-client-id=c".into()].into()
        );
    }

    #[test]
    fn flags_that_were_edited_into_the_manifests_are_found() {
        let mut sources = SettingsSources {
            kubeadm: json!({"apiServer": {"extraArgs": {"service-account-issuer": "https://old"}}}),
            ..SettingsSources::default()
        };
        let pod = |component: &str, command: &str| {
            json!({
                "metadata": {"labels": {"component": component}},
                "spec": {"containers": [{"command": Vec::from_iter(command.split(' '))}]},
            })
        };
        let command = "kube-apiserver --secure-port=6443 --etcd-servers=e --audit-log-path /a \
            --enable-admission-plugins=NodeRestriction,AlwaysPullImages \
            --service-account-issuer=https://id --service-node-port-range=80-40000";
        for _server in 0..2 {
            sources.observe_control_plane(&pod("kube-apiserver", command));
            sources.observe_control_plane(&pod("etcd", "etcd --snapshot-count=10"));
        }
        assert_eq!(
            summary(&sources)[1..],
            [
                "service-account-issuer=https://id",
                "service-node-port-range=80-40000"
            ]
        );
        assert_eq!(
            Vec::from_iter(sources.unhandled_flags()),
            [
                "audit-log-path=/a",
                "enable-admission-plugins=NodeRestriction,AlwaysPullImages"
            ]
        );
    }
}
