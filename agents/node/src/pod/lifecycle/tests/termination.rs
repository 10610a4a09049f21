//! Tests of stopping a pod after its deletion, eviction, deadline or completion.

use super::*;

#[test]
fn evicted_pod_fails_only_after_stopping_and_is_then_cleaned_up() {
    let pod = pod("Always");
    let failure = Some(PodFailure {
        reason: EVICTED.into(),
        message: "short".into(),
    });
    let mut pod_state = PodState {
        failure,
        purge: Some(Purge {
            since_ms: NOW,
            grace: 5,
            disrupted: true,
        }),
        holds_resources: true,
        ..ready_state()
    };
    let phase = |observed: &ObservedPod, pod_state: &PodState| phase(&pod, observed, pod_state);
    let mut observed = observe(
        &pod,
        &[("a", 0, ObservedState::Running { started_ms: NOW })],
    );
    assert!(matches!(
        decide(&pod, &observed, &pod_state, NOW).steps[..],
        [Step::StopContainer { grace: 5, .. }]
    ));
    assert_eq!(phase(&observed, &pod_state), "Running");
    (
        observed.containers,
        observed.sandboxes,
        pod_state.stopped_sandboxes,
    ) = (
        Vec::new(),
        vec![sandbox(0, false)],
        ["s0".to_owned()].into(),
    );
    assert_eq!(phase(&observed, &pod_state), "Failed");
    assert_eq!(
        decide(&pod, &observed, &pod_state, NOW).steps,
        [Step::CleanUp]
    );
    pod_state.purge = None;
    assert_eq!(
        decide(&pod, &observed, &pod_state, NOW).steps,
        [Step::ReleaseResources],
        "a terminated pod that was not evicted keeps its logs"
    );
}

#[test]
fn finished_pod_releases_the_ip_of_a_dead_sandbox() {
    let pod = pod("Never");
    let mut observed = observe(&pod, &[("a", 0, exited(0))]);
    observed.sandboxes = vec![sandbox(0, false)];
    let mut pod_state = ready_state();
    assert_eq!(
        steps(&pod, &observed, &pod_state),
        [Step::StopSandbox { id: "s0".into() }]
    );
    pod_state.stopped_sandboxes.insert("s0".into());
    assert_eq!(
        steps(&pod, &observed, &pod_state),
        [],
        "the sandbox is stopped only once"
    );
}

#[test]
fn force_deletion_leaves_two_seconds_unless_the_pod_asks_for_less() {
    for (requested, expected) in [(30, 2), (1, 1), (0, 0)] {
        let spec =
            json!({"terminationGracePeriodSeconds": requested, "containers": [{"name": "a"}]});
        let pod = deleted(pod_with(spec), 0);
        let observed = observe(&pod, &[("a", 0, running())]);
        assert_eq!(
            stops(&steps(&pod, &observed, &ready_state())),
            [("a0", expected)]
        );
    }
}

#[test]
fn deletion_stops_containers_then_sidecars_then_sandbox() {
    let spec = json!({
        "initContainers": [
            { "name": "init", "restartPolicy": "Always" },
            { "name": "side", "restartPolicy": "Always" },
        ],
        "containers": [{ "name": "a" }],
    });
    let pod = deleted(pod_with(spec), 7);
    let mut pod_state = ready_state();
    let observed = observe(
        &pod,
        &[
            ("init", 0, running()),
            ("side", 0, running()),
            ("a", 0, running()),
        ],
    );
    assert_eq!(stops(&steps(&pod, &observed, &pod_state)), [("a0", 7)]);
    pod_state.stop_deadlines.insert("a0".into(), NOW + 7_000);
    pod_state.in_flight.insert(Op::Stop("a0".into()));
    assert_eq!(
        steps(&pod, &observed, &pod_state),
        [],
        "the stop was already requested"
    );
    let urgent = deleted(pod.clone(), 1);
    assert_eq!(
        stops(&steps(&urgent, &observed, &pod_state)),
        [("a0", 1)],
        "the stop is repeated when the grace period shrinks"
    );
    let pod_state = ready_state();
    let observed = observe(
        &pod,
        &[
            ("init", 0, running()),
            ("side", 0, running()),
            ("a", 0, exited(143)),
        ],
    );
    assert_eq!(
        stops(&steps(&pod, &observed, &pod_state)),
        [("side0", 7)],
        "the last sidecar stops first"
    );
    let observed = observe(
        &pod,
        &[
            ("init", 0, exited(0)),
            ("side", 0, exited(0)),
            ("a", 0, exited(143)),
        ],
    );
    assert_eq!(
        steps(&pod, &observed, &pod_state),
        [Step::StopSandbox { id: "s0".into() }]
    );
    let mut sandbox_stopped = observed.clone();
    sandbox_stopped.sandboxes = vec![sandbox(0, false)];
    assert_eq!(steps(&pod, &sandbox_stopped, &pod_state), [Step::CleanUp]);
    assert_eq!(
        steps(
            &pod,
            &ObservedPod::default(),
            &PodState {
                cleaned_up: true,
                ..pod_state
            }
        ),
        []
    );
}

