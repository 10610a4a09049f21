//! Tests chaos experiments in a running cluster: what their faults do, that the faults end, and who
//! may start them.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;
use std::time::Duration;

use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::{Output, have, run};
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

use crate::containers::CriCluster;

const APPLICATION: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {name: a, image: 'kontiki.dev/demo:1', args: [serve, '8080']}
  - {name: b, image: 'kontiki.dev/demo:1', args: [serve, '8081']}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{name: a, port: 8080}, {name: b, port: 8081}]
---
apiVersion: v1
kind: Pod
metadata: {name: client, labels: {app: client}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: kontiki.dev/demo:1
    resources: {limits: {memory: 128Mi}}
    volumeMounts: [{name: data, mountPath: /data}, {name: shared, mountPath: /shared}]
  volumes:
  - {name: data, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
  - {name: shared, emptyDir: {}}
";

fn kubectl(cluster: &Cluster, line: &str) -> Output {
    cluster.kubectl(&line.split(' ').collect::<Vec<_>>())
}

/// Runs a kubectl command with `-f` and a file that holds `object`.
pub(crate) fn kubectl_with(cluster: &Cluster, line: &str, object: &Value) -> Output {
    let file = cluster.file("object.json");
    std::fs::write(&file, object.to_string()).unwrap();
    kubectl(cluster, &format!("{line} -f {}", file.display()))
}

fn inject(cluster: &Cluster, line: &str) -> Output {
    let mut command = Command::new(kontiki_binary());
    command.args(["chaos", "inject"]).args(line.split(' '));
    run(
        command.env("KUBECONFIG", cluster.file("kubeconfig")),
        Duration::from_secs(60),
    )
}

pub(crate) fn experiment(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "chaos.kontiki.dev/v1",
        "kind": "Experiment",
        "metadata": {"name": name},
        "spec": spec,
    })
}

fn long_fault(fault: &Value, target: &Value) -> Value {
    experiment(
        "e",
        json!({"schedule": [{"fault": fault, "where": target, "for": "5m"}]}),
    )
}

pub(crate) fn wait_for_api(cluster: &Cluster) {
    eventually("the experiment API exists", || {
        kubectl(cluster, "get clusterrole kontiki:experimenter").success
            && kubectl(cluster, "get experiments").success
    });
}

/// Waits for an experiment to finish, and returns its status.
pub(crate) fn finish(cluster: &Cluster, name: &str) -> Value {
    kubectl(
        cluster,
        &format!("wait experiment/{name} --for=condition=Finished --timeout=120s"),
    )
    .expect_ok();
    let status = kubectl(
        cluster,
        &format!("get experiment/{name} -o jsonpath={{.status}}"),
    );
    serde_json::from_str(&status.expect_ok()).unwrap()
}

#[track_caller]
fn assert_fails_with(output: &Output, expected: &str) {
    assert!(
        !output.success && output.stderr.contains(expected),
        "{output:?}"
    );
}

fn start_application() -> Option<CriCluster> {
    let cluster = CriCluster::start(1).filter(|_| have("iptables"))?;
    cluster.apply(APPLICATION);
    cluster.kubectl("wait pod --all --for=condition=Ready --timeout=120s");
    wait_for_api(&cluster.0);
    eventually("the Service works", || {
        works(&cluster.0, "get http://web:8080/ 1")
    });
    Some(cluster)
}

/// Returns whether a command of the demo program succeeds in the pod `client`.
fn works(cluster: &Cluster, command: &str) -> bool {
    kubectl(cluster, &format!("exec client -- /demo {command}")).success
}

