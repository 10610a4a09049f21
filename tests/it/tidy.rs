//! Enforces the repository's structural rules: allowed dependencies between crates, file
//! conventions, and no I/O in the pure crates.

use std::fs;
use std::path::{Path, PathBuf};

/// The workspace crates that each crate may depend on, as (name, directory, dependencies). In
/// addition, every crate may depend on [`SHARED_CRATE`].
const ALLOWED_DEPENDENCIES: &[(&str, &str, &[&str])] = &[
    ("kontiki-machinery", "proto/machinery", &[]),
    ("kontiki-base", "proto/base", &[]),
    ("kontiki-experiment", "proto/experiment", &[]),
    ("kontiki-mvcc", "store/mvcc", &["kontiki-base"]),
    ("kontiki-registry", "apiserver/registry", &["kontiki-base"]),
    (
        "kontiki-typed",
        "apiserver/typed",
        &["kontiki-base", "kontiki-registry"],
    ),
    ("kontiki-control", "agents/control", &["kontiki-base"]),
    ("kontiki-proto", "proto", &["kontiki-base"]),
    ("kontiki-sdk", "proto/clients/rust", &[]),
    (
        "kontiki-store",
        "store",
        &["kontiki-base", "kontiki-mvcc", "kontiki-proto"],
    ),
    (
        "kontiki-apiserver",
        "apiserver",
        &[
            "kontiki-base",
            "kontiki-experiment",
            "kontiki-registry",
            "kontiki-typed",
            "kontiki-proto",
        ],
    ),
    (
        "kontiki-client",
        "agents/client",
        &["kontiki-base", "kontiki-control", "kontiki-proto"],
    ),
    (
        "kontiki-agents",
        "agents",
        &[
            "kontiki-base",
            "kontiki-client",
            "kontiki-control",
            "kontiki-experiment",
            "kontiki-proto",
        ],
    ),
    (
        "kontiki-node",
        "agents/node",
        &[
            "kontiki-base",
            "kontiki-client",
            "kontiki-control",
            "kontiki-experiment",
            "kontiki-proto",
        ],
    ),
    // The simulator runs all components, but the checkers use none of them. No part of the harness
    // may depend on the MVCC state machine.
    (
        "kontiki-chaos",
        "chaos",
        &[
            "kontiki-base",
            "kontiki-proto",
            "kontiki-store",
            "kontiki-control",
            "kontiki-client",
            "kontiki-agents",
            "kontiki-node",
            "kontiki-apiserver",
            "kontiki-cluster",
            "kontiki-experiment",
            "kontiki-local",
        ],
    ),
    (
        "kontiki-cluster",
        "agents/cluster",
        &[
            "kontiki-base",
            "kontiki-proto",
            "kontiki-store",
            "kontiki-registry",
            "kontiki-apiserver",
            "kontiki-control",
            "kontiki-agents",
            "kontiki-client",
            "kontiki-node",
        ],
    ),
    (
        "kontiki-local",
        "src/local",
        &[
            "kontiki-proto",
            "kontiki-control",
            "kontiki-node",
            "kontiki-cluster",
        ],
    ),
    (
        "kontiki-bench",
        "tests/bench",
        &[
            "kontiki-base",
            "kontiki-proto",
            "kontiki-store",
            "kontiki-registry",
            "kontiki-control",
            "kontiki-client",
            "kontiki-cluster",
            "kontiki-local",
        ],
    ),
    ("kontiki-skip", "tests/skip", &[]),
    (
        "kontiki-tests",
        "tests",
        &[
            "kontiki-base",
            "kontiki-proto",
            "kontiki-sdk",
            "kontiki-skip",
        ],
    ),
];

/// The crate below all others.
const SHARED_CRATE: &str = "kontiki-machinery";

/// The crate that is packaged on its own, so it may not even depend on [`SHARED_CRATE`].
const STANDALONE_CRATE: &str = "kontiki-sdk";

/// The crates that do no I/O, followed by the dependencies and source patterns that they must not
/// use.
const PURE_CRATES: &[&str] = &[
    "proto/base",
    "proto/machinery",
    "store/mvcc",
    "apiserver/registry",
    "apiserver/typed",
    "agents/control",
    "proto/experiment",
];
const IMPURE_CRATES: &[&str] = &[
    "tokio", "tonic", "rocksdb", "rand", "hyper", "axum", "futures", "openraft",
];
const IMPURE_PATTERNS: &[&str] = &[
    "async fn",
    "std::fs",
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "std::env",
    "SystemTime",
    "Instant::now",
    "thread::spawn",
];

const MAX_FILE_LINES: usize = 1200;

pub(crate) fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests/ should be in the repository root")
        .to_path_buf()
}

fn collect_rust_files(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("source directories should be readable") {
        let path = entry.expect("directory entries should be readable").path();
        let name = path
            .file_name()
            .expect("an entry has a name")
            .to_string_lossy()
            .into_owned();
        if path.is_dir() && !name.starts_with('.') && name != "target" {
            collect_rust_files(&path, out);
        } else if name.ends_with(".rs") {
            out.push(path);
        }
    }
}

pub(crate) fn all_rust_files() -> Vec<(String, String)> {
    let mut files = Vec::new();
    collect_rust_files(&repo_root(), &mut files);
    files.sort();
    files
        .into_iter()
        .map(|path| {
            let name = path
                .strip_prefix(repo_root())
                .expect("the file should be under the repository root")
                .to_string_lossy()
                .into_owned();
            (name, fs::read_to_string(path).expect("sources are UTF-8"))
        })
        .collect()
}

