//! Tests of the service proxy (kube-proxy): endpoint selection for each Service address, stale
//! conntrack entries, and incremental nftables updates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;
use kontiki_control::proxy::{NodeNetwork, Protocol, Proxy, ServiceAddr, syntax};
use serde_json::{Value, json};

use crate::common::{Rng, merge};

fn node_config() -> NodeNetwork {
    NodeNetwork {
        node: "n1".into(),
        zone: Some("z1".into()),
        addresses: vec![IpAddr::from([192, 0, 2, 1])],
        node_port_addresses: vec![IpAddr::from([192, 0, 2, 1])],
        pod_cidr: "10.244.1.0/24".parse().unwrap(),
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        reserved: BTreeSet::from(["192.0.2.1:10250".parse().unwrap()]),
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

/// Returns a Service with the cluster IP 10.96.0.5, with `overrides` merged in.
fn service(overrides: &Value) -> Service {
    let mut object = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "web", "namespace": "default" },
        "spec": { "clusterIP": "10.96.0.5", "ports": [{ "name": "http", "port": 80 }] },
    });
    merge(&mut object, overrides);
    serde_json::from_value(object).unwrap()
}

/// Builds an EndpointSlice of the Service `web` from descriptions such as
/// `10.244.1.2 n1 leaving zone=z1`, where `leaving` means terminating.
fn slice(port: &Value, endpoints: &[&str]) -> EndpointSlice {
    let endpoint = |text: &&str| {
        let tokens: Vec<&str> = text.split(' ').collect();
        let has_flag = |flag: &str| tokens.contains(&flag);
        let value = |name: &str| tokens.iter().find_map(|w| w.strip_prefix(name));
        let hints = json!({
            "forZones": value("zone=").map(|z| [json!({ "name": z })]),
            "forNodes": value("node=").map(|n| [json!({ "name": n })]),
        });
        json!({
            "addresses": [tokens[0]],
            "nodeName": tokens[1],
            "hints": hints,
            "conditions": {
                "ready": !has_flag("leaving") && !has_flag("unready"),
                "serving": !has_flag("unready"),
                "terminating": has_flag("leaving"),
            },
        })
    };
    let labels = json!({ "kubernetes.io/service-name": "web" });
    let object = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "ports": [port],
        "metadata": { "name": "web-1", "namespace": "default", "labels": labels },
        "endpoints": endpoints.iter().map(endpoint).collect::<Vec<_>>(),
    });
    serde_json::from_value(object).unwrap()
}

/// Describes the endpoints of a Service address by their last octets. In `2 3 | 2`, the first list
/// has all endpoints and the second those that external clients get.
fn endpoints_of(proxy: &Proxy, service_addr: &str) -> String {
    let (address, port) = service_addr.split_once(':').unwrap();
    let service_addr = ServiceAddr {
        address: address.parse().unwrap(),
        protocol: Protocol::Tcp,
        port: port.parse().unwrap(),
    };
    let Some(backends) = proxy.backends(&service_addr) else {
        return "closed".into();
    };
    let list = |list: &[SocketAddr]| {
        list.iter()
            .map(|e| e.ip().to_string().rsplit('.').take(1).collect::<String>())
            .collect::<Vec<_>>()
            .join(" ")
    };
    backends.local.as_ref().map_or_else(
        || list(&backends.cluster),
        |near| format!("{} | {}", list(&backends.cluster), list(near)),
    )
}

/// A test case: its name, the Service overrides, the endpoints, and the expected endpoints of each
/// address.
type Case<'a> = (&'a str, Value, &'a [&'a str], &'a [(&'a str, &'a str)]);

