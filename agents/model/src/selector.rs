//! Matches label selectors and node selectors, like Kubernetes' `labels.Selector` and
//! `component-helpers/nodeaffinity`.

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kontiki_machinery::selector::Op;

use crate::meta::Labels;

/// Returns whether the selector has no requirements and therefore matches everything.
pub fn is_everything(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(Labels::is_empty)
        && selector
            .match_expressions
            .as_ref()
            .is_none_or(Vec::is_empty)
}

/// Returns whether `labels` satisfy all requirements of `selector`. A selector with an unknown
/// operator matches nothing.
pub fn matches(selector: &LabelSelector, labels: Option<&Labels>) -> bool {
    matches_with(selector, |key| labels?.get(key).map(String::as_str))
}

/// Like [`matches()`], but reads label values through `value_of`.
pub fn matches_with<'a>(
    selector: &LabelSelector,
    value_of: impl Fn(&str) -> Option<&'a str>,
) -> bool {
    let required = selector.match_labels.iter().flatten();
    required.into_iter().all(|(k, v)| value_of(k) == Some(v))
        && selector
            .match_expressions
            .iter()
            .flatten()
            .all(|r| matches_requirement(r, value_of(&r.key)))
}

fn matches_requirement(r: &LabelSelectorRequirement, value: Option<&str>) -> bool {
    let values = r.values.as_deref().unwrap_or_default();
    Op::from_label_operator(&r.operator).is_some_and(|op| op.matches(value, values))
}

/// Returns whether `labels` contain every entry of `required`. Services and ReplicationControllers
/// use this form of selector.
pub fn contains_all(labels: Option<&Labels>, required: &Labels) -> bool {
    required
        .iter()
        .all(|(k, v)| labels.and_then(|l| l.get(k)) == Some(v))
}

/// Returns whether the node matches any term of the selector. A selector without terms matches
/// nothing.
pub fn matches_node_selector(selector: &NodeSelector, node: &Node) -> bool {
    selector
        .node_selector_terms
        .iter()
        .any(|term| matches_node_term(term, node))
}

/// Returns whether the node satisfies all requirements of the term. An empty term matches nothing.
pub fn matches_node_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let labels = node.metadata.labels.as_ref();
    expressions.iter().all(|r| {
        matches_node_requirement(r, labels.and_then(|l| l.get(&r.key)).map(String::as_str))
    }) && fields.iter().all(|r| {
        r.key == "metadata.name" && matches_node_requirement(r, node.metadata.name.as_deref())
    })
}

fn matches_node_requirement(r: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = r.values.as_deref().unwrap_or_default();
    Op::from_node_operator(&r.operator).is_some_and(|op| op.matches(value, values))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn label_selector_evaluates_each_operator() {
        let pod_labels = labels(&[("app", "web"), ("tier", "front")]);
        let table = [
            (json!({}), true),
            (json!({ "matchLabels": { "app": "web" } }), true),
            (json!({ "matchLabels": { "app": "db" } }), false),
            (
                json!({
                    "matchExpressions": [{
                        "key": "app",
                        "operator": "In",
                        "values": ["a", "web"],
                    }],
                }),
                true,
            ),
            (
                json!({
                    "matchExpressions": [{ "key": "zone", "operator": "In", "values": ["a"] }],
                }),
                false,
            ),
            (
                json!({
                    "matchExpressions": [{ "key": "zone", "operator": "NotIn", "values": ["a"] }],
                }),
                true,
            ),
            (
                json!({
                    "matchExpressions": [{
                        "key": "tier",
                        "operator": "NotIn",
                        "values": ["front"],
                    }],
                }),
                false,
            ),
            (
                json!({ "matchExpressions": [{ "key": "tier", "operator": "Exists" }] }),
                true,
            ),
            (
                json!({ "matchExpressions": [{ "key": "tier", "operator": "DoesNotExist" }] }),
                false,
            ),
            (
                json!({ "matchExpressions": [{ "key": "tier", "operator": "Near" }] }),
                false,
            ),
        ];
        for (selector, expected) in table {
            assert_eq!(
                matches(
                    &serde_json::from_value(selector.clone()).unwrap(),
                    Some(&pod_labels)
                ),
                expected,
                "{selector}"
            );
        }
        assert!(matches(&LabelSelector::default(), None));
    }

    #[test]
    fn node_terms_are_ored_and_expressions_anded() {
        let node: Node = serde_json::from_value(
            json!({ "metadata": { "name": "n1", "labels": { "gen": "5", "zone": "a" } } }),
        )
        .unwrap();
        let table = [
            (json!([]), false),
            (json!([{}]), false),
            (
                json!([{
                    "matchExpressions": [{ "key": "gen", "operator": "Gt", "values": ["4"] }],
                }]),
                true,
            ),
            (
                json!([{
                    "matchExpressions": [{ "key": "gen", "operator": "Lt", "values": ["5"] }],
                }]),
                false,
            ),
            (
                json!([{
                    "matchExpressions": [{ "key": "zone", "operator": "Gt", "values": ["4"] }],
                }]),
                false,
            ),
            (
                json!([{
                    "matchFields": [{ "key": "metadata.name", "operator": "In", "values": ["n1"] }],
                }]),
                true,
            ),
            (
                json!([{
                    "matchExpressions": [
                        { "key": "zone", "operator": "Exists" },
                        { "key": "gen", "operator": "In", "values": ["6"] },
                    ],
                }]),
                false,
            ),
            (
                json!([
                    {
                        "matchFields": [{
                            "key": "metadata.name",
                            "operator": "In",
                            "values": ["n2"],
                        }],
                    },
                    { "matchExpressions": [{ "key": "zone", "operator": "In", "values": ["a"] }] },
                ]),
                true,
            ),
        ];
        for (terms, expected) in table {
            let selector = serde_json::from_value(json!({ "nodeSelectorTerms": terms })).unwrap();
            assert_eq!(matches_node_selector(&selector, &node), expected, "{terms}");
        }
    }
}
