//! Tests for parsing, validating and scheduling plans.

use std::time::Duration;

use super::*;

fn parse_error(text: &str) -> String {
    Plan::parse(text).expect_err(text).to_string()
}

#[test]
fn module_doc_example_parses() {
    let text: String = include_str!("mod.rs")
        .lines()
        .skip_while(|line| !line.contains("```yaml"))
        .skip(1)
        .take_while(|line| !line.contains("```"))
        .map(|line| {
            format!(
                "{}\n",
                line.trim_start_matches("//!")
                    .strip_prefix(' ')
                    .unwrap_or_default()
            )
        })
        .collect();
    let plan = Plan::parse(&text).unwrap();
    assert_eq!(
        (plan.name.as_str(), plan.schedule.len(), plan.topology.disk),
        ("leader-cut-off", 1, Disk::Ext4)
    );
}

#[test]
fn validation_errors_name_the_field() {
    let entry = |rest: &str| format!("name: x\nschedule:\n  - {{{rest}}}\n");
    for (text, field) in [
        ("name: x\nnonsense: 1\n".to_owned(), "nonsense"),
        ("name: Bad Name\n".into(), "name: "),
        (
            "name: x\ntopology: {servers: 0}\n".into(),
            "topology.servers: ",
        ),
        (
            "name: x\ntopology: {servers: many}\n".into(),
            "topology.servers: ",
        ),
        ("name: x\nduration: 0s\n".into(), "duration: "),
        ("name: x\nduration: 5\n".into(), "duration: "),
        (
            "name: x\nworkload: {kv: {keys: 0}}\n".into(),
            "workload.kv.keys: ",
        ),
        (
            "name: x\nworkload: {kv: {mix: {get: 0, put: 0, cas: 0, delete: 0}}}\n".into(),
            "workload.kv.mix: ",
        ),
        (
            "name: x\ntopology: {nodes: 0}\nworkload: {deployment: {}}\n".into(),
            "workload.deployment: ",
        ),
        (
            "name: x\nexpect: {checks: [nonsense]}\n".into(),
            "expect.checks[0]: ",
        ),
        (
            "name: x\nbudget: {impaired: 2}\n".into(),
            "budget.impaired: ",
        ),
        (entry("when: {}, fault: crash"), "schedule[0].when: "),
        (
            entry("when: {at: 1s, every: 2s}, fault: crash"),
            "schedule[0].when: ",
        ),
        (
            entry("when: {at: 1s, p: 0.5}, fault: crash"),
            "schedule[0].when.p: ",
        ),
        (
            entry("when: {event: elected, p: 2}, fault: crash"),
            "schedule[0].when.p: ",
        ),
        (
            entry("when: {at: 1s}, fault: nonsense"),
            "schedule[0].fault",
        ),
        (entry("when: {at: 1s}, fault: flush"), "schedule[0].fault: "),
        (
            entry("when: {at: 1s}, fault: {loss: {ports: [80]}}"),
            "schedule[0].fault.loss.ports: ",
        ),
        (
            entry("when: {at: 1s}, fault: {loss: {percent: 0}}"),
            "schedule[0].fault.loss.percent: ",
        ),
        (
            entry("when: {at: 1s}, fault: {loss: {percents: 7}}"),
            "schedule[0].fault.loss",
        ),
        (
            entry("when: {at: 1s}, fault: {clock-drift: {ppm: -2147483648}}"),
            "schedule[0].fault.clock-drift.ppm: ",
        ),
        (
            entry("when: {at: 1s}, fault: crash, for: 2h"),
            "schedule[0].for: ",
        ),
        (
            entry("when: {at: 1s}, fault: crash, where: {server: 4}"),
            "schedule[0].where: ",
        ),
        (
            entry("when: {at: 1s}, fault: crash, where: any-node"),
            "schedule[0].where: ",
        ),
        (
            entry("when: {at: 1s}, fault: node-freeze, where: leader"),
            "schedule[0].where: ",
        ),
        (
            entry("when: {at: 1s}, fault: crash, where: {servers: 2}"),
            "schedule[0].where: ",
        ),
        (
            entry("when: {at: 1s}, fault: power-loss, where: all-servers"),
            "schedule[0].where: ",
        ),
        (
            entry("when: {at: 1s}, fault: lying-fsync"),
            "schedule[0].fault: ",
        ),
    ] {
        let error = parse_error(&text);
        assert!(error.contains(field), "{text}\n-> {error}");
    }
    assert!(parse_error("a: [").contains("not valid YAML"));
    assert!(
        Plan::find("nonsense")
            .unwrap_err()
            .to_string()
            .contains("leader-kill")
    );
}

