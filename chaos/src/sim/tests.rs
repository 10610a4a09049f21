//! Tests of the simulator's determinism and of whole simulation runs.

use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{Fault, Unsynced};

use super::run::{Outcome, run};
use super::schedule::workload::Workload;
use super::schedule::{Cut, Knobs, Schedule, ScheduledFault, Target};
use crate::check::kube;
use crate::verdict::Verdict;

const FAULT_TIME: Duration = Duration::from_secs(3);

fn run_short(seed: u64) -> Outcome {
    run(&Schedule::from_seed(seed, FAULT_TIME), false).unwrap()
}

/// Runs in a child process of [`same_seed_gives_same_trace_across_processes`].
#[test]
#[ignore = "helper that another test runs in a child process"]
fn print_trace_hash() {
    let seed = std::env::var("KONTIKI_SIM_SEED").unwrap().parse().unwrap();
    // Run another seed first, to show that it leaves no state behind.
    let other = run_short(seed + 1).hash;
    let hash = run_short(seed).hash;
    assert_ne!(other, hash);
    println!("hash {hash:032x}");
}

#[test]
fn same_seed_gives_same_trace_across_processes() {
    let seed = 11;
    let expected = format!("hash {:032x}", run_short(seed).hash);
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args([
            "--exact",
            "sim::tests::print_trace_hash",
            "--ignored",
            "--nocapture",
        ])
        .env("KONTIKI_SIM_SEED", seed.to_string());
    let child_output = String::from_utf8(child.output().unwrap().stdout).unwrap();
    assert!(
        child_output.contains(&expected),
        "expected {expected}, but the child process printed:\n{child_output}"
    );
}

#[test]
fn short_seeds_pass() {
    for seed in 0..2 {
        let outcome = run_short(seed);
        assert_eq!(
            outcome.violations,
            [],
            "kontiki chaos replay {seed} --time {}s",
            FAULT_TIME.as_secs()
        );
        assert!(
            outcome.ops["answered"] > 20 && outcome.oracle_stats.committed > 20,
            "seed {seed} completed too few operations: {:?}",
            outcome.ops
        );
    }
}

/// Replays the schedules in `chaos/seeds`, which reproduce bugs that were fixed.
#[test]
fn regression_schedules_pass() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    let files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    let schedules: Vec<_> = files
        .iter()
        .filter(|path| path.extension().is_some_and(|ext| ext == "json"))
        .collect();
    assert!(!schedules.is_empty());
    for path in schedules {
        let schedule = Schedule::parse(&std::fs::read_to_string(path).unwrap()).unwrap();
        assert_eq!(
            run(&schedule, false).unwrap().violations,
            [],
            "kontiki chaos replay {}",
            path.display()
        );
    }
}

/// The disk acknowledges fsyncs without persisting the data.
#[test]
fn lost_acknowledged_writes_are_detected() {
    let mut schedule = Schedule::from_seed(5, FAULT_TIME);
    schedule.knobs.members = 1;
    let unsynced = Unsynced::Drop;
    let fault = Fault::LyingFsync { unsynced };
    schedule.faults = vec![ScheduledFault::new(2_000, fault, Target::member(0), 500)];
    schedule.beyond_model = true;
    let outcome = run(&schedule, false).unwrap();
    assert!(
        !outcome.violations.is_empty(),
        "acknowledged writes were lost, but no check reported it"
    );
}

/// The leader is removed while it runs, or loses its disk, and a new member replaces it.
#[test]
fn members_are_removed_and_replaced() {
    for fault in [Fault::RemoveMember {}, Fault::ReplaceMember {}] {
        let generated = Schedule::from_seed(7, FAULT_TIME);
        let knobs = Knobs {
            members: 3,
            clients: 2,
            think_ms: 150,
            spares: 0,
            shuffle: 0,
            ..generated.knobs
        };
        let faults = vec![ScheduledFault::new(
            1_500,
            fault.clone(),
            Target::LEADER,
            500,
        )];
        let outcome = run(
            &Schedule {
                knobs,
                faults,
                beyond_model: false,
                ..generated
            },
            false,
        )
        .unwrap();
        assert_eq!(outcome.violations, [], "{fault:?}");
        assert_eq!(outcome.faults[fault.name()], (1, 0));
    }
}

/// Runs the faults on three members, and returns the highest term reached at each of two times,
/// given in milliseconds.
fn max_terms_at(faults: Vec<ScheduledFault>, at: [u64; 2]) -> [u64; 2] {
    let generated = Schedule::from_seed(3, Duration::from_secs(4));
    let knobs = Knobs {
        members: 3,
        spares: 0,
        shuffle: 0,
        ..generated.knobs
    };
    let outcome = run(
        &Schedule {
            knobs,
            faults,
            beyond_model: true,
            ..generated
        },
        false,
    )
    .unwrap();
    assert_eq!(outcome.violations, []);
    at.map(|ms| {
        let until = outcome
            .history
            .samples
            .iter()
            .take_while(|sample| sample.at <= ms * 1_000_000);
        until.map(|sample| sample.term).max().unwrap()
    })
}

