//! Decides which CRD names are accepted, like upstream's naming controller. Within a group, a name
//! belongs to the CRD that had it first.

use std::collections::BTreeMap;

use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::strategy::crd::is_established;
use kontiki_tree::{Value, json};

/// The accepted names of a CRD, and any conflict.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NamingDecision {
    /// The names under which the CRD's resources are or would be served.
    pub(crate) accepted: Value,
    /// The reason and the message for the `NamesAccepted` condition, if another CRD has one of the
    /// names.
    pub(crate) conflict: Option<(&'static str, String)>,
}

impl NamingDecision {
    /// Returns whether the CRD's resources are served.
    pub(crate) fn is_served(&self, crd: &Value) -> bool {
        self.conflict.is_none() || is_established(crd)
    }
}

/// The names in use in one group, each with the name of the CRD that owns it.
#[derive(Default)]
struct UsedNames<'d> {
    resources: BTreeMap<String, &'d str>,
    kinds: BTreeMap<String, &'d str>,
}

/// Returns the decision for each CRD, in the order of the input.
pub(crate) fn decide_names(crds: &[Value]) -> Vec<NamingDecision> {
    // Established CRDs keep their names. Among the others, the oldest goes first.
    let mut order: Vec<usize> = (0..crds.len()).collect();
    order.sort_by_key(|i| {
        let meta = |field: &str| str_at(&crds[*i], &["metadata", field]);
        (
            !is_established(&crds[*i]),
            meta("creationTimestamp"),
            meta("name"),
        )
    });
    let mut groups: BTreeMap<&str, UsedNames<'_>> = BTreeMap::new();
    // Reserve the names that are already accepted first, so that a change to one CRD cannot take a
    // name from another.
    for crd in crds {
        reserve_names(
            groups.entry(str_at(crd, &["spec", "group"])).or_default(),
            crd,
            &crd["status"]["acceptedNames"],
        );
    }
    let mut decisions = vec![None; crds.len()];
    for i in order {
        let crd = &crds[i];
        let used = groups.entry(str_at(crd, &["spec", "group"])).or_default();
        let naming = decide_crd_names(crd, used);
        reserve_names(used, crd, &naming.accepted);
        decisions[i] = Some(naming);
    }
    decisions.into_iter().flatten().collect()
}

fn reserve_names<'d>(used: &mut UsedNames<'d>, crd: &'d Value, names: &Value) {
    let owner = str_at(crd, &["metadata", "name"]);
    let short = list_at(names, &["shortNames"])
        .iter()
        .filter_map(Value::as_str);
    for name in [str_at(names, &["plural"]), str_at(names, &["singular"])]
        .into_iter()
        .chain(short)
        .filter(|name| !name.is_empty())
    {
        used.resources.entry(name.to_owned()).or_insert(owner);
    }
    for name in [str_at(names, &["kind"]), str_at(names, &["listKind"])]
        .into_iter()
        .filter(|name| !name.is_empty())
    {
        used.kinds.entry(name.to_owned()).or_insert(owner);
    }
}

