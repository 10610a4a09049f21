//! [`Entry`]: a line of the schema or the overlay, with the indented lines below it.

use std::borrow::Borrow;
use std::fmt::{self, Write as _};

use anyhow::{Context, Result, ensure};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) keyword: String,
    pub(crate) name: String,
    /// A flag has an empty value.
    pub(crate) attributes: Vec<(String, String)>,
    pub(crate) children: Vec<Entry>,
}

impl Entry {
    pub(crate) fn new(keyword: &str, name: &str) -> Self {
        Self {
            keyword: keyword.into(),
            name: name.into(),
            ..Self::default()
        }
    }

    /// Adds a flag if `is_set`.
    pub(crate) fn flag(mut self, key: &str, is_set: bool) -> Self {
        if is_set {
            self.attributes.push((key.into(), String::new()));
        }
        self
    }

    /// Adds an attribute, unless its value is empty.
    pub(crate) fn value(mut self, key: &str, value: &str) -> Self {
        if !value.is_empty() {
            self.attributes.push((key.into(), value.into()));
        }
        self
    }

    pub(crate) fn list(self, key: &str, values: &[impl Borrow<str>]) -> Self {
        self.value(key, &values.join(",").replace(' ', "%20"))
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.attributes.iter().any(|(name, _)| name == key)
    }

    /// Returns the value of an attribute, which is empty if it is absent.
    pub(crate) fn get(&self, key: &str) -> &str {
        let found = self.attributes.iter().find(|(name, _)| name == key);
        found.map_or("", |(_, value)| value)
    }
}

/// Formats the entry's own line.
impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.keyword, self.name)?;
        for (key, value) in &self.attributes {
            let separator = if value.is_empty() { "" } else { "=" };
            write!(f, " {key}{separator}{value}")?;
        }
        Ok(())
    }
}

pub(crate) fn parse(text: &str) -> Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let Some(keyword) = words.next().filter(|word| !word.starts_with('#')) else {
            continue;
        };
        let name = words.next();
        let mut entry = Entry::new(
            keyword,
            name.with_context(|| format!("`{line}` has no name"))?,
        );
        for word in words {
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            entry.attributes.push((key.into(), value.into()));
        }
        match entries.last_mut() {
            Some(parent) if line.starts_with(char::is_whitespace) => parent.children.push(entry),
            _ => entries.push(entry),
        }
    }
    Ok(entries)
}

pub(crate) fn print(entries: &[Entry]) -> Result<String> {
    let mut text = String::new();
    for entry in entries {
        let start = text.len();
        writeln!(text, "{entry}")?;
        for child in &entry.children {
            writeln!(text, "  {child}")?;
        }
        ensure!(
            parse(&text[start..])?.first() == Some(entry),
            "cannot write `{entry}`: one of its names or values contains white space"
        );
    }
    Ok(text)
}
