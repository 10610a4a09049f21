//! Tests of terminal phases, and of containers that the runtime has lost.

use super::*;
use crate::pod::lifecycle::restart_all;

/// Returns the pod after the status for `observed` has been reported.
fn with_reported_status(pod: &Pod, observed: &ObservedPod) -> Pod {
    Pod {
        status: Some(pod_status(pod, observed, &ready_state())),
        ..pod.clone()
    }
}

fn exit_of(status: &ContainerStatus) -> Option<(i32, &str)> {
    let exit = status.state.as_ref()?.terminated.as_ref()?;
    Some((exit.exit_code, exit.reason.as_deref()?))
}

#[test]
fn deleted_pod_phase_follows_container_exit_codes() {
    for policy in ["Always", "OnFailure", "Never"] {
        for (code, expected) in [(0, "Succeeded"), (143, "Failed")] {
            let pod = pod(policy);
            let pod = deleted(
                with_reported_status(&pod, &observe(&pod, &[("a", 0, running())])),
                30,
            );
            assert_eq!(
                phase(&pod, &observe(&pod, &[("a", 0, running())]), &ready_state()),
                "Running"
            );
            let observed = with_stopped_sandbox(observe(&pod, &[("a", 0, exited(code))]));
            assert_eq!(
                phase(&pod, &observed, &ready_state()),
                expected,
                "{policy} {code}"
            );
            let pod = with_reported_status(&pod, &observed);
            let after_clean_up = pod_status(
                &pod,
                &with_removed_containers(&pod, ObservedPod::default()),
                &ready_state(),
            );
            assert_eq!(
                Some(after_clean_up),
                pod.status,
                "removing the containers changes nothing"
            );
        }
    }
}

#[test]
fn deleted_pending_pod_fails_and_only_containers_that_were_due_are_terminated() {
    let unknown = Some((137, "ContainerStatusUnknown"));
    let plain = pod_status(
        &deleted(pod("Always"), 30),
        &ObservedPod::default(),
        &ready_state(),
    );
    assert_eq!(plain.phase.as_deref(), Some("Failed"));
    assert_eq!(exit_of(&plain.container_statuses.unwrap()[0]), unknown);

    let pod = pod_with(
        json!({"initContainers": [{"name": "init"}, {"name": "b"}], "containers": [{"name": "a"}]}),
    );
    let generated = pod_status(&deleted(pod, 30), &ObservedPod::default(), &ready_state());
    assert_eq!(generated.phase.as_deref(), Some("Failed"));
    assert_eq!(
        generated
            .init_container_statuses
            .as_ref()
            .unwrap()
            .iter()
            .map(exit_of)
            .collect::<Vec<_>>(),
        [unknown, None]
    );
    assert_eq!(
        waiting_reason(&generated.container_statuses.unwrap()[0]),
        Some("PodInitializing")
    );
}

#[test]
fn terminal_phase_waits_for_sidecars_starts_the_sandbox_and_claims() {
    let sidecar = json!([{"name": "side", "restartPolicy": "Always"}]);
    let pod = pod_with(
        json!({"restartPolicy": "Never", "initContainers": sidecar, "containers": [{"name": "a"}]}),
    );
    let mut pod = with_reported_status(
        &pod,
        &observe(&pod, &[("side", 0, running()), ("a", 0, running())]),
    );
    let mut pod_state = PodState {
        holds_resources: true,
        ..ready_state()
    };
    assert_eq!(
        phase(
            &pod,
            &with_stopped_sandbox(observe(
                &pod,
                &[("side", 0, running()), ("a", 0, exited(0))]
            )),
            &pod_state
        ),
        "Running"
    );
    let observed = observe(&pod, &[("side", 0, exited(143)), ("a", 0, exited(0))]);
    assert_eq!(
        phase(&pod, &observed, &pod_state),
        "Running",
        "the sandbox still has the pod's address and host ports"
    );
    let observed = with_stopped_sandbox(observed);
    assert_eq!(phase(&pod, &observed, &pod_state), "Succeeded");
    let starting = PodState {
        in_flight: [Op::Start("side".into())].into(),
        ..pod_state.clone()
    };
    assert_eq!(phase(&pod, &observed, &starting), "Running");
    pod.spec.as_mut().unwrap().resource_claims = Some(vec![Default::default()]);
    assert_eq!(phase(&pod, &observed, &pod_state), "Running");
    pod_state.holds_resources = false;
    assert_eq!(phase(&pod, &observed, &pod_state), "Succeeded");
}

