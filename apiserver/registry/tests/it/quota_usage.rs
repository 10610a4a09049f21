//! Tests that ResourceQuota admission charges the same usage that the quota controller counts, for
//! every relevant form of each kind.

use std::collections::BTreeMap;

use kontiki_base::env::WallMs;
use kontiki_control::controllers::policy::usage;
use kontiki_control::store::Store;
use kontiki_machinery::resource_list::ResourceList;
use kontiki_registry::admission::quota::{self, Charge, ClaimContext};
use kontiki_registry::quantity::Quantity;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::strategy::pod::qos_class;
use kontiki_tree::{Value, json};
use serde::de::DeserializeOwned;

const IMPLICIT_GOLD: &str = "deviceclass.resource.kubernetes.io/gold";

fn to_typed<T: DeserializeOwned>(object: &Value) -> T {
    kontiki_tree::from_value(object.clone()).unwrap()
}

fn admission_usage(plural: &str, object: &Value) -> ResourceList {
    quota::usage(
        &Registry::builtin().resource("", "v1", plural).unwrap(),
        object,
    )
}

fn sample_pods() -> Vec<Value> {
    let sized = json!({
        "requests": { "cpu": "250m", "memory": "64Mi", "x.io/gpu": "1", IMPLICIT_GOLD: "2" },
        "limits": { "cpu": "1", "x.io/gpu": "1", "hugepages-2Mi": "4Mi" },
    });
    let with_huge_pages = json!({
        "requests": { "cpu": "1", "hugepages-2Mi": "4Mi", "ephemeral-storage": "1G" },
        "limits": { "memory": "1Gi", "hugepages-2Mi": "4Mi" },
    });
    let init = json!([
        { "name": "i", "resources": { "requests": { "cpu": "2" } } },
        { "name": "s", "restartPolicy": "Always", "resources": sized },
    ]);
    let specs = [
        json!({"containers": [{"name": "a"}]}),
        json!({
            "containers": [
                { "name": "a", "resources": sized },
                { "name": "b", "resources": with_huge_pages },
            ],
            "initContainers": init,
        }),
        json!({
            "containers": [{ "name": "a", "resources": sized }],
            "overhead": { "cpu": "50m", "memory": "10Mi" },
        }),
        json!({
            "containers": [{ "name": "a", "resources": sized }],
            "resources": { "requests": { "cpu": "3" }, "limits": { "cpu": "4" } },
        }),
        json!({
            "containers": [{ "name": "a" }],
            "priorityClassName": "high",
            "activeDeadlineSeconds": 5,
        }),
        json!({
            "containers": [{ "name": "a" }],
            "affinity": {
                "podAntiAffinity": {
                    "preferredDuringSchedulingIgnoredDuringExecution": [{
                        "weight": 1,
                        "podAffinityTerm": { "topologyKey": "k", "namespaceSelector": {} },
                    }],
                },
            },
        }),
    ];
    let phases = ["Pending", "Running", "Succeeded", "Failed"];
    let combinations = specs.iter().flat_map(|spec| {
        phases.map(
            |phase| json!({"metadata": {"name": "p"}, "spec": spec, "status": {"phase": phase}}),
        )
    });
    combinations
        .map(|mut pod| {
            pod["status"]["qosClass"] = json!(qos_class(&pod));
            pod
        })
        .collect()
}

#[test]
fn admission_charges_what_the_controller_counts() {
    for pod in sample_pods() {
        assert_eq!(
            admission_usage("pods", &pod),
            usage::of_pod(&to_typed(&pod), true),
            "{pod}"
        );
    }
    let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30001}]);
    for kind in ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"] {
        for allocate in [true, false] {
            let service = json!({
                "metadata": {},
                "spec": { "type": kind, "ports": ports, "allocateLoadBalancerNodePorts": allocate },
            });
            assert_eq!(
                admission_usage("services", &service),
                usage::of_service(&to_typed(&service)),
                "{service}"
            );
        }
    }
    for class in [json!(null), json!(""), json!("fast")] {
        for status in [json!({}), json!({"allocatedResources": {"storage": "9Gi"}})] {
            let spec =
                json!({"storageClassName": class, "resources": {"requests": {"storage": "5Gi"}}});
            let claim = json!({"metadata": {}, "spec": spec, "status": status});
            assert_eq!(
                admission_usage("persistentvolumeclaims", &claim),
                usage::of_pvc(&to_typed(&claim)),
                "{claim}"
            );
        }
    }
}

