//! A test cluster started with `kontiki up --detach`. It shuts down when the test ends, however the
//! test ends.

use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_local::launch::child::log_tail;
use kontiki_local::local_cluster::layout::Layout;
use kontiki_proto::client::secured;
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use crate::run::{COMMAND_TIMEOUT, Output, etcdctl, run};
use crate::turn::take_turn;

/// Shorter than [`COMMAND_TIMEOUT`], so that `up` can say what is not ready.
const READY_TIMEOUT_FLAG: &str = "--timeout=480";

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    dir: tempfile::TempDir,
    binary: PathBuf,
}

/// Returns the path of the `kontiki` binary under test, which `cargo verify` builds before it runs
/// the tests.
///
/// # Panics
/// Panics if the binary has not been built.
pub fn kontiki_binary() -> PathBuf {
    let test_binary = std::env::current_exe().expect("the test binary should have a path");
    let profile_dir = test_binary
        .parent()
        .and_then(Path::parent)
        .expect("the test binary should be in target/PROFILE/deps");
    let binary = profile_dir.join("kontiki");
    assert!(
        binary.is_file(),
        "{} is not built: run `cargo build` first",
        binary.display()
    );
    binary
}

impl Cluster {
    /// Starts a cluster with simulated nodes, and waits until it serves.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start(servers: u8, nodes: u8) -> Self {
        Self::start_with(servers, nodes, &[])
    }

    /// Like [`Self::start`], with extra arguments for `kontiki up`. Passing `--runtime` replaces
    /// the simulated nodes.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start_with(servers: u8, nodes: u8, extra_args: &[&str]) -> Self {
        Self::start_with_binary(kontiki_binary(), servers, nodes, extra_args)
    }

    /// Like [`Self::start_with`], but runs the given `kontiki` binary.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start_with_binary(binary: PathBuf, servers: u8, nodes: u8, extra_args: &[&str]) -> Self {
        take_turn();
        let cluster = Self {
            dir: tempfile::tempdir().expect("a temporary directory should be creatable"),
            binary,
        };
        cluster.up_with(servers, nodes, extra_args);
        cluster
    }

    /// Returns the cluster whose data directory is `dir`, for [`Self::up`] to start.
    pub fn stopped(dir: tempfile::TempDir) -> Self {
        take_turn();
        Self {
            dir,
            binary: kontiki_binary(),
        }
    }

    /// Starts the cluster again on its existing data.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn up(&self, servers: u8, nodes: u8) -> String {
        self.up_with(servers, nodes, &[])
    }

    fn up_with(&self, servers: u8, nodes: u8, extra_args: &[&str]) -> String {
        let servers = servers.to_string();
        let nodes = nodes.to_string();
        let test_pid = std::process::id().to_string();
        let mut args = vec![
            "up",
            "--detach",
            "--servers",
            &servers,
            "--nodes",
            &nodes,
            "--while-process",
            &test_pid,
            READY_TIMEOUT_FLAG,
        ];
        if !extra_args.contains(&"--runtime") {
            args.extend(["--runtime", "hollow"]);
        }
        // Another test's cluster would take a well-known port while a server is down. Earlier
        // versions lack the flag.
        if self.binary == kontiki_binary() {
            args.push("--any-ports");
        }
        args.extend(extra_args);
        let output = self.kontiki(&args);
        if !output.success {
            self.print_logs();
        }
        output.expect_ok()
    }

    /// Runs `kontiki` with this cluster's data directory.
    pub fn kontiki(&self, args: &[&str]) -> Output {
        run(
            Command::new(&self.binary)
                .args(args)
                .arg("--data-dir")
                .arg(self.dir.path()),
            COMMAND_TIMEOUT,
        )
    }

    /// Runs a `kontiki` command that takes a kubeconfig, as the administrator.
    pub fn kontiki_as_admin(&self, args: &[&str]) -> Output {
        run(
            Command::new(&self.binary)
                .args(args)
                .env("KUBECONFIG", self.file("kubeconfig")),
            COMMAND_TIMEOUT,
        )
    }

    /// Runs `kubectl` as the administrator.
    pub fn kubectl(&self, args: &[&str]) -> Output {
        let home = self.dir.path().join("kubectl-home");
        run(
            Command::new("kubectl")
                .env("HOME", home)
                .arg("--kubeconfig")
                .arg(self.file("kubeconfig"))
                .args(args),
            COMMAND_TIMEOUT,
        )
    }

    /// Runs `etcdctl` against one member.
    pub fn etcdctl(&self, member: usize, args: &[&str]) -> Output {
        let flags = self.store_flags();
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        etcdctl(&self.store_url(member), &[&flags[..], args].concat())
    }

    /// Returns the URL of one member's etcd port.
    pub fn store_url(&self, member: usize) -> String {
        format!("https://127.0.0.1:{}", self.server(member)["client"])
    }

    /// Returns etcdctl's flags for the administrator's certificate.
    pub fn store_flags(&self) -> [String; 3] {
        [
            ("cacert", "ca.crt"),
            ("cert", "admin.crt"),
            ("key", "admin.key"),
        ]
        .map(|(flag, name)| format!("--{flag}={}", self.file("pki").join(name).display()))
    }

    /// Returns the administrator's channel to one member's etcd port. It connects on first use.
    ///
    /// # Panics
    /// Panics if the certificates cannot be read.
    pub fn store_channel(&self, member: usize) -> Channel {
        let tls = Layout::open(self.dir.path()).and_then(|layout| layout.admin_tls());
        let tls = tls.expect("the certificates should be readable");
        let endpoint = Endpoint::from_shared(self.store_url(member)).expect("the URL is valid");
        let endpoint = secured(endpoint, &tls).expect("the certificates should be valid");
        endpoint.connect_lazy()
    }

    /// Reads the state file of `kontiki up`.
    ///
    /// # Panics
    /// Panics if the file is missing or invalid.
    pub fn state(&self) -> Value {
        let text = std::fs::read(self.file("up.json"))
            .expect("`kontiki up` should have written its state file");
        serde_json::from_slice(&text).expect("the state file should be JSON")
    }

    /// Returns one server's entry in the state file.
    pub fn server(&self, index: usize) -> Value {
        self.state()["servers"][index].clone()
    }

    /// Returns the path of a file in the data directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn print_logs(&self) {
        for entry in std::fs::read_dir(self.file("log"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let log = entry.path();
            eprintln!("--- {}\n{}", log.display(), log_tail(&log));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        let output = self.kontiki(&["down"]);
        if !output.success && !std::thread::panicking() {
            panic!("`kontiki down` failed: {}", output.stderr);
        }
    }
}
