//! Tests the addresses that move between machines: those of LoadBalancer Services, and the API's.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use kontiki_skip::have_root;
use kontiki_tests::run::have;
use kontiki_wait::blocking::{eventually, until_ok};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::chaos::shell;
use crate::containers::CriCluster;
use crate::networks::{before_the_resync, on_node, start};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const FLOATING_PLAN: &str = "
name: floating
duration: 24s
topology: {servers: 3, nodes: 0, floating-address: true}
workload: {kv: {clients: 1, rate: 5}}
schedule:
- {when: {at: 1s}, where: holder, fault: pause, for: 8s}
- {when: {at: 12s}, where: holder, fault: stop, for: 1s}
expect: {coverage: {writes: 1, reads: 1, faults: 2}}
";

pub(crate) fn wait_until_served(address: IpAddr) {
    until_ok(&format!("{address} answers"), || {
        let mut stream = TcpStream::connect_timeout(&(address, 80).into(), CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0; 12])
    });
}

/// Returns the indexes of the nodes whose kernels have the address.
fn owners(cluster: &CriCluster, address: IpAddr) -> Vec<usize> {
    let list = format!("ip -o address show to {address}");
    let has_address = |node: &usize| !on_node(cluster, *node, &list).expect_ok().is_empty();
    (0..2).filter(has_address).collect()
}

fn wait_for_owner(cluster: &CriCluster, addresses: &[IpAddr], node: usize) {
    for &address in addresses {
        eventually(&format!("only node {node} has {address}"), || {
            owners(cluster, address) == [node]
        });
        wait_until_served(address);
    }
}

fn assert_link_without_carrier_is_not_offered(cluster: &CriCluster) {
    let links = "for n in 7 8; do
        ip link add a$n type veth peer name b$n; ip address add 10.7$n.0.1/24 dev a$n; ip link set a$n up
        done; ip link set b7 up
        until ip link show a7 | grep -q 'state UP'; do sleep 0.1; done";
    on_node(cluster, 0, links).expect_ok();
    let has_subnet = |subnet| cluster.kubectl("get node node-1 -o yaml").contains(subnet);
    before_the_resync("the subnet is offered", || has_subnet("10.77.0.0/24"));
    assert!(!has_subnet("10.78.0.0/24"));
    on_node(cluster, 0, "ip link set b7 down").expect_ok();
    before_the_resync("the subnet is withdrawn", || !has_subnet("10.77.0.0/24"));
}

#[test]
fn service_addresses_leave_a_node_that_has_no_endpoint_is_cut_off_or_freezes() {
    let Some(cluster) = start(
        "--cluster-cidr 10.42.0.0/16,fd00:42::/56 --service-cidr 10.45.0.0/24,fd00:43::/112 \
         --load-balancer-addresses",
    ) else {
        return;
    };
    let set_policy = |policy| {
        let patch = format!(r#"{{"spec":{{"externalTrafficPolicy":"{policy}"}}}}"#);
        cluster.kubectl(&format!("patch service web -p {patch}"))
    };
    set_policy("Local");
    cluster.wait_for_output("get service web -o yaml", "is on node node-2");
    let ips = cluster.kubectl("get service web -o jsonpath={.status.loadBalancer.ingress[*].ip}");
    let addresses: Vec<IpAddr> = ips.split(' ').map(|ip| ip.parse().unwrap()).collect();
    assert!(matches!(addresses[..], [IpAddr::V4(_), IpAddr::V6(_)]));
    wait_for_owner(&cluster, &addresses, 1);
    for &address in &addresses {
        let kubelet = TcpStream::connect_timeout(&(address, 10_250).into(), CONNECT_TIMEOUT);
        assert_eq!(kubelet.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    assert_link_without_carrier_is_not_offered(&cluster);

    // A node that reaches no server can learn of the new holder only from its announcement.
    set_policy("Cluster");
    cluster.kubectl("label pod client app=web");
    let api_port = cluster.0.server(0)["api"].to_string();
    let cut = format!(
        "nft add table inet cut; nft add chain inet cut out '{{ type filter hook output priority 0; }}'
         nft add rule inet cut out tcp dport {api_port} drop"
    );
    on_node(&cluster, 1, &cut).expect_ok();
    wait_for_owner(&cluster, &addresses, 0);
    on_node(&cluster, 1, "nft delete table inet cut").expect_ok();
    cluster.kubectl("wait --for=condition=kontiki.dev/Suspected=false node/node-2 --timeout=120s");

    let agent = cluster.0.state()["nodes"][0]["pid"].as_i64().unwrap();
    let agent = Pid::from_raw(agent.try_into().unwrap());
    kill(agent, Signal::SIGSTOP).unwrap();
    wait_for_owner(&cluster, &addresses, 1);
    kill(agent, Signal::SIGCONT).unwrap();
    cluster.kubectl("wait --for=condition=kontiki.dev/Suspected=false node/node-1 --timeout=120s");
    wait_for_owner(&cluster, &addresses, 1);
}

#[test]
fn api_address_leaves_a_holder_that_freezes_or_stops_and_never_has_two_owners() {
    if !have_root() || !have("nft") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("plan.yaml"), FLOATING_PLAN).unwrap();
    let output = shell(dir.path(), "kontiki chaos real --plan plan.yaml --out run");
    assert!(output.stdout.ends_with("exit 0\n"), "{output:?}");
    let history = std::fs::read_to_string(dir.path().join("run/history.jsonl")).unwrap();
    let records = |kind: &str| -> Vec<Value> {
        let all = history
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        all.filter_map(|record| record.get(kind).cloned()).collect()
    };
    let (owners, attempts) = (records("owner"), records("attempt"));
    for fault in records("fault") {
        let is_successor = |owner: &&Value| {
            owner["from"].as_u64() > fault["at"].as_u64() && owner["member"] != fault["members"][0]
        };
        let taken_at = owners.iter().find(is_successor).unwrap()["from"].as_u64();
        let mut later = attempts
            .iter()
            .filter(|attempt| attempt["at"].as_u64() > taken_at);
        assert!(later.any(|attempt| attempt["succeeded"] == true), "{fault}");
    }
}
