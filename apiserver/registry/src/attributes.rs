//! Who makes a request and what it accesses. Authorizers decide on these attributes, and CEL
//! expressions build them for permission checks.

use std::collections::BTreeMap;

use kontiki_tree::{Value, json};

/// The identity of a requester (upstream's `user.Info`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user name, such as `system:node:n1`.
    pub name: String,
    /// All of the user's groups, including `system:authenticated`.
    pub groups: Vec<String>,
    /// May be empty.
    pub uid: String,
    /// Additional attributes, passed on to webhooks and signers.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// Returns the `system:anonymous` user.
    pub fn anonymous() -> Self {
        Self {
            name: "system:anonymous".into(),
            groups: vec!["system:unauthenticated".into()],
            ..Self::default()
        }
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Serializes the user as in reviews and CSRs: `username`, `uid`, `groups` and `extra`. Empty
    /// fields are omitted, except `username`.
    pub fn to_json(&self) -> Value {
        let mut info = json!({"username": self.name});
        if !self.uid.is_empty() {
            info["uid"] = json!(self.uid);
        }
        if !self.groups.is_empty() {
            info["groups"] = json!(self.groups);
        }
        if !self.extra.is_empty() {
            info["extra"] = json!(self.extra);
        }
        info
    }

    /// Returns the node name if this user is a node.
    pub fn node_name(&self) -> Option<&str> {
        if self.in_group("system:nodes") {
            self.name
                .strip_prefix("system:node:")
                .filter(|n| !n.is_empty())
        } else {
            None
        }
    }
}

/// The resource or non-resource path that a request accesses.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// A resource request.
    Resource {
        group: &'a str,
        /// The plural resource name.
        resource: &'a str,
        /// Empty for the main resource.
        subresource: &'a str,
        /// Empty for cluster-scoped resources and for requests across all namespaces.
        namespace: &'a str,
        /// Empty for requests on a collection.
        name: &'a str,
    },
    /// A non-resource URL path.
    Path(&'a str),
}