#[test]
#[allow(clippy::too_many_lines, reason = "a table of test cases")]
fn proxy_selects_endpoints_by_traffic_policy_and_hints() {
    let http = json!({ "name": "http", "port": 8080 });
    let cluster_ip = "10.96.0.5:80";
    let node_port = "192.0.2.1:30080";
    let external_ip = "198.51.100.1:80";
    let node_port_service = |extra: Value| {
        let mut overrides = json!({
            "spec": {
                "type": "NodePort",
                "ports": [{ "name": "http", "port": 80, "nodePort": 30080 }],
                "externalIPs": ["198.51.100.1"],
            },
        });
        merge(&mut overrides, &extra);
        overrides
    };
    let load_balancer = |ip: &str, mode: &str| {
        json!({
            "spec": { "type": "LoadBalancer" },
            "status": { "loadBalancer": { "ingress": [{ "ip": ip, "ipMode": mode }] } },
        })
    };
    let two_endpoints: &[&str] = &["10.244.1.2 n1", "10.244.2.3 n2"];
    let cases: &[Case<'_>] = &[
        (
            "plain",
            json!({}),
            two_endpoints,
            &[(cluster_ip, "2 3"), (node_port, "closed")],
        ),
        ("no endpoint", json!({}), &[], &[(cluster_ip, "")]),
        (
            "unready",
            json!({}),
            &["10.244.1.2 n1 unready", "10.244.2.3 n2"],
            &[(cluster_ip, "3")],
        ),
        (
            "only terminating endpoints are serving",
            json!({}),
            &["10.244.1.2 n1 leaving", "10.244.2.3 n2 unready"],
            &[(cluster_ip, "2")],
        ),
        (
            "some endpoints are terminating",
            json!({}),
            &["10.244.1.2 n1 leaving", "10.244.2.3 n2"],
            &[(cluster_ip, "3")],
        ),
        (
            "loopback endpoint",
            json!({}),
            &["127.0.0.1 n1", "10.244.2.3 n2"],
            &[(cluster_ip, "3")],
        ),
        (
            "headless",
            json!({ "spec": { "clusterIP": "None" } }),
            two_endpoints,
            &[(cluster_ip, "closed")],
        ),
        (
            "handled by another proxy",
            json!({
                "metadata": { "labels": { "service.kubernetes.io/service-proxy-name": "x" } },
            }),
            two_endpoints,
            &[(cluster_ip, "closed")],
        ),
        (
            "internalTrafficPolicy Local",
            json!({ "spec": { "internalTrafficPolicy": "Local" } }),
            two_endpoints,
            &[(cluster_ip, "2")],
        ),
        (
            "internalTrafficPolicy Local without local endpoints",
            json!({ "spec": { "internalTrafficPolicy": "Local" } }),
            &["10.244.2.3 n2"],
            &[(cluster_ip, "")],
        ),
        (
            "NodePort and external IP",
            node_port_service(json!({})),
            two_endpoints,
            &[
                (cluster_ip, "2 3"),
                (node_port, "2 3"),
                (external_ip, "2 3"),
            ],
        ),
        (
            "externalTrafficPolicy Local",
            node_port_service(json!({ "spec": { "externalTrafficPolicy": "Local" } })),
            two_endpoints,
            &[
                (cluster_ip, "2 3"),
                (node_port, "2 3 | 2"),
                (external_ip, "2 3 | 2"),
            ],
        ),
        (
            "load balancer with ipMode VIP",
            load_balancer("198.51.100.1", "VIP"),
            two_endpoints,
            &[(external_ip, "2 3")],
        ),
        (
            "load balancer with ipMode Proxy",
            load_balancer("198.51.100.1", "Proxy"),
            two_endpoints,
            &[(external_ip, "closed")],
        ),
        (
            "this node is the load balancer",
            load_balancer("192.0.2.1", "Proxy"),
            two_endpoints,
            &[("192.0.2.1:80", "2 3")],
        ),
        (
            "reserved node agent port",
            json!({
                "spec": {
                    "externalIPs": ["192.0.2.1", "127.0.0.1", "10.96.0.1"],
                    "ports": [{ "name": "http", "port": 10250 }],
                },
            }),
            two_endpoints,
            &[
                ("192.0.2.1:10250", "closed"),
                ("127.0.0.1:10250", "closed"),
                ("10.96.0.1:10250", "closed"),
                ("10.96.0.5:10250", "2 3"),
            ],
        ),
        (
            "zone hints",
            json!({}),
            &["10.244.1.2 n1 zone=z2", "10.244.2.3 n2 zone=z1"],
            &[(cluster_ip, "3")],
        ),
        (
            "node hints",
            json!({}),
            &[
                "10.244.1.2 n1 zone=z1 node=n1",
                "10.244.2.3 n2 zone=z1 node=n2",
            ],
            &[(cluster_ip, "2")],
        ),
        (
            "an endpoint without hints",
            json!({}),
            &["10.244.1.2 n1", "10.244.2.3 n2 zone=z1"],
            &[(cluster_ip, "2 3")],
        ),
        (
            "no hint for this zone",
            json!({}),
            &["10.244.1.2 n1 zone=z2", "10.244.2.3 n2 zone=z3"],
            &[(cluster_ip, "2 3")],
        ),
    ];
    for (name, overrides, endpoints, expected) in cases {
        let mut proxy = Proxy::new(node_config());
        proxy.update_slice(&key("web-1"), Some(&slice(&http, endpoints)));
        proxy.update_service(&key("web"), Some(&service(overrides)));
        proxy.sync_incremental();
        for (service_addr, expected) in *expected {
            assert_eq!(
                endpoints_of(&proxy, service_addr),
                *expected,
                "{name}: {service_addr}"
            );
        }
    }
}

