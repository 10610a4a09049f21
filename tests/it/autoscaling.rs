//! Tests resource metrics, HPA, VPA recommendations and node autoscaling through kubectl.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, Output, run};
use kontiki_wait::blocking::eventually;

/// Simulated pods that always use twice their CPU request, however many there are. The host port
/// forces one pod per node.
const WEB_DEPLOYMENT: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}, annotations: {hollow.kontiki.dev/cpu-millis: "200", hollow.kontiki.dev/memory-mib: "77"}}
    spec:
      containers: [{name: web, image: web, ports: [{containerPort: 80, hostPort: 80}], resources: {requests: {cpu: 100m}}}]
"#;

const VPAS: &str = r"
{apiVersion: autoscaling.k8s.io/v1, kind: VerticalPodAutoscaler, metadata: {name: typo},
 spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: wep}}}
---
{apiVersion: autoscaling.k8s.io/v1, kind: VerticalPodAutoscaler, metadata: {name: theirs},
 spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, recommenders: [{name: default}]}}
---
{apiVersion: autoscaling.k8s.io/v1, kind: VerticalPodAutoscaler, metadata: {name: web},
 spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, resourcePolicy: {containerPolicies: [{containerName: web, maxAllowed: {cpu: 1}}]}}}
";

/// A metrics adapter that serves every metrics API group on loopback until its stdin is closed. For
/// custom metrics it supports only the older version, v1beta1.
const ADAPTER_SCRIPT: &str = r#"
import http.server, json, ssl, sys, threading
CUSTOM, EXTERNAL = "/apis/custom.metrics.k8s.io/v1beta1/namespaces/default/", "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/"
VALUES = {
    EXTERNAL + "queue?labelSelector=name%3Dempty": ["0"],
    EXTERNAL + "queue?labelSelector=name%3Dfull": ["10", "20"],
    CUSTOM + "services/adapter/hits?metricLabelSelector=": ["40"],
    CUSTOM + "pods/*/depth?metricLabelSelector=&labelSelector=app%3Dadapter": ["60"],
}
class Adapter(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        items = [{"describedObject": {"name": "adapter"}, "value": value} for value in VALUES.get(self.path, [])]
        body = json.dumps({"from": "the adapter", "resources": [], "items": items}).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
server, tls = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Adapter), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[1:])
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
"#;

/// A simulated host-network pod that represents an extension server, and its Service.
const ADAPTER_MANIFESTS: &str = r"
{apiVersion: v1, kind: Pod, metadata: {name: adapter, labels: {app: adapter}}, spec: {hostNetwork: true, containers: [{name: a, image: a}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: adapter}, spec: {ports: [{port: 443}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: adapter, labels: {kubernetes.io/service-name: adapter}}
addressType: IPv4
ports: [{port: PORT}]
endpoints: [{addresses: [10.244.0.2], targetRef: {kind: Pod, name: adapter}}]
";

/// A CRD with a scale subresource.
const CREWS: &str = r"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: crews.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: crews, kind: Crew}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
    subresources: {scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .spec.pods}}
";

const API_SERVICE: &str = r"
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.GROUP}
spec: {group: GROUP, version: v1beta1, groupPriorityMinimum: 100, versionPriority: 100, insecureSkipTLSVerify: true,
       service: {namespace: default, name: adapter}}
";

const HPA_TEMPLATE: &str = r"
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: crew}
spec:
  scaleTargetRef: {apiVersion: example.com/v1, kind: Crew, name: crew}
  minReplicas: MIN
  maxReplicas: 9
  behavior: {scaleDown: {stabilizationWindowSeconds: 0}, scaleUp: {policies: [{type: Pods, value: 9, periodSeconds: 1}]}}
  metrics: [{METRIC, target: {type: AverageValue, averageValue: 10}}}]
";

fn kubectl(cluster: &Cluster, args: &str) -> Output {
    cluster.kubectl(&args.split(' ').collect::<Vec<_>>())
}

