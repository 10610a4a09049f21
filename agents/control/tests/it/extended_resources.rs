//! Tests of extended resources that DeviceClasses provide: the generated ResourceClaim, its
//! clean-up, and its quota usage.

use std::collections::BTreeMap;

use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::cluster_state::{Delta, OldNew};
use kontiki_control::scheduler::devices::release_claims;
use kontiki_control::scheduler::filter::Filter;
use kontiki_control::scheduler::queue::SchedulingQueue;
use kontiki_control::scheduler::{ClusterEvent, Decision, plan_prebind, schedule};
use serde_json::{Value, json};

use crate::common::Cluster;
use crate::resource_claims::{
    apply, apply_slice, cluster_with_devices, pod_and_snapshot, schedule_pod,
};

const GPU: &str = "x.io/gpu";
const IMPLICIT: &str = "deviceclass.resource.kubernetes.io/gpu";

/// Returns a cluster in which the class `gpu` provides the three devices of n1 as [`GPU`].
fn cluster() -> Cluster {
    let mut c = cluster_with_devices();
    apply(
        &mut c,
        Kind::DeviceClass,
        "gpu",
        json!({"extendedResourceName": GPU}),
    );
    c
}

fn container(name: &str, resource: &str, count: u32) -> Value {
    json!({"name": name, "resources": {"requests": {resource: count.to_string()}}})
}

fn create_pod(c: &mut Cluster, name: &str, resource: &str, count: u32) {
    apply(
        c,
        Kind::Pod,
        name,
        json!({"containers": [container("c", resource, count)]}),
    );
}

fn claims(c: &Cluster) -> Vec<&Value> {
    let objects = c.objects.iter();
    let claims = objects.filter(|((kind, _), _)| *kind == Kind::ResourceClaim);
    claims.map(|(_, claim)| claim).collect()
}

fn advertise(c: &mut Cluster, node: &str, count: &str) {
    let mut node = c.get(Kind::Node, node).unwrap().clone();
    node["status"]["capacity"][GPU] = json!(count);
    node["status"]["allocatable"][GPU] = json!(count);
    c.set_status(Kind::Node, node);
}

/// Runs one scheduling attempt on n1, and executes its writes.
fn prebind(c: &mut Cluster, name: &str) {
    let (pod, mut snapshot) = pod_and_snapshot(c, name);
    let plan = plan_prebind(&pod, "n1", &mut snapshot).unwrap();
    assert!(plan.actions.iter().all(|action| c.execute(action)));
}

#[test]
fn claim_is_generated_for_the_pod_and_deleted_when_it_has_finished() {
    for resource in [GPU, IMPLICIT] {
        let mut c = cluster();
        create_pod(&mut c, "p", resource, 2);
        create_pod(&mut c, "q", resource, 2);
        assert_eq!(schedule_pod(&mut c, "p").as_deref(), Ok("n1"));
        assert!(
            schedule_pod(&mut c, "q")
                .unwrap_err()
                .contains("3 match, 1 free")
        );
        let mut pod = c.get(Kind::Pod, "p").unwrap().clone();
        let [claim] = claims(&c)[..] else {
            panic!("expected one claim");
        };
        let mapping = json!({"containerName": "c", "resourceName": resource, "requestName": "container-0-request-0"});
        assert_eq!(
            pod["status"]["extendedResourceClaimStatus"],
            json!({"resourceClaimName": claim["metadata"]["name"], "requestMappings": [mapping]})
        );
        assert_eq!(
            claim["status"]["reservedFor"][0]["uid"],
            pod["metadata"]["uid"]
        );
        pod["status"]["phase"] = json!("Succeeded");
        c.set_status(Kind::Pod, pod);
        while c.step() {}
        assert!(claims(&c).is_empty());
        assert_eq!(schedule_pod(&mut c, "q").as_deref(), Ok("n1"));
    }
}

