//! Tests of manually managed Endpoints, EndpointSlice mirroring, `publishNotReadyAddresses` and the
//! built-in load balancer.

use kontiki_base::object::ObjectKey;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::Cluster;

fn service(name: &str, spec: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

fn endpoints(name: &str, addresses: &[&str]) -> Value {
    let addresses: Vec<Value> = addresses.iter().map(|ip| json!({ "ip": ip })).collect();
    let subsets = json!([{ "addresses": addresses, "ports": [{ "name": "db", "port": 5432 }] }]);
    json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": { "name": name, "labels": { "by": "hand" } },
        "subsets": subsets,
    })
}

fn slices(c: &Cluster) -> Vec<Value> {
    c.objects
        .iter()
        .filter(|((kind, _), _)| *kind == Kind::EndpointSlice)
        .map(|(_, o)| o.clone())
        .collect()
}

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

#[test]
fn endpoints_of_service_without_selector_are_mirrored() {
    let mut c = Cluster::new(1);
    c.apply(service("db", json!({ "ports": [{ "port": 5432 }] })));
    c.apply(endpoints(
        "db",
        &["192.0.2.1", "192.0.2.2", "2001:db8::1", "not an address"],
    ));
    run_controllers(&mut c);
    let mut mirrored = slices(&c);
    mirrored.sort_by_key(|s| s["addressType"].to_string());
    assert_eq!(
        mirrored
            .iter()
            .map(|s| s["addressType"].as_str().unwrap())
            .collect::<Vec<_>>(),
        ["IPv4", "IPv6"]
    );
    assert_eq!(
        mirrored[0]["endpoints"],
        json!([
            { "addresses": ["192.0.2.1"], "conditions": { "ready": true } },
            { "addresses": ["192.0.2.2"], "conditions": { "ready": true } },
        ])
    );
    assert_eq!(
        mirrored[0]["ports"],
        json!([{ "name": "db", "port": 5432, "protocol": "TCP" }])
    );
    let labels = json!({
        "by": "hand",
        "kubernetes.io/service-name": "db",
        "endpointslice.kubernetes.io/managed-by": "endpointslicemirroring-controller.k8s.io",
    });
    assert_eq!(mirrored[0]["metadata"]["labels"], labels);
    assert!(
        c.events.iter().any(|e| e.starts_with("InvalidIPAddress")),
        "{:?}",
        c.events
    );
    c.assert_idle();

    c.apply(endpoints("db", &["192.0.2.3"]));
    run_controllers(&mut c);
    assert_eq!(slices(&c).len(), 1);
    let mut skipped = endpoints("db", &["192.0.2.3"]);
    skipped["metadata"]["labels"] = json!({ "endpointslice.kubernetes.io/skip-mirror": "true" });
    c.apply(skipped);
    run_controllers(&mut c);
    assert_eq!(slices(&c).len(), 0);
}

#[test]
fn manual_endpoints_are_deleted_with_their_service() {
    let mut c = Cluster::new(2);
    c.apply(endpoints("early", &["192.0.2.1"]));
    c.apply(service("db", json!({})));
    c.apply(endpoints("db", &["192.0.2.1"]));
    run_controllers(&mut c);
    c.delete(Kind::Service, &ObjectKey::new("d", "db"), None, None);
    run_controllers(&mut c);
    assert!(c.get(Kind::Endpoints, "db").is_none());
    assert_eq!(slices(&c).len(), 0);
    assert!(
        c.get(Kind::Endpoints, "early").is_some(),
        "Endpoints without a Service are kept, because the Service may be created later"
    );
}

#[test]
fn publish_not_ready_addresses_keeps_terminating_pods() {
    for publish_not_ready in [false, true] {
        let mut c = Cluster::new(3);
        c.apply(service(
            "s",
            json!({
                "selector": { "app": "a" },
                "publishNotReadyAddresses": publish_not_ready,
                "ports": [{ "port": 80 }],
            }),
        ));
        let spec = json!({ "nodeName": "n0", "containers": [] });
        let deletion_timestamp = meta::rfc3339(c.now);
        let metadata = json!({
            "name": "p",
            "labels": { "app": "a" },
            "deletionTimestamp": deletion_timestamp,
        });
        c.apply(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": metadata,
            "spec": spec,
            "status": { "phase": "Running", "podIP": "10.0.0.1" },
        }));
        run_controllers(&mut c);
        let subsets = c.get(Kind::Endpoints, "s").unwrap()["subsets"]
            .as_array()
            .map_or(0, Vec::len);
        assert_eq!(subsets, usize::from(publish_not_ready));
    }
}

