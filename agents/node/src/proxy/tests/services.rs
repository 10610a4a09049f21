//! Tests of the Service rules with real connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::ApiConfig;
use kontiki_client::api::Client;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::{NodeNetwork, Proxy, assignment};
use kontiki_proto::env::SystemEnv;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::net::{Netns, TestNetwork, responses, wait_for_responses};
use crate::api::feed_cache::FeedCache;
use crate::api::feed_client::FeedClient;
use crate::config::{NetworkConfig, NodeConfig, NodePolicy, NodePortSelector};
use crate::host::conntrack;
use crate::proxy::serve;
use crate::runtime::hollow::{HollowOptions, HollowRuntime};
use crate::testing::FakeServer;

pub(super) fn node_network() -> NodeNetwork {
    NodeNetwork {
        node: "n1".into(),
        zone: None,
        addresses: vec![Ipv4Addr::new(10, 240, 0, 11).into()],
        node_port_addresses: vec![Ipv4Addr::new(10, 240, 0, 11).into()],
        pod_cidr: "10.244.1.0/24".parse().unwrap(),
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        reserved: BTreeSet::new(),
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

pub(super) fn set_service(proxy: &mut Proxy, name: &str, spec: Value) {
    let object = json!({ "metadata": { "name": name, "namespace": "default" }, "spec": spec });
    proxy.update_service(&key(name), Some(&serde_json::from_value(object).unwrap()));
}

fn endpoint_slice(service: &str, port: &Value, pods: &[&str]) -> Value {
    let endpoints: Vec<Value> = pods
        .iter()
        .map(|ip| json!({ "addresses": [ip], "nodeName": "n1", "conditions": { "ready": true } }))
        .collect();
    json!({
        "metadata": {
            "name": service,
            "namespace": "default",
            "labels": { "kubernetes.io/service-name": service },
        },
        "addressType": "IPv4",
        "ports": [port],
        "endpoints": endpoints,
    })
}

pub(super) fn set_endpoints(proxy: &mut Proxy, service: &str, port: Value, pods: &[&str]) {
    proxy.update_slice(
        &key(service),
        Some(&serde_json::from_value(endpoint_slice(service, &port, pods)).unwrap()),
    );
}

#[test]
fn services_are_reachable_from_pods_node_and_outside() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut proxy = Proxy::new(node_network());
    let port = json!({ "port": 8080 });
    let ports = json!([{ "port": 80, "nodePort": 30080 }]);
    set_service(
        &mut proxy,
        "web",
        json!({ "clusterIP": "10.96.0.5", "type": "NodePort", "ports": ports }),
    );
    let local_ports = json!([{ "port": 80, "nodePort": 30081 }]);
    set_service(
        &mut proxy,
        "near",
        json!({
            "clusterIP": "10.96.0.6",
            "type": "NodePort",
            "ports": local_ports,
            "externalTrafficPolicy": "Local",
        }),
    );
    set_service(
        &mut proxy,
        "sticky",
        json!({
            "clusterIP": "10.96.0.7",
            "ports": [{ "port": 80 }],
            "sessionAffinity": "ClientIP",
        }),
    );
    set_service(
        &mut proxy,
        "empty",
        json!({ "clusterIP": "10.96.0.8", "ports": [{ "port": 80 }] }),
    );
    set_service(
        &mut proxy,
        "names",
        json!({ "clusterIP": "10.96.0.10", "ports": [{ "port": 53 }] }),
    );
    for name in ["web", "near", "sticky"] {
        set_endpoints(
            &mut proxy,
            name,
            port.clone(),
            &["10.244.1.2", "10.244.1.3"],
        );
    }
    net.apply(proxy.sync_full());
    let [one, two] = &net.pods;

    assert_eq!(
        one.probe("10.96.0.5:80", 40),
        responses(["one 10.244.1.1", "two 10.244.1.2"]),
        "the source IP is preserved, except for hairpin traffic"
    );
    assert_eq!(net.node.probe("10.96.0.5:80", 40).len(), 2);
    assert_eq!(
        net.outside.probe("10.240.0.11:30080", 40),
        responses(["one 10.244.1.1", "two 10.244.1.1"])
    );
    assert_eq!(
        net.outside.probe("10.240.0.11:30081", 40),
        responses(["one 10.240.0.1", "two 10.240.0.1"]),
        "the source is kept"
    );
    assert_eq!(
        (
            one.probe("10.96.0.7:80", 40).len(),
            two.probe("10.96.0.7:80", 40).len()
        ),
        (1, 1),
        "the same endpoint every time"
    );

    net.node.serve("names", 53);
    assert_eq!(
        one.probe("10.96.0.10:53", 1),
        responses(["names 10.244.1.2"]),
        "traffic to an address of the node itself is not proxied"
    );
    let clock = SystemEnv::new();
    for netns in [one, &net.node] {
        assert_eq!(
            netns.probe("10.96.0.8:80", 2),
            responses(["ConnectionRefused"]),
            "no endpoint"
        );
        assert_eq!(
            netns.probe("10.96.0.99:80", 2),
            responses(["ConnectionRefused"]),
            "no Service"
        );
    }
    assert!(
        clock.now_mono().0 < Duration::from_secs(1),
        "refused at once: {:?}",
        clock.now_mono().0
    );

    for name in ["web", "near", "sticky"] {
        set_endpoints(&mut proxy, name, port.clone(), &["10.244.1.3"]);
    }
    net.apply(proxy.sync_incremental());
    for address in ["10.96.0.5:80", "10.96.0.7:80", "10.240.0.11:30081"] {
        assert_eq!(
            one.probe(address, 20),
            responses(["two 10.244.1.2"]),
            "{address}: one endpoint is gone"
        );
    }
    set_endpoints(&mut proxy, "web", port, &[]);
    net.apply(proxy.sync_incremental());
    assert_eq!(
        net.outside.probe("10.240.0.11:30080", 2),
        responses(["ConnectionRefused"])
    );
    assert_eq!(
        one.probe("10.96.0.5:80", 2),
        responses(["ConnectionRefused"])
    );
}

#[test]
fn load_balancer_source_ranges_are_enforced() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut proxy = Proxy::new(node_network());
    for (name, ip, ranges) in [
        (
            "a",
            "10.96.0.5",
            json!(["192.0.2.0/24", "10.240.0.0/16", "10.240.0.0/24"]),
        ),
        ("b", "10.96.0.6", json!(["192.0.2.0/24"])),
    ] {
        let port = if name == "a" { 80 } else { 81 };
        let object = json!({
            "metadata": { "name": name, "namespace": "default" },
            "spec": {
                "type": "LoadBalancer",
                "clusterIP": ip,
                "ports": [{ "port": port }],
                "loadBalancerSourceRanges": ranges,
            },
            "status": { "loadBalancer": { "ingress": [{ "ip": "10.240.0.11" }] } },
        });
        proxy.update_service(&key(name), Some(&serde_json::from_value(object).unwrap()));
        set_endpoints(&mut proxy, name, json!({ "port": 8080 }), &["10.244.1.2"]);
    }
    net.apply(proxy.sync_full());
    assert_eq!(
        net.outside.probe("10.240.0.11:80", 2),
        responses(["one 10.244.1.1"])
    );
    assert_eq!(
        net.outside.probe("10.240.0.11:81", 1),
        responses(["TimedOut"])
    );
    assert_eq!(
        net.node.probe("10.240.0.11:81", 1),
        responses(["one 10.244.1.1"]),
        "the node itself is always allowed"
    );
}