#[test]
fn target_ports_are_matched_by_name_and_protocol() {
    let mut proxy = Proxy::new(node_config());
    let ports = json!([
        { "name": "dns", "port": 53, "protocol": "UDP" },
        { "name": "dns-tcp", "port": 53 },
        { "name": "x", "port": 9 },
    ]);
    proxy.update_service(
        &key("web"),
        Some(&service(&json!({ "spec": { "ports": ports } }))),
    );
    proxy.update_slice(
        &key("a"),
        Some(&slice(
            &json!({ "name": "dns", "port": 1053, "protocol": "UDP" }),
            &["10.244.1.2 n1"],
        )),
    );
    proxy.update_slice(
        &key("b"),
        Some(&slice(
            &json!({ "name": "dns-tcp", "port": 2053 }),
            &["10.244.1.3 n1"],
        )),
    );
    proxy.update_slice(
        &key("c"),
        Some(&slice(
            &json!({ "name": "x", "port": 9, "protocol": "SCTP" }),
            &["10.244.1.4 n1"],
        )),
    );
    proxy.sync_incremental();
    let endpoints_at = |protocol, port| {
        let backends = proxy
            .backends(&ServiceAddr {
                address: IpAddr::from([10, 96, 0, 5]),
                protocol,
                port,
            })
            .unwrap();
        backends
            .cluster
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        (
            endpoints_at(Protocol::Udp, 53),
            endpoints_at(Protocol::Tcp, 53)
        ),
        (
            vec!["10.244.1.2:1053".into()],
            vec!["10.244.1.3:2053".to_owned()]
        )
    );
    assert_eq!(
        endpoints_at(Protocol::Tcp, 9),
        Vec::<String>::new(),
        "a port with another protocol must not match"
    );
}

#[test]
fn contested_address_passes_to_next_service() {
    let mut proxy = Proxy::new(node_config());
    let with_external_ip = |ip: &str| {
        service(&json!({ "spec": { "clusterIP": ip, "externalIPs": ["198.51.100.1"] } }))
    };
    proxy.update_slice(
        &key("web-1"),
        Some(&slice(
            &json!({ "name": "http", "port": 1 }),
            &["10.244.1.2 n1"],
        )),
    );
    proxy.update_service(&key("web"), Some(&with_external_ip("10.96.0.5")));
    proxy.sync_incremental();
    proxy.update_service(&key("a"), Some(&with_external_ip("10.96.0.6")));
    proxy.sync_incremental();
    assert_eq!(
        (
            endpoints_of(&proxy, "198.51.100.1:80").as_str(),
            endpoints_of(&proxy, "10.96.0.6:80").as_str()
        ),
        ("2", ""),
        "the first Service keeps the address"
    );
    proxy.update_service(&key("web"), None);
    proxy.sync_incremental();
    assert_eq!(endpoints_of(&proxy, "198.51.100.1:80"), "");
    proxy.update_service(&key("a"), None);
    proxy.sync_incremental();
    assert_eq!(endpoints_of(&proxy, "198.51.100.1:80"), "closed");
}

