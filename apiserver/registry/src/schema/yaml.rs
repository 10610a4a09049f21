//! Reads YAML request bodies in time and memory proportional to their size.
//!
//! The YAML library tokenizes a whole document before it applies any limit, and its work per token
//! grows with the nesting depth. A linear scan therefore checks the document first, and a
//! [`Budget`] bounds what aliases expand to.

use kontiki_base::yaml::{ScanError, resolve_yaml_1_1, scan};
use kontiki_tree::Value;

use super::budget::Budget;
use super::json::{self, Parsed};

/// An error from parsing a YAML body.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The document exceeds a limit, and was not parsed.
    #[error(transparent)]
    Rejected(#[from] ScanError),
    /// The document is malformed, or exceeds the decoding budget.
    #[error(transparent)]
    Parse(#[from] yaml_serde::Error),
}

/// Parses one YAML document as Kubernetes does, with the scalars and merge keys of YAML 1.1.
pub fn parse(body: &[u8]) -> Result<Parsed, Error> {
    // Most clients send JSON as the body of an apply, and the JSON parser is several times faster.
    if body.starts_with(b"{")
        && let Ok(parsed) = json::parse(body)
    {
        return Ok(parsed);
    }
    let summary = scan(body)?;
    let budget = if summary.aliases > 0 {
        Budget::with_aliases(summary.longest_number)
    } else {
        Budget::default()
    };
    // The parser reports text that is not UTF-8.
    let resolved = std::str::from_utf8(body).ok().map(resolve_yaml_1_1);
    let body = resolved.as_deref().map_or(body, str::as_bytes);
    let deserializer = yaml_serde::Deserializer::from_slice(body);
    let mut parsed = json::deserialize_with_budget(deserializer, &budget)?;
    if summary.has_merge_keys {
        apply_merge_keys(&mut parsed.value);
    }
    Ok(parsed)
}

/// Replaces each key `<<` with the entries of its mappings. Explicit keys take precedence, and then
/// those of earlier mappings.
fn apply_merge_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(apply_merge_keys),
        Value::Object(entries) => {
            entries.values_mut().for_each(apply_merge_keys);
            let sources = match entries.remove("<<") {
                Some(Value::Array(list)) if list.iter().all(Value::is_object) => list.into_vec(),
                Some(mapping @ Value::Object(_)) => vec![mapping],
                other => return entries.extend(other.map(|value| ("<<", value))),
            };
            for source in sources {
                let Value::Object(source) = source else {
                    continue;
                };
                for (key, value) in source {
                    entries.entry(key).or_insert(value);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::limits;

    use super::*;

    fn check(body: &[u8]) -> Result<(), ScanError> {
        scan(body).map(drop)
    }

    fn parse_error(body: &str) -> String {
        parse(body.as_bytes()).map(drop).unwrap_err().to_string()
    }

    #[test]
    fn yaml_nesting_is_rejected_before_parsing() {
        for level in [
            "[",
            "{a: ",
            "- ",
            "? ",
            "[\"]\", ",
            "[']', ",
            "[ # ]\n",
            "[a', ",
            "[!<]> a, ",
            "[\"\\\"]\", ",
        ] {
            let body = format!("a:\n {}", level.repeat(20_000));
            assert!(
                matches!(
                    parse(body.as_bytes()),
                    Err(Error::Rejected(ScanError::TooDeep))
                ),
                "{level:?}"
            );
        }
    }

    #[test]
    fn yaml_nesting_is_found_after_text_that_looks_like_an_open_quote() {
        let deep = "[".repeat(1_000);
        for before in [
            "a: it's\n",
            "a: |\n  \"\n",
            "a: x\n  \"\n",
            "# \"\n",
            "- a: |\n    '\n  ",
            "a: >1\n \"\n",
            "# c\u{85}",
            "a: !t' x\n",
        ] {
            assert_eq!(
                check(format!("{before}b: {deep}").as_bytes()),
                Err(ScanError::TooDeep),
                "{before:?}"
            );
        }
    }

    #[test]
    fn yaml_brackets_in_scalars_and_comments_are_not_nesting() {
        let open = "[{".repeat(1_000);
        for template in [
            "a: '@'",
            "a: \"@\"",
            "a: x@",
            "a: x\n  @",
            "a: |\n  @\n\n  @\n",
            "- a: >-\n    @\n  b: 1",
            "a: 1 # @",
            "a:\n- |\n @",
        ] {
            let body = template.replace('@', &open);
            assert!(parse(body.as_bytes()).is_ok(), "{template:?}");
        }
    }

    #[test]
    fn yaml_tokens_are_counted_before_parsing() {
        assert_eq!(
            check(format!("[{}]", "?,".repeat(limits::MAX_BODY_VALUES / 2)).as_bytes()),
            Err(ScanError::TooManyTokens)
        );
    }

    #[test]
    fn yaml_tag_directives_are_rejected() {
        assert_eq!(
            check(b"%TAG !e! tag:example.com,2000:\n---\na: !e!x 1\n"),
            Err(ScanError::TagDirective)
        );
        assert_eq!(
            parse(b"%YAML 1.1\n---\na: !!str 1\n").unwrap().value["a"],
            "1"
        );
    }

    #[test]
    fn yaml_aliases_count_as_what_they_expand_to() {
        let aliased = |anchor: &str, count: usize| {
            format!("a: &a {anchor}\nl: [{}]\n", vec!["*a"; count].join(", "))
        };
        let quarter = "x".repeat(limits::MAX_YAML_BYTES / 4);
        assert_eq!(
            parse(aliased(&quarter, 2).as_bytes()).unwrap().value["l"][1],
            quarter.as_str()
        );
        assert!(parse_error(&aliased(&quarter, 4)).contains("excessive aliasing"));
        let objects = format!("[{}]", "{}, ".repeat(1_000));
        assert!(parse_error(&aliased(&objects, 101)).contains("more than 100000 objects"));
    }

    #[test]
    fn yaml_number_literals_reduce_the_budget_of_aliases() {
        let zeros = "0".repeat(100_000);
        for literal in [
            format!("0.{zeros}"),
            format!("!!float \"0.{zeros}\""),
            format!("!!float &b |-\n  0.{zeros}"),
        ] {
            let summary = scan(format!("a: {literal}\n").as_bytes()).unwrap();
            let budget = Budget::with_aliases(summary.longest_number);
            assert!(
                (0..1_000).any(|_| budget.charge_number().is_err()),
                "{}",
                &literal[..12]
            );
        }
    }

    /// The expected values are those of `sigs.k8s.io/yaml`. YAML 1.2 rejects or misreads each body.
    #[test]
    fn yaml_has_the_syntax_of_version_1_1() {
        let value = |body: &str| parse(body.as_bytes()).unwrap().value;
        assert_eq!(value("a: [cat, -]")["a"][1], "-");
        assert_eq!(value("a: 'x'#comment")["a"], "x");
        assert_eq!(value("a: |\n  x\u{2028}  y\n")["a"], "x\u{2028}y\n");
    }

    #[test]
    fn yaml_has_the_scalars_and_merge_keys_of_version_1_1() {
        let body = "a: &a {mode: 0400, b: no}\nc: {<<: [*a, {b: 1, d: 2}], mode: '0400'}";
        assert_eq!(
            parse(body.as_bytes()).unwrap().value,
            kontiki_tree::json!({
                "a": {"mode": 256, "b": false},
                "c": {"mode": "0400", "b": false, "d": 2},
            })
        );
    }
}
