//! Tests `kontiki chaos` on users' own software: an operator, and an application in real
//! containers.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kontiki_skip::have_root;
use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::{Output, have, run};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(600);

/// Creates one Secret for the ConfigMap `input`. With `generateName`, a retry makes a second one.
const OPERATOR: &str = r#"
while sleep 0.3; do
  test "$(kubectl get configmap input -o jsonpath={.data.state})" = new || continue
  echo '{"apiVersion": "v1", "kind": "Secret", "metadata": {"'$1'": "output"}}' |
    kubectl create --validate=false -f - || kubectl get secret output || continue
  kubectl patch configmap input -p '{"data": {"state": "done"}}'
done
"#;

/// `until` waits for the operator's last write, so the operator may be slower than `--settle`.
const SCENARIO: &str = "
steps:
- run: kubectl create configmap input --from-literal=state=new
  until: kubectl get configmap input -o jsonpath={.data.state} | grep done
";

const BINDING: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: ServiceAccount, name: default}]
";

const PLAN: &str = "
name: web
duration: 13s
topology: {servers: 1, nodes: 1}
manifests: [web.yaml]
schedule:
- {when: {at: 1s}, where: any-node, fault: agent-crash, for: 1s}
- {when: {at: 6s}, where: {pods: {selector: app=web}}, fault: pause, for: 6s}
probes:
- {name: serves, check: {http: {service: web, port: 8080}}, timeout: 2s, every: 500ms}
- {name: listed, check: {command: [kubectl, get, pod, web]}, final: true}
";

const WEB: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}},
 spec: {containers: [{name: web, image: 'kontiki.dev/demo:1'}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web},
 spec: {selector: {app: web}, ports: [{port: 8080}]}}
";

/// Runs a command line in `dir`, with the binary under test as `kontiki`.
pub(crate) fn shell(dir: &Path, line: &str) -> Output {
    kontiki_tests::take_turn();
    let mut command = Command::new("sh");
    command.arg("-c").arg(format!(
        r#"kontiki() {{ "$0" "$@"; }}; {line}; echo "exit $?""#
    ));
    run(
        command
            .arg(kontiki_binary())
            .current_dir(dir)
            .env("HOME", dir),
        TIMEOUT,
    )
}

pub(crate) fn can_run_containers() -> bool {
    have_root()
        && ["containerd", "runc", "nft", "kubectl"]
            .into_iter()
            .all(have)
}

pub(crate) fn dir_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

#[track_caller]
pub(crate) fn assert_prints(output: &Output, expected: &[&str]) {
    for text in expected {
        let Output { stdout, stderr, .. } = output;
        assert!(
            stdout.contains(text) || stderr.contains(text),
            "no {text:?} in:\n{stdout}\n{stderr}"
        );
    }
}