#[test]
fn conntrack_entries_of_removed_endpoints_are_stale() {
    let mut proxy = Proxy::new(node_config());
    let port = json!({ "name": "dns", "port": 53, "protocol": "UDP" });
    proxy.update_service(
        &key("web"),
        Some(&service(&json!({ "spec": { "ports": [port] } }))),
    );
    proxy.update_slice(
        &key("s"),
        Some(&slice(&port, &["10.244.1.2 n1", "10.244.1.3 n1"])),
    );
    let service_addr = |last_octet| ServiceAddr {
        address: IpAddr::from([10, 96, 0, last_octet]),
        protocol: Protocol::Udp,
        port: 53,
    };
    let socket_addr = |text: &str| text.parse::<SocketAddr>().unwrap();
    let full_sync = proxy.sync_full();
    assert!(
        full_sync.is_stale_flow(&service_addr(9), socket_addr("10.244.1.2:53")),
        "the Service was deleted while the proxy was not running"
    );
    assert!(
        !full_sync.is_stale_flow(&service_addr(9), socket_addr("10.96.0.9:53")),
        "an entry without DNAT belongs to a listener on the node itself"
    );
    proxy.update_slice(&key("s"), Some(&slice(&port, &["10.244.1.3 n1"])));
    let update = proxy.sync_incremental();
    let cases = [
        (5, "10.244.1.2:53", true),
        (5, "10.244.1.3:53", false),
        (5, "10.96.0.5:53", true),
        (9, "10.244.1.2:53", false),
    ];
    for (last_octet, endpoint, expected) in cases {
        assert_eq!(
            update.is_stale_flow(&service_addr(last_octet), socket_addr(endpoint)),
            expected,
            "{last_octet} {endpoint}"
        );
    }
}

/// The nftables elements that the kernel would hold, by map name and key.
type NftElements = BTreeMap<(String, String), String>;

/// Applies the element commands of an nftables script. Asserts that deleted elements exist and that
/// added ones do not.
fn apply_nft_script(kernel: &mut NftElements, update: &str) {
    let is_copy = |commands: &str| commands.starts_with("table ip kontiki-services-next");
    let text = String::from_iter(update.split(syntax::COMMIT).filter(|it| !is_copy(it)));
    if text.starts_with("table ip kontiki-services\ndelete table") {
        kernel.clear();
    }
    let mut rest = text.as_str();
    while let Some((offset, add)) = ["add element ip ", "delete element ip "]
        .iter()
        .filter_map(|verb| Some((rest.find(verb)?, *verb == "add element ip ")))
        .min()
    {
        let (head, after) = rest[offset..].split_once(" { ").unwrap();
        let (elements, after) = after.split_once(" }\n").unwrap();
        let map = head.rsplit(' ').next().unwrap().to_owned();
        for element in elements.split(",\n  ") {
            let (name, value) = element.split_once(" : ").unwrap_or((element, ""));
            let name = (map.clone(), name.to_owned());
            let before = if add {
                kernel.insert(name, value.to_owned())
            } else {
                kernel.remove(&name)
            };
            assert_eq!(before.is_none(), add, "{element} in {map}");
        }
        rest = after;
    }
}

#[test]
fn incremental_updates_equal_full_sync() {
    let mut rng = Rng::new(5);
    let mut proxy = Proxy::new(node_config());
    let mut kernel = NftElements::new();
    apply_nft_script(&mut kernel, &proxy.sync_full().text);
    for step in 0..600 {
        let n = rng.below(4);
        let name = key(&format!("s{n}"));
        let choices = (rng.below(2), rng.below(2));
        if rng.below(3) == 0 {
            let overrides = json!({
                "spec": {
                    "clusterIP": format!("10.96.0.{}", n + 1),
                    "type": "LoadBalancer",
                    "externalIPs": [format!("198.51.100.{}", rng.below(2))],
                    "ports": [{
                        "name": "http",
                        "port": 80 + rng.below(2),
                        "nodePort": 30_000 + n,
                    }],
                    "sessionAffinity": (["None", "ClientIP"][choices.0]),
                    "externalTrafficPolicy": (["Cluster", "Local"][choices.1]),
                    "loadBalancerSourceRanges": if rng.below(2) == 0 {
                        json!([])
                    } else {
                        json!(["10.0.0.0/8", "10.1.0.0/16"])
                    },
                },
                "status": { "loadBalancer": { "ingress": [{ "ip": "192.0.2.1" }] } },
            });
            proxy.update_service(
                &name,
                (rng.below(4) > 0).then(|| service(&overrides)).as_ref(),
            );
        } else {
            let endpoints: Vec<String> = (2..8)
                .filter(|_| rng.below(2) == 0)
                .map(|i| format!("10.244.{}.{i} n{}", i % 2, i % 2))
                .collect();
            let mut slice = slice(
                &json!({ "name": "http", "port": 8080 }),
                &endpoints.iter().map(String::as_str).collect::<Vec<_>>(),
            );
            slice.metadata.labels = Some(BTreeMap::from([(
                "kubernetes.io/service-name".to_owned(),
                format!("s{}", rng.below(4)),
            )]));
            proxy.update_slice(&name, (rng.below(5) > 0).then_some(&slice));
        }
        if rng.below(2) == 0 {
            apply_nft_script(&mut kernel, &proxy.sync_incremental().text);
            let mut from_full_sync = NftElements::new();
            apply_nft_script(&mut from_full_sync, &proxy.sync_full().text);
            assert_eq!(kernel, from_full_sync, "step {step}");
        }
    }
    assert!(
        proxy.sync_incremental().text.is_empty(),
        "an update without changes must be empty"
    );
}