/// Returns the amount of a resource that admission and the controller both find for a pod.
fn pod_amount(spec: &Value, name: &str) -> String {
    let pod = json!({"metadata": {}, "spec": spec});
    let charged = admission_usage("pods", &pod);
    assert_eq!(charged, usage::of_pod(&to_typed(&pod), true));
    charged[name].to_string()
}

#[test]
fn fractions_of_a_byte_of_memory_are_not_rounded() {
    let container = json!({"name": "c", "resources": {"requests": {"memory": "1.1Gi"}}});
    let spec = json!({"containers": [container, container]});
    assert_eq!(pod_amount(&spec, "memory"), "2362232012800m");
}

#[test]
fn overhead_is_not_added_to_a_limit_of_zero() {
    let container = json!({"name": "c", "resources": {"limits": {"cpu": "0"}}});
    let spec = json!({"containers": [container], "overhead": {"cpu": "250m"}});
    assert_eq!(pod_amount(&spec, "limits.cpu"), "0");
}

#[test]
fn storage_is_rounded_up_to_whole_bytes() {
    let pvc = json!({"metadata": {}, "spec": {"resources": {"requests": {"storage": "1.1Gi"}}}});
    let charged = admission_usage("persistentvolumeclaims", &pvc);
    assert_eq!(charged["requests.storage"].to_string(), "1181116007");
    assert_eq!(charged, usage::of_pvc(&to_typed(&pvc)));
}

#[test]
fn pod_whose_deletion_is_overdue_is_not_charged() {
    let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
    let old = json!({
        "metadata": { "deletionTimestamp": "1970-01-01T00:01:00Z", "deletionGracePeriodSeconds": 30 },
        "spec": { "containers": [{ "name": "c" }] },
    });
    let mut new = old.clone();
    new["spec"]["activeDeadlineSeconds"] = json!(5);
    let mut full_quota = json!({
        "spec": { "scopes": ["Terminating"], "hard": { "pods": "1" } },
        "status": { "hard": { "pods": "1" }, "used": { "pods": "1" } },
    });
    for (now, is_charged) in [(WallMs(89_999), true), (WallMs(90_000), false)] {
        let mut charge = Charge::new(&pods, &new, Some(&old));
        charge.exempt_overdue_pod(now);
        assert_eq!(charge.apply_to(&mut full_quota).is_err(), is_charged);
        let remaining = usage::remaining_charge_time(&to_typed(&new), now).unwrap();
        assert_eq!(!remaining.is_zero(), is_charged);
    }
}

#[test]
fn admission_and_controller_agree_on_quota_scopes() {
    let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
    let select = |operator: &str, values: Value| {
        json!({
            "scopeSelector": {
                "matchExpressions": [{
                    "scopeName": "PriorityClass",
                    "operator": operator,
                    "values": values,
                }],
            },
        })
    };
    let scopes = [
        "Terminating",
        "NotTerminating",
        "BestEffort",
        "NotBestEffort",
        "CrossNamespacePodAffinity",
        "VolumeAttributesClass",
    ];
    let mut specs: Vec<Value> = scopes
        .iter()
        .map(|scope| json!({"scopes": [scope]}))
        .collect();
    specs.extend([
        json!({}),
        select("In", json!(["high"])),
        select("NotIn", json!(["high"])),
        select("Exists", json!([])),
        select("DoesNotExist", json!([])),
    ]);
    for spec in specs {
        let mut quota = json!({
            "metadata": { "name": "q" },
            "spec": spec,
            "status": { "hard": { "count/pods": "9" }, "used": { "count/pods": "0" } },
        });
        quota["spec"]["hard"] = json!({"count/pods": "9"});
        for pod in sample_pods() {
            let is_charged = Charge::new(&resource_type, &pod, None)
                .apply_to(&mut quota.clone())
                .unwrap();
            assert_eq!(
                is_charged,
                usage::scopes_of_pod(&to_typed(&pod))
                    .matches(&usage::scope_requirements(&to_typed(&quota))),
                "{spec} {pod}",
                spec = quota["spec"]
            );
        }
    }
}

