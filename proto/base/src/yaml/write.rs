//! Writes YAML that means the same to readers of YAML 1.1 and 1.2.
//!
//! Go clients read YAML 1.1, in which `yes`, `on` and `1_000` are not strings. `yaml_serde`, our
//! parser, would write such strings without quotes, so `serde-saphyr` is the writer. It is not also
//! the parser, because it reads some manifests differently from Kubernetes: it rejects `[cat, -]`,
//! and adds a newline to a block scalar that ends the file without one.

use serde::Serialize;
use serde_saphyr::SerializeError;

/// Serializes `value` as one document in block style. Long lines are not folded.
pub fn to_string(value: &impl Serialize) -> Result<String, SerializeError> {
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(value, options)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn strings_that_resemble_other_types_are_quoted() {
        for text in [
            "yes",
            "on",
            "N",
            "1e3",
            "0755",
            "1_000",
            "1:30",
            "",
            "null",
            "<<",
            "2026-01-02T03:04:05Z",
        ] {
            let written = to_string(&BTreeMap::from([(text, text)])).unwrap();
            assert_eq!(written, format!("\"{text}\": \"{text}\"\n"));
        }
    }

    #[test]
    fn long_strings_are_not_folded() {
        let text = ["word"; 100].join(" ");
        assert_eq!(to_string(&[&text]).unwrap(), format!("- {text}\n"));
    }
}