#[test]
fn services_cannot_take_cluster_ports_by_any_field() {
    let port = |port: u16| json!([{ "name": "http", "port": port }]);
    let external =
        |ip: &str, number: u16| json!({ "spec": { "externalIPs": [ip], "ports": port(number) } });
    let load_balancer = |ip: &str, number: u16| {
        json!({
            "spec": { "type": "LoadBalancer", "ports": port(number) },
            "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } },
        })
    };
    let node_port = json!({
        "spec": {
            "type": "NodePort",
            "ports": [{ "name": "http", "port": 80, "nodePort": 31_000 }],
        },
    });
    let cases = [
        (
            load_balancer("192.0.2.1", 2_380),
            "192.0.2.1:2380",
            Some("Raft traffic between servers"),
        ),
        (
            external("192.0.2.1", 2_379),
            "192.0.2.1:2379",
            Some("the store's client API"),
        ),
        (
            external("192.0.2.77", 2_380),
            "192.0.2.77:2380",
            Some("Raft traffic between servers"),
        ),
        (
            external("192.0.2.77", 10_250),
            "192.0.2.77:10250",
            Some("the node agent"),
        ),
        (
            external("192.0.2.77", 7_250),
            "192.0.2.77:7250",
            Some("a Kontiki server or agent"),
        ),
        (
            node_port,
            "192.0.2.1:31000",
            Some("a Kontiki server or agent"),
        ),
        (
            load_balancer("198.51.100.1", 6_443),
            "198.51.100.1:6443",
            None,
        ),
        (
            json!({ "spec": { "ports": port(2_380) } }),
            "10.96.0.5:2380",
            None,
        ),
    ];
    let reserved: BTreeSet<SocketAddr> = ["192.0.2.1:31000", "0.0.0.0:7250"]
        .map(|text| text.parse().unwrap())
        .into();
    for (overrides, address, component) in cases {
        let mut proxy = Proxy::new(NodeNetwork {
            reserved: reserved.clone(),
            ..node_config()
        });
        proxy.update_slice(
            &key("web-1"),
            Some(&slice(
                &json!({ "name": "http", "port": 8080 }),
                &["10.244.1.2 n1"],
            )),
        );
        proxy.update_service(&key("web"), Some(&service(&overrides)));
        proxy.sync_incremental();
        assert_eq!(
            endpoints_of(&proxy, address),
            if component.is_some() { "closed" } else { "2" },
            "{address}"
        );
        let refused: Vec<_> = proxy
            .refused()
            .into_iter()
            .map(|(service, _, component)| (service.key, component))
            .collect();
        assert_eq!(
            refused,
            Vec::from_iter(component.map(|component| (key("web"), component))),
            "{address}"
        );
        proxy.update_service(&key("web"), Some(&service(&json!({}))));
        proxy.sync_incremental();
        assert_eq!(proxy.refused(), []);
    }
    let mut proxy = Proxy::new(NodeNetwork {
        reserved,
        ..node_config()
    });
    let with_health_check = json!({
        "spec": {
            "type": "LoadBalancer",
            "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 31_000,
        },
    });
    proxy.update_service(&key("web"), Some(&service(&with_health_check)));
    proxy.sync_incremental();
    assert_eq!((proxy.health_checks().len(), proxy.refused().len()), (0, 1));
}