#[test]
fn pods_cannot_reach_loopback_listeners_of_the_node() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let [one, _] = &net.pods;
    // Enable `route_localnet`, which `hostPort`s on the loopback address need, and set up a pod
    // that takes advantage of it.
    assert!(
        net.node
            .sh("echo 1 > /proc/sys/net/ipv4/conf/p2/route_localnet")
    );
    let route = "ip addr del 127.0.0.1/8 dev lo\nip route add 127.0.0.1 via 10.244.1.1 dev eth0";
    assert!(one.sh(&format!(
        "echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet\n{route}"
    )));
    net.node.serve("secret", 9999);
    assert_eq!(
        one.probe("127.0.0.1:9999", 1),
        responses(["secret 10.244.1.2"]),
        "without our rules"
    );
    net.apply(Proxy::new(node_network()).sync_full());
    assert_eq!(one.probe("127.0.0.1:9999", 1), responses(["TimedOut"]));
    assert_eq!(
        net.node.probe("127.0.0.1:9999", 1),
        responses(["secret 127.0.0.1"])
    );
}

#[test]
fn active_udp_flow_moves_off_a_removed_endpoint() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut proxy = Proxy::new(node_network());
    let port = json!({ "port": 5353, "protocol": "UDP" });
    set_service(
        &mut proxy,
        "udp",
        json!({ "clusterIP": "10.96.0.5", "ports": [{ "port": 53, "protocol": "UDP" }] }),
    );
    set_endpoints(&mut proxy, "udp", port.clone(), &["10.244.1.2"]);
    net.apply(proxy.sync_full());
    for (netns, name) in net.pods.iter().zip(["one", "two"]) {
        let socket = netns.run(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
        std::thread::spawn(move || {
            let mut byte = [0];
            while let Ok((_, client)) = socket.recv_from(&mut byte) {
                let _ = socket.send_to(name.as_bytes(), client);
            }
        });
    }
    let client = net.node.run(|| {
        let socket = UdpSocket::bind("10.240.0.11:0").unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    });
    let request = || {
        let mut response = [0; 8];
        client.send_to(b"?", "10.96.0.5:53").unwrap();
        client
            .recv(&mut response)
            .map(|n| String::from_utf8_lossy(&response[..n]).into_owned())
            .unwrap()
    };
    assert_eq!((request(), request()), ("one".into(), "one".into()));
    set_endpoints(&mut proxy, "udp", port, &["10.244.1.3"]);
    net.apply(proxy.sync_incremental());
    assert_eq!(request(), "two");
    let deleted = net.node.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime
            .block_on(conntrack::delete_udp_entries(
                IpFamily::V4,
                |_, endpoint| endpoint.port() == 5353,
            ))
            .unwrap()
    });
    assert_eq!(deleted, 1, "only the flow to the new endpoint remained");
}

