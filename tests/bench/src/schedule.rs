//! `kontiki bench schedule`: times scheduling decisions on one thread, over simulated nodes.
//! Nothing is written to a store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use indicatif::ProgressBar;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env as _;
use kontiki_cli::OutputArgs;
use kontiki_control::cluster_state::Change;
use kontiki_control::scheduler::preempt::CandidateSearch;
use kontiki_control::scheduler::{Decision, NamespaceLabels, Snapshot, schedule};
use kontiki_control::store::Store;
use kontiki_control::{ClusterState, Kind, meta};
use kontiki_machinery::hash::fnv64;
use kontiki_proto::env::SystemEnv;
use serde::Serialize;
use serde_json::{Value, from_value, json};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Number of one-core pods that fill a node.
const PODS_PER_NODE: u32 = 4;
/// Pods are created in groups of this size, like the replicas of one Deployment.
const PODS_PER_REPLICA_SET: u32 = 100;

/// The density of upstream's load test.
const LOAD_PODS_PER_NODE: u32 = 30;
/// The Deployments of one namespace in upstream's load test, as `(count, replicas)`.
const LOAD_DEPLOYMENTS: [(usize, u32); 3] = [(3, 250), (25, 30), (300, 5)];
/// Number of distinct images in the load cases. Each node has a tenth of them.
const LOAD_IMAGES: usize = 200;
/// Decoded pods are dropped after this many pods, as a server drops them periodically.
const PACK_INTERVAL_PODS: usize = 2_000;

/// Arguments of `kontiki bench schedule`.
#[derive(Debug, Args)]
pub(crate) struct ScheduleArgs {
    /// Number of nodes, each with 4 cores, spread over three zones
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5_000,
        value_parser = clap::value_parser!(u32).range(3..=100_000)
    )]
    nodes: u32,

    /// Number of pending one-core pods, in ReplicaSets of 100; at most two per node. The load
    /// cases ignore it and schedule 30 pods per node
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pods: u32,

    /// Cases to run
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "plain,affinity,spread,preemption,load,load-affinity"
    )]
    run: Vec<Case>,

    /// Also write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,

    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Case {
    /// Resource requests only
    Plain,
    /// The pods of a ReplicaSet must share a zone, and must not share a node
    Affinity,
    /// The pods of a ReplicaSet must be spread evenly over the zones
    Spread,
    /// All nodes are full of lower-priority pods, which terminate immediately when preempted
    Preemption,
    /// Deployments of 5, 30 and 250 replicas with different requests and images, in one namespace
    /// per 100 nodes. Their pods arrive in random order
    Load,
    /// Like load, but every Deployment has pod anti-affinity or spread constraints
    LoadAffinity,
}

impl Case {
    fn is_load(self) -> bool {
        matches!(self, Self::Load | Self::LoadAffinity)
    }
}

#[derive(Debug, Serialize)]
struct CaseResult {
    case: Case,
    pods: usize,
    pods_per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    preempted: usize,
}

pub(crate) async fn run(args: &ScheduleArgs, build: &str) -> Result<()> {
    let nodes = args.nodes;
    let pods = args.pods;
    ensure!(
        pods <= nodes * 2,
        "{pods} pods are too many for {nodes} nodes: --pods must be at most {}",
        nodes * 2
    );
    args.output.progress(format!(
        "{nodes} nodes, {build} build; decisions on one thread, without writes\n"
    ));
    args.output.progress(format!(
        "{:14}{:>8}{:>10}{:>10}{:>10}{:>11}",
        "case", "pods", "pods/s", "p50 ms", "p99 ms", "preempted"
    ));
    let mut results = Vec::new();
    for case in &args.run {
        let name = case.to_possible_value().context("the case has no name")?;
        let result = measure(*case, nodes, pods).await?;
        args.output.progress(format!(
            "{:14}{:>8}{:>10.0}{:>10.2}{:>10.2}{:>11}",
            name.get_name(),
            result.pods,
            result.pods_per_second,
            result.p50_ms,
            result.p99_ms,
            result.preempted
        ));
        results.push(result);
    }
    let report = json!({ "nodes": nodes, "pods": pods, "build": build, "cases": results });
    args.output.finish(&report)?;
    let Some(path) = &args.json else {
        return Ok(());
    };
    std::fs::write(path, format!("{report:#}\n"))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn pod_json(name: &str, replica_set: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{
        "name": "main",
        "image": "web:1",
        "resources": { "requests": { "cpu": "1", "memory": "1Gi" } },
    }]);
    let owner = json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": replica_set,
        "uid": replica_set,
        "controller": true,
    });
    let metadata = json!({
        "name": name,
        "namespace": "bench",
        "uid": name,
        "labels": { "app": replica_set },
        "ownerReferences": [owner],
    });
    json!({ "metadata": metadata, "spec": spec })
}

fn affinity_term(topology_key: &str, app: &str) -> Value {
    json!({ "topologyKey": topology_key, "labelSelector": { "matchLabels": { "app": app } } })
}

fn required_affinity(topology_key: &str, app: &str) -> Value {
    json!({ "requiredDuringSchedulingIgnoredDuringExecution": [affinity_term(topology_key, app)] })
}

