//! Tests real processes whose standard error blocks, or whose admission webhook does not answer.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::Duration;

use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

const STORE_ADDRESS: &str = "127.25.56.1:2379";
const PEER_URL: &str = "http://127.25.56.1:2380";

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Both fail if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the two ends of a socket that is full, as journald's is when it stalls.
fn full_socket() -> (UnixStream, UnixStream) {
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[b'\n'; 1_024]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (writer, reader)
}

fn store_health() -> io::Result<String> {
    let mut stream = TcpStream::connect(STORE_ADDRESS)?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: store\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn service_serves_and_terminates_while_its_standard_error_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let (stderr, _never_read) = full_socket();
    let client_url = format!("http://{STORE_ADDRESS}");
    let mut command = Command::new(kontiki_binary());
    command
        .args(["store", "--name", "m", "--data-dir"])
        .arg(dir.path().join("m"))
        .args(["--listen-client-urls", &client_url])
        .args(["--advertise-client-urls", &client_url])
        .args(["--listen-peer-urls", PEER_URL])
        .args(["--initial-advertise-peer-urls", PEER_URL])
        .args(["--initial-cluster", &format!("m={PEER_URL}")])
        .stderr(OwnedFd::from(stderr));
    let mut store = KillOnDrop(command.spawn().unwrap());
    eventually("the store is healthy", || {
        store_health().is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    });
    let pid = Pid::from_raw(store.0.id().try_into().unwrap());
    kill(pid, Signal::SIGTERM).unwrap();
    eventually("the store has exited", || {
        store.0.try_wait().unwrap().is_some()
    });
    assert!(store.0.wait().unwrap().success());
}

/// Registers a webhook for the pods of a new namespace, which is named after the failure policy.
fn register_webhook(cluster: &Cluster, url: &str, policy: &str, timeout_seconds: u8) {
    let name = policy.to_lowercase();
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["pods"],
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": name},
        "webhooks": [{
            "name": format!("{name}.example.com"),
            "clientConfig": {"url": url},
            "rules": [rule],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}},
            "failurePolicy": policy,
            "timeoutSeconds": timeout_seconds,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }],
    });
    let file = cluster.file("webhook.json");
    std::fs::write(&file, configuration.to_string()).unwrap();
    cluster
        .kubectl(&["create", "-f", file.to_str().unwrap()])
        .expect_ok();
    cluster.kubectl(&["create", "namespace", &name]).expect_ok();
}

#[test]
#[ignore = "release check: waits for webhooks to time out"]
fn webhook_that_does_not_answer_delays_only_the_pods_that_it_matches() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let kubectl = |line: &str| {
        cluster
            .kubectl(&Vec::from_iter(line.split(' ')))
            .expect_ok()
    };
    let never_accepts = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", never_accepts.local_addr().unwrap());
    register_webhook(&cluster, &url, "Ignore", 10);
    register_webhook(&cluster, &url, "Fail", 30);
    let template = kubectl("-n fail create deployment NAME --image=web --dry-run=client -o json");
    let deployments = (0..200).map(|n| template.replace("NAME", &format!("d{n}")));
    let file = cluster.file("deployments.json");
    std::fs::write(&file, String::from_iter(deployments)).unwrap();
    kubectl(&format!("create -f {}", file.display()));
    kubectl("-n ignore create deployment web --image=web");
    kubectl("create deployment web --image=web");
    kubectl("rollout status deployment web --timeout=29s");
    kubectl("-n ignore rollout status deployment web --timeout=40s");
    eventually("the failure has an event and a condition", || {
        let events = kubectl("-n fail get events --field-selector reason=FailedCreate");
        events.contains("failed calling webhook \"fail.example.com\"")
            && kubectl("-n fail get deployment d0 -o yaml").contains("ReplicaFailure")
    });
}
