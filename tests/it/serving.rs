//! Tests that the `kubernetes` Service and the floating address lead to the servers through which
//! writes succeed. Each server has its own network namespace.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::time::Duration;

use kontiki_local::host::netns;
use kontiki_skip::{have, have_root};
use kontiki_tests::machine::Machine;
use kontiki_wait::blocking::until_ok;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::time::Instant;

use crate::machines::join_commands;

const FLOATING_ADDRESS: &str = "198.51.100.100";
const SLICE_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";

struct Servers {
    machines: Vec<Machine>,
    namespaces: Vec<String>,
}

fn name(server: usize) -> String {
    format!("c{}", server + 1)
}

fn ip(server: usize) -> String {
    format!("198.51.100.{}", server + 1)
}

impl Servers {
    /// Installs three servers. Returns them with the leader's index and the followers' indexes, or
    /// `None` if this host cannot run the test.
    fn start() -> Option<(Self, [usize; 3])> {
        if !have_root() || !["nft", "nsenter", "kubectl"].into_iter().all(have) {
            return None;
        }
        kontiki_tests::take_turn();
        let bridge = format!("serving-{}", std::process::id());
        let mut servers = Self {
            machines: Vec::new(),
            namespaces: vec![bridge.clone()],
        };
        netns::create_bridge(&bridge).unwrap();
        for index in 0..3 {
            let own = format!("{bridge}-{index}");
            let address = ip(index).parse().unwrap();
            servers.namespaces.push(own.clone());
            netns::create(&own).unwrap();
            netns::connect(&own, &[address], &bridge, &name(index)).unwrap();
            let machine = Machine::in_netns(&name(index), address, netns::path(&own));
            servers.machines.push(machine);
        }
        let install = format!("kontiki server install --floating-address {FLOATING_ADDRESS}");
        let [join, ..] = join_commands(&servers.machines[0].install(&install).expect_ok());
        for machine in &mut servers.machines[1..] {
            machine.install(&join).expect_ok();
        }
        servers.wait_for_service(0, &[0, 1, 2]);
        let leader = until_ok("a leader among three voters", || {
            let status = servers.get(0, "/console/status")?;
            let members = status["members"].as_array().unwrap();
            let leader = members.iter().position(|m| m["role"] == "leader");
            let all_vote = members.iter().all(|member| member["votes"] == true);
            leader.filter(|_| all_vote).ok_or(status.to_string())
        });
        Some((servers, [0, 1, 2].map(|n| (leader + n) % 3)))
    }

    /// Drops the packets on a server's link that match one of the nftables expressions.
    fn drop_packets(&self, server: usize, inbound: &[&str], outbound: &[&str]) {
        let chain = |hook: &str, key: &str, matches: &[&str]| {
            let rules = matches.iter().map(|m| format!("{key} eth0 {m} drop;"));
            let rules = rules.collect::<Vec<_>>().join(" ");
            format!("chain {hook} {{ type filter hook {hook} priority 0; {rules} }}")
        };
        let input = chain("input", "iifname", inbound);
        let output = chain("output", "oifname", outbound);
        let machine = &self.machines[server];
        let table = format!("table ip fault {{\n{input}\n{output}\n}}\n");
        fs::write(machine.file("fault.nft"), table).unwrap();
        machine.run("nft -f fault.nft").expect_ok();
    }

    fn repair(&self, server: usize) {
        let deleted = self.machines[server].run("nft delete table ip fault");
        deleted.expect_ok();
    }

    fn get(&self, server: usize, path: &str) -> Result<Value, String> {
        let line = format!("kubectl get --request-timeout=10s --raw {path}");
        let output = self.machines[server].run(&line);
        serde_json::from_str(&output.stdout).map_err(|_| output.stderr)
    }

    /// Waits until the Service, as read through the server `via`, has exactly these servers, and
    /// one of them has the floating address.
    #[track_caller]
    fn wait_for_service(&self, via: usize, expected: &[usize]) {
        let mut ips = Vec::from_iter(expected.iter().map(|server| ip(*server)));
        ips.sort();
        until_ok(&format!("the Service has {ips:?}"), || {
            let slice = self.get(via, SLICE_PATH)?;
            let endpoints = slice["endpoints"].as_array().into_iter().flatten();
            let listed = Vec::from_iter(endpoints.filter_map(|e| e["addresses"][0].as_str()));
            if listed != ips {
                return Err(format!("it has {listed:?}"));
            }
            let holder = expected.iter().find(|server| self.has_address(**server));
            holder.ok_or("none of them has the floating address".to_owned())
        });
    }

