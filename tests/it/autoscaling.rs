//! Usage, and the scaling of pods and nodes, as users of kubectl see them.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails here")]

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use kontiki_tests::cluster::program;
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, Output, run};

/// Simulated pods that use twice what they request however many they are, and that need a node each.
const WEB: &str = r#"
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

const VERTICAL: &str = r"
{apiVersion: autoscaling.k8s.io/v1, kind: VerticalPodAutoscaler, metadata: {name: typo},
 spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: wep}}}
---
{apiVersion: autoscaling.k8s.io/v1, kind: VerticalPodAutoscaler, metadata: {name: theirs},
 spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, recommenders: [{name: default}]}}
---
{apiVersion: autoscaling.k8s.io/v1, kind: VerticalPodAutoscaler, metadata: {name: web},
 spec: {targetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, resourcePolicy: {containerPolicies: [{containerName: web, maxAllowed: {cpu: 1}}]}}}
";

/// Serves every group of metrics on loopback, until its input is closed. It knows the older version of custom metrics alone.
const ADAPTER: &str = r#"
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

/// A simulated pod on the host's network stands for the adapter; and a custom kind that can be scaled.
const AROUND_IT: &str = r"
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
---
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

const API: &str = r"
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.GROUP}
spec: {group: GROUP, version: v1beta1, groupPriorityMinimum: 100, versionPriority: 100, insecureSkipTLSVerify: true,
       service: {namespace: default, name: adapter}}
";

const CREW_SCALER: &str = r"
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

fn kubectl(cluster: &Cluster, words: &str) -> Output {
    cluster.kubectl(&words.split(' ').collect::<Vec<_>>())
}

fn wait(cluster: &Cluster, what: &str) {
    let output = kubectl(cluster, &format!("wait --timeout=90s --for={what}"));
    assert!(output.ok, "{what}: {}\n{}", output.err, kubectl(cluster, "describe hpa").out);
}

fn write(cluster: &Cluster, yaml: &str) -> String {
    std::fs::write(cluster.file("file.yaml"), format!("---\n{yaml}")).unwrap();
    cluster.file("file.yaml").display().to_string()
}

fn apply(cluster: &Cluster, yaml: &str) {
    cluster.kubectl(&["apply", "--validate=false", "-f", &write(cluster, yaml)]).expect_ok();
}

fn why(cluster: &Cluster, words: &[&str]) -> Output {
    run(Command::new(program()).args(["why", "scale", "--kubeconfig"]).arg(cluster.file("kubeconfig")).args(words), Duration::from_secs(60))
}

