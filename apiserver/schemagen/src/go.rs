//! Reads type declarations from Go sources. It relies on the layout that `gofmt` gives them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

/// Stands for a value that only running Go code would reveal. The overlay must replace it.
pub(crate) const UNKNOWN: &str = "?";

static IMPORT: LazyLock<Regex> =
    LazyLock::new(|| regex(r#"^(?:\t|import )(?:(\w+) )?"(k8s\.io/.*/(\w+))"$"#));
/// Matches `Name Type = value` and `Name = Type(value)`.
static CONSTANT: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^(?:\t|const )\w+ +(?:(\w+) += |= (\w+)\()(.*)"));
static MARSHALER: LazyLock<Regex> =
    LazyLock::new(|| regex(r"^func \(\w+ \*?(\w+)\) MarshalJSON\("));

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the patterns are constants")
}

/// The `// +key=value` comments directly above a declaration.
#[derive(Default)]
pub(crate) struct Markers(Vec<(String, String)>);

impl Markers {
    pub(crate) fn values(&self, key: &str) -> Vec<&str> {
        let matching = self.0.iter().filter(|(name, _)| name == key);
        matching.map(|(_, value)| value.as_str()).collect()
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        !self.values(key).is_empty()
    }
}

#[derive(Default)]
pub(crate) struct Type {
    pub(crate) markers: Markers,
    /// The first word after the name, such as `struct` or `[]string`.
    pub(crate) underlying: String,
    /// The fields that have tags.
    pub(crate) fields: Vec<Field>,
    /// The values of the string constants of this type.
    pub(crate) constants: BTreeSet<String>,
    pub(crate) has_json_marshaler: bool,
}

pub(crate) struct Field {
    pub(crate) markers: Markers,
    pub(crate) name: String,
    pub(crate) is_pointer: bool,
    /// The import path of [`Self::element`], if that is in another Kubernetes package.
    pub(crate) import: Option<String>,
    /// The name of the type without pointers, slices and maps.
    pub(crate) element: String,
    tags: String,
}

impl Field {
    /// Returns the comma-separated parts of a struct tag, or none if the tag is absent.
    pub(crate) fn tag(&self, key: &str) -> Vec<&str> {
        let rest = self.tags.split_once(&format!("{key}:\""));
        let value = rest.and_then(|(_, rest)| rest.split('"').next());
        value.map_or_else(Vec::new, |value| value.split(',').collect())
    }
}

/// Adds what one file declares to the types of its package.
pub(crate) fn scan(source: &str, types: &mut BTreeMap<String, Type>) {
    let mut imports = BTreeMap::new();
    let mut comments = Markers::default();
    let mut open_struct: Option<&str> = None;
    for line in source.lines() {
        if let Some(comment) = line.trim().strip_prefix("//") {
            if let Some(marker) = comment.trim().strip_prefix('+') {
                let (key, value) = marker.split_once('=').unwrap_or((marker, ""));
                comments.0.push((key.into(), value.into()));
            }
            continue;
        }
        let markers = std::mem::take(&mut comments);
        if line == "}" {
            open_struct = None;
        } else if let Some(name) = open_struct {
            let fields = &mut types.entry(name.into()).or_default().fields;
            fields.extend(parse_field(line, markers, &imports));
        } else if let ["type", name, underlying, ..] = Vec::from_iter(line.splitn(4, ' '))[..] {
            let declared = types.entry(name.into()).or_default();
            declared.markers = markers;
            declared.underlying = underlying.into();
            open_struct = line.ends_with("struct {").then_some(name);
        } else if let Some(found) = CONSTANT.captures(line) {
            let (_, [name, expression]) = found.extract();
            let literal = expression
                .strip_prefix('"')
                .and_then(|rest| rest.split('"').next());
            let value = literal.unwrap_or(UNKNOWN);
            types
                .entry(name.into())
                .or_default()
                .constants
                .insert(value.into());
        } else if let Some(found) = MARSHALER.captures(line) {
            types.entry(found[1].into()).or_default().has_json_marshaler = true;
        } else if let Some(found) = IMPORT.captures(line) {
            let alias = found.get(1).map_or(&found[3], |alias| alias.as_str());
            imports.insert(alias.to_owned(), found[2].to_owned());
        }
    }
}

fn parse_field(line: &str, markers: Markers, imports: &BTreeMap<String, String>) -> Option<Field> {
    let (declaration, tags) = line.split_once('`')?;
    // An embedded field has one word, which is both its name and its type.
    let words = Vec::from_iter(declaration.split_whitespace());
    let go_type = words.last()?;
    let element = go_type.rsplit(['*', ']']).next()?;
    let (alias, element) = element.split_once('.').unwrap_or(("", element));
    Some(Field {
        markers,
        name: words[0].into(),
        is_pointer: go_type.starts_with('*'),
        import: imports.get(alias).cloned(),
        element: element.into(),
        tags: tags.into(),
    })
}
