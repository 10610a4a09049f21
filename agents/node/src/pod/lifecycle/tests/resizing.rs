//! Tests of in-place pod resize.

use super::*;

#[test]
fn resize_is_applied_in_place_or_by_restart() {
    let pod = |cpu: &str, memory: &str| {
        let limits = json!({"cpu": cpu, "memory": memory});
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        pod_with(json!({
            "containers": [{
                "name": "a",
                "resources": { "limits": limits },
                "resizePolicy": policy,
            }],
        }))
    };
    let before = pod("1", "1Gi");
    let mut observed = observe(&before, &[("a", 0, running())]);
    observed.containers[0].resources = find_container(&before, "a").unwrap().resources.clone();
    assert_eq!(
        steps(&pod("1000m", "1024Mi"), &observed, &ready_state()),
        [],
        "equal quantities in another notation"
    );
    let after = pod("2", "1Gi");
    let target = ActuatedResources {
        container: find_container(&after, "a")
            .unwrap()
            .resources
            .clone()
            .unwrap(),
        ..ActuatedResources::default()
    };
    let next = steps(&after, &observed, &ready_state());
    let [Step::Resize(plan)] = &next[..] else {
        panic!("{next:?}")
    };
    assert_eq!(
        plan.containers
            .iter()
            .map(|c| (c.id.as_str(), &c.target))
            .collect::<Vec<_>>(),
        [("a0", &target)]
    );
    let reported = pod_status(&after, &observed, &ready_state());
    assert_eq!(condition(&reported, "PodResizeInProgress").0, "True");
    let status = &reported.container_statuses.as_ref().unwrap()[0];
    assert_eq!(
        status.resources, observed.containers[0].resources,
        "the status still shows the old resources"
    );
    let mut resized = ready_state();
    resized.actuated.insert("a0".into(), target);
    assert_eq!(steps(&after, &observed, &resized), []);
    assert!(
        !pod_status(&after, &observed, &resized)
            .conditions
            .unwrap()
            .iter()
            .any(|c| c.type_.starts_with("PodResize"))
    );
    assert_eq!(
        stops(&steps(&pod("1", "2Gi"), &observed, &ready_state())),
        [("a0", 30)],
        "a memory resize requires a restart"
    );
}

#[test]
fn restarted_agent_restores_allocated_resources() {
    let sized = |cpu: &str| {
        pod_with(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}))
    };
    let allocated = sized("1");
    let mut desired = sized("9");
    desired.status = Some(pod_status(
        &allocated,
        &observe(&allocated, &[("a", 0, running())]),
        &ready_state(),
    ));
    assert_eq!(
        PodAllocation::from_status(&desired),
        PodAllocation::of(&allocated),
        "an agent restart does not allocate a pending resize"
    );
    assert_eq!(
        PodAllocation::from_status(&allocated),
        PodAllocation::of(&allocated)
    );
}

#[test]
fn resize_in_progress_keeps_its_generation_while_a_later_one_is_pending() {
    let mut pod = pod("Always");
    let observed = observe(&pod, &[("a", 0, running())]);
    let mut pod_state = ready_state();
    pod_state.resize_interrupted = true;
    pod.metadata.generation = Some(2);
    pod.status = Some(pod_status(&pod, &observed, &pod_state));
    pod.metadata.generation = Some(3);
    pod_state.resize.pending = Some(("Deferred", String::new()));
    let conditions = pod_status(&pod, &observed, &pod_state).conditions.unwrap();
    for (name, generation) in [("PodResizeInProgress", 2), ("PodResizePending", 3)] {
        let condition = conditions.iter().find(|c| c.type_ == name).unwrap();
        assert_eq!(condition.observed_generation, Some(generation), "{name}");
    }
}
