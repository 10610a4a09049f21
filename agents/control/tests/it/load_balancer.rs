//! Tests of the built-in load balancer: reserved ports, and addresses that other load balancers
//! wrote.

use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::Cluster;

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

fn set_node_ip(c: &mut Cluster, ip: &str) {
    let mut node = c.get(Kind::Node, "n0").unwrap().clone();
    node["status"]["addresses"] = json!([{ "type": "InternalIP", "address": ip }]);
    c.set_status(Kind::Node, node);
}

fn cluster_with_service(port: u16, class: Option<&str>) -> Cluster {
    let mut c = Cluster::new(1);
    set_node_ip(&mut c, "192.0.2.10");
    let spec = json!({
        "type": "LoadBalancer",
        "loadBalancerClass": class,
        "ports": [{ "port": port, "protocol": "TCP" }],
    });
    c.apply(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "web" },
        "spec": spec,
    }));
    run_controllers(&mut c);
    c
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::Service, "web").unwrap()["status"].clone()
}

#[test]
fn load_balancer_rejects_raft_port_with_event() {
    let c = cluster_with_service(2_380, None);
    assert_eq!(status(&c)["loadBalancer"]["ingress"], Value::Null);
    assert!(
        c.events
            .iter()
            .any(|e| e.contains("port 2380/TCP on the nodes: it is reserved for Raft traffic")),
        "{:?}",
        c.events
    );
}

#[test]
fn load_balancer_keeps_proxy_addresses_of_other_load_balancers() {
    for (class, ip) in [
        (Some("example.com/lb"), "198.51.100.1"),
        (Some("example.com/lb"), "192.0.2.10"),
        (None, "198.51.100.1"),
    ] {
        let mut c = cluster_with_service(80, class);
        let foreign_status = json!({ "ingress": [{ "ip": ip, "ipMode": "Proxy" }] });
        let mut service = c.get(Kind::Service, "web").unwrap().clone();
        service["status"]["loadBalancer"] = foreign_status.clone();
        c.set_status(Kind::Service, service);
        run_controllers(&mut c);
        assert_eq!(
            status(&c),
            json!({ "loadBalancer": foreign_status }),
            "{class:?} {ip}"
        );
    }
}

#[test]
fn load_balancer_replaces_own_address_that_no_node_has() {
    let mut c = cluster_with_service(80, None);
    set_node_ip(&mut c, "192.0.2.20");
    run_controllers(&mut c);
    assert_eq!(
        status(&c)["loadBalancer"]["ingress"],
        json!([{ "ip": "192.0.2.20", "ipMode": "Proxy" }])
    );
}

#[test]
fn load_balancer_publishes_the_families_and_the_address_that_a_service_requests() {
    let mut c = cluster_with_service(80, None);
    let mut node = c.get(Kind::Node, "n0").unwrap().clone();
    node["status"]["addresses"] = json!(
        ["192.0.2.10", "2001:db8::10"].map(|ip| json!({"type": "InternalIP", "address": ip}))
    );
    c.set_status(Kind::Node, node);
    for (families, requested, expected) in [
        (json!(["IPv4"]), "", json!(["192.0.2.10"])),
        (
            json!(["IPv6", "IPv4"]),
            "",
            json!(["2001:db8::10", "192.0.2.10"]),
        ),
        (json!(["IPv6", "IPv4"]), "192.0.2.10", json!(["192.0.2.10"])),
        (json!(["IPv6"]), "2001:db8::99", json!(["2001:db8::10"])),
    ] {
        let mut service = c.get(Kind::Service, "web").unwrap().clone();
        service["spec"]["ipFamilies"] = families;
        service["spec"]["loadBalancerIP"] = json!(requested);
        c.apply(service);
        run_controllers(&mut c);
        let ingress = status(&c)["loadBalancer"]["ingress"].clone();
        let ips = ingress
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["ip"].clone());
        assert_eq!(ips.collect::<Value>(), expected);
    }
    assert!(
        c.events
            .iter()
            .any(|e| e.contains("loadBalancerIP 2001:db8::99 is not"))
    );
}

#[test]
fn load_balancer_leaves_a_node_port_to_its_service() {
    let mut c = cluster_with_service(30_080, None);
    let ports = json!([{ "port": 80, "nodePort": 30_080 }]);
    let spec = json!({ "type": "NodePort", "ports": ports });
    c.apply(crate::common::manifest(Kind::Service, "other", spec));
    run_controllers(&mut c);
    assert_eq!(status(&c)["loadBalancer"]["ingress"], Value::Null);
    assert!(c.events.iter().any(|e| e.contains("Service d/other")));
}
