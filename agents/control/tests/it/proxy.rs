//! The service proxy: which endpoints are behind which door, and that a change of the rules leaves what writing all of them would.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;
use kontiki_control::proxy::{Door, Place, Protocol, Proxy};
use serde_json::{Value, json};

use crate::common::{Rng, merge};

fn place() -> Place {
    Place {
        node: "n1".into(),
        zone: Some("z1".into()),
        addresses: vec![Ipv4Addr::new(192, 0, 2, 1)],
        pods: "10.244.1.0/24".parse().unwrap(),
        services: "10.96.0.0/16".parse().unwrap(),
        reserved: BTreeSet::from(["192.0.2.1:10250".parse().unwrap()]),
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

/// A Service with the address 10.96.0.5, changed by `spec` and `status`.
fn service(change: &Value) -> Service {
    let mut object = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web", "namespace": "default" },
        "spec": { "clusterIP": "10.96.0.5", "ports": [{ "name": "http", "port": 80 }] } });
    merge(&mut object, change);
    serde_json::from_value(object).unwrap()
}

/// A slice of the Service `web` from words such as `10.244.1.2 n1 leaving zone=z1`.
fn slice(port: &Value, endpoints: &[&str]) -> EndpointSlice {
    let endpoint = |text: &&str| {
        let words: Vec<&str> = text.split(' ').collect();
        let (is, value) = (|word: &str| words.contains(&word), |name: &str| words.iter().find_map(|w| w.strip_prefix(name)));
        let hints = json!({ "forZones": value("zone=").map(|z| [json!({ "name": z })]), "forNodes": value("node=").map(|n| [json!({ "name": n })]) });
        json!({ "addresses": [words[0]], "nodeName": words[1], "hints": hints,
            "conditions": { "ready": !is("leaving") && !is("unready"), "serving": !is("unready"), "terminating": is("leaving") } })
    };
    let labels = json!({ "kubernetes.io/service-name": "web" });
    let object = json!({ "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": [port],
        "metadata": { "name": "web-1", "namespace": "default", "labels": labels }, "endpoints": endpoints.iter().map(endpoint).collect::<Vec<_>>() });
    serde_json::from_value(object).unwrap()
}

/// What is behind a door: `2 3 | 2` are the last numbers of all endpoints, and of those that clients from outside get.
fn behind(proxy: &Proxy, door: &str) -> String {
    let (address, port) = door.split_once(':').unwrap();
    let door = Door { address: address.parse().unwrap(), protocol: Protocol::Tcp, port: port.parse().unwrap() };
    let Some(way) = proxy.way(&door) else { return "closed".into() };
    let list = |list: &[SocketAddrV4]| list.iter().map(|e| e.ip().octets()[3].to_string()).collect::<Vec<_>>().join(" ");
    way.near.as_ref().map_or_else(|| list(&way.all), |near| format!("{} | {}", list(&way.all), list(near)))
}

/// Its name, what is special about the Service, its endpoints, and who is behind which door.
type Case<'a> = (&'a str, Value, &'a [&'a str], &'a [(&'a str, &'a str)]);