#[test]
fn admission_and_controller_count_the_same_devices() {
    let resource_type = Registry::builtin()
        .resource("resource.k8s.io", "v1", "resourceclaims")
        .unwrap();
    let exactly = |class: &str, count: i64| {
        json!({
            "deviceClassName": class,
            "allocationMode": "ExactCount",
            "count": count,
        })
    };
    let all_devices = json!({"deviceClassName": "silver", "allocationMode": "All"});
    let requests = json!([
        { "exactly": exactly("gold", 2) },
        { "firstAvailable": [exactly("gold", 3), exactly("gold", 1), all_devices] },
    ]);
    let claim = json!({"metadata": {}, "spec": {"devices": {"requests": requests}}});
    let devices = |class: &str, count| {
        (
            format!("{class}.deviceclass.resource.k8s.io/devices"),
            Quantity::from_value(count),
        )
    };
    let expected = BTreeMap::from([devices("gold", 5), devices("silver", 32)]);
    let mut counted =
        usage::of_resource_claim(&to_typed(&claim), &Store::default(), &ResourceList::new());
    counted.retain(|name, _| !name.starts_with("requests."));
    assert_eq!(counted, expected);
    let mut charged = quota::usage(&resource_type, &claim);
    assert!(
        charged
            .remove("count/resourceclaims.resource.k8s.io")
            .is_some()
    );
    assert_eq!(charged, expected);
}

#[test]
fn admission_and_controller_count_the_same_extended_resources() {
    let requests = json!([
        { "exactly": { "deviceClassName": "gold", "count": 3 } },
        { "exactly": { "deviceClassName": "missing", "count": 1 } },
    ]);
    let claim = json!({"metadata": {}, "spec": {"devices": {"requests": requests}}});
    let class = json!({"metadata": {"name": "gold"}, "spec": {"extendedResourceName": "x.io/gpu"}});
    let mut classes = Store::default();
    classes.upsert(std::sync::Arc::new(to_typed(&class)));
    let resources = json!({"requests": {"x.io/gpu": "2", IMPLICIT_GOLD: "5"}});
    let pod =
        json!({"metadata": {}, "spec": {"containers": [{"name": "c", "resources": resources}]}});
    let missing = ("deviceclass.resource.kubernetes.io/missing", 1);
    for (owner, expected) in [
        (None, vec![("x.io/gpu", 3), (IMPLICIT_GOLD, 3), missing]),
        (Some(pod), vec![("x.io/gpu", 1), missing]),
    ] {
        let expected: BTreeMap<String, Quantity> = expected
            .into_iter()
            .map(|(name, count)| (format!("requests.{name}"), Quantity::from_value(count)))
            .collect();
        let owner_usage = owner
            .as_ref()
            .map(|pod| usage::of_pod(&to_typed(pod), true));
        let mut counted = usage::of_resource_claim(
            &to_typed(&claim),
            &classes,
            &owner_usage.unwrap_or_default(),
        );
        counted.retain(|name, _| name.starts_with("requests."));
        assert_eq!(counted, expected);
        let classes = vec![class.clone()];
        let charged = quota::extended_resource_usage(&claim, &ClaimContext { classes, owner });
        assert_eq!(charged, expected);
    }
}
