//! Tests of the Endpoints, EndpointSlice and mirroring controllers with objects that are being
//! deleted, were recreated, are missing or are too large.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::controllers::network::{endpoints, endpointslice, mirroring};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};

fn key() -> ObjectKey {
    ObjectKey::new("d", "s")
}

fn object(kind: &str, fields: Value) -> Value {
    let metadata = json!({ "name": "s", "finalizers": ["example.com/hold"] });
    let mut object = json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata });
    merge(&mut object, &fields);
    object
}

fn service() -> Value {
    let ports = json!([{ "port": 80, "targetPort": "http" }]);
    object(
        "Service",
        json!({ "spec": { "selector": { "app": "a" }, "ports": ports } }),
    )
}

fn ip(index: usize) -> String {
    format!("10.0.{}.{}", index / 256, index % 256)
}

fn pod(index: usize, port: u16, ready: &str) -> Value {
    let container = json!({ "name": "c", "ports": [{ "name": "http", "containerPort": port }] });
    object(
        "Pod",
        json!({
            "metadata": { "name": format!("p{index}"), "labels": { "app": "a" } },
            "spec": { "nodeName": "n0", "containers": [container] },
            "status": { "podIP": ip(index), "conditions": [{ "type": "Ready", "status": ready }] },
        }),
    )
}

/// Returns Endpoints with one subset for each address.
fn manual_endpoints(ips: impl IntoIterator<Item = String>) -> Value {
    let subset = |ip| json!({ "addresses": [{ "ip": ip }], "ports": [{ "port": 80 }] });
    let subsets: Vec<Value> = ips.into_iter().map(subset).collect();
    object("Endpoints", json!({ "subsets": subsets }))
}

/// Runs only these three controllers, so that no other one deletes anything.
fn reconcile(c: &mut Cluster) {
    for controller in [
        &endpoints::CONTROLLER,
        &endpointslice::CONTROLLER,
        &mirroring::CONTROLLER,
    ] {
        for action in c.run_controller(controller, &key()).actions {
            assert!(c.execute(&action), "{action:?}");
        }
    }
}

fn cluster(objects: impl IntoIterator<Item = Value>) -> Cluster {
    let mut c = Cluster::new(1);
    objects.into_iter().for_each(|object| c.apply(object));
    reconcile(&mut c);
    c
}

fn slices(c: &Cluster) -> Vec<&Value> {
    let objects = c.objects.values();
    objects.filter(|o| o["kind"] == "EndpointSlice").collect()
}

fn addresses(c: &Cluster) -> Vec<&str> {
    let lists = slices(c)
        .into_iter()
        .filter_map(|s| s["endpoints"].as_array());
    lists
        .flatten()
        .map(|e| e["addresses"][0].as_str().unwrap())
        .collect()
}

#[test]
fn endpoints_are_updated_but_not_created_during_deletion() {
    for (kind, deleted) in [
        (Kind::Service, key()),
        (Kind::Namespace, ObjectKey::new("", "d")),
    ] {
        let mut c = cluster([service(), pod(1, 80, "True"), pod(2, 80, "True")]);
        c.delete(kind, &deleted, None, None);
        c.remove_object(Kind::Pod, &ObjectKey::new("d", "p1"));
        reconcile(&mut c);
        assert_eq!(addresses(&c), [ip(2)]);
        let subset = &c.get(Kind::Endpoints, "s").unwrap()["subsets"][0];
        assert_eq!(subset["addresses"][0]["ip"], ip(2));

        let slice = ObjectKey::new("d", slices(&c)[0]["metadata"]["name"].as_str().unwrap());
        c.remove_object(Kind::EndpointSlice, &slice);
        c.remove_object(Kind::Endpoints, &key());
        reconcile(&mut c);
        assert!(slices(&c).is_empty());
        assert_eq!(c.get(Kind::Endpoints, "s").is_some(), kind == Kind::Service);
    }
}

#[test]
fn mirrored_slices_stay_during_deletion() {
    for (kind, deleted) in [
        (Kind::Endpoints, key()),
        (Kind::Namespace, ObjectKey::new("", "d")),
    ] {
        let mut c = cluster([object("Service", json!({})), manual_endpoints([ip(1)])]);
        c.delete(kind, &deleted, None, None);
        reconcile(&mut c);
        assert_eq!(addresses(&c), [ip(1)]);
    }
}

#[test]
fn endpoints_seen_before_their_namespace_are_mirrored() {
    let mut c = Cluster::new(1);
    let namespace = c.get(Kind::Namespace, "d").unwrap().clone();
    c.remove_object(Kind::Namespace, &ObjectKey::new("", "d"));
    for object in [
        object("Service", json!({})),
        manual_endpoints([ip(1)]),
        namespace,
    ] {
        c.apply(object);
        while c.step() {}
    }
    assert_eq!(addresses(&c), [ip(1)]);
}

