//! Pod lifecycle with real containers: resizes that reach the cgroups, restart rules, and the phase
//! of a deleted pod.

use kontiki_wait::blocking::eventually;

use crate::containers::CriCluster;

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: own}
spec:
  containers:
  - name: c
    image: "kontiki.dev/demo:1"
    args: [sleep]
    resources: {limits: {cpu: 300m}, requests: {cpu: 10m}}
    resizePolicy: [{resourceName: cpu, restartPolicy: RestartContainer}]
---
apiVersion: v1
kind: Pod
metadata: {name: shared, finalizers: [example.com/keep]}
spec:
  resources: {limits: {cpu: 300m, memory: 64Mi}, requests: {cpu: 10m}}
  containers:
  - name: c
    image: "kontiki.dev/demo:1"
    args: [sleep]
    env: [{name: LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: all}
spec:
  restartPolicy: Never
  initContainers:
  - {name: sidecar, image: "kontiki.dev/demo:1", args: [sleep], restartPolicy: Always}
  containers:
  - name: c
    image: "kontiki.dev/demo:1"
    args: [exit, "42"]
    restartPolicy: Never
    restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]
"#;

/// Waits until the cgroup (v1 or v2) of a pod's container has this CPU quota.
fn wait_for_cpu_quota(cluster: &CriCluster, pod: &str, quota: &str) {
    let read = |file: &str| {
        cluster
            .0
            .kubectl(&["exec", pod, "--", "/demo", "cat", file])
            .stdout
    };
    let files = [
        "/sys/fs/cgroup/cpu.max",
        "/sys/fs/cgroup/cpu/cpu.cfs_quota_us",
    ];
    eventually(&format!("pod {pod} has the CPU quota {quota}"), || {
        files
            .iter()
            .any(|file| read(file).split_whitespace().next() == Some(quota))
    });
}

#[test]
fn pod_resize_restart_and_termination_match_kubelet() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    let restart_count = |pod: &str, list: &str| {
        cluster.kubectl(&format!(
            "get pod {pod} -o jsonpath={{.status.{list}[0].restartCount}}"
        ))
    };
    cluster.apply(PODS);

    wait_for_cpu_quota(&cluster, "own", "30000");
    cluster.kubectl(r#"patch pod own --subresource resize -p {"spec":{"containers":[{"name":"c","resources":{"limits":{"cpu":"350m"}}}]}}"#);
    wait_for_cpu_quota(&cluster, "own", "35000");
    eventually("the status reports the restart", || {
        restart_count("own", "containerStatuses") != "0"
    });
    assert_eq!(restart_count("own", "containerStatuses"), "1");

    cluster.wait_for_output("exec shared -- /demo env", "LIMIT=64");
    for (limit, quota) in [("400m", "40000"), ("200m", "20000")] {
        cluster.kubectl(&format!(r#"patch pod shared --subresource resize -p {{"spec":{{"resources":{{"limits":{{"cpu":"{limit}"}}}}}}}}"#));
        wait_for_cpu_quota(&cluster, "shared", quota);
        cluster.wait_for_output(
            "get pod shared -o jsonpath={.status.resources.limits.cpu}",
            limit,
        );
    }
    assert_eq!(restart_count("shared", "containerStatuses"), "0");

    eventually("the sidecar restarts with the pod", || {
        restart_count("all", "initContainerStatuses")
            .parse()
            .is_ok_and(|n: u32| n > 0)
    });

    cluster.kubectl("delete pod shared --wait=false --grace-period=1");
    let phase = || cluster.kubectl("get pod shared -o jsonpath={.status.phase}");
    eventually("the deleted pod has a terminal phase", || {
        ["Succeeded", "Failed"].contains(&phase().as_str())
    });
}
