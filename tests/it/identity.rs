//! Tests that machines which return or are copied cannot be mistaken for the current ones.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;

use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

use crate::machines::{assert_fails_with, check_deployment, join_commands};

const AGENT_PKI: &str = "var/lib/kontiki/agent/pki";
const SUPERSEDED: &str = "this server is superseded";

fn wait_until_superseded(server: &mut Machine) {
    server.wait_for_output("cat log", SUPERSEDED);
    eventually("the server exits", || !server.is_running());
}

#[test]
#[ignore = "release check: installs and recovers a cluster"]
fn lost_servers_that_return_stop_and_clients_avoid_them() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut c3, mut w1, laptop] =
        [("c1", 1), ("c2", 2), ("c3", 3), ("w1", 4), ("laptop", 5)]
            .map(|(name, n)| Machine::new(name, &format!("127.25.71.{n}")));
    let [server, agent, login] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    c3.install(&server).expect_ok();
    w1.install(&agent).expect_ok();
    laptop.run(&login).expect_ok();
    c1.kill();
    c3.kill();
    let printed = c2.install("kontiki server install --recover").expect_ok();
    c2.run("kubectl create namespace recovered").expect_ok();
    laptop.wait_for_output("kubectl get namespaces", "recovered");
    let saved_servers = || fs::read_to_string(w1.file(&format!("{AGENT_PKI}/servers"))).unwrap();
    let only_c2 = format!("https://{}", c2.api_addr());
    eventually("the node follows", || saved_servers() == only_c2);

    // The lost pair forms a quorum while the recovered server is down. Its clients joined at c1.
    w1.kill();
    c2.kill();
    c1.start();
    c3.start();
    c1.wait_for_output("kubectl get --raw /readyz", "ok");
    c1.wait_for_output("kubectl create namespace stale", "already exists");
    assert_fails_with(laptop.run("kubectl get namespace stale"), "was superseded");
    assert_fails_with(w1.install("kontiki agent install"), "was superseded");

    // A node tells them.
    w1.start();
    wait_until_superseded(&mut c1);
    wait_until_superseded(&mut c3);
    let saved_servers = fs::read_to_string(w1.file(&format!("{AGENT_PKI}/servers")));
    assert_eq!(saved_servers.unwrap(), only_c2);

    // They remember it, also when nobody else runs.
    w1.kill();
    fs::remove_file(c1.file("log")).unwrap();
    c1.start();
    wait_until_superseded(&mut c1);

    // The recovered server tells them too.
    c2.start();
    for file in ["log", "var/lib/kontiki/server/pki/superseded"] {
        fs::remove_file(c1.file(file)).unwrap();
    }
    c1.start();
    wait_until_superseded(&mut c1);

    // The remedy works, and the node's message does not stop a server that has joined again.
    fs::remove_dir_all(c1.file("var/lib/kontiki/server/store")).unwrap();
    c1.install(&join_commands(&printed)[0]).expect_ok();
    w1.start();
    check_deployment(&c1, "web");
    assert!(c1.is_running() && c2.is_running());
}

#[test]
#[ignore = "release check: waits for a condition to expire"]
fn copy_of_a_node_is_refused_and_reported() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut w1, mut copy] = [("c1", 1), ("w1", 2), ("w1", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.72.{n}")));
    let [_, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    w1.install(&agent).expect_ok();
    check_deployment(&c1, "web");
    let directories = ["etc", "var"].map(|name| w1.file(name)).join(" ");
    copy.run(&format!("cp -a {directories} .")).expect_ok();
    for file in [
        "kontiki/config.yaml",
        "systemd/system/kontiki-agent.service",
    ] {
        let path = copy.file(&format!("etc/{file}"));
        let text = fs::read_to_string(&path).unwrap();
        let text = text.replace(&w1.file(""), &copy.file(""));
        fs::write(path, text.replace(&w1.ip, &copy.ip)).unwrap();
    }

    copy.start();

    copy.wait_for_output("cat log", "is refused and runs no pods");
    c1.wait_for_output("kontiki status", "DuplicateAgent");
    c1.wait_for_output("kubectl describe node w1", "Warning  DuplicateAgent");
    let address = "kubectl get node w1 -o jsonpath={.status.addresses[0].address}";
    assert_eq!(c1.run(address).expect_ok(), w1.ip);
    check_deployment(&c1, "later");
    assert!(!w1.run("cat log").expect_ok().contains("taken the node"));
    copy.kill();
    c1.wait_for_output("kontiki status", "no problems found");
}
