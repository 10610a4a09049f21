//! The order in which containers start, stop and are resized.

use super::*;
use crate::lifecycle::resources::pod_resources;

fn with_hook(name: &str, hook: &str) -> Value {
    json!({"name": name, "restartPolicy": "Always", "lifecycle": {hook: {"sleep": {"seconds": 5}}}, "readinessProbe": {}})
}

#[test]
fn post_start_hook_holds_back_readiness_probes_and_later_containers() {
    let regular = pod_with(json!({"containers": [with_hook("a", "postStart"), {"name": "b"}]}));
    let sidecar = pod_with(json!({"initContainers": [with_hook("a", "postStart")], "containers": [{"name": "b"}]}));
    for pod in [regular, sidecar] {
        assert_eq!(steps(&pod, &seen_of(&pod, &[]), &ready_memory()), [start("a", 0)]);
        let seen = seen_of(&pod, &[("a", 0, running())]);
        let hooked = PodMemory { in_flight: [Op::Start("a".into())].into(), ..ready_memory() };
        assert_eq!(steps(&pod, &seen, &hooked), []);
        assert!(due_probes(&pod, &seen, &hooked, NOW).0.is_empty());
        let shown = show(&pod, &seen, &hooked);
        assert!(waiting(&shown.init_container_statuses.or(shown.container_statuses).unwrap()[0]).is_some());
        assert_eq!(steps(&pod, &seen, &ready_memory()), [start("b", 0)]);
    }
}

#[test]
fn initialization_continues_from_the_last_init_container_that_exists() {
    let init = json!([{"name": "b"}, {"name": "side", "restartPolicy": "Always"}, {"name": "init"}]);
    let pod = pod_with(json!({"initContainers": init, "containers": [{"name": "a"}]}));
    let seen = seen_of(&pod, &[("side", 0, exited(1)), ("init", 0, exited(0))]);
    assert_eq!(steps(&pod, &seen, &ready_memory()), [start("side", 1), start("a", 0)]);
}

#[test]
fn sidecar_pre_stop_hook_runs_at_once_and_only_once() {
    let pod = deleted(pod_with(json!({"initContainers": [with_hook("side", "preStop")], "containers": [{"name": "a"}]})), 30);
    let both = seen_of(&pod, &[("side", 0, running()), ("a", 0, running())]);
    let first = steps(&pod, &both, &ready_memory());
    assert!(first.contains(&Step::PreStop { id: "side0".into(), name: "side".into(), grace: 30 }), "{first:?}");
    assert_eq!(stops(&first), [("a0", 30)]);
    let mut memory = PodMemory { pre_stopped: ["side0".to_owned()].into(), ending_ms: Some(NOW), ..ready_memory() };
    memory.in_flight.insert(Op::PreStop("side0".into()));
    assert_eq!(stops(&decide(&pod, &both, &memory, NOW + 30_000).steps), [("side0", 2), ("a0", 2)], "after the grace period all stop");
    let seen = seen_of(&pod, &[("side", 0, running()), ("a", 0, exited(0))]);
    assert_eq!(steps(&pod, &seen, &memory), []);
    memory.in_flight.clear();
    assert!(matches!(steps(&pod, &seen, &memory)[..], [Step::StopContainer { run_hook: false, .. }]));
}

#[test]
fn sandbox_without_an_address_is_replaced_with_a_back_off() {
    let pod = pod("Always");
    let mut seen = seen_of(&pod, &[]);
    let mut memory = ready_memory();
    seen.sandboxes[0].ips.clear();
    assert_eq!(steps(&pod, &seen, &memory), [start("a", 0)], "the runtime reports no network status");
    seen.sandboxes[0].lacks_address = true;
    let replacement = [Step::CreateSandbox { attempt: 1, dead: vec!["s0".into()] }];
    assert_eq!(steps(&pod, &seen, &memory), replacement);
    memory.charge_sandbox(&seen, NOW);
    assert_eq!(steps(&pod, &seen, &memory), []);
    assert_eq!(decide(&pod, &seen, &memory, NOW).recheck_ms, Some(NOW + FIRST_MS));
    assert_eq!(decide(&pod, &seen, &memory, NOW + FIRST_MS).steps, replacement);
    assert_eq!(steps(&pod, &stopped(seen), &memory), replacement, "a sandbox that died is replaced at once");
}

