//! Terminal phases, and containers that the runtime has lost.

use super::*;
use crate::lifecycle::restart_all;

/// The pod after the status for `seen` has been reported.
fn reported(pod: &Pod, seen: &PodSeen) -> Pod {
    Pod { status: Some(show(pod, seen, &ready_memory())), ..pod.clone() }
}

fn exit_of(status: &ContainerStatus) -> Option<(i32, &str)> {
    let exit = status.state.as_ref()?.terminated.as_ref()?;
    Some((exit.exit_code, exit.reason.as_deref()?))
}

#[test]
fn deleted_pod_ends_by_the_exit_codes_of_its_containers() {
    for policy in ["Always", "OnFailure", "Never"] {
        for (code, expected) in [(0, "Succeeded"), (143, "Failed")] {
            let pod = pod(policy);
            let pod = deleted(reported(&pod, &seen_of(&pod, &[("a", 0, running())])), 30);
            assert_eq!(phase(&pod, &seen_of(&pod, &[("a", 0, running())]), &ready_memory()), "Running");
            let seen = stopped(seen_of(&pod, &[("a", 0, exited(code))]));
            assert_eq!(phase(&pod, &seen, &ready_memory()), expected, "{policy} {code}");
            let pod = reported(&pod, &seen);
            let after_clean_up = show(&pod, &restored(&pod, PodSeen::default()), &ready_memory());
            assert_eq!(Some(after_clean_up), pod.status, "removing the containers changes nothing");
        }
    }
}

#[test]
fn deleted_pending_pod_fails_and_only_containers_that_were_due_are_terminated() {
    let unknown = Some((137, "ContainerStatusUnknown"));
    let plain = show(&deleted(pod("Always"), 30), &PodSeen::default(), &ready_memory());
    assert_eq!(plain.phase.as_deref(), Some("Failed"));
    assert_eq!(exit_of(&plain.container_statuses.unwrap()[0]), unknown);

    let pod = pod_with(json!({"initContainers": [{"name": "init"}, {"name": "b"}], "containers": [{"name": "a"}]}));
    let shown = show(&deleted(pod, 30), &PodSeen::default(), &ready_memory());
    assert_eq!(shown.phase.as_deref(), Some("Failed"));
    assert_eq!(shown.init_container_statuses.as_ref().unwrap().iter().map(exit_of).collect::<Vec<_>>(), [unknown, None]);
    assert_eq!(waiting(&shown.container_statuses.unwrap()[0]), Some("PodInitializing"));
}

#[test]
fn terminal_phase_waits_for_sidecars_starts_the_sandbox_and_claims() {
    let sidecar = json!([{"name": "side", "restartPolicy": "Always"}]);
    let pod = pod_with(json!({"restartPolicy": "Never", "initContainers": sidecar, "containers": [{"name": "a"}]}));
    let mut pod = reported(&pod, &seen_of(&pod, &[("side", 0, running()), ("a", 0, running())]));
    let mut memory = PodMemory { holds: true, ..ready_memory() };
    assert_eq!(phase(&pod, &stopped(seen_of(&pod, &[("side", 0, running()), ("a", 0, exited(0))])), &memory), "Running");
    let seen = seen_of(&pod, &[("side", 0, exited(143)), ("a", 0, exited(0))]);
    assert_eq!(phase(&pod, &seen, &memory), "Running", "the sandbox still has the pod's address and host ports");
    let seen = stopped(seen);
    assert_eq!(phase(&pod, &seen, &memory), "Succeeded");
    let starting = PodMemory { in_flight: [Op::Start("side".into())].into(), ..memory.clone() };
    assert_eq!(phase(&pod, &seen, &starting), "Running");
    pod.spec.as_mut().unwrap().resource_claims = Some(vec![Default::default()]);
    assert_eq!(phase(&pod, &seen, &memory), "Running");
    memory.holds = false;
    assert_eq!(phase(&pod, &seen, &memory), "Succeeded");
}

#[test]
fn lost_container_restarts_only_if_its_policy_says_so() {
    for policy in ["Never", "OnFailure", "Always"] {
        let pod = pod(policy);
        let pod = reported(&pod, &seen_of(&pod, &[("a", 3, running())]));
        let wiped = restored(&pod, PodSeen::default());
        let shown = show(&pod, &wiped, &ready_memory());
        if policy == "Never" {
            assert_eq!(steps(&pod, &wiped, &ready_memory()), []);
            assert_eq!(shown.phase.as_deref(), Some("Failed"));
            assert_eq!(exit_of(&shown.container_statuses.unwrap()[0]), Some((137, "ContainerStatusUnknown")));
            continue;
        }
        let pod = Pod { status: Some(shown), ..pod };
        assert_eq!(steps(&pod, &restored(&pod, seen_of(&pod, &[])), &ready_memory()), [start("a", 4)], "the restart count goes on");
        let again = show(&pod, &restored(&pod, seen_of(&pod, &[("a", 4, running())])), &ready_memory());
        let last = again.container_statuses.unwrap().remove(0).last_state.unwrap().terminated.unwrap();
        assert_eq!(last.reason.as_deref(), Some("ContainerStatusUnknown"));
    }
}

#[test]
fn completed_container_does_not_run_again_when_it_is_removed_or_its_image_changes() {
    let spec = |image: &str| json!({"restartPolicy": "OnFailure", "containers": [{"name": "a", "image": image}, {"name": "b"}]});
    let pod = pod_with(spec("i:1"));
    let seen = seen_of(&pod, &[("a", 0, exited(0)), ("b", 0, running())]);
    assert_eq!(steps(&pod_with(spec("i:2")), &seen, &ready_memory()), []);
    let pod = reported(&pod, &seen);
    assert_eq!(steps(&pod, &restored(&pod, seen_of(&pod, &[("b", 0, running())])), &ready_memory()), []);
}

