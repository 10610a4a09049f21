//! Services in the kernel: real connections.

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
use kontiki_control::proxy::{Place, Proxy};
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::net::{Net, Space, answers, until};
use crate::runtime::hollow::{HollowOptions, HollowRuntime};
use crate::services::{flows, serve};
use crate::testing::FakeServer;
use crate::{NodeConfig, NodePolicy};

fn place() -> Place {
    Place {
        node: "n1".into(),
        zone: None,
        addresses: vec![Ipv4Addr::new(10, 240, 0, 11)],
        pods: "10.244.1.0/24".parse().unwrap(),
        services: "10.96.0.0/16".parse().unwrap(),
        reserved: BTreeSet::new(),
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

fn service(proxy: &mut Proxy, name: &str, spec: Value) {
    let object = json!({ "metadata": { "name": name, "namespace": "default" }, "spec": spec });
    proxy.service(&key(name), Some(&serde_json::from_value(object).unwrap()));
}

fn slice(service: &str, port: &Value, pods: &[&str]) -> Value {
    let endpoints: Vec<Value> =
        pods.iter().map(|ip| json!({ "addresses": [ip], "nodeName": "n1", "conditions": { "ready": true } })).collect();
    json!({ "metadata": { "name": service, "namespace": "default", "labels": { "kubernetes.io/service-name": service } },
        "addressType": "IPv4", "ports": [port], "endpoints": endpoints })
}

fn endpoints(proxy: &mut Proxy, service: &str, port: Value, pods: &[&str]) {
    proxy.slice(&key(service), Some(&serde_json::from_value(slice(service, &port, pods)).unwrap()));
}

#[test]
fn services_answer_from_everywhere() {
    let Some(net) = Net::new() else { return };
    let mut proxy = Proxy::new(place());
    let port = json!({ "port": 8080 });
    let ports = json!([{ "port": 80, "nodePort": 30080 }]);
    service(&mut proxy, "web", json!({ "clusterIP": "10.96.0.5", "type": "NodePort", "ports": ports }));
    let near = json!([{ "port": 80, "nodePort": 30081 }]);
    service(&mut proxy, "near", json!({ "clusterIP": "10.96.0.6", "type": "NodePort", "ports": near, "externalTrafficPolicy": "Local" }));
    service(&mut proxy, "sticky", json!({ "clusterIP": "10.96.0.7", "ports": [{ "port": 80 }], "sessionAffinity": "ClientIP" }));
    service(&mut proxy, "empty", json!({ "clusterIP": "10.96.0.8", "ports": [{ "port": 80 }] }));
    service(&mut proxy, "names", json!({ "clusterIP": "10.96.0.10", "ports": [{ "port": 53 }] }));
    for name in ["web", "near", "sticky"] {
        endpoints(&mut proxy, name, port.clone(), &["10.244.1.2", "10.244.1.3"]);
    }
    net.apply(proxy.whole());
    let [one, two] = &net.pods;

    assert_eq!(one.ask("10.96.0.5:80", 40), answers(["one 10.244.1.1", "two 10.244.1.2"]), "a pod keeps its address, but not to itself");
    assert_eq!(net.node.ask("10.96.0.5:80", 40).len(), 2);
    assert_eq!(net.outside.ask("10.240.0.11:30080", 40), answers(["one 10.244.1.1", "two 10.244.1.1"]));
    assert_eq!(net.outside.ask("10.240.0.11:30081", 40), answers(["one 10.240.0.1", "two 10.240.0.1"]), "the source is kept");
    assert_eq!((one.ask("10.96.0.7:80", 40).len(), two.ask("10.96.0.7:80", 40).len()), (1, 1), "the same endpoint every time");

    net.node.serve("names", 53);
    assert_eq!(one.ask("10.96.0.10:53", 1), answers(["names 10.244.1.2"]), "what is the node's own address passes");
    let clock = SystemEnv::new();
    for space in [one, &net.node] {
        assert_eq!(space.ask("10.96.0.8:80", 2), answers(["ConnectionRefused"]), "no endpoint");
        assert_eq!(space.ask("10.96.0.99:80", 2), answers(["ConnectionRefused"]), "no Service");
    }
    assert!(clock.now_mono().0 < Duration::from_secs(1), "refused at once: {:?}", clock.now_mono().0);

    for name in ["web", "near", "sticky"] {
        endpoints(&mut proxy, name, port.clone(), &["10.244.1.3"]);
    }
    net.apply(proxy.update());
    for door in ["10.96.0.5:80", "10.96.0.7:80", "10.240.0.11:30081"] {
        assert_eq!(one.ask(door, 20), answers(["two 10.244.1.2"]), "{door}: one endpoint is gone");
    }
    endpoints(&mut proxy, "web", port, &[]);
    net.apply(proxy.update());
    assert_eq!(net.outside.ask("10.240.0.11:30080", 2), answers(["ConnectionRefused"]));
    assert_eq!(one.ask("10.96.0.5:80", 2), answers(["ConnectionRefused"]));
}

#[test]
fn balancers_let_in_whom_they_are_told_to() {
    let Some(net) = Net::new() else { return };
    let mut proxy = Proxy::new(place());
    for (name, ip, ranges) in
        [("a", "10.96.0.5", json!(["192.0.2.0/24", "10.240.0.0/16", "10.240.0.0/24"])), ("b", "10.96.0.6", json!(["192.0.2.0/24"]))]
    {
        let port = if name == "a" { 80 } else { 81 };
        let object = json!({ "metadata": { "name": name, "namespace": "default" },
            "spec": { "type": "LoadBalancer", "clusterIP": ip, "ports": [{ "port": port }], "loadBalancerSourceRanges": ranges },
            "status": { "loadBalancer": { "ingress": [{ "ip": "10.240.0.11" }] } } });
        proxy.service(&key(name), Some(&serde_json::from_value(object).unwrap()));
        endpoints(&mut proxy, name, json!({ "port": 8080 }), &["10.244.1.2"]);
    }
    net.apply(proxy.whole());
    assert_eq!(net.outside.ask("10.240.0.11:80", 2), answers(["one 10.244.1.1"]));
    assert_eq!(net.outside.ask("10.240.0.11:81", 1), answers(["TimedOut"]));
    assert_eq!(net.node.ask("10.240.0.11:81", 1), answers(["one 10.244.1.1"]), "the node itself may");
}

#[test]
fn pods_do_not_reach_what_listens_for_the_node_alone() {
    let Some(net) = Net::new() else { return };
    let [one, _] = &net.pods;
    // What host ports at the loopback address need, and a pod that makes use of it.
    assert!(net.node.sh("echo 1 > /proc/sys/net/ipv4/conf/p2/route_localnet"));
    let route = "ip addr del 127.0.0.1/8 dev lo\nip route add 127.0.0.1 via 10.244.1.1 dev eth0";
    assert!(one.sh(&format!("echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet\n{route}")));
    net.node.serve("secret", 9999);
    assert_eq!(one.ask("127.0.0.1:9999", 1), answers(["secret 10.244.1.2"]), "without our rules");
    net.apply(Proxy::new(place()).whole());
    assert_eq!(one.ask("127.0.0.1:9999", 1), answers(["TimedOut"]));
    assert_eq!(net.node.ask("127.0.0.1:9999", 1), answers(["secret 127.0.0.1"]));
}

#[test]
fn a_client_that_never_rests_leaves_an_endpoint_that_is_gone() {
    let Some(net) = Net::new() else { return };
    let mut proxy = Proxy::new(place());
    let port = json!({ "port": 5353, "protocol": "UDP" });
    service(&mut proxy, "udp", json!({ "clusterIP": "10.96.0.5", "ports": [{ "port": 53, "protocol": "UDP" }] }));
    endpoints(&mut proxy, "udp", port.clone(), &["10.244.1.2"]);
    net.apply(proxy.whole());
    for (space, name) in net.pods.iter().zip(["one", "two"]) {
        let socket = space.run(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
        std::thread::spawn(move || {
            let mut byte = [0];
            while let Ok((_, client)) = socket.recv_from(&mut byte) {
                let _ = socket.send_to(name.as_bytes(), client);
            }
        });
    }
    let client = net.node.run(|| {
        let socket = UdpSocket::bind("10.240.0.11:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket
    });
    let ask = || {
        let mut answer = [0; 8];
        client.send_to(b"?", "10.96.0.5:53").unwrap();
        client.recv(&mut answer).map(|n| String::from_utf8_lossy(&answer[..n]).into_owned()).unwrap()
    };
    assert_eq!((ask(), ask()), ("one".into(), "one".into()));
    endpoints(&mut proxy, "udp", port, &["10.244.1.3"]);
    net.apply(proxy.update());
    assert_eq!(ask(), "two");
    let forgotten = net.node.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(flows::forget(|_, endpoint| endpoint.port() == 5353)).unwrap()
    });
    assert_eq!(forgotten, 1, "the flow to the new endpoint, and no other");
}

#[test]
fn a_thousand_services_are_set_in_seconds_and_changed_at_once() {
    let Some(net) = Net::new() else { return };
    let mut proxy = Proxy::new(place());
    let pods: Vec<String> = (0..10).map(|i| format!("10.244.7.{i}")).collect();
    let mut pods: Vec<&str> = pods.iter().map(String::as_str).collect();
    for i in 0..1_000 {
        let name = format!("s{i}");
        service(&mut proxy, &name, json!({ "clusterIP": format!("10.96.{}.{}", 1 + i / 250, 1 + i % 250), "ports": [{ "port": 80 }] }));
        endpoints(&mut proxy, &name, json!({ "port": 8080 }), &pods);
    }
    let clock = SystemEnv::new();
    net.apply(proxy.whole());
    let all = clock.now_mono().0;
    pods[3] = "10.244.7.99";
    endpoints(&mut proxy, "s500", json!({ "port": 8080 }), &pods);
    let clock = SystemEnv::new();
    let update = proxy.update();
    assert!(update.text.len() < 500, "{}", update.text);
    net.apply(update);
    eprintln!("1,000 services with 10 endpoints: {all:?}; one endpoint: {:?}", clock.now_mono().0);
    assert!(all < Duration::from_secs(20) && clock.now_mono().0 < Duration::from_secs(2), "far from what it should be");
}

/// An agent's part for Services, without the rest of it. Ends when told.
async fn agent(tell: SyncSender<FakeServer>, mut stop: watch::Receiver<bool>) {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let server = FakeServer::new("10.244.1.0/24");
    let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
    let api = ApiConfig { endpoints: vec![url], ..ApiConfig::default() };
    let client = Client::new(&api, Arc::clone(&env)).unwrap();
    let config = NodeConfig {
        name: "n1".into(),
        api,
        runtime: Arc::new(HollowRuntime::new(Arc::clone(&env), HollowOptions::default())),
        listen: None,
        node_ip: "10.240.0.11".parse().unwrap(),
        data_dir: "/nowhere".into(),
        log_dir: "/nowhere".into(),
        cgroup_parent: String::new(),
        cluster_cidr: "10.244.0.0/16".into(),
        service_cidr: "10.96.0.0/16".into(),
        cluster_dns: None,
        labels: BTreeMap::new(),
        capacity: None,
        policy: NodePolicy::default(),
        env,
    };
    let node = json!({ "metadata": { "name": "n1" }, "spec": { "podCIDR": "10.244.1.0/24" } });
    server.change(|s| s.log.push(("nodes", node, false)));
    tell.send(server).unwrap();
    let refusals = crate::services::Refusals::default();
    tokio::select! {
        () = Box::pin(serve(&config, &client, Ipv4Addr::new(10, 240, 0, 11), &refusals)) => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// A load balancer is told this, a moment after the rules say so.
fn told_of_health(balancer: &Space, status: &str, body: &str) {
    let ask = || {
        balancer.run(|| {
            let mut stream = TcpStream::connect("10.240.0.11:32000").unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).unwrap();
            answer
        })
    };
    let told = |answer: &String| answer.starts_with(status) && answer.contains(body);
    assert!((0..100).any(|_| told(&ask())), "{}", ask());
}

#[test]
fn an_agent_follows_and_its_rules_outlive_it() {
    let Some(net) = Net::new() else { return };
    let (tell, told) = sync_channel(1);
    let (stop, stopped) = watch::channel(false);
    net.node.begin(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(agent(tell, stopped));
    });
    let server = told.recv().unwrap();
    let port = json!({ "port": 8080 });
    let spec = json!({ "clusterIP": "10.96.0.5", "type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 32000, "ports": [{ "port": 80 }] });
    let web = json!({ "metadata": { "name": "web", "namespace": "default" }, "spec": spec });
    server.change(|s| s.log.extend([("services", web, false), ("endpointslices", slice("web", &port, &["10.244.1.2"]), false)]));
    let [_, two] = &net.pods;
    until(two, "10.96.0.5:80", &answers(["one 10.244.1.3"]));

    server.drop_sessions();
    server.change(|s| s.log.push(("endpointslices", slice("web", &port, &[]), false)));
    until(two, "10.96.0.5:80", &answers(["ConnectionRefused"]));
    told_of_health(&net.outside, "HTTP/1.1 503", "\"localEndpoints\":0");

    server.change(|s| s.log.push(("endpointslices", slice("web", &port, &["10.244.1.2"]), false)));
    until(two, "10.96.0.5:80", &answers(["one 10.244.1.3"]));
    told_of_health(&net.outside, "HTTP/1.1 200", "\"localEndpoints\":1");
    stop.send(true).unwrap();
    assert!(net.node.sh("nft list table ip kontiki-services > /dev/null"), "after the agent's end");
    assert_eq!(two.ask("10.96.0.5:80", 8), answers(["one 10.244.1.3"]));
}

fn http_get(space: &Space, address: &'static str, path: &'static str) -> String {
    space.run(move || {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    })
}

#[test]
fn agent_protects_cluster_ports_warns_about_host_ports_and_serves_healthz() {
    let Some(net) = Net::new() else { return };
    net.node.serve("raft", 2380);
    net.node.serve("ssh", 22);
    let (tell, told) = sync_channel(1);
    let (stop, stopped) = watch::channel(false);
    net.node.begin(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(agent(tell, stopped));
    });
    let server = told.recv().unwrap();
    for (name, cluster_ip, port) in [("raft", "10.96.0.5", 2380), ("ssh", "10.96.0.6", 22)] {
        let spec = json!({ "clusterIP": cluster_ip, "externalIPs": ["10.240.0.11"], "ports": [{ "port": port }] });
        let service = json!({ "metadata": { "name": name, "namespace": "default" }, "spec": spec });
        let endpoints = slice(name, &json!({ "port": 8080 }), &["10.244.1.2"]);
        server.change(|s| s.log.extend([("services", service, false), ("endpointslices", endpoints, false)]));
    }
    until(&net.outside, "10.240.0.11:22", &answers(["one 10.244.1.1"]));
    assert_eq!(net.outside.ask("10.240.0.11:2380", 1), answers(["raft 10.240.0.1"]));
    let has_event = |reason: &str| server.state().events.iter().any(|event| event.contains(reason));
    for attempt in 0.. {
        if has_event("PortReserved") && has_event("HostPortShadowed") {
            break;
        }
        assert!(attempt < 1_500, "{:?}", server.state().events);
        std::thread::sleep(Duration::from_millis(20));
    }
    let health = http_get(&net.outside, "10.240.0.11:10256", "/healthz");
    assert!(health.starts_with("HTTP/1.1 200 OK") && health.contains("lastUpdated"), "{health}");
    stop.send(true).unwrap();
}