#[test]
fn thousand_services_sync_in_seconds_and_update_incrementally() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut proxy = Proxy::new(node_network());
    let pods: Vec<String> = (0..10).map(|i| format!("10.244.7.{i}")).collect();
    let mut pods: Vec<&str> = pods.iter().map(String::as_str).collect();
    for i in 0..1_000 {
        let name = format!("s{i}");
        set_service(
            &mut proxy,
            &name,
            json!({
                "clusterIP": format!("10.96.{}.{}", 1 + i / 250, 1 + i % 250),
                "ports": [{ "port": 80 }],
            }),
        );
        set_endpoints(&mut proxy, &name, json!({ "port": 8080 }), &pods);
    }
    let clock = SystemEnv::new();
    net.apply(proxy.sync_full());
    let full_sync_time = clock.now_mono().0;
    pods[3] = "10.244.7.99";
    set_endpoints(&mut proxy, "s500", json!({ "port": 8080 }), &pods);
    let clock = SystemEnv::new();
    let update = proxy.sync_incremental();
    assert!(update.text.len() < 500, "{}", update.text);
    net.apply(update);
    eprintln!(
        "1,000 services with 10 endpoints: {full_sync_time:?}; one endpoint: {:?}",
        clock.now_mono().0
    );
    assert!(
        full_sync_time < Duration::from_secs(20) && clock.now_mono().0 < Duration::from_secs(2),
        "rule sync is much slower than expected"
    );
}