#[test]
fn each_fault_breaks_only_its_target_and_ends_with_its_experiment() {
    let Some(cri) = start_application() else {
        return;
    };
    let cluster = &cri.0;
    let [client, web] =
        ["client", "web"].map(|app| json!({"pods": {"selector": format!("app={app}")}}));
    let container_a = json!({"pods": {"selector": "app=web", "container": "a"}});
    let [port_a, port_b] = ["get http://web:8080/ 1", "get http://web:8081/ 1"];
    let [write_data, write_shared] = ["write /data/f text", "write /shared/f text"];
    let ip = cri.kubectl("get service web -o jsonpath={.spec.clusterIP}");
    let by_ip = format!("get http://{ip}:8080/ 1");
    let to_service = json!({"peer": {"service": "web"}, "ports": [8080]});
    let from_client =
        json!({"peer": {"selector": "app=client"}, "ports": [8081], "direction": "in"});
    for (fault, target, broken, intact) in [
        (json!({"partition": to_service}), &client, port_a, port_b),
        (json!({"partition": from_client}), &web, port_b, port_a),
        (
            json!({"delay": {"by": "2s", "ports": [8080]}}),
            &web,
            port_a,
            port_b,
        ),
        (
            json!({"loss": {"percent": 99, "ports": [8080]}}),
            &web,
            port_a,
            port_b,
        ),
        (json!("pause"), &container_a, port_a, port_b),
        (
            json!({"dns-error": {"names": ["web"]}}),
            &client,
            port_a,
            &by_ip,
        ),
        (
            json!({"volume-full": {"volume": "data"}}),
            &client,
            write_data,
            write_shared,
        ),
        (
            json!({"volume-error": {"volume": "shared"}}),
            &client,
            write_shared,
            write_data,
        ),
    ] {
        kubectl_with(cluster, "create", &long_fault(&fault, target)).expect_ok();
        // A write to an existing file would reuse the space that it frees.
        let mut attempts = 0..;
        eventually(&format!("{fault} takes effect"), || {
            !works(
                cluster,
                &broken.replace("/f ", &format!("/f{} ", attempts.next().unwrap())),
            )
        });
        eventually(&format!("{fault} spares `{intact}`"), || {
            works(cluster, intact)
        });
        cri.kubectl("delete experiment e");
        eventually(&format!("{fault} ends"), || works(cluster, broken));
    }

    // The end of another fault makes the kernel drop the packets that a delay holds.
    let delay = json!({"delay": {"by": "2s", "ports": [8080]}});
    kubectl_with(cluster, "create", &long_fault(&delay, &web)).expect_ok();
    eventually("the delay takes effect", || !works(cluster, port_a));
    std::thread::scope(|scope| {
        let other = scope.spawn(|| inject(cluster, "partition ports=[9] -l app=web --for 1s"));
        while !other.is_finished() {
            works(cluster, port_a);
        }
    });
    assert!(
        (0..4).all(|_| !works(cluster, port_a)),
        "the delay has ended early"
    );
    cri.kubectl("delete experiment e");

    for (line, proof) in [
        (
            "cpu-pressure workers=1 -l app=client --for 1s",
            "ms of CPU time used",
        ),
        (
            "memory-pressure size=16Mi -l app=client --for 2s",
            "MiB held: 16",
        ),
        ("container-kill -l app=web -c b", "containers killed: 1"),
        ("pod-delete -l app=web", "pods deleted: 1"),
    ] {
        let output = inject(cluster, line).expect_ok();
        assert!(output.contains(proof), "{line}: {output}");
    }
    assert_fails_with(
        &inject(cluster, "volume-full volume=shared -l app=client"),
        "the node's own disk",
    );
    assert_fails_with(&inject(cluster, "pause -l app=none"), "no running pod");
}

#[test]
fn failing_probe_aborts_a_fault_and_a_lease_ends_without_renewal() {
    let Some(cri) = start_application() else {
        return;
    };
    let cluster = &cri.0;
    let condition = json!({"resource": "pods", "name": "web", "type": "Ready"});
    let target = json!({"pods": {"selector": "app=web", "container": "a"}});
    let http = json!({"http": {"service": "web", "port": 8080}});
    let exec = json!({"exec": {"selector": "app=client", "command": ["/demo", "exit", "0"]}});
    let spec = json!({
        "schedule": [{"fault": "pause", "where": target, "for": "5m"}],
        "probes": [
            {"name": "a", "check": http, "timeout": "1s", "during": {"outage": "2s"}},
            {"name": "b", "check": {"tcp": {"service": "web", "port": 8081}}, "timeout": "20s"},
            {"name": "c", "check": exec, "timeout": "20s"},
            {"name": "d", "check": {"condition": condition}, "timeout": "20s"},
        ],
    });
    kubectl_with(cluster, "create", &experiment("pause", spec)).expect_ok();
    let status = finish(cluster, "pause");
    assert_eq!(status["phase"], "Failed", "{status:#}");
    let violated = |index: usize| status["probes"][index]["violation"].is_string();
    assert_eq!(
        [0, 1, 2, 3].map(violated),
        [true, false, false, false],
        "{status:#}"
    );
    assert!(works(cluster, "get http://web:8080/"));

    // This is what a node is left with when all servers die.
    let pod = cri.kubectl("get pod web -o jsonpath={.metadata.uid},{.spec.nodeName}");
    let (uid, node) = pod.split_once(',').unwrap();
    for fault in ["pause", "partition"] {
        let lease = json!({
            "namespace": "default",
            "podUid": uid,
            "fault": {fault: {}},
            "peerIps": [],
            "isConfined": true,
            "ttl": "10s",
        });
        let put = format!("replace --raw /api/v1/nodes/{node}/proxy/faults/{fault}");
        kubectl_with(cluster, &put, &lease).expect_ok();
        assert!(!works(cluster, "get http://web:8080/ 1"), "{fault}");
        eventually("the lease expires", || {
            works(cluster, "get http://web:8080/ 1")
        });
    }
}

