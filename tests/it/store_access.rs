//! Tests who can reach the store of a server that is not installed.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use kontiki_local::launch::child::Child;
use kontiki_local::launch::cluster::{ServerAddresses, StaticCluster, server_flags};
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, Output, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::eventually;

use crate::machines::assert_fails_with;

fn shell(dir: &Path, script: &str) -> Output {
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(dir);
    run(command.env("KONTIKI", kontiki_binary()), TIMEOUT)
}

/// Returns whether the port completes a TLS handshake with the certificate `NAME.crt`. With TLS 1.3,
/// the client would finish before the server has checked it.
fn accepts(pki: &Path, address: &str, name: &str) -> bool {
    let client = "openssl s_client -tls1_2 -CAfile ca.crt -verify_return_error";
    let identity = format!("-cert {name}.crt -key {name}.key");
    shell(
        pki,
        &format!("{client} -connect {address} {identity} </dev/null"),
    )
    .success
}

#[test]
fn store_of_up_admits_only_administrators() {
    if !have("etcdctl") || !have("openssl") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let dir = cluster.file("");
    let address = |port: &str| format!("127.0.0.1:{}", cluster.server(0)[port]);
    let list = format!("$KONTIKI member list --endpoints {}", address("client"));
    assert!(!shell(&dir, &list).success, "it serves plaintext");
    for port in ["client", "peer"] {
        let accepts = |name| accepts(&cluster.file("pki"), &address(port), name);
        assert!(accepts("admin") && !accepts("node-1-127.0.0.1"), "{port}");
    }

    shell(&dir, &format!("KONTIKI_DATA_DIR=. {list}")).expect_ok();
    let save = ". ./etcdctl.sh; ETCDCTL_API=3 etcdctl --dial-timeout=20s --command-timeout=20s \
        get /registry --prefix --keys-only && $KONTIKI snapshot save saved.db";
    assert!(shell(&dir, save).expect_ok().contains("/registry/"));
    for path in ["server-1/store", "saved.db"] {
        let mode = cluster.file(path).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{path}");
    }
}

#[test]
fn server_never_serves_its_store_in_plaintext() {
    if !have("openssl") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let pki = dir.path().join("pki");
    let listen = ServerAddresses::free().unwrap();
    let cluster = StaticCluster::open(&pki, vec![listen]).unwrap();
    cluster.agent_command("n", listen.api.ip(), "node").unwrap();
    let mut args = cluster.server_command(0, "server").unwrap();
    args.retain(|arg| arg != "--client-tls" && !arg.starts_with("--initial-cluster"));
    args.extend(server_flags("server-1", &dir.path().join("data"), listen));
    let server = || {
        let mut command = Command::new(kontiki_binary());
        command.args(&args);
        command
    };

    let _server = Child::spawn(&mut server(), dir.path().join("log")).unwrap();
    for address in [listen.client, listen.peer].map(|address| address.to_string()) {
        eventually("the port serves TLS", || accepts(&pki, &address, "server"));
        assert!(!accepts(&pki, &address, "node"), "{address}");
    }
    let plaintext = format!("--initial-cluster=server-1=http://{}", listen.peer);
    assert_fails_with(run(server().arg(plaintext), TIMEOUT), "use https://");
}
