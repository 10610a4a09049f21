//! ResourceQuotas: what an object uses of them, and whether there is room for it (admission plugin `ResourceQuota`). The server writes the
//! new usage in the transaction that writes the object, so that no two writes share the same room.
//!
//! A quota counts by what its status says: `hard` is taken over from the spec, and `used` is counted anew, by a controller.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::quantity::Quantity;
use crate::row::Row;
use crate::rules::pod::qos_class;
use crate::val::{is_empty, list_at, map_at, map_mut, str_at};
use crate::validate::part::Part;
use crate::validate::pod::resources::{self, Amounts, HUGE_PAGES};

/// Between the name of a storage class and what is limited of it.
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
/// Follows the name of a DeviceClass in the name of the quota on its devices.
const OF_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// A request for all devices is charged as the most that one ResourceClaim can be allocated.
const MAX_DEVICES_PER_CLAIM: i64 = 32;
/// Where a quota limits one of these, every container must say it.
const MUST_BE_SAID: [&str; 6] = ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];
/// Kinds that quotas have limited by their plain names since before there was `count/`.
const PLAIN_NAMES: [&str; 6] = ["configmaps", "persistentvolumeclaims", "replicationcontrollers", "resourcequotas", "secrets", "services"];

/// Whether anything is counted by a name that a quota has a limit for. Kinds behind `count/` may still be defined.
pub fn counts(name: &str) -> bool {
    let device = name.strip_prefix("requests.").is_some_and(resources::is_extended);
    let class = name.split_once(OF_CLASS).is_some_and(|(_, what)| ["persistentvolumeclaims", "requests.storage"].contains(&what));
    let pages = name.strip_prefix("requests.").unwrap_or(name).starts_with(HUGE_PAGES);
    resources::QUOTA.contains(&name) || name.starts_with("count/") || name.ends_with(OF_DEVICE_CLASS) || device || class || pages
}

/// Whether quotas have anything to say about objects of a kind. Events come and go by themselves.
pub fn limits(row: &Row) -> bool {
    let comes_and_goes = row.kind == "Event" && ["", "events.k8s.io"].contains(&row.group.as_str());
    row.namespaced && row.is_stored() && !comes_and_goes
}

/// Whether an update may change what an object uses, or what a quota says.
pub fn follows(row: &Row, sub: Option<&str>) -> bool {
    let core = row.group.is_empty();
    core && match row.kind.as_str() {
        "Pod" => matches!(sub, None | Some("resize")),
        "PersistentVolumeClaim" | "ResourceQuota" | "Service" => sub.is_none(),
        _ => false,
    }
}

/// What a write asks of the quotas of its namespace.
#[derive(Debug)]
pub struct Charge<'a> {
    object: &'a Value,
    is_pod: bool,
    is_claim: bool,
    old: Option<&'a Value>,
    /// All that the object uses. A quota is charged this when the object enters its scope.
    usage: Amounts,
    /// What it uses more than before, or less.
    delta: Amounts,
}

impl<'a> Charge<'a> {
    /// Of a write that makes `new` out of `old`.
    pub fn of(row: &Row, new: &'a Value, old: Option<&'a Value>) -> Self {
        let mut total = usage(row, new);
        let mut delta = total.clone();
        total.retain(|_, amount| !amount.is_zero());
        for (name, before) in old.map(|old| usage(row, old)).into_iter().flatten() {
            let now = delta.remove(&name).unwrap_or_else(|| Quantity::from_value(0));
            delta.insert(name, now.sub(&before));
        }
        delta.retain(|_, amount| !amount.is_zero());
        let is = |kind: &str| row.group.is_empty() && row.kind == kind;
        Self { object: new, is_pod: is("Pod"), is_claim: is("PersistentVolumeClaim"), old, usage: total, delta }
    }

    /// Whether the write is an update that no quota can be charged for, whatever its scopes are.
    pub fn is_free(&self) -> bool {
        let same_scopes =
            |old: &Value| is_terminating(old) == is_terminating(self.object) && attributes_classes(old) == attributes_classes(self.object);
        self.delta.is_empty() && self.old.is_some_and(same_scopes)
    }