fn decide_crd_names(crd: &Value, used: &UsedNames<'_>) -> NamingDecision {
    let owner = str_at(crd, &["metadata", "name"]);
    let requested = &crd["spec"]["names"];
    let mut accepted = crd["status"]["acceptedNames"].clone();
    if !accepted.is_object() {
        accepted = json!({});
    }
    let is_used_by_other = |names: &BTreeMap<String, &str>, name: &str| {
        names.get(name).is_some_and(|user| *user != owner)
    };
    let mut conflict = None;
    for (field, reason, names) in [
        ("plural", "PluralConflict", &used.resources),
        ("singular", "SingularConflict", &used.resources),
        ("shortNames", "ShortNamesConflict", &used.resources),
        ("kind", "KindConflict", &used.kinds),
        ("listKind", "ListKindConflict", &used.kinds),
    ] {
        let candidates: Vec<&str> = match &requested[field] {
            Value::Array(list) => list.iter().filter_map(Value::as_str).collect(),
            single => single.as_str().into_iter().collect(),
        };
        match candidates.iter().find(|name| is_used_by_other(names, name)) {
            Some(name) => conflict = Some((reason, format!("{name:?} is already in use"))),
            None if requested[field].is_null() => {
                drop(accepted.as_object_mut().map(|a| a.remove(field)))
            }
            None => accepted[field] = requested[field].clone(),
        }
    }
    if requested["categories"].is_null() {
        accepted.as_object_mut().map(|a| a.remove("categories"));
    } else {
        accepted["categories"] = requested["categories"].clone();
    }
    NamingDecision { accepted, conflict }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_crd(plural: &str, kind: &str, short: &[&str], created: &str) -> Value {
        let names = json!({
            "plural": plural,
            "singular": kind.to_lowercase(),
            "kind": kind,
            "listKind": format!("{kind}List"),
            "shortNames": short,
        });
        json!({
            "metadata": { "name": format!("{plural}.ex.com"), "creationTimestamp": created },
            "spec": { "group": "ex.com", "names": names },
        })
    }

    fn conflict_reasons(crds: &[Value]) -> Vec<&'static str> {
        decide_names(crds)
            .iter()
            .map(|naming| naming.conflict.as_ref().map_or("", |(reason, _)| reason))
            .collect()
    }

    #[test]
    fn name_belongs_to_the_older_crd() {
        let widgets = test_crd("widgets", "Widget", &["w"], "2026-01-01");
        let conflicts_with = |other: Value| conflict_reasons(&[other, widgets.clone()]);
        assert_eq!(
            conflicts_with(test_crd("awidgets", "Widget", &[], "2026-01-02")),
            ["ListKindConflict", ""]
        );
        assert_eq!(
            conflicts_with(test_crd("apples", "Apple", &["w"], "2026-01-02")),
            ["ShortNamesConflict", ""]
        );
        assert_eq!(
            conflicts_with(test_crd("apples", "Apple", &["a"], "2026-01-02")),
            ["", ""]
        );
        assert_eq!(
            conflicts_with(test_crd("widget", "Apple", &[], "2026-01-02")),
            ["PluralConflict", ""],
            "the plural of one CRD is the singular of the other"
        );
        let mut other_group = test_crd("widgets", "Widget", &["w"], "2026-01-02");
        other_group["spec"]["group"] = json!("other.com");
        assert_eq!(conflicts_with(other_group), ["", ""]);
    }

    #[test]
    fn established_crd_stays_served_after_a_conflict() {
        let mut served = test_crd("widgets", "Widget", &["w"], "2026-01-02");
        let naming = decide_names(std::slice::from_ref(&served)).remove(0);
        assert_eq!(
            naming,
            NamingDecision {
                accepted: served["spec"]["names"].clone(),
                conflict: None
            }
        );
        served["status"] = json!({
            "acceptedNames": naming.accepted,
            "conditions": [{ "type": "Established", "status": "True" }],
        });
        let older = test_crd("awidgets", "Widget", &[], "2026-01-01");
        let decisions = decide_names(&[older.clone(), served.clone()]);
        assert!(decisions[0].conflict.is_some() && !decisions[0].is_served(&older));
        assert!(decisions[1].conflict.is_none() && decisions[1].is_served(&served));
        // A CRD that requests a name that is taken stays served under its accepted names.
        served["spec"]["names"]["shortNames"] = json!(["w", "x"]);
        let mut other = test_crd("xs", "X", &["x"], "2026-01-03");
        other["status"]["acceptedNames"] = other["spec"]["names"].clone();
        let decisions = decide_names(&[other, served.clone()]);
        assert_eq!(
            decisions[1].conflict.as_ref().unwrap().0,
            "ShortNamesConflict"
        );
        assert!(
            decisions[1].is_served(&served) && decisions[1].accepted["shortNames"] == json!(["w"])
        );
    }
}