fn wait_for(cluster: &Cluster, condition: &str) {
    let output = kubectl(cluster, &format!("wait --timeout=120s --for={condition}"));
    assert!(
        output.success,
        "{condition}: {}\n{}",
        output.stderr,
        kubectl(cluster, "describe hpa").stdout
    );
}

fn write_manifest(cluster: &Cluster, yaml: &str) -> String {
    std::fs::write(cluster.file("file.yaml"), format!("---\n{yaml}")).unwrap();
    cluster.file("file.yaml").display().to_string()
}

fn apply(cluster: &Cluster, yaml: &str) {
    cluster
        .kubectl(&[
            "apply",
            "--validate=false",
            "-f",
            &write_manifest(cluster, yaml),
        ])
        .expect_ok();
}

/// Runs a Python server behind the Service `adapter`, until its standard input is closed.
pub(crate) fn start_extension_server(cluster: &Cluster, script: &str) -> Child {
    let mut server = Command::new("python3")
        .args(["-c", script])
        .args(["pki/admin.crt", "pki/admin.key"].map(|name| cluster.file(name)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    let port = lines.next().unwrap().unwrap();
    apply(cluster, &ADAPTER_MANIFESTS.replace("PORT", &port));
    wait_for(cluster, "condition=Ready pod/adapter");
    server
}

fn why_scale(cluster: &Cluster, args: &[&str]) -> Output {
    run(
        Command::new(kontiki_binary())
            .args(["why", "scale", "--kubeconfig"])
            .arg(cluster.file("kubeconfig"))
            .args(args),
        Duration::from_secs(60),
    )
}

fn check_vpa_recommendations(cluster: &Cluster) {
    wait_for(cluster, "condition=RecommendationProvided vpa/web");
    let table = kubectl(cluster, "get vpa web --no-headers").expect_ok();
    assert!(
        table
            .split_whitespace()
            .take(5)
            .eq(["web", "Off", "249m", "250Mi", "True"]),
        "{table}"
    );
    assert!(
        kubectl(cluster, "get vpa web -o yaml")
            .expect_ok()
            .contains("usage-history")
    );
    assert!(
        kubectl(cluster, "get vpa typo -o yaml")
            .expect_ok()
            .contains("deployments.apps/wep cannot be read")
    );
    assert_eq!(
        kubectl(cluster, "get vpa theirs -o jsonpath={.status}").expect_ok(),
        ""
    );
    let patch = kubectl(
        cluster,
        r#"patch vpa web --type=merge -p {"spec":{"updatePolicy":{"updateMode":"Recreate"}}}"#,
    );
    assert!(patch.stderr.contains("only recommends"), "{patch:?}");
}

#[test]
fn hpa_scales_pods_and_pending_pods_scale_nodes() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start_with(
        2,
        1,
        &[
            "--max-nodes=3",
            "--scale-down-unneeded-time=0s",
            "--scale-down-delay-after-add=0s",
        ],
    );
    apply(&cluster, WEB_DEPLOYMENT);
    apply(
        &cluster,
        &run(
            Command::new(kontiki_binary()).args(["manifest", "vpa"]),
            Duration::from_secs(60),
        )
        .expect_ok(),
    );
    kubectl(&cluster, "autoscale deploy/web --max=2").expect_ok();
    wait_for(
        &cluster,
        "condition=Established crd/verticalpodautoscalers.autoscaling.k8s.io",
    );
    apply(&cluster, VPAS);
    wait_for(&cluster, "jsonpath={.status.readyReplicas}=2 deploy/web");
    for server in ["--context=kontiki-server-1", "--context=kontiki-server-2"] {
        for target in ["pods -l app=web", "node node-1"] {
            let top = kubectl(&cluster, &format!("{server} top {target}")).expect_ok();
            assert!(top.contains("77Mi"), "{top}");
        }
        let stdout = why_scale(&cluster, &[server, "deployment/web"]).expect_ok();
        assert!(
            stdout.contains("1 -> 2")
                && stdout.contains("/ 80% × 1 pod")
                && stdout.contains("the recommended replica count is above maxReplicas"),
            "{stdout}"
        );
    }
    kubectl(
        &cluster,
        "create rolebinding ann --clusterrole=view --user=ann",
    )
    .expect_ok();
    assert!(
        kubectl(&cluster, "--as=bob get podmetrics")
            .stderr
            .contains("Forbidden")
    );
    eventually("the binding lets ann read pod metrics", || {
        kubectl(&cluster, "--as=ann get podmetrics")
            .stdout
            .contains("78848Ki")
    });
    let replay = |yaml: &str| {
        why_scale(
            &cluster,
            &["web", "--replay", &write_manifest(&cluster, yaml)],
        )
    };
    let stdout = replay("behavior: {scaleUp: {selectPolicy: Disabled}}").expect_ok();
    assert!(
        stdout
            .lines()
            .any(|line| line.split_whitespace().eq(["changes", "1", "0"])),
        "{stdout}"
    );
    let error = replay("behaviour: {}").stderr;
    assert!(
        error.contains("spec.behaviour") && !error.contains("apiVersion"),
        "{error}"
    );
    check_vpa_recommendations(&cluster);
    kubectl(&cluster, "scale deploy/web --replicas=0").expect_ok();
    wait_for(&cluster, "delete node/node-2");
    assert_eq!(
        kubectl(&cluster, "get nodes -o name").expect_ok().trim(),
        "node/node-1"
    );
}

#[test]
fn hpa_scales_custom_resource_to_zero_and_back_on_adapter_metrics() {
    if !have("kubectl") || !have("python3") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let mut adapter = start_extension_server(&cluster, ADAPTER_SCRIPT);
    apply(&cluster, CREWS);
    wait_for(&cluster, "condition=Established crd/crews.example.com");
    apply(
        &cluster,
        "{apiVersion: example.com/v1, kind: Crew, metadata: {name: crew}, spec: {size: 1, pods: \
         app=adapter}}",
    );
    let groups = [
        "metrics.k8s.io",
        "custom.metrics.k8s.io",
        "external.metrics.k8s.io",
    ];
    apply(
        &cluster,
        &groups
            .map(|group| API_SERVICE.replace("GROUP", group))
            .join("---"),
    );
    wait_for(
        &cluster,
        &format!(
            "condition=Available {}",
            groups
                .map(|group| format!("apiservice/v1beta1.{group}"))
                .join(" ")
        ),
    );
    assert!(
        kubectl(&cluster, "get --raw /apis/metrics.k8s.io/v1beta1/nodes")
            .expect_ok()
            .contains("the adapter"),
        "a user's APIService overrides the built-in metrics API"
    );
    for (min, metric, size) in [
        (
            "0",
            "type: External, external: {metric: {name: queue, selector: {matchLabels: {name: \
             empty}}}",
            0,
        ),
        (
            "0",
            "type: External, external: {metric: {name: queue, selector: {matchLabels: {name: \
             full}}}",
            3,
        ),
        (
            "1",
            "type: Object, object: {metric: {name: hits}, describedObject: {kind: Service, name: \
             adapter}",
            4,
        ),
        ("1", "type: Pods, pods: {metric: {name: depth}", 6),
    ] {
        apply(
            &cluster,
            &HPA_TEMPLATE.replace("MIN", min).replace("METRIC", metric),
        );
        wait_for(
            &cluster,
            &format!("jsonpath={{.spec.size}}={size} crew/crew"),
        );
    }
    adapter.wait().unwrap();
}

#[test]
#[ignore = "runs real containers for several minutes and needs root"]
fn scale_demo_runs_without_failed_requests() {
    let dir = tempfile::tempdir().unwrap();
    let stdout = run(
        Command::new(kontiki_binary())
            .args(["demo", "scale"])
            .current_dir(&dir),
        Duration::from_secs(350),
    )
    .expect_ok();
    assert!(
        stdout.contains("10 of 10 pods ready on 4 nodes") && dir.path().join("scale.svg").exists(),
        "{stdout}"
    );
}
