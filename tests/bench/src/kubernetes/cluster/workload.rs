//! The Deployments of the load, and the manifests of their objects.
//!
//! As in clusterloader2, a namespace holds the pods of 100 nodes. Half of the pods are in small
//! Deployments, and a quarter each in medium and large ones.

use serde_json::{Value, json};

const NODES_PER_NAMESPACE: u32 = 100;
/// The replica counts of Deployments, each with the divisor that gives its share of the pods. The
/// remaining pods are in Deployments of [`SMALL_REPLICAS`].
const LARGE_SIZES: [(u32, u32); 2] = [(250, 4), (30, 4)];
const SMALL_REPLICAS: u32 = 5;
/// The label and the taint of simulated nodes. The value identifies the run.
pub(super) const RUN_KEY: &str = "kontiki.dev/bench";
pub(super) const IMAGE: &str = "registry.k8s.io/pause:3.10";

/// The size and shape of the load.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct WorkloadArgs {
    /// Number of simulated nodes, up to 10,000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) nodes: u32,

    /// Number of pods per node, up to 50
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub(super) pods_per_node: u32,

    /// Give every Deployment this many replicas, up to 1,000 [default: a mix of 5, 30 and 250]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(super) replicas: Option<u32>,

    /// Percentage of Deployments that have a Service
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(..=100))]
    pub(super) services: u32,

    /// Give every Deployment a NetworkPolicy that admits only the pods of one other Deployment
    #[arg(long)]
    pub(super) network_policies: bool,
}

/// One Deployment and the objects that belong to it, which all have its name.
#[derive(Clone, Debug)]
pub(super) struct App {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) replicas: u32,
    pub(super) has_service: bool,
    /// The Deployment whose pods its NetworkPolicy admits, if it has one.
    pub(super) client: Option<String>,
}

/// Returns the replica counts of Deployments with `pods` pods in total.
fn replica_counts(pods: u32, replicas: Option<u32>) -> Vec<u32> {
    let mut counts = Vec::new();
    if replicas.is_none() {
        for (size, divisor) in LARGE_SIZES {
            counts.extend((0..pods / divisor / size).map(|_| size));
        }
    }
    let size = replicas.unwrap_or(SMALL_REPLICAS);
    let remaining = pods - counts.iter().sum::<u32>();
    counts.extend((0..remaining.div_ceil(size)).map(|index| size.min(remaining - index * size)));
    counts
}

/// Returns the Deployments of a run, grouped by namespace.
pub(super) fn plan(run: &str, args: WorkloadArgs) -> Vec<App> {
    let mut apps = Vec::new();
    for index in 0..args.nodes.div_ceil(NODES_PER_NAMESPACE) {
        let nodes = NODES_PER_NAMESPACE.min(args.nodes - index * NODES_PER_NAMESPACE);
        let counts = replica_counts(nodes * args.pods_per_node, args.replicas);
        let total = counts.len() as u32;
        apps.extend((0..).zip(counts).map(|(number, replicas)| {
            App {
                namespace: format!("{run}-{index}"),
                name: format!("app-{number}"),
                replicas,
                has_service: number * args.services % 100 < args.services,
                client: args
                    .network_policies
                    .then(|| format!("app-{}", (number + 1) % total)),
            }
        }));
    }
    apps
}

/// Returns a replica count between half and one and a half times `replicas`.
pub(super) fn scaled_replicas(replicas: u32, index: usize) -> u32 {
    let percent = 50 + (index * 37 % 101) as u32;
    ((replicas * percent + 50) / 100).max(1)
}

impl App {
    /// Returns the API path of a collection in the app's namespace.
    pub(super) fn collection(&self, api: &str, resource: &str) -> String {
        format!("/{api}/namespaces/{}/{resource}", self.namespace)
    }

    pub(super) fn deployment_path(&self) -> String {
        format!(
            "{}/{}",
            self.collection("apis/apps/v1", "deployments"),
            self.name
        )
    }

    /// Returns the collection path and the manifest of each object. The Deployment is the last.
    pub(super) fn objects(&self, run: &str) -> Vec<(String, Value)> {
        let metadata = json!({"name": self.name});
        let selector = json!({"name": self.name});
        let config = json!({"metadata": metadata, "data": {"data.yaml": "a: 1\nb: 2\nc: 3\n"}});
        let secret = json!({"metadata": metadata, "stringData": {"password": "benchmark"}});
        let mut objects = vec![
            (self.collection("api/v1", "configmaps"), config),
            (self.collection("api/v1", "secrets"), secret),
        ];
        if self.has_service {
            let spec = json!({"selector": selector, "ports": [{"port": 80, "targetPort": 80}]});
            objects.push((
                self.collection("api/v1", "services"),
                json!({"metadata": metadata, "spec": spec}),
            ));
        }
        if let Some(client) = &self.client {
            let spec = json!({
                "podSelector": {"matchLabels": selector},
                "ingress": [{"from": [{"podSelector": {"matchLabels": {"name": client}}}]}],
            });
            let path = self.collection("apis/networking.k8s.io/v1", "networkpolicies");
            objects.push((path, json!({"metadata": metadata, "spec": spec})));
        }
        let spec = json!({
            "replicas": self.replicas,
            "selector": {"matchLabels": selector},
            "template": self.pod_template(run),
        });
        objects.push((
            self.collection("apis/apps/v1", "deployments"),
            json!({"metadata": metadata, "spec": spec}),
        ));
        objects
    }

    fn pod_template(&self, run: &str) -> Value {
        json!({
            "metadata": {"labels": {"group": "load", "name": self.name}},
            "spec": {
                "nodeSelector": {RUN_KEY: run},
                "tolerations": [{"key": RUN_KEY, "value": run, "effect": "NoSchedule"}],
                "terminationGracePeriodSeconds": 1,
                "containers": [{
                    "name": "app",
                    "image": IMAGE,
                    "resources": {"requests": {"cpu": "5m", "memory": "20M"}},
                    "volumeMounts": [
                        {"name": "config", "mountPath": "/var/configmap"},
                        {"name": "secret", "mountPath": "/var/secret"},
                    ],
                }],
                "volumes": [
                    {"name": "config", "configMap": {"name": self.name}},
                    {"name": "secret", "secret": {"secretName": self.name}},
                ],
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(nodes: u32) -> WorkloadArgs {
        WorkloadArgs {
            nodes,
            pods_per_node: 30,
            replicas: None,
            services: 50,
            network_policies: false,
        }
    }

    #[test]
    fn namespace_has_the_deployments_of_upstreams_load_test() {
        let apps = plan("run", args(100));
        let count = |replicas| apps.iter().filter(|app| app.replicas == replicas).count();
        assert_eq!([count(250), count(30), count(5)], [3, 25, 300]);
        assert_eq!(apps.iter().filter(|app| app.has_service).count(), 164);
    }

    #[test]
    fn plan_has_exactly_the_requested_pods() {
        for nodes in [1, 7, 101, 5_000] {
            for replicas in [None, Some(7), Some(1_000)] {
                let apps = plan(
                    "run",
                    WorkloadArgs {
                        replicas,
                        ..args(nodes)
                    },
                );
                assert_eq!(apps.iter().map(|app| app.replicas).sum::<u32>(), nodes * 30);
            }
        }
    }
}
