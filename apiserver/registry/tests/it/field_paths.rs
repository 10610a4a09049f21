//! Checks the field names in the registry's source against the built-in schemas.
//!
//! The registry reads objects as JSON, so a misspelled field name compiles and silently reads as
//! unset. This test extracts the literal paths from the source and requires each one to be a chain
//! of fields somewhere in the schemas. It does not know which kind a path is applied to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use kontiki_registry::schema::{self, SchemaType, StructSchema};
use regex::Regex;

/// The modules that read built-in objects, each with the least number of distinct paths that must
/// be found in it. The minimums keep the test from passing because it no longer sees the paths.
const MODULES: [(&str, usize); 6] = [
    ("admission", 130),
    ("defaults", 150),
    ("printers", 140),
    ("strategy", 350),
    ("validation", 210),
    ("warnings", 60),
];

/// Paths that are correct although no built-in schema has them.
const EXCEPTIONS: &[&str] = &[
    // Map keys: resource names and an annotation.
    "cpu",
    "memory",
    "deprecated.daemonset.template.generation",
    // A key in the configuration of PodNodeSelector.
    "clusterDefaultNodeSelector",
    // The printers of PodMetrics and NodeMetrics, which an aggregated API server serves.
    "usage",
    "window",
    // The printers of alpha and beta kinds, which are not served.
    "apiServerID",
    "encodingVersion",
    "spec.podGroupTemplateRef.workload",
    "spec.schedulingPolicy",
    "status.commonEncodingVersion",
    "status.storageVersions",
    "workloadName",
];

/// The ways in which the source spells a path. The first group captures its segments.
const PATH_PATTERNS: &[&str] = &[
    // str_at(pod, &["spec", "nodeName"])
    concat!(
        r"\b(?:at|\w+_at|at_mut|list_mut|ensure_map|ensure_list|int_or_zero|text_or)",
        r"\((?:[^()]|\([^()]*\))*?&\[([^\[\]]*)\]",
    ),
    // ["spec", "nodeName"], wherever it is used
    r#"\[\s*("(?:metadata|spec|status)",[^\[\]]*)\]"#,
    // const TERMS_PATH: &[&str] = &["nodeAffinity", ...]
    r"_PATH: &\[&str\] = &\[([^\[\]]*)\]",
    // pod["spec"]["nodeName"]
    r#"[\w)]((?:\["[^"]*"\]|\[[\w*&.]+\])+)"#,
    // FieldValue::from_field(pod, "spec").get("nodeName")
    r#"from_field\([^(),]*,(\s*"[^"]*"\)(?:\s*\.get\([^()]*\))*)"#,
    // spec.get("affinity").get("nodeAffinity")
    r"((?:\s*\.get(?:_mut)?\([^()]*\))+)",
    // set_default_str(spec, "dnsPolicy", ...)
    r#"\bset_default\w*\((?:[^(),]|\([^()]*\))*,\s*("[^"]*")"#,
    // spec.remove("nodeName")
    r#"\.(?:remove|entry|contains_key)\(\s*("[^"]*")"#,
];

/// The ways in which the source spells a list of unrelated field names.
const NAME_LIST_PATTERNS: &[&str] = &[
    // for list in ["initContainers", "containers"]
    r#"\bfor \w+ in \[((?:\s*"[a-z][a-zA-Z]*",?)+)\s*\]"#,
    // ["configMapRef", "secretRef"].map(|field| source.get(field))
    r"\[([^\[\]]*)\]\s*\.map\(\|\w+\| \w+\.get\(",
];

/// pod.pointer("/spec/nodeName")
const POINTER_PATTERN: &str = r#"\.pointer(?:_mut)?\(\s*"/([^"]*)""#;

type FieldPath<'s> = Vec<&'s str>;

fn compile(patterns: &[&str]) -> Vec<Regex> {
    patterns.iter().map(|p| Regex::new(p).unwrap()).collect()
}

/// Returns the first group of every match of every pattern.
fn captures<'s>(patterns: &[Regex], source: &'s str) -> impl Iterator<Item = &'s str> {
    patterns
        .iter()
        .flat_map(move |pattern| pattern.captures_iter(source))
        .map(|found| found.get(1).unwrap().as_str())
}

/// Returns the runs of consecutive string literals in the code of a path. A variable or an index
/// ends a run, and so does the key of a label or an annotation, which has a slash.
fn literal_runs(code: &str) -> Vec<FieldPath<'_>> {
    let mut runs = vec![Vec::new()];
    let tokens = code.split([',', '[', ']', '(', ')']).map(str::trim);
    for token in tokens.filter(|token| !["", ".get", ".get_mut"].contains(token)) {
        match token
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'))
        {
            Some(name) if !name.is_empty() && !name.contains('/') => {
                runs.last_mut().unwrap().push(name)
            }
            _ => runs.push(Vec::new()),
        }
    }
    runs
}