    /// What the write adds to a quota. The controller subtracts an object that leaves the quota's scope.
    fn amounts_for(&self, quota: &Value) -> Option<&Amounts> {
        let was_in_scope = self.old.is_some_and(|old| self.is_in(old, quota));
        let amounts = if was_in_scope { &self.delta } else { &self.usage };
        (self.is_in(self.object, quota) && !amounts.is_empty()).then_some(amounts)
    }

    /// Whether a quota is about such an object and its status does not yet say what its spec does.
    pub fn awaits(&self, quota: &Value) -> bool {
        let limit = |part: &str, name: &str| quota[part]["hard"].get(name).and_then(Value::as_str).map(Quantity::parse);
        self.amounts_for(quota).is_some_and(|amounts| amounts.keys().any(|name| limit("spec", name) != limit("status", name)))
    }

    fn is_in(&self, object: &Value, quota: &Value) -> bool {
        const NONE: &[Value] = &[];
        let plain = list_at(quota, &["spec", "scopes"]).iter().filter_map(Value::as_str).map(|scope| (scope, "Exists", NONE));
        let selected = list_at(quota, &["spec", "scopeSelector", "matchExpressions"]).iter();
        let selected = selected.map(|e| (str_at(e, &["scopeName"]), str_at(e, &["operator"]), list_at(e, &["values"])));
        plain.chain(selected).all(|(scope, operator, values)| self.has_scope(object, scope, operator, values))
    }

    fn has_scope(&self, object: &Value, scope: &str, operator: &str, values: &[Value]) -> bool {
        let spec = &object["spec"];
        if self.is_claim && scope == "VolumeAttributesClass" {
            return chosen(&attributes_classes(object), operator, values);
        }
        self.is_pod
            && match scope {
                "Terminating" => is_terminating(object),
                "NotTerminating" => !is_terminating(object),
                "BestEffort" => qos_class(object) == "BestEffort",
                "NotBestEffort" => qos_class(object) != "BestEffort",
                "CrossNamespacePodAffinity" => looks_into_others(spec),
                "PriorityClass" => chosen(&[str_at(spec, &["priorityClassName"])], operator, values),
                _ => false,
            }
    }

    /// Takes what the write needs out of a quota's room. Returns whether the quota must be written along: its usage has changed, or it is
    /// about to be counted and must not miss the object.
    ///
    /// # Errors
    /// Why there is no room, in Kubernetes' words.
    pub fn take(&self, quota: &mut Value) -> Result<bool, String> {
        let Some(amounts) = self.amounts_for(quota) else { return Ok(false) };
        let name = str_at(quota, &["metadata", "name"]);
        if let Some(unsaid) = self.unsaid(quota) {
            return Err(format!("failed quota: {name}: must specify {unsaid}"));
        }
        let of = |list: &str| resources::amounts(&Part::of(quota, "status").get(list));
        let (hard, used) = (of("hard"), of("used"));
        let asked: Vec<(&String, &Quantity)> = amounts.iter().filter(|(name, _)| hard.contains_key(*name)).collect();
        let unknown: Vec<&str> = asked.iter().filter(|(name, _)| !used.contains_key(*name)).map(|(name, _)| name.as_str()).collect();
        if !unknown.is_empty() {
            return Err(format!("status unknown for quota: {name}, resources: {}", unknown.join(",")));
        }
        let after = |name: &String, more: &Quantity| used[name].add(more);
        // Who gives something back is welcome, however full it is.
        let above: Vec<&String> =
            asked.iter().filter(|(name, more)| more.nanos() > 0 && after(name, more) > hard[*name]).map(|(name, _)| *name).collect();
        if !above.is_empty() {
            let show = |list: &Amounts| above.iter().map(|name| format!("{name}={}", list[*name])).collect::<Vec<_>>().join(",");
            let (requested, used, limited) = (show(amounts), show(&used), show(&hard));
            return Err(format!("exceeded quota: {name}, requested: {requested}, used: {used}, limited: {limited}"));
        }
        let new: Vec<(String, Value)> = asked.iter().map(|(name, more)| ((*name).clone(), json!(after(name, more).to_string()))).collect();
        let written = !new.is_empty() || self.awaits(quota);
        if !new.is_empty() {
            map_mut(quota, &["status", "used"]).extend(new);
        }
        Ok(written)
    }