#[test]
fn lost_container_restarts_only_if_its_policy_says_so() {
    for policy in ["Never", "OnFailure", "Always"] {
        let pod = pod(policy);
        let pod = with_reported_status(&pod, &observe(&pod, &[("a", 3, running())]));
        let wiped = with_removed_containers(&pod, ObservedPod::default());
        let generated = pod_status(&pod, &wiped, &ready_state());
        if policy == "Never" {
            assert_eq!(steps(&pod, &wiped, &ready_state()), []);
            assert_eq!(generated.phase.as_deref(), Some("Failed"));
            assert_eq!(
                exit_of(&generated.container_statuses.unwrap()[0]),
                Some((137, "ContainerStatusUnknown"))
            );
            continue;
        }
        let pod = Pod {
            status: Some(generated),
            ..pod
        };
        assert_eq!(
            steps(
                &pod,
                &with_removed_containers(&pod, observe(&pod, &[])),
                &ready_state()
            ),
            [start("a", 4)],
            "the restart count continues"
        );
        let restarted = pod_status(
            &pod,
            &with_removed_containers(&pod, observe(&pod, &[("a", 4, running())])),
            &ready_state(),
        );
        let last = restarted
            .container_statuses
            .unwrap()
            .remove(0)
            .last_state
            .unwrap()
            .terminated
            .unwrap();
        assert_eq!(last.reason.as_deref(), Some("ContainerStatusUnknown"));
    }
}

#[test]
fn completed_container_does_not_run_again_when_it_is_removed_or_its_image_changes() {
    let spec = |image: &str| {
        json!({
            "restartPolicy": "OnFailure",
            "containers": [{ "name": "a", "image": image }, { "name": "b" }],
        })
    };
    let pod = pod_with(spec("i:1"));
    let observed = observe(&pod, &[("a", 0, exited(0)), ("b", 0, running())]);
    assert_eq!(steps(&pod_with(spec("i:2")), &observed, &ready_state()), []);
    let pod = with_reported_status(&pod, &observed);
    assert_eq!(
        steps(
            &pod,
            &with_removed_containers(&pod, observe(&pod, &[("b", 0, running())])),
            &ready_state()
        ),
        []
    );
}

#[test]
fn pod_with_policy_never_gets_no_second_sandbox_once_a_container_has_run() {
    let pod = pod_with(json!({
        "restartPolicy": "Never",
        "initContainers": [{ "name": "init" }],
        "containers": [{ "name": "a" }],
    }));
    assert_eq!(
        pod_outcome(
            &pod,
            &with_stopped_sandbox(observe(&pod, &[])),
            &ready_state()
        ),
        Outcome::Active
    );
    assert_eq!(
        pod_outcome(
            &pod,
            &with_stopped_sandbox(observe(&pod, &[("init", 0, exited(0))])),
            &ready_state()
        ),
        Outcome::Failed
    );
}

#[test]
fn phase_is_pending_while_init_containers_run_again_in_a_new_sandbox() {
    let pod =
        pod_with(json!({"initContainers": [{"name": "init"}], "containers": [{"name": "a"}]}));
    let mut observed = observe(
        &pod,
        &[
            ("init", 1, running()),
            ("init", 0, exited(0)),
            ("a", 0, exited(255)),
        ],
    );
    observed.sandboxes = vec![sandbox(1, true), sandbox(0, false)];
    observed.containers[0].sandbox_id = "s1".into();
    let generated = pod_status(&pod, &observed, &ready_state());
    assert_eq!(
        (
            generated.phase.as_deref(),
            condition(&generated, "Initialized").0.as_str()
        ),
        (Some("Pending"), "True")
    );
}