#[test]
fn slices_of_a_recreated_owner_do_not_wait_for_garbage_collection() {
    for (kind, owner, other) in [
        (Kind::Service, service(), pod(1, 80, "True")),
        (
            Kind::Endpoints,
            manual_endpoints([ip(1)]),
            object("Service", json!({})),
        ),
    ] {
        let mut c = cluster([owner.clone(), other]);
        c.remove_object(kind, &key());
        c.apply(owner);
        reconcile(&mut c);
        assert_eq!(addresses(&c), [ip(1)]);
        assert_eq!(
            slices(&c)[0]["metadata"]["ownerReferences"][0]["uid"],
            c.get(kind, "s").unwrap()["metadata"]["uid"]
        );
    }
}

#[test]
fn pod_of_a_deleted_node_leaves_slices_unless_unready_addresses_are_published() {
    for publishes in [false, true] {
        let mut service = service();
        service["spec"]["publishNotReadyAddresses"] = json!(publishes);
        let mut c = cluster([service, pod(1, 80, "True")]);
        c.remove_object(Kind::Node, &ObjectKey::new("", "n0"));
        reconcile(&mut c);
        assert_eq!(addresses(&c).len(), usize::from(publishes));
    }
}

#[test]
fn empty_zone_label_gives_no_hint() {
    let mut service = service();
    service["spec"]["trafficDistribution"] = json!("PreferSameZone");
    let metadata = json!({ "name": "n0", "labels": { "topology.kubernetes.io/zone": "" } });
    let node = object("Node", json!({ "metadata": metadata }));
    let c = cluster([node, service, pod(1, 80, "True")]);
    assert_eq!(addresses(&c), [ip(1)]);
    assert_eq!(slices(&c)[0]["endpoints"][0]["hints"], Value::Null);
}

#[test]
fn truncated_endpoints_prefer_ready_addresses_and_keep_proportions() {
    let pods = (0..1_260).map(|i| match i {
        0..10 => pod(i, 79, "False"),
        10..1_010 => pod(i, 80, "True"),
        _ => pod(i, 81, "True"),
    });
    let c = cluster(pods.chain([service()]));
    let subsets = c.get(Kind::Endpoints, "s").unwrap()["subsets"].as_array();
    let count = |subset: &Value| subset["addresses"].as_array().map_or(0, Vec::len);
    assert_eq!(
        Vec::from_iter(subsets.unwrap().iter().map(count)),
        [800, 200]
    );
}

#[test]
fn mirrored_addresses_are_canonical_unique_and_fit_into_a_slice() {
    let service = object("Service", json!({}));
    let ips = ["2001:DB8:0::1", "2001:db8::1", "::ffff:10.0.0.1"].map(String::from);
    let c = cluster([service.clone(), manual_endpoints(ips)]);
    let mut mirrored = addresses(&c);
    mirrored.sort_unstable();
    assert_eq!(mirrored, ["10.0.0.1", "2001:db8::1"]);
    let c = cluster([service, manual_endpoints((0..1_001).map(ip))]);
    assert_eq!(addresses(&c).len(), 1_000);
}

#[test]
fn other_proxies_ignore_the_dns_service_until_it_has_backends() {
    const LABEL: &str = "service.kubernetes.io/service-proxy-name";
    let metadata = json!({ "namespace": "kube-system", "name": "kube-dns" });
    let namespace = object(
        "Namespace",
        json!({ "metadata": { "name": "kube-system" } }),
    );
    let mut c = cluster([
        namespace,
        object("Service", json!({ "metadata": metadata })),
    ]);
    let mut label_after = |patch: Value| {
        let id = (Kind::Service, ObjectKey::new("kube-system", "kube-dns"));
        let mut service = c.objects[&id].clone();
        merge(&mut service, &patch);
        c.apply(service);
        while c.step() {}
        c.objects[&id]["metadata"]["labels"][LABEL].clone()
    };
    assert_eq!(label_after(json!({})), "kontiki-dns");
    assert_eq!(
        label_after(json!({ "spec": { "selector": { "app": "coredns" } } })),
        Value::Null
    );
    assert_eq!(
        label_after(json!({ "metadata": { "labels": { LABEL: "other" } } })),
        "other"
    );
}

#[test]
fn orphaned_slice_is_replaced_when_its_service_returns() {
    let mut c = cluster([service(), pod(1, 80, "True")]);
    c.delete(Kind::Service, &key(), None, None);
    let mut orphan = slices(&c)[0].clone();
    orphan["metadata"]["ownerReferences"] = json!([]);
    c.apply(orphan);
    reconcile(&mut c);
    assert_eq!(addresses(&c), [ip(1)]);

    c.remove_object(Kind::Service, &key());
    c.apply(service());
    reconcile(&mut c);
    assert_eq!(addresses(&c), [ip(1)]);
    assert_eq!(slices(&c)[0]["metadata"]["ownerReferences"][0]["name"], "s");
}

#[test]
fn prefer_same_node_gives_hints_for_the_node_and_its_zone() {
    let mut service = service();
    service["spec"]["trafficDistribution"] = json!("PreferSameNode");
    let metadata = json!({ "name": "n0", "labels": { "topology.kubernetes.io/zone": "z" } });
    let node = object("Node", json!({ "metadata": metadata }));
    let c = cluster([node, service, pod(1, 80, "True")]);
    assert_eq!(
        slices(&c)[0]["endpoints"][0]["hints"],
        json!({ "forNodes": [{ "name": "n0" }], "forZones": [{ "name": "z" }] })
    );
}