/// Runs only the agent's proxy, against a fake API server, until `stop` is set.
async fn run_proxy(
    server_sender: SyncSender<FakeServer>,
    network: NetworkConfig,
    mut stop: watch::Receiver<bool>,
) {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let server = FakeServer::new("10.244.1.0/24");
    let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
    let api = ApiConfig {
        endpoints: vec![url],
        ..ApiConfig::default()
    };
    let client = Client::new(&api, Arc::clone(&env)).unwrap();
    let config = NodeConfig {
        name: "n1".into(),
        api,
        runtime: Arc::new(HollowRuntime::new(
            Arc::clone(&env),
            HollowOptions::default(),
        )),
        listen: None,
        node_ip: "10.240.0.11".parse().unwrap(),
        data_dir: "/nowhere".into(),
        log_dir: "/nowhere".into(),
        cgroup_parent: String::new(),
        network,
        cluster_dns: None,
        labels: BTreeMap::new(),
        capacity: None,
        policy: NodePolicy::default(),
        env,
    };
    let node = json!({ "metadata": { "name": "n1" }, "spec": { "podCIDR": "10.244.1.0/24" } });
    server.update_state(|s| s.log.push(("nodes", node, false)));
    server_sender.send(server).unwrap();
    let sync_errors = crate::proxy::RuleSyncErrors::default();
    let feed = Arc::new(FeedCache::default());
    let feed_client = FeedClient {
        node: config.name.clone(),
        client: client.clone(),
        env: Arc::clone(&config.env),
        cache: Arc::clone(&feed),
        session_server: watch::channel(None).1,
        needs_policies: true,
    };
    tokio::select! {
        () = Box::pin(feed_client.run()) => {}
        () = Box::pin(serve(&config, &client, &feed, &sync_errors)) => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// Starts [`run_proxy`] on the node, and returns its server and its switch.
fn start_proxy(net: &TestNetwork, network: NetworkConfig) -> (FakeServer, watch::Sender<bool>) {
    let (server_sender, server_receiver) = sync_channel(1);
    let (stop, stopped) = watch::channel(false);
    net.node.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(run_proxy(server_sender, network, stopped));
    });
    (server_receiver.recv().unwrap(), stop)
}

#[test]
fn node_ports_are_served_on_the_selected_addresses_as_they_appear() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let selector = NodePortSelector::Cidr("10.240.0.96/27".parse().unwrap());
    let network = NetworkConfig {
        node_port_addresses: vec![selector],
        ..NetworkConfig::default()
    };
    // The node's thread will be busy with the proxy.
    let node_thread = net.node.thread_id;
    let (server, _stop) = start_proxy(&net, network);
    let spec = json!({
        "clusterIP": "10.96.0.5",
        "type": "NodePort",
        "ports": [{ "port": 80, "nodePort": 30080 }],
    });
    let web = json!({ "metadata": { "name": "web", "namespace": "default" }, "spec": spec });
    let slice = endpoint_slice("web", &json!({ "port": 8080 }), &["10.244.1.2"]);
    server.update_state(|s| {
        s.log
            .extend([("services", web, false), ("endpointslices", slice, false)])
    });
    wait_for_responses(&net.pods[1], "10.96.0.5:80", &responses(["one 10.244.1.3"]));

    let add = format!("nsenter -t {node_thread} -n ip address add 10.240.0.100/32 dev eth0");
    assert!(net.outside.sh(&add));
    wait_for_responses(
        &net.outside,
        "10.240.0.100:30080",
        &responses(["one 10.244.1.1"]),
    );
    assert_eq!(
        net.outside.probe("10.240.0.11:30080", 1),
        responses(["ConnectionRefused"])
    );
}

