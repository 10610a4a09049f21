//! Parsing of the `fieldPath` of a CEL validation rule, such as `.spec.labels['a.b']`.

use kontiki_tree::Value;

use crate::field::Path;

/// Returns the path at which an error is reported, relative to the rule's schema node. Returns
/// `None` if `text` is malformed or does not lead to a declared field.
pub(super) fn resolve(mut text: &str, mut node: &Value) -> Option<Path> {
    let mut path = Path::root();
    while !text.is_empty() {
        let name = next_name(&mut text)?;
        if node["properties"].is_object() {
            node = node["properties"].get(&name)?;
            path = path.child(&name);
        } else {
            node = node.get("additionalProperties")?;
            path = path.key(&name);
        }
    }
    Some(path)
}

/// Removes `.name` or `['name']` from the start of a path, and returns the name.
fn next_name(text: &mut &str) -> Option<String> {
    if let Some(rest) = text.strip_prefix('.') {
        let (name, rest) = rest.split_at(rest.find(['.', '[', ']']).unwrap_or(rest.len()));
        *text = rest;
        return (!name.is_empty()).then(|| name.to_owned());
    }
    let mut chars = text.strip_prefix("['")?.chars();
    let mut name = String::new();
    loop {
        name.push(match chars.next()? {
            '\'' => break,
            '\\' => match chars.next()? {
                'a' => '\x07',
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\x0b',
                escaped @ ('\'' | '\\') => escaped,
                _ => return None,
            },
            plain => plain,
        });
    }
    *text = chars.as_str().strip_prefix(']')?;
    Some(name)
}
