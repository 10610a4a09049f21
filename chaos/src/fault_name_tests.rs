//! Tests that a fault has one name in plans, Experiments, histories and reports.

use std::collections::BTreeSet;
use std::path::Path;

use kontiki_experiment::fault::{FaultKind, Mode, TargetKind};
use kontiki_experiment::validate::{self, Scope};
use serde_json::{Value, json};

use crate::history::file::HISTORY_FILE;
use crate::history::{FaultRecord, History};
use crate::plan::{Plan, builtin};
use crate::report::files::{JSON_FILE, write_history_and_reports};
use crate::sim::schedule::Schedule;

/// Writes a history and its report, and returns the name of each fault in them. The two must agree.
fn written_names(history: &History) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    write_history_and_reports(dir.path(), history).unwrap();
    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let in_history: Vec<String> = (read(HISTORY_FILE).lines())
        .filter_map(|line| Some(parse(line)["fault"]["kind"].as_str()?.to_owned()))
        .collect();
    let report = parse(&read(JSON_FILE));
    let in_report = report["faults"].as_array().unwrap().iter();
    let in_report: Vec<_> = in_report.map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(in_report, in_history);
    in_history
}

fn parse_plan(plan: &Value) -> Plan {
    Plan::parse(&plan.to_string()).unwrap()
}

#[test]
fn simulation_records_every_fault_under_the_name_in_its_plan() {
    // The first two need all members intact, and the last one can leave the cluster broken.
    let apart = [
        (3_000, FaultKind::BitRot),
        (23_000, FaultKind::ReplaceMember),
        (26_000, FaultKind::LyingFsync),
    ];
    let others = FaultKind::of_mode(Mode::Sim).filter(|kind| apart.iter().all(|(_, k)| k != kind));
    let mut timed: Vec<_> = (10_000..).step_by(500).zip(others).chain(apart).collect();
    timed.sort();
    let entry = |(at_ms, kind): (u64, FaultKind)| {
        let target = match kind.usual_target() {
            TargetKind::Node => "any-node",
            TargetKind::Cluster => "cluster",
            _ => "follower",
        };
        json!({"fault": kind, "where": target, "when": {"at": format!("{at_ms}ms")}, "for": "200ms"})
    };
    let plan = parse_plan(&json!({
        "name": "every-fault",
        "duration": "27s",
        "topology": {"servers": 3, "nodes": 1},
        "budget": {"mode": "beyond-model"},
        "workload": {"kv": {"clients": 1, "rate": 2}, "deployment": {"replicas": 1, "disturb": 0}},
        "schedule": timed.into_iter().map(entry).collect::<Vec<_>>(),
    }));
    let schedule = Schedule::from_plan(&plan).unwrap();
    let history = crate::sim::run::run(&schedule, false).unwrap().history;
    // The detail of a record is the label of its entry in the plan, which is the name written there.
    let labels = history.faults.iter().map(|fault| fault.detail.clone());
    let recorded: BTreeSet<_> = labels.zip(written_names(&history)).collect();
    for name in FaultKind::of_mode(Mode::Sim).map(FaultKind::name) {
        let own = recorded.iter().filter(|(label, _)| label == name);
        assert_eq!(own.map(|(_, kind)| kind).collect::<Vec<_>>(), [name]);
    }
}

#[test]
fn experiment_has_every_fault_under_the_name_in_its_plan() {
    let entry = |kind: FaultKind| {
        let target = match kind.usual_target() {
            TargetKind::Client => json!({"client": {"serviceaccount": "operator"}}),
            _ => json!({"pods": {}}),
        };
        let fault = match kind.with_defaults() {
            Some(_) => json!(kind),
            None => json!({kind.name(): {"volume": "data"}}),
        };
        json!({"fault": fault, "where": target})
    };
    let entries: Vec<_> = FaultKind::of_mode(Mode::Experiment).map(entry).collect();
    let spec = json!(parse_plan(&json!({"name": "every-fault", "schedule": entries})).experiment());
    let parsed = validate::parse(spec.clone(), &Scope::Cluster).unwrap();
    for (index, kind) in FaultKind::of_mode(Mode::Experiment).enumerate() {
        assert!(
            spec["schedule"][index]["fault"][kind.name()].is_object(),
            "{kind}"
        );
        assert_eq!(parsed.schedule[index].label(), kind.name());
    }
}

/// Real processes record the kind of the fault in their plan.
#[test]
fn printed_plans_histories_and_reports_have_the_name_of_every_fault() {
    for name in FaultKind::on_machines().map(FaultKind::name) {
        let printed = json!(builtin::plan(name).unwrap().schedule[0]);
        assert!(printed["fault"][name].is_object(), "{printed}");
    }
    let history = History {
        faults: FaultKind::ALL
            .iter()
            .copied()
            .map(FaultRecord::new)
            .collect(),
        ..History::default()
    };
    let names: Vec<_> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
    assert_eq!(written_names(&history), names);
}

#[test]
fn history_of_the_previous_version_is_checked_and_reported_with_current_names() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/0.4.0");
    let history = History::read(&dir).unwrap();
    let outcomes = crate::check::run_checks(&history);
    assert!(
        outcomes
            .iter()
            .all(|outcome| outcome.violations().is_empty())
    );
    assert_eq!(
        written_names(&history).join(" "),
        "crash power-loss delay delay loss loss duplicate delay disk-slow fsync-eio clock-jump \
         clock-drift disk-stall overload bandwidth partition flapping power-loss"
    );
}
