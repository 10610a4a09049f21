//! Builds the Go client offline and outside the checkout, and runs its checks and tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_skip::{have, skip};
use kontiki_tests::{python, run};

use super::fixture::Fixture;
use crate::manual::example_source;
use crate::tidy::repo_root;

const MODULE: &str = "github.com/kontiki/kontiki/proto/clients/go";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// Where Debian's packages install Go sources.
const SYSTEM_GOPATH: &str = "/usr/share/gocode";
/// Each Debian package, with a path that it installs.
const LIBRARIES: [(&str, &str); 3] = [
    ("golang-google-grpc-dev", "google.golang.org/grpc"),
    // Version 1.3, which lacks this file, panics on the generated code.
    (
        "golang-github-golang-protobuf-1-5-dev",
        "github.com/golang/protobuf/proto/buffer.go",
    ),
    ("golang-k8s-sigs-yaml-dev", "sigs.k8s.io/yaml"),
];

/// Records a skipped test if Go or one of the libraries is missing.
pub(crate) fn has_debian_go() -> bool {
    for (package, path) in LIBRARIES {
        if !Path::new(SYSTEM_GOPATH).join("src").join(path).exists() {
            skip(format_args!("{package} is not installed"));
            return false;
        }
    }
    have("go")
}

/// Returns a `go` that runs in `gopath`, and finds packages there and among Debian's.
pub(crate) fn go_command(gopath: &Path) -> Command {
    let mut go = Command::new("go");
    go.current_dir(gopath)
        .env("GO111MODULE", "off")
        .env("GOPATH", format!("{}:{SYSTEM_GOPATH}", gopath.display()))
        .env("GOCACHE", python::cache_dir().join("go"))
        // Without this flag, each temporary directory adds its own entries to the cache.
        .env("GOFLAGS", "-trimpath");
    go
}

/// A temporary GOPATH with a copy of the client, and the manual's controller.
pub(super) struct GoPath(tempfile::TempDir);

impl GoPath {
    pub(super) fn install() -> Option<Self> {
        let gopath = has_debian_go().then(|| Self(tempfile::tempdir().unwrap()))?;
        for package in [MODULE, "greeter"] {
            std::fs::create_dir_all(gopath.source(package)).unwrap();
        }
        let mut copy = Command::new("cp");
        copy.arg("-rT").arg(repo_root().join("proto/clients/go"));
        run(copy.arg(gopath.source(MODULE)), COMMAND_TIMEOUT).expect_ok();
        let controller = example_source("controller.go");
        std::fs::write(gopath.source("greeter/controller.go"), controller).unwrap();
        Some(gopath)
    }

    /// Makes this copy a mutant whose leaders send their transactions without the condition.
    pub(super) fn without_fencing(self) -> Self {
        let path = self.source(MODULE).join("client.go");
        let source = std::fs::read_to_string(&path).unwrap();
        let mutant = source.replace("if c.fence != nil {", "if false {");
        assert_ne!(mutant, source, "update the mutant");
        std::fs::write(path, mutant).unwrap();
        self
    }

    /// Builds the manual's controller.
    pub(super) fn controller(&self) -> Command {
        run(self.go().args(["build", "greeter"]), COMMAND_TIMEOUT).expect_ok();
        Command::new(self.0.path().join("greeter"))
    }

    fn go(&self) -> Command {
        go_command(self.0.path())
    }

    fn source(&self, path: &str) -> PathBuf {
        self.0.path().join("src").join(path)
    }
}

#[test]
fn go_client_passes_gofmt_and_vet() {
    let Some(gopath) = GoPath::install() else {
        return;
    };
    let diff = run(
        Command::new("gofmt").arg("-d").arg(gopath.source("")),
        COMMAND_TIMEOUT,
    )
    .expect_ok();
    assert!(diff.is_empty(), "{diff}");
    run(gopath.go().args(["vet", "./src/..."]), COMMAND_TIMEOUT).expect_ok();
}

#[test]
fn go_client_passes_its_tests() {
    let Some(gopath) = GoPath::install().filter(|_| have("protoc")) else {
        return;
    };
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let mut go = gopath.go();
    go.args([
        "test",
        "-v",
        "-vet=off",
        "-count=1",
        "-parallel=8",
        "-timeout=480s",
        "./src/...",
    ])
    .env("KONTIKI_TEST_KUBECONFIG", &fixture.kubeconfig)
    .env("KONTIKI_PROTO_DIR", repo_root().join("proto"));
    let output = run(&mut go, COMMAND_TIMEOUT).expect_ok();
    assert!(
        output.contains("--- PASS") && !output.contains("--- SKIP"),
        "{output}"
    );
}