/// Asserts that the health check eventually returns this status and body. It lags slightly behind
/// the rules.
fn assert_health_check(load_balancer: &Netns, status: &str, body: &str) {
    let request = || {
        load_balancer.run(|| {
            let mut stream = TcpStream::connect("10.240.0.11:32000").unwrap();
            stream
                .write_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n")
                .unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            response
        })
    };
    let is_expected = |response: &String| response.starts_with(status) && response.contains(body);
    assert!((0..100).any(|_| is_expected(&request())), "{}", request());
}

#[test]
fn proxy_tracks_endpoints_and_its_rules_outlive_the_agent() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let (server, stop) = start_proxy(&net, NetworkConfig::default());
    let port = json!({ "port": 8080 });
    let spec = json!({
        "clusterIP": "10.96.0.5",
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 32000,
        "ports": [{ "port": 80 }],
    });
    let web = json!({ "metadata": { "name": "web", "namespace": "default" }, "spec": spec });
    server.update_state(|s| {
        s.log.extend([
            ("services", web, false),
            (
                "endpointslices",
                endpoint_slice("web", &port, &["10.244.1.2"]),
                false,
            ),
        ])
    });
    let [_, two] = &net.pods;
    wait_for_responses(two, "10.96.0.5:80", &responses(["one 10.244.1.3"]));

    server.drop_sessions();
    server.update_state(|s| {
        s.log
            .push(("endpointslices", endpoint_slice("web", &port, &[]), false))
    });
    wait_for_responses(two, "10.96.0.5:80", &responses(["ConnectionRefused"]));
    assert_health_check(&net.outside, "HTTP/1.1 503", "\"localEndpoints\":0");

    server.update_state(|s| {
        s.log.push((
            "endpointslices",
            endpoint_slice("web", &port, &["10.244.1.2"]),
            false,
        ))
    });
    wait_for_responses(two, "10.96.0.5:80", &responses(["one 10.244.1.3"]));
    assert_health_check(&net.outside, "HTTP/1.1 200", "\"localEndpoints\":1");
    stop.send(true).unwrap();
    assert!(
        net.node
            .sh("nft list table ip kontiki-services > /dev/null"),
        "the table must survive the agent"
    );
    assert_eq!(two.probe("10.96.0.5:80", 8), responses(["one 10.244.1.3"]));
}

fn http_get(netns: &Netns, address: &'static str, path: &'static str) -> String {
    netns.run(move || {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    })
}

#[test]
fn agent_protects_cluster_ports_warns_about_host_ports_and_serves_healthz() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    net.node.serve("raft", 2380);
    net.node.serve("ssh", 22);
    let (server, stop) = start_proxy(&net, NetworkConfig::default());
    for (name, cluster_ip, port) in [("raft", "10.96.0.5", 2380), ("ssh", "10.96.0.6", 22)] {
        let spec = json!({
            "clusterIP": cluster_ip,
            "externalIPs": ["10.240.0.11"],
            "ports": [{ "port": port }],
        });
        let service = json!({ "metadata": { "name": name, "namespace": "default" }, "spec": spec });
        let endpoints = endpoint_slice(name, &json!({ "port": 8080 }), &["10.244.1.2"]);
        server.update_state(|s| {
            s.log.extend([
                ("services", service, false),
                ("endpointslices", endpoints, false),
            ])
        });
    }
    wait_for_responses(
        &net.outside,
        "10.240.0.11:22",
        &responses(["one 10.244.1.1"]),
    );
    assert_eq!(
        net.outside.probe("10.240.0.11:2380", 1),
        responses(["raft 10.240.0.1"])
    );
    let has_event = |reason: &str| {
        server
            .state()
            .events
            .iter()
            .any(|event| event.contains(reason))
    };
    for reason in ["PortReserved", "HostPortShadowed"] {
        eventually(reason, || has_event(reason));
    }
    let health = http_get(&net.outside, "10.240.0.11:10256", "/healthz");
    assert!(
        health.starts_with("HTTP/1.1 200 OK") && health.contains("lastUpdated"),
        "{health}"
    );
    stop.send(true).unwrap();
}

