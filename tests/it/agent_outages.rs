//! Tests that DNS and load balancer addresses work while a node's agent does not.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs::File;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use kontiki_tests::run;
use kontiki_tests::run::have;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::{eventually, let_time_pass, until_ok};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::addresses::wait_until_served;
use crate::containers::CriCluster;
use crate::false_alarm::Stopped;
use crate::networks::{before_the_resync, on_node, start};

const QUERY: &[u8] =
    b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";
const QUERY_INTERVAL: Duration = Duration::from_millis(10);
/// How long the resolvers of glibc and musl wait.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// By this time, the kernel has removed an address that nothing renews.
const ADDRESS_EXPIRY: Duration = Duration::from_secs(7);

fn agent_pid(cluster: &CriCluster, node: usize) -> i32 {
    let pid = cluster.0.state()["nodes"][node]["pid"].as_i64().unwrap();
    pid.try_into().unwrap()
}

/// Returns the agents whose standbys run with the data directory of this node.
fn agents_with_standby(cluster: &CriCluster, node: usize) -> Vec<i32> {
    let dir = cluster.0.file(&format!("node-{}", node + 1));
    let processes = procfs::process::all_processes().unwrap().flatten();
    let agent = |argv: Vec<String>| match &argv[..] {
        [_, name, pid, json] if name == "standby" && json.contains(dir.to_str()?) => {
            pid.parse().ok()
        }
        _ => None,
    };
    processes.filter_map(|p| agent(p.cmdline().ok()?)).collect()
}

/// Ends the agent, and waits until its successor is the only one that serves DNS.
fn restart_agent(cluster: &CriCluster, node: usize, signal: Signal) {
    let old = agent_pid(cluster, node);
    kill(Pid::from_raw(old), signal).unwrap();
    eventually("the next agent has retired the standby", || {
        let new = agent_pid(cluster, node);
        let listeners = on_node_of(new, "ss -Hlun sport = 10053");
        new != old
            && listeners.lines().count() == 1
            && !agents_with_standby(cluster, node).contains(&old)
    });
}

/// Runs a shell command in the mount and network namespaces of a process, if that exists.
fn on_node_of(pid: i32, command: &str) -> String {
    let args = ["-t", &pid.to_string(), "-m", "-n", "sh", "-ec", command];
    run(Command::new("nsenter").args(args), TIMEOUT).stdout
}

fn resolve() -> std::io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
    socket.connect("10.96.0.10:53")?;
    socket.send(QUERY)?;
    let mut response = [0; 512];
    socket.recv(&mut response)?;
    let has_answer = response[7] == 1;
    let error = || std::io::Error::other(format!("response code {}", response[3] & 0xf));
    has_answer.then_some(()).ok_or_else(error)
}

fn netns_of_first_node(cluster: &CriCluster) -> File {
    File::open(format!("/proc/{}/ns/net", agent_pid(cluster, 0))).unwrap()
}

/// Queries the DNS of the first node all through `outage`, and never repeats a query.
fn assert_no_query_fails(cluster: &CriCluster, name: &str, outage: impl FnOnce()) {
    let netns = netns_of_first_node(cluster);
    let (running, finished) = sync_channel::<()>(0);
    let client = std::thread::spawn(move || {
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        while finished.recv_timeout(QUERY_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            resolve()?;
        }
        resolve()
    });
    outage();
    drop(running);
    let outcome = client.join().unwrap();
    assert!(outcome.is_ok(), "DNS during {name}: {outcome:?}");
}

/// Returns the address of the Service `web`, and the index of the node that holds it.
fn holder(cluster: &CriCluster) -> (IpAddr, usize) {
    until_ok("the address has a holder", || {
        let message =
            cluster.kubectl("get service web -o jsonpath={.status.conditions[0].message}");
        let (address, node) = message
            .split_once(" is on node node-")
            .ok_or(message.clone())?;
        Ok::<_, String>((address.parse().unwrap(), node.parse::<usize>().unwrap() - 1))
    })
}

fn assert_address_is_kept(cluster: &CriCluster, (address, node): (IpAddr, usize)) {
    let_time_pass(ADDRESS_EXPIRY);
    let found = on_node(cluster, node, &format!("ip address show to {address}"));
    assert_ne!(found.expect_ok(), "", "{address} has expired");
    wait_until_served(address);
}

