//! Tests `kontiki support-bundle` with planted secrets. The checks that need a cluster run in that
//! of `status.rs`.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use kontiki_skip::{have, have_root};
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::{Cluster, Output, run};
use kontiki_wait::TIMEOUT;
use tempfile::TempDir;

const CONFIG: &str = "server: # PLANTED
  name: c1
  installed: true
  backups: false
  data-dir: data
  initial-cluster-token: PLANTED
  node-provider: https://jane:PLANTED@provider.invalid
";

/// A machine with a configuration file, on which `journalctl` is the only program.
struct Host(TempDir);

impl Host {
    fn new(config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("config.yaml"), config).unwrap();
        let journalctl = dir.path().join("journalctl");
        fs::write(&journalctl, "#!/bin/sh\necho journal of $2 token=PLANTED").unwrap();
        fs::set_permissions(journalctl, fs::Permissions::from_mode(0o700)).unwrap();
        Self(dir)
    }

    fn run(&self, data_dir: &Path, timeout: &str) -> Output {
        let mut command = Command::new(kontiki_binary());
        command
            .current_dir(self.0.path())
            .env_clear()
            .env("PATH", self.0.path())
            .args(["support-bundle", "bundle.tar.gz", "--config=config.yaml"])
            .args(["--timeout", timeout, "--data-dir"])
            .arg(data_dir);
        run(&mut command, TIMEOUT)
    }

    /// Creates a bundle, and checks its mode and that it has all of `expected` but no secret.
    fn check_bundle(&self, data_dir: &Path, timeout: &str, expected: &[&str]) -> String {
        let printed = self.run(data_dir, timeout).expect_ok();
        let archive = self.0.path().join("bundle.tar.gz");
        assert_eq!(
            archive.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        let text = run(Command::new("tar").arg("-xzOf").arg(archive), TIMEOUT).expect_ok();
        for part in expected {
            assert!(text.contains(part), "the bundle lacks {part}: {printed}");
        }
        // The second of each pair is in base64.
        for secret in ["PLANTED", "UExBTlRF", "-----BEGIN", "LS0tLS1CRUdJT"] {
            assert_eq!(text.lines().find(|line| line.contains(secret)), None);
        }
        text
    }
}

pub(crate) fn check_healthy_cluster(cluster: &Cluster) {
    for line in [
        "create secret generic db --from-literal=a=PLANTED",
        "create configmap db --from-literal=a=PLANTED",
        "run worker --image=worker:1 --env=A=PLANTED --annotations=a=PLANTED -- PLANTED",
        "annotate node node-1 a=PLANTED",
    ] {
        cluster
            .kubectl(&Vec::from_iter(line.split(' ')))
            .expect_ok();
    }
    let expected = [
        r#""gitCommit": "#,
        r#""elections": "#,
        r#""severity": "#,
        r#""image":"worker:1""#,
        r#""reason":"Scheduled""#,
        r#""kubeletVersion":"#,
        "[+]ping ok",
        "etcd_server_has_leader",
        " INFO ",
    ];
    let text = Host::new(CONFIG).check_bundle(&cluster.file(""), "2m", &expected);
    assert!(!text.contains("cannot discover"));
}

/// The last of the three servers must be frozen.
pub(crate) fn check_hanging_cluster(cluster: &Cluster) {
    let port = &cluster.server(2)["api"];
    let error = format!("incomplete: servers/127.0.0.1_{port}: timed out");
    Host::new(CONFIG).check_bundle(&cluster.file(""), "1s", &[&error]);
}

#[test]
fn bundle_without_a_cluster_has_the_configuration_and_the_end_of_each_log() {
    let host = Host::new(&format!("{CONFIG}  unknown: PLANTED\n"));
    let dir = host.0.path();
    // The tail begins in the middle of the first record.
    let log = format!(
        "2027-01-01T09:30:00Z probe failed: {}2027-01-01T09:30:01Z last record password=PLANTED\n",
        "PLANTED\n".repeat(200_000)
    );
    fs::create_dir(dir.join("log")).unwrap();
    fs::write(dir.join("log/node-1.log"), log).unwrap();
    std::os::unix::fs::symlink("../config.yaml", dir.join("log/link.log")).unwrap();
    let expected = [
        r#""name": "c1""#,
        "provider.invalid",
        "journal of kontiki-server",
        "last record",
        "incomplete: cluster: ",
        "incomplete: host/doctor.json: ",
    ];
    let text = host.check_bundle(dir, "2m", &expected);
    assert!(!text.contains("probe failed"));

    let again = host.run(dir, "2m");
    assert!(
        !again.success && again.stderr.contains("exists"),
        "{again:?}"
    );
}

#[test]
fn broken_configuration_does_not_cost_the_journals() {
    let host = Host::new("server: [PLANTED");
    let dir = host.0.path();
    let expected = [
        "journal of kontiki-agent",
        "incomplete: host/config.json: ",
        "incomplete: host/doctor.json: ",
    ];
    host.check_bundle(dir, "2m", &expected);
}

#[test]
fn kubeconfig_that_hangs_costs_only_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"mkfifo pipe &&
        exec "$0" support-bundle --kubeconfig=pipe --config=none --data-dir=. --timeout=1s"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(kontiki_binary());
    let printed = run(shell.current_dir(dir.path()), TIMEOUT).expect_ok();
    assert!(printed.contains("cluster: timed out"), "{printed}");
}

#[test]
fn ordinary_user_is_told_that_the_installation_needs_root() {
    if !have_root() || !have("unshare") || !have("setpriv") {
        return;
    }
    // The user may be unable to reach the binary by its path, so root opens it.
    let script = r#"exec 3<"$0"
        mount -t tmpfs tmpfs /etc
        cd /etc
        eval "$1"
        exec setpriv --reuid=65534 --regid=65534 --clear-groups env -i HOME=/etc \
            /proc/self/fd/3 support-bundle --timeout=1s"#;
    for (install, is_told) in [
        ("", false),
        ("mkdir -m 700 kontiki", true),
        ("mkdir -m 755 kontiki; touch kontiki/config.yaml", true),
    ] {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--net", "sh", "-ec", script]);
        let printed = run(unshare.arg(kontiki_binary()).arg(install), TIMEOUT).expect_ok();
        let warning = "incomplete: host/config.json: run the command as root";
        assert_eq!(printed.contains(warning), is_told, "{install}: {printed}");
    }
}
