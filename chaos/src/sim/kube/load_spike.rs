//! The autoscaling scenario: a `shop` Deployment whose load rises fivefold and falls again, with
//! autoscalers, a PDB and a faulty cloud provider.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::code::Code;
use kontiki_client::Client;
use kontiki_control::Kind;
use kontiki_control::autoscale::vpa;
use kontiki_control::kind::KindInfo;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::cloud::SimCloud;
use super::node::{FIRST_AGENT, Machine};
use super::{api_client, load};
use crate::history::Recorder;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::schedule::Knobs;
use crate::sim::transport::net::Net;

/// Returns the load in millicores. It starts at two pods' worth, rises to five times that between
/// seconds 15 and 25, and drops to four pods' worth at second 100.
fn cpu_demand(elapsed: Duration) -> u32 {
    let rising = u32::try_from(elapsed.as_millis().saturating_sub(15_000).min(10_000)).unwrap_or(0);
    if elapsed.as_secs() < 100 {
        290 + 1_160 * rising / 10_000
    } else {
        580
    }
}

fn shop_objects() -> [(Kind, Value); 3] {
    let labels = json!({"app": "shop"});
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "tolerations": [{
            "key": "node.kubernetes.io/unreachable",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": 2,
        }],
        "containers": [{
            "name": "main",
            "image": "kontiki.dev/demo:1",
            "resources": { "requests": { "cpu": "300m" } },
        }],
    });
    let hpa = json!({
        "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "shop" },
        "minReplicas": 2,
        "maxReplicas": 9,
        "metrics": [{ "type": "Resource", "resource": cpu }],
        "behavior": { "scaleDown": { "stabilizationWindowSeconds": 15 } },
    });
    let shop = json!({
        "replicas": 2,
        "selector": { "matchLabels": labels },
        "template": { "metadata": { "labels": labels }, "spec": pod },
    });
    let pdb = json!({"minAvailable": 3, "selector": {"matchLabels": labels}});
    [
        (Kind::Deployment, shop),
        (Kind::PodDisruptionBudget, pdb),
        (Kind::HorizontalPodAutoscaler, hpa),
    ]
    .map(|(kind, spec)| {
        let metadata = json!({"name": "shop", "namespace": "default"});
        (
            kind,
            json!({
                "apiVersion": kind.api_version(),
                "kind": kind.name(),
                "metadata": metadata,
                "spec": spec,
            }),
        )
    })
}

/// Returns the VerticalPodAutoscaler CRD and a VPA for the Deployment.
fn vpa_objects() -> [(Kind, Value); 2] {
    let kind = |group: &str, plural: &str, kind_name: &str, namespaced| {
        Kind::register(KindInfo {
            group: group.into(),
            plural: plural.into(),
            kind: kind_name.into(),
            namespaced,
            is_aggregated: false,
        })
        .expect("a simulation registers only a few kinds")
    };
    let crd = yaml_serde::from_str(vpa::CRD_YAML).expect("the CRD is valid YAML");
    let metadata = json!({"name": "shop", "namespace": "default"});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"});
    let object = json!({
        "apiVersion": format!("{}/v1", vpa::GROUP),
        "kind": "VerticalPodAutoscaler",
        "metadata": metadata,
        "spec": { "targetRef": target },
    });
    [
        (
            kind(
                "apiextensions.k8s.io",
                "customresourcedefinitions",
                "CustomResourceDefinition",
                false,
            ),
            crd,
        ),
        (
            kind(vpa::GROUP, vpa::PLURAL, "VerticalPodAutoscaler", true),
            object,
        ),
    ]
}

/// Drives the simulated CPU load and the cloud provider's machines.
pub struct LoadSpike {
    seed: u64,
    knobs: Knobs,
    net: Arc<Net>,
    cloud: Arc<SimCloud>,
    started_at: Instant,
    last_tick: Instant,
    running_machines: Vec<u16>,
}

impl LoadSpike {
    /// Creates the Deployment and its autoscalers in the background.
    pub fn start(seed: u64, knobs: Knobs, net: &Arc<Net>, cloud: &Arc<SimCloud>) -> Self {
        let process = SimProcess::new(seed, load::FIRST_CLIENT + 50, 0, 0, Arc::clone(net.trace()));
        net.join(&process);
        let client = Client::new(
            &api_client::config(&process, net, knobs.members, 0, None),
            process.env(),
        )
        .expect("the simulation has servers");
        process.spawn(async move {
            for (kind, object) in shop_objects().into_iter().chain(vpa_objects()) {
                while client
                    .create(kind, &object)
                    .await
                    .is_err_and(|error| error.code != Code::AlreadyExists)
                {
                    sleep(Duration::from_millis(200)).await;
                }
            }
        });
        let now = Instant::now();
        Self {
            seed,
            knobs,
            net: Arc::clone(net),
            cloud: Arc::clone(cloud),
            started_at: now,
            last_tick: now,
            running_machines: Vec::new(),
        }
    }

    /// Distributes the CPU load since the last tick over the running containers, and powers the
    /// provider's machines on and off.
    pub async fn tick(&mut self, machines: &mut Vec<Machine>, recorder: &Recorder) {
        let cpu_time = std::mem::replace(&mut self.last_tick, Instant::now()).elapsed()
            * cpu_demand(self.started_at.elapsed())
            / 1_000;
        let pods: usize = machines
            .iter()
            .map(|machine| machine.runtime().running_container_hashes().len())
            .sum();
        machines.iter().for_each(|machine| {
            machine
                .runtime()
                .add_cpu_time(cpu_time / u32::try_from(pods.max(1)).unwrap_or(u32::MAX))
        });
        let previous = std::mem::replace(&mut self.running_machines, self.cloud.running_machines());
        for number in self
            .running_machines
            .iter()
            .filter(|number| !previous.contains(number))
        {
            let mut machine =
                Machine::new(self.seed, *number, self.knobs.shuffle, self.net.trace());
            machine.start_agent(&self.net, self.knobs);
            machines.push(machine);
        }
        for number in previous
            .iter()
            .filter(|number| !self.running_machines.contains(number))
        {
            if let Some(index) = machines
                .iter()
                .position(|machine| machine.node() == FIRST_AGENT + number)
            {
                machines
                    .remove(index)
                    .power_off(&self.net, recorder)
                    .await
                    .expect("no task outlives its machine");
            }
        }
    }
}
