//! Tests of the built-in load balancer with address ranges: who gets which address, and which node
//! holds it.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::load_balancer::SUBNETS_ANNOTATION;
use serde_json::{Value, json};

use crate::common::{Cluster, merge};

const SHARE: &str = "kontiki.dev/allow-shared-ip";

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

fn set_subnets(c: &mut Cluster, node: &str, subnets: Value) {
    let annotations = json!({ SUBNETS_ANNOTATION: subnets });
    c.patch(
        Kind::Node,
        node,
        json!({ "metadata": { "annotations": annotations } }),
    );
    run_controllers(c);
}

fn set_ready(c: &mut Cluster, node: &str, status: &str) {
    let conditions = json!([{ "type": "Ready", "status": status }]);
    c.patch(
        Kind::Node,
        node,
        json!({ "status": { "conditions": conditions } }),
    );
    run_controllers(c);
}

/// Returns a cluster whose nodes `n0` to `n2` have the addresses 192.0.2.10 to 192.0.2.12.
fn cluster(ranges: &[&str]) -> Cluster {
    let mut c = Cluster::new(1);
    set_ranges(&mut c, ranges);
    for (index, node) in ["n0", "n1", "n2"].into_iter().enumerate() {
        let addresses = json!([{ "type": "InternalIP", "address": format!("192.0.2.1{index}") }]);
        c.patch(
            Kind::Node,
            node,
            json!({ "status": { "addresses": addresses } }),
        );
        set_subnets(&mut c, node, json!("192.0.2.0/24,2001:db8::/64"));
    }
    c
}

fn set_ranges(c: &mut Cluster, ranges: &[&str]) {
    let ranges = ranges.iter().map(|range| range.parse().unwrap());
    c.state.settings.load_balancer.ranges = ranges.collect();
}

/// Makes the controller look at all Services, as a new leader does.
fn resync(c: &mut Cluster) {
    set_ready(c, "n2", "False");
    set_ready(c, "n2", "True");
}

fn create(c: &mut Cluster, name: &str, port: u16, overrides: Value) {
    let mut service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name },
        "spec": { "type": "LoadBalancer", "ports": [{ "port": port, "protocol": "TCP" }] },
    });
    merge(&mut service, &overrides);
    c.now.0 += 1_000;
    c.apply(service);
    run_controllers(c);
}

fn requesting(ip: &str) -> Value {
    json!({ "spec": { "loadBalancerIP": ip } })
}

fn addresses(c: &Cluster, name: &str) -> String {
    let ingress = &c.get(Kind::Service, name).unwrap()["status"]["loadBalancer"]["ingress"];
    let ips = ingress.as_array().into_iter().flatten();
    Vec::from_iter(ips.map(|entry| entry["ip"].as_str().unwrap())).join(" ")
}

fn holder(c: &Cluster, name: &str) -> String {
    let message = &c.get(Kind::Service, name).unwrap()["status"]["conditions"][0]["message"];
    let words = message.as_str().unwrap().rsplit_once(" is on ");
    words.unwrap().1.trim_start_matches("node ").to_owned()
}

#[track_caller]
fn assert_pending(c: &Cluster, name: &str, cause: &str) {
    assert_eq!(addresses(c, name), "");
    assert!(c.events.iter().any(|e| e.contains(cause)), "{:?}", c.events);
}

fn set_endpoints(c: &mut Cluster, endpoints: &[(&str, bool)]) {
    let endpoint = |(node, is_ready): &(&str, bool)| {
        let conditions = json!({ "ready": is_ready, "serving": true, "terminating": !is_ready });
        json!({ "addresses": ["10.244.0.2"], "nodeName": node, "conditions": conditions })
    };
    c.apply(json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": { "name": "web-1", "labels": { "kubernetes.io/service-name": "web" } },
        "addressType": "IPv4",
        "endpoints": Vec::from_iter(endpoints.iter().map(endpoint)),
    }));
    run_controllers(c);
}