/// Returns the keys in a `[section]` of a Cargo manifest.
fn section_keys(manifest: &str, section: &str) -> Vec<String> {
    manifest
        .lines()
        .skip_while(|line| line.trim() != format!("[{section}]"))
        .skip(1)
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split(['.', ' ', '=']).next())
        .filter(|name| !name.is_empty() && !name.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

fn assert_no_violations(description: &str, violations: &[String]) {
    assert!(
        violations.is_empty(),
        "{description}:\n  {}",
        violations.join("\n  ")
    );
}

#[test]
fn crates_import_only_what_the_table_allows() {
    let mut violations = Vec::new();
    for (name, dir, allowed) in ALLOWED_DEPENDENCIES {
        let manifest = fs::read_to_string(repo_root().join(dir).join("Cargo.toml")).unwrap();
        for import in section_keys(&manifest, "dependencies") {
            let is_shared = import == SHARED_CRATE && *name != STANDALONE_CRATE;
            let is_allowed = is_shared || allowed.contains(&import.as_str());
            if import.starts_with("kontiki") && !is_allowed {
                violations.push(format!("{name} imports {import}"));
            }
        }
    }
    assert_no_violations(
        "imports that the table in tests/it/tidy.rs does not allow",
        &violations,
    );
}

#[test]
fn every_crate_inherits_workspace_lints() {
    let mut violations = Vec::new();
    for (name, dir, _) in ALLOWED_DEPENDENCIES {
        let manifest = fs::read_to_string(repo_root().join(dir).join("Cargo.toml")).unwrap();
        if !manifest.contains("[lints]\nworkspace = true") {
            violations.push((*name).to_owned());
        }
    }
    assert_no_violations("crates without the workspace's lints", &violations);
}

#[test]
fn pure_crates_stay_pure() {
    let mut violations = Vec::new();
    for dir in PURE_CRATES {
        let manifest = fs::read_to_string(repo_root().join(dir).join("Cargo.toml")).unwrap();
        for import in section_keys(&manifest, "dependencies") {
            if IMPURE_CRATES.contains(&import.as_str()) {
                violations.push(format!("{dir} depends on {import}"));
            }
        }
        let mut files = Vec::new();
        collect_rust_files(&repo_root().join(dir).join("src"), &mut files);
        for path in files {
            let text = fs::read_to_string(&path).unwrap();
            // Unit tests at the end of a file may read test vectors from disk.
            let code = text.split("#[cfg(test)]").next().unwrap_or_default();
            for (number, line) in code.lines().enumerate() {
                let line = line.split("//").next().unwrap_or_default();
                for pattern in IMPURE_PATTERNS
                    .iter()
                    .filter(|pattern| line.contains(**pattern))
                {
                    violations.push(format!("{}:{}: {pattern}", path.display(), number + 1));
                }
            }
        }
    }
    assert_no_violations("IO, clocks or async in a pure crate", &violations);
}

#[test]
fn every_file_has_a_module_header() {
    let violations: Vec<String> = all_rust_files()
        .into_iter()
        .filter(|(_, text)| !text.starts_with("//!"))
        .map(|(name, _)| name)
        .collect();
    assert_no_violations("files that do not begin with //!", &violations);
}

#[test]
fn files_stay_short() {
    let violations: Vec<String> = all_rust_files()
        .into_iter()
        .filter(|(_, text)| text.lines().count() > MAX_FILE_LINES)
        .map(|(name, _)| name)
        .collect();
    assert_no_violations("files that are too long", &violations);
}

#[test]
fn sources_have_no_todo_markers() {
    let markers = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X:"),
    ];
    let mut violations = Vec::new();
    for (name, text) in all_rust_files() {
        for (number, line) in text.lines().enumerate() {
            if markers.iter().any(|marker| line.contains(marker)) {
                violations.push(format!("{name}:{}: {}", number + 1, line.trim()));
            }
        }
    }
    assert_no_violations("comments that mark unfinished work", &violations);
}

/// A test that only prints that it was skipped counts as passed, also in CI.
#[test]
fn skipped_tests_are_declared_through_kontiki_skip() {
    let printed = regex::Regex::new(r#"(?i)println!\(\s*"skip(ped|ping)\b"#).unwrap();
    let files = all_rust_files()
        .into_iter()
        .filter(|(name, text)| !name.starts_with("tests/skip/") && printed.is_match(text));
    assert_no_violations(
        "files that print a skip instead of calling kontiki_skip::skip",
        &files.map(|(name, _)| name).collect::<Vec<_>>(),
    );
}

/// A pod field that the API warns is ignored must really be ignored, so the node agent must not
/// read it.
#[test]
fn pod_fields_read_by_nodes_are_not_listed_as_gaps() {
    let node_files: Vec<(String, String)> = all_rust_files()
        .into_iter()
        .filter(|(name, _)| name.starts_with("agents/node/src/"))
        .collect();
    assert!(
        node_files.len() > 20,
        "too few files under agents/node/src: update this test if the node agent has moved"
    );
    for gap in kontiki_base::gaps::ALL
        .iter()
        .filter(|gap| gap.kind == kontiki_base::gaps::POD_SPEC)
    {
        let field = gap.path.last().expect("a field has a name");
        let mut snake_case = String::new();
        for (i, c) in field.char_indices() {
            // An acronym counts as one word.
            if c.is_uppercase() && !field[..i].ends_with(char::is_uppercase) {
                snake_case.push('_');
            }
            snake_case.extend(c.to_lowercase());
        }
        let reader = node_files
            .iter()
            .find(|(_, text)| text.contains(&snake_case));
        assert_eq!(
            reader.map(|(name, _)| name),
            None,
            "the node agent reads {snake_case}: remove its entry from proto/base/src/gaps.rs"
        );
    }
}