#[test]
fn budget_allows_beyond_model_faults_and_scales_with_servers() {
    let text = "name: x\nbudget: {mode: beyond-model}\nschedule: [{when: {at: 1s}, fault: \
                power-loss, where: all-servers}]\n";
    assert_eq!(Plan::parse(text).unwrap().budget.mode, Mode::BeyondModel);
    let five_servers = "name: x\ntopology: {servers: 5}\nschedule: [{when: {at: 1s}, fault: \
        crash, where: {servers: 2}}]\n";
    assert_eq!(Plan::parse(five_servers).unwrap().max_impaired(), 2);
}

#[test]
fn builtin_plans_are_valid_and_round_trip() {
    for name in builtin::names() {
        let plan = builtin::plan(name).unwrap();
        plan.validate().unwrap_or_else(|e| panic!("{name}: {e}"));
        assert_eq!(
            Plan::parse(&plan.to_yaml().unwrap()).unwrap(),
            plan,
            "{name}"
        );
        assert_eq!(plan.name, name);
    }
    let bench = builtin::bench(Fault::Crash {}, 30);
    bench.validate().unwrap();
    assert_eq!(bench.injections().len(), 30);
}

#[test]
fn injections_are_deterministic_and_independent_per_entry() {
    let two_entries = "name: x\nschedule:\n  - {when: {every: 3s..5s}, fault: crash, for: \
        1s..2s}\n  - {when: {every: 7s..9s}, fault: pause}\n";
    let plan = Plan::parse(two_entries).unwrap();
    let injections = plan.injections();
    assert_eq!(
        injections,
        plan.injections(),
        "the same seed must give the same injections"
    );
    assert!(injections.is_sorted_by_key(|i| i.at));
    assert!(injections.iter().all(|i| i.at < Duration::from_secs(60)));
    let crashes: Vec<_> = injections
        .iter()
        .filter(|i| i.entry_index == 0)
        .cloned()
        .collect();
    assert!((11..=20).contains(&crashes.len()), "{}", crashes.len());
    let mut first_only = plan.clone();
    first_only.schedule.pop();
    assert_eq!(
        first_only.injections(),
        crashes,
        "removing the second entry must not change the first"
    );
    let other_seed = Plan { seed: 2, ..plan };
    assert_ne!(other_seed.injections(), injections);
}

#[test]
fn schema_lists_every_fault_and_rejects_unknown_fields() {
    let schema = Plan::schema().to_string();
    for info in FaultKind::on_machines().map(FaultKind::info) {
        assert!(
            schema.contains(&format!("\"{}\"", info.name)) && schema.contains(info.description),
            "{}",
            info.name
        );
    }
    assert!(schema.contains("additionalProperties\":false"));
}

#[test]
fn printed_plan_reads_like_a_written_one() {
    let yaml = builtin::plan("leader-kill").unwrap().to_yaml().unwrap();
    assert!(yaml.starts_with("name: leader-kill\n"), "{yaml}");
    assert!(yaml.contains(" fault: crash\n"), "{yaml}");
    for empty in ["null", "\"\"", "[]", "{}"] {
        assert!(!yaml.contains(empty), "{yaml}");
    }
}
