//! The manual's controller in a namespace of its own, and a user of its Greetings.

use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_sdk::proto::PatchType;
use kontiki_sdk::{Api, Client, Config, Key, Selection};
use kontiki_tests::Cluster;
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::fixture::python_with_sdk;
use super::process::Background;
use crate::manual::example_source;

fn write_example(cluster: &Cluster, name: &str) -> String {
    std::fs::write(cluster.file(name), example_source(name)).unwrap();
    cluster.file(name).display().to_string()
}

/// Applies the manual's CRD to a cluster of three servers.
pub(super) fn install_crd(cluster: &Cluster) {
    let crd = write_example(cluster, "greetings.yaml");
    cluster.kubectl(&["apply", "-f", &crd]).expect_ok();
    for context in 1..=3 {
        let context = format!("--context=kontiki-server-{context}");
        let get = [&context, "get", "--raw", "/apis/example.com/v1/greetings"];
        eventually("the CRD is served", || cluster.kubectl(&get).success);
    }
}

pub(super) fn python(cluster: &Cluster, interpreter: &Path) -> Command {
    let mut command = python_with_sdk(interpreter);
    command.arg(write_example(cluster, "controller.py"));
    command
}

pub(super) fn rust() -> Command {
    Command::new(env!("CARGO_BIN_EXE_controller"))
}

pub(super) struct Greeter {
    pub(super) namespace: &'static str,
    /// The oldest replica is first.
    pub(super) replicas: Vec<Background>,
    pub(super) greetings: Api<Value>,
    pub(super) config_maps: Api<Value>,
    pub(super) leases: Api<Value>,
    /// The revision that created the namespace.
    pub(super) first_revision: i64,
    pub(super) runtime: Runtime,
    command: Command,
    output: PathBuf,
    started: usize,
    objects: usize,
}

impl Greeter {
    /// Starts one replica. The user will have this number of Greetings.
    pub(super) fn start(
        cluster: &Cluster,
        namespace: &'static str,
        mut command: Command,
        objects: usize,
    ) -> Self {
        let runtime = Runtime::new().unwrap();
        let config = Config::load(Some(&cluster.file("kubeconfig")), None).unwrap();
        let client = runtime.block_on(Client::new(config)).unwrap();
        let manifest = json!({"metadata": {"name": namespace}});
        let created = runtime.block_on(client.api("v1", "namespaces").create(&manifest));
        command.env("KUBECONFIG", kubeconfig(cluster, namespace));
        let mut greeter = Self {
            namespace,
            replicas: Vec::new(),
            greetings: client.api("example.com/v1", "greetings"),
            config_maps: client.api("v1", "configmaps"),
            leases: client.api("coordination.k8s.io/v1", "leases"),
            first_revision: revision(&created.unwrap()),
            runtime,
            command,
            output: cluster.file(namespace),
            started: 0,
            objects,
        };
        greeter.add_replica();
        greeter
    }

    pub(super) fn add_replica(&mut self) {
        self.started += 1;
        let output = self.output.with_extension(format!("{}.out", self.started));
        self.replicas
            .push(Background::start(&mut self.command, output));
    }

    pub(super) fn greet(&self, who: &str) {
        for index in 0..self.objects {
            let key = Key::new(self.namespace, format!("hello-{index}"));
            let greeting = json!({"apiVersion": "example.com/v1", "kind": "Greeting", "metadata": key, "spec": {"who": who}});
            self.runtime
                .block_on(self.greetings.apply(&greeting, "test", false))
                .unwrap();
        }
    }

    pub(super) fn patch(&self, api: &Api<Value>, name: &str, patch: &Value) {
        let key = Key::new(self.namespace, name);
        self.runtime
            .block_on(api.patch(&key, PatchType::MergePatch, patch))
            .unwrap();
    }

    pub(super) fn list(&self, api: &Api<Value>) -> Vec<Value> {
        let all = Selection::namespace(self.namespace);
        self.runtime.block_on(api.list(&all)).unwrap().items
    }

    /// Waits until every Greeting has been reconciled.
    pub(super) fn wait_for_message(&mut self, who: &str) {
        let expected = format!("Hello, {who}!");
        eventually(&format!("{} says {expected}", self.namespace), || {
            self.restart_deposed_replicas();
            [(&self.config_maps, "data"), (&self.greetings, "status")]
                .iter()
                .all(|(api, field)| {
                    let is_reconciled = |object: &&Value| object[field]["message"] == expected;
                    self.list(api).iter().filter(is_reconciled).count() == self.objects
                })
        });
    }

    /// On an overloaded host, a failover of the servers can outlast the leader's renew deadline.
    fn restart_deposed_replicas(&mut self) {
        while let Some(index) = self
            .replicas
            .iter_mut()
            .position(|r| r.exit_status().is_some())
        {
            self.replicas.remove(index).expect_failure("lost the lease");
            self.add_replica();
        }
    }
}

pub(super) fn revision(object: &Value) -> i64 {
    let version = object["metadata"]["resourceVersion"].as_str();
    version.unwrap().parse().unwrap()
}

/// Returns a `KUBECONFIG` whose context has this namespace.
fn kubeconfig(cluster: &Cluster, namespace: &str) -> std::ffi::OsString {
    let overlay = json!({
        "current-context": "own",
        "contexts": [{"name": "own", "context": {"cluster": "kontiki", "user": "admin", "namespace": namespace}}],
    });
    let files = [cluster.file(namespace), cluster.file("kubeconfig")];
    std::fs::write(&files[0], overlay.to_string()).unwrap();
    std::env::join_paths(files).unwrap()
}
