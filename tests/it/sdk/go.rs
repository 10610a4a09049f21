//! Builds the Go client and the Go examples as modules, with the versions of their `go.mod`, and
//! runs the client's checks and tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_skip::{have, skip};
use kontiki_tests::run::download;
use kontiki_tests::{python, run};

use super::fixture::Fixture;
use crate::manual::example_source;
use crate::tidy::repo_root;

const MODULE: &str = "github.com/kontiki/kontiki/proto/clients/go";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

fn go(dir: &Path) -> Command {
    let mut go = Command::new("go");
    go.current_dir(dir)
        .env("GOWORK", "off")
        .env("GOCACHE", python::cache_dir().join("go"))
        // Without `-trimpath`, each temporary directory adds its own entries to the cache.
        .env("GOFLAGS", "-trimpath -buildvcs=false");
    go
}

/// Runs `go` without a module proxy, so that it can use only the versions that were downloaded.
fn run_offline(dir: &Path, args: &[&str]) {
    run(go(dir).env("GOPROXY", "off").args(args), COMMAND_TIMEOUT).expect_ok();
}

/// Returns the directory of a module in `proto/clients`, after downloading its dependencies.
/// Records a skipped test if that is impossible.
fn module(name: &str) -> Option<PathBuf> {
    let dir = have("go").then(|| repo_root().join("proto/clients").join(name))?;
    let mut command = go(&dir);
    // Unlike `go mod download`, this also fetches what `go mod tidy` looks at.
    command.args(["mod", "why", "-m", "google.golang.org/grpc"]);
    if let Err(error) = download(&mut command, python::DOWNLOAD_TIMEOUT) {
        skip(format_args!("go cannot download gRPC: {error}"));
        return None;
    }
    Some(dir)
}

/// Builds an example in `dir` as docs/reference/grpc-examples.md describes. Records a skipped test
/// and returns `None` if a tool is missing.
pub(crate) fn build_example(dir: &Path, source: &Path) -> Option<PathBuf> {
    let examples = module("examples").filter(|_| have("protoc"))?;
    let dir = dir.join("hello");
    std::fs::create_dir_all(dir.join("api")).unwrap();
    for file in ["go.mod", "go.sum"] {
        std::fs::copy(examples.join(file), dir.join(file)).unwrap();
    }
    run_offline(&dir, &["build", "-o", "bin/", "tool"]);
    let mut protoc = Command::new("protoc");
    protoc.current_dir(&dir);
    for plugin in ["go", "go-grpc"] {
        protoc.args([
            format!("--plugin=bin/protoc-gen-{plugin}"),
            format!("--{plugin}_out=api"),
            format!("--{plugin}_opt=paths=source_relative,Mresources.proto=hello/api"),
        ]);
    }
    protoc.arg("-I").arg(repo_root().join("proto/api"));
    run(protoc.arg("resources.proto"), COMMAND_TIMEOUT).expect_ok();
    std::fs::copy(source, dir.join("main.go")).unwrap();
    run_offline(&dir, &["build", "."]);
    Some(dir.join("hello"))
}

/// The module of docs/how-to/grpc-clients.md: the manual's controller and a copy of the client.
pub(super) struct GoModule(tempfile::TempDir);

impl GoModule {
    pub(super) fn install() -> Option<Self> {
        let client = module("go")?;
        let greeter = Self(tempfile::tempdir().unwrap());
        let dir = greeter.0.path();
        let mut copy = Command::new("cp");
        copy.arg("-rT").arg(&client).arg(dir.join("client"));
        run(&mut copy, COMMAND_TIMEOUT).expect_ok();
        // With these checksums, Go needs no checksum database.
        std::fs::copy(client.join("go.sum"), dir.join("go.sum")).unwrap();
        std::fs::write(dir.join("controller.go"), example_source("controller.go")).unwrap();
        run_offline(dir, &["mod", "init", "greeter"]);
        let replace = format!("{MODULE}=./client");
        run_offline(dir, &["mod", "edit", "-replace", &replace]);
        run_offline(dir, &["mod", "tidy"]);
        Some(greeter)
    }

    /// Makes this copy a mutant whose leaders send their transactions without the condition.
    pub(super) fn without_fencing(self) -> Self {
        let path = self.0.path().join("client/client.go");
        let source = std::fs::read_to_string(&path).unwrap();
        let mutant = source.replace("if c.fence != nil {", "if false {");
        assert_ne!(mutant, source, "update the mutant");
        std::fs::write(path, mutant).unwrap();
        self
    }

    /// Builds the manual's controller.
    pub(super) fn controller(&self) -> Command {
        run_offline(self.0.path(), &["build", "."]);
        Command::new(self.0.path().join("greeter"))
    }
}

#[test]
fn go_client_is_tidy_and_passes_gofmt_and_vet() {
    let (Some(client), Some(greeter)) = (module("go"), GoModule::install()) else {
        return;
    };
    let mut gofmt = Command::new("gofmt");
    gofmt.arg("-d").arg(greeter.0.path());
    gofmt.arg(repo_root().join("proto/clients/examples"));
    assert_eq!(run(&mut gofmt, COMMAND_TIMEOUT).expect_ok(), "");
    run_offline(&client, &["mod", "tidy", "-diff"]);
    run_offline(&client, &["vet", "./..."]);
    run_offline(greeter.0.path(), &["vet", "."]);
}

#[test]
fn go_client_passes_its_tests() {
    let Some(client) = module("go").filter(|_| have("protoc")) else {
        return;
    };
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let mut go = go(&client);
    go.args(["test", "-v", "-vet=off", "-count=1", "-parallel=8"])
        .args(["-timeout=480s", "./..."])
        .env("KONTIKI_TEST_KUBECONFIG", &fixture.kubeconfig)
        .env("KONTIKI_PROTO_DIR", repo_root().join("proto"));
    let output = run(&mut go, COMMAND_TIMEOUT).expect_ok();
    assert!(
        output.contains("--- PASS") && !output.contains("--- SKIP"),
        "{output}"
    );
}
