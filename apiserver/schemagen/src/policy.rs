//! Reads the default roles and bindings from the test data of upstream's `bootstrappolicy`, which
//! has them for the default feature gates.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::Value;

use crate::entry::Entry;

pub(crate) const DIRECTORY: &str = "plugin/pkg/auth/authorizer/rbac/bootstrappolicy/testdata";
pub(crate) const FILES: [&str; 6] = [
    "cluster-roles.yaml",
    "cluster-role-bindings.yaml",
    "controller-roles.yaml",
    "controller-role-bindings.yaml",
    "namespace-roles.yaml",
    "namespace-role-bindings.yaml",
];

/// The server adds this label to every object.
const BOOTSTRAP_LABEL: &str = "kubernetes.io/bootstrapping";

#[derive(Deserialize)]
struct List {
    items: Vec<Object>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Object {
    kind: String,
    metadata: Metadata,
    aggregation_rule: Option<Value>,
    rules: Option<Vec<Rule>>,
    role_ref: Option<Reference>,
    subjects: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Metadata {
    namespace: Option<String>,
    name: String,
    labels: BTreeMap<String, String>,
}

/// Unknown fields are refused, because a rule without one of its restrictions grants too much.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    resource_names: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
}

/// A subject, or a reference to a role.
#[derive(Deserialize)]
struct Reference {
    kind: String,
    namespace: Option<String>,
    name: String,
}

pub(crate) fn read(checkout: &Path) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for file in FILES {
        let list: List = yaml_serde::from_str(&crate::read(checkout.join(DIRECTORY).join(file))?)
            .with_context(|| format!("cannot parse {DIRECTORY}/{file}"))?;
        entries.extend(list.items.into_iter().map(object_entry));
    }
    Ok(entries)
}

fn object_entry(object: Object) -> Entry {
    let Metadata {
        namespace,
        name,
        mut labels,
    } = object.metadata;
    labels.remove(BOOTSTRAP_LABEL);
    let labels = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}")));
    let mut entry = Entry::new(&object.kind, &qualified(namespace, name)).list("labels", &labels);
    if let Some(rule) = object.aggregation_rule {
        entry = entry.value("aggregationRule", &rule.to_string());
    }
    if let Some(role) = object.role_ref {
        entry = entry.value("roleRef", &format!("{}/{}", role.kind, role.name));
    }
    entry.children = object.rules.iter().flatten().map(rule_entry).collect();
    for subject in object.subjects.into_iter().flatten() {
        let name = qualified(subject.namespace, subject.name);
        entry.children.push(Entry::new(&subject.kind, &name));
    }
    entry
}

fn rule_entry(rule: &Rule) -> Entry {
    let groups = rule.api_groups.iter().map(|group| match group.as_str() {
        "" => "core",
        named => named,
    });
    Entry::new("rule", &rule.verbs.join(","))
        .list("apiGroups", &Vec::from_iter(groups))
        .list("resources", &rule.resources)
        .list("resourceNames", &rule.resource_names)
        .list("nonResourceURLs", &rule.non_resource_urls)
}

fn qualified(namespace: Option<String>, name: String) -> String {
    match namespace {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name,
    }
}
