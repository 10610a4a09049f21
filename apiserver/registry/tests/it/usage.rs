//! What admission charges to a quota and what the quota's controller counts are the same, for every form of every kind that matters.

use std::collections::BTreeMap;

use kontiki_control::controllers::policy::usage;
use kontiki_control::schedule::resources::Resources;
use kontiki_registry::admit::quota::{self, Charge};
use kontiki_registry::quantity::Quantity;
use kontiki_registry::rules::pod::qos_class;
use kontiki_registry::table::Registry;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

fn typed<T: DeserializeOwned>(object: &Value) -> T {
    serde_json::from_value(object.clone()).unwrap()
}

fn charged(plural: &str, object: &Value) -> BTreeMap<String, Quantity> {
    let row = Registry::builtin().resource("", "v1", plural).unwrap();
    quota::usage(&row, object).into_iter().filter(|(_, amount)| !amount.is_zero()).collect()
}

fn counted(used: &Resources) -> BTreeMap<String, Quantity> {
    let read = |(name, amount): (&str, i64)| (name.to_owned(), Quantity::parse(&usage::show(name, amount).0).unwrap());
    used.iter().map(read).filter(|(_, amount)| !amount.is_zero()).collect()
}

fn pods() -> Vec<Value> {
    let sized = json!({"requests": {"cpu": "250m", "memory": "64Mi", "x.io/gpu": "1"}, "limits": {"cpu": "1", "x.io/gpu": "1", "hugepages-2Mi": "4Mi"}});
    let huge = json!({"requests": {"cpu": "1", "hugepages-2Mi": "4Mi", "ephemeral-storage": "1G"}, "limits": {"memory": "1Gi", "hugepages-2Mi": "4Mi"}});
    let init =
        json!([{"name": "i", "resources": {"requests": {"cpu": "2"}}}, {"name": "s", "restartPolicy": "Always", "resources": sized}]);
    let specs = [
        json!({"containers": [{"name": "a"}]}),
        json!({"containers": [{"name": "a", "resources": sized}, {"name": "b", "resources": huge}], "initContainers": init}),
        json!({"containers": [{"name": "a", "resources": sized}], "overhead": {"cpu": "50m", "memory": "10Mi"}}),
        json!({"containers": [{"name": "a", "resources": sized}], "resources": {"requests": {"cpu": "3"}, "limits": {"cpu": "4"}}}),
        json!({"containers": [{"name": "a"}], "priorityClassName": "high", "activeDeadlineSeconds": 5}),
        json!({"containers": [{"name": "a"}], "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution":
            [{"weight": 1, "podAffinityTerm": {"topologyKey": "k", "namespaceSelector": {}}}]}}}),
    ];
    let phases = ["Pending", "Running", "Succeeded", "Failed"];
    let all =
        specs.iter().flat_map(|spec| phases.map(|phase| json!({"metadata": {"name": "p"}, "spec": spec, "status": {"phase": phase}})));
    all.map(|mut pod| {
        pod["status"]["qosClass"] = json!(qos_class(&pod));
        pod
    })
    .collect()
}

#[test]
fn admission_charges_what_the_controller_counts() {
    for pod in pods() {
        assert_eq!(charged("pods", &pod), counted(&usage::of_pod(&typed(&pod), true)), "{pod}");
    }
    let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30001}]);
    for kind in ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"] {
        for allocate in [true, false] {
            let service = json!({"metadata": {}, "spec": {"type": kind, "ports": ports, "allocateLoadBalancerNodePorts": allocate}});
            assert_eq!(charged("services", &service), counted(&usage::of_service(&typed(&service))), "{service}");
        }
    }
    for class in [json!(null), json!(""), json!("fast")] {
        for status in [json!({}), json!({"allocatedResources": {"storage": "9Gi"}})] {
            let spec = json!({"storageClassName": class, "resources": {"requests": {"storage": "5Gi"}}});
            let claim = json!({"metadata": {}, "spec": spec, "status": status});
            assert_eq!(charged("persistentvolumeclaims", &claim), counted(&usage::of_claim(&typed(&claim))), "{claim}");
        }
    }
}

#[test]
fn both_know_which_pods_a_quota_is_about() {
    let row = Registry::builtin().resource("", "v1", "pods").unwrap();
    let select = |operator: &str, values: Value| json!({"scopeSelector": {"matchExpressions": [{"scopeName": "PriorityClass", "operator": operator, "values": values}]}});
    let scopes = ["Terminating", "NotTerminating", "BestEffort", "NotBestEffort", "CrossNamespacePodAffinity", "VolumeAttributesClass"];
    let mut specs: Vec<Value> = scopes.iter().map(|scope| json!({"scopes": [scope]})).collect();
    specs.extend([
        json!({}),
        select("In", json!(["high"])),
        select("NotIn", json!(["high"])),
        select("Exists", json!([])),
        select("DoesNotExist", json!([])),
    ]);
    for spec in specs {
        let mut quota =
            json!({"metadata": {"name": "q"}, "spec": spec, "status": {"hard": {"count/pods": "9"}, "used": {"count/pods": "0"}}});
        quota["spec"]["hard"] = json!({"count/pods": "9"});
        for pod in pods() {
            let taken = Charge::of(&row, &pod, None).take(&mut quota.clone()).unwrap();
            assert_eq!(taken, usage::counts_pod(&typed(&quota), &typed(&pod)), "{spec} {pod}", spec = quota["spec"]);
        }
    }
}

#[test]
fn admission_and_controller_count_the_same_devices() {
    let row = Registry::builtin().resource("resource.k8s.io", "v1", "resourceclaims").unwrap();
    let exactly = |class: &str, count: i64| json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
    let all = json!({"deviceClassName": "silver", "allocationMode": "All"});
    let requests = json!([{"exactly": exactly("gold", 2)}, {"firstAvailable": [exactly("gold", 3), exactly("gold", 1), all]}]);
    let claim = json!({"metadata": {}, "spec": {"devices": {"requests": requests}}});
    let devices = |class: &str, count| (format!("{class}.deviceclass.resource.k8s.io/devices"), Quantity::from_value(count));
    let expected = BTreeMap::from([devices("gold", 5), devices("silver", 32)]);
    assert_eq!(counted(&usage::of_devices(&typed(&claim))), expected);
    let mut charged = quota::usage(&row, &claim);
    assert!(charged.remove("count/resourceclaims.resource.k8s.io").is_some());
    assert_eq!(charged, expected);
}