#[test]
fn init_containers_reuse_the_devices_of_later_containers() {
    let mut c = cluster();
    let devices: Vec<Value> = (0..9).map(|n| json!({"name": format!("d{n}")})).collect();
    apply_slice(&mut c, "s", &json!({"devices": devices}));
    let mut sidecar = container("sidecar", GPU, 1);
    sidecar["restartPolicy"] = json!("Always");
    let mut main = container("main", GPU, 2);
    main["resources"]["requests"]["cpu"] = json!("0");
    let spec = json!({
        "initContainers": [
            container("small", GPU, 1),
            container("large", GPU, 4),
            sidecar,
            container("late", GPU, 4),
        ],
        "containers": [main, container("none", GPU, 0)],
    });
    apply(&mut c, Kind::Pod, "p", spec);
    schedule_pod(&mut c, "p").unwrap();
    let describe = |list: &Value, pointers: [&str; 2]| {
        let items = list.as_array().unwrap().iter();
        let fields = items.map(|item| pointers.map(|p| item.pointer(p).unwrap().to_string()));
        let text: Vec<String> = fields.map(|fields| fields.join("=")).collect();
        text.join(" ")
            .replace('"', "")
            .replace("container-", "")
            .replace("-request-", ".")
    };
    assert_eq!(
        describe(
            &claims(&c)[0]["spec"]["devices"]["requests"],
            ["/name", "/exactly/count"]
        ),
        "2.0=1 3.0=2 4.1=2"
    );
    let status = &c.get(Kind::Pod, "p").unwrap()["status"]["extendedResourceClaimStatus"];
    assert_eq!(
        describe(
            &status["requestMappings"],
            ["/containerName", "/requestName"]
        ),
        "sidecar=2.0 main=4.1 small=2.0 large=2.0 large=4.1 large=3.0 late=4.1 late=3.0"
    );
}

#[test]
fn device_plugin_takes_precedence_on_its_node() {
    let mut c = cluster();
    advertise(&mut c, "n1", "1");
    create_pod(&mut c, "p", GPU, 1);
    create_pod(&mut c, "q", GPU, 1);
    assert_eq!(schedule_pod(&mut c, "p").as_deref(), Ok("n1"));
    assert!(claims(&c).is_empty());
    assert!(
        schedule_pod(&mut c, "q")
            .unwrap_err()
            .contains("1 Insufficient x.io/gpu")
    );
    advertise(&mut c, "n1", "0");
    assert_eq!(schedule_pod(&mut c, "q").as_deref(), Ok("n1"));
    assert_eq!(claims(&c).len(), 1);
}

#[test]
fn newest_class_and_then_the_first_by_name_provides_a_resource() {
    let mut c = cluster();
    c.now = WallMs(c.now.0 + 1000);
    for name in ["z", "y"] {
        apply(
            &mut c,
            Kind::DeviceClass,
            name,
            json!({"extendedResourceName": GPU}),
        );
    }
    create_pod(&mut c, "p", GPU, 1);
    schedule_pod(&mut c, "p").unwrap();
    let request = &claims(&c)[0]["spec"]["devices"]["requests"][0];
    assert_eq!(request["exactly"]["deviceClassName"], "y");
}

#[test]
fn devices_are_held_while_the_claim_is_created() {
    let mut c = cluster();
    create_pod(&mut c, "p", GPU, 2);
    create_pod(&mut c, "q", GPU, 2);
    let (p, mut snapshot) = pod_and_snapshot(&c, "p");
    let (q, _) = pod_and_snapshot(&c, "q");
    plan_prebind(&p, "n1", &mut snapshot).unwrap();
    let decision = schedule(&q, &mut snapshot, &BTreeMap::new());
    assert!(matches!(decision, Decision::Unschedulable(_)));
    assert!(snapshot.devices.release_held(&ObjectKey::new("d", "p")));
    let decision = schedule(&q, &mut snapshot, &BTreeMap::new());
    assert!(matches!(decision, Decision::Bind { .. }));
}

