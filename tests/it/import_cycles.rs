//! Checks that sibling modules do not import each other in a cycle, at any level of any crate.
//!
//! The check reads `crate::` and `super::` paths in non-test code. An import between two files
//! counts as an edge between the two sibling modules that contain them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use crate::tidy::all_rust_files;

/// A crate's source directory, followed by the names of nested modules.
type ModulePath = Vec<String>;
type Graph = BTreeMap<ModulePath, BTreeSet<ModulePath>>;

static RELATIVE_PATH: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\b((?:crate|super)(?:::\w+)*)(?:::\{([^;]*)\})?").expect("a valid pattern")
});

static TEST_CODE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"//.*|#\[cfg\(test\)\]\n(?:use [^;]*;|(?:pub\S* )?mod \w+ \{(?s:.*))")
        .expect("a valid pattern")
});

/// Returns the module that a file defines, or `None` for tests and files outside a `src` directory.
fn module_of(file: &str) -> Option<ModulePath> {
    let (crate_dir, rest) = file.strip_suffix(".rs")?.rsplit_once("src/")?;
    if rest.contains("test") || rest.contains("suite") {
        return None;
    }
    let names = rest
        .split('/')
        .filter(|name| !["lib", "main", "mod"].contains(name));
    Some(
        [format!("{crate_dir}src")]
            .into_iter()
            .chain(names.map(str::to_owned))
            .collect(),
    )
}

/// Resolves a `crate::` or `super::` path that is written in `module`.
fn resolve(module: &[String], path: &str) -> ModulePath {
    let mut resolved = module.to_vec();
    for segment in path.split("::") {
        match segment {
            "crate" => resolved.truncate(1),
            "super" => drop(resolved.pop()),
            name => resolved.push(name.split([' ', '}']).next().unwrap_or(name).to_owned()),
        }
    }
    resolved
}

fn imports(module: &[String], source: &str) -> Vec<ModulePath> {
    let code = TEST_CODE.replace_all(source, "");
    let mut paths = Vec::new();
    for found in RELATIVE_PATH.captures_iter(&code) {
        let items = found.get(2).map_or("", |list| list.as_str()).split(',');
        paths.extend(items.map(|item| resolve(module, &format!("{}::{}", &found[1], item.trim()))));
    }
    paths
}

fn sibling_graph(files: &[(String, String)]) -> Graph {
    let modules: BTreeMap<ModulePath, &String> = files
        .iter()
        .filter_map(|(file, source)| Some((module_of(file)?, source)))
        .collect();
    let mut graph = Graph::new();
    for (module, source) in &modules {
        for target in imports(module, source) {
            let shared = module
                .iter()
                .zip(&target)
                .take_while(|(a, b)| a == b)
                .count();
            if let (Some(from), Some(to)) = (module.get(..=shared), target.get(..=shared))
                && modules.contains_key(to)
            {
                graph.entry(from.to_vec()).or_default().insert(to.to_vec());
            }
        }
    }
    graph
}

fn is_in_cycle(graph: &Graph, start: &ModulePath) -> bool {
    let mut visited = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        pending.extend(
            graph
                .get(module)
                .into_iter()
                .flatten()
                .filter(|next| visited.insert(*next)),
        );
    }
    visited.contains(start)
}

fn modules_in_cycles(graph: &Graph) -> Vec<String> {
    graph
        .keys()
        .filter(|module| is_in_cycle(graph, module))
        .map(|m| m.join("/"))
        .collect()
}

#[test]
fn modules_have_no_import_cycles() {
    let graph = sibling_graph(&all_rust_files());
    assert!(
        graph.len() > 300,
        "only {} modules import a sibling",
        graph.len()
    );
    assert_eq!(modules_in_cycles(&graph), [""; 0]);
}

#[test]
fn cycle_through_nested_modules_is_found() {
    let files = [
        ("x/src/a/mod.rs", ""),
        ("x/src/a/inner.rs", "use crate::b::B;"),
        ("x/src/b.rs", "use super::{c, d::D};"),
        ("x/src/c.rs", "fn f() { crate::a::inner::g() }"),
        (
            "x/src/d.rs",
            "// crate::b\n#[cfg(test)]\nmod tests {\n    use crate::b::B;\n}",
        ),
    ]
    .map(|(file, source)| (file.to_owned(), source.to_owned()));
    assert_eq!(
        modules_in_cycles(&sibling_graph(&files)),
        ["x/src/a", "x/src/b", "x/src/c"]
    );
}