#[test]
fn load_balancer_on_the_nodes_address_leaves_the_ports_of_host_processes_alone() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    net.node.serve("ssh", 22);
    let (server, stop) = start_proxy(&net, NetworkConfig::default());
    let add_service = |name: &str, cluster_ip: &str, ports: [u16; 2]| {
        let ports = ports.map(|port| json!({ "port": port }));
        let ingress = json!([{ "ip": "10.240.0.11", "ipMode": "Proxy" }]);
        let service = json!({
            "metadata": { "name": name, "namespace": "default" },
            "spec": { "type": "LoadBalancer", "clusterIP": cluster_ip, "ports": ports },
            "status": { "loadBalancer": { "ingress": ingress } },
        });
        let endpoints = endpoint_slice(name, &json!({ "port": 8080 }), &["10.244.1.2"]);
        server.update_state(|s| {
            s.log.extend([
                ("services", service, false),
                ("endpointslices", endpoints, false),
            ])
        });
    };
    let pod = responses(["one 10.244.1.1"]);
    add_service("first", "10.96.0.5", [22, 80]);
    wait_for_responses(&net.outside, "10.240.0.11:80", &pod);
    assert_eq!(
        net.outside.probe("10.240.0.11:22", 1),
        responses(["ssh 10.240.0.1"])
    );
    // This process starts after the last periodic scan.
    net.node.serve("database", 5432);
    add_service("second", "10.96.0.6", [5432, 81]);
    wait_for_responses(&net.outside, "10.240.0.11:81", &pod);
    assert_eq!(
        net.outside.probe("10.240.0.11:5432", 1),
        responses(["database 10.240.0.1"])
    );
    eventually("the Service gets an event", || {
        let state = server.state();
        state
            .events
            .iter()
            .any(|event| event.contains("PortReserved"))
    });
    stop.send(true).unwrap();
}

#[test]
fn services_leave_the_packet_mark_alone() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    assert!(net.node.sh("nft 'add table ip other
        add chain ip other early { type filter hook prerouting priority mangle; }
        add rule ip other early meta mark set 0x10000
        add chain ip other late { type nat hook postrouting priority srcnat; }
        add rule ip other late meta mark != 0x10000 masquerade'"));
    let mut proxy = Proxy::new(node_network());
    set_endpoints(&mut proxy, "web", json!({ "port": 8080 }), &["10.244.1.3"]);
    for affinity in ["ClientIP", "None"] {
        let ports = json!([{ "port": 80 }]);
        let spec = json!({ "clusterIP": "10.96.0.5", "ports": ports, "sessionAffinity": affinity });
        set_service(&mut proxy, "web", spec);
        net.apply(proxy.sync_full());
        assert_eq!(
            net.pods[0].probe("10.96.0.5:80", 2),
            responses(["two 10.244.1.2"])
        );
    }
}

#[test]
fn ipv6_client_keeps_its_endpoint_until_that_is_removed() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    assert!(net.node.sh("ip route add local fd00:1::/64 dev lo
        ip addr add fd00:1::1/128 dev lo nodad
        ip route add fd00:2::/112 dev eth0 src fd00:1::1"));
    let listener = net
        .node
        .run(|| std::net::TcpListener::bind("[::]:8080").unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = write!(stream, "{}", stream.local_addr().unwrap().ip());
        }
    });
    let mut proxy = Proxy::new(NodeNetwork {
        addresses: Vec::new(),
        pod_cidr: "fd00:1::/64".parse().unwrap(),
        service_cidr: "fd00:2::/112".parse().unwrap(),
        ..node_network()
    });
    let ports = json!([{ "port": 80 }]);
    let spec = json!({ "clusterIP": "fd00:2::5", "ports": ports, "sessionAffinity": "ClientIP" });
    set_service(&mut proxy, "web", spec);
    net.apply(proxy.sync_full());
    let mut pods = vec!["fd00:1::2", "fd00:1::3", "fd00:1::4"];
    for remaining in [2, 1] {
        let mut slice = endpoint_slice("web", &json!({ "port": 8080 }), &pods);
        slice["addressType"] = json!("IPv6");
        proxy.update_slice(&key("web"), Some(&serde_json::from_value(slice).unwrap()));
        net.apply(proxy.sync_incremental());
        let chosen = net.node.probe("[fd00:2::5]:80", 12);
        pods.retain(|pod| !chosen.contains(*pod));
        assert_eq!((chosen.len(), pods.len()), (1, remaining), "{chosen:?}");
    }
}

