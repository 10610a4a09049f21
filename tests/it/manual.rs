//! Tests that the manual's gRPC examples work in each language that is installed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_skip::skip;
use kontiki_tests::run::{download, have};
use kontiki_tests::{Cluster, python, run};

use crate::sdk::go::build_example;
use crate::tidy::repo_root;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);
const PAGES: [&str; 3] = [
    "docs/how-to/grpc.md",
    "docs/how-to/grpc-clients.md",
    "docs/reference/grpc-examples.md",
];

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Returns the code block of the gRPC pages whose first line names `file`.
pub(crate) fn example_source(file: &str) -> String {
    let text = PAGES.map(|page| read(&repo_root().join(page))).concat();
    let block = text.split("```").skip(1).step_by(2).find(|block| {
        block
            .lines()
            .nth(1)
            .is_some_and(|line| line.ends_with(&format!(" {file}")))
    });
    let block = block.unwrap_or_else(|| panic!("the manual has no example named {file}"));
    block
        .split_once('\n')
        .expect("a code block should have several lines")
        .1
        .to_owned()
}

/// A directory with the files that docs/how-to/grpc.md has its readers create: certificates, generated
/// code and the example.
pub(crate) struct ExampleDir {
    pub(crate) dir: PathBuf,
    address: String,
}

impl ExampleDir {
    pub(crate) fn new(cluster: &Cluster, language: &str) -> Self {
        let dir = cluster.file(language);
        std::fs::create_dir(&dir).expect("the example directory should be creatable");
        for file in ["ca.crt", "admin.crt", "admin.key"] {
            std::fs::copy(cluster.file("pki").join(file), dir.join(file))
                .expect("`kontiki up` should have written the certificate");
        }
        Self {
            dir,
            address: format!("localhost:{}", cluster.server(1)["api"]),
        }
    }

    fn write_example(&self, file: &str) -> PathBuf {
        let path = self.dir.join(file);
        std::fs::write(&path, example_source(file)).expect("the example should be writable");
        path
    }

    /// Runs an example as the page describes, and checks that it prints what the page promises.
    fn run_example(&self, command: &mut Command) {
        let command = command
            .current_dir(&self.dir)
            .env("KONTIKI_API", &self.address);
        let stdout = run(
            command.env(
                "KONTIKI_PROTO",
                repo_root().join("proto/api/resources.proto"),
            ),
            COMMAND_TIMEOUT,
        )
        .expect_ok();
        assert!(stdout.starts_with("DELETED hello-"), "{stdout}");
    }
}

#[test]
fn grpc_client_examples_run() {
    let cluster = Cluster::start(3, 0);
    let rust = ExampleDir::new(&cluster, "rust");
    rust.run_example(&mut Command::new(env!("CARGO_BIN_EXE_hello")));
    if let Some(interpreter) = python::interpreter() {
        let example = ExampleDir::new(&cluster, "python");
        python::generate_stubs(&interpreter, &example.dir);
        example.run_example(Command::new(&interpreter).arg(example.write_example("hello.py")));
        // A more thorough client that covers errors, a watch, stale updates and transactions.
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/python/api_client.py");
        let mut client = Command::new(interpreter);
        client.arg(script).arg(&example.dir).arg(&example.address);
        client.args(["ca.crt", "admin.crt", "admin.key"].map(|file| example.dir.join(file)));
        let stdout = run(&mut client, COMMAND_TIMEOUT).expect_ok();
        assert_eq!(stdout.lines().count(), 5, "{stdout}");
    }
    if let Some(modules) = node_modules() {
        let example = ExampleDir::new(&cluster, "javascript");
        example.run_example(
            Command::new("node")
                .arg(example.write_example("hello.js"))
                .env("NODE_PATH", modules),
        );
    }
    let example = ExampleDir::new(&cluster, "go");
    if let Some(binary) = build_example(&example.dir, &example.write_example("hello.go")) {
        example.run_example(&mut Command::new(binary));
    }
}

/// Installs the gRPC packages for Node.js once, in a cache outside the source tree. Records a
/// skipped test and returns `None` if that is impossible.
pub(crate) fn node_modules() -> Option<PathBuf> {
    let dir = python::cache_dir().join("node");
    let modules = dir.join("node_modules");
    if !have("node") || !have("npm") {
        return None;
    }
    let _lock = python::lock_cache();
    // npm writes this file last, so an installation that was killed does not count.
    if !modules.join(".package-lock.json").is_file() {
        std::fs::create_dir_all(&dir).expect("the cache is writable");
        let mut npm = Command::new("npm");
        npm.args([
            "install",
            "--loglevel=error",
            "--no-audit",
            "--no-fund",
            "--fetch-retries=0",
            "--prefix",
        ])
        .arg(&dir);
        npm.args(["@grpc/grpc-js@1.14.0", "@grpc/proto-loader@0.8.0"]);
        if let Err(error) = download(&mut npm, python::DOWNLOAD_TIMEOUT) {
            skip(format_args!("npm cannot install gRPC: {error}"));
            return None;
        }
    }
    Some(modules)
}
