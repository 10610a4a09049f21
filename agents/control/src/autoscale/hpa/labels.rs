//! Label selectors in string form, as used in a Scale's `status.selector` and in metrics API
//! queries.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kontiki_machinery::selector::{self, LabelSyntaxError, Op, Requirement, Validator};

/// Parses a selector such as `a=b,c in (d,e),!f`. Returns `None` if the text is empty or invalid.
pub fn parse(text: &str) -> Option<LabelSelector> {
    // An invalid value merely matches no label.
    let validator = Validator {
        key: check_key,
        requirement: |_| Ok(()),
    };
    let requirements = selector::parse(text, validator)
        .ok()
        .filter(|all| !all.is_empty())?;
    // Equalities become `matchLabels`, because only those can use the pods' label index.
    let mut labels = BTreeMap::new();
    let mut expressions = Vec::new();
    for requirement in requirements {
        let expression = to_expression(requirement)?;
        match expression.values.as_deref() {
            Some([value])
                if expression.operator == "In" && !labels.contains_key(&expression.key) =>
            {
                labels.insert(expression.key, value.clone());
            }
            _ => expressions.push(expression),
        }
    }
    Some(LabelSelector {
        match_expressions: Some(expressions),
        match_labels: Some(labels),
    })
}

/// Rejects text that is clearly no selector, such as a printed Go map.
fn check_key(key: &str) -> Result<(), LabelSyntaxError> {
    if key
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
    {
        Ok(())
    } else {
        Err(LabelSyntaxError(format!("invalid label key {key:?}")))
    }
}

/// Returns `None` for `<` and `>`, which a `LabelSelector` cannot express.
fn to_expression(Requirement { key, op, values }: Requirement) -> Option<LabelSelectorRequirement> {
    let operator = match op {
        Op::In | Op::Equals | Op::DoubleEquals => "In",
        Op::NotIn | Op::NotEquals => "NotIn",
        Op::Exists => "Exists",
        Op::DoesNotExist => "DoesNotExist",
        Op::GreaterThan | Op::LessThan => return None,
    };
    Some(LabelSelectorRequirement {
        key,
        operator: operator.into(),
        values: (!values.is_empty()).then(|| values.into_iter().collect()),
    })
}

/// Formats a selector.
pub fn to_string(selector: &LabelSelector) -> String {
    let labels = selector
        .match_labels
        .iter()
        .flatten()
        .map(|(key, value)| Op::Equals.format(key, [value]));
    let expressions = selector.match_expressions.iter().flatten().map(|r| {
        match Op::from_label_operator(&r.operator) {
            Some(op) => op.format(&r.key, r.values.iter().flatten()),
            // The receiver rejects this text. Omitting the requirement would select too much.
            None => format!("{} {} ()", r.key, r.operator),
        }
    });
    labels.chain(expressions).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_round_trips_through_string_form() {
        let parsed = parse("a=b, c notin (d, e),!f,g.io/h,i!=j,k==l,k=m").unwrap();
        assert_eq!(
            to_string(&parsed),
            "a=b,k=l,c notin (d,e),!f,g.io/h,i notin (j),k in (m)"
        );
        for invalid in ["", "a=b,", "a in (b", "a of (b)", "map[a:b]"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