fn start_with_address() -> Option<(CriCluster, (IpAddr, usize))> {
    let cluster = start("--load-balancer-addresses")?;
    let held = holder(&cluster);
    wait_until_served(held.0);
    Some((cluster, held))
}

#[test]
fn no_dns_query_fails_while_the_agent_stalls_or_restarts() {
    let Some(cluster) = start("--cni auto") else {
        return;
    };
    eventually("the agent has saved the Service", || {
        let snapshot = std::fs::read_to_string(cluster.0.file("node-1/names.json"));
        snapshot.is_ok_and(|json| json.contains(r#""web""#))
    });
    assert_no_query_fails(&cluster, "a stall", || {
        let _agent = Stopped::new(agent_pid(&cluster, 0).to_string());
        cluster.kubectl("wait --for=condition=kontiki.dev/Suspected node/node-1 --timeout=120s");
    });
    assert_no_query_fails(&cluster, "a restart", || {
        restart_agent(&cluster, 0, Signal::SIGTERM);
    });
    assert_no_query_fails(&cluster, "a restart without a server", || {
        let _server = Stopped::new(cluster.0.server(0)["pid"].to_string());
        restart_agent(&cluster, 0, Signal::SIGTERM);
    });

    // A response lets a resolver go on to the next name of its search path.
    let file = cluster.0.file("node-1/names.json");
    let error = until_ok(
        "the standby has dropped the Services that it loaded",
        || {
            let _agent = Stopped::new(agent_pid(&cluster, 0).to_string());
            if file.exists() {
                std::fs::remove_file(&file).unwrap();
            }
            let netns = netns_of_first_node(&cluster);
            let client = std::thread::spawn(move || {
                setns(netns, CloneFlags::CLONE_NEWNET)?;
                resolve()
            });
            client.join().unwrap().err().ok_or("it has an answer")
        },
    );
    assert_eq!(error.to_string(), "response code 2");
}

#[test]
fn routes_are_repaired_while_the_runtime_hangs() {
    let Some(cluster) = start("--cni auto") else {
        return;
    };
    let pid_file = cluster.0.file("node-1/containerd/containerd.pid");
    let _runtime = Stopped::new(std::fs::read_to_string(pid_file).unwrap().trim().to_owned());
    let old = agent_pid(&cluster, 0);
    on_node(&cluster, 0, "ip route show proto 76 | grep .").expect_ok();
    kill(Pid::from_raw(old), Signal::SIGTERM).unwrap();
    eventually("the agent has restarted", || agent_pid(&cluster, 0) != old);
    let flush = || on_node(&cluster, 0, "ip route flush proto 76").success;
    eventually("the routes are removed", flush);
    before_the_resync("the routes are back", || {
        on_node(&cluster, 0, "ip route show proto 76 | grep .").success
    });
}

#[test]
fn address_is_kept_while_no_agent_or_no_server_runs() {
    let Some((cluster, held)) = start_with_address() else {
        return;
    };
    let agents = [0, 1].map(|node| Stopped::new(agent_pid(&cluster, node).to_string()));
    assert_address_is_kept(&cluster, held);
    let _server = Stopped::new(cluster.0.server(0)["pid"].to_string());
    drop(agents);
    restart_agent(&cluster, held.1, Signal::SIGKILL);
    assert_address_is_kept(&cluster, held);
}

#[test]
fn address_is_handed_over_before_the_host_shuts_down() {
    let Some((cluster, (address, node))) = have("systemctl").then(start_with_address).flatten()
    else {
        return;
    };
    let agent = agent_pid(&cluster, node);
    // The node has its own mounts, and its own `/run`.
    let shut_down = "printf '#!/bin/sh\\necho stopping\\n' >/run/systemctl; chmod +x /run/systemctl
        mount --bind /run/systemctl $(command -v systemctl); systemctl";
    assert_eq!(on_node_of(agent, shut_down), "stopping\n");
    kill(Pid::from_raw(agent), Signal::SIGTERM).unwrap();
    eventually("the agent exits", || agent_pid(&cluster, node) != agent);
    assert_eq!(holder(&cluster), (address, 1 - node));
    wait_until_served(address);
}