fn fault_at(at_ms: u64, fault: Fault, target: Target) -> ScheduledFault {
    ScheduledFault::new(at_ms, fault, target, 2_000)
}

/// A vote counts only once it is on disk. Survivors that did not wait for each other's elections
/// would keep starting new ones.
#[test]
fn survivors_with_slow_disks_elect_leader_in_one_term() {
    let by = HumanDuration::millis(200);
    let slow = |member| fault_at(1_500, Fault::DiskSlow { by }, Target::member(member));
    let [before, after] = max_terms_at(
        vec![
            slow(0),
            slow(1),
            slow(2),
            fault_at(1_600, Fault::Crash {}, Target::LEADER),
        ],
        [1_600, 3_500],
    );
    assert_eq!(after, before + 1);
}

/// A new leader is elected within 1.4 times the election timeout of one second.
#[test]
fn isolated_leader_is_replaced() {
    let [before, after] = max_terms_at(
        vec![fault_at(1_500, Cut::ISOLATE.partition(), Target::LEADER)],
        [1_500, 2_950],
    );
    assert_eq!(after, before + 1);
}

/// The leader announces its failure, so the followers do not wait for the election timeout.
#[test]
fn leader_with_failed_disk_is_replaced_immediately() {
    let [before, after] = max_terms_at(
        vec![fault_at(1_500, Fault::FsyncEio {}, Target::LEADER)],
        [1_500, 1_700],
    );
    assert_eq!(after, before + 1);
}

#[derive(Debug, clap::Parser)]
enum CommandLine {
    Sim(super::cli::SimArgs),
    Replay(super::cli::ReplayArgs),
}

/// Runs a `kontiki chaos` command without building the whole binary, which takes longer:
///
/// ```text
/// KONTIKI_CHAOS="sim --seeds 5" cargo test -p kontiki-chaos -- --ignored --nocapture from_env
/// ```
#[test]
#[ignore = "takes as long as the command"]
fn run_command_from_env() {
    use clap::Parser as _;
    let line = std::env::var("KONTIKI_CHAOS").unwrap_or_default();
    let verdict =
        match CommandLine::parse_from(std::iter::once("chaos").chain(line.split_whitespace())) {
            CommandLine::Sim(args) if args.liveness => {
                super::liveness::cli::sim(&args, &AtomicBool::new(false))
            }
            CommandLine::Sim(args) => super::cli::sim(&args, &AtomicBool::new(false)),
            CommandLine::Replay(args) => super::cli::replay(&args, "test"),
        };
    assert_eq!(verdict.unwrap().exit_code, 0);
}

#[test]
fn simulation_without_faults_passes_only_as_a_baseline() {
    use clap::Parser as _;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("plan.yaml");
    let too_late = "[{when: {at: 30s}, fault: crash, for: 100ms}]";
    for (schedule, expected) in [("[]", Verdict::Pass), (too_late, Verdict::Vacuous)] {
        let plan = format!(
            "{{name: x, duration: 1s, topology: {{servers: 3}}, workload: {{kv: {{clients: 1, \
             rate: 5}}}}, schedule: {schedule}}}"
        );
        std::fs::write(&file, plan).unwrap();
        let line = [
            "chaos",
            "sim",
            "--seeds",
            "1",
            "--twice",
            "0",
            "--plan",
            file.to_str().unwrap(),
        ];
        let CommandLine::Sim(args) = CommandLine::parse_from(line) else {
            unreachable!()
        };
        assert_eq!(
            super::cli::sim(&args, &AtomicBool::new(false))
                .unwrap()
                .json["verdict"],
            serde_json::json!(expected),
            "{schedule}"
        );
    }
}

/// The results so far are reported, and no further seed starts.
#[test]
fn interrupted_simulation_stops() {
    use clap::Parser as _;
    let CommandLine::Sim(args) =
        CommandLine::parse_from(["chaos", "sim", "--seeds", "1000000", "--regress", "seeds"])
    else {
        unreachable!()
    };
    let result = super::cli::sim(&args, &AtomicBool::new(true));
    assert!(result.unwrap_err().to_string().starts_with("interrupted: "));
}

/// Runs the whole control plane twice. API servers, controllers, scheduler, agents and clients must
/// behave identically.
#[test]
fn control_plane_run_is_deterministic_and_passes() {
    let schedule = Schedule::with_nodes(4, Duration::from_secs(4), 3);
    let first = run(&schedule, false).unwrap();
    let second = run(&schedule, false).unwrap();
    assert_eq!((first.hash, first.events), (second.hash, second.events));
    assert_eq!(
        first.violations,
        [],
        "kontiki chaos replay 4 --time 4s --nodes 3"
    );
    assert!(first.ops["answered by the API"] > 0, "{:?}", first.ops);
    // Pods were bound, ran, appeared in watches, and converged.
    for check in ["K1", "K2", "K4", "K9", "K11"] {
        assert!(
            first.checks[check],
            "{check} was not exercised: {:?}",
            first.checks
        );
    }
}