#[test]
fn policies_say_who_answers() {
    let http = json!({ "name": "http", "port": 8080 });
    let (inside, node_port, outside) = ("10.96.0.5:80", "192.0.2.1:30080", "198.51.100.1:80");
    let node = |more: Value| {
        let mut change = json!({ "spec": { "type": "NodePort", "ports": [{ "name": "http", "port": 80, "nodePort": 30080 }], "externalIPs": ["198.51.100.1"] } });
        merge(&mut change, &more);
        change
    };
    let balanced = |ip: &str, mode: &str| json!({ "spec": { "type": "LoadBalancer" }, "status": { "loadBalancer": { "ingress": [{ "ip": ip, "ipMode": mode }] } } });
    let two: &[&str] = &["10.244.1.2 n1", "10.244.2.3 n2"];
    let table: &[Case<'_>] = &[
        ("plain", json!({}), two, &[(inside, "2 3"), (node_port, "closed")]),
        ("no endpoint", json!({}), &[], &[(inside, "")]),
        ("unready", json!({}), &["10.244.1.2 n1 unready", "10.244.2.3 n2"], &[(inside, "3")]),
        ("the last ones leave", json!({}), &["10.244.1.2 n1 leaving", "10.244.2.3 n2 unready"], &[(inside, "2")]),
        ("some leave", json!({}), &["10.244.1.2 n1 leaving", "10.244.2.3 n2"], &[(inside, "3")]),
        ("an endpoint that everybody has", json!({}), &["127.0.0.1 n1", "10.244.2.3 n2"], &[(inside, "3")]),
        ("headless", json!({ "spec": { "clusterIP": "None" } }), two, &[(inside, "closed")]),
        (
            "another proxy's",
            json!({ "metadata": { "labels": { "service.kubernetes.io/service-proxy-name": "x" } } }),
            two,
            &[(inside, "closed")],
        ),
        ("near inside", json!({ "spec": { "internalTrafficPolicy": "Local" } }), two, &[(inside, "2")]),
        ("nobody near inside", json!({ "spec": { "internalTrafficPolicy": "Local" } }), &["10.244.2.3 n2"], &[(inside, "")]),
        ("from outside", node(json!({})), two, &[(inside, "2 3"), (node_port, "2 3"), (outside, "2 3")]),
        (
            "near outside",
            node(json!({ "spec": { "externalTrafficPolicy": "Local" } })),
            two,
            &[(inside, "2 3"), (node_port, "2 3 | 2"), (outside, "2 3 | 2")],
        ),
        ("a balancer's address", balanced("198.51.100.1", "VIP"), two, &[(outside, "2 3")]),
        ("a balancer that sends to nodes", balanced("198.51.100.1", "Proxy"), two, &[(outside, "closed")]),
        ("this node is the balancer", balanced("192.0.2.1", "Proxy"), two, &[("192.0.2.1:80", "2 3")]),
        (
            "the agent's port",
            json!({ "spec": { "externalIPs": ["192.0.2.1", "127.0.0.1", "10.96.0.1"], "ports": [{ "name": "http", "port": 10250 }] } }),
            two,
            &[("192.0.2.1:10250", "closed"), ("127.0.0.1:10250", "closed"), ("10.96.0.1:10250", "closed"), ("10.96.0.5:10250", "2 3")],
        ),
        ("this zone", json!({}), &["10.244.1.2 n1 zone=z2", "10.244.2.3 n2 zone=z1"], &[(inside, "3")]),
        ("this node", json!({}), &["10.244.1.2 n1 zone=z1 node=n1", "10.244.2.3 n2 zone=z1 node=n2"], &[(inside, "2")]),
        ("no hint for everybody", json!({}), &["10.244.1.2 n1", "10.244.2.3 n2 zone=z1"], &[(inside, "2 3")]),
        ("nobody in this zone", json!({}), &["10.244.1.2 n1 zone=z2", "10.244.2.3 n2 zone=z3"], &[(inside, "2 3")]),
    ];
    for (name, change, endpoints, expected) in table {
        let mut proxy = Proxy::new(place());
        proxy.slice(&key("web-1"), Some(&slice(&http, endpoints)));
        proxy.service(&key("web"), Some(&service(change)));
        proxy.update();
        for (door, expected) in *expected {
            assert_eq!(behind(&proxy, door), *expected, "{name}: {door}");
        }
    }
}