    /// What the containers of a pod leave out although the quota limits it: `limits.cpu for: a,b`.
    fn unsaid(&self, quota: &Value) -> Option<String> {
        let spec = Part::of(self.object, "spec");
        let whole = ["requests", "limits"].iter().any(|list| !is_empty(spec.get("resources").get(list).v));
        if !self.is_pod || whole {
            return None;
        }
        let limited = |name: &str| quota["status"]["hard"].get(name).is_some();
        let mut lacking: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for container in ["containers", "initContainers"].iter().flat_map(|list| spec.get(list).items()) {
            for name in MUST_BE_SAID.into_iter().filter(|name| limited(name)) {
                let (list, resource) = name.split_once('.').unwrap_or(("requests", name));
                if !container.get("resources").get(list).get(resource).is_set() {
                    lacking.entry(name).or_default().insert(container.get("name").text());
                }
            }
        }
        let texts = lacking.iter().map(|(name, of)| format!("{name} for: {}", of.iter().copied().collect::<Vec<_>>().join(",")));
        let texts: Vec<String> = texts.collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

fn is_terminating(pod: &Value) -> bool {
    pod["spec"]["activeDeadlineSeconds"].is_i64()
}

/// The VolumeAttributesClasses that a PVC refers to: the desired one, the current one, and the target of a modification in progress.
fn attributes_classes(pvc: &Value) -> [&str; 3] {
    [
        str_at(pvc, &["spec", "volumeAttributesClassName"]),
        str_at(pvc, &["status", "currentVolumeAttributesClassName"]),
        str_at(pvc, &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
    ]
}

/// Whether classes of these names, of which empty ones are none, are what a scope selects.
fn chosen(names: &[&str], operator: &str, values: &[Value]) -> bool {
    let any = names.iter().any(|name| !name.is_empty());
    let mut listed = names.iter().filter(|name| !name.is_empty()).map(|name| values.iter().any(|value| value == name));
    match operator {
        "Exists" => any,
        "DoesNotExist" => !any,
        "In" => listed.any(|listed| listed),
        _ => !any || listed.any(|listed| !listed),
    }
}

/// Whether a pod wants to be near, or far from, pods of other namespaces.
fn looks_into_others(spec: &Value) -> bool {
    let outside = |term: &Value| !list_at(term, &["namespaces"]).is_empty() || term["namespaceSelector"].is_object();
    ["podAffinity", "podAntiAffinity"].iter().map(|kind| &spec["affinity"][kind]).any(|rules| {
        list_at(rules, &["requiredDuringSchedulingIgnoredDuringExecution"]).iter().any(outside)
            || list_at(rules, &["preferredDuringSchedulingIgnoredDuringExecution"]).iter().any(|p| outside(&p["podAffinityTerm"]))
    })
}

/// What an object uses, by the names that quotas have for it.
pub fn usage(row: &Row, object: &Value) -> Amounts {
    let one = || Quantity::from_value(1);
    let mut used = Amounts::from([(format!("count/{}", row.group_resource()), one())]);
    if row.group == "resource.k8s.io" && row.kind == "ResourceClaim" {
        devices(object, &mut used);
    }
    if !row.group.is_empty() {
        return used;
    }
    if PLAIN_NAMES.contains(&row.plural.as_str()) {
        used.insert(row.plural.clone(), one());
    }
    match row.kind.as_str() {
        "Pod" => pod(object, &mut used),
        "Service" => service(object, &mut used),
        "PersistentVolumeClaim" => claim(object, &mut used),
        _ => {}
    }
    used
}

/// A pod that has ended is there, and uses nothing.
fn pod(pod: &Value, used: &mut Amounts) {
    if matches!(str_at(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return;
    }
    used.insert("pods".into(), Quantity::from_value(1));
    let spec = Part::of(pod, "spec");
    let cost = resources::amounts(&spec.get("overhead"));
    let (mut requests, mut limits) = (resources::of_whole(&spec, "requests"), resources::of_whole(&spec, "limits"));
    resources::add(&mut requests, &cost);
    // Where there is no limit, the cost of running the pod is none.
    let cost: Amounts = cost.into_iter().filter(|(name, _)| limits.contains_key(name)).collect();
    resources::add(&mut limits, &cost);
    for (name, amount) in requests {
        let plain = ["cpu", "memory", "ephemeral-storage"].contains(&name.as_str()) || name.starts_with(HUGE_PAGES);
        if plain || resources::is_extended(&name) {
            used.insert(format!("requests.{name}"), amount.clone());
        }
        if plain {
            used.insert(name, amount);
        }
    }
    let limits = limits.into_iter().filter(|(name, _)| ["cpu", "memory", "ephemeral-storage"].contains(&name.as_str()));
    used.extend(limits.map(|(name, amount)| (format!("limits.{name}"), amount)));
}

/// A request with alternatives is charged, for each DeviceClass, the most that any alternative would take.
fn devices(claim: &Value, used: &mut Amounts) {
    for request in list_at(claim, &["spec", "devices", "requests"]) {
        let mut most = Amounts::new();
        for alternative in list_at(request, &["firstAvailable"]).iter().chain(request.get("exactly")) {
            let all = alternative["allocationMode"] == "All";
            let count = Quantity::from_value(if all { MAX_DEVICES_PER_CLAIM } else { alternative["count"].as_i64().unwrap_or(1) });
            let name = format!("{}{OF_DEVICE_CLASS}", str_at(alternative, &["deviceClassName"]));
            if most.get(&name).is_none_or(|known| *known < count) {
                most.insert(name, count);
            }
        }
        resources::add(used, &most);
    }
}

fn service(service: &Value, used: &mut Amounts) {
    let spec = &service["spec"];
    let ports = list_at(spec, &["ports"]);
    let balanced = spec["type"] == "LoadBalancer";
    let on_nodes = match str_at(spec, &["type"]) {
        "NodePort" => ports.len(),
        "LoadBalancer" if spec["allocateLoadBalancerNodePorts"] != false => ports.len(),
        "LoadBalancer" => ports.iter().filter(|port| port["nodePort"].as_i64().is_some_and(|n| n != 0)).count(),
        _ => 0,
    };
    used.insert("services.loadbalancers".into(), Quantity::from_value(balanced.into()));
    used.insert("services.nodeports".into(), Quantity::from_value(i64::try_from(on_nodes).unwrap_or(i64::MAX)));
}

fn claim(claim: &Value, used: &mut Amounts) {
    let old_name = map_at(claim, &["metadata", "annotations"]).and_then(|a| a.get("volume.beta.kubernetes.io/storage-class")?.as_str());
    let class = old_name.unwrap_or_else(|| str_at(claim, &["spec", "storageClassName"]));
    let asked = Part::of(claim, "spec").get("resources").get("requests").get("storage").quantity();
    // While a claim is being made larger, what it was promised counts.
    let promised = Part::of(claim, "status").get("allocatedResources").get("storage").quantity();
    let storage = asked.max(promised);
    if !class.is_empty() {
        used.insert(format!("{class}{OF_CLASS}persistentvolumeclaims"), Quantity::from_value(1));
        used.extend(storage.clone().map(|amount| (format!("{class}{OF_CLASS}requests.storage"), amount)));
    }
    used.extend(storage.map(|amount| ("requests.storage".to_owned(), amount)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Registry;

    fn row(plural: &str) -> std::sync::Arc<Row> {
        Registry::builtin().resource("", "v1", plural).unwrap()
    }

    fn show(used: &Amounts) -> String {
        used.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
    }

    fn quota(spec: Value, used: Value) -> Value {
        json!({"metadata": {"name": "q"}, "status": {"hard": spec["hard"], "used": used}, "spec": spec})
    }

    fn pod(resources: Value) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "resources": resources}]}})
    }