#[test]
fn load_balancer_assigns_node_addresses() {
    let mut c = Cluster::new(4);
    for (name, ip) in [
        ("n0", "192.0.2.10"),
        ("n1", "192.0.2.11"),
        ("n2", "127.0.0.1"),
    ] {
        let mut node = c.get(Kind::Node, name).unwrap().clone();
        node["status"]["addresses"] = json!([
            { "type": "Hostname", "address": name },
            { "type": "InternalIP", "address": ip },
        ]);
        c.set_status(Kind::Node, node);
    }
    c.apply(json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": "kubelet" },
        "status": {
            "nodeInfo": { "kubeletVersion": "v1.34.3" },
            "conditions": [{ "type": "Ready", "status": "True" }],
            "addresses": [{ "type": "InternalIP", "address": "192.0.2.13" }],
        },
    }));
    let load_balancer_spec = |port: i64, overrides: Value| {
        let mut spec =
            json!({ "type": "LoadBalancer", "ports": [{ "port": port, "protocol": "TCP" }] });
        crate::common::merge(&mut spec, &overrides);
        spec
    };
    let ingress_ips = |c: &Cluster, name: &str| {
        let ingress = c.get(Kind::Service, name).unwrap()["status"]["loadBalancer"]["ingress"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        ingress
            .iter()
            .map(|i| i["ip"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
            .join(" ")
    };
    c.apply(service("first", load_balancer_spec(80, json!({}))));
    run_controllers(&mut c);
    c.now.0 += 1_000;
    c.apply(service("a-late", load_balancer_spec(80, json!({}))));
    c.apply(service(
        "near",
        load_balancer_spec(81, json!({ "externalTrafficPolicy": "Local" })),
    ));
    c.apply(service(
        "classy",
        load_balancer_spec(82, json!({ "loadBalancerClass": "example.com/x" })),
    ));
    run_controllers(&mut c);
    let all_ingress_ips =
        |c: &Cluster| ["first", "a-late", "near", "classy"].map(|name| ingress_ips(c, name));
    let both = "192.0.2.10 192.0.2.11";
    assert_eq!(all_ingress_ips(&c), [both, "", both, ""]);
    assert!(
        c.events
            .iter()
            .any(|e| e.contains("port 80/TCP on the nodes: it is used by Service")),
        "{:?}",
        c.events
    );

    let mut slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": { "name": "x" },
        "addressType": "IPv4",
    });
    slice["metadata"]["labels"] = json!({ "kubernetes.io/service-name": "near" });
    slice["endpoints"] = json!([
        { "addresses": ["10.0.0.1"], "nodeName": "n1" },
        { "addresses": ["10.0.0.2"], "nodeName": "n0", "conditions": { "ready": false } },
    ]);
    c.apply(slice.clone());
    run_controllers(&mut c);
    // Without a ready endpoint, the Service keeps its last address.
    slice["endpoints"][0]["conditions"] = json!({ "ready": false });
    c.apply(slice);
    let mut foreign_service = c.get(Kind::Service, "classy").unwrap().clone();
    foreign_service["status"]["loadBalancer"] =
        json!({ "ingress": [{ "ip": "198.51.100.1", "ipMode": "VIP" }] });
    c.set_status(Kind::Service, foreign_service);
    c.apply(service(
        "first",
        json!({ "type": "ClusterIP", "ports": [{ "port": 80 }] }),
    ));
    run_controllers(&mut c);
    assert_eq!(
        all_ingress_ips(&c),
        ["", both, "192.0.2.11", "198.51.100.1"]
    );
    c.assert_idle();
}
