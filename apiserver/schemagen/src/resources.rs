//! Reads resource types from the discovery documents in `api/discovery`.

use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::entry::Entry;

#[derive(Deserialize)]
struct ApiResourceList {
    resources: Vec<ApiResource>,
}

/// Unknown fields are refused, so that a new release cannot add one unnoticed.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ApiResource {
    name: String,
    singular_name: String,
    group: String,
    version: String,
    kind: String,
    namespaced: bool,
    verbs: Vec<String>,
    short_names: Vec<String>,
    categories: Vec<String>,
    storage_version_hash: String,
}

pub(crate) fn read(checkout: &Path, api_version: &str) -> Result<Vec<Entry>> {
    let file = match api_version.split_once('/') {
        Some((group, version)) => format!("api/discovery/apis__{group}__{version}.json"),
        None => format!("api/discovery/api__{api_version}.json"),
    };
    let list: ApiResourceList = serde_json::from_str(&crate::read(checkout.join(&file))?)
        .with_context(|| format!("cannot parse {file}"))?;
    let parents = list.resources.iter().filter(|r| !r.name.contains('/'));
    let entries = parents.map(|parent| Entry {
        children: Vec::from_iter(
            list.resources
                .iter()
                .filter_map(|r| r.subresource_of(parent)),
        ),
        ..parent.resource(api_version)
    });
    Ok(entries.collect())
}

impl ApiResource {
    fn resource(&self, api_version: &str) -> Entry {
        let entry = Entry::new("resource", &format!("{api_version}/{}", self.name))
            .value("kind", &self.kind)
            .value("singular", &self.singular_name)
            .flag("namespaced", self.namespaced)
            .list("shortNames", &self.short_names)
            .list("categories", &self.categories)
            .list("verbs", &self.verbs);
        if self.storage_version_hash.is_empty() {
            return entry;
        }
        entry
            .value("key", &format!("/registry/{}", self.name))
            .value("storageVersionHash", &self.storage_version_hash)
    }

    fn subresource_of(&self, parent: &Self) -> Option<Entry> {
        let name = self.name.strip_prefix(&parent.name)?.strip_prefix('/')?;
        let api_version = format!("{}/{}", self.group, self.version);
        let entry = Entry::new("subresource", name)
            .value("apiVersion", api_version.trim_start_matches('/'))
            .value("kind", &self.kind)
            .list("verbs", &self.verbs);
        Some(entry)
    }
}
