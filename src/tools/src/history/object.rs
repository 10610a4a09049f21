//! The names of resources and objects, and their URLs.

use std::fmt;

use anyhow::{Result, bail, ensure};
use kontiki_client::json::str_at;
use kontiki_proto::api;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// An object, or a collection if the name is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct ObjectId {
    pub(super) namespace: String,
    pub(super) group: String,
    pub(super) resource: String,
    pub(super) name: String,
}

impl ObjectId {
    pub(super) fn new(group: &str, resource: &str, namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            group: group.into(),
            resource: resource.into(),
            name: name.into(),
        }
    }

    pub(super) fn is(&self, group: &str, resource: &str) -> bool {
        self.group == group && self.resource == resource
    }

    /// Returns the resource as a CRD names it, such as `deployments.apps`.
    pub(super) fn group_resource(&self) -> String {
        match self.group.as_str() {
            "" => self.resource.clone(),
            group => format!("{}.{group}", self.resource),
        }
    }

    pub(super) fn collection(&self) -> Self {
        Self {
            name: String::new(),
            ..self.clone()
        }
    }

    pub(super) fn path(&self, version: &str) -> String {
        let mut segments = match self.group.as_str() {
            "" => vec!["api", version],
            group => vec!["apis", group, version],
        };
        if !self.namespace.is_empty() {
            segments.extend(["namespaces", &self.namespace]);
        }
        segments.extend([self.resource.as_str(), &self.name]);
        let segments = segments.into_iter().filter(|segment| !segment.is_empty());
        segments
            .map(|segment| format!("/{}", utf8_percent_encode(segment, ESCAPED_IN_PATH)))
            .collect()
    }

    /// Returns the path in the version that `object` has.
    pub(super) fn path_for(&self, object: &Value) -> String {
        let api_version = str_at(object, &["apiVersion"]);
        self.path(api_version.rsplit('/').next().unwrap_or_default())
    }
}

/// Formats the ID as the commands accept it.
impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.group_resource(), self.name.escape_debug())?;
        match self.namespace.as_str() {
            "" => Ok(()),
            namespace => write!(f, " -n {}", namespace.escape_debug()),
        }
    }
}

pub(super) fn uid(object: &Value) -> &str {
    str_at(object, &["metadata", "uid"])
}

pub(super) fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// What a `KIND` or `KIND/NAME` argument refers to.
pub(super) struct Resolved {
    pub(super) id: ObjectId,
    /// The preferred version. `None` if the resource is not served: its CRD may have been deleted.
    pub(super) version: Option<String>,
}

/// Resolves a kind as kubectl does: by its plural, singular or short name, with or without its
/// version and group.
pub(super) fn resolve(
    types: &[api::ResourceType],
    argument: &str,
    namespace: &str,
) -> Result<Resolved> {
    let (kind, name) = argument.split_once('/').unwrap_or((argument, ""));
    ensure!(
        !kind.is_empty()
            && !argument.ends_with('/')
            && !name.contains('/')
            && !matches!(name, "." | ".."),
        "{argument:?} is not a KIND or a KIND/NAME"
    );
    let kind = kind.to_lowercase();
    let (resource, group) = kind.split_once('.').unwrap_or((&kind, ""));
    let matching = types.iter().filter_map(|served| {
        let id = served.resource.as_ref()?;
        let is_named = id.resource == resource
            || served.kind.eq_ignore_ascii_case(resource)
            || served.singular == resource
            || served.short_names.iter().any(|short| short == resource);
        let is_in_group = id.group == group || group == format!("{}.{}", id.version, id.group);
        (is_named && (group.is_empty() || is_in_group)).then_some((served, id))
    });
    // Among equal names, built-in groups take precedence, and the core group comes first.
    match matching.min_by_key(|(_, id)| (id.group.contains('.'), !id.group.is_empty())) {
        Some((served, id)) => {
            let namespace = if served.namespaced { namespace } else { "" };
            Ok(Resolved {
                id: ObjectId::new(&id.group, &id.resource, namespace, name),
                version: Some(id.version.clone()),
            })
        }
        None if kind == "all" || kind.contains(',') => {
            bail!("name one kind at a time, not {kind:?}")
        }
        None if group.contains('.') => Ok(Resolved {
            id: ObjectId::new(group, resource, namespace, name),
            version: None,
        }),
        None => bail!(
            "the cluster has no resource {kind:?}; if its CRD was deleted, use the CRD's name, \
             such as widgets.example.com"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_resolved_as_in_kubectl() {
        let served = |group: &str, resource: &str, kind: &str, namespaced| api::ResourceType {
            resource: Some(api::Resource {
                group: group.into(),
                version: "v1".into(),
                resource: resource.into(),
            }),
            kind: kind.into(),
            namespaced,
            short_names: vec![resource[..2].into()],
            ..api::ResourceType::default()
        };
        let types = [
            served("a.io", "nodes", "Node", true),
            served("", "nodes", "Node", false),
        ];
        let path = |argument| resolve(&types, argument, "ns").map(|found| found.id.path("v1"));
        for (argument, expected) in [
            ("Node/a", "/api/v1/nodes/a"),
            ("no", "/api/v1/nodes"),
            ("node.a.io/a?b", "/apis/a.io/v1/namespaces/ns/nodes/a%3Fb"),
            ("nodes.v1.a.io", "/apis/a.io/v1/namespaces/ns/nodes"),
            ("gone.a.io", "/apis/a.io/v1/namespaces/ns/gone"),
        ] {
            assert_eq!(path(argument).unwrap(), expected);
        }
        for argument in ["gone", "node/", "node/a/b", "node/..", ""] {
            assert!(path(argument).is_err(), "{argument}");
        }
    }
}