#[test]
fn slice_relabelled_as_headless_is_no_longer_routed() {
    let mut proxy = Proxy::new(node_config());
    let mut endpoints = slice(&json!({ "name": "http", "port": 8080 }), &["10.244.1.2 n1"]);
    proxy.update_service(&key("web"), Some(&service(&json!({}))));
    proxy.update_slice(&key("web-1"), Some(&endpoints));
    proxy.sync_incremental();
    assert_eq!(endpoints_of(&proxy, "10.96.0.5:80"), "2");
    endpoints
        .metadata
        .labels
        .get_or_insert_default()
        .insert("service.kubernetes.io/headless".into(), String::new());
    proxy.update_slice(&key("web-1"), Some(&endpoints));
    proxy.sync_incremental();
    assert_eq!(endpoints_of(&proxy, "10.96.0.5:80"), "");
}

#[test]
fn udp_flows_stay_with_a_terminating_endpoint_while_it_serves() {
    let mut proxy = Proxy::new(node_config());
    let port = json!({ "name": "voice", "port": 5060, "protocol": "UDP" });
    proxy.update_service(
        &key("web"),
        Some(&service(&json!({ "spec": { "ports": [port] } }))),
    );
    let addr = ServiceAddr {
        address: IpAddr::from([10, 96, 0, 5]),
        protocol: Protocol::Udp,
        port: 5060,
    };
    for (endpoint, is_stale) in [
        ("10.244.1.2 n1", false),
        ("10.244.1.2 n1 leaving", false),
        ("10.244.1.2 n1 leaving unready", true),
    ] {
        proxy.update_slice(&key("s"), Some(&slice(&port, &[endpoint, "10.244.1.3 n1"])));
        for update in [proxy.sync_incremental(), proxy.sync_full()] {
            let target = "10.244.1.2:5060".parse().unwrap();
            assert_eq!(update.is_stale_flow(&addr, target), is_stale, "{endpoint}");
        }
    }
}

#[test]
fn endpoint_without_a_serving_condition_is_serving() {
    let mut proxy = Proxy::new(node_config());
    let mut slice = slice(
        &json!({ "name": "http", "port": 1 }),
        &["10.244.1.2 n1 leaving"],
    );
    let endpoint = &mut slice.endpoints.as_mut().unwrap()[0];
    endpoint.conditions.as_mut().unwrap().serving = None;
    proxy.update_service(&key("web"), Some(&service(&json!({}))));
    proxy.update_slice(&key("s"), Some(&slice));
    proxy.sync_incremental();
    assert_eq!(endpoints_of(&proxy, "10.96.0.5:80"), "2");
}

/// Older versions of Kubernetes accepted these spellings, so a migrated cluster can have them.
#[test]
fn legacy_spellings_of_addresses_are_routed() {
    let mut proxy = Proxy::new(node_config());
    let web = service(&json!({ "spec": { "externalIPs": ["198.051.100.010"] } }));
    let port = json!({ "name": "http", "port": 8080 });
    let endpoints = slice(&port, &["10.244.001.020 n1", "::ffff:10.244.2.3 n2"]);
    proxy.update_service(&key("web"), Some(&web));
    proxy.update_slice(&key("web-1"), Some(&endpoints));
    proxy.sync_full();
    assert_eq!(endpoints_of(&proxy, "198.51.100.10:80"), "20 3");
}

#[test]
fn legacy_spellings_of_special_addresses_are_not_routed() {
    let rules = |endpoints: &[&str]| {
        let mut proxy = Proxy::new(node_config());
        let port = json!({ "name": "http", "port": 8080 });
        proxy.update_service(&key("web"), Some(&service(&json!({}))));
        proxy.update_slice(&key("web-1"), Some(&slice(&port, endpoints)));
        proxy.sync_full().text
    };
    let special = [
        "::ffff:127.0.0.1 n1",
        "::ffff:169.254.0.7 n1",
        "127.000.0.2 n1",
    ];
    assert_eq!(rules(&special), rules(&[]));
    assert_ne!(rules(&["::ffff:10.244.1.2 n1"]), rules(&[]));
}

#[test]
fn health_check_counts_only_endpoints_with_a_port() {
    let mut proxy = Proxy::new(node_config());
    let spec = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 31_000,
    });
    proxy.update_service(&key("web"), Some(&service(&json!({ "spec": spec }))));
    for (number, expected) in [(Some(8080), 1), (None, 0)] {
        let port = json!({ "name": "http", "port": number });
        proxy.update_slice(&key("web-1"), Some(&slice(&port, &["10.244.1.2 n1"])));
        assert_eq!(proxy.health_checks()[&31_000].local_endpoints, expected);
    }
}

