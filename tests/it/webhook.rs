//! Tests an admission webhook that runs in a pod behind a Service with a cluster-signed
//! certificate, and its failure policy once its pods are gone.

use std::process::Command;
use std::time::Duration;

use kontiki_tests::run;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

use crate::containers::CriCluster;

const CERTIFICATE_SCRIPT: &str = r#"
openssl req -new -newkey rsa:2048 -nodes -keyout tls.key -subj /CN=system:node:hook/O=system:nodes -addext subjectAltName=DNS:hook.default.svc -out csr
kubectl apply -f - <<END
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: hook}
spec: {request: $(base64 -w0 csr), signerName: kubernetes.io/kubelet-serving, usages: [digital signature, key encipherment, server auth]}
END
kubectl certificate approve hook
until [ -s tls.crt ]; do kubectl get csr hook -o jsonpath='{.status.certificate}' | base64 -d > tls.crt; done
CA_FILE=pki/signer/ca.crt
"#;

/// Deploys the webhook with `tls.crt`, `tls.key` and `$CA_FILE`. Its pod uses the host's Python.
pub(crate) const DEPLOY_SCRIPT: &str = r#"
cat > hook.py <<END
import http.server, json, ssl
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        asked = review.pop("request")
        review["response"] = {"uid": asked["uid"], "allowed": asked.get("name") != "bad", "status": {"message": "not this one"}}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
server, tls = http.server.HTTPServer(("", 8443), Hook, False), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("/hook/tls.crt", "/hook/tls.key")
server.socket = tls.wrap_socket(ssl.socket(), server_side=True)
server.socket.bind(server.server_address)
server.server_activate()
server.serve_forever()
END
kubectl create secret generic hook --from-file=tls.key --from-file=tls.crt --from-file=hook.py
kubectl create service clusterip hook --tcp=443:8443
for dir in $(ls / | grep -xE 'usr|lib|lib64'); do
  volumes="$volumes, {name: $dir, hostPath: {path: /$dir}}" mounts="$mounts, {name: $dir, mountPath: /$dir, readOnly: true}"
done
kubectl apply -f - <<END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: hook}
webhooks:
- name: hook.example.com
  clientConfig: {service: {namespace: default, name: hook}, caBundle: $(base64 -w0 $CA_FILE)}
  rules: [{apiGroups: [""], apiVersions: [v1], operations: ["*"], resources: ["pods", "pods/status", "pods/binding"]}]
  matchConditions: [{name: others, expression: "!request.name.startsWith('hook-')"}]
  sideEffects: None
  admissionReviewVersions: [v1]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: hook}
spec:
  selector: {matchLabels: {app: hook}}
  template:
    metadata: {labels: {app: hook}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: hook, secret: {secretName: hook}} $volumes]
      containers:
      - {name: c, image: "kontiki.dev/demo:1", command: [/usr/bin/python3, /hook/hook.py], volumeMounts: [{name: hook, mountPath: /hook} $mounts]}
END
"#;

#[test]
fn webhook_validates_and_follows_its_failure_policy() {
    let Some(cluster) = (have("openssl") && have("/usr/bin/python3"))
        .then(|| CriCluster::start(1))
        .flatten()
    else {
        return;
    };
    let mut shell = Command::new("sh");
    shell
        .current_dir(cluster.0.file(""))
        .env("HOME", cluster.0.file(""))
        .env("KUBECONFIG", cluster.0.file("kubeconfig"));
    let script = [CERTIFICATE_SCRIPT, DEPLOY_SCRIPT].concat();
    run(shell.args(["-ec", &script]), Duration::from_secs(120)).expect_ok();
    let create = |name: &str| {
        cluster
            .0
            .kubectl(&["run", name, "--image=web", "--dry-run=server"])
    };
    eventually("the webhook denies the pod", || {
        create("bad").stderr.contains("not this one")
    });
    create("good").expect_ok();

    cluster.kubectl("scale deployment hook --replicas=0");
    eventually("the webhook's pod is deleted", || {
        cluster.kubectl("get pods -o name").is_empty()
    });
    let stderr = create("good").stderr;
    assert!(
        stderr.contains("failed calling webhook \"hook.example.com\""),
        "{stderr}"
    );
    cluster.kubectl("create job blocked --image=web");
    eventually("the Job controller is refused too", || {
        cluster
            .kubectl("get events")
            .contains("failed calling webhook")
    });
    assert_eq!(cluster.kubectl("get pods -o name"), "");
    cluster.kubectl(r#"patch validatingwebhookconfiguration hook -p {"webhooks":[{"name":"hook.example.com","failurePolicy":"Ignore"}]}"#);
    eventually("the unreachable webhook is ignored", || {
        create("bad").success
    });
}
