//! Runs the real kubectl against the server. The tests are skipped with a message if kubectl is not
//! installed.

use std::process::Stdio;

use kontiki_wait::in_time;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::common::{ADMIN_TOKEN, Server};

struct Kubectl {
    server: Server,
    home: tempfile::TempDir,
}

impl Kubectl {
    async fn start() -> Option<Self> {
        let version = Command::new("kubectl")
            .args(["version", "--client"])
            .output()
            .await;
        if version.is_err() {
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
        command
            .env("HOME", self.home.path())
            .env_remove("KUBECONFIG")
            .kill_on_drop(true);
        command.arg(format!(
            "--server=https://localhost:{}",
            self.server.addr().port()
        ));
        command
            .arg(format!("--certificate-authority={}", ca.display()))
            .arg(format!("--token={ADMIN_TOKEN}"))
            .args(args);
        command
    }

    async fn run(&self, args: &[&str]) -> String {
        let output = self.command(args).output().await.unwrap();
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {args:?}: {out}{err}");
        out.into_owned()
    }

    async fn apply(&self, manifest: &str) -> String {
        let file = self.home.path().join("manifest.yaml");
        std::fs::write(&file, manifest).unwrap();
        self.run(&["apply", "-f", &file.display().to_string()])
            .await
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
    let Some(kubectl) = Kubectl::start().await else {
        return;
    };
    assert_eq!(
        kubectl
            .run(&["create", "configmap", "a", "--from-literal=k=v"])
            .await,
        "configmap/a created\n"
    );
    assert_eq!(
        kubectl
            .run(&["get", "configmap", "a", "-o", "jsonpath={.data.k}"])
            .await,
        "v"
    );
    assert_eq!(
        kubectl.run(&["create", "namespace", "n1"]).await,
        "namespace/n1 created\n"
    );
    assert_eq!(
        kubectl.apply(DEPLOYMENT).await,
        "deployment.apps/web created\n"
    );
    assert_eq!(
        kubectl.apply(DEPLOYMENT).await,
        "deployment.apps/web unchanged\n"
    );
    assert_eq!(
        kubectl.apply(&DEPLOYMENT.replace("nginx", "nginx:2")).await,
        "deployment.apps/web configured\n"
    );
    assert_eq!(
        kubectl
            .run(&["scale", "deployment", "web", "--replicas=5"])
            .await,
        "deployment.apps/web scaled\n"
    );
    let table = kubectl.run(&["get", "deployments"]).await;
    assert!(
        table.starts_with("NAME") && table.contains("web") && table.contains("0/5"),
        "{table}"
    );
    let description = kubectl.run(&["describe", "deployment", "web"]).await;
    assert!(
        description.contains("Replicas:")
            && description.contains("5 desired")
            && description.contains("nginx:2"),
        "{description}"
    );
    assert_eq!(
        kubectl.run(&["label", "deployment", "web", "x=y"]).await,
        "deployment.apps/web labeled\n"
    );
    assert_eq!(
        kubectl.run(&["delete", "deployment", "web"]).await,
        "deployment.apps \"web\" deleted\n"
    );
    assert_eq!(
        kubectl.run(&["delete", "configmap", "--all"]).await,
        "configmap \"a\" deleted\n"
    );
    let namespaces = kubectl.run(&["get", "ns", "-o", "name"]).await;
    assert!(
        namespaces.contains("namespace/kube-system\n") && namespaces.contains("namespace/n1\n"),
        "{namespaces}"
    );
    let explained = kubectl.run(&["explain", "pod.spec.nodeName"]).await;
    assert!(explained.contains("nodeName"), "{explained}");
    assert!(
        kubectl
            .run(&["auth", "can-i", "create", "pods"])
            .await
            .contains("yes")
    );
}

#[tokio::test]
async fn kubectl_watches() {
    let Some(kubectl) = Kubectl::start().await else {
        return;
    };
    kubectl.run(&["create", "configmap", "listed"]).await;
    let mut child = kubectl
        .command(&["get", "configmaps", "-w", "-o", "name"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next_line = async || {
        in_time("kubectl prints a line", lines.next_line())
            .await
            .unwrap()
    };
    assert_eq!(next_line().await.as_deref(), Some("configmap/listed"));
    // kubectl has its list, so the next line must come from the watch.
    kubectl.run(&["create", "configmap", "seen"]).await;
    assert_eq!(next_line().await.as_deref(), Some("configmap/seen"));
    child.kill().await.unwrap();
}

const FOO_CRD: &str = "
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
async fn kubectl_handles_custom_resources_lists_and_unknown_kinds() {
    let Some(kubectl) = Kubectl::start().await else {
        return;
    };
    kubectl.apply(FOO_CRD).await;
    kubectl
        .run(&[
            "wait",
            "--for=condition=Established",
            "crd/foos.ex.com",
            "--timeout=120s",
        ])
        .await;
    let foo = |labels: &str| {
        format!(
            "apiVersion: ex.com/v1\nkind: Foo\nmetadata: {{name: f, labels: {{{labels}}}}}\nspec: \
             {{size: 1}}\n"
        )
    };
    assert_eq!(kubectl.apply(&foo("a: b")).await, "foo.ex.com/f created\n");
    assert_eq!(
        kubectl.apply(&foo("a: c")).await,
        "foo.ex.com/f configured\n"
    );
    let explained = kubectl.run(&["explain", "foo.spec.size"]).await;
    assert!(explained.contains("How large it is."), "{explained}");

    let list = "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: ConfigMap, metadata: \
                {name: a}}\n- {apiVersion: v1, kind: ConfigMap, metadata: {name: b}}\n";
    assert_eq!(
        kubectl.apply(list).await,
        "configmap/a created\nconfigmap/b created\n"
    );
    let unknown = "apiVersion: no.com/v1\nkind: Nope\nmetadata: {name: x}\n---\napiVersion: v1\n\
        kind: ConfigMap\nmetadata: {name: c}\n";
    std::fs::write(kubectl.home.path().join("unknown.yaml"), unknown).unwrap();
    let file = kubectl
        .home
        .path()
        .join("unknown.yaml")
        .display()
        .to_string();
    let output = kubectl
        .command(&["apply", "-f", &file])
        .output()
        .await
        .unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert_eq!(out, "configmap/c created\n", "{err}");
    assert!(
        err.contains("no matches for kind \"Nope\" in version \"no.com/v1\""),
        "{err}"
    );
}

#[tokio::test]
async fn kubectl_creates_tokens() {
    let Some(kubectl) = Kubectl::start().await else {
        return;
    };
    kubectl.run(&["create", "serviceaccount", "robot"]).await;
    let token = kubectl
        .run(&["create", "token", "robot", "--duration=10m"])
        .await;
    let mut command = Command::new("kubectl");
    let ca = kubectl.home.path().join("ca.crt").display().to_string();
    command
        .env("HOME", kubectl.home.path())
        .env_remove("KUBECONFIG")
        .arg(format!(
            "--server=https://localhost:{}",
            kubectl.server.addr().port()
        ));
    command.args([
        "--certificate-authority",
        &ca,
        "--token",
        token.trim(),
        "auth",
        "whoami",
        "-o",
        "jsonpath={.status.userInfo.username}",
    ]);
    let output = command.output().await.unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "system:serviceaccount:default:robot",
        "{output:?}"
    );
}
