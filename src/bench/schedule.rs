//! `kontiki bench schedule`: the scheduler's decisions on one thread, over simulated nodes. Nothing is written to a store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use indicatif::ProgressBar;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env as _;
use kontiki_control::meta;
use kontiki_control::schedule::preempt::Search;
use kontiki_control::schedule::{Decision, NamespaceLabels, Snapshot, schedule};
use kontiki_control::store::Store;
use kontiki_proto::env::SystemEnv;
use serde::Serialize;
use serde_json::{Value, from_value, json};

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
/// So many pods of one core fill a node.
const PER_NODE: u32 = 4;
/// Pods come in sets of so many, as of one Deployment.
const SET: u32 = 100;

/// `kontiki bench schedule`.
#[derive(Debug, Args)]
pub(super) struct ScheduleArgs {
    /// Nodes of 4 cores, in three zones
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(3..=100_000))]
    nodes: u32,

    /// Pending pods of 1 core, in sets of 100; at most two for each node
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,

    /// What to measure
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "plain,affinity,spread,preemption")]
    run: Vec<Case>,

    /// Write the figures there, too, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Case {
    /// Requests alone
    Plain,
    /// The pods of a set must share a zone, and must not share a node
    Affinity,
    /// The pods of a set must be spread evenly over the zones
    Spread,
    /// All nodes are full of less important pods, which end at once when told to
    Preemption,
}

#[derive(Debug, Serialize)]
struct Figures {
    case: Case,
    pods_per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    preempted: usize,
}

pub(super) async fn run(args: &ScheduleArgs, build: &str) -> Result<()> {
    let (nodes, pods) = (args.nodes, args.pods);
    ensure!(pods <= nodes * 2, "{pods} pods are too many for {nodes} nodes: --pods {} at most", nodes * 2);
    println!("{nodes} nodes, {pods} pending pods, {build} build; decisions on one thread, without writes\n");
    println!("{:12}{:>10}{:>10}{:>10}{:>11}", "case", "pods/s", "p50 ms", "p99 ms", "preempted");
    let mut all = Vec::new();
    for case in &args.run {
        let (name, f) = (format!("{case:?}").to_lowercase(), measure(*case, nodes, pods).await?);
        println!("{name:12}{:>10.0}{:>10.2}{:>10.2}{:>11}", f.pods_per_second, f.p50_ms, f.p99_ms, f.preempted);
        all.push(f);
    }
    let Some(path) = &args.json else { return Ok(()) };
    let text = format!("{:#}\n", json!({ "nodes": nodes, "pods": pods, "build": build, "cases": all }));
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn pod(name: &str, set: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{ "name": "main", "image": "web:1", "resources": { "requests": { "cpu": "1", "memory": "1Gi" } } }]);
    let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true });
    let metadata = json!({ "name": name, "namespace": "bench", "uid": name, "labels": { "app": set }, "ownerReferences": [owner] });
    json!({ "metadata": metadata, "spec": spec })
}

fn demands(case: Case, set: &str) -> Value {
    let selector = json!({ "matchLabels": { "app": set } });
    let required =
        |key: &str| json!({ "requiredDuringSchedulingIgnoredDuringExecution": [{ "topologyKey": key, "labelSelector": selector }] });
    let evenly = json!({ "topologyKey": ZONE, "labelSelector": selector, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule" });
    match case {
        Case::Plain => json!({}),
        Case::Affinity => json!({ "affinity": { "podAffinity": required(ZONE), "podAntiAffinity": required(HOST) } }),
        Case::Spread => json!({ "topologySpreadConstraints": [evenly] }),
        Case::Preemption => json!({ "priority": 10 }),
    }
}

fn cluster(case: Case, nodes: u32) -> Result<Snapshot> {
    let mut snapshot = Snapshot::new();
    for number in 0..nodes {
        let name = format!("node-{number}");
        let metadata = json!({ "name": name, "labels": { HOST: name, ZONE: format!("zone-{}", number % 3) } });
        let status = json!({ "allocatable": { "cpu": PER_NODE.to_string(), "memory": "32Gi", "pods": "110" } });
        snapshot.upsert_node(Arc::new(from_value(json!({ "metadata": metadata, "status": status }))?));
        for filler in (0..PER_NODE).filter(|_| case == Case::Preemption) {
            let set = format!("filler-{}", number * PER_NODE / SET);
            snapshot.upsert_pod(Arc::new(from_value(pod(&format!("{name}-{filler}"), &set, json!({ "nodeName": name })))?));
        }
    }
    Ok(snapshot)
}

async fn measure(case: Case, nodes: u32, pods: u32) -> Result<Figures> {
    let (env, progress) = (SystemEnv::new(), ProgressBar::new(pods.into()));
    let (mut snapshot, namespaces, budgets) = (cluster(case, nodes)?, NamespaceLabels::new(), Store::default());
    let (mut times, mut preempted) = (Vec::new(), 0);
    for number in 0..pods {
        // In a small cluster a set is no larger than a zone.
        let set = format!("set-{}", number / SET.min(nodes / 3));
        let mut pod: Pod = from_value(pod(&format!("pod-{number}"), &set, demands(case, &set)))?;
        let began = env.now_mono();
        let mut decision = schedule(&pod, &mut snapshot, &namespaces);
        if matches!(decision, Decision::Unschedulable(_))
            && let Some(mut search) = Search::of(&pod, &snapshot)
        {
            while search.step(&pod, &mut snapshot, &namespaces, &budgets) {}
            let best = search.best(&pod, &mut snapshot, &namespaces, &budgets).context("nobody makes room")?;
            best.victims.iter().for_each(|victim| snapshot.remove_pod(&meta::key(&victim.metadata)));
            preempted += best.victims.len();
            pod.status.get_or_insert_default().nominated_node_name = Some(best.node);
            decision = schedule(&pod, &mut snapshot, &namespaces);
        }
        match decision {
            Decision::Bind { node, .. } => snapshot.assume(Arc::new(pod), &node),
            Decision::Unschedulable(why) => bail!("pod {number} was not placed: {}", why.sentence()),
        }
        times.push(env.now_mono().since(began));
        progress.inc(1);
        // Ctrl-C is heard here.
        tokio::task::yield_now().await;
    }
    times.sort_unstable();
    let rank = |percent: usize| times[(times.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1e3;
    let pods_per_second = f64::from(pods) / times.iter().sum::<Duration>().as_secs_f64();
    Ok(Figures { case, pods_per_second, p50_ms: rank(50), p99_ms: rank(99), preempted })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_case_places_all_its_pods() {
        for case in Case::value_variants() {
            assert_eq!(measure(*case, 10, 20).await.unwrap().preempted, if *case == Case::Preemption { 20 } else { 0 });
        }
    }
}
