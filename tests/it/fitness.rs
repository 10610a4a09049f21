//! Tests that a server which cannot do its job steps aside. `kontiki chaos matrix` covers the faults
//! that need root.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;

use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

use crate::machines::{assert_fails_with, check_deployment, join_commands};

const WITH_KEYS: &str = "--encryption-provider-config keys.yaml";

fn write_keys(machine: &Machine, secret: &str) {
    let keys = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
         resources: [{{resources: [secrets], providers: [{{aesgcm: {{keys: \
         [{{name: k, secret: {secret}}}]}}}}]}}]"
    );
    fs::write(machine.file("keys.new"), keys).unwrap();
    fs::rename(machine.file("keys.new"), machine.file("keys.yaml")).unwrap();
}

#[test]
#[ignore = "release check: installs three servers"]
fn server_with_another_encryption_key_steps_aside_and_rejects_writes() {
    if !have("kubectl") {
        return;
    }
    const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
    let [mut c1, mut c2, mut c3, mut w1] = [("c1", 1), ("c2", 2), ("c3", 3), ("w1", 4)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.56.{n}")));
    for machine in [&c1, &c2, &c3] {
        write_keys(machine, KEY);
    }
    let printed = c1.install(&format!("kontiki server install {WITH_KEYS}"));
    let [server, agent, _] = join_commands(&printed.expect_ok());
    for machine in [&mut c2, &mut c3] {
        machine
            .install(&format!("{server} {WITH_KEYS}"))
            .expect_ok();
    }
    w1.install(&agent).expect_ok();

    // A server that restarts with the wrong key has rewritten nothing yet.
    c1.kill();
    write_keys(&c1, "ZmVkY2JhOTg3NjU0MzIxMA==");
    c1.start();
    // Status compares c1 with either of the others.
    c2.wait_for_output("kontiki status", "PROBLEM  c1 differs from c");
    c2.wait_for_output(
        "kontiki status",
        " in --encryption-provider-config: it uses",
    );
    c1.wait_for_output("kubectl get --raw /readyz/fit", "fit failed: settings");
    assert_fails_with(
        c1.run("kubectl create secret generic db --from-literal=a=b"),
        "accepts no writes",
    );
    check_deployment(&c2, "during");
    c2.wait_for_output("kontiki status", "follower,unfit");
    c2.wait_for_output(
        "kubectl get --raw /metrics",
        "\nkontiki_problems{machine=\"c1\",cause=\"settings\"} ",
    );

    write_keys(&c1, KEY);
    c2.wait_for_output("kontiki status", "no problems found");
    c1.run("kubectl create secret generic db --from-literal=a=b")
        .expect_ok();
}

#[test]
#[ignore = "release check: installs three servers, and waits for a watchdog"]
fn event_handler_that_loops_stops_only_one_server() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut c3, mut w1] = [("c1", 1), ("c2", 2), ("c3", 3), ("w1", 4)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.57.{n}")));
    for machine in [&mut c1, &mut c2, &mut c3] {
        machine.env.push(("KONTIKI_RECONCILE_FAULTS", "1"));
    }
    let [server, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    c3.install(&server).expect_ok();
    w1.install(&agent).expect_ok();
    check_deployment(&c2, "before");

    c2.run("kubectl create service clusterip bad --tcp=80")
        .expect_ok();
    // The server that receives this request may be the one that hangs, and never respond.
    c2.run(
        "kubectl annotate --request-timeout=5s service bad \
         chaos.kontiki.dev/reconcile=loop-in-handler",
    );
    let mut servers = [c1, c2, c3];
    eventually("the leader's watchdog ends it", || {
        !servers.iter_mut().all(Machine::is_running)
    });
    let stopped = servers.iter_mut().position(|s| !s.is_running()).unwrap();
    let healthy = &servers[(stopped + 1) % 3];
    healthy.run("kubectl label service bad a=b").expect_ok();
    check_deployment(healthy, "during");
    eventually("the Service has a Warning event", || {
        let events = healthy.run("kubectl get events").expect_ok();
        events.contains("ReconcileHung")
    });
    servers[stopped].start();
    check_deployment(&servers[stopped], "after");
    assert!(servers.iter_mut().all(Machine::is_running));
}
