//! Tests that `kontiki machine remove` leaves nothing with which a login or a node can go on.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_wait::blocking::until_ok;
use serde_json::Value;

use crate::machines::{SERVER_PKI, assert_fails_with, check_deployment, join_commands};

const REVOKED: &str = "the token was revoked";

#[test]
fn removed_login_cannot_return_with_any_earlier_token() {
    let [mut c1, mut restored, laptop] = [("c1", 1), ("restored", 2), ("laptop", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.71.{n}")));
    let [server, _, admin] = join_commands(&c1.install("kontiki server install").expect_ok());
    let token = |machine: &Machine, args: &str| {
        let line = format!("kontiki token create {args}");
        machine.run(&line).expect_ok()
    };
    let [first, second, of_joe] =
        ["jane", "jane", "joe"].map(|name| token(&c1, &format!("user --name {name}")));
    laptop.run(&first).expect_ok();
    c1.run("kontiki machine remove jane").expect_ok();
    assert_fails_with(laptop.run(&second), REVOKED);

    laptop.run(&format!("{admin} --name ann")).expect_ok();
    let spare = token(&c1, "admin");
    let made_by_ann = token(&laptop, "user --name helper --group ops");
    c1.run("kontiki machine remove ann").expect_ok();
    let server_token = server.rsplit(' ').next().unwrap();
    let as_server = format!("kontiki login {} --token {server_token}", c1.api_addr());
    for login in [&admin, &spare, &as_server] {
        assert_fails_with(laptop.run(&format!("{login} --name other")), REVOKED);
    }
    assert_fails_with(laptop.run(&made_by_ann), REVOKED);
    for login in [of_joe, token(&c1, "user --name jane"), token(&c1, "admin")] {
        laptop.run(&login).expect_ok();
    }

    // A restore keeps the removals, and prints tokens that are newer.
    let save = format!(
        "kontiki snapshot save backup.db --endpoints {} --cacert {SERVER_PKI}/store-ca.crt \
         --cert {SERVER_PKI}/store.crt --key {SERVER_PKI}/store.key",
        c1.store_addr()
    );
    c1.run(&save).expect_ok();
    c1.kill();
    restored.take_address_of(&c1);
    let restore = format!("kontiki server install --restore {}", c1.file("backup.db"));
    let [_, _, new_admin] = join_commands(&restored.install(&restore).expect_ok());
    assert_fails_with(restored.run(&format!("{admin} --name ann")), REVOKED);
    restored.run(&format!("{new_admin} --name new")).expect_ok();
}

#[test]
fn tokens_logins_and_removals_are_audited_without_their_secrets() {
    let [mut c1, laptop] =
        [("c1", 1), ("laptop", 2)].map(|(name, n)| Machine::new(name, &format!("127.25.72.{n}")));
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
        rules: [{level: RequestResponse, resources: [{group: '*', resources: ['*']}]}]}";
    std::fs::write(c1.file("policy"), policy).unwrap();
    c1.install("kontiki server install --audit-policy-file policy --audit-log-path audit")
        .expect_ok();
    let login = c1.run("kontiki token create admin").expect_ok();
    laptop.run(&format!("{login} --name ann")).expect_ok();
    c1.run("kontiki machine remove ann").expect_ok();
    assert_fails_with(laptop.run(&login), REVOKED);

    let [created, logged_in, removed, refused] = until_ok("four events are logged", || {
        let log = std::fs::read_to_string(c1.file("audit")).unwrap();
        assert!(!log.contains(login.trim().rsplit('.').next().unwrap()));
        let events = log.lines().flat_map(serde_json::from_str::<Value>);
        let events = events.filter(|event| {
            event["objectRef"]["apiGroup"] == "machine.kontiki.dev" && event["verb"] != "list"
        });
        <[Value; 4]>::try_from(Vec::from_iter(events))
    });
    let annotation =
        |event: &Value, key| event["annotations"][format!("machine.kontiki.dev/{key}")].clone();
    assert_eq!(annotation(&created, "role"), "admin");
    assert_eq!(
        annotation(&logged_in, "token-id"),
        created["objectRef"]["name"]
    );
    assert_eq!(logged_in["objectRef"]["name"], "ann");
    assert_eq!(removed["objectRef"]["name"], "ann");
    assert_eq!(removed["user"]["username"], "kontiki-admin:c1");
    assert_eq!(refused["responseStatus"]["code"], 403);
}

#[test]
fn node_with_pods_is_removed_only_by_force_and_then_stops_them() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut w1, mut w2] = [("c1", 1), ("w1", 2), ("w2", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.74.{n}")));
    let [_, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    w1.install(&agent).expect_ok();
    check_deployment(&c1, "web");
    w2.install(&agent).expect_ok();
    assert_fails_with(c1.run("kontiki machine remove w1"), "kubectl drain w1");
    c1.run("kontiki machine remove w2").expect_ok();
    w2.wait_for_output("cat log", "this node was removed");
    let stopped_pods = "grep -c what.:.stopped var/lib/kontiki/agent/hollow.jsonl";
    assert_eq!(w1.run(stopped_pods).stdout, "0\n");

    // The agent learns of a removal that it has missed.
    w1.kill();
    c1.run("kontiki machine remove w1 --force").expect_ok();
    w1.start();
    w1.wait_for_output(stopped_pods, "2\n");
    w1.install(&agent).expect_ok();
    check_deployment(&c1, "again");
}
