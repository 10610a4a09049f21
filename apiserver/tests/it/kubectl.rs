//! The real kubectl against the server. Passed over, with a message, where there is none.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::common::{ADMIN, Server};

struct Kubectl {
    server: Server,
    home: tempfile::TempDir,
}

impl Kubectl {
    async fn start() -> Option<Self> {
        let found = Command::new("kubectl").args(["version", "--client"]).output().await;
        if found.is_err() {
            kontiki_skip::skip("kubectl is not installed");
            return None;
        }
        let server = Server::start().await;
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("ca.crt"), server.pki.ca_pem()).unwrap();
        Some(Self { server, home })
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        let ca = self.home.path().join("ca.crt");
        command.env("HOME", self.home.path()).env_remove("KUBECONFIG").kill_on_drop(true);
        command.arg(format!("--server=https://localhost:{}", self.server.addr().port()));
        command.arg(format!("--certificate-authority={}", ca.display())).arg(format!("--token={ADMIN}")).args(args);
        command
    }

    async fn run(&self, args: &[&str]) -> String {
        let output = self.command(args).output().await.unwrap();
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "kubectl {args:?}: {out}{err}");
        out.into_owned()
    }

    async fn apply(&self, manifest: &str) -> String {
        let file = self.home.path().join("manifest.yaml");
        std::fs::write(&file, manifest).unwrap();
        self.run(&["apply", "-f", &file.display().to_string()]).await
    }
}

const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers:
      - name: c
        image: nginx
        ports:
        - containerPort: 80
";

#[tokio::test]
async fn kubectl_creates_applies_scales_describes_and_deletes() {
    let Some(k) = Kubectl::start().await else { return };
    assert_eq!(k.run(&["create", "configmap", "a", "--from-literal=k=v"]).await, "configmap/a created\n");
    assert_eq!(k.run(&["get", "configmap", "a", "-o", "jsonpath={.data.k}"]).await, "v");
    assert_eq!(k.run(&["create", "namespace", "n1"]).await, "namespace/n1 created\n");
    assert_eq!(k.apply(DEPLOYMENT).await, "deployment.apps/web created\n");
    assert_eq!(k.apply(DEPLOYMENT).await, "deployment.apps/web unchanged\n");
    assert_eq!(k.apply(&DEPLOYMENT.replace("nginx", "nginx:2")).await, "deployment.apps/web configured\n");
    assert_eq!(k.run(&["scale", "deployment", "web", "--replicas=5"]).await, "deployment.apps/web scaled\n");
    let table = k.run(&["get", "deployments"]).await;
    assert!(table.starts_with("NAME") && table.contains("web") && table.contains("0/5"), "{table}");
    let text = k.run(&["describe", "deployment", "web"]).await;
    assert!(text.contains("Replicas:") && text.contains("5 desired") && text.contains("nginx:2"), "{text}");
    assert_eq!(k.run(&["label", "deployment", "web", "x=y"]).await, "deployment.apps/web labeled\n");
    assert_eq!(k.run(&["delete", "deployment", "web"]).await, "deployment.apps \"web\" deleted\n");
    assert_eq!(k.run(&["delete", "configmap", "--all"]).await, "configmap \"a\" deleted\n");
    let namespaces = k.run(&["get", "ns", "-o", "name"]).await;
    assert!(namespaces.contains("namespace/kube-system\n") && namespaces.contains("namespace/n1\n"), "{namespaces}");
    let explained = k.run(&["explain", "pod.spec.nodeName"]).await;
    assert!(explained.contains("nodeName"), "{explained}");
    assert!(k.run(&["auth", "can-i", "create", "pods"]).await.contains("yes"));
}

#[tokio::test]
async fn kubectl_watches() {
    let Some(k) = Kubectl::start().await else { return };
    let mut child = k.command(&["get", "configmaps", "-w", "-o", "name"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    // The list is empty: the first line can only come through the watch.
    tokio::time::sleep(Duration::from_millis(700)).await;
    k.run(&["create", "configmap", "seen"]).await;
    let line = tokio::time::timeout(Duration::from_secs(20), lines.next_line()).await.expect("an event in time").unwrap();
    assert_eq!(line.as_deref(), Some("configmap/seen"));
    child.kill().await.unwrap();
}

const FOO_DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: foos.ex.com}
spec:
  group: ex.com
  scope: Namespaced
  names: {plural: foos, kind: Foo}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: A Foo for people.
        properties:
          spec: {type: object, description: What is wanted., properties: {size: {type: integer, description: How large it is.}}}
";

#[tokio::test]
async fn kubectl_knows_custom_resources_lists_and_what_there_is_not() {
    let Some(k) = Kubectl::start().await else { return };
    k.apply(FOO_DEFINITION).await;
    k.run(&["wait", "--for=condition=Established", "crd/foos.ex.com", "--timeout=20s"]).await;
    let foo = |labels: &str| format!("apiVersion: ex.com/v1\nkind: Foo\nmetadata: {{name: f, labels: {{{labels}}}}}\nspec: {{size: 1}}\n");
    assert_eq!(k.apply(&foo("a: b")).await, "foo.ex.com/f created\n");
    assert_eq!(k.apply(&foo("a: c")).await, "foo.ex.com/f configured\n");
    let explained = k.run(&["explain", "foo.spec.size"]).await;
    assert!(explained.contains("How large it is."), "{explained}");

    let list = "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: ConfigMap, metadata: {name: a}}\n- {apiVersion: v1, kind: ConfigMap, metadata: {name: b}}\n";
    assert_eq!(k.apply(list).await, "configmap/a created\nconfigmap/b created\n");
    let unknown = "apiVersion: no.com/v1\nkind: Nope\nmetadata: {name: x}\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\n";
    std::fs::write(k.home.path().join("unknown.yaml"), unknown).unwrap();
    let file = k.home.path().join("unknown.yaml").display().to_string();
    let output = k.command(&["apply", "-f", &file]).output().await.unwrap();
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(out, "configmap/c created\n", "{err}");
    assert!(err.contains("no matches for kind \"Nope\" in version \"no.com/v1\""), "{err}");
}

#[tokio::test]
async fn kubectl_makes_tokens() {
    let Some(k) = Kubectl::start().await else { return };
    k.run(&["create", "serviceaccount", "robot"]).await;
    let token = k.run(&["create", "token", "robot", "--duration=10m"]).await;
    let mut command = Command::new("kubectl");
    let ca = k.home.path().join("ca.crt").display().to_string();
    command.env("HOME", k.home.path()).env_remove("KUBECONFIG").arg(format!("--server=https://localhost:{}", k.server.addr().port()));
    command.args(["--certificate-authority", &ca, "--token", token.trim(), "auth", "whoami", "-o", "jsonpath={.status.userInfo.username}"]);
    let output = command.output().await.unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "system:serviceaccount:default:robot", "{output:?}");
}