#[test]
fn ports_find_their_numbers_by_name_and_protocol() {
    let mut proxy = Proxy::new(place());
    let ports = json!([{ "name": "dns", "port": 53, "protocol": "UDP" }, { "name": "dns-tcp", "port": 53 }, { "name": "x", "port": 9 }]);
    proxy.service(&key("web"), Some(&service(&json!({ "spec": { "ports": ports } }))));
    proxy.slice(&key("a"), Some(&slice(&json!({ "name": "dns", "port": 1053, "protocol": "UDP" }), &["10.244.1.2 n1"])));
    proxy.slice(&key("b"), Some(&slice(&json!({ "name": "dns-tcp", "port": 2053 }), &["10.244.1.3 n1"])));
    proxy.slice(&key("c"), Some(&slice(&json!({ "name": "x", "port": 9, "protocol": "SCTP" }), &["10.244.1.4 n1"])));
    proxy.update();
    let at = |protocol, port| {
        let way = proxy.way(&Door { address: Ipv4Addr::new(10, 96, 0, 5), protocol, port }).unwrap();
        way.all.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!((at(Protocol::Udp, 53), at(Protocol::Tcp, 53)), (vec!["10.244.1.2:1053".into()], vec!["10.244.1.3:2053".to_owned()]));
    assert_eq!(at(Protocol::Tcp, 9), Vec::<String>::new(), "another protocol's port is another port");
}

#[test]
fn a_door_that_another_service_has_is_inherited() {
    let mut proxy = Proxy::new(place());
    let shared = |ip: &str| service(&json!({ "spec": { "clusterIP": ip, "externalIPs": ["198.51.100.1"] } }));
    proxy.slice(&key("web-1"), Some(&slice(&json!({ "name": "http", "port": 1 }), &["10.244.1.2 n1"])));
    proxy.service(&key("web"), Some(&shared("10.96.0.5")));
    proxy.update();
    proxy.service(&key("a"), Some(&shared("10.96.0.6")));
    proxy.update();
    assert_eq!((behind(&proxy, "198.51.100.1:80").as_str(), behind(&proxy, "10.96.0.6:80").as_str()), ("2", ""), "who was first keeps it");
    proxy.service(&key("web"), None);
    proxy.update();
    assert_eq!(behind(&proxy, "198.51.100.1:80"), "");
    proxy.service(&key("a"), None);
    proxy.update();
    assert_eq!(behind(&proxy, "198.51.100.1:80"), "closed");
}

#[test]
fn flows_end_where_they_lead_nowhere() {
    let mut proxy = Proxy::new(place());
    let port = json!({ "name": "dns", "port": 53, "protocol": "UDP" });
    proxy.service(&key("web"), Some(&service(&json!({ "spec": { "ports": [port] } }))));
    proxy.slice(&key("s"), Some(&slice(&port, &["10.244.1.2 n1", "10.244.1.3 n1"])));
    let door = |last| Door { address: Ipv4Addr::new(10, 96, 0, last), protocol: Protocol::Udp, port: 53 };
    let at = |text: &str| text.parse::<SocketAddrV4>().unwrap();
    let first = proxy.whole();
    assert!(first.ends(&door(9), at("10.244.1.2:53")), "a Service that went while nobody looked");
    assert!(!first.ends(&door(9), at("10.96.0.9:53")), "the node itself answers");
    proxy.slice(&key("s"), Some(&slice(&port, &["10.244.1.3 n1"])));
    let update = proxy.update();
    let ends = [(5, "10.244.1.2:53", true), (5, "10.244.1.3:53", false), (5, "10.96.0.5:53", true), (9, "10.244.1.2:53", false)];
    for (last, endpoint, expected) in ends {
        assert_eq!(update.ends(&door(last), at(endpoint)), expected, "{last} {endpoint}");
    }
}

/// Elements by map and key, as a kernel would have them.
type Kernel = BTreeMap<(String, String), String>;

/// Carries out the commands for elements. What is deleted must be there, and what is added must not.
fn carry_out(kernel: &mut Kernel, text: &str) {
    if text.starts_with("table ip kontiki-services\ndelete table") {
        kernel.clear();
    }
    let mut rest = text;
    while let Some((at, add)) =
        ["add element ip ", "delete element ip "].iter().filter_map(|verb| Some((rest.find(verb)?, *verb == "add element ip "))).min()
    {
        let (head, after) = rest[at..].split_once(" { ").unwrap();
        let (elements, after) = after.split_once(" }\n").unwrap();
        let map = head.rsplit(' ').next().unwrap().to_owned();
        for element in elements.split(",\n  ") {
            let (name, value) = element.split_once(" : ").unwrap_or((element, ""));
            let name = (map.clone(), name.to_owned());
            let before = if add { kernel.insert(name, value.to_owned()) } else { kernel.remove(&name) };
            assert_eq!(before.is_none(), add, "{element} in {map}");
        }
        rest = after;
    }
}

#[test]
fn changes_add_up_to_the_whole() {
    let mut rng = Rng(5);
    let (mut proxy, mut kernel) = (Proxy::new(place()), Kernel::new());
    carry_out(&mut kernel, &proxy.whole().text);
    for step in 0..600 {
        let n = rng.below(4);
        let name = key(&format!("s{n}"));
        let either = (rng.below(2), rng.below(2));
        if rng.below(3) == 0 {
            let change = json!({ "spec": {
                "clusterIP": format!("10.96.0.{}", n + 1), "type": "LoadBalancer", "externalIPs": [format!("198.51.100.{}", rng.below(2))],
                "ports": [{ "name": "http", "port": 80 + rng.below(2), "nodePort": 30_000 + n }],
                "sessionAffinity": (["None", "ClientIP"][either.0]), "externalTrafficPolicy": (["Cluster", "Local"][either.1]),
                "loadBalancerSourceRanges": if rng.below(2) == 0 { json!([]) } else { json!(["10.0.0.0/8", "10.1.0.0/16"]) },
            }, "status": { "loadBalancer": { "ingress": [{ "ip": "192.0.2.1" }] } } });
            proxy.service(&name, (rng.below(4) > 0).then(|| service(&change)).as_ref());
        } else {
            let endpoints: Vec<String> = (2..8).filter(|_| rng.below(2) == 0).map(|i| format!("10.244.{}.{i} n{}", i % 2, i % 2)).collect();
            let mut slice = slice(&json!({ "name": "http", "port": 8080 }), &endpoints.iter().map(String::as_str).collect::<Vec<_>>());
            slice.metadata.labels = Some(BTreeMap::from([("kubernetes.io/service-name".to_owned(), format!("s{}", rng.below(4)))]));
            proxy.slice(&name, (rng.below(5) > 0).then_some(&slice));
        }
        if rng.below(2) == 0 {
            carry_out(&mut kernel, &proxy.update().text);
            let mut fresh = Kernel::new();
            carry_out(&mut fresh, &proxy.whole().text);
            assert_eq!(kernel, fresh, "step {step}");
        }
    }
    assert!(proxy.update().text.is_empty(), "nothing has changed since");
}

#[test]
fn services_cannot_take_cluster_ports_by_any_field() {
    let port = |port: u16| json!([{ "name": "http", "port": port }]);
    let external = |ip: &str, number: u16| json!({ "spec": { "externalIPs": [ip], "ports": port(number) } });
    let balanced = |ip: &str, number: u16| json!({ "spec": { "type": "LoadBalancer", "ports": port(number) }, "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } } });
    let node_port = json!({ "spec": { "type": "NodePort", "ports": [{ "name": "http", "port": 80, "nodePort": 31_000 }] } });
    let table = [
        (balanced("192.0.2.1", 2_380), "192.0.2.1:2380", Some("Raft traffic between servers")),
        (external("192.0.2.1", 2_379), "192.0.2.1:2379", Some("the store's client API")),
        (external("192.0.2.77", 2_380), "192.0.2.77:2380", Some("Raft traffic between servers")),
        (external("192.0.2.77", 10_250), "192.0.2.77:10250", Some("the node agent")),
        (external("192.0.2.77", 7_250), "192.0.2.77:7250", Some("a Kontiki server or agent")),
        (node_port, "192.0.2.1:31000", Some("a Kontiki server or agent")),
        (balanced("198.51.100.1", 6_443), "198.51.100.1:6443", None),
        (json!({ "spec": { "ports": port(2_380) } }), "10.96.0.5:2380", None),
    ];
    let reserved: BTreeSet<SocketAddrV4> = ["192.0.2.1:31000", "0.0.0.0:7250"].map(|text| text.parse().unwrap()).into();
    for (change, address, component) in table {
        let mut proxy = Proxy::new(Place { reserved: reserved.clone(), ..place() });
        proxy.slice(&key("web-1"), Some(&slice(&json!({ "name": "http", "port": 8080 }), &["10.244.1.2 n1"])));
        proxy.service(&key("web"), Some(&service(&change)));
        proxy.update();
        assert_eq!(behind(&proxy, address), if component.is_some() { "closed" } else { "2" }, "{address}");
        let refused: Vec<_> = proxy.refused().into_iter().map(|(service, _, component)| (service.key, component)).collect();
        assert_eq!(refused, Vec::from_iter(component.map(|component| (key("web"), component))), "{address}");
        proxy.service(&key("web"), Some(&service(&json!({}))));
        proxy.update();
        assert_eq!(proxy.refused(), []);
    }
    let mut proxy = Proxy::new(Place { reserved, ..place() });
    let checked = json!({ "spec": { "type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 31_000 } });
    proxy.service(&key("web"), Some(&service(&checked)));
    proxy.update();
    assert_eq!((proxy.checks().len(), proxy.refused().len()), (0, 1));
}

#[test]
fn slice_relabelled_as_headless_is_no_longer_routed() {
    let mut proxy = Proxy::new(place());
    let mut endpoints = slice(&json!({ "name": "http", "port": 8080 }), &["10.244.1.2 n1"]);
    proxy.service(&key("web"), Some(&service(&json!({}))));
    proxy.slice(&key("web-1"), Some(&endpoints));
    proxy.update();
    assert_eq!(behind(&proxy, "10.96.0.5:80"), "2");
    endpoints.metadata.labels.get_or_insert_default().insert("service.kubernetes.io/headless".into(), String::new());
    proxy.slice(&key("web-1"), Some(&endpoints));
    proxy.update();
    assert_eq!(behind(&proxy, "10.96.0.5:80"), "");
}