#[test]
fn claim_that_no_node_needs_any_more_is_deleted() {
    // After one attempt the claim exists. After two it is allocated, and in the pod's status.
    for (attempts, expected) in [(1, "n1"), (2, "recreate the pod")] {
        let mut c = cluster();
        create_pod(&mut c, "p", GPU, 1);
        (0..attempts).for_each(|_| prebind(&mut c, "p"));
        advertise(&mut c, "n1", "1");
        apply_slice(&mut c, "s", &json!({"devices": []}));
        for _ in 0..attempts {
            assert!(
                schedule_pod(&mut c, "p")
                    .unwrap_err()
                    .contains("other extended resources")
            );
            let (pod, snapshot) = pod_and_snapshot(&c, "p");
            let plan = release_claims(&pod, &snapshot.devices);
            assert!(plan.actions.iter().all(|action| c.execute(action)));
            while c.step() {}
        }
        assert!(claims(&c).is_empty());
        let outcome = schedule_pod(&mut c, "p").unwrap_or_else(|reason| reason);
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn new_class_and_new_node_requeue_the_pods_that_they_can_help() {
    let mut c = cluster();
    create_pod(&mut c, "p", GPU, 1);
    create_pod(&mut c, "other", "x.io/fpga", 1);
    let class = c
        .state
        .device_classes
        .get(&ObjectKey::new("", "gpu"))
        .cloned();
    let mut events = ClusterEvent::from_delta(&Delta::DeviceClass(OldNew {
        old: None,
        new: class,
    }));
    events.push(ClusterEvent::Node("n1".into()));
    assert_eq!(events.len(), 2);
    for event in events {
        let mut queue = SchedulingQueue::default();
        let now = MonoTime::default();
        for name in ["other", "p"] {
            queue.upsert(pod_and_snapshot(&c, name).0, now);
            queue.wait_for_event(&ObjectKey::new("d", name), [Filter::Resources].into(), now);
        }
        queue.handle(&event, &pod_and_snapshot(&c, "p").1);
        assert_eq!(queue.pop(now).unwrap().0.name, "p");
        assert!(queue.pop(now).is_none());
    }
}

#[test]
fn no_execute_taint_evicts_a_pod_with_extended_resources() {
    let mut c = cluster();
    create_pod(&mut c, "p", GPU, 1);
    schedule_pod(&mut c, "p").unwrap();
    let spec = json!({"deviceSelector": {}, "taint": {"key": "k", "effect": "NoExecute"}});
    apply(&mut c, Kind::DeviceTaintRule, "r", spec);
    while c.step() {}
    assert!(c.get(Kind::Pod, "p").unwrap()["metadata"]["deletionTimestamp"].is_string());
}

#[test]
fn quota_counts_each_device_once_under_every_name_of_its_class() {
    let mut c = cluster();
    let names = [
        format!("requests.{GPU}"),
        format!("requests.{IMPLICIT}"),
        "gpu.deviceclass.resource.k8s.io/devices".to_owned(),
    ];
    let hard: BTreeMap<&String, &str> = names.iter().map(|name| (name, "9")).collect();
    apply(&mut c, Kind::ResourceQuota, "q", json!({"hard": hard}));
    create_pod(&mut c, "explicit", GPU, 1);
    create_pod(&mut c, "implicit", IMPLICIT, 2);
    schedule_pod(&mut c, "explicit").unwrap();
    schedule_pod(&mut c, "implicit").unwrap();
    // A second claim that names the same owner is charged in full.
    let mut copy = claims(&c)[0].clone();
    copy["metadata"]["name"] = json!("copy");
    copy["status"].take();
    c.apply(copy);
    let used = |c: &mut Cluster| {
        while c.step() {}
        let used = &c.get(Kind::ResourceQuota, "q").unwrap()["status"]["used"];
        names.clone().map(|name| used[name].clone())
    };
    assert_eq!(used(&mut c), ["4", "4", "4"]);
    apply(&mut c, Kind::DeviceClass, "gpu", json!({}));
    assert_eq!(used(&mut c), ["1", "4", "4"]);
}
