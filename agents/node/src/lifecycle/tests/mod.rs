//! Tables of decisions and statuses.

mod fields;
mod ordering;
mod phases;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use serde_json::{Value, json};

use super::backoff::{Backoff, FIRST_MS};
use super::decide::{backs_off, charge_restart, decide, due_probes};
use super::memory::{Actuated, Blocked, EVICTED, Op, PodMemory, Purge, Verdict};
use super::outcome::{Outcome, outcome};
use super::probe::{ProbeKind, ProbeMemory, Timing};
use super::resize::Allotment;
use super::seen::{ContainerSeen, PodSeen, SandboxSeen, SeenState};
use super::status::{NodeFacts, same, status};
use super::step::Step;
use super::{container, container_hash, removed};

/// Containers: name, attempt, state.
type Shape<'a> = &'a [(&'a str, u32, SeenState)];

const NOW: i64 = 1_000_000_000;

fn pod_with(spec: Value) -> Pod {
    let meta = json!({"name": "p", "namespace": "n", "uid": "u"});
    serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
}

fn pod(policy: &str) -> Pod {
    pod_with(json!({"restartPolicy": policy, "containers": [{"name": "a", "image": "i:1"}]}))
}

fn deleted(mut pod: Pod, grace: i64) -> Pod {
    pod.metadata.deletion_timestamp = Some(crate::time::to_time(NOW));
    pod.metadata.deletion_grace_period_seconds = Some(grace);
    pod
}

fn ready_memory() -> PodMemory {
    let mut memory = PodMemory { volumes_ready: true, first_seen_ms: NOW, ..PodMemory::default() };
    memory.image_ready.extend(["a", "b", "init", "side", "look"].map(str::to_owned));
    memory
}

fn sandbox(attempt: u32, ready: bool) -> SandboxSeen {
    SandboxSeen { id: format!("s{attempt}"), attempt, ready, created_ms: NOW, ips: vec!["10.0.0.2".into()], lacks_address: false }
}

fn seen_of(pod: &Pod, containers: Shape<'_>) -> PodSeen {
    let containers = containers.iter().map(|(name, attempt, state)| ContainerSeen {
        id: format!("{name}{attempt}"),
        sandbox: "s0".into(),
        name: (*name).to_owned(),
        attempt: *attempt,
        state: state.clone(),
        image: "i:1".into(),
        image_id: "sha256:1".into(),
        hash: container(pod, name).map(container_hash).unwrap_or_default(),
        created_ms: NOW + i64::from(*attempt),
        resources: None,
        pod_resources: None,
        user: None,
        sealed: Vec::new(),
    });
    let mut seen = PodSeen { sandboxes: vec![sandbox(0, true)], containers: containers.collect() };
    seen.sort();
    seen
}

/// The same containers after their sandbox has stopped.
fn stopped(seen: PodSeen) -> PodSeen {
    PodSeen { sandboxes: vec![SandboxSeen { ips: Vec::new(), ..sandbox(0, false) }], ..seen }
}

/// What the runtime shows, with the containers that only the status still knows.
fn restored(pod: &Pod, mut seen: PodSeen) -> PodSeen {
    removed::restore(pod, &mut seen);
    seen
}

fn phase(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> String {
    show(pod, seen, memory).phase.unwrap()
}

fn running() -> SeenState {
    SeenState::Running { started_ms: NOW }
}

fn exited(code: i32) -> SeenState {
    let reason = if code == 0 { "Completed" } else { "Error" };
    SeenState::Exited { code, reason: reason.into(), message: String::new(), started_ms: NOW - 1_000, finished_ms: NOW }
}

fn start(name: &str, attempt: u32) -> Step {
    Step::StartContainer { name: name.into(), attempt, sandbox: "s0".into() }
}

fn steps(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> Vec<Step> {
    decide(pod, seen, memory, NOW).steps
}

fn stops(steps: &[Step]) -> Vec<(&str, i64)> {
    steps.iter().filter_map(|s| if let Step::StopContainer { id, grace, .. } = s { Some((id.as_str(), *grace)) } else { None }).collect()
}

#[test]
fn an_evicted_pod_has_failed_only_when_it_has_stopped_and_then_leaves_nothing() {
    let pod = pod("Always");
    let verdict = Some(Verdict { reason: EVICTED.into(), message: "short".into() });
    let mut memory = PodMemory { verdict, purge: Some(Purge { since_ms: NOW, grace: 5, disrupted: true }), holds: true, ..ready_memory() };
    let phase = |seen: &PodSeen, memory: &PodMemory| phase(&pod, seen, memory);
    let mut seen = seen_of(&pod, &[("a", 0, SeenState::Running { started_ms: NOW })]);
    assert!(matches!(decide(&pod, &seen, &memory, NOW).steps[..], [Step::StopContainer { grace: 5, .. }]));
    assert_eq!(phase(&seen, &memory), "Running");
    (seen.containers, seen.sandboxes, memory.released) = (Vec::new(), vec![sandbox(0, false)], ["s0".to_owned()].into());
    assert_eq!(phase(&seen, &memory), "Failed");
    assert_eq!(decide(&pod, &seen, &memory, NOW).steps, [Step::CleanUp]);
    memory.purge = None;
    assert_eq!(decide(&pod, &seen, &memory, NOW).steps, [Step::Release], "any other that has ended keeps its logs");
}

#[test]
fn a_pod_is_brought_up_step_by_step() {
    let pod = pod("Always");
    let mut memory = PodMemory::default();
    assert_eq!(steps(&pod, &PodSeen::default(), &memory), [Step::PrepareVolumes]);
    memory.in_flight.insert(Op::Volumes);
    assert_eq!(steps(&pod, &PodSeen::default(), &memory), [], "it is being done");
    memory = PodMemory { volumes_ready: true, ..PodMemory::default() };
    assert_eq!(steps(&pod, &PodSeen::default(), &memory), [Step::CreateSandbox { attempt: 0, dead: vec![] }]);
    let seen = seen_of(&pod, &[]);
    assert_eq!(steps(&pod, &seen, &memory), [Step::PullImage { name: "a".into() }]);
    memory.image_ready.insert("a".into());
    assert_eq!(steps(&pod, &seen, &memory), [start("a", 0)]);
    assert_eq!(steps(&pod, &seen_of(&pod, &[("a", 0, running())]), &PodMemory { volumes_ready: true, ..PodMemory::default() }), []);
}

#[test]
fn an_agent_that_was_restarted_touches_nothing_that_runs() {
    let pod = pod("Always");
    let seen = seen_of(&pod, &[("a", 3, running())]);
    assert_eq!(steps(&pod, &seen, &PodMemory::default()), [Step::PrepareVolumes], "which is idempotent");
    assert_eq!(steps(&pod, &seen, &ready_memory()), []);
}

#[test]
fn restart_policy_and_exit_code_decide() {
    let table = [
        ("Always", 0, Outcome::Open),
        ("Always", 1, Outcome::Open),
        ("OnFailure", 0, Outcome::Succeeded),
        ("OnFailure", 1, Outcome::Open),
        ("Never", 0, Outcome::Succeeded),
        ("Never", 1, Outcome::Failed),
    ];
    for (policy, code, expected) in table {
        let pod = pod(policy);
        let seen = seen_of(&pod, &[("a", 0, exited(code))]);
        assert_eq!(outcome(&pod, &seen, &ready_memory()), expected, "{policy} {code}");
        let next = steps(&pod, &seen, &ready_memory());
        let expected = if expected == Outcome::Open { vec![start("a", 1)] } else { vec![Step::StopSandbox { id: "s0".into() }] };
        assert_eq!(next, expected, "{policy} {code}");
    }
}

#[test]
fn crashes_wait_longer_each_time() {
    let pod = pod("Always");
    let mut memory = ready_memory();
    let first = seen_of(&pod, &[("a", 0, exited(1))]);
    assert_eq!(steps(&pod, &first, &memory), [start("a", 1)], "the first restart is at once");
    charge_restart(&mut memory, &pod, first.latest("a"), NOW);
    let second = seen_of(&pod, &[("a", 1, exited(1)), ("a", 0, exited(1))]);
    let decision = decide(&pod, &second, &memory, NOW + 1);
    assert_eq!((decision.steps, decision.recheck_ms), (vec![], Some(NOW + FIRST_MS)));
    assert_eq!(decide(&pod, &second, &memory, NOW + FIRST_MS).steps, [start("a", 2)]);
    charge_restart(&mut memory, &pod, second.latest("a"), NOW + FIRST_MS);
    assert_eq!(memory.crashes["a"].delay_ms, 2 * FIRST_MS);
    let mut other = pod.clone();
    other.spec.as_mut().unwrap().containers[0].image = Some("another".into());
    charge_restart(&mut memory, &other, second.latest("a"), NOW + FIRST_MS);
    assert_eq!(memory.crashes["a"].delay_ms, 0, "another image is not to blame");
    // An agent that has forgotten the count waits the shortest time, not none.
    assert_eq!(decide(&pod, &second, &ready_memory(), NOW + 1).recheck_ms, Some(NOW + FIRST_MS));
}

#[test]
fn init_containers_run_one_after_the_other() {
    let spec = json!({"initContainers": [{"name": "init", "image": "i:1"}, {"name": "side", "image": "i:1", "restartPolicy": "Always"}],
        "containers": [{"name": "a", "image": "i:1"}, {"name": "b", "image": "i:1"}]});
    let pod = pod_with(spec);
    let memory = ready_memory();
    let table: [(Shape<'_>, Vec<Step>); 6] = [
        (&[], vec![start("init", 0)]),
        (&[("init", 0, running())], vec![]),
        (&[("init", 0, exited(1))], vec![start("init", 1)]),
        (&[("init", 0, exited(0))], vec![start("side", 0)]),
        (&[("init", 0, exited(0)), ("side", 0, running())], vec![start("a", 0), start("b", 0)]),
        (&[("side", 0, exited(1)), ("a", 0, running()), ("b", 0, running())], vec![start("side", 1)]),
    ];
    for (containers, expected) in table {
        assert_eq!(steps(&pod, &seen_of(&pod, containers), &memory), expected, "{containers:?}");
    }
}

#[test]
fn an_init_container_that_fails_for_good_fails_the_pod() {
    let spec = json!({"restartPolicy": "Never", "initContainers": [{"name": "init"}], "containers": [{"name": "a"}]});
    let pod = pod_with(spec);
    let seen = seen_of(&pod, &[("init", 0, exited(2))]);
    assert_eq!(outcome(&pod, &seen, &ready_memory()), Outcome::Failed);
}

#[test]
fn a_dead_sandbox_is_replaced_after_its_containers() {
    let pod = pod("Always");
    let mut seen = seen_of(&pod, &[("a", 0, running())]);
    seen.sandboxes = vec![sandbox(0, false)];
    assert_eq!(stops(&steps(&pod, &seen, &ready_memory())), [("a0", 30)]);
    let mut seen = seen_of(&pod, &[("a", 0, exited(137))]);
    seen.sandboxes = vec![sandbox(0, false)];
    let replaced = Step::CreateSandbox { attempt: 1, dead: vec!["s0".into()] };
    assert_eq!(steps(&pod, &seen, &ready_memory()), [replaced], "and gives back its address");
    seen.sandboxes = vec![sandbox(1, true), sandbox(0, false)];
    let next = steps(&pod, &seen, &ready_memory());
    assert_eq!(next[0], Step::StartContainer { name: "a".into(), attempt: 1, sandbox: "s1".into() });
}

#[test]
fn a_finished_pod_gives_back_the_address_of_a_dead_sandbox() {
    let pod = pod("Never");
    let mut seen = seen_of(&pod, &[("a", 0, exited(0))]);
    seen.sandboxes = vec![sandbox(0, false)];
    let mut memory = ready_memory();
    assert_eq!(steps(&pod, &seen, &memory), [Step::StopSandbox { id: "s0".into() }]);
    memory.released.insert("s0".into());
    assert_eq!(steps(&pod, &seen, &memory), [], "once");
}

#[test]
fn deletion_goes_from_containers_to_sidecars_to_nothing() {
    let spec = json!({"initContainers": [{"name": "init", "restartPolicy": "Always"}, {"name": "side", "restartPolicy": "Always"}],
        "containers": [{"name": "a"}]});
    let pod = deleted(pod_with(spec), 7);
    let mut memory = ready_memory();
    let seen = seen_of(&pod, &[("init", 0, running()), ("side", 0, running()), ("a", 0, running())]);
    assert_eq!(stops(&steps(&pod, &seen, &memory)), [("a0", 7)]);
    memory.stopping.insert("a0".into(), NOW + 7_000);
    memory.in_flight.insert(Op::Stop("a0".into()));
    assert_eq!(steps(&pod, &seen, &memory), [], "it was told");
    let urgent = deleted(pod.clone(), 1);
    assert_eq!(stops(&steps(&urgent, &seen, &memory)), [("a0", 1)], "and is told again when the grace shrinks");
    let memory = ready_memory();
    let seen = seen_of(&pod, &[("init", 0, running()), ("side", 0, running()), ("a", 0, exited(143))]);
    assert_eq!(stops(&steps(&pod, &seen, &memory)), [("side0", 7)], "the last sidecar first");
    let seen = seen_of(&pod, &[("init", 0, exited(0)), ("side", 0, exited(0)), ("a", 0, exited(143))]);
    assert_eq!(steps(&pod, &seen, &memory), [Step::StopSandbox { id: "s0".into() }]);
    let mut gone = seen.clone();
    gone.sandboxes = vec![sandbox(0, false)];
    assert_eq!(steps(&pod, &gone, &memory), [Step::CleanUp]);
    assert_eq!(steps(&pod, &PodSeen::default(), &PodMemory { cleaned: true, ..memory }), []);
}

/// Sidecars that do not listen must not each take a whole grace period.
#[test]
fn a_pod_has_one_grace_period() {
    let spec = json!({"initContainers": [{"name": "side", "restartPolicy": "Always"}], "containers": [{"name": "a"}]});
    let pod = deleted(pod_with(spec), 30);
    let memory = PodMemory { ending_ms: Some(NOW - 25_000), ..ready_memory() };
    let seen = seen_of(&pod, &[("side", 0, running()), ("a", 0, exited(143))]);
    assert_eq!(stops(&steps(&pod, &seen, &memory)), [("side0", 5)]);
    let memory = PodMemory { ending_ms: Some(NOW - 29_500), ..ready_memory() };
    assert_eq!(stops(&steps(&pod, &seen, &memory)), [("side0", 2)], "and time to say goodbye");
    // What is left shrinks while a container ends: that is no reason to tell it again.
    let mut told = PodMemory { ending_ms: Some(NOW), ..ready_memory() };
    told.stopping.insert("side0".into(), NOW + 30_000);
    told.in_flight.insert(Op::Stop("side0".into()));
    for later in [1, 999, 1_001, 29_999, 40_000] {
        assert_eq!(decide(&pod, &seen, &told, NOW + later).steps, [], "{later}");
    }
}

/// A runtime that was restarted may have lost track of a container that runs on: two of them would share volumes and ports.
#[test]
fn a_container_in_an_unknown_state_is_ended_before_another_starts() {
    let spec = |policy: &str| {
        json!({"restartPolicy": policy, "initContainers": [{"name": "init"}, {"name": "side", "restartPolicy": "Always"}],
            "containers": [{"name": "a"}]})
    };
    for policy in ["Always", "OnFailure", "Never"] {
        let pod = pod_with(spec(policy));
        let table: [(Shape<'_>, &str); 3] = [
            (&[("init", 0, SeenState::Unknown)], "init0"),
            (&[("init", 0, exited(0)), ("side", 0, SeenState::Unknown)], "side0"),
            (&[("init", 0, exited(0)), ("side", 0, running()), ("a", 0, SeenState::Unknown)], "a0"),
        ];
        for (shape, id) in table {
            let seen = seen_of(&pod, shape);
            let steps = steps(&pod, &seen, &ready_memory());
            assert_eq!((stops(&steps), steps.len()), (vec![(id, 30)], 1), "{policy} {shape:?}: nothing else starts");
        }
    }
    let pod = deleted(pod("Always"), 7);
    let seen = seen_of(&pod, &[("a", 0, SeenState::Unknown)]);
    assert_eq!(stops(&steps(&pod, &seen, &ready_memory())), [("a0", 7)], "it gets its grace like one that runs");
}

#[test]
fn a_container_that_the_agent_ended_comes_back_unless_it_never_does() {
    for (policy, code, back) in [("OnFailure", 0, true), ("Always", 0, true), ("Never", 137, false)] {
        let pod = pod_with(json!({"restartPolicy": policy, "containers": [{"name": "a", "livenessProbe": {"failureThreshold": 1}}]}));
        let memory = recorded(&pod, ProbeKind::Liveness, &[false]);
        let next = steps(&pod, &seen_of(&pod, &[("a", 0, running())]), &memory);
        let Some(Step::StopContainer { id, again, why, .. }) = next.first() else { panic!("{next:?}") };
        assert_eq!((*again, why.ends_with("will be restarted")), (back, back), "{policy}");
        let mut memory = ready_memory();
        memory.again.extend(again.then(|| id.clone()));
        let ended = seen_of(&pod, &[("a", 0, exited(code))]);
        assert_eq!(steps(&pod, &ended, &memory) == [start("a", 1)], back, "{policy}");
    }
}

#[test]
fn ephemeral_containers_start_once_and_weigh_nothing() {
    let spec = json!({"initContainers": [{"name": "init"}], "containers": [{"name": "a"}],
        "ephemeralContainers": [{"name": "look", "image": "i:1", "targetContainerName": "a"}]});
    let mut pod = pod_with(spec);
    let memory = ready_memory();
    let table: [(Shape<'_>, Vec<Step>); 4] = [
        (&[("init", 0, running())], vec![start("look", 0)]),
        (&[("init", 0, exited(0)), ("a", 0, running())], vec![start("look", 0)]),
        (&[("init", 0, exited(0)), ("a", 0, running()), ("look", 0, running())], vec![]),
        (&[("init", 0, exited(0)), ("a", 0, running()), ("look", 0, exited(1))], vec![]),
    ];
    for (containers, expected) in table {
        let seen = seen_of(&pod, containers);
        assert_eq!(steps(&pod, &seen, &memory), expected, "{containers:?}");
    }
    let seen = seen_of(&pod, &[("init", 0, exited(0)), ("a", 0, running()), ("look", 0, exited(1))]);
    let shown = show(&pod, &seen, &memory);
    assert_eq!((shown.phase.as_deref(), condition(&shown, "Ready").0.as_str()), (Some("Running"), "True"));
    let look = &shown.ephemeral_container_statuses.as_ref().unwrap()[0];
    assert_eq!((look.name.as_str(), look.state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code), ("look", 1));
    pod.status = Some(shown);
    let seen = restored(&pod, seen_of(&pod, &[("init", 0, exited(0)), ("a", 0, running())]));
    assert_eq!(steps(&pod, &seen, &memory), [], "not even when the runtime has forgotten it");
    let pod = deleted(pod, 5);
    let seen = seen_of(&pod, &[("look", 0, running())]);
    assert_eq!(stops(&steps(&pod, &seen, &memory)), [("look0", 5)]);
}

#[test]
fn other_resources_are_given_in_place_or_with_a_new_start() {
    let pod = |cpu: &str, memory: &str| {
        let limits = json!({"cpu": cpu, "memory": memory});
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        pod_with(json!({"containers": [{"name": "a", "resources": {"limits": limits}, "resizePolicy": policy}]}))
    };
    let before = pod("1", "1Gi");
    let mut seen = seen_of(&before, &[("a", 0, running())]);
    seen.containers[0].resources = container(&before, "a").unwrap().resources.clone();
    assert_eq!(steps(&pod("1000m", "1024Mi"), &seen, &ready_memory()), [], "the same in other words");
    let after = pod("2", "1Gi");
    let to = Actuated { container: container(&after, "a").unwrap().resources.clone().unwrap(), ..Actuated::default() };
    let next = steps(&after, &seen, &ready_memory());
    let [Step::Resize(plan)] = &next[..] else { panic!("{next:?}") };
    assert_eq!(plan.containers.iter().map(|c| (c.id.as_str(), &c.to)).collect::<Vec<_>>(), [("a0", &to)]);
    let shown = show(&after, &seen, &ready_memory());
    assert_eq!(condition(&shown, "PodResizeInProgress").0, "True");
    let status = &shown.container_statuses.as_ref().unwrap()[0];
    assert_eq!(status.resources, seen.containers[0].resources, "it has what it had");
    let mut done = ready_memory();
    done.resized.insert("a0".into(), to);
    assert_eq!(steps(&after, &seen, &done), []);
    assert!(!show(&after, &seen, &done).conditions.unwrap().iter().any(|c| c.type_.starts_with("PodResize")));
    assert_eq!(stops(&steps(&pod("1", "2Gi"), &seen, &ready_memory())), [("a0", 30)], "memory is taken at the start only");
}

#[test]
fn an_agent_that_was_restarted_knows_what_was_given() {
    let sized = |cpu: &str| pod_with(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}));
    let given = sized("1");
    let mut wanted = sized("9");
    wanted.status = Some(show(&given, &seen_of(&given, &[("a", 0, running())]), &ready_memory()));
    assert_eq!(Allotment::reported(&wanted), Allotment::of(&given), "what waits for room is not given by a restart");
    assert_eq!(Allotment::reported(&given), Allotment::of(&given));
}

#[test]
fn a_pull_does_not_hold_up_the_end() {
    let pod = deleted(pod("Always"), 30);
    let mut seen = seen_of(&pod, &[]);
    let mut memory = ready_memory();
    memory.in_flight.insert(Op::Pull("a".into()));
    assert_eq!(steps(&pod, &seen, &memory), [Step::StopSandbox { id: "s0".into() }]);
    seen.sandboxes = vec![sandbox(0, false)];
    assert_eq!(steps(&pod, &seen, &memory), [Step::CleanUp]);
    memory.in_flight.insert(Op::Start("a".into()));
    assert_eq!(steps(&pod, &seen, &memory), [], "a container that is being made does");
}

#[test]
fn an_image_that_changed_restarts_the_container() {
    let before = pod("Always");
    let after = pod_with(json!({"containers": [{"name": "a", "image": "i:2"}]}));
    let seen = seen_of(&before, &[("a", 0, running())]);
    assert_eq!(stops(&steps(&after, &seen, &ready_memory())), [("a0", 30)]);
}

#[test]
fn a_deadline_ends_the_pod() {
    let pod = pod_with(json!({"activeDeadlineSeconds": 5, "containers": [{"name": "a"}]}));
    let seen = seen_of(&pod, &[("a", 0, running())]);
    assert_eq!(decide(&pod, &seen, &ready_memory(), NOW).recheck_ms, Some(NOW + 5_000));
    let late = decide(&pod, &seen, &ready_memory(), NOW + 5_000).steps;
    let Some(Step::GiveUp(verdict)) = late.into_iter().next() else { panic!("it goes on") };
    let memory = PodMemory { verdict: Some(verdict), ..ready_memory() };
    assert_eq!(stops(&steps(&pod, &seen, &memory)), [("a0", 30)]);
    let shown = show(&pod, &seen, &memory);
    assert_eq!((shown.phase.as_deref(), shown.reason.as_deref()), (Some("Running"), Some("DeadlineExceeded")), "its container still runs");
    assert_eq!(condition(&shown, "Ready"), ("False".into(), Some("PodFailed".into())));
    let shown = show(&pod, &stopped(seen_of(&pod, &[("a", 0, exited(0))])), &memory);
    assert_eq!((shown.phase.as_deref(), shown.reason.as_deref()), (Some("Failed"), Some("DeadlineExceeded")));
}

#[test]
fn old_attempts_are_pruned_but_for_the_last() {
    let pod = pod("Always");
    let seen = seen_of(&pod, &[("a", 3, running()), ("a", 2, exited(1)), ("a", 1, exited(1)), ("a", 0, exited(1))]);
    assert_eq!(steps(&pod, &seen, &ready_memory()), [Step::Prune { containers: vec!["a1".into(), "a0".into()], sandboxes: vec![] }]);
}

fn probed(kind: &str, extra: Value) -> Pod {
    let mut probe = json!({"tcpSocket": {"port": 1}, "periodSeconds": 2, "failureThreshold": 2, "initialDelaySeconds": 1});
    probe.as_object_mut().unwrap().extend(extra.as_object().cloned().unwrap_or_default());
    pod_with(json!({"containers": [{"name": "a", "image": "i:1", kind: probe}]}))
}

fn recorded(pod: &Pod, kind: ProbeKind, results: &[bool]) -> PodMemory {
    let mut memory = ready_memory();
    let timing = Timing::of(kind.of(container(pod, "a").unwrap()).unwrap());
    let mut row = ProbeMemory::default();
    for (i, ok) in results.iter().enumerate() {
        row.row_mut(kind).begin(&timing, NOW + i as i64);
        row.row_mut(kind).record(&timing, *ok, "no".into());
    }
    memory.probes.insert("a0".into(), row);
    memory
}

#[test]
fn probes_decide_readiness_and_life() {
    let ready =
        |pod: &Pod, memory: &PodMemory| show(pod, &seen_of(pod, &[("a", 0, running())]), memory).container_statuses.unwrap()[0].ready;
    let pod = probed("readinessProbe", json!({"successThreshold": 2}));
    let table: [(&[bool], bool); 6] = [
        (&[], false),
        (&[true], false),
        (&[true, true], true),
        (&[true, true, false], true),
        (&[true, true, false, false], false),
        (&[true, true, false, false, true], false),
    ];
    for (results, expected) in table {
        assert_eq!(ready(&pod, &recorded(&pod, ProbeKind::Readiness, results)), expected, "{results:?}");
    }
    let pod = probed("livenessProbe", json!({"terminationGracePeriodSeconds": 4}));
    let seen = seen_of(&pod, &[("a", 0, running())]);
    assert_eq!(stops(&steps(&pod, &seen, &recorded(&pod, ProbeKind::Liveness, &[false]))), []);
    assert_eq!(stops(&steps(&pod, &seen, &recorded(&pod, ProbeKind::Liveness, &[false, false]))), [("a0", 4)]);
    let pod = probed("startupProbe", json!({}));
    assert!(!ready(&pod, &ready_memory()), "not before the startup probe");
    assert!(ready(&pod, &recorded(&pod, ProbeKind::Startup, &[true])));
    assert_eq!(
        stops(&steps(&pod, &seen_of(&pod, &[("a", 0, running())]), &recorded(&pod, ProbeKind::Startup, &[false, false]))),
        [("a0", 30)]
    );
}

#[test]
fn a_restarted_agent_believes_its_predecessor_until_the_probes_speak() {
    for kind in [ProbeKind::Startup, ProbeKind::Readiness] {
        let word = if kind == ProbeKind::Startup { "startupProbe" } else { "readinessProbe" };
        let mut pod = probed(word, json!({}));
        let seen = seen_of(&pod, &[("a", 0, running())]);
        let ready = |pod: &Pod, seen: &PodSeen, memory: &PodMemory| condition(&show(pod, seen, memory), "Ready").0;
        pod.status = Some(show(&pod, &seen, &recorded(&pod, kind, &[true])));
        let mut memory = ready_memory();
        memory.resume(&pod, &seen);
        assert_eq!(ready(&pod, &seen, &memory), "True", "{word}");
        let next = seen_of(&pod, &[("a", 1, running()), ("a", 0, exited(1))]);
        memory.resume(&pod, &next);
        assert_eq!(ready(&pod, &next, &memory), "False", "{word}: another container has yet to show it");
    }
}

#[test]
fn probes_are_due_after_their_delay_and_never_twice_at_once() {
    let pod = probed("readinessProbe", json!({}));
    let seen = seen_of(&pod, &[("a", 0, running())]);
    assert_eq!(due_probes(&pod, &seen, &ready_memory(), NOW), (vec![], Some(NOW + 1_000)));
    let mut memory = ready_memory();
    let due = due_probes(&pod, &seen, &memory, NOW + 1_000).0;
    assert_eq!(due, [("a0".to_owned(), "a".to_owned(), ProbeKind::Readiness)]);
    memory.probes.entry("a0".into()).or_default().row_mut(ProbeKind::Readiness).running = true;
    assert_eq!(due_probes(&pod, &seen, &memory, NOW + 9_000), (vec![], None));
    let memory = recorded(&pod, ProbeKind::Readiness, &[true]);
    assert_eq!(due_probes(&pod, &seen, &memory, NOW + 1_500).1, Some(NOW + 2_000), "a period after the last");
}

#[test]
fn a_pod_that_ends_is_still_asked_whether_it_is_ready() {
    for (word, asked) in [("readinessProbe", 1), ("livenessProbe", 0)] {
        let pod = deleted(probed(word, json!({})), 30);
        let seen = seen_of(&pod, &[("a", 0, running())]);
        assert_eq!(due_probes(&pod, &seen, &ready_memory(), NOW + 1_000).0.len(), asked, "{word}");
    }
}

fn show(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> PodStatus {
    status(pod, seen, memory, &NodeFacts { ip: "10.9.9.9", runtime: "containerd", wall_offset_ms: 0 }, NOW + 1)
}

fn waiting(status: &ContainerStatus) -> Option<&str> {
    status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

fn condition(status: &PodStatus, kind: &str) -> (String, Option<String>) {
    let all = status.conditions.as_ref().unwrap();
    let c = all.iter().find(|c| c.type_ == kind).unwrap();
    (c.status.clone(), c.reason.clone())
}

#[test]
fn statuses_tell_the_story() {
    let pod = pod("Always");
    let fresh = show(&pod, &PodSeen::default(), &ready_memory());
    assert_eq!(fresh.phase.as_deref(), Some("Pending"));
    assert_eq!(waiting(&fresh.container_statuses.as_ref().unwrap()[0]), Some("ContainerCreating"));
    assert_eq!(condition(&fresh, "Ready"), ("False".into(), Some("ContainersNotReady".into())));

    let up = show(&pod, &seen_of(&pod, &[("a", 0, running())]), &ready_memory());
    assert_eq!((up.phase.as_deref(), up.pod_ip.as_deref(), up.host_ip.as_deref()), (Some("Running"), Some("10.0.0.2"), Some("10.9.9.9")));
    let first = &up.container_statuses.as_ref().unwrap()[0];
    assert_eq!((first.ready, first.started, first.container_id.as_deref()), (true, Some(true), Some("containerd://a0")));
    for kind in ["Ready", "ContainersReady", "Initialized", "PodReadyToStartContainers", "PodScheduled"] {
        assert_eq!(condition(&up, kind).0, "True", "{kind}");
    }

    let crashed = seen_of(&pod, &[("a", 1, exited(3)), ("a", 0, exited(1))]);
    let mut memory = ready_memory();
    memory.crashes.insert("a".into(), Backoff { delay_ms: 20_000, charged_ms: NOW });
    let looping = show(&pod, &crashed, &memory);
    let c = &looping.container_statuses.as_ref().unwrap()[0];
    assert_eq!((waiting(c), c.restart_count, looping.phase.as_deref()), (Some("CrashLoopBackOff"), 1, Some("Running")));
    assert_eq!(c.last_state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code, 3);
    let message = c.state.as_ref().unwrap().waiting.as_ref().unwrap().message.clone().unwrap();
    assert_eq!(message, "back-off 20s restarting failed container=a pod=p_n(u)");

    let reason = "RunContainerError".into();
    let cannot_start = Blocked { reason, message: String::new(), image: String::new(), until_ms: NOW, backoff: Backoff::default() };
    memory.blocked.insert("a".into(), cannot_start);
    assert_eq!(waiting(&show(&pod, &crashed, &memory).container_statuses.unwrap()[0]), Some("CrashLoopBackOff"));

    let mut memory = ready_memory();
    let blocked =
        Blocked { reason: "ErrImagePull".into(), message: "no".into(), image: "x".into(), until_ms: NOW + 9, backoff: Backoff::default() };
    memory.blocked.insert("a".into(), blocked);
    assert_eq!(waiting(&show(&pod, &seen_of(&pod, &[]), &memory).container_statuses.unwrap()[0]), Some("ErrImagePull"));
}

/// Whoever waits for `Running` must not go on while a container has yet to begin.
#[test]
fn a_pod_runs_once_all_of_its_containers_have_begun() {
    let pod = pod_with(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
    let phase = |containers: Shape<'_>| show(&pod, &seen_of(&pod, containers), &ready_memory()).phase.unwrap();
    let table: [(Shape<'_>, &str); 5] = [
        (&[("a", 0, running())], "Pending"),
        (&[("a", 0, running()), ("b", 0, SeenState::Created)], "Pending"),
        (&[("a", 0, exited(1))], "Pending"),
        (&[("a", 0, running()), ("b", 0, running())], "Running"),
        (&[("a", 0, running()), ("b", 1, exited(1)), ("b", 0, exited(1))], "Running"),
    ];
    for (containers, expected) in table {
        assert_eq!(phase(containers), expected, "{containers:?}");
    }
}

#[test]
fn who_is_held_back_is_told_so() {
    let pod = pod("Always");
    let a = container(&pod, "a").unwrap();
    let seen = seen_of(&pod, &[("a", 1, exited(1)), ("a", 0, exited(1))]);
    let held = |pod: &Pod, seen: &PodSeen, now: i64| backs_off(pod, a, seen.latest("a").unwrap(), &ready_memory(), now);
    assert!(held(&pod, &seen, NOW + 1) && !held(&pod, &seen, NOW + FIRST_MS));
    let other = pod_with(json!({"containers": [{"name": "a", "image": "i:2"}]}));
    let a = container(&other, "a").unwrap();
    assert!(!backs_off(&other, a, seen.latest("a").unwrap(), &ready_memory(), NOW + 1), "another image is another chance");
    assert_eq!(steps(&other, &seen, &ready_memory())[0], start("a", 2));
}

#[test]
fn ended_pods_say_how() {
    for (code, phase, reason) in [(0, "Succeeded", "PodCompleted"), (1, "Failed", "PodFailed")] {
        let pod = pod("Never");
        let shown = show(&pod, &stopped(seen_of(&pod, &[("a", 0, exited(code))])), &ready_memory());
        assert_eq!(shown.phase.as_deref(), Some(phase));
        assert_eq!(condition(&shown, "Ready"), ("False".into(), Some(reason.into())));
        assert_eq!(shown.container_statuses.as_ref().unwrap()[0].state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code, code);
        // A terminal phase is final, whatever the runtime shows later.
        let mut over = pod.clone();
        over.status = Some(shown);
        assert_eq!(show(&over, &PodSeen::default(), &ready_memory()).phase.as_deref(), Some(phase));
        assert_eq!(steps(&over, &PodSeen::default(), &ready_memory()), []);
    }
}

#[test]
fn others_conditions_and_transition_times_are_kept() {
    let mut pod = pod("Always");
    let seen = seen_of(&pod, &[("a", 0, running())]);
    let mut before = show(&pod, &seen, &ready_memory());
    let old = crate::time::to_time(NOW - 500_000);
    for c in before.conditions.as_mut().unwrap() {
        c.last_transition_time = Some(old.clone());
    }
    let mut gate = before.conditions.as_ref().unwrap()[0].clone();
    gate.type_ = "example.com/gate".into();
    before.conditions.as_mut().unwrap().push(gate);
    pod.status = Some(before.clone());
    let after = show(&pod, &seen, &ready_memory());
    assert!(same(&before, &after), "{before:#?}\n{after:#?}");
    let down = show(&pod, &seen_of(&pod, &[("a", 0, exited(1))]), &ready_memory());
    assert!(!same(&before, &down));
    let ready = down.conditions.unwrap().into_iter().find(|c| c.type_ == "Ready").unwrap();
    assert_ne!(ready.last_transition_time, Some(old));
}
