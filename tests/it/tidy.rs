//! Enforces the repository's structural rules: allowed dependencies between crates, file
//! conventions, and no I/O in the pure crates.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory of each crate, and the workspace crates that it may depend on, without the prefix
/// `kontiki-`. Imports point up in this table.
#[rustfmt::skip]
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    ("tests/features", ""),
    ("proto/clients/rust", ""),
    ("proto/machinery", ""),
    ("proto/tree", ""),
    ("proto/base", "machinery"),
    ("proto/cli", "machinery"),
    ("proto/experiment", "machinery"),
    ("proto", "machinery base"),
    ("store/histogram", ""),
    ("store/mvcc", "machinery base"),
    ("store", "machinery base proto mvcc"),
    ("apiserver/schemagen", ""),
    ("apiserver/registry", "machinery base tree"),
    ("apiserver/typed", "machinery base tree registry"),
    ("apiserver", "machinery base tree proto experiment registry typed"),
    ("agents/model", "machinery base"),
    ("agents/client", "machinery base proto sdk model"),
    ("agents/node", "machinery base proto experiment model client"),
    ("agents/control", "machinery base model"),
    ("agents", "machinery base proto experiment control client"),
    ("agents/cluster", "machinery base cli proto store registry apiserver control client node \
        agents"),
    ("src/install", "machinery base cli tree proto store registry apiserver control client node \
        cluster"),
    ("src/server", "machinery base proto store registry apiserver control client node agents \
        cluster"),
    ("src/tools", "machinery base cli tree proto store registry apiserver control client cluster \
        server"),
    ("src/local", "machinery base proto control client node cluster"),
    // The checkers must share no code with the state machine, so `mvcc` is missing here.
    ("chaos", "machinery base cli proto experiment store apiserver control client node agents \
        cluster server local"),
    ("tests/bench", "machinery base cli tree proto store registry control client cluster local"),
    ("tests/figures", ""),
    ("tests/manual", ""),
    ("tests/skip", ""),
    ("tests/wait", ""),
    ("tests/verify", "skip"),
    ("tests", "machinery base proto sdk manual skip wait local"),
];

/// Other projects depend on these crates, so only their tests may use `kontiki-features`.
const PUBLISHED_CRATES: &[&str] = &[
    "proto",
    "proto/base",
    "proto/machinery",
    "proto/clients/rust",
];

/// The crates that do no I/O, followed by the dependencies and source patterns that they must not
/// use.
const PURE_CRATES: &[&str] = &[
    "proto/base",
    "proto/machinery",
    "proto/tree",
    "store/mvcc",
    "apiserver/registry",
    "apiserver/typed",
    "agents/model",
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
    for (dir, allowed) in ALLOWED_DEPENDENCIES {
        let manifest = fs::read_to_string(repo_root().join(dir).join("Cargo.toml")).unwrap();
        for import in section_keys(&manifest, "dependencies") {
            let is_allowed = match import.strip_prefix("kontiki-") {
                None => true,
                Some("features") => !PUBLISHED_CRATES.contains(dir),
                Some(name) => allowed.split(' ').any(|allowed| allowed == name),
            };
            if !is_allowed {
                violations.push(format!("{dir} imports {import}"));
            }
        }
    }
    assert_no_violations(
        "imports that the table in tests/it/tidy.rs does not allow",
        &violations,
    );
}

/// Returns every package that cargo builds for `selection`, with its features.
fn resolved_features(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(repo_root())
        .args(["tree", "--frozen", "--prefix=none", "--format={p} [{f}]"])
        .args(selection)
        .output()
        .expect("cargo should start");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn building_one_crate_reuses_the_dependencies_of_the_workspace() {
    let workspace = resolved_features(&["--workspace"]);
    let mut violations = Vec::new();
    for (dir, _) in ALLOWED_DEPENDENCIES {
        let alone = resolved_features(&["--manifest-path", &format!("{dir}/Cargo.toml")]);
        let differing = alone.difference(&workspace);
        violations.extend(differing.map(|package| format!("{dir}: {package}")));
    }
    assert_no_violations(
        "features that differ from the workspace's; run `cargo hakari generate`",
        &violations,
    );
}

#[test]
fn every_crate_inherits_workspace_lints() {
    let mut violations = Vec::new();
    for (dir, _) in ALLOWED_DEPENDENCIES {
        let manifest = fs::read_to_string(repo_root().join(dir).join("Cargo.toml")).unwrap();
        if !manifest.contains("[lints]\nworkspace = true") {
            violations.push((*dir).to_owned());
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