/// A pod whose container `a` was created for `before`, and an agent that configured the cgroup for it.
fn created_for(before: &Pod, state: SeenState) -> (PodSeen, PodMemory) {
    let mut seen = seen_of(before, &[("a", 1, state)]);
    seen.containers[0].resources = Some(container(before, "a").unwrap().resources.clone().unwrap_or_default());
    seen.containers[0].pod_resources = Some(before.spec.as_ref().unwrap().resources.clone().unwrap_or_default());
    (seen, PodMemory { pod_actuated: Some(pod_resources(before)), ..ready_memory() })
}

fn resized_containers(steps: &[Step]) -> Vec<&str> {
    let [Step::Resize(plan)] = steps else { panic!("no resize: {steps:?}") };
    plan.containers.iter().map(|c| c.name.as_str()).collect()
}

#[test]
fn pod_cgroup_is_resized_between_the_stop_and_the_start_of_a_container() {
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let own = |cpu: &str| json!({"containers": [{"name": "a", "resizePolicy": policy, "resources": {"limits": {"cpu": cpu}}}]});
    let inherited = |cpu: &str| json!({"resources": {"limits": {"cpu": cpu}}, "containers": [{"name": "a", "resizePolicy": policy}]});
    for specs in [[own("30m"), own("35m")], [inherited("30m"), inherited("35m")]] {
        let [before, after] = specs.map(pod_with);
        let (seen, memory) = created_for(&before, running());
        assert!(matches!(steps(&after, &seen, &memory)[..], [Step::StopContainer { again: true, .. }]));
        let (seen, mut memory) = created_for(&before, exited(143));
        assert!(resized_containers(&steps(&after, &seen, &memory)).is_empty());
        assert_eq!(show(&after, &seen, &memory).resources, Some(pod_resources(&before)));
        memory.pod_actuated = Some(pod_resources(&after));
        assert_eq!(steps(&after, &seen, &memory), [start("a", 2)], "without a back-off");
    }
}

#[test]
fn init_container_and_inherited_limit_are_resized_in_place() {
    let limits = |cpu: &str| json!({"limits": {"cpu": cpu}});
    let init = |cpu: &str| json!({"initContainers": [{"name": "a", "resources": limits(cpu)}], "containers": [{"name": "b"}]});
    let inherited = |cpu: &str| json!({"resources": limits(cpu), "containers": [{"name": "a"}]});
    for specs in [[init("1"), init("2")], [inherited("1"), inherited("2")]] {
        let [before, after] = specs.map(pod_with);
        let (seen, mut memory) = created_for(&before, running());
        assert_eq!(resized_containers(&steps(&after, &seen, &memory)), ["a"]);
        assert_eq!(condition(&show(&after, &seen, &memory), "PodResizeInProgress").0, "True");
        assert_eq!(steps(&before, &seen, &memory), []);
        memory.resize_interrupted = true;
        assert_eq!(resized_containers(&steps(&before, &seen, &memory)), ["a"], "a resize that failed halfway is undone");
    }
}

#[test]
fn restarted_agent_does_not_grant_a_deferred_pod_level_resize() {
    let sized = |cpu: &str| {
        let resources = json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        pod_with(json!({"overhead": {"cpu": "100m"}, "resources": resources, "containers": [{"name": "a", "resources": {}}]}))
    };
    let given = sized("1");
    let wanted = Pod { status: Some(show(&given, &seen_of(&given, &[("a", 0, running())]), &ready_memory())), ..sized("9") };
    assert_eq!(Allotment::reported(&wanted), Allotment::of(&given));
}