#[test]
fn operator_that_repeats_a_create_is_caught_and_its_correction_passes() {
    if !have("kubectl") {
        return;
    }
    let dir = dir_with(&[("operator.sh", OPERATOR), ("scenario.yaml", SCENARIO)]);
    let dir = dir.path();
    let test = "kontiki chaos operator --faults lost-response --settle 2s --timeout 30s --out out";
    let found = shell(dir, &format!("{test} -- sh operator.sh generateName"));
    let symptom = "duplicate: Secret default/output* exists 2 times instead of 1";
    assert_prints(
        &found,
        &[
            symptom,
            "--fault lost-response@1:create:secrets:1",
            "exit 1",
        ],
    );
    let junit = std::fs::read_to_string(dir.join("out/junit.xml")).unwrap();
    assert!(
        junit.contains(&format!(r#"<failure message="{symptom}">"#)),
        "{junit}"
    );

    let reproduce = found
        .stdout
        .lines()
        .find_map(|line| line.strip_prefix("  reproduce: "));
    assert_prints(&shell(dir, reproduce.unwrap()), &[symptom, "exit 1"]);

    let faults = "--fault down@1 --fault client-kill@1:create:secrets:1 --fault lost-response@1:patch:configmaps:1";
    let corrected = format!("kontiki chaos operator --settle 2s {faults} -- sh operator.sh name");
    assert_prints(&shell(dir, &corrected), &["pass: 1 passed", "exit 0"]);

    let missing = shell(dir, "kontiki chaos operator -- ./no-such-operator");
    assert_prints(
        &missing,
        &["ended without any fault", "not found", "exit 2"],
    );
}

#[test]
fn probe_decides_the_verdict_of_a_plan_with_real_containers() {
    if !can_run_containers() {
        return;
    }
    let dir = dir_with(&[("plan.yaml", PLAN), ("web.yaml", WEB)]);
    let output = shell(dir.path(), "kontiki chaos real --plan plan.yaml --out out");
    assert_prints(&output, &["1 server and 1 real node,", " s  pause "]);
    let violation = "probe serves FAILED: it failed during a fault: web: no response within 2s";
    assert_prints(&output, &[violation, "probe listed passed", "exit 1"]);
    assert_prints(
        &shell(dir.path(), "kontiki chaos check out"),
        &["failed during a fault", "exit 1"],
    );
    let junit = std::fs::read_to_string(dir.path().join("out/junit.xml")).unwrap();
    assert!(junit.contains("failed during a fault"), "{junit}");
    assert!(dir.path().join("out/pods/default_web_web.log").exists());

    let report = read_report(dir.path());
    let lanes = report["lanes"].as_array().unwrap();
    let pod = lanes.iter().find(|lane| lane["group"] == "pod").unwrap();
    assert_eq!(pod["spans"][0][0], 0, "the clock starts after the set-up");
}

fn read_report(dir: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(dir.join("out/report.json")).unwrap()).unwrap()
}

/// Returns a Deployment that runs the shell operator with this machine's programs.
fn operator_deployment() -> String {
    let kubectl = shell(Path::new("/"), "command -v kubectl").stdout;
    let kubectl = kubectl.lines().next().unwrap();
    let paths = ["/usr", "/bin", "/lib", "/lib64", kubectl];
    let volumes = paths
        .iter()
        .filter(|path| Path::new(path).exists())
        .enumerate();
    let (volumes, mounts): (Vec<_>, Vec<_>) = volumes
        .map(|(index, path)| {
            let name = format!("v{index}");
            let target = if *path == kubectl {
                "/tools/kubectl"
            } else {
                path
            };
            let mount = json!({"name": name, "mountPath": target, "readOnly": true});
            (json!({"name": name, "hostPath": {"path": path}}), mount)
        })
        .unzip();
    let container = json!({
        "name": "main",
        "image": "kontiki.dev/demo:1",
        "command": ["/bin/sh", "-c", OPERATOR, "sh", "generateName"],
        "env": [{"name": "PATH", "value": "/tools:/usr/bin"}],
        "volumeMounts": mounts,
    });
    let labels = json!({"app": "operator"});
    let pod =
        json!({"terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "operator"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    });
    deployment.to_string()
}

#[test]
fn operator_in_a_pod_is_killed_after_its_write() {
    if !can_run_containers() {
        return;
    }
    let scenario = format!("images: [demo.tar]\noperator: [binding.yaml, operator.json]{SCENARIO}");
    let dir = dir_with(&[
        ("scenario.yaml", &scenario),
        ("binding.yaml", BINDING),
        ("operator.json", &operator_deployment()),
    ]);
    assert_prints(
        &shell(dir.path(), "kontiki image demo --output demo.tar"),
        &["exit 0"],
    );
    let faults = "--fault down@1 --fault client-kill@1:create:secrets:1";
    let output = shell(
        dir.path(),
        &format!("kontiki chaos operator --settle 2s --timeout 30s {faults}"),
    );
    assert_prints(
        &output,
        &["duplicate: Secret default/output*", "down@1: ", "exit 1"],
    );
}

/// Returns the error for a plan file that has these lines after its name.
fn plan_error(lines: &str) -> String {
    let dir = dir_with(&[("plan.yaml", &format!("name: a\n{lines}"))]);
    let mut command = Command::new(kontiki_binary());
    command.args(["chaos", "plan", "plan.yaml"]);
    let output = run(command.current_dir(dir.path()), TIMEOUT);
    assert!(!output.success, "{output:?}");
    output.stderr
}

#[test]
fn plan_with_a_duplicate_key_is_refused() {
    for (lines, key) in [
        ("probes: []\nprobes: []", "probes"),
        ("topology: {nodes: 1, nodes: 2}", "nodes"),
    ] {
        let error = plan_error(lines);
        let expected = format!("duplicate entry with key {key:?}");
        assert!(error.contains(&expected), "{error}");
    }
}

#[test]
fn plan_error_names_the_file_and_a_valid_value() {
    for (lines, expected) in [
        (
            "probes: [{name: p, check: {command: [ls]}, during: {success: 0.99}}]",
            "a percentage as an integer, such as 99",
        ),
        (
            "schedule: [{when: {at: 1s}, fault: {loss: {percent: 0.07}}}]",
            "loss.percent: must be an integer from 1 to 99",
        ),
        ("topology: {servers: -1}", "an integer from 0 to 255"),
        ("manifests: [missing.yaml]", "manifests[0]: cannot read"),
    ] {
        let error = plan_error(lines);
        assert!(error.contains("error: plan.yaml: "), "{error}");
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn interrupted_run_is_invalid_and_has_a_report() {
    if !have_root() {
        return;
    }
    let plan = "{name: a, topology: {servers: 1, nodes: 0}, workload: {kv: {clients: 0}}}";
    let dir = dir_with(&[("plan.yaml", plan)]);
    let interrupt = "sh -c 'kill -INT $PPID; exec sleep 600'";
    let line = format!("kontiki chaos real --plan plan.yaml --out out -- {interrupt}");
    assert_prints(
        &shell(dir.path(), &line),
        &["report: out/report.html", "exit 2"],
    );
    let reasons = json!(["the run did not finish: interrupted"]);
    assert_eq!(read_report(dir.path())["incomplete"], reasons);
    assert_prints(&shell(dir.path(), "kontiki chaos check out"), &["exit 2"]);
}

#[test]
fn report_page_tells_outages_from_faults_and_claims_no_unexercised_check() {
    let dir = dir_with(&[("history.jsonl", "")]);
    let mut command = Command::new(kontiki_binary());
    run(command.args(["chaos", "report"]).arg(dir.path()), TIMEOUT).expect_ok();
    let page = std::fs::read_to_string(dir.path().join("report.html")).unwrap();
    let [down, fault] = ["--down: ", "--bad: "].map(|name| &page.split_once(name).unwrap().1[..7]);
    assert_ne!(down, fault);
    assert!(!page.contains("All checks passed"));
}

#[test]
fn replay_of_a_file_refuses_the_flags_of_a_seed() {
    for flag in ["--plan=crash", "--time=5s", "--nodes=1"] {
        let mut command = Command::new(kontiki_binary());
        command.args(["chaos", "replay", "seed.json", flag]);
        assert_prints(&run(&mut command, TIMEOUT), &["apply only to a seed"]);
    }
}

/// Runs `kontiki chaos real --target` on the cluster of another test.
pub(crate) fn assert_target_run_injects_and_cleans_up(cluster: &Cluster) {
    let kubeconfig = cluster.file("kubeconfig");
    let line = "chaos real --allow pod-delete --every 2s --duration 4s -o json --target";
    let args: Vec<_> = line.split(' ').chain(kubeconfig.to_str()).collect();
    let output = cluster.kontiki_as_admin(&args);
    assert_prints(&output, &["1 node; allowed faults: pod-delete;"]);
    let result: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
    // On a slow machine, the run has too few operations for the verdict `pass`.
    assert_eq!(result["violations"], json!([]), "{result}");
    assert_eq!(result["passed"][0], "linearizable", "{result}");
    assert_eq!(result["impact"][0]["label"], "pod-delete", "{result}");
    let namespaces = cluster.kubectl(&["get", "namespaces"]).expect_ok();
    assert!(!namespaces.contains("kontiki-chaos-"), "{namespaces}");
}
