//! Runs `kontiki bench cluster` with a small load. It checks what the benchmark does and reports,
//! not how fast the server is.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;

use kontiki_tests::stores::{StoreCluster, StoreKind};
use kontiki_tests::{Cluster, run};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::machines::assert_fails_with;

fn bench(args: &str) -> Command {
    kontiki_tests::take_turn();
    let mut command = Command::new(kontiki_binary());
    command.args("bench cluster --nodes 3 --pods-per-node 4 --timeout 400".split(' '));
    command.args(args.split(' '));
    command
}

#[test]
fn every_phase_finishes_and_nodes_receive_their_feed() {
    let args = "--start --network-policies --probes 2 -o json \
                --run create,latency,restart,scale,roll,delete";
    let output = run(&mut bench(args), Duration::from_secs(600)).expect_ok();
    let reports: Value = serde_json::from_str(output.lines().next().unwrap()).unwrap();
    let phases = reports[0]["phases"].as_array().unwrap();
    let names: Vec<_> = phases.iter().map(|phase| &phase["name"]).collect();
    let expected = "register create latency restart scale roll delete";
    assert_eq!(names, expected.split(' ').collect::<Vec<_>>());
    assert!(phases[2]["network_programming_p50_ms"].is_number());
    assert_eq!(phases[3]["nodes_marked_unreachable"], 0);
}

#[test]
fn interrupted_run_deletes_its_objects_and_keeps_an_earlier_chart() {
    if !kontiki_skip::have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let chart = cluster.file("chart.svg");
    std::fs::write(&chart, "earlier").unwrap();
    let mut child = bench("--run create,idle")
        .arg("--kubeconfig")
        .arg(cluster.file("kubeconfig"))
        .arg("--chart")
        .arg(&chart)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let stderr = BufReader::new(child.stderr.take().unwrap());
    let mut lines = stderr.lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("create:")));
    assert_eq!(std::fs::read_to_string(&chart).unwrap(), "earlier");
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    let rest: Vec<String> = lines.collect();
    assert!(!child.wait().unwrap().success());
    assert!(rest.last().unwrap().contains("interrupted"), "{rest:?}");
    let args = ["get", "nodes,namespaces", "-l=kontiki.dev/bench", "-o=name"];
    assert_eq!(cluster.kubectl(&args).expect_ok().trim(), "");
}

#[test]
fn cluster_or_store_that_is_in_use_is_refused() {
    if !kontiki_skip::have("kubectl") || !kontiki_skip::have("etcdctl") {
        return;
    }
    let cluster = Cluster::start(1, 0);
    cluster.kubectl(&["run", "web", "--image=web"]).expect_ok();
    let mut command = bench("--run create");
    let output = run(
        command.env("KUBECONFIG", cluster.file("kubeconfig")),
        Duration::from_secs(600),
    );
    assert_fails_with(output, "runs pods");

    let store = StoreCluster::start(StoreKind::Kontiki, 1);
    let put = ["put", "/registry/namespaces/default", "{}"];
    store.etcdctl(&[0], &put).expect_ok();
    let address = store.endpoint(0).replace("http://", "");
    let mut command = Command::new(kontiki_binary());
    command.args("bench etcd --run put:1 --repeat 1 --duration 1s --keys 1 --endpoints".split(' '));
    let output = run(command.arg(address), Duration::from_secs(600));
    assert_fails_with(output, "holds a Kubernetes cluster");
}

#[test]
fn interrupted_run_with_its_own_server_reports_the_finished_phases() {
    let mut child = bench("--start --run create,idle")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let stderr = BufReader::new(child.stderr.take().unwrap());
    let mut lines = stderr.lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("create:")));
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    let output = child.wait_with_output().unwrap();
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(!output.status.success());
    assert!(table.contains("| create | seconds |"), "{table}");
}
