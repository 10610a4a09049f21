//! Tests of restarting containers and sandboxes, and of the backoff between attempts.

use super::*;

#[test]
fn restart_policy_and_exit_code_determine_outcome() {
    let table = [
        ("Always", 0, Outcome::Active),
        ("Always", 1, Outcome::Active),
        ("OnFailure", 0, Outcome::Succeeded),
        ("OnFailure", 1, Outcome::Active),
        ("Never", 0, Outcome::Succeeded),
        ("Never", 1, Outcome::Failed),
    ];
    for (policy, code, expected) in table {
        let pod = pod(policy);
        let observed = observe(&pod, &[("a", 0, exited(code))]);
        assert_eq!(
            pod_outcome(&pod, &observed, &ready_state()),
            expected,
            "{policy} {code}"
        );
        let next = steps(&pod, &observed, &ready_state());
        let expected = if expected == Outcome::Active {
            vec![start("a", 1)]
        } else {
            vec![Step::StopSandbox { id: "s0".into() }]
        };
        assert_eq!(next, expected, "{policy} {code}");
    }
}

#[test]
fn crash_backoff_grows_with_each_restart() {
    let pod = pod("Always");
    let mut pod_state = ready_state();
    let first = observe(&pod, &[("a", 0, exited(1))]);
    assert_eq!(
        steps(&pod, &first, &pod_state),
        [start("a", 1)],
        "the first restart is immediate"
    );
    advance_crash_backoff(&mut pod_state, &pod, first.latest("a"), NOW);
    let second = observe(&pod, &[("a", 1, exited(1)), ("a", 0, exited(1))]);
    let decision = decide(&pod, &second, &pod_state, NOW + 1);
    assert_eq!(
        (decision.steps, decision.recheck_ms),
        (vec![], Some(NOW + INITIAL_BACKOFF_MS))
    );
    assert_eq!(
        decide(&pod, &second, &pod_state, NOW + INITIAL_BACKOFF_MS).steps,
        [start("a", 2)]
    );
    advance_crash_backoff(
        &mut pod_state,
        &pod,
        second.latest("a"),
        NOW + INITIAL_BACKOFF_MS,
    );
    assert_eq!(
        pod_state.crash_backoffs["a"].delay_ms(),
        2 * INITIAL_BACKOFF_MS
    );
    let mut new_image_pod = pod.clone();
    new_image_pod.spec.as_mut().unwrap().containers[0].image = Some("another".into());
    advance_crash_backoff(
        &mut pod_state,
        &new_image_pod,
        second.latest("a"),
        NOW + INITIAL_BACKOFF_MS,
    );
    assert_eq!(
        pod_state.crash_backoffs["a"].delay_ms(),
        0,
        "a new image resets the backoff"
    );
    // An agent that has lost the backoff state uses the initial delay, not zero.
    assert_eq!(
        decide(&pod, &second, &ready_state(), NOW + 1).recheck_ms,
        Some(NOW + INITIAL_BACKOFF_MS)
    );
}

#[test]
fn backoff_ends_on_expiry_or_image_change() {
    let pod = pod("Always");
    let a = find_container(&pod, "a").unwrap();
    let observed = observe(&pod, &[("a", 1, exited(1)), ("a", 0, exited(1))]);
    let in_backoff = |pod: &Pod, observed: &ObservedPod, now: i64| {
        is_in_backoff(pod, a, observed.latest("a").unwrap(), &ready_state(), now)
    };
    assert!(
        in_backoff(&pod, &observed, NOW + 1)
            && !in_backoff(&pod, &observed, NOW + INITIAL_BACKOFF_MS)
    );
    let new_image_pod = pod_with(json!({"containers": [{"name": "a", "image": "i:2"}]}));
    let a = find_container(&new_image_pod, "a").unwrap();
    assert!(
        !is_in_backoff(
            &new_image_pod,
            a,
            observed.latest("a").unwrap(),
            &ready_state(),
            NOW + 1
        ),
        "a new image skips the backoff"
    );
    assert_eq!(
        steps(&new_image_pod, &observed, &ready_state())[0],
        start("a", 2)
    );
}

#[test]
fn dead_sandbox_is_replaced_after_its_containers_stop() {
    let pod = pod("Always");
    let mut observed = observe(&pod, &[("a", 0, running())]);
    observed.sandboxes = vec![sandbox(0, false)];
    assert_eq!(stops(&steps(&pod, &observed, &ready_state())), [("a0", 30)]);
    let mut observed = observe(&pod, &[("a", 0, exited(137))]);
    observed.sandboxes = vec![sandbox(0, false)];
    let replaced = Step::CreateSandbox {
        attempt: 1,
        dead_sandboxes: vec!["s0".into()],
    };
    assert_eq!(
        steps(&pod, &observed, &ready_state()),
        [replaced],
        "the dead sandbox releases its IP"
    );
    observed.sandboxes = vec![sandbox(1, true), sandbox(0, false)];
    let next = steps(&pod, &observed, &ready_state());
    assert_eq!(
        next[0],
        Step::StartContainer {
            name: "a".into(),
            attempt: 1,
            sandbox_id: "s1".into()
        }
    );
}

