//! Tests of the reported pod status: phase, container states and conditions.

use super::*;

#[test]
fn status_reflects_pending_running_and_crashing_containers() {
    let pod = pod("Always");
    let pending = pod_status(&pod, &ObservedPod::default(), &ready_state());
    assert_eq!(pending.phase.as_deref(), Some("Pending"));
    assert_eq!(
        waiting_reason(&pending.container_statuses.as_ref().unwrap()[0]),
        Some("ContainerCreating")
    );
    assert_eq!(
        condition(&pending, "Ready"),
        ("False".into(), Some("ContainersNotReady".into()))
    );

    let running_status = pod_status(&pod, &observe(&pod, &[("a", 0, running())]), &ready_state());
    assert_eq!(
        (
            running_status.phase.as_deref(),
            running_status.pod_ip.as_deref(),
            running_status.host_ip.as_deref()
        ),
        (Some("Running"), Some("10.0.0.2"), Some("10.9.9.9"))
    );
    let first = &running_status.container_statuses.as_ref().unwrap()[0];
    assert_eq!(
        (first.ready, first.started, first.container_id.as_deref()),
        (true, Some(true), Some("containerd://a0"))
    );
    for kind in [
        "Ready",
        "ContainersReady",
        "Initialized",
        "PodReadyToStartContainers",
        "PodScheduled",
    ] {
        assert_eq!(condition(&running_status, kind).0, "True", "{kind}");
    }

    let crashed = observe(&pod, &[("a", 1, exited(3)), ("a", 0, exited(1))]);
    let mut pod_state = ready_state();
    pod_state.crash_backoffs.insert(
        "a".into(),
        BackoffState {
            failures: 2,
            last_update_ms: NOW,
        },
    );
    let looping = pod_status(&pod, &crashed, &pod_state);
    let c = &looping.container_statuses.as_ref().unwrap()[0];
    assert_eq!(
        (waiting_reason(c), c.restart_count, looping.phase.as_deref()),
        (Some("CrashLoopBackOff"), 1, Some("Running"))
    );
    assert_eq!(
        c.last_state
            .as_ref()
            .unwrap()
            .terminated
            .as_ref()
            .unwrap()
            .exit_code,
        3
    );
    let message = c
        .state
        .as_ref()
        .unwrap()
        .waiting
        .as_ref()
        .unwrap()
        .message
        .clone()
        .unwrap();
    assert_eq!(
        message,
        "back-off 20s restarting failed container=a pod=p_n(u)"
    );

    let reason = "RunContainerError".into();
    let cannot_start = Blocked {
        reason,
        message: String::new(),
        image: String::new(),
        until_ms: NOW,
        backoff: BackoffState::default(),
    };
    pod_state.blocked.insert("a".into(), cannot_start);
    assert_eq!(
        waiting_reason(
            &pod_status(&pod, &crashed, &pod_state)
                .container_statuses
                .unwrap()[0]
        ),
        Some("CrashLoopBackOff")
    );

    let mut pod_state = ready_state();
    let blocked = Blocked {
        reason: "ErrImagePull".into(),
        message: "no".into(),
        image: "x".into(),
        until_ms: NOW + 9,
        backoff: BackoffState::default(),
    };
    pod_state.blocked.insert("a".into(), blocked);
    assert_eq!(
        waiting_reason(
            &pod_status(&pod, &observe(&pod, &[]), &pod_state)
                .container_statuses
                .unwrap()[0]
        ),
        Some("ErrImagePull")
    );
}

/// A client that waits for `Running` must not proceed while a container has yet to start.
#[test]
fn phase_is_running_once_all_containers_have_started() {
    let pod = pod_with(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
    let phase = |containers: ContainerRows<'_>| {
        pod_status(&pod, &observe(&pod, containers), &ready_state())
            .phase
            .unwrap()
    };
    let table: [(ContainerRows<'_>, &str); 5] = [
        (&[("a", 0, running())], "Pending"),
        (
            &[("a", 0, running()), ("b", 0, ObservedState::Created)],
            "Pending",
        ),
        (&[("a", 0, exited(1))], "Pending"),
        (&[("a", 0, running()), ("b", 0, running())], "Running"),
        (
            &[
                ("a", 0, running()),
                ("b", 1, exited(1)),
                ("b", 0, exited(1)),
            ],
            "Running",
        ),
    ];
    for (containers, expected) in table {
        assert_eq!(phase(containers), expected, "{containers:?}");
    }
}

#[test]
fn finished_pod_reports_phase_reason_and_exit_code() {
    for (code, phase, reason) in [(0, "Succeeded", "PodCompleted"), (1, "Failed", "PodFailed")] {
        let pod = pod("Never");
        let reported = pod_status(
            &pod,
            &with_stopped_sandbox(observe(&pod, &[("a", 0, exited(code))])),
            &ready_state(),
        );
        assert_eq!(reported.phase.as_deref(), Some(phase));
        assert_eq!(
            condition(&reported, "Ready"),
            ("False".into(), Some(reason.into()))
        );
        assert_eq!(
            reported.container_statuses.as_ref().unwrap()[0]
                .state
                .as_ref()
                .unwrap()
                .terminated
                .as_ref()
                .unwrap()
                .exit_code,
            code
        );
        // A terminal phase is final, whatever the runtime shows later.
        let mut finished = pod.clone();
        finished.status = Some(reported);
        assert_eq!(
            pod_status(&finished, &ObservedPod::default(), &ready_state())
                .phase
                .as_deref(),
            Some(phase)
        );
        assert_eq!(
            steps(&finished, &ObservedPod::default(), &ready_state()),
            []
        );
    }
}

#[test]
fn foreign_conditions_and_transition_times_are_preserved() {
    let mut pod = pod("Always");
    let observed = observe(&pod, &[("a", 0, running())]);
    let mut before = pod_status(&pod, &observed, &ready_state());
    let old = crate::time::to_time(NOW - 500_000);
    for c in before.conditions.as_mut().unwrap() {
        c.last_transition_time = Some(old.clone());
    }
    let mut gate = before.conditions.as_ref().unwrap()[0].clone();
    gate.type_ = "example.com/gate".into();
    before.conditions.as_mut().unwrap().push(gate);
    pod.status = Some(before.clone());
    let after = pod_status(&pod, &observed, &ready_state());
    assert!(is_same_status(&before, &after), "{before:#?}\n{after:#?}");
    let exited_status = pod_status(&pod, &observe(&pod, &[("a", 0, exited(1))]), &ready_state());
    assert!(!is_same_status(&before, &exited_status));
    let ready = exited_status
        .conditions
        .unwrap()
        .into_iter()
        .find(|c| c.type_ == "Ready")
        .unwrap();
    assert_ne!(ready.last_transition_time, Some(old));
}

#[test]
fn reason_of_another_component_ends_with_its_phase() {
    let mut pod = pod("Always");
    let observed = observe(&pod, &[("a", 0, running())]);
    for (phase, expected) in [("Running", Some("Old")), ("Pending", None)] {
        let previous = json!({"phase": phase, "reason": "Old", "message": "Old"});
        pod.status = serde_json::from_value(previous).unwrap();
        let status = pod_status(&pod, &observed, &ready_state());
        assert_eq!(status.reason.as_deref(), expected);
        assert_eq!(status.message.as_deref(), expected);
    }
}
