//! Runs the manual's controllers and the examples for stock gRPC libraries while each server in turn
//! is frozen, and while the leader is killed.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use kontiki_sdk::proto::PatchType;
use kontiki_sdk::{Api, Client, Code, Config, Key};
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, python};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::fixture::python_with_sdk;
use super::process::{Background, Frozen};
use crate::cluster::eventually;
use crate::manual::{ExampleDir, build_go, example_source, node_modules};
use crate::services::leader_pid;
use crate::tidy::repo_root;

const PAGE: &str = "docs/grpc-clients.md";

/// One of the manual's controllers, in a namespace of its own.
struct Greeter {
    key: Key,
    process: Background,
}

impl Greeter {
    fn start(cluster: &Cluster, namespace: &str, command: &mut Command) -> Self {
        let kubectl = |args: &[&str]| cluster.kubectl(args).expect_ok();
        kubectl(&["create", "namespace", namespace]);
        let overlay = json!({
            "current-context": "own",
            "contexts": [{"name": "own", "context": {"cluster": "kontiki", "user": "admin", "namespace": namespace}}],
        });
        let files = [cluster.file(namespace), cluster.file("kubeconfig")];
        std::fs::write(&files[0], overlay.to_string()).unwrap();
        command.env("KUBECONFIG", std::env::join_paths(files).unwrap());
        Self {
            key: Key::new(namespace, "hello"),
            process: Background::start(command, cluster.file(&format!("{namespace}.out"))),
        }
    }
}

fn start_greeters(cluster: &Cluster, interpreter: &Path) -> [Greeter; 2] {
    let [crd, script] = ["greetings.yaml", "controller.py"].map(|name| {
        std::fs::write(cluster.file(name), example_source(PAGE, name)).unwrap();
        cluster.file(name).display().to_string()
    });
    cluster.kubectl(&["apply", "-f", &crd]).expect_ok();
    for context in 1..=3 {
        let context = format!("--context=kontiki-server-{context}");
        let get = [&context, "get", "--raw", "/apis/example.com/v1/greetings"];
        eventually("the CRD is served", || cluster.kubectl(&get).success);
    }
    [
        Greeter::start(cluster, "py", python_with_sdk(interpreter).arg(script)),
        Greeter::start(
            cluster,
            "rs",
            &mut Command::new(env!("CARGO_BIN_EXE_controller")),
        ),
    ]
}

/// Starts the programs in proto/clients/examples whose language is installed.
fn start_stock_clients(cluster: &Cluster, interpreter: &Path) -> Vec<Background> {
    let examples = repo_root().join("proto/clients/examples");
    let dir = ExampleDir::new(cluster, "stock").dir;
    let config = "service-config.json";
    std::fs::copy(examples.join(config), dir.join(config)).unwrap();
    python::generate_stubs(interpreter, &dir);
    let mut commands = vec![("python", Command::new(interpreter))];
    commands[0]
        .1
        .arg(examples.join("failover.py"))
        .env("PYTHONPATH", &dir);
    if let Some(modules) = node_modules() {
        let mut node = Command::new("node");
        node.arg(examples.join("failover.js"))
            .env("NODE_PATH", modules);
        node.env(
            "KONTIKI_PROTO",
            repo_root().join("proto/api/resources.proto"),
        );
        commands.push(("javascript", node));
    }
    if let Some(binary) = build_go(&dir, &examples.join("failover.go")) {
        commands.push(("go", Command::new(binary)));
    }
    let servers = [0, 1, 2].map(|index| format!("127.0.0.1:{}", cluster.server(index)["api"]));
    let start = |(language, mut command): (&str, Command)| {
        command
            .current_dir(&dir)
            .env("KONTIKI_SERVERS", servers.join(","));
        Background::start(&mut command, dir.join(format!("{language}.out")))
    };
    commands.into_iter().map(start).collect()
}

/// Returns the names in the lines of a stock client that start with `verb`.
fn names(client: &mut Background, verb: &str) -> BTreeSet<String> {
    let lines = client.lines();
    let names = lines.iter().filter_map(|line| line.strip_prefix(verb));
    names.map(String::from).collect()
}

/// Waits until a stock client has written to each server and watched those writes.
fn check_stock_client(client: &mut Background) {
    let enough = names(client, "created ").len() + 5;
    let mut created = BTreeSet::new();
    eventually("a stock client writes", || {
        created = names(client, "created ");
        created.len() >= enough
    });
    eventually("a stock client's watch has all its writes", || {
        names(client, "watched ").is_superset(&created)
    });
    let watched = names(client, "watched ");
    eventually("no retry has created a second object", || {
        names(client, "created ").is_superset(&watched)
    });
}

/// The test's own access to the cluster, which also has to fail over.
struct User {
    greetings: Api<Value>,
    config_maps: Api<Value>,
    runtime: Runtime,
}

impl User {
    fn new(cluster: &Cluster) -> Self {
        let runtime = Runtime::new().unwrap();
        let config = Config::load(Some(&cluster.file("kubeconfig")), None).unwrap();
        let client = runtime.block_on(Client::new(config)).unwrap();
        Self {
            greetings: client.api("example.com/v1", "greetings"),
            config_maps: client.api("v1", "configmaps"),
            runtime,
        }
    }

    fn greet(&self, key: &Key, who: &str) {
        let greeting = json!({"apiVersion": "example.com/v1", "kind": "Greeting", "metadata": key, "spec": {"who": who}});
        self.runtime
            .block_on(self.greetings.apply(&greeting, "test", false))
            .unwrap();
    }

    fn wait_for_message(&self, greeter: &mut Greeter, who: &str) {
        let expected = format!("Hello, {who}!");
        let get = |api: &Api<Value>, key: &Key| match self.runtime.block_on(api.get(key)) {
            Err(error) if error.code() == Some(Code::NotFound) => Value::Null,
            result => result.unwrap(),
        };
        eventually(&format!("{} says {expected}", greeter.key), || {
            greeter.process.lines();
            get(&self.config_maps, &greeter.key)["data"]["message"] == expected
                && get(&self.greetings, &greeter.key)["status"]["message"] == expected
        });
    }
}

#[test]
fn clients_continue_when_a_server_freezes_or_dies() {
    let Some(interpreter) = python::interpreter().filter(|_| have("kubectl") && have("etcdctl"))
    else {
        return;
    };
    let cluster = Cluster::start(3, 0);
    let mut greeters = start_greeters(&cluster, &interpreter);
    let mut stock_clients = start_stock_clients(&cluster, &interpreter);
    let user = User::new(&cluster);
    let mut check_all = |who: &str| {
        for greeter in &mut greeters {
            user.greet(&greeter.key, who);
            user.wait_for_message(greeter, who);
        }
        stock_clients.iter_mut().for_each(check_stock_client);
    };
    check_all("world");

    let leader = Pid::from_raw(leader_pid(&cluster).parse().unwrap());
    kill(leader, Signal::SIGKILL).unwrap();
    check_all("new leader");

    // Each watch is at one of the servers, so each has to move at least once.
    for index in 0..3 {
        eventually("all servers are ready", || {
            cluster.kontiki(&["status"]).success
        });
        let _frozen = Frozen::new(&cluster, index);
        check_all(&format!("frozen {index}"));
    }

    for greeter in &mut greeters {
        let damage = json!({"data": {"message": "changed"}});
        let patch = user
            .config_maps
            .patch(&greeter.key, PatchType::MergePatch, &damage);
        user.runtime.block_on(patch).unwrap();
        user.wait_for_message(greeter, "frozen 2");
    }
}