fn spread_constraint(topology_key: &str, app: &str, when_unsatisfiable: &str) -> Value {
    let mut constraint = affinity_term(topology_key, app);
    constraint["maxSkew"] = json!(1);
    constraint["whenUnsatisfiable"] = json!(when_unsatisfiable);
    constraint
}

/// Returns the part of a pod's spec that depends on the case.
fn scheduling_constraints(case: Case, app: &str, replicas: u32) -> Value {
    let zone_spread = || spread_constraint(ZONE_LABEL, app, "DoNotSchedule");
    match case {
        Case::Plain | Case::Load => json!({}),
        Case::Affinity => json!({
            "affinity": {
                "podAffinity": required_affinity(ZONE_LABEL, app),
                "podAntiAffinity": required_affinity(HOSTNAME_LABEL, app),
            },
        }),
        Case::Spread => json!({ "topologySpreadConstraints": [zone_spread()] }),
        Case::Preemption => json!({ "priority": 10 }),
        Case::LoadAffinity if replicas <= 5 => {
            json!({ "affinity": { "podAntiAffinity": required_affinity(HOSTNAME_LABEL, app) } })
        }
        Case::LoadAffinity if replicas <= 30 => {
            let term = json!({ "weight": 100, "podAffinityTerm": affinity_term(ZONE_LABEL, app) });
            let preferred = json!({ "preferredDuringSchedulingIgnoredDuringExecution": [term] });
            json!({ "affinity": { "podAntiAffinity": preferred } })
        }
        Case::LoadAffinity => {
            let host_spread = spread_constraint(HOSTNAME_LABEL, app, "ScheduleAnyway");
            json!({ "topologySpreadConstraints": [zone_spread(), host_spread] })
        }
    }
}

/// One pod of the load cases.
struct LoadPod {
    namespace: usize,
    /// The number of the Deployment in its namespace. All namespaces use the same names and labels.
    deployment: usize,
    replicas: u32,
    replica: u32,
}

impl LoadPod {
    /// Returns the pods for a cluster, in a fixed pseudo-random order.
    fn all(nodes: u32) -> Vec<Self> {
        let in_namespace = |namespace| {
            let sizes = LOAD_DEPLOYMENTS
                .into_iter()
                .flat_map(|(count, replicas)| std::iter::repeat_n(replicas.min(nodes), count));
            sizes.enumerate().flat_map(move |(deployment, replicas)| {
                (0..replicas).map(move |replica| Self {
                    namespace,
                    deployment,
                    replicas,
                    replica,
                })
            })
        };
        let mut pods: Vec<Self> = (0..)
            .flat_map(in_namespace)
            .take((nodes * LOAD_PODS_PER_NODE) as usize)
            .collect();
        pods.sort_by_cached_key(|pod| fnv64(pod.uid().as_bytes()));
        pods
    }

    fn uid(&self) -> String {
        format!(
            "{}-{}-{}-pod",
            self.replica, self.deployment, self.namespace
        )
    }

    fn to_json(&self, case: Case) -> Value {
        let app = format!("deployment-{}", self.deployment);
        let template_hash = format!("{:05}{:05}", self.namespace, self.deployment);
        let mut pod = pod_json(
            &format!("{app}-{template_hash}-{:05}", self.replica),
            &format!("{app}-{template_hash}"),
            scheduling_constraints(case, &app, self.replicas),
        );
        let metadata = &mut pod["metadata"];
        metadata["namespace"] = json!(format!("load-{}", self.namespace));
        metadata["uid"] = json!(self.uid());
        metadata["labels"] =
            json!({ "app": app, "group": "load", "pod-template-hash": template_hash });
        // The API server adds these tolerations to every pod.
        pod["spec"]["tolerations"] = json!(["not-ready", "unreachable"].map(|condition| json!({
            "key": format!("node.kubernetes.io/{condition}"),
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": 300,
        })));
        let variant = self.namespace + self.deployment;
        let container = &mut pod["spec"]["containers"][0];
        container["image"] = json!(load_image(variant));
        container["resources"]["requests"] = json!({
            "cpu": format!("{}m", 10 + variant % 90),
            "memory": format!("{}Mi", 64 * (1 + variant % 7)),
        });
        pod
    }
}

fn load_image(number: usize) -> String {
    format!("registry.example/app-{}:1", number % LOAD_IMAGES)
}

/// Returns the pods to schedule, in order.
fn pending_pods(
    case: Case,
    nodes: u32,
    pods: u32,
) -> Box<dyn ExactSizeIterator<Item = Value> + Send> {
    if case.is_load() {
        return Box::new(
            LoadPod::all(nodes)
                .into_iter()
                .map(move |pod| pod.to_json(case)),
        );
    }
    // In a small cluster, a ReplicaSet has no more pods than a zone has nodes.
    let replicas = PODS_PER_REPLICA_SET.min(nodes / 3);
    Box::new((0..pods).map(move |number| {
        let replica_set = format!("set-{}", number / replicas);
        let spec = scheduling_constraints(case, &replica_set, replicas);
        pod_json(&format!("pod-{number}"), &replica_set, spec)
    }))
}

