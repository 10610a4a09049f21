//! A Python virtual environment with gRPC, created once and cached outside the source tree.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_skip::skip;

use crate::run::{COMMAND_TIMEOUT, download, run};

/// Timeout for one package manager run, which may hang if its registry is unreachable. One test may
/// hit it twice, so nextest must allow more than that.
pub const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// The packages that a gRPC client needs, and pytest for the tests of the plugin.
const PACKAGES: &[&str] = &[
    "grpcio==1.76.0",
    "grpcio-reflection==1.76.0",
    "grpcio-tools==1.76.0",
    "googleapis-common-protos==1.72.0",
    "PyYAML==6.0.3",
    "pytest==8.4.2",
];

/// Returns the directory that caches slow-to-build dependencies between test runs.
///
/// # Panics
/// Panics if none of `KONTIKI_CACHE`, `XDG_CACHE_HOME` and `HOME` is set.
pub fn cache_dir() -> PathBuf {
    let cache = std::env::var_os("KONTIKI_CACHE")
        .map(PathBuf::from)
        .or_else(|| {
            let home = std::env::var_os("XDG_CACHE_HOME")
                .map(PathBuf::from)
                .or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
            home.map(|home| home.join("kontiki"))
        });
    cache.expect("KONTIKI_CACHE, XDG_CACHE_HOME or HOME must be set")
}

/// Keeps other tests from checking or installing cached packages until the file is dropped.
///
/// # Panics
/// Panics if the cache cannot be created or locked.
pub fn lock_cache() -> File {
    let dir = cache_dir();
    let file = std::fs::create_dir_all(&dir)
        .and_then(|()| File::open(&dir))
        .expect("the cache should be creatable");
    file.lock().expect("the cache should support locks");
    file
}

/// Returns a Python interpreter that can `import grpc`, creating the environment if needed. Records
/// a skipped test and returns `None` if that fails.
pub fn interpreter() -> Option<PathBuf> {
    let _lock = lock_cache();
    let venv = cache_dir().join("python");
    let python = venv.join("bin/python");
    if python.is_file()
        && run(
            Command::new(&python).args([
                "-c",
                "import grpc_reflection, grpc_tools, google.rpc, pytest, yaml",
            ]),
            COMMAND_TIMEOUT,
        )
        .success
    {
        return Some(python);
    }
    if !crate::run::have("python3") {
        return None;
    }
    let created = run(
        Command::new("python3")
            .args(["-m", "venv", "--clear"])
            .arg(&venv),
        COMMAND_TIMEOUT,
    );
    if !created.success {
        skip(format_args!(
            "python3 cannot create a virtual environment: {}",
            created.stderr
        ));
        return None;
    }
    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "install", "--quiet", "--retries", "1"])
        .args(PACKAGES);
    if let Err(error) = download(&mut pip, DOWNLOAD_TIMEOUT) {
        skip(format_args!("pip cannot install grpcio: {error}"));
        return None;
    }
    Some(python)
}

/// Generates Python client stubs from `proto/api` into `out_dir`.
///
/// # Panics
/// Panics if the generator fails.
pub fn generate_stubs(python: &Path, out_dir: &Path) {
    let protos = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests/ should be in the repository root")
        .join("proto/api");
    let mut command = Command::new(python);
    command
        .args(["-m", "grpc_tools.protoc"])
        .arg(format!("-I{}", protos.display()));
    command
        .arg(format!("--python_out={}", out_dir.display()))
        .arg(format!("--grpc_python_out={}", out_dir.display()));
    run(command.arg("resources.proto"), COMMAND_TIMEOUT).expect_ok();
}