    fn has_address(&self, server: usize) -> bool {
        let addresses = self.machines[server].run("ip address show eth0");
        addresses.expect_ok().contains(FLOATING_ADDRESS)
    }

    /// Waits until the status of the server `via` has one of `causes`, and returns that problem.
    fn wait_for_problem(&self, via: usize, causes: &[&str]) -> Value {
        until_ok(&format!("status reports one of {causes:?}"), || {
            let status = self.get(via, "/console/status")?;
            let mut problems = status["problems"].as_array().unwrap().iter();
            let found = problems.find(|p| causes.iter().any(|cause| p["cause"] == *cause));
            found.cloned().ok_or(status["problems"].to_string())
        })
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.machines.clear();
        for namespace in &self.namespaces {
            if let Err(error) = netns::delete(namespace) {
                eprintln!("cannot delete the network namespace {namespace}: {error}");
            }
        }
    }
}

#[test]
#[ignore = "release check: installs three servers"]
fn frozen_follower_leaves_the_service_and_returns() {
    let Some((mut servers, [leader, sick, other])) = Servers::start() else {
        return;
    };
    servers.machines[sick].signal(Signal::SIGSTOP);
    let frozen_at = Instant::now();
    servers.wait_for_service(leader, &[leader, other]);
    // After about two minutes its accept queue is full, and even a TCP probe fails.
    assert!(frozen_at.elapsed() < Duration::from_secs(45));
    servers.machines[sick].signal(Signal::SIGCONT);
    servers.wait_for_service(leader, &[leader, sick, other]);
}

#[test]
#[ignore = "release check: installs three servers"]
fn follower_with_a_blocked_peer_port_leaves_the_service() {
    let Some((servers, [leader, sick, other])) = Servers::start() else {
        return;
    };
    let peer_port = ["tcp dport 2380", "tcp sport 2380"];
    servers.drop_packets(sick, &peer_port, &peer_port);
    servers.wait_for_service(leader, &[leader, other]);
    servers.repair(sick);
    servers.wait_for_service(leader, &[leader, sick, other]);
}

#[test]
#[ignore = "release check: installs three servers"]
fn follower_that_loses_large_packets_leaves_the_service() {
    let Some((servers, [leader, sick, other])) = Servers::start() else {
        return;
    };
    let large = &["meta length > 1400"][..];
    for (inbound, outbound) in [(large, large), (large, &[]), (&[], large)] {
        servers.drop_packets(sick, inbound, outbound);
        servers.wait_for_service(leader, &[leader, other]);
        servers.repair(sick);
        servers.wait_for_service(leader, &[leader, sick, other]);
    }
}

#[test]
#[ignore = "release check: installs three servers"]
fn follower_that_cannot_call_the_leader_leaves_the_service_while_the_third_is_off() {
    let Some((mut servers, [leader, sick, off])) = Servers::start() else {
        return;
    };
    servers.machines[off].kill();
    servers.wait_for_service(leader, &[leader, sick]);
    servers.drop_packets(sick, &[], &["tcp dport 2380"]);
    servers.wait_for_service(leader, &[leader]);
}

#[test]
#[ignore = "release check: installs three servers"]
fn outbound_rule_of_the_leader_is_not_blamed_on_the_only_other_server() {
    let Some((mut servers, [leader, healthy, off])) = Servers::start() else {
        return;
    };
    servers.machines[off].kill();
    servers.wait_for_service(leader, &[leader, healthy]);
    let had_address = servers.has_address(healthy);
    servers.drop_packets(leader, &[], &["tcp dport 6443"]);
    let problem = servers.wait_for_problem(healthy, &["cannot-reach-peers", "api-unreachable"]);
    assert_eq!(problem["machine"], name(leader), "{problem}");
    // The leader writes the slice again, with what it knows by now.
    let delete = format!("kubectl delete --raw {SLICE_PATH}");
    servers.machines[healthy].run(&delete).expect_ok();
    servers.wait_for_service(healthy, &[leader, healthy]);
    assert_eq!(servers.has_address(healthy), had_address);
}