#[test]
fn pods_are_masqueraded_at_external_addresses() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut proxy = Proxy::new(node_network());
    let ports = json!([{ "port": 80, "nodePort": 30080 }]);
    let spec = json!({ "clusterIP": "10.96.0.5", "ports": ports, "externalIPs": ["192.0.2.1"] });
    set_service(&mut proxy, "web", spec);
    set_endpoints(&mut proxy, "web", json!({ "port": 8080 }), &["10.244.1.3"]);
    net.apply(proxy.sync_full());
    for address in ["10.240.0.11:30080", "192.0.2.1:80"] {
        assert_eq!(net.pods[0].probe(address, 1), responses(["two 10.244.1.1"]));
    }
}

#[test]
fn another_program_can_redirect_pods_to_a_loopback_listener() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    assert!(
        net.node
            .sh("echo 1 > /proc/sys/net/ipv4/conf/p2/route_localnet
        nft 'add table ip other
        add chain ip other pre { type nat hook prerouting priority dstnat; }
        add rule ip other pre ip daddr 192.0.2.1 dnat to 127.0.0.1'")
    );
    net.node.serve("proxy", 988);
    net.apply(Proxy::new(node_network()).sync_full());
    assert_eq!(
        net.pods[0].probe("192.0.2.1:988", 1),
        responses(["proxy 10.244.1.2"])
    );
}

#[test]
fn services_own_address_serves_neither_host_ports_nor_node_ports() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let condition = json!({
        "type": assignment::CONDITION,
        "status": "True",
        "reason": "Announced",
        "message": "192.0.2.1 is on node n1",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let service = json!({
        "metadata": { "name": "web", "namespace": "default" },
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.5",
            "ports": [{ "port": 80, "nodePort": 30080 }],
        },
        "status": {
            "loadBalancer": { "ingress": [{ "ip": "192.0.2.1" }] },
            "conditions": [condition],
        },
    });
    let mut proxy = Proxy::new(node_network());
    proxy.update_service(&key("web"), Some(&serde_json::from_value(service).unwrap()));
    set_endpoints(&mut proxy, "web", json!({ "port": 8080 }), &["10.244.1.3"]);
    proxy.update_host(BTreeSet::new(), vec![[192, 0, 2, 1].into()]);
    net.apply(proxy.sync_full());
    assert!(net.node.sh("ip address add 192.0.2.1/32 dev lo
        nft 'add table ip ports
        add chain ip ports pre { type nat hook prerouting priority dstnat; }
        add rule ip ports pre fib daddr type local tcp dport { 80, 81 } dnat to 10.244.1.2:8080'"));
    let [one, two] = &net.pods;
    assert_eq!(
        two.probe("10.240.0.11:81", 1),
        responses(["one 10.244.1.3"])
    );
    assert_eq!(one.probe("192.0.2.1:80", 1), responses(["two 10.244.1.1"]));
    for unused in ["192.0.2.1:81", "192.0.2.1:30080"] {
        assert_eq!(two.probe(unused, 1), two.probe("10.96.0.99:80", 1));
    }
}