#[test]
fn never_pod_gets_no_second_sandbox_once_a_container_has_run() {
    let pod = pod_with(json!({"restartPolicy": "Never", "initContainers": [{"name": "init"}], "containers": [{"name": "a"}]}));
    assert_eq!(outcome(&pod, &stopped(seen_of(&pod, &[])), &ready_memory()), Outcome::Open);
    assert_eq!(outcome(&pod, &stopped(seen_of(&pod, &[("init", 0, exited(0))])), &ready_memory()), Outcome::Failed);
}

#[test]
fn phase_is_pending_while_init_containers_run_again_in_a_new_sandbox() {
    let pod = pod_with(json!({"initContainers": [{"name": "init"}], "containers": [{"name": "a"}]}));
    let mut seen = seen_of(&pod, &[("init", 1, running()), ("init", 0, exited(0)), ("a", 0, exited(255))]);
    seen.sandboxes = vec![sandbox(1, true), sandbox(0, false)];
    seen.containers[0].sandbox = "s1".into();
    let shown = show(&pod, &seen, &ready_memory());
    assert_eq!((shown.phase.as_deref(), condition(&shown, "Initialized").0.as_str()), (Some("Pending"), "True"));
}

#[test]
fn restart_all_rule_removes_every_container_and_starts_over() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]);
    let containers = json!([{"name": "a", "restartPolicy": "Never", "restartPolicyRules": rules}, {"name": "b"}]);
    let pod = pod_with(json!({"restartPolicy": "Never", "initContainers": [{"name": "init"}], "containers": containers}));
    let seen = seen_of(&pod, &[("init", 0, exited(0)), ("a", 0, exited(42)), ("b", 0, running())]);
    assert_eq!(stops(&steps(&pod, &seen, &ready_memory())), [("b0", 0)]);
    let seen = seen_of(&pod, &[("init", 0, exited(0)), ("a", 0, exited(42)), ("b", 0, exited(137))]);
    let removal = Step::Prune { containers: ["init0", "b0", "a0"].map(str::to_owned).into(), sandboxes: vec![] };
    assert_eq!(steps(&pod, &seen, &ready_memory()), [removal]);
    let looping = PodMemory { crashes: [("a".to_owned(), Backoff::resumed(NOW))].into(), ..ready_memory() };
    assert_eq!(decide(&pod, &seen, &looping, NOW).recheck_ms, Some(NOW + FIRST_MS));
    let pod = reported(&pod, &seen);
    assert_eq!(condition(pod.status.as_ref().unwrap(), restart_all::CONDITION).0, "True");

    let seen = restored(&pod, seen_of(&pod, &[]));
    assert_eq!(steps(&pod, &seen, &ready_memory()), [start("init", 1)]);
    let pod = reported(&pod, &seen);
    let shown = pod.status.as_ref().unwrap();
    assert_eq!(waiting(&shown.container_statuses.as_ref().unwrap()[1]), Some("RestartingAllContainers"));
    assert_eq!([restart_all::CONDITION, "Initialized"].map(|kind| condition(shown, kind).0), ["False", "True"]);
    let seen = restored(&pod, seen_of(&pod, &[("init", 1, exited(0))]));
    assert_eq!(steps(&pod, &seen, &ready_memory()), [start("a", 1), start("b", 1)], "the removal does not trigger the rule again");
}

#[test]
fn restart_all_rule_of_a_sidecar_does_not_restart_a_finished_pod() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]);
    let sidecar = json!([{"name": "side", "restartPolicy": "Always", "restartPolicyRules": rules}]);
    let pod = pod_with(json!({"restartPolicy": "Never", "initContainers": sidecar, "containers": [{"name": "a"}]}));
    let finished = seen_of(&pod, &[("side", 0, exited(143)), ("a", 0, exited(0))]);
    assert_eq!(steps(&pod, &finished, &ready_memory()), [Step::StopSandbox { id: "s0".into() }]);
    let succeeded = reported(&pod, &stopped(finished));
    assert_eq!(succeeded.status.as_ref().unwrap().phase.as_deref(), Some("Succeeded"));
    assert_eq!(restored(&succeeded, PodSeen::default()).latest("a").unwrap().exit_code(), Some(0), "after its containers are removed");

    let crashed = seen_of(&pod, &[("side", 0, exited(1)), ("a", 0, running())]);
    assert_eq!(stops(&steps(&pod, &crashed, &ready_memory())), [("a0", 0)]);
    let killed = seen_of(&pod, &[("side", 0, exited(1)), ("a", 0, exited(137))]);
    assert_eq!(outcome(&reported(&pod, &crashed), &killed, &ready_memory()), Outcome::Open, "a restart that has begun is completed");
}

#[test]
fn terminal_phase_waits_for_resource_claims_but_not_for_volumes() {
    let pod = pod_with(json!({"restartPolicy": "Never", "resourceClaims": [{"name": "gpu"}], "containers": [{"name": "a"}]}));
    let seen = stopped(seen_of(&pod, &[("a", 0, exited(0))]));
    for (pod, last_step) in [(pod.clone(), Step::Release), (deleted(pod, 30), Step::CleanUp)] {
        let mut memory = PodMemory { holds: true, released: ["s0".to_owned()].into(), ..ready_memory() };
        assert_eq!(steps(&pod, &seen, &memory), [Step::UnprepareClaims]);
        assert_eq!(phase(&pod, &seen, &memory), "Running");
        memory.claims_unprepared = true;
        assert_eq!(steps(&pod, &seen, &memory), [last_step]);
        assert_eq!(phase(&pod, &seen, &memory), "Succeeded");
    }
}