/// Returns a schedule with three servers, three nodes and only the given faults, each as
/// `(start, fault, target, duration)` in seconds.
pub(super) fn cluster_schedule(
    workloads: Vec<Workload>,
    faults: &[(u64, Fault, Target, u64)],
) -> Schedule {
    let mut schedule =
        Schedule::from_plan(&crate::plan::builtin::plan("node-death").unwrap()).unwrap();
    schedule.knobs = Knobs {
        members: 3,
        nodes: 3,
        clients: 1,
        think_ms: 2_000,
        workloads: workloads.into(),
        ..schedule.knobs
    };
    schedule.faults = faults
        .iter()
        .map(|(at, fault, target, duration)| {
            ScheduledFault::new(at * 1_000, fault.clone(), *target, duration * 1_000)
        })
        .collect();
    schedule.run_ms = schedule
        .faults
        .iter()
        .map(|entry| entry.at_ms + entry.for_ms)
        .max()
        .unwrap_or(10_000);
    Schedule {
        beyond_model: true,
        ..schedule
    }
}

/// Check K3 holds even though the node's pods keep running and its agent is dead.
#[test]
#[cfg_attr(debug_assertions, ignore = "too slow without optimization")]
fn pods_of_partitioned_node_are_replaced_in_seconds() {
    let faults = [
        (10, Cut::NODE.partition(), Target::Node(0), 23),
        (11, Fault::AgentCrash {}, Target::Node(0), 22),
    ];
    let outcome = run(
        &cluster_schedule(vec![Workload::Front, Workload::Fenced], &faults),
        false,
    )
    .unwrap();
    assert_eq!(outcome.violations, []);
    let seconds: Vec<_> = crate::measure::recovery::measure_recoveries(&outcome.history)
        .iter()
        .map(|r| (r.kind, r.ms.map(|ms| ms as u64 / 1_000)))
        .collect();
    assert!(
        matches!(
            seconds[..],
            [("ReplicaSet", Some(5..=8)), ("StatefulSet", Some(18..=22))]
        ),
        "{seconds:?}"
    );
}

/// Regression test: nodes stayed connected to a partitioned or paused server beyond their grace
/// period and were considered lost. Each new session also made them briefly not ready.
#[test]
fn server_faults_replace_no_pod_and_stop_only_fenced_pods() {
    let isolate = |n: u8| {
        (
            10 + u64::from(n) * 11,
            Cut::ISOLATE.partition(),
            Target::member(n),
            10,
        )
    };
    let faults = [
        isolate(0),
        isolate(1),
        (32, Fault::Pause {}, Target::member(2), 10),
        (
            44,
            Fault::PowerLoss {
                unsynced: Unsynced::Drop,
            },
            Target::Cluster,
            15,
        ),
    ];
    let outcome = run(
        &cluster_schedule(vec![Workload::Front, Workload::Fenced], &faults),
        false,
    )
    .unwrap();
    assert_eq!(outcome.violations, []);
    assert_eq!(
        kube::object_changes(&outcome.history, kube::PODS_PREFIX)
            .iter()
            .filter_map(kube::ObjectChange::as_create)
            .count(),
        6
    );
    let nodes = kube::object_changes(&outcome.history, "/registry/minions/");
    assert!(
        nodes
            .iter()
            .filter_map(kube::ObjectChange::as_update)
            .all(|(before, after)| kube::is_condition_true(after, "Ready")
                || !kube::is_condition_true(before, "Ready"))
    );
    let stopped: Vec<_> = kube::container_runs(&outcome.history)
        .into_iter()
        .filter(|run| run.until != u64::MAX)
        .collect();
    assert!(
        stopped.len() == 3
            && stopped
                .iter()
                .all(|run| run.pod.starts_with("fenced/") && run.until > 44 * kube::SECOND),
        "{stopped:?}"
    );
}

#[test]
#[cfg_attr(debug_assertions, ignore = "too slow without optimization")]
fn every_workload_runs_and_exercises_its_checks() {
    let mut schedule = cluster_schedule(
        Workload::seed_selectable().collect(),
        &[(8, Fault::Crash {}, Target::LEADER, 1)],
    );
    schedule.knobs.steady = false;
    let outcome = run(&schedule, false).unwrap();
    assert_eq!(outcome.violations, []);
    for check in [
        "K3", "K6", "K7", "K8", "K14", "K16", "K19", "K20", "K21", "K22", "K23", "K24", "K25",
        "K27", "K28", "K29", "K31", "K32", "K33",
    ] {
        assert!(
            outcome.checks[check],
            "{check} was not exercised: {:?}",
            outcome.checks
        );
    }
}