/// Returns the runs of field names in a JSON pointer. A list index ends a run.
fn pointer_runs(pointer: &str) -> Vec<FieldPath<'_>> {
    let segments: Vec<&str> = pointer.split('/').collect();
    segments
        .split(|segment| segment.parse::<usize>().is_ok())
        .map(<[_]>::to_vec)
        .collect()
}

fn extract_paths(source: &str) -> BTreeSet<FieldPath<'_>> {
    static PATHS: LazyLock<Vec<Regex>> = LazyLock::new(|| compile(PATH_PATTERNS));
    static NAME_LISTS: LazyLock<Vec<Regex>> = LazyLock::new(|| compile(NAME_LIST_PATTERNS));
    static POINTERS: LazyLock<Vec<Regex>> = LazyLock::new(|| compile(&[POINTER_PATTERN]));
    let names = captures(&NAME_LISTS, source).flat_map(|list| list.split(','));
    captures(&PATHS, source)
        .chain(names)
        .flat_map(literal_runs)
        .chain(captures(&POINTERS, source).flat_map(pointer_runs))
        .filter(|path| !path.is_empty())
        .collect()
}

fn struct_has_path(parent: &StructSchema, path: &[&str]) -> bool {
    let field = parent.fields.get(path[0]);
    field.is_some_and(|field| type_has_path(field, &path[1..]))
}

fn type_has_path(field: &SchemaType, path: &[&str]) -> bool {
    match field {
        _ if path.is_empty() => true,
        SchemaType::Map(values) => type_has_path(values, &path[1..]),
        SchemaType::Struct(name) => name
            .schema()
            .is_some_and(|nested| struct_has_path(nested, path)),
        _ => false,
    }
}

/// Returns the paths that no built-in schema has, with dots between their segments.
fn unknown_paths(paths: &BTreeSet<FieldPath<'_>>) -> BTreeSet<String> {
    static SCHEMAS: LazyLock<Vec<&StructSchema>> =
        LazyLock::new(|| schema::struct_schemas().collect());
    paths
        .iter()
        .filter(|path| !SCHEMAS.iter().any(|root| struct_has_path(root, path)))
        .map(|path| path.join("."))
        .collect()
}

/// Reads the source files below `dir`, without their comments and tests.
fn read_sources(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut sources = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources.extend(read_sources(&path));
        } else if path.extension().is_some_and(|e| e == "rs") && !path.ends_with("tests.rs") {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let lines = code
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"));
            sources.insert(path, lines.collect::<Vec<_>>().join("\n"));
        }
    }
    sources
}

#[test]
fn every_field_path_in_the_source_exists_in_a_schema() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut unused_exceptions: BTreeSet<&str> = EXCEPTIONS.iter().copied().collect();
    let mut problems = Vec::new();
    for (module, min_paths) in MODULES {
        let sources = read_sources(&src.join(module));
        let mut found = BTreeSet::new();
        for (file, source) in &sources {
            let paths = extract_paths(source);
            for path in unknown_paths(&paths) {
                unused_exceptions.remove(path.as_str());
                if !EXCEPTIONS.contains(&path.as_str()) {
                    problems.push(format!("{}: no built-in schema has {path}", file.display()));
                }
            }
            found.extend(paths);
        }
        if found.len() < min_paths {
            problems.push(format!("{module}: found only {} paths", found.len()));
        }
    }
    for path in unused_exceptions {
        problems.push(format!("{path} is no longer needed in EXCEPTIONS"));
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn a_misspelled_field_is_caught_in_every_notation() {
    for template in [
        r#"str_at(spec, &["securityContext", "FIELD"])"#,
        r#"let path = ["spec", "securityContext", "FIELD"];"#,
        r#"const USER_PATH: &[&str] = &["securityContext", "FIELD"];"#,
        r#"pod["spec"]["containers"][0]["securityContext"]["FIELD"]"#,
        r#"FieldValue::from_field(context, "FIELD")"#,
        r#"spec.get("securityContext").get("FIELD")"#,
        r#"set_default(context, "FIELD", 0)"#,
        r#"context.remove("FIELD")"#,
        r#"for field in ["runAsGroup", "FIELD"] {}"#,
        r#"["runAsGroup", "FIELD"].map(|field| context.get(field))"#,
        r#"pod.pointer("/spec/containers/0/securityContext/FIELD")"#,
    ] {
        let count_unknown =
            |field: &str| unknown_paths(&extract_paths(&template.replace("FIELD", field))).len();
        assert_eq!(count_unknown("runAsUser"), 0, "{template}");
        assert_eq!(count_unknown("runAsUsr"), 1, "{template}");
    }
}

#[test]
fn existing_fields_in_the_wrong_place_are_caught() {
    let paths = extract_paths(r#"pod["metadata"]["nodeName"] == pod["spec"]["nodeName"]"#);
    assert_eq!(Vec::from_iter(unknown_paths(&paths)), ["metadata.nodeName"]);
}
