//! Reads `data/schema.txt`, which `cargo schemagen` generates from Kubernetes' API files and
//! `data/overlay.txt`.
//!
//! A line is a keyword, a name and attributes, separated by spaces. An attribute is a flag or
//! `key=value`. Commas separate the items of a list, in which `%20` stands for a space. An indented
//! line belongs to the line above.
//!
//! | Keyword | Name | Indented lines |
//! |---|---|---|
//! | `package` | a protobuf package | |
//! | `resource` | `API_VERSION/PLURAL` | `subresource NAME` |
//! | `message` | `PACKAGE.TYPE` | `field JSON_NAME` |
//! | `ClusterRole`, `Role` | `[NAMESPACE/]NAME` | `rule VERBS` |
//! | `ClusterRoleBinding`, `RoleBinding` | `[NAMESPACE/]NAME` | `SUBJECT_KIND [NAMESPACE/]NAME` |
//!
//! The file is compiled into the binary, so its readers panic on a malformed line: that is a bug
//! which fails every test.

use std::sync::LazyLock;

use kontiki_base::object::Gvk;
use kontiki_tree::Value;

static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let mut entries: Vec<Entry> = Vec::new();
    let lines = include_str!("../../data/schema.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match entries.last_mut() {
            Some(parent) if line.starts_with(' ') => parent.children.push(Entry::parse(line)),
            _ => entries.push(Entry::parse(line)),
        }
    }
    entries
});

/// Iterates over the unindented lines that start with `keyword`.
pub(crate) fn entries(keyword: &'static str) -> impl Iterator<Item = &'static Entry> {
    ENTRIES.iter().filter(move |entry| entry.keyword == keyword)
}

/// A line, with the indented lines below it.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) keyword: &'static str,
    pub(crate) name: &'static str,
    attributes: Vec<(&'static str, &'static str)>,
    pub(crate) children: Vec<Entry>,
}

impl Entry {
    fn parse(line: &'static str) -> Self {
        let mut words = line.split_ascii_whitespace();
        Self {
            keyword: words.next().expect("a line of the schema has a keyword"),
            name: words.next().expect("a line of the schema has a name"),
            attributes: words
                .map(|word| word.split_once('=').unwrap_or((word, "")))
                .collect(),
            children: Vec::new(),
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'static str> {
        let found = self.attributes.iter().find(|(name, _)| *name == key);
        found.map(|(_, value)| *value)
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn require(&self, key: &str) -> &'static str {
        self.get(key)
            .unwrap_or_else(|| panic!("{} {} has no {key} in the schema", self.keyword, self.name))
    }

    pub(crate) fn list(&self, key: &str) -> Vec<String> {
        let split = |value: &str| {
            value
                .split(',')
                .map(|item| item.replace("%20", " "))
                .collect()
        };
        self.get(key).map_or_else(Vec::new, split)
    }

    pub(crate) fn json(&self, key: &str) -> Option<Value> {
        Some(serde_json::from_str(self.get(key)?).expect("the JSON in the schema is valid"))
    }

    /// Splits the name at the last `separator`. Without one, the first part is empty.
    pub(crate) fn split_name(&self, separator: char) -> (&'static str, &'static str) {
        self.name.rsplit_once(separator).unwrap_or(("", self.name))
    }

    /// Returns the kind of this line, which is `resource` or one of its subresources.
    pub(crate) fn kind_in(&self, resource: &Self) -> Gvk {
        let (api_version, _) = resource.split_name('/');
        Gvk::from_api_version(
            self.get("apiVersion").unwrap_or(api_version),
            self.require("kind"),
        )
    }
}