fn requests_are_recommended(cluster: &Cluster) {
    wait(cluster, "condition=RecommendationProvided vpa/web");
    let table = kubectl(cluster, "get vpa web --no-headers").expect_ok();
    assert!(table.split_whitespace().take(5).eq(["web", "Off", "249m", "250Mi", "True"]), "{table}");
    assert!(kubectl(cluster, "get vpa web -o yaml").expect_ok().contains("usage-history"));
    assert!(kubectl(cluster, "get vpa typo -o yaml").expect_ok().contains("deployments.apps/wep cannot be read"));
    assert_eq!(kubectl(cluster, "get vpa theirs -o jsonpath={.status}").expect_ok(), "");
    let refused = kubectl(cluster, r#"patch vpa web --type=merge -p {"spec":{"updatePolicy":{"updateMode":"Recreate"}}}"#);
    assert!(refused.err.contains("only recommends"), "{refused:?}");
}

#[test]
fn usage_brings_pods_and_pods_bring_nodes() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start_with(2, 1, &["--max-nodes=3", "--scale-down-unneeded-time=0s", "--scale-down-delay-after-add=0s"]);
    apply(&cluster, WEB);
    apply(&cluster, &run(Command::new(program()).args(["manifest", "vpa"]), Duration::from_secs(60)).expect_ok());
    kubectl(&cluster, "autoscale deploy/web --max=2").expect_ok();
    wait(&cluster, "condition=Established crd/verticalpodautoscalers.autoscaling.k8s.io");
    apply(&cluster, VERTICAL);
    wait(&cluster, "jsonpath={.status.readyReplicas}=2 deploy/web");
    for server in ["--context=kontiki-server-1", "--context=kontiki-server-2"] {
        for what in ["pods -l app=web", "node node-1"] {
            let top = kubectl(&cluster, &format!("{server} top {what}")).expect_ok();
            assert!(top.contains("77Mi"), "{top}");
        }
        let said = why(&cluster, &[server, "deployment/web"]).expect_ok();
        assert!(said.contains("1 -> 2") && said.contains("/ 80% × 1 pods") && said.contains("maxReplicas allows no more"), "{said}");
    }
    kubectl(&cluster, "create rolebinding ann --clusterrole=view --user=ann").expect_ok();
    assert!(kubectl(&cluster, "--as=bob get podmetrics").err.contains("Forbidden"));
    assert!(kubectl(&cluster, "--as=ann get podmetrics").expect_ok().contains("78848Ki"));
    let replay = |yaml: &str| why(&cluster, &["web", "--replay", &write(&cluster, yaml)]);
    let said = replay("behavior: {scaleUp: {selectPolicy: Disabled}}").expect_ok();
    assert!(said.lines().any(|line| line.split_whitespace().eq(["changes", "1", "0"])), "{said}");
    assert!(replay("behaviour: {}").err.contains("spec.behaviour"));
    requests_are_recommended(&cluster);
    kubectl(&cluster, "scale deploy/web --replicas=0").expect_ok();
    wait(&cluster, "delete node/node-2");
    assert_eq!(kubectl(&cluster, "get nodes -o name").expect_ok().trim(), "node/node-1");
}

#[test]
fn an_adapter_scales_a_custom_kind_to_zero_and_back() {
    if !have("kubectl") || !have("python3") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let mut python = Command::new("python3");
    python.args(["-c", ADAPTER]).args(["pki/admin.crt", "pki/admin.key"].map(|name| cluster.file(name)));
    let mut adapter = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    apply(&cluster, &AROUND_IT.replace("PORT", &BufReader::new(adapter.stdout.take().unwrap()).lines().next().unwrap().unwrap()));
    wait(&cluster, "condition=Established crd/crews.example.com");
    wait(&cluster, "condition=Ready pod/adapter");
    apply(&cluster, "{apiVersion: example.com/v1, kind: Crew, metadata: {name: crew}, spec: {size: 1, pods: app=adapter}}");
    let groups = ["metrics.k8s.io", "custom.metrics.k8s.io", "external.metrics.k8s.io"];
    apply(&cluster, &groups.map(|group| API.replace("GROUP", group)).join("---"));
    wait(&cluster, &format!("condition=Available {}", groups.map(|group| format!("apiservice/v1beta1.{group}")).join(" ")));
    assert!(kubectl(&cluster, "get --raw /apis/metrics.k8s.io/v1beta1/nodes").expect_ok().contains("the adapter"), "a user's own wins");
    for (min, metric, size) in [
        ("0", "type: External, external: {metric: {name: queue, selector: {matchLabels: {name: empty}}}", 0),
        ("0", "type: External, external: {metric: {name: queue, selector: {matchLabels: {name: full}}}", 3),
        ("1", "type: Object, object: {metric: {name: hits}, describedObject: {kind: Service, name: adapter}", 4),
        ("1", "type: Pods, pods: {metric: {name: depth}", 6),
    ] {
        apply(&cluster, &CREW_SCALER.replace("MIN", min).replace("METRIC", metric));
        wait(&cluster, &format!("jsonpath={{.spec.size}}={size} crew/crew"));
    }
    adapter.wait().unwrap();
}

#[test]
#[ignore = "minutes of real containers, as root"]
fn the_demo_grows_and_shrinks_and_no_request_fails() {
    let dir = tempfile::tempdir().unwrap();
    let said = run(Command::new(program()).args(["demo", "scale"]).current_dir(&dir), Duration::from_secs(350)).expect_ok();
    assert!(said.contains("10 of 10 pods ready on 4 nodes") && dir.path().join("scale.svg").exists(), "{said}");
}