    #[test]
    fn what_objects_use() {
        let asks = json!({"requests": {"cpu": "500m", "memory": "1Gi", "x.io/gpu": "2"}, "limits": {"cpu": "1", "x.io/gpu": "2"}});
        let mut ended = pod(asks.clone());
        ended["status"]["phase"] = json!("Succeeded");
        let mut costly = pod(json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}));
        costly["spec"]["overhead"] = json!({"cpu": "250m", "memory": "10Mi"});
        let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30001}]);
        for (plural, object, want) in [
            (
                "pods",
                pod(asks),
                "count/pods=1 cpu=500m limits.cpu=1 memory=1Gi pods=1 requests.cpu=500m requests.memory=1Gi requests.x.io/gpu=2",
            ),
            ("pods", ended, "count/pods=1"),
            ("pods", costly, "count/pods=1 cpu=1250m limits.cpu=1250m memory=10Mi pods=1 requests.cpu=1250m requests.memory=10Mi"),
            ("configmaps", json!({}), "configmaps=1 count/configmaps=1"),
            ("endpoints", json!({}), "count/endpoints=1"),
            (
                "services",
                json!({"spec": {"type": "NodePort", "ports": ports}}),
                "count/services=1 services=1 services.loadbalancers=0 services.nodeports=2",
            ),
            (
                "services",
                json!({"spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports}}),
                "count/services=1 services=1 services.loadbalancers=1 services.nodeports=1",
            ),
            (
                "persistentvolumeclaims",
                json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "5Gi"}}}}),
                "count/persistentvolumeclaims=1 fast.storageclass.storage.k8s.io/persistentvolumeclaims=1 \
                 fast.storageclass.storage.k8s.io/requests.storage=5Gi persistentvolumeclaims=1 requests.storage=5Gi",
            ),
        ] {
            assert_eq!(show(&usage(&row(plural), &object)), want);
        }
    }

    #[test]
    fn names_that_count() {
        let gold = "gold.storageclass.storage.k8s.io/requests.storage";
        assert!(counts("gold.deviceclass.resource.k8s.io/devices"));
        for name in ["pods", "limits.cpu", "count/foos.ex.com", "requests.x.io/gpu", gold, "hugepages-2Mi", "requests.hugepages-1Gi"] {
            assert!(counts(name), "{name}");
        }
        for name in ["limits.x.io/gpu", "x.io/gpu", "gold.storageclass.storage.k8s.io/pods", "gold.deviceclass.resource.k8s.io/pods"] {
            assert!(!counts(name), "{name}");
        }
    }

    #[test]
    fn a_quota_is_filled_to_its_limit_and_no_further() {
        let mut q = quota(
            json!({"hard": {"pods": "2", "limits.cpu": "3", "secrets": "1"}}),
            json!({"pods": "0", "limits.cpu": "0", "secrets": "0"}),
        );
        let one = pod(json!({"limits": {"cpu": "1500m"}}));
        let pods = row("pods");
        let charge = Charge::of(&pods, &one, None);
        assert_eq!((charge.take(&mut q), charge.take(&mut q)), (Ok(true), Ok(true)));
        assert_eq!(q["status"]["used"], json!({"pods": "2", "limits.cpu": "3", "secrets": "0"}));
        let why = "exceeded quota: q, requested: limits.cpu=1500m,pods=1, used: limits.cpu=3,pods=2, limited: limits.cpu=3,pods=2";
        assert_eq!(charge.take(&mut q), Err(why.into()));
        let plain = pod(json!({}));
        let unsaid = Charge::of(&pods, &plain, None).take(&mut q);
        assert_eq!(unsaid, Err("failed quota: q: must specify limits.cpu for: c".into()));
        let config = json!({});
        assert_eq!(Charge::of(&row("configmaps"), &config, None).take(&mut q), Ok(false), "nobody limits them");
    }

    #[test]
    fn updates_are_charged_the_difference() {
        let mut q = quota(json!({"hard": {"limits.cpu": "2"}}), json!({"limits.cpu": "3"}));
        let (small, large) = (pod(json!({"limits": {"cpu": "1"}})), pod(json!({"limits": {"cpu": "2"}})));
        let pods = row("pods");
        assert_eq!(Charge::of(&pods, &large, Some(&large)).take(&mut q), Ok(false));
        assert_eq!(Charge::of(&pods, &small, Some(&large)).take(&mut q), Ok(true), "less is always welcome");
        assert_eq!(q["status"]["used"]["limits.cpu"], "2");
        let why = "exceeded quota: q, requested: limits.cpu=1, used: limits.cpu=2, limited: limits.cpu=2";
        assert_eq!(Charge::of(&pods, &large, Some(&small)).take(&mut q), Err(why.into()));
    }

    #[test]
    fn pod_that_an_update_moves_into_a_scope_is_charged_in_full() {
        let pods = row("pods");
        let old = pod(json!({"limits": {"cpu": "1"}}));
        let mut new = old.clone();
        new["spec"]["activeDeadlineSeconds"] = json!(60);
        let charge = Charge::of(&pods, &new, Some(&old));
        assert!(follows(&pods, None) && !charge.is_free());
        let mut terminating = quota(json!({"scopes": ["Terminating"], "hard": {"pods": "1"}}), json!({"pods": "0"}));
        assert_eq!(charge.take(&mut terminating), Ok(true));
        assert_eq!(charge.take(&mut terminating), Err("exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1".into()));

        // The pod is older than this quota, and lacks the memory limit that the quota demands of new pods.
        let mut unscoped = quota(json!({"hard": {"pods": "1", "limits.memory": "1Gi"}}), json!({"pods": "1", "limits.memory": "0"}));
        assert_eq!(charge.take(&mut unscoped), Ok(false));
        assert!(Charge::of(&pods, &new, Some(&new)).is_free());
    }

    #[test]
    fn pvc_that_changes_its_attributes_class_is_charged_to_the_new_class() {
        let pvc =
            |class: &str| json!({"spec": {"volumeAttributesClassName": class}, "status": {"currentVolumeAttributesClassName": "gold"}});
        let old = pvc("gold");
        let new = pvc("silver");
        let charge = Charge::of(&row("persistentvolumeclaims"), &new, Some(&old));
        assert!(!charge.is_free());
        for (operator, class, charged) in [("In", "gold", false), ("In", "silver", true), ("NotIn", "gold", true)] {
            let selector = json!({"matchExpressions": [{"scopeName": "VolumeAttributesClass", "operator": operator, "values": [class]}]});
            let spec = json!({"scopeSelector": selector, "hard": {"persistentvolumeclaims": "1"}});
            assert_eq!(charge.take(&mut quota(spec, json!({"persistentvolumeclaims": "0"}))), Ok(charged), "{operator} {class}");
        }
    }

    #[test]
    fn scopes_choose_the_pods() {
        let with = |change: fn(&mut Value)| {
            let mut pod = pod(json!({}));
            change(&mut pod["spec"]);
            pod
        };
        let plain = with(|_| {});
        let ending = with(|s| s["activeDeadlineSeconds"] = json!(5));
        let high = with(|s| s["priorityClassName"] = json!("high"));
        let sized = with(|s| s["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}}));
        let near = with(|s| {
            s["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                json!([{"namespaces": ["x"], "topologyKey": "k"}]);
        });
        let all = [&plain, &ending, &high, &sized, &near];
        let select = |operator: &str, values: &[&str]| json!({"scopeSelector": {"matchExpressions": [{"scopeName": "PriorityClass", "operator": operator, "values": values}]}});
        for (spec, want) in [
            (json!({}), [true; 5]),
            (json!({"scopes": ["Terminating"]}), [false, true, false, false, false]),
            (json!({"scopes": ["NotTerminating"]}), [true, false, true, true, true]),
            (json!({"scopes": ["BestEffort"]}), [true, true, true, false, true]),
            (json!({"scopes": ["NotBestEffort"]}), [false, false, false, true, false]),
            (json!({"scopes": ["CrossNamespacePodAffinity"]}), [false, false, false, false, true]),
            (json!({"scopes": ["BestEffort", "Terminating"]}), [false, true, false, false, false]),
            (select("In", &["high"]), [false, false, true, false, false]),
            (select("In", &["low"]), [false; 5]),
            (select("NotIn", &["high"]), [true, true, false, true, true]),
            (select("Exists", &[]), [false, false, true, false, false]),
            (select("DoesNotExist", &[]), [true, true, false, true, true]),
        ] {
            let mut spec = spec;
            spec["hard"] = json!({"pods": "9"});
            let counted = all.map(|pod| Charge::of(&row("pods"), pod, None).take(&mut quota(spec.clone(), json!({"pods": "0"}))).unwrap());
            assert_eq!(counted, want, "{spec}");
        }
    }

    #[test]
    fn a_quota_that_is_not_counted_yet_is_waited_for_and_written_along() {
        let (pods, one) = (row("pods"), pod(json!({})));
        let charge = Charge::of(&pods, &one, None);
        let mut fresh = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1"}}, "status": {}});
        assert!(charge.awaits(&fresh));
        assert_eq!(charge.take(&mut fresh), Ok(true), "whoever counts now must count again");
        let mut raised = quota(json!({"hard": {"pods": "1"}}), json!({"pods": "1"}));
        raised["spec"]["hard"]["pods"] = json!("2");
        assert!(charge.awaits(&raised) && charge.take(&mut raised).is_err());
        let other = quota(json!({"hard": {"secrets": "1"}}), json!({"secrets": "0"}));
        assert!(!charge.awaits(&other));
    }
}