fn set_servers(c: &mut Cluster, addresses: &[&str]) {
    c.apply(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "namespace": "default", "name": "kubernetes" },
        "spec": { "ports": [{ "port": 443, "protocol": "TCP" }] },
    }));
    let labels = json!({ "kubernetes.io/service-name": "kubernetes" });
    c.apply(json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": { "namespace": "default", "name": "kubernetes", "labels": labels },
        "addressType": "IPv4",
        "endpoints": Vec::from_iter(addresses.iter().map(|ip| json!({ "addresses": [ip] }))),
    }));
    run_controllers(c);
}

#[test]
fn service_loses_an_address_that_turns_out_to_be_a_servers() {
    let mut c = cluster(&["192.0.2.20-192.0.2.21"]);
    create(&mut c, "web", 80, json!({}));
    assert_eq!(addresses(&c, "web"), "192.0.2.20");
    set_servers(&mut c, &["192.0.2.20"]);
    assert_eq!(addresses(&c, "web"), "192.0.2.21");
}

#[test]
fn node_behind_nat_holds_an_address_only_if_all_nodes_in_the_subnet_are_behind_nat() {
    let mut c = cluster(&["192.0.2.20-192.0.2.21"]);
    create(&mut c, "web", 80, json!({}));
    let behind_nat = json!({ "metadata": { "annotations": { "kontiki.dev/behind-nat": "true" } } });
    for (node, expected) in [("n0", "n1"), ("n1", "n2"), ("n2", "n2")] {
        c.patch(Kind::Node, node, behind_nat.clone());
        run_controllers(&mut c);
        assert_eq!(holder(&c, "web"), expected);
    }
}

#[test]
fn services_get_free_addresses_on_different_nodes_until_the_ranges_are_exhausted() {
    let mut c = cluster(&["192.0.2.11-192.0.2.14", "192.0.2.252/30"]);
    set_servers(&mut c, &["192.0.2.14", "192.0.2.253"]);
    for name in ["a", "b", "c", "d"] {
        create(&mut c, name, 80, json!({}));
    }
    let names = ["a", "b", "c"];
    let expected = ["192.0.2.13", "192.0.2.252", "192.0.2.254"];
    assert_eq!(names.map(|name| addresses(&c, name)), expected);
    assert_eq!(names.map(|name| holder(&c, name)), ["n0", "n1", "n2"]);
    assert_pending(&c, "d", "no IPv4 address is free");

    c.delete(Kind::Service, &ObjectKey::new("d", "b"), None, None);
    run_controllers(&mut c);
    assert_eq!(["a", "d", "c"].map(|name| addresses(&c, name)), expected);
}

#[test]
fn requested_address_is_given_or_refused_with_the_cause() {
    let mut c = cluster(&["192.0.2.0/24"]);
    create(&mut c, "first", 80, requesting("192.0.2.50"));
    assert_eq!(addresses(&c, "first"), "192.0.2.50");
    for (name, port, ip, cause) in [
        ("taken", 81, "192.0.2.50", "Service d/first has it"),
        (
            "outside",
            80,
            "198.51.100.1",
            "not in --load-balancer-ranges",
        ),
        ("node", 80, "192.0.2.10", "belongs to a machine"),
        ("family", 80, "2001:db8::1", "IPv6 cluster IP"),
        ("text", 80, "web", "is not an IP address"),
        ("port", 10_250, "192.0.2.51", "reserved for the node agent"),
    ] {
        create(&mut c, name, port, requesting(ip));
        assert_pending(&c, name, cause);
    }
    c.patch(Kind::Service, "first", requesting("192.0.2.60"));
    run_controllers(&mut c);
    assert_eq!(addresses(&c, "first"), "192.0.2.60");
    assert_eq!(addresses(&c, "taken"), "192.0.2.50");
}

