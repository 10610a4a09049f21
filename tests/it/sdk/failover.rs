//! Runs the manual's controllers and the examples for stock gRPC libraries while each server in turn
//! is frozen, and while the leader is killed.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use kontiki_tests::run::have;
use kontiki_tests::{Cluster, python};
use kontiki_wait::blocking::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::go::{GoModule, build_example};
use super::greeter::{self, Greeter};
use super::process::{Background, Frozen};
use crate::manual::{ExampleDir, node_modules};
use crate::services::leader_pid;
use crate::tidy::repo_root;

/// Starts the programs in proto/clients/examples whose language is installed.
fn start_stock_clients(cluster: &Cluster, interpreter: &Path) -> Vec<Background> {
    let examples = repo_root().join("proto/clients/examples");
    let dir = ExampleDir::new(cluster, "stock").dir;
    let config = "service-config.json";
    std::fs::copy(examples.join(config), dir.join(config)).unwrap();
    python::generate_stubs(interpreter, &dir);
    let mut commands = vec![("python", Command::new(interpreter))];
    commands[0]
        .1
        .arg(examples.join("failover.py"))
        .env("PYTHONPATH", &dir);
    if let Some(modules) = node_modules() {
        let mut node = Command::new("node");
        node.arg(examples.join("failover.js"))
            .env("NODE_PATH", modules);
        node.env(
            "KONTIKI_PROTO",
            repo_root().join("proto/api/resources.proto"),
        );
        commands.push(("javascript", node));
    }
    if let Some(binary) = build_example(&dir, &examples.join("failover.go")) {
        commands.push(("go", Command::new(binary)));
    }
    let servers = [0, 1, 2].map(|index| format!("127.0.0.1:{}", cluster.server(index)["api"]));
    let start = |(language, mut command): (&str, Command)| {
        command
            .current_dir(&dir)
            .env("KONTIKI_SERVERS", servers.join(","));
        Background::start(&mut command, dir.join(format!("{language}.out")))
    };
    commands.into_iter().map(start).collect()
}

/// Returns the names in the lines of a stock client that start with `verb`.
fn names(client: &mut Background, verb: &str) -> BTreeSet<String> {
    let lines = client.lines();
    let names = lines.iter().filter_map(|line| line.strip_prefix(verb));
    names.map(String::from).collect()
}

/// Waits until a stock client has written to each server and watched those writes.
fn check_stock_client(client: &mut Background) {
    let enough = names(client, "created ").len() + 5;
    let mut created = BTreeSet::new();
    eventually("a stock client writes", || {
        created = names(client, "created ");
        created.len() >= enough
    });
    eventually("a stock client's watch has all its writes", || {
        names(client, "watched ").is_superset(&created)
    });
    let watched = names(client, "watched ");
    eventually("no retry has created a second object", || {
        names(client, "created ").is_superset(&watched)
    });
}

#[test]
fn clients_continue_when_a_server_freezes_or_dies() {
    let Some(interpreter) = python::interpreter().filter(|_| have("kubectl") && have("etcdctl"))
    else {
        return;
    };
    let go = GoModule::install();
    let cluster = Cluster::start(3, 0);
    greeter::install_crd(&cluster);
    let mut commands = vec![
        ("py", greeter::python(&cluster, &interpreter)),
        ("rs", greeter::rust()),
    ];
    commands.extend(go.as_ref().map(|go| ("go", go.controller())));
    let start = |(namespace, command)| Greeter::start(&cluster, namespace, command, 1);
    let mut greeters: Vec<Greeter> = commands.into_iter().map(start).collect();
    let mut stock_clients = start_stock_clients(&cluster, &interpreter);
    let mut check_all = |who: &str| {
        for greeter in &mut greeters {
            greeter.greet(who);
            greeter.wait_for_message(who);
        }
        stock_clients.iter_mut().for_each(check_stock_client);
    };
    check_all("world");

    let leader = Pid::from_raw(leader_pid(&cluster).parse().unwrap());
    kill(leader, Signal::SIGKILL).unwrap();
    check_all("new leader");

    // Each watch is at one of the servers, so each has to move at least once.
    for index in 0..3 {
        eventually("all servers are ready", || {
            cluster.kontiki(&["status"]).success
        });
        let _frozen = Frozen::new(&cluster, index);
        check_all(&format!("frozen {index}"));
    }

    for greeter in &mut greeters {
        greeter.patch(
            &greeter.config_maps,
            "hello-0",
            &json!({"data": {"message": "changed"}}),
        );
        greeter.wait_for_message("frozen 2");
    }
}