/// Starts a cluster with the ServiceAccount `team/app`, which may edit its namespace. Also returns
/// a kubectl command line that acts as it.
fn start_with_account() -> Option<(Cluster, String)> {
    let cluster = have("kubectl").then(|| Cluster::start(1, 1))?;
    wait_for_api(&cluster);
    for line in [
        "create namespace team",
        "-n team create serviceaccount app",
        "-n team create rolebinding edit --clusterrole=admin --serviceaccount=team:app",
    ] {
        kubectl(&cluster, line).expect_ok();
    }
    let token = kubectl(&cluster, "-n team create token app").expect_ok();
    kubectl(
        &cluster,
        &format!("config set-credentials app --token={}", token.trim()),
    )
    .expect_ok();
    Some((cluster, "--user=app -n team".to_owned()))
}

#[test]
fn api_faults_hit_only_the_selected_requests_of_one_client() {
    let Some((cluster, as_app)) = start_with_account() else {
        return;
    };
    let app = |line: &str| kubectl(&cluster, &format!("{as_app} {line}"));
    let with_fault = |fault: Value, verb: &str, check: &dyn Fn()| {
        let client = json!({"serviceaccount": "app", "verbs": [verb], "resources": ["configmaps"]});
        let target = json!({ "client": client });
        kubectl_with(&cluster, "-n team create", &long_fault(&fault, &target)).expect_ok();
        check();
        app("get secrets").expect_ok();
        kubectl(&cluster, "-n team get configmaps").expect_ok();
        kubectl(&cluster, "-n team delete experiment e").expect_ok();
    };
    with_fault(json!({"api-error": {"code": 503}}), "list", &|| {
        eventually("lists fail", || {
            app("get configmaps").stderr.contains("injected")
        });
    });
    eventually("lists work again", || app("get configmaps").success);
    with_fault(json!("lost-response"), "create", &|| {
        let mut names = (0..).map(|number| format!("c{number}"));
        eventually("a response is lost", || {
            let name = names.next().unwrap();
            let is_lost = !app(&format!("create configmap {name}")).success;
            app(&format!("get configmap {name}")).expect_ok();
            is_lost
        });
    });
    with_fault(json!({"api-error": {"code": 409}}), "patch", &|| {
        let version =
            || app("get configmap c0 -o jsonpath={.metadata.resourceVersion}").expect_ok();
        eventually("a patch of the current version conflicts", || {
            let label = format!(
                "label configmap c0 --overwrite a=b --resource-version={}",
                version()
            );
            app(&label).stderr.contains("has been modified")
        });
        app("label configmap c0 --overwrite a=c").expect_ok();
    });
    with_fault(json!("stale-list"), "list", &|| {
        let path = "/api/v1/namespaces/team/configmaps";
        let mut names = (0..).map(|number| format!("new{number}"));
        eventually("a list is stale", || {
            let name = names.next().unwrap();
            kubectl(&cluster, &format!("-n team create configmap {name}")).expect_ok();
            assert!(
                app(&format!("get --raw {path}"))
                    .expect_ok()
                    .contains(&name)
            );
            let cached_list = format!("get --raw {path}?resourceVersion=0");
            eventually("the watch cache has the object", || {
                kubectl(&cluster, &cached_list).expect_ok().contains(&name)
            });
            !app(&cached_list).expect_ok().contains(&name)
        });
    });
    for (fault, expected) in [("watch-cut", "ADDED"), ("watch-expired", r#""code":410"#)] {
        std::thread::scope(|scope| {
            let watch = scope.spawn(|| app("get --raw /api/v1/namespaces/team/configmaps?watch=1"));
            eventually("a fault hits the watch", || {
                inject(
                    &cluster,
                    &format!("{fault} -n team --serviceaccount app --for 1s"),
                )
                .success
            });
            assert!(watch.join().unwrap().stdout.contains(expected), "{fault}");
        });
    }
}

#[test]
fn experiment_needs_rights_and_stays_in_its_namespace() {
    let Some((cluster, as_app)) = start_with_account() else {
        return;
    };
    let create = |object: &Value| kubectl_with(&cluster, &format!("{as_app} create"), object);
    let delete_pods = |target: Value| {
        experiment(
            "e",
            json!({"schedule": [{"fault": "pod-delete", "where": {"pods": target}}]}),
        )
    };
    assert_fails_with(&create(&delete_pods(json!({}))), "forbidden");
    let binding = "-n team create rolebinding chaos --clusterrole=kontiki:experimenter";
    kubectl(&cluster, &format!("{binding} --serviceaccount=team:app")).expect_ok();
    eventually("the binding applies", || {
        kubectl(&cluster, &format!("{as_app} get experiments")).success
    });

    let other_account = json!({"client": {"namespace": "default", "serviceaccount": "default"}});
    let other_peer = json!({"partition": {"peer": {"namespace": "default", "service": "a"}}});
    let mut cluster_scoped = delete_pods(json!({}));
    cluster_scoped["kind"] = json!("ClusterExperiment");
    for (object, expected) in [
        (
            delete_pods(json!({"namespace": "default"})),
            "only its own namespace",
        ),
        (
            long_fault(&json!("api-error"), &other_account),
            "only its own namespace",
        ),
        (
            long_fault(&other_peer, &json!({"pods": {}})),
            "only its own namespace",
        ),
        (
            long_fault(&json!("api-error"), &json!({"client": {"user": "a"}})),
            "ClusterExperiment",
        ),
        (
            long_fault(&json!("node-drain"), &json!({"pods": {}})),
            "ClusterExperiment",
        ),
        (cluster_scoped, "forbidden"),
    ] {
        assert_fails_with(&create(&object), expected);
    }
    let lease = kubectl_with(
        &cluster,
        &format!("{as_app} replace --raw /faults/a"),
        &json!({}),
    );
    assert_fails_with(&lease, "Forbidden");

    for (namespace, replicas) in [("default", 1), ("team", 21)] {
        let line =
            format!("-n {namespace} create deployment web --image=web:1 --replicas={replicas}");
        kubectl(&cluster, &line).expect_ok();
        kubectl(
            &cluster,
            &format!("-n {namespace} rollout status deployment/web"),
        )
        .expect_ok();
    }
    assert_fails_with(
        &inject(&cluster, "pod-delete -n team --count all"),
        "--max-experiment-pods",
    );
    assert_fails_with(&inject(&cluster, "pause -n team"), "simulated");
    assert_fails_with(&inject(&cluster, "delay by=1s by=2s"), "conflicts with");
    let outside = || kubectl(&cluster, "get pods -o name").expect_ok();
    let before = outside();
    create(&delete_pods(json!({"count": 20}))).expect_ok();
    kubectl(
        &cluster,
        "-n team wait experiment/e --for=jsonpath={.status.phase}=Passed --timeout=120s",
    )
    .expect_ok();
    assert_eq!(outside(), before);

    fault_that_cannot_reach_its_node_is_invalid(&cluster);
}

fn fault_that_cannot_reach_its_node_is_invalid(cluster: &Cluster) {
    let verdict = || {
        let output = inject(cluster, "container-kill -l run=lost -o json");
        let result: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
        result["verdict"].clone()
    };
    assert_eq!(verdict(), "vacuous", "no pod matches");
    // This node has no agent and no address.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"}});
    kubectl_with(cluster, "create", &node).expect_ok();
    for line in [
        r#"run lost --image=web:1 --overrides={"spec":{"nodeName":"lost"}}"#,
        r#"patch pod lost --subresource=status -p {"status":{"phase":"Running"}}"#,
    ] {
        kubectl(cluster, line).expect_ok();
    }
    assert_eq!(verdict(), "invalid");
}

#[test]
fn experiments_of_one_namespace_do_not_keep_others_from_running() {
    let Some((cluster, _)) = start_with_account() else {
        return;
    };
    let target = json!({"client": {"serviceaccount": "default"}});
    let fault_at = |at| {
        let entry = json!({"fault": "api-error", "where": target, "when": {"at": at}, "for": "1s"});
        json!({"schedule": [entry]})
    };
    let idle = (0..32).map(|number| experiment(&format!("e{number}"), fault_at("23h")));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(idle)});
    kubectl_with(&cluster, "-n team create", &list).expect_ok();
    eventually("each experiment says whether it runs or waits", || {
        let phases = "-n team get experiments -o jsonpath={.items[*].status.phase}";
        kubectl(&cluster, phases)
            .expect_ok()
            .split_whitespace()
            .count()
            == 32
    });

    kubectl_with(&cluster, "create", &experiment("e", fault_at("0s"))).expect_ok();
    assert!(finish(&cluster, "e")["startTime"].is_string());

    let started = || {
        let path = "{.items[?(@.status.startTime)].status.message}";
        kubectl(
            &cluster,
            &format!("-n team get experiments -o jsonpath={path}"),
        )
        .expect_ok()
    };
    let before = started();
    cluster.kontiki(&["down"]).expect_ok();
    cluster.up(1, 1);
    kubectl_with(&cluster, "create", &experiment("f", fault_at("0s"))).expect_ok();
    finish(&cluster, "f");
    assert_eq!(started(), before, "running experiments keep their slots");
}