#[test]
fn services_share_an_address_only_with_one_key_and_different_ports() {
    let mut c = cluster(&["192.0.2.100/30"]);
    let sharing = |key: &str| json!({ "metadata": { "annotations": { SHARE: key } } });
    create(&mut c, "http", 80, sharing("web"));
    create(&mut c, "https", 443, sharing("web"));
    create(&mut c, "same-port", 80, sharing("web"));
    create(&mut c, "other-key", 22, sharing("ssh"));
    assert_eq!(
        ["http", "https", "same-port", "other-key"].map(|name| addresses(&c, name)),
        ["192.0.2.100", "192.0.2.100", "192.0.2.101", "192.0.2.102"]
    );
    set_ready(&mut c, "n0", "False");
    assert_eq!(holder(&c, "http"), holder(&c, "https"));
    assert_ne!(holder(&c, "http"), "n0");
}

#[test]
fn dual_stack_service_gets_an_address_of_each_family_that_has_a_range() {
    let dual =
        |policy| json!({ "spec": { "ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy } });
    let mut c = cluster(&["192.0.2.100/30"]);
    create(&mut c, "prefers", 80, dual("PreferDualStack"));
    assert_eq!(
        (addresses(&c, "prefers").as_str(), c.events.len()),
        ("192.0.2.100", 0)
    );

    set_ranges(&mut c, &["192.0.2.100/30", "2001:db8::/64"]);
    let mut requires = dual("RequireDualStack");
    requires["metadata"]["annotations"]["metallb.io/loadBalancerIPs"] =
        json!("192.0.2.103, 2001:db8::9");
    create(&mut c, "requires", 80, requires);
    assert_eq!(addresses(&c, "prefers"), "2001:db8::1 192.0.2.100");
    assert_eq!(addresses(&c, "requires"), "2001:db8::9 192.0.2.103");
}

#[test]
fn address_moves_only_when_its_node_no_longer_qualifies_and_another_does() {
    let mut c = cluster(&["192.0.2.100"]);
    set_subnets(&mut c, "n1", json!("198.51.100.0/24"));
    create(&mut c, "web", 80, json!({}));
    assert_eq!(holder(&c, "web"), "n0");
    set_ready(&mut c, "n0", "False");
    assert_eq!(holder(&c, "web"), "n2", "n1 is on another link");
    set_ready(&mut c, "n2", "False");
    assert_eq!(holder(&c, "web"), "n2", "it may still serve");
    set_ready(&mut c, "n2", "True");
    set_ready(&mut c, "n0", "True");
    assert_eq!(holder(&c, "web"), "n2");
    for node in ["n0", "n1", "n2"] {
        set_subnets(&mut c, node, Value::Null);
    }
    assert_eq!(holder(&c, "web"), "no node");
    assert_eq!(addresses(&c, "web"), "192.0.2.100");
}

#[test]
fn address_with_local_policy_follows_ready_endpoints_and_then_terminating_ones() {
    let mut c = cluster(&["192.0.2.100"]);
    create(
        &mut c,
        "web",
        80,
        json!({ "spec": { "externalTrafficPolicy": "Local" } }),
    );
    for (endpoints, expected) in [
        (&[("n2", true)][..], "n2"),
        (&[("n1", true), ("n2", true)], "n2"),
        (&[("n1", true), ("n2", false)], "n1"),
        (&[("n2", false)], "n2"),
        (&[], "n2"),
    ] {
        set_endpoints(&mut c, endpoints);
        assert_eq!(holder(&c, "web"), expected, "{endpoints:?}");
    }
}

/// Creates a Service with an address that another load balancer has written.
fn set_cordoned(c: &mut Cluster, node: &str, is_cordoned: bool) {
    let patch = json!({ "spec": { "unschedulable": is_cordoned } });
    c.patch(Kind::Node, node, patch);
    run_controllers(c);
}

#[test]
fn address_leaves_a_cordoned_node_only_for_one_that_is_not() {
    let mut c = cluster(&["192.0.2.100"]);
    create(&mut c, "web", 80, json!({}));
    for (node, is_cordoned, expected) in [
        ("n1", true, "n0"),
        ("n0", true, "n2"),
        ("n2", true, "n2"),
        ("n1", false, "n1"),
        ("n0", false, "n1"),
    ] {
        set_cordoned(&mut c, node, is_cordoned);
        assert_eq!(holder(&c, "web"), expected, "{node} {is_cordoned}");
    }
    let local = json!({ "spec": { "externalTrafficPolicy": "Local" } });
    c.patch(Kind::Service, "web", local);
    set_endpoints(&mut c, &[("n2", true)]);
    assert_eq!(holder(&c, "web"), "n2", "it has the only endpoint");
}

fn set_problem(c: &mut Cluster, node: &str, kind: &str, message: &str) {
    let conditions = json!([
        { "type": kind, "status": "True", "message": message },
        { "type": "Ready", "status": "True" },
    ]);
    let patch = json!({ "status": { "conditions": conditions } });
    c.patch(Kind::Node, node, patch);
    run_controllers(c);
}

/// Uses the wording of the agents of 0.4.0.
fn report_unreachable(c: &mut Cluster, node: &str, peers: &str) {
    let message = format!("pods cannot reach the pods of {peers}: check the firewalls");
    set_problem(c, node, "PodNetworkProblem", &message);
}

#[test]
fn address_leaves_a_node_that_reaches_fewer_endpoints_than_another() {
    let all = [("n0", true), ("n1", true), ("n2", true)];
    for (reports, endpoints, expected) in [
        (&[("n1", "n0"), ("n0", "n1, n2")][..], &all[..], "n1"),
        (&[("n0", "n1"), ("n1", "n0")], &all, "n2"),
        // The fault is another node's.
        (&[("n0", "n1"), ("n1", "n0, n2"), ("n2", "n1")], &all, "n0"),
        // The other agents may only be stalled.
        (&[("n0", "n1, n2")], &all[1..], "n0"),
        (&[("n1", "n0"), ("n0", "n1, n2")], &all[..1], "n0"),
        (
            &[("n0", "n1, n2"), ("n1", "n0, n2"), ("n2", "n0, n1")],
            &all,
            "n0",
        ),
    ] {
        let mut c = cluster(&["192.0.2.100"]);
        create(&mut c, "web", 80, json!({}));
        set_endpoints(&mut c, endpoints);
        for (node, peers) in reports {
            report_unreachable(&mut c, node, peers);
        }
        assert_eq!(holder(&c, "web"), expected, "{reports:?}");
        for (node, _) in reports {
            set_ready(&mut c, node, "True");
        }
        assert_eq!(holder(&c, "web"), expected, "after {reports:?}");
    }
}

#[test]
fn address_leaves_a_broken_node_if_half_of_the_nodes_are_broken() {
    let mut c = cluster(&["192.0.2.100"]);
    c.apply(json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "n3" } }));
    create(&mut c, "web", 80, json!({}));
    set_endpoints(&mut c, &[("n0", true), ("n1", true), ("n2", true)]);
    assert_eq!(holder(&c, "web"), "n0");
    for (node, peers) in [
        ("n3", "n0, n1, n2"),
        ("n1", "n0, n3"),
        ("n2", "n0, n3"),
        ("n0", "n1, n2, n3"),
    ] {
        report_unreachable(&mut c, node, peers);
    }
    assert_ne!(holder(&c, "web"), "n0");
}

