//! Tests that each workload produces the situation that its check looks for, and that the cluster
//! passes.

use std::time::Duration;

use kontiki_experiment::fault::Fault;

use crate::check::kube::{self, PODS_PREFIX, SECOND, array_at, disruption_reason, uid};
use crate::check::store::revision_times::RevisionTimes;
use crate::check::{Outcome, Verdict};
use crate::history::History;
use crate::plan::{HumanDuration, builtin};
use crate::sim::run::run;
use crate::sim::schedule::workload::Workload;
use crate::sim::schedule::{Cut, Schedule, Target};
use crate::sim::tests::cluster_schedule;

#[track_caller]
fn run_passing(schedule: &Schedule) -> History {
    let outcome = run(schedule, false).unwrap();
    let violations: Vec<String> = outcome.violations.iter().map(ToString::to_string).collect();
    assert!(violations.is_empty(), "{violations:#?}");
    outcome.history
}

/// Returns a ten-second schedule without faults, with one server, two nodes and active operators.
fn busy_schedule(workloads: Vec<Workload>) -> Schedule {
    let mut schedule = cluster_schedule(workloads, &[]);
    schedule.knobs.members = 1;
    schedule.knobs.nodes = 2;
    schedule.knobs.steady = false;
    schedule
}

#[track_caller]
fn assert_exercised(outcome: &Outcome, counter: &str, at_least: u64) {
    assert_eq!(outcome.verdict, Verdict::Pass, "{outcome:?}");
    assert!(
        outcome
            .counts
            .get(counter)
            .is_some_and(|count| *count >= at_least),
        "{counter}: {outcome:?}"
    );
}

#[test]
fn rest_watchers_lose_no_event_when_they_are_cut_inside_transactions() {
    let history = run_passing(&busy_schedule(vec![Workload::Transactions]));
    assert_exercised(
        &kube::rest_watch::check(&history),
        "disconnects inside a transaction",
        5,
    );
}

#[test]
fn pods_that_stop_slowly_are_terminal_only_afterwards() {
    let history = run_passing(&busy_schedule(vec![Workload::Deadlines]));
    assert_exercised(
        &kube::pod_phase::check(&history),
        "containers of terminal pods",
        1,
    );
    assert!(
        kube::object_changes(&history, PODS_PREFIX)
            .iter()
            .filter_map(|step| step.after.as_ref())
            .any(|pod| pod["status"]["reason"] == "DeadlineExceeded")
    );
}

#[test]
fn compromised_node_changes_only_what_it_may() {
    let history = run_passing(&busy_schedule(vec![Workload::Rogue]));
    assert_exercised(
        &kube::node_restriction::check(&history),
        "forbidden attempts",
        24,
    );
}

#[test]
fn small_pod_is_bound_promptly_behind_pods_that_fit_nowhere() {
    let history = run_passing(&cluster_schedule(vec![Workload::Backlog], &[]));
    assert_exercised(
        &kube::starvation::check(&history),
        "pods behind a backlog",
        1,
    );
}

#[test]
#[ignore = "release check: simulates a cluster for about a minute"]
fn experiments_continue_under_a_new_leader() {
    let kill = |second| (second, Fault::Crash {}, Target::LEADER, 1);
    let mut schedule = cluster_schedule(vec![Workload::Experiments], &[kill(7), kill(11)]);
    schedule.knobs.nodes = 2;
    schedule.knobs.steady = false;
    let outcome = kube::experiments::check(&run_passing(&schedule));
    assert_exercised(&outcome, "pods deleted by experiments", 1);
}

/// Runs only 17 minutes of the plan, which is long enough for one volume to fail, the first token
/// to expire and a certificate to be renewed. `cargo verify release` runs the whole plan.
#[test]
#[ignore = "release check: simulates a cluster for about a minute"]
fn mounted_files_tokens_and_certificates_stay_fresh() {
    let mut plan = builtin::plan("long-running").unwrap();
    plan.duration = HumanDuration::secs(17 * 60);
    let outcome = kube::mounts::check(&run_passing(&Schedule::from_plan(&plan).unwrap()));
    assert_exercised(&outcome, "file updates", 10);
    assert_exercised(&outcome, "certificate renewals", 1);
}

/// The seed must both stop the fenced pod and replace it. Otherwise no check could detect a control
/// plane that does not wait for the lease (M40), or a node that does not enforce it (M74).
#[test]
#[ignore = "release check: simulates a cluster for about a minute"]
fn failover_seed_stops_a_fenced_pod_and_then_replaces_it() {
    let history = run_passing(&Schedule::with_nodes(3, Duration::from_secs(20), 3));
    assert_exercised(
        &kube::starvation::check(&history),
        "pods behind a backlog",
        1,
    );
    let steps = kube::object_changes(&history, PODS_PREFIX);
    let failed_over = steps
        .iter()
        .filter_map(|step| step.after.as_deref())
        .find(|pod| disruption_reason(pod) == "FailedOver")
        .unwrap();
    let runs = kube::container_runs(&history);
    let old = runs.iter().find(|run| run.uid == uid(failed_over)).unwrap();
    let new = runs
        .iter()
        .find(|run| run.pod == old.pod && run.uid != old.uid)
        .unwrap();
    assert!(
        new.from < history.last_heal_time(),
        "the replacement starts while the node is cut off"
    );
    let lease_revoked = |pod: &serde_json::Value| {
        array_at(pod, "/status/conditions")
            .iter()
            .any(|condition| condition["reason"] == "Revoked")
    };
    let revoked = steps
        .iter()
        .find(|step| step.after.as_deref().is_some_and(lease_revoked))
        .unwrap();
    let revoked_at = RevisionTimes::new(&history)
        .existed_by(revoked.revision)
        .unwrap();
    assert!(
        revoked_at + SECOND / 2 < old.until,
        "the pod still runs when its lease is revoked"
    );
}