#[test]
fn drain_respects_disruption_budgets_and_spares_pods_without_a_controller() {
    let Some(cluster) = have("kubectl").then(|| Cluster::start(1, 1)) else {
        return;
    };
    wait_for_api(&cluster);
    let drain = |name: &str| {
        let target = json!({"pods": {"selector": "run=bare"}});
        let entry = json!({"fault": "node-drain", "where": target, "for": "1s"});
        let mut object = experiment(name, json!({ "schedule": [entry] }));
        object["kind"] = json!("ClusterExperiment");
        kubectl_with(&cluster, "create", &object).expect_ok();
        let object = format!("clusterexperiment/{name}");
        kubectl(
            &cluster,
            &format!("wait {object} --for=condition=Finished --timeout=120s"),
        )
        .expect_ok();
        let message = format!("get {object} -o jsonpath={{.status.injections[0].message}}");
        kubectl(&cluster, &message).expect_ok()
    };
    eventually("a pod can be created", || {
        kubectl(&cluster, "run bare --image=web:1").success
    });
    kubectl(
        &cluster,
        "wait pod/bare --for=condition=Ready --timeout=120s",
    )
    .expect_ok();
    let message = drain("nothing");
    assert!(message.contains("without a controller"), "{message}");

    for line in [
        "create deployment guarded --image=web:1",
        "create deployment plain --image=web:1",
        "create poddisruptionbudget guarded --selector=app=guarded --min-available=1",
        "wait deployment --all --for=condition=Available --timeout=120s",
    ] {
        kubectl(&cluster, line).expect_ok();
    }
    let pods = |selector: &str| kubectl(&cluster, &format!("get pods -l {selector} -o name"));
    let [spared, evicted] = ["app!=plain", "app=plain"].map(|selector| pods(selector).expect_ok());
    let message = drain("some");
    assert!(
        message.starts_with("pods evicted: 1") && message.contains("disruption budget"),
        "{message}"
    );
    assert_eq!(pods("app!=plain").expect_ok(), spared);
    eventually("the evicted pod is gone", || {
        !pods("app=plain").expect_ok().contains(evicted.trim())
    });
    let cordons = kubectl(&cluster, "get nodes -o jsonpath={..unschedulable}");
    assert_eq!(cordons.expect_ok(), "");

    crate::chaos::assert_target_run_injects_and_cleans_up(&cluster);
}
