//! Elements of nftables maps and sets, and `nft` commands that update only the elements that
//! changed.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

/// Element values by map and key. Set elements have empty values. `M` displays as the map's name.
pub type Elements<M> = BTreeMap<(M, String), String>;

/// The changes that turn the old elements into the new ones.
#[derive(Debug)]
pub struct Diff<M> {
    /// The old and new value of each element.
    changes: BTreeMap<(M, String), (Option<String>, Option<String>)>,
}

impl<M> Default for Diff<M> {
    fn default() -> Self {
        Self {
            changes: BTreeMap::new(),
        }
    }
}

impl<M: Ord + Display> Diff<M> {
    pub fn remove(&mut self, elements: Elements<M>) {
        for (key, value) in elements {
            match self.changes.get_mut(&key) {
                Some(change) => change.1 = None,
                None => drop(self.changes.insert(key, (Some(value), None))),
            }
        }
    }

    pub fn add(&mut self, elements: Elements<M>) {
        for (key, value) in elements {
            self.changes.entry(key).or_default().1 = Some(value);
        }
    }

    /// Returns the `nft` commands that apply the changes to `table`, which is a family and a name.
    pub fn to_commands(&self, table: &str) -> String {
        let mut text = String::new();
        let changed = || self.changes.iter().filter(|(_, (old, new))| old != new);
        let deleted = changed().filter(|(_, (old, _))| old.is_some());
        write_commands(
            &mut text,
            ("delete", table),
            deleted.map(|((map, key), _)| (map, key.as_str(), "")),
        );
        write_commands(
            &mut text,
            ("add", table),
            changed()
                .filter_map(|((map, key), (_, new))| Some((map, key.as_str(), new.as_deref()?))),
        );
        text
    }
}

/// Appends one `add element` or `delete element` command per map.
fn write_commands<'a, M: PartialEq + Display + 'a>(
    text: &mut String,
    (verb, table): (&str, &str),
    elements: impl Iterator<Item = (&'a M, &'a str, &'a str)>,
) {
    let mut open_map = None;
    for (map, key, value) in elements {
        if open_map == Some(map) {
            text.push_str(",\n  ");
        } else {
            text.push_str(if open_map.is_some() { " }\n" } else { "" });
            let _ = write!(text, "{verb} element {table} {map} {{ ");
            open_map = Some(map);
        }
        text.push_str(key);
        if !value.is_empty() {
            text.push_str(" : ");
            text.push_str(value);
        }
    }
    text.push_str(if open_map.is_some() { " }\n" } else { "" });
}
