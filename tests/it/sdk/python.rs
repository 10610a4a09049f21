//! Runs the tests of the Python client, which are in its own directory.

use std::time::Duration;

use kontiki_tests::run;

use super::fixture::{Fixture, python_with_sdk};
use crate::tidy::repo_root;

#[test]
fn python_client_passes_its_tests() {
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let mut command = python_with_sdk(&fixture.interpreter);
    command
        .args([
            "-m",
            "unittest",
            "test_offline",
            "test_cluster",
            "test_election",
        ])
        .current_dir(repo_root().join("proto/clients/python/tests"))
        .env("KUBECONFIG", &fixture.kubeconfig)
        .env("TOKEN_DIR", fixture.cluster.file(""));
    run(&mut command, Duration::from_secs(600)).expect_ok();
}

#[test]
fn wheel_and_manual_have_the_workspace_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (file, expected) in [
        (
            "proto/clients/python/pyproject.toml",
            format!("\nversion = \"{version}\""),
        ),
        (
            "docs/how-to/grpc-clients.md",
            format!("kontiki-sdk-go-{version}.tar.gz"),
        ),
        (
            "docs/reference/grpc-examples.md",
            format!("kontiki-sdk-{version}.crate"),
        ),
    ] {
        let text = std::fs::read_to_string(repo_root().join(file)).unwrap();
        assert!(text.contains(&expected), "update the version in {file}");
    }
}