fn build_snapshot(case: Case, nodes: u32) -> Result<Snapshot> {
    let mut snapshot = Snapshot::new();
    for number in 0..nodes {
        let name = format!("node-{number}");
        let metadata = json!({
            "name": name,
            "labels": { HOSTNAME_LABEL: name, ZONE_LABEL: format!("zone-{}", number % 3) },
        });
        let mut status = json!({
            "allocatable": { "cpu": PODS_PER_NODE.to_string(), "memory": "32Gi", "pods": "110" },
        });
        if case.is_load() {
            let images = (number as usize % 10..LOAD_IMAGES).step_by(10);
            status["images"] = images
                .map(|image| json!({ "names": [load_image(image)], "sizeBytes": 400 << 20 }))
                .collect();
        }
        snapshot.upsert_node(Arc::new(from_value(
            json!({ "metadata": metadata, "status": status }),
        )?));
        for filler in (0..PODS_PER_NODE).filter(|_| case == Case::Preemption) {
            let replica_set = format!("filler-{}", number * PODS_PER_NODE / PODS_PER_REPLICA_SET);
            snapshot.upsert_pod(Arc::new(from_value(pod_json(
                &format!("{name}-{filler}"),
                &replica_set,
                json!({ "nodeName": name }),
            ))?));
        }
    }
    Ok(snapshot)
}

/// Shows the snapshot a pod as bound, as the informer does after the binding.
fn observe_binding(
    mut pod: Value,
    node: &str,
    state: &mut ClusterState,
    snapshot: &mut Snapshot,
) -> Result<()> {
    pod["spec"]["nodeName"] = json!(node);
    let applied = state.apply(Kind::Pod, Change::Upsert(pod.to_string().as_bytes()))?;
    let (pod, packed) = applied
        .new_pod()
        .zip(state.pods.packed(&applied.key))
        .context("the bound pod is not in the cluster state")?;
    snapshot.upsert_packed(pod.clone(), packed.clone());
    Ok(())
}

async fn measure(case: Case, nodes: u32, pods: u32) -> Result<CaseResult> {
    let env = SystemEnv::new();
    let pending = pending_pods(case, nodes, pods);
    let progress = ProgressBar::new(pending.len() as u64);
    let mut state = ClusterState::default();
    let mut snapshot = build_snapshot(case, nodes)?;
    let namespaces = NamespaceLabels::new();
    let pdbs = Store::default();
    let mut latencies = Vec::new();
    let mut preempted = 0;
    for (number, json) in pending.enumerate() {
        let mut pod: Pod = from_value(json.clone())?;
        let start = env.now_mono();
        let mut decision = schedule(&pod, &mut snapshot, &namespaces);
        if let Decision::Unschedulable(diagnosis) = &decision
            && let Some(mut search) = CandidateSearch::new(&pod, diagnosis, &snapshot)
        {
            while search.step(&pod, &mut snapshot, &namespaces, &pdbs) {}
            let best = search
                .best_candidate(&pod, &mut snapshot, &namespaces, &pdbs)
                .context("preemption found no victims")?;
            best.victims
                .iter()
                .for_each(|victim| snapshot.remove_pod(&meta::key(&victim.metadata)));
            preempted += best.victims.len();
            pod.status.get_or_insert_default().nominated_node_name = Some(best.node);
            decision = schedule(&pod, &mut snapshot, &namespaces);
        }
        let node = match decision {
            Decision::Bind { node, .. } => node,
            Decision::Unschedulable(diagnosis) => {
                bail!("pod {number} is unschedulable: {}", diagnosis.summary())
            }
        };
        snapshot.assume(Arc::new(pod), &node);
        latencies.push(env.now_mono().since(start));
        observe_binding(json, &node, &mut state, &mut snapshot)?;
        if number % PACK_INTERVAL_PODS == 0 {
            state.pods.pack_idle();
            snapshot.pack_idle_pods();
        }
        progress.inc(1);
        // Yield so that Ctrl-C is handled.
        tokio::task::yield_now().await;
    }
    latencies.sort_unstable();
    let percentile_ms = |percent: usize| {
        latencies[(latencies.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1e3
    };
    let pods_per_second = latencies.len() as f64 / latencies.iter().sum::<Duration>().as_secs_f64();
    Ok(CaseResult {
        case,
        pods: latencies.len(),
        pods_per_second,
        p50_ms: percentile_ms(50),
        p99_ms: percentile_ms(99),
        preempted,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_case_schedules_all_its_pods() {
        for case in Case::value_variants() {
            assert_eq!(
                measure(*case, 10, 20).await.unwrap().preempted,
                if *case == Case::Preemption { 20 } else { 0 }
            );
        }
    }

    #[test]
    fn load_cases_have_the_shape_of_the_upstream_load_test() {
        let pods = LoadPod::all(500);
        let deployments = pods.iter().filter(|pod| pod.replica == 0);
        assert_eq!((pods.len(), deployments.count()), (15_000, 1_640));
        assert_eq!(pods.iter().map(|pod| pod.namespace).max(), Some(4));
    }
}