/// Sidecars that ignore SIGTERM must not each take a whole grace period.
#[test]
fn containers_share_one_grace_period() {
    let spec = json!({
        "initContainers": [{ "name": "side", "restartPolicy": "Always" }],
        "containers": [{ "name": "a" }],
    });
    let pod = deleted(pod_with(spec), 30);
    let pod_state = PodState {
        terminating_since_ms: Some(NOW - 25_000),
        ..ready_state()
    };
    let observed = observe(&pod, &[("side", 0, running()), ("a", 0, exited(143))]);
    assert_eq!(stops(&steps(&pod, &observed, &pod_state)), [("side0", 5)]);
    let pod_state = PodState {
        terminating_since_ms: Some(NOW - 29_500),
        ..ready_state()
    };
    assert_eq!(
        stops(&steps(&pod, &observed, &pod_state)),
        [("side0", 2)],
        "the minimum grace period applies"
    );
    // The remaining time shrinks while a container stops. That must not repeat the stop request.
    let mut stop_requested = PodState {
        terminating_since_ms: Some(NOW),
        ..ready_state()
    };
    stop_requested
        .stop_deadlines
        .insert("side0".into(), NOW + 30_000);
    stop_requested.in_flight.insert(Op::Stop("side0".into()));
    for elapsed_ms in [1, 999, 1_001, 29_999, 40_000] {
        assert_eq!(
            decide(&pod, &observed, &stop_requested, NOW + elapsed_ms).steps,
            [],
            "{elapsed_ms}"
        );
    }
}

#[test]
fn image_pull_does_not_delay_termination() {
    let pod = deleted(pod("Always"), 30);
    let mut observed = observe(&pod, &[]);
    let mut pod_state = ready_state();
    pod_state.in_flight.insert(Op::Pull("a".into()));
    assert_eq!(
        steps(&pod, &observed, &pod_state),
        [Step::StopSandbox { id: "s0".into() }]
    );
    observed.sandboxes = vec![sandbox(0, false)];
    assert_eq!(steps(&pod, &observed, &pod_state), [Step::CleanUp]);
    pod_state.in_flight.insert(Op::Start("a".into()));
    assert_eq!(
        steps(&pod, &observed, &pod_state),
        [],
        "a container start in flight does delay termination"
    );
}

#[test]
fn active_deadline_fails_the_pod() {
    let pod = pod_with(json!({"activeDeadlineSeconds": 5, "containers": [{"name": "a"}]}));
    let observed = observe(&pod, &[("a", 0, running())]);
    assert_eq!(
        decide(&pod, &observed, &ready_state(), NOW).recheck_ms,
        Some(NOW + 5_000)
    );
    let late = decide(&pod, &observed, &ready_state(), NOW + 5_000).steps;
    let Some(Step::FailPod(failure)) = late.into_iter().next() else {
        panic!("expected the pod to be failed")
    };
    let pod_state = PodState {
        failure: Some(failure),
        ..ready_state()
    };
    assert_eq!(stops(&steps(&pod, &observed, &pod_state)), [("a0", 30)]);
    let reported = pod_status(&pod, &observed, &pod_state);
    assert_eq!(
        (reported.phase.as_deref(), reported.reason.as_deref()),
        (Some("Running"), Some("DeadlineExceeded")),
        "the container is still running"
    );
    assert_eq!(
        condition(&reported, "Ready"),
        ("False".into(), Some("PodFailed".into()))
    );
    let reported = pod_status(
        &pod,
        &with_stopped_sandbox(observe(&pod, &[("a", 0, exited(0))])),
        &pod_state,
    );
    assert_eq!(
        (reported.phase.as_deref(), reported.reason.as_deref()),
        (Some("Failed"), Some("DeadlineExceeded"))
    );
}

#[test]
fn sidecar_does_not_wait_for_an_ephemeral_container() {
    let spec = json!({
        "initContainers": [{"name": "side", "restartPolicy": "Always"}],
        "containers": [{"name": "a"}],
        "ephemeralContainers": [{"name": "look"}],
    });
    let pod = deleted(pod_with(spec), 30);
    let observed = observe(&pod, &[("side", 0, running()), ("look", 0, running())]);
    let steps = steps(&pod, &observed, &ready_state());
    let mut stopped = stops(&steps);
    stopped.sort_unstable();
    assert_eq!(stopped, [("look0", 30), ("side0", 30)]);
}

#[test]
fn immediate_eviction_leaves_time_for_the_stop_signal() {
    let pod = pod("Always");
    let pod_state = PodState {
        failure: Some(PodFailure {
            reason: EVICTED.into(),
            message: "short".into(),
        }),
        purge: Some(Purge::default()),
        ..ready_state()
    };
    let observed = observe(&pod, &[("a", 0, running())]);
    assert_eq!(stops(&steps(&pod, &observed, &pod_state)), [("a0", 2)]);
}