/// A restarted runtime may have lost track of a container that is still running. Two instances
/// would share volumes and ports.
#[test]
fn container_in_unknown_state_is_stopped_before_replacement_starts() {
    let spec = |policy: &str| {
        json!({
            "restartPolicy": policy,
            "initContainers": [{ "name": "init" }, { "name": "side", "restartPolicy": "Always" }],
            "containers": [{ "name": "a" }],
        })
    };
    for policy in ["Always", "OnFailure", "Never"] {
        let pod = pod_with(spec(policy));
        let table: [(ContainerRows<'_>, &str); 3] = [
            (&[("init", 0, ObservedState::Unknown)], "init0"),
            (
                &[("init", 0, exited(0)), ("side", 0, ObservedState::Unknown)],
                "side0",
            ),
            (
                &[
                    ("init", 0, exited(0)),
                    ("side", 0, running()),
                    ("a", 0, ObservedState::Unknown),
                ],
                "a0",
            ),
        ];
        for (rows, id) in table {
            let observed = observe(&pod, rows);
            let steps = steps(&pod, &observed, &ready_state());
            assert_eq!(
                (stops(&steps), steps.len()),
                (vec![(id, 30)], 1),
                "{policy} {rows:?}: nothing else starts"
            );
        }
    }
    let pod = deleted(pod("Always"), 7);
    let observed = observe(&pod, &[("a", 0, ObservedState::Unknown)]);
    assert_eq!(
        stops(&steps(&pod, &observed, &ready_state())),
        [("a0", 7)],
        "the container gets the same grace period as a running one"
    );
}

#[test]
fn image_change_restarts_the_container() {
    let before = pod("Always");
    let after = pod_with(json!({"containers": [{"name": "a", "image": "i:2"}]}));
    let observed = observe(&before, &[("a", 0, running())]);
    assert_eq!(
        stops(&steps(&after, &observed, &ready_state())),
        [("a0", 30)]
    );
}

#[test]
fn dead_containers_are_pruned_except_the_latest() {
    let pod = pod("Always");
    let observed = observe(
        &pod,
        &[
            ("a", 3, running()),
            ("a", 2, exited(1)),
            ("a", 1, exited(1)),
            ("a", 0, exited(1)),
        ],
    );
    assert_eq!(
        steps(&pod, &observed, &ready_state()),
        [Step::Prune {
            containers: vec!["a1".into(), "a0".into()],
            sandboxes: vec![]
        }]
    );
}

/// A Job whose program exits with 0 on SIGTERM has not done its work.
#[test]
fn container_that_is_stopped_for_a_dead_sandbox_runs_again() {
    for (policy, expected) in [("OnFailure", true), ("Never", false)] {
        let pod = pod(policy);
        let observed = with_stopped_sandbox(observe(&pod, &[("a", 0, running())]));
        let steps = steps(&pod, &observed, &ready_state());
        assert!(
            matches!(steps[..], [Step::StopContainer { restart, .. }] if restart == expected),
            "{policy}: {steps:?}"
        );
    }
}

#[test]
fn time_in_backoff_does_not_count_towards_its_reset() {
    let pod = pod("Always");
    let observed = observe(&pod, &[("a", 9, exited(1))]);
    let mut pod_state = ready_state();
    let backoff = BackoffState {
        failures: 6,
        last_update_ms: NOW - 400_000,
    };
    pod_state.crash_backoffs.insert("a".into(), backoff);
    advance_crash_backoff(&mut pod_state, &pod, observed.latest("a"), NOW + 300_000);
    assert_eq!(pod_state.crash_backoffs["a"].delay_ms(), 300_000);
}

#[test]
fn restart_count_rises_only_with_the_started_container() {
    let mut pod = pod("Always");
    let mut pod_state = ready_state();
    pod_state.in_flight.insert(Op::Start("a".into()));
    pod.status = Some(pod_status(
        &pod,
        &observe(&pod, &[("a", 0, exited(1))]),
        &pod_state,
    ));
    for (state, count) in [(ObservedState::Created, 0), (running(), 1), (exited(1), 1)] {
        let observed = observe(&pod, &[("a", 0, exited(1)), ("a", 1, state)]);
        let status = pod_status(&pod, &observed, &pod_state);
        assert_eq!(status.container_statuses.unwrap()[0].restart_count, count);
    }
}

#[test]
fn oom_killed_init_container_has_not_completed_even_with_exit_code_0() {
    let mut killed = exited(0);
    if let ObservedState::Exited { reason, .. } = &mut killed {
        *reason = "OOMKilled".into();
    }
    let rows = [("init", 0, killed), ("a", 0, running())];
    let steps_with = |policy: &str, rows: ContainerRows<'_>| {
        let pod = pod_with(json!({
            "restartPolicy": policy,
            "initContainers": [{"name": "init"}],
            "containers": [{"name": "a"}],
        }));
        steps(&pod, &observe(&pod, rows), &ready_state())
    };
    assert_eq!(steps_with("Always", &rows[..1]), [start("init", 1)]);
    let without_restart = steps_with("Never", &rows[..1]);
    assert!(matches!(without_restart[..], [Step::FailPod(_)]));
    assert_eq!(steps_with("Never", &rows), [], "the pod already runs");
}