/// Returns all nftables rules for a Service with one endpoint on another node.
fn rules_for(overrides: &Value) -> String {
    let mut proxy = Proxy::new(node_config());
    let port = json!({ "name": "http", "port": 8080 });
    proxy.update_service(&key("web"), Some(&service(overrides)));
    proxy.update_slice(&key("web-1"), Some(&slice(&port, &["10.244.32.2 n2"])));
    proxy.sync_full().text
}

#[test]
fn built_in_load_balancer_enforces_the_source_ranges_annotation() {
    const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
    let ranges = ["10.1.0.0/16", "10.2.0.0/16", "10.3.0.0/16"];
    for (mode, annotation, field, expected) in [
        ("Proxy", "10.1.0.0/16, 10.2.0.0/16", None, &ranges[..2]),
        ("Proxy", ranges[0], Some([ranges[2]]), &ranges[2..]),
        ("Proxy", " ", None, &[]),
        ("VIP", ranges[0], None, &[]),
    ] {
        let rules = rules_for(&json!({
            "metadata": { "annotations": { ANNOTATION: annotation } },
            "spec": { "type": "LoadBalancer", "loadBalancerSourceRanges": field },
            "status": { "loadBalancer": { "ingress": [{ "ip": "192.0.2.1", "ipMode": mode }] } },
        }));
        let allowed = ranges.into_iter().filter(|range| rules.contains(range));
        assert_eq!(Vec::from_iter(allowed), expected);
        assert_eq!(rules.contains("goto fence"), !expected.is_empty());
    }
}

#[test]
fn affinity_rules_do_not_use_the_packet_mark() {
    let rules = rules_for(&json!({ "spec": { "sessionAffinity": "ClientIP" } }));
    assert!(
        rules.contains("update @") && !rules.contains("meta mark"),
        "{rules}"
    );
}

#[test]
fn only_cluster_policy_masquerades_every_client_of_a_node_port() {
    for policy in ["Cluster", "Local"] {
        let port = json!({ "name": "http", "port": 80, "nodePort": 30080 });
        let spec = json!({ "externalTrafficPolicy": policy, "ports": [port] });
        let rules = rules_for(&json!({ "spec": spec }));
        let marks_all = |rule: &str| rule.trim().starts_with("ct mark set");
        assert_eq!(rules.lines().any(marks_all), policy == "Cluster", "{rules}");
    }
}

#[test]
fn loopback_filter_exempts_redirected_connections() {
    let rules = rules_for(&json!({}));
    let filter = rules.lines().find(|rule| rule.contains("127.0.0.0/8"));
    assert!(filter.unwrap().contains("dnat == 0"), "{rules}");
}

#[test]
fn load_balancer_keeps_its_port_while_its_own_host_network_pod_restarts() {
    let addr = ServiceAddr {
        address: IpAddr::from([192, 0, 2, 1]),
        protocol: Protocol::Tcp,
        port: 80,
    };
    let ingress = json!([{ "ip": "192.0.2.1", "ipMode": "Proxy" }]);
    let service = service(&json!({
        "spec": { "type": "LoadBalancer" },
        "status": { "loadBalancer": { "ingress": ingress } },
    }));
    let mut proxy = Proxy::new(node_config());
    proxy.update_service(&key("web"), Some(&service));
    let mut is_served = |listeners: &[ServiceAddr], endpoints: &[&str]| {
        proxy.update_host_listeners(&listeners.iter().copied().collect());
        let slice = slice(&json!({ "name": "http", "port": 80 }), endpoints);
        proxy.update_slice(&key("web-1"), Some(&slice));
        proxy.sync_incremental();
        proxy.refused().is_empty()
    };
    let remote = "192.0.2.2 n2";
    assert!(is_served(&[addr], &["192.0.2.1 n1", remote]));
    assert!(is_served(&[addr], &["192.0.2.1 n1 unready", remote]));
    assert!(is_served(&[addr], &[remote]));
    assert!(is_served(&[], &[remote]));
    assert!(!is_served(&[addr], &[remote]), "this is another process");
}