#[test]
fn address_leaves_a_node_that_cannot_apply_its_service_rules() {
    let mut c = cluster(&["192.0.2.100"]);
    create(&mut c, "web", 80, json!({}));
    for (rules, expected) in [("NetworkPolicies", "n0"), ("Services", "n1")] {
        let message = format!("cannot apply the nftables rules for IPv4 {rules}: no memory");
        set_problem(&mut c, "n0", "PacketRulesRefused", &message);
        assert_eq!(holder(&c, "web"), expected);
    }
}

fn create_with_status(c: &mut Cluster, name: &str, ip: &str, overrides: Value) {
    create(c, name, 80, overrides);
    let status = json!({ "loadBalancer": { "ingress": [{ "ip": ip, "ipMode": "VIP" }] } });
    c.patch(Kind::Service, name, json!({ "status": status }));
    run_controllers(c);
}

#[test]
fn address_that_another_load_balancer_has_left_in_the_ranges_is_adopted() {
    let mut c = cluster(&[]);
    c.state.settings.load_balancer.is_disabled = true;
    create_with_status(&mut c, "old", "192.0.2.101", json!({}));
    create_with_status(&mut c, "outside", "192.0.2.7", json!({}));
    c.state.settings.load_balancer.is_disabled = false;
    set_ranges(&mut c, &["192.0.2.100-192.0.2.102"]);
    create(&mut c, "a", 80, json!({}));
    create(&mut c, "b", 80, json!({}));
    assert_eq!(
        ["old", "outside", "a", "b"].map(|name| addresses(&c, name)),
        ["192.0.2.101", "192.0.2.7", "192.0.2.100", "192.0.2.102"]
    );
    assert!(["n0", "n1", "n2"].contains(&holder(&c, "old").as_str()));
}

