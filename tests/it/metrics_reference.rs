//! Tests `docs/reference/metrics.md` against the metrics that a running cluster exports.
//!
//! `UPDATE_REFERENCE=1` merges the exported metrics into the page. It removes none, because a
//! metric with labels is exported only after its first sample.

use std::collections::{BTreeMap, BTreeSet};

use crate::containers::CriCluster;
use crate::tidy::{all_rust_files, repo_root};

const PAGE: &str = "docs/reference/metrics.md";

const INTRO: &str = "# Metrics reference

This page is generated from the metrics endpoints. A metric with labels appears at its endpoint \
only after its first sample. [Monitoring](../how-to/monitoring.md) explains how to scrape them.
";

/// The heading of each section, and the API path or the URL on a node that serves its metrics.
const ENDPOINTS: [(&str, &str); 11] = [
    ("Server: `/metrics`", "/metrics"),
    ("Server: `/metrics/slis`", "/metrics/slis"),
    ("Server: `/metrics/store`", "/metrics/store"),
    ("Server: `/metrics/scheduler`", "/metrics/scheduler"),
    (
        "Server: `/metrics/controller-manager`",
        "/metrics/controller-manager",
    ),
    ("Node: `/metrics`", "/api/v1/nodes/node-1/proxy/metrics"),
    (
        "Node: `/metrics/resource`",
        "/api/v1/nodes/node-1/proxy/metrics/resource",
    ),
    (
        "Node: `/metrics/cadvisor`",
        "/api/v1/nodes/node-1/proxy/metrics/cadvisor",
    ),
    (
        "Node: `/metrics/probes`",
        "/api/v1/nodes/node-1/proxy/metrics/probes",
    ),
    (
        "Node: `/metrics/slis`",
        "/api/v1/nodes/node-1/proxy/metrics/slis",
    ),
    (
        "Node, port 10249: `/metrics`",
        "http://127.0.0.1:10249/metrics",
    ),
];

/// `web` has limits and a probe, because some metrics exist only for such containers. `scraper`
/// reaches the node's loopback address.
const WORKLOAD: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: c
        image: kontiki.dev/demo:1
        resources: {limits: {cpu: 1, memory: 64Mi}}
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: scraper}
spec:
  selector: {matchLabels: {app: scraper}}
  template:
    metadata: {labels: {app: scraper}}
    spec:
      hostNetwork: true
      containers: [{name: c, image: 'kontiki.dev/demo:1', args: [pause]}]
";

/// Table rows by metric name.
type Rows = BTreeMap<String, String>;

fn read_page() -> String {
    std::fs::read_to_string(repo_root().join(PAGE)).expect("the page should exist")
}

fn documented_rows(page: &str, heading: &str) -> Rows {
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with(heading));
    let row = |line: &str| {
        let name = line.strip_prefix("| `")?.split('`').next()?;
        Some((name.to_owned(), format!("{line}\n")))
    };
    section
        .unwrap_or_default()
        .lines()
        .filter_map(row)
        .collect()
}

fn exported_rows(metrics: &str) -> Rows {
    let comments = |prefix: &'static str| {
        metrics
            .lines()
            .filter_map(move |line| line.strip_prefix(prefix)?.split_once(' '))
    };
    let types: BTreeMap<&str, &str> = comments("# TYPE ").collect();
    let row = |(name, help): (&str, &str)| {
        (
            name.to_owned(),
            format!("| `{name}` | {} | {help} |\n", types[name]),
        )
    };
    comments("# HELP ").map(row).collect()
}

#[test]
fn exported_metrics_are_documented() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    cluster.apply(WORKLOAD);
    cluster.kubectl("rollout status deployment web --timeout=120s");
    cluster.kubectl("rollout status deployment scraper --timeout=120s");
    cluster.wait_for_output(
        "get --raw /api/v1/nodes/node-1/proxy/metrics/resource",
        "pod_cpu_usage_seconds_total{",
    );

    let page = read_page();
    let mut updated = INTRO.to_owned();
    let mut undocumented = Vec::new();
    for (heading, path) in ENDPOINTS {
        let mut rows = documented_rows(&page, heading);
        let scrape = if path.starts_with('/') {
            format!("get --raw {path}")
        } else {
            format!("exec deployment/scraper -- /demo get {path} 60")
        };
        let exported = exported_rows(&cluster.kubectl(&scrape));
        assert!(!exported.is_empty(), "{path} exports no metrics");
        for (name, row) in exported {
            if rows.insert(name, row.clone()).as_ref() != Some(&row) {
                undocumented.push(row);
            }
        }
        updated.push_str(&format!(
            "\n## {heading}\n\n| Metric | Type | Description |\n|---|---|---|\n"
        ));
        updated.extend(rows.into_values());
    }
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(repo_root().join(PAGE), updated).expect("the page should be writable");
    } else {
        assert!(
            undocumented.is_empty(),
            "{PAGE} is out of date; run this test with UPDATE_REFERENCE=1:\n{}",
            undocumented.concat()
        );
    }
}

#[test]
fn documented_metrics_exist_in_the_source() {
    // The metrics library adds these to the names that the source registers.
    const PREFIXES: [&str; 2] = ["kontiki_agents_", "apiserver_flowcontrol_"];
    const SUFFIXES: [&str; 3] = ["_total", "_info", "_seconds"];

    let page = read_page();
    let source: String = all_rust_files().into_iter().map(|(_, text)| text).collect();
    let literals: BTreeSet<&str> = source.split('"').collect();
    let is_registered = |name: &str| {
        let name = PREFIXES
            .iter()
            .find_map(|prefix| name.strip_prefix(prefix))
            .unwrap_or(name);
        let stems = SUFFIXES
            .iter()
            .filter_map(|suffix| name.strip_suffix(suffix));
        stems.chain([name]).any(|stem| {
            let literal = literals.range(stem..).next();
            literal.is_some_and(|literal| literal.starts_with(stem))
        })
    };
    let mut names: Vec<String> = ENDPOINTS
        .iter()
        .flat_map(|(heading, _)| documented_rows(&page, heading).into_keys())
        .collect();
    assert!(
        names.len() > 100,
        "only {} metrics are documented",
        names.len()
    );
    names.retain(|name| !is_registered(name));
    assert_eq!(names, [""; 0], "{PAGE} lists metrics that do not exist");
}

/// Finds the metrics that the test cluster never samples. Their rows are added by hand.
#[test]
fn registered_metrics_are_documented() {
    let page = read_page();
    let source: String = all_rust_files().into_iter().map(|(_, text)| text).collect();
    let mut names: Vec<&str> = source
        .split("registry.register(")
        .filter_map(|call| call.trim_start().strip_prefix('"')?.split('"').next())
        .filter(|name| name.starts_with(char::is_alphabetic))
        .collect();
    assert!(names.len() > 20, "only {names:?} are registered");
    names.retain(|name| !page.contains(name));
    assert_eq!(names, [""; 0], "{PAGE} lacks these metrics");
}