#[test]
fn restart_all_rule_removes_every_container_and_starts_over() {
    let rules = json!([{
        "action": "RestartAllContainers",
        "exitCodes": { "operator": "NotIn", "values": [0] },
    }]);
    let containers = json!([
        { "name": "a", "restartPolicy": "Never", "restartPolicyRules": rules },
        { "name": "b" },
    ]);
    let pod = pod_with(json!({
        "restartPolicy": "Never",
        "initContainers": [{ "name": "init" }],
        "containers": containers,
    }));
    let observed = observe(
        &pod,
        &[
            ("init", 0, exited(0)),
            ("a", 0, exited(42)),
            ("b", 0, running()),
        ],
    );
    assert_eq!(stops(&steps(&pod, &observed, &ready_state())), [("b0", 0)]);
    let observed = observe(
        &pod,
        &[
            ("init", 0, exited(0)),
            ("a", 0, exited(42)),
            ("b", 0, exited(137)),
        ],
    );
    let removal = Step::Prune {
        containers: ["init0", "b0", "a0"].map(str::to_owned).into(),
        sandboxes: vec![],
    };
    assert_eq!(steps(&pod, &observed, &ready_state()), [removal]);
    let looping = PodState {
        crash_backoffs: [("a".to_owned(), BackoffState::initial(NOW))].into(),
        ..ready_state()
    };
    assert_eq!(
        decide(&pod, &observed, &looping, NOW).recheck_ms,
        Some(NOW + INITIAL_BACKOFF_MS)
    );
    let pod = with_reported_status(&pod, &observed);
    assert_eq!(
        condition(pod.status.as_ref().unwrap(), restart_all::CONDITION).0,
        "True"
    );

    let observed = with_removed_containers(&pod, observe(&pod, &[]));
    assert_eq!(steps(&pod, &observed, &ready_state()), [start("init", 1)]);
    let pod = with_reported_status(&pod, &observed);
    let generated = pod.status.as_ref().unwrap();
    assert_eq!(
        waiting_reason(&generated.container_statuses.as_ref().unwrap()[1]),
        Some("RestartingAllContainers")
    );
    assert_eq!(
        [restart_all::CONDITION, "Initialized"].map(|kind| condition(generated, kind).0),
        ["False", "True"]
    );
    let observed = with_removed_containers(&pod, observe(&pod, &[("init", 1, exited(0))]));
    assert_eq!(
        steps(&pod, &observed, &ready_state()),
        [start("a", 1), start("b", 1)],
        "the removal does not trigger the rule again"
    );
}

#[test]
fn restart_all_rule_of_a_sidecar_does_not_restart_a_finished_pod() {
    let rules = json!([{
        "action": "RestartAllContainers",
        "exitCodes": { "operator": "NotIn", "values": [0] },
    }]);
    let sidecar = json!([{"name": "side", "restartPolicy": "Always", "restartPolicyRules": rules}]);
    let pod = pod_with(
        json!({"restartPolicy": "Never", "initContainers": sidecar, "containers": [{"name": "a"}]}),
    );
    let finished = observe(&pod, &[("side", 0, exited(143)), ("a", 0, exited(0))]);
    assert_eq!(
        steps(&pod, &finished, &ready_state()),
        [Step::StopSandbox { id: "s0".into() }]
    );
    let succeeded = with_reported_status(&pod, &with_stopped_sandbox(finished));
    assert_eq!(
        succeeded.status.as_ref().unwrap().phase.as_deref(),
        Some("Succeeded")
    );
    assert_eq!(
        with_removed_containers(&succeeded, ObservedPod::default())
            .latest("a")
            .unwrap()
            .exit_code(),
        Some(0),
        "after its containers are removed"
    );

    let crashed = observe(&pod, &[("side", 0, exited(1)), ("a", 0, running())]);
    assert_eq!(stops(&steps(&pod, &crashed, &ready_state())), [("a0", 0)]);
    let killed = observe(&pod, &[("side", 0, exited(1)), ("a", 0, exited(137))]);
    assert_eq!(
        pod_outcome(
            &with_reported_status(&pod, &crashed),
            &killed,
            &ready_state()
        ),
        Outcome::Active,
        "a restart that has begun is completed"
    );
}

#[test]
fn terminal_phase_waits_for_the_claim_of_extended_resources() {
    let mut pod = pod_with(json!({"restartPolicy": "Never", "containers": [{ "name": "a" }]}));
    pod.status
        .get_or_insert_default()
        .extended_resource_claim_status = Some(Default::default());
    let observed = with_stopped_sandbox(observe(&pod, &[("a", 0, exited(0))]));
    let pod_state = PodState {
        holds_resources: true,
        stopped_sandboxes: ["s0".to_owned()].into(),
        ..ready_state()
    };
    assert_eq!(steps(&pod, &observed, &pod_state), [Step::UnprepareClaims]);
}

#[test]
fn terminal_phase_waits_for_resource_claims_but_not_for_volumes() {
    let pod = pod_with(json!({
        "restartPolicy": "Never",
        "resourceClaims": [{ "name": "gpu" }],
        "containers": [{ "name": "a" }],
    }));
    let observed = with_stopped_sandbox(observe(&pod, &[("a", 0, exited(0))]));
    for (pod, last_step) in [
        (pod.clone(), Step::ReleaseResources),
        (deleted(pod, 30), Step::CleanUp),
    ] {
        let mut pod_state = PodState {
            holds_resources: true,
            stopped_sandboxes: ["s0".to_owned()].into(),
            ..ready_state()
        };
        assert_eq!(steps(&pod, &observed, &pod_state), [Step::UnprepareClaims]);
        assert_eq!(phase(&pod, &observed, &pod_state), "Running");
        pod_state.claims_unprepared = true;
        assert_eq!(steps(&pod, &observed, &pod_state), [last_step]);
        assert_eq!(phase(&pod, &observed, &pod_state), "Succeeded");
    }
}