#[test]
fn address_that_a_service_has_by_other_means_is_not_given_to_another() {
    let mut c = cluster(&["192.0.2.100-192.0.2.102"]);
    let external = json!({ "spec": { "type": "ClusterIP", "externalIPs": ["192.0.2.100"] } });
    create(&mut c, "external", 80, external);
    let with_class = json!({ "spec": { "loadBalancerClass": "example.com/other" } });
    create_with_status(&mut c, "classed", "192.0.2.101", with_class);
    create(&mut c, "a", 80, json!({}));
    assert_eq!(addresses(&c, "a"), "192.0.2.102");
    create(&mut c, "b", 80, requesting("192.0.2.100"));
    assert_pending(&c, "b", "external has it");
    c.patch(
        Kind::Service,
        "external",
        json!({ "spec": { "externalIPs": null } }),
    );
    run_controllers(&mut c);
    assert_eq!(addresses(&c, "b"), "192.0.2.100");
}

#[test]
fn address_of_a_node_is_left_out_where_an_external_ip_has_the_port() {
    let mut c = cluster(&[]);
    let external = json!({ "spec": { "type": "ClusterIP", "externalIPs": ["192.0.2.11"] } });
    create(&mut c, "external", 80, external);
    create(&mut c, "web", 80, json!({}));
    create(&mut c, "other", 81, json!({}));
    assert_eq!(addresses(&c, "web"), "192.0.2.10 192.0.2.12");
    assert_eq!(addresses(&c, "other"), "192.0.2.10 192.0.2.11 192.0.2.12");
}

#[test]
fn services_follow_a_change_of_the_settings() {
    let mut c = cluster(&[]);
    create(&mut c, "web", 80, json!({}));
    let of_nodes = "192.0.2.10 192.0.2.11 192.0.2.12";
    assert_eq!(addresses(&c, "web"), of_nodes);
    for (ranges, expected) in [
        (&["192.0.2.100"][..], "192.0.2.100"),
        (&["192.0.2.90-192.0.2.110"], "192.0.2.100"),
        (&["192.0.2.200"], "192.0.2.200"),
        (&[], of_nodes),
    ] {
        set_ranges(&mut c, ranges);
        resync(&mut c);
        assert_eq!(addresses(&c, "web"), expected);
    }

    c.state.settings.load_balancer.is_disabled = true;
    resync(&mut c);
    let status = |c: &Cluster| c.get(Kind::Service, "web").unwrap()["status"].clone();
    assert_eq!(status(&c), json!({ "loadBalancer": {} }));
    let foreign =
        json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.7", "ipMode": "VIP" }] } });
    c.patch(Kind::Service, "web", json!({ "status": foreign }));
    run_controllers(&mut c);
    assert_eq!(status(&c), foreign);
}
