//! A shop whose load rises fivefold and falls again, with autoscalers, a disruption budget, and the machines of a faulty provider.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::code::Code;
use kontiki_client::Client;
use kontiki_control::Kind;
use kontiki_control::autoscale::vertical;
use kontiki_control::kind::Words;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::super::net::Net;
use super::super::rt::Proc;
use super::super::schedule::Knobs;
use super::cloud::Cloud;
use super::node::{FIRST_AGENT, Machine};
use super::{door, load};
use crate::history::Recorder;

/// The load in millicores: two pods' worth, from second 15 on within 10 s five times that, from second 100 on four pods' worth.
fn demand(at: Duration) -> u32 {
    let rising = u32::try_from(at.as_millis().saturating_sub(15_000).min(10_000)).unwrap_or(0);
    if at.as_secs() < 100 { 290 + 1_160 * rising / 10_000 } else { 580 }
}

fn objects() -> [(Kind, Value); 3] {
    let (labels, cpu) = (json!({"app": "shop"}), json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}));
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2}],
        "containers": [{"name": "main", "image": "kontiki.dev/demo:1", "resources": {"requests": {"cpu": "300m"}}}],
    });
    let scaler = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"}, "minReplicas": 2, "maxReplicas": 9,
        "metrics": [{"type": "Resource", "resource": cpu}], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 15}},
    });
    let shop = json!({"replicas": 2, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let budget = json!({"minAvailable": 3, "selector": {"matchLabels": labels}});
    [(Kind::Deployment, shop), (Kind::PodDisruptionBudget, budget), (Kind::HorizontalPodAutoscaler, scaler)].map(|(kind, spec)| {
        let metadata = json!({"name": "shop", "namespace": "default"});
        (kind, json!({"apiVersion": kind.api_version(), "kind": kind.word(), "metadata": metadata, "spec": spec}))
    })
}

/// The definition of VerticalPodAutoscalers, and one for the shop.
fn recommender() -> [(Kind, Value); 2] {
    let kind = |group: &str, plural: &str, word: &str, namespaced| {
        Kind::learn(Words { group: group.into(), plural: plural.into(), word: word.into(), namespaced })
            .expect("a simulation has few kinds")
    };
    let definition = serde_yaml_ng::from_str(vertical::DEFINITION).expect("it is YAML");
    let (metadata, target) =
        (json!({"name": "shop", "namespace": "default"}), json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"}));
    let one = json!({"apiVersion": format!("{}/v1", vertical::GROUP), "kind": "VerticalPodAutoscaler", "metadata": metadata, "spec": {"targetRef": target}});
    [
        (kind("apiextensions.k8s.io", "customresourcedefinitions", "CustomResourceDefinition", false), definition),
        (kind(vertical::GROUP, vertical::PLURAL, "VerticalPodAutoscaler", true), one),
    ]
}

/// The world's side of it.
pub struct Rush {
    seed: u64,
    knobs: Knobs,
    net: Arc<Net>,
    cloud: Arc<Cloud>,
    began: Instant,
    looked: Instant,
    powered: Vec<u16>,
}

impl Rush {
    /// Opens the shop.
    pub fn start(seed: u64, knobs: Knobs, net: &Arc<Net>, cloud: &Arc<Cloud>) -> Self {
        let process = Proc::new(seed, load::FIRST_CLIENT + 50, 0, 0, Arc::clone(net.trace()));
        net.join(&process);
        let client = Client::new(&door::config(&process, net, knobs.members, 0, None), process.env()).expect("the world has servers");
        process.run(async move {
            for (kind, object) in objects().into_iter().chain(recommender()) {
                while client.create(kind, &object).await.is_err_and(|error| error.code != Code::AlreadyExists) {
                    sleep(Duration::from_millis(200)).await;
                }
            }
        });
        let now = Instant::now();
        Self { seed, knobs, net: Arc::clone(net), cloud: Arc::clone(cloud), began: now, looked: now, powered: Vec::new() }
    }

    /// Spreads the load since the last time over what runs, and turns the provider's machines on and off.
    pub async fn tend(&mut self, machines: &mut Vec<Machine>, recorder: &Recorder) {
        let work = std::mem::replace(&mut self.looked, Instant::now()).elapsed() * demand(self.began.elapsed()) / 1_000;
        let pods: usize = machines.iter().map(|machine| machine.pods().running().len()).sum();
        machines.iter().for_each(|machine| machine.pods().spend(work / u32::try_from(pods.max(1)).unwrap_or(u32::MAX)));
        let before = std::mem::replace(&mut self.powered, self.cloud.powered());
        for number in self.powered.iter().filter(|number| !before.contains(number)) {
            let mut machine = Machine::new(self.seed, *number, self.knobs.shuffle, self.net.trace());
            machine.start_agent(&self.net, self.knobs);
            machines.push(machine);
        }
        for number in before.iter().filter(|number| !self.powered.contains(number)) {
            if let Some(at) = machines.iter().position(|machine| machine.node() == FIRST_AGENT + number) {
                machines.remove(at).lose(&self.net, recorder).await.expect("no task outlives its machine");
            }
        }
    }
}
