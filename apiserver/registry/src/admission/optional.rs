//! The admission plugins that are off by default, and depend only on the object and its namespace.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::{Value, json};
use serde::Deserialize;

use super::denial::Denial;
use crate::json::{ensure_list, ensure_map, go_quote, list_at, list_mut, map_at, str_at};
use crate::validation::pod::resources::is_extended;

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];
const NODE_SELECTOR_ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// An enabled plugin. Each has upstream's name.
#[derive(Clone, Debug)]
pub enum Plugin {
    AlwaysPullImages,
    DenyServiceExternalIPs,
    ExtendedResourceToleration,
    LimitPodHardAntiAffinityTopology,
    PodNodeSelector(NodeSelectors),
}

impl Plugin {
    pub(super) fn mutate_pod(
        &self,
        pod: &mut Value,
        old: Option<&Value>,
        namespace: Option<&Value>,
    ) {
        match (self, old) {
            (Self::AlwaysPullImages, _) if has_new_image(pod, old) => pull_always(pod),
            (Self::ExtendedResourceToleration, _) => tolerate_extended_resources(pod),
            (Self::PodNodeSelector(selectors), None) => {
                // Validation reports an invalid annotation.
                for (key, value) in selectors.required_by(namespace).unwrap_or_default().0 {
                    ensure_map(pod, &["spec", "nodeSelector"])
                        .entry(key)
                        .or_insert(value.into());
                }
            }
            _ => {}
        }
    }

    /// `kind` is in the core group.
    pub(super) fn validate(
        &self,
        kind: &str,
        object: &Value,
        old: Option<&Value>,
        namespace: Option<&Value>,
    ) -> Result<(), Denial> {
        match (self, kind) {
            (Self::AlwaysPullImages, "Pod") if has_new_image(object, old) => {
                check_pull_policies(object)
            }
            (Self::DenyServiceExternalIPs, "Service") => check_external_ips(object, old),
            (Self::LimitPodHardAntiAffinityTopology, "Pod") => check_anti_affinity(object),
            (Self::PodNodeSelector(selectors), "Pod") if old.is_none() => {
                selectors.check(object, namespace)
            }
            _ => Ok(()),
        }
    }
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS
        .iter()
        .flat_map(|list| list_at(pod, &["spec", list]))
}

fn has_new_image(pod: &Value, old: Option<&Value>) -> bool {
    let images = |pod| BTreeSet::from_iter(containers(pod).map(|c| str_at(c, &["image"])));
    old.is_none_or(|old| !images(pod).is_subset(&images(old)))
}

fn pull_always(pod: &mut Value) {
    for list in CONTAINER_LISTS {
        for container in list_mut(pod, &["spec", list]) {
            container["imagePullPolicy"] = json!("Always");
        }
    }
    for volume in list_mut(pod, &["spec", "volumes"]) {
        if volume["image"].is_object() {
            volume["image"]["pullPolicy"] = json!("Always");
        }
    }
}

/// A mutating webhook can have changed a policy again.
fn check_pull_policies(pod: &Value) -> Result<(), Denial> {
    let images = list_at(pod, &["spec", "volumes"])
        .iter()
        .filter_map(|volume| volume.get("image"));
    let mut policies = containers(pod)
        .map(|container| str_at(container, &["imagePullPolicy"]))
        .chain(images.map(|image| str_at(image, &["pullPolicy"])));
    match policies.find(|policy| *policy != "Always") {
        Some(policy) => Err(Denial::new(format!(
            "imagePullPolicy: Unsupported value: {}: supported values: \"Always\"",
            go_quote(policy)
        ))),
        None => Ok(()),
    }
}

fn tolerate_extended_resources(pod: &mut Value) {
    let requests =
        containers(pod).filter_map(|container| map_at(container, &["resources", "requests"]));
    let names = requests.flat_map(|requests| requests.keys());
    let mut missing = BTreeSet::from_iter(names.filter(|name| is_extended(name)).cloned());
    for toleration in list_at(pod, &["spec", "tolerations"]) {
        if toleration["operator"] == "Exists" && toleration["effect"] == "NoSchedule" {
            missing.remove(str_at(toleration, &["key"]));
        }
    }
    for key in missing {
        let toleration = json!({"key": key, "operator": "Exists", "effect": "NoSchedule"});
        ensure_list(pod, &["spec", "tolerations"]).push(toleration);
    }
}

/// A Service keeps the external IPs that it has.
fn check_external_ips(service: &Value, old: Option<&Value>) -> Result<(), Denial> {
    let ips = |service| {
        BTreeSet::from_iter(
            list_at(service, &["spec", "externalIPs"])
                .iter()
                .map(Value::as_str),
        )
    };
    if ips(service).is_subset(&old.map(ips).unwrap_or_default()) {
        Ok(())
    } else {
        Err(Denial::new(
            "Use of external IPs is denied by admission control",
        ))
    }
}

fn check_anti_affinity(pod: &Value) -> Result<(), Denial> {
    let affinity = &pod["spec"]["affinity"]["podAntiAffinity"];
    let terms = list_at(
        affinity,
        &["requiredDuringSchedulingIgnoredDuringExecution"],
    );
    let mut keys = terms.iter().map(|term| str_at(term, &["topologyKey"]));
    match keys.find(|key| *key != HOSTNAME_LABEL) {
        Some(key) => Err(Denial::new(format!(
            "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only key \
             {HOSTNAME_LABEL} is allowed"
        ))),
        None => Ok(()),
    }
}

/// Labels that are written as `a=b,c=d`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
struct Labels(BTreeMap<String, String>);

impl TryFrom<String> for Labels {
    type Error = Denial;

    fn try_from(text: String) -> Result<Self, Denial> {
        let parse = |pair: &str| match pair.split_once('=') {
            Some((key, value)) => Ok((key.trim().into(), value.trim().into())),
            None => Err(Denial::new(format!(
                "invalid node selector {text:?}: expected KEY=VALUE"
            ))),
        };
        text.split_terminator(',')
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

/// The configuration of `PodNodeSelector`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSelectors {
    /// The allowed labels by namespace, and the `clusterDefaultNodeSelector`.
    #[serde(rename = "podNodeSelectorPluginConfig")]
    labels: BTreeMap<String, Labels>,
}

impl NodeSelectors {
    fn required_by(&self, namespace: Option<&Value>) -> Result<Labels, Denial> {
        let annotations = namespace.map(|namespace| &namespace["metadata"]["annotations"]);
        match annotations.and_then(|all| all[NODE_SELECTOR_ANNOTATION].as_str()) {
            Some(text) => text.to_owned().try_into(),
            None => Ok(self
                .labels
                .get("clusterDefaultNodeSelector")
                .cloned()
                .unwrap_or_default()),
        }
    }

    fn check(&self, pod: &Value, namespace: Option<&Value>) -> Result<(), Denial> {
        let Labels(required) = self.required_by(namespace)?;
        let allowed = self.labels.get(str_at(pod, &["metadata", "namespace"]));
        let allowed = allowed.filter(|allowed| !allowed.0.is_empty());
        for (key, value) in map_at(pod, &["spec", "nodeSelector"]).into_iter().flatten() {
            let key = key.as_str();
            if required.get(key).is_some_and(|required| required != value) {
                return Err(Denial::new(
                    "pod node label selector conflicts with its namespace node label selector",
                ));
            }
            if allowed.is_some_and(|allowed| allowed.0.get(key).is_none_or(|only| only != value)) {
                return Err(Denial::new(
                    "pod node label selector labels conflict with its namespace whitelist",
                ));
            }
        }
        Ok(())
    }
}
