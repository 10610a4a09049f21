//! Runs each of the manual's controllers in two replicas, while replicas and Raft leaders are killed
//! or frozen. Every object must be reconciled, and only by the holder of the Lease.
//!
//! A Go client without fencing runs beside them, and must fail that check.

use kontiki_tests::run::have;
use kontiki_tests::{Cluster, python};
use kontiki_wait::blocking::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::gate::Gate;
use super::go::GoModule;
use super::greeter::{self, Greeter};
use super::history::History;
use super::process::Frozen;
use crate::services::leader_pid;

const MUTANT: &str = "go-unfenced";

#[test]
fn only_the_lease_holder_writes() {
    run(&Scenario {
        rounds: 1,
        objects: 2,
        shortens_leases: true,
    });
}

#[test]
#[ignore = "release check: waits for four leases of each client to expire"]
fn only_the_lease_holder_writes_with_full_leases() {
    run(&Scenario {
        rounds: 2,
        objects: 10,
        shortens_leases: false,
    });
}

struct Scenario {
    rounds: usize,
    objects: usize,
    /// Whether the Lease of a failed replica is cut to one second, to save time.
    shortens_leases: bool,
}

fn run(scenario: &Scenario) {
    let interpreter = python::interpreter().filter(|_| have("kubectl") && have("etcdctl"));
    let (Some(interpreter), Some(go), Some(mutant)) = (
        interpreter,
        GoModule::install(),
        GoModule::install().map(GoModule::without_fencing),
    ) else {
        return;
    };
    let cluster = Cluster::start(3, 0);
    let gate = Gate::install(&cluster, &interpreter);
    greeter::install_crd(&cluster);
    let commands = [
        ("go", go.controller()),
        ("py", greeter::python(&cluster, &interpreter)),
        ("rs", greeter::rust()),
        (MUTANT, mutant.controller()),
    ];
    let mut greeters =
        commands.map(|(name, command)| Greeter::start(&cluster, name, command, scenario.objects));
    for round in 0..scenario.rounds {
        if round > 0 {
            // Either replica can lead by now, so a round starts with a new one.
            in_parallel(&mut greeters, replace_replicas);
        }
        in_parallel(&mut greeters, |greeter| {
            scenario.fail_replicas(greeter, &gate)
        });
        fail_raft_leaders(&cluster, &mut greeters);
    }
    greeters.iter().for_each(check_history);
}

fn in_parallel(greeters: &mut [Greeter], step: impl Fn(&mut Greeter) + Sync) {
    std::thread::scope(|scope| {
        for greeter in greeters {
            scope.spawn(|| step(greeter));
        }
    });
}

fn holder(greeter: &Greeter) -> Value {
    greeter.list(&greeter.leases)[0]["spec"]["holderIdentity"].take()
}

fn reconcile(greeter: &mut Greeter, who: &str) {
    greeter.greet(who);
    greeter.wait_for_message(who);
}

impl Scenario {
    /// Starts with one replica. A standby is added only while another replica leads, so the oldest
    /// is always the leader.
    fn fail_replicas(&self, greeter: &mut Greeter, gate: &Gate) {
        reconcile(greeter, "world");
        greeter.add_replica();
        self.freeze_leader_during_a_write(greeter, gate);
        greeter.add_replica();

        greeter.greet("killed replica");
        let deposed = holder(greeter);
        greeter.replicas.remove(0).signal(Signal::SIGKILL);
        self.wait_for_successor(greeter, &deposed);
        greeter.add_replica();
        greeter.wait_for_message("killed replica");
        terminate_leader(greeter);
        greeter.add_replica();
    }

    fn freeze_leader_during_a_write(&self, greeter: &mut Greeter, gate: &Gate) {
        let deposed = holder(greeter);
        gate.hold(greeter);
        let mut frozen = greeter.replicas.remove(0);
        frozen.signal(Signal::SIGSTOP);
        self.wait_for_successor(greeter, &deposed);
        gate.admit(greeter);
        // A server cancels the write when its client exits, so the client stays frozen for now.
        reconcile(greeter, "frozen replica");
        greeter.greet("thawed replica");
        frozen.signal(Signal::SIGCONT);
        frozen.expect_failure("lost the lease");
        greeter.wait_for_message("thawed replica");
    }

    fn wait_for_successor(&self, greeter: &Greeter, deposed: &Value) {
        if self.shortens_leases {
            let shorter = json!({"spec": {"leaseDurationSeconds": 1}});
            greeter.patch(&greeter.leases, "greeter", &shorter);
        }
        eventually("the standby leads", || holder(greeter) != *deposed);
    }
}

fn terminate_leader(greeter: &mut Greeter) {
    // This also shows that the leader is past its start, and handles the signal.
    reconcile(greeter, "terminating replica");
    let identity = holder(greeter);
    let mut leader = greeter.replicas.remove(0);
    leader.signal(Signal::SIGTERM);
    assert!(leader.wait().success());
    let holders = History::read(greeter).holders.into_values();
    let next = holders.skip_while(|holder| *holder != identity).nth(1);
    assert_eq!(next, Some(json!("")), "the leader must release its Lease");
    reconcile(greeter, "terminated replica");
}

/// Each failure starts while the controllers are writing.
fn fail_raft_leaders(cluster: &Cluster, greeters: &mut [Greeter]) {
    let (_, pid) = raft_leader(cluster);
    in_parallel(greeters, |greeter| greeter.greet("dying server"));
    kill(pid, Signal::SIGKILL).unwrap();
    in_parallel(greeters, |greeter| reconcile(greeter, "killed server"));

    let (index, _) = raft_leader(cluster);
    in_parallel(greeters, |greeter| greeter.greet("freezing server"));
    let _frozen = Frozen::new(cluster, index);
    in_parallel(greeters, |greeter| reconcile(greeter, "frozen server"));
}

/// Waits until all servers are ready, and returns the leader's index and process.
fn raft_leader(cluster: &Cluster) -> (usize, Pid) {
    eventually("all servers are ready", || {
        cluster.kontiki(&["status"]).success
    });
    let pid: i32 = leader_pid(cluster).parse().unwrap();
    let index = (0..3).find(|&index| cluster.server(index)["pid"] == pid);
    (index.unwrap(), Pid::from_raw(pid))
}

fn replace_replicas(greeter: &mut Greeter) {
    while let Some(mut replica) = greeter.replicas.pop() {
        replica.signal(Signal::SIGTERM);
        replica.wait();
    }
    greeter.add_replica();
}

fn check_history(greeter: &Greeter) {
    let history = History::read(greeter);
    let violations = history.violations();
    let terms = history
        .holders
        .values()
        .filter(|holder| *holder != "")
        .count();
    let summary = format!(
        "{}: {} writes in {terms} terms; by a deposed replica: [{}]",
        greeter.namespace,
        history.writes.len(),
        violations.join("; ")
    );
    println!("{summary}");
    assert!(!history.writes.is_empty(), "{summary}");
    assert_eq!(
        violations.is_empty(),
        greeter.namespace != MUTANT,
        "{summary}"
    );
}