/// The workload must replace an endpoint in a slice that has already shrunk. If the slice grew
/// again, mutant M80 (a proxy that ignores shrinking slices) would recover before a check noticed.
#[test]
fn endpoint_is_replaced_in_a_slice_that_has_shrunk() {
    let history = run_passing(&busy_schedule(vec![Workload::Front]));
    let prefix = "/registry/endpointslices/front/front-";
    let final_slices = kube::final_objects(&history, prefix);
    let (key, final_slice) = final_slices.first_key_value().unwrap();
    let steps = kube::object_changes(&history, key);
    let versions = steps
        .iter()
        .filter_map(|step| step.after.as_deref())
        .map(|slice| array_at(slice, "/endpoints"));
    // Under M80, the proxy is left with the most recent version of the slice that had the most
    // endpoints.
    let kept = versions.max_by_key(|endpoints| endpoints.len()).unwrap();
    let is_gone =
        |endpoint: &serde_json::Value| !array_at(final_slice, "/endpoints").contains(endpoint);
    assert!(
        kept.iter()
            .any(|endpoint| endpoint["conditions"]["ready"] == true && is_gone(endpoint)),
        "{kept:?}"
    );
    assert_exercised(
        &kube::dataplane::check_stale_routes(&history),
        "connections",
        1,
    );
}

#[test]
fn pods_leave_tainted_devices_across_a_change_of_leader() {
    let kill = (5, Fault::Crash {}, Target::LEADER, 1);
    let mut schedule = cluster_schedule(vec![Workload::Devices], &[kill]);
    schedule.knobs.nodes = 2;
    schedule.knobs.steady = false;
    schedule.knobs.informer_lag_ms = 50;
    let history = run_passing(&schedule);
    assert_exercised(
        &kube::device_taints::check(&history),
        "evictions for device taints",
        1,
    );
    assert_exercised(
        &kube::devices::check(&history),
        "pods with extended resources",
        2,
    );
}

/// Two allocations must fall within the informer's lag. Only then does the scheduler depend on its
/// cache of assumed devices, which mutant M87 breaks.
#[test]
fn scheduler_allocates_a_second_device_before_its_informer_shows_the_first() {
    let mut schedule = busy_schedule(vec![Workload::Devices]);
    schedule.knobs.informer_lag_ms = 50;
    let history = run_passing(&schedule);
    let times = RevisionTimes::new(&history);
    let steps = kube::object_changes(&history, "/registry/resourceclaims/");
    let is_allocated = |claim: &serde_json::Value| claim["status"]["allocation"].is_object();
    let allocations = steps.iter().filter(|step| {
        step.as_update()
            .is_some_and(|(before, after)| !is_allocated(before) && is_allocated(after))
    });
    let allocation_times: Vec<u64> = allocations
        .filter_map(|step| times.existed_by(step.revision))
        .collect();
    assert!(
        allocation_times
            .windows(2)
            .any(|pair| pair[1] - pair[0] < 40 * SECOND / 1_000),
        "{allocation_times:?}"
    );
}

#[test]
fn node_that_is_only_cut_off_keeps_its_pods_and_the_last_endpoints() {
    let cuts = [0, 1].map(|node| {
        (
            8 + 14 * u64::from(node),
            Cut::NODE.partition(),
            Target::Node(node),
            10,
        )
    });
    let mut schedule = cluster_schedule(vec![Workload::Front, Workload::Addresses], &cuts);
    schedule.knobs.members = 1;
    schedule.knobs.nodes = 2;
    let history = run_passing(&schedule);
    assert_exercised(&kube::harmless::check(&history), "suspicions", 2);
}

/// Without a writer of each kind on the silent node, no check could detect the mutants M120 to M123.
#[test]
#[ignore = "release check: simulates a cluster for about two minutes"]
fn false_alarms_hit_each_kind_of_writer_and_only_a_fenced_volume_moves() {
    let run_seed = |seed| run_passing(&Schedule::with_nodes(seed, Duration::from_secs(20), 3));
    let false_alarm = kube::one_writer::check(&run_seed(45));
    assert_exercised(&false_alarm, "writers on faulty nodes", 3);
    let node_deleted = kube::one_writer::check(&run_seed(53));
    assert_exercised(&node_deleted, "volumes that moved", 1);
}

#[test]
fn addresses_leave_frozen_servers_and_nodes_and_never_have_two_owners() {
    let pause = |second, member| (second, Fault::Pause {}, Target::member(member), 4);
    let faults = [
        pause(9, 0),
        (9, Cut::NODE.partition(), Target::Node(0), 14),
        pause(15, 1),
        pause(21, 2),
    ];
    let mut schedule = cluster_schedule(vec![Workload::Addresses], &faults);
    schedule.knobs.nodes = 2;
    let history = run_passing(&schedule);
    assert_exercised(&crate::check::users::one_owner::check(&history), "moves", 1);
    assert_exercised(&kube::load_balancer::check(&history), "moves", 1);
}
