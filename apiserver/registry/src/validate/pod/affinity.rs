//! Where a pod may run: node selectors, affinities, tolerations, topology spread.

use std::collections::{BTreeMap, BTreeSet};

use crate::field::{Errors, Path};
use crate::validate::meta::label_selector;
use crate::validate::names;
use crate::validate::part::Part;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Affinities of all three kinds.
pub fn affinity(affinity: &Part<'_>, e: &mut Errors) {
    let node = affinity.get("nodeAffinity");
    if node.get(REQUIRED).is_set() {
        node_selector(&node.get(REQUIRED), e);
    }
    for term in node.get(PREFERRED).items() {
        weight(&term, e);
        // A value that no label can have is let through: a preference that nothing meets does no harm.
        node_selector_term(&term.get("preference"), true, e);
    }
    for kind in ["podAffinity", "podAntiAffinity"].map(|k| affinity.get(k)) {
        kind.get(REQUIRED).items().for_each(|term| pod_term(&term, e));
        for term in kind.get(PREFERRED).items() {
            weight(&term, e);
            pod_term(&term.get("podAffinityTerm"), e);
        }
    }
}

fn weight(term: &Part<'_>, e: &mut Errors) {
    let weight = term.get("weight");
    if !weight.int().is_some_and(|n| (1..=100).contains(&n)) {
        e.invalid(&weight.path, weight.int().unwrap_or(0), "must be in the range 1-100");
    }
}

/// A selector of nodes that must hold.
pub fn node_selector(selector: &Part<'_>, e: &mut Errors) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.list().is_empty() {
        terms.required(e, "must have at least one node selector term");
    }
    terms.items().for_each(|t| node_selector_term(&t, false, e));
}

fn node_selector_term(term: &Part<'_>, loose: bool, e: &mut Errors) {
    for r in term.get("matchExpressions").items() {
        let values = r.get("values");
        match r.get("operator").text() {
            "In" | "NotIn" if values.list().is_empty() => {
                values.required(e, "must be specified when `operator` is 'In' or 'NotIn'");
            }
            "Exists" | "DoesNotExist" if !values.list().is_empty() => {
                values.forbidden(e, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
            }
            "Gt" | "Lt" if values.list().len() != 1 => {
                values.required(e, "must be specified single value when `operator` is 'Lt' or 'Gt'");
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            other => e.invalid(&r.path.child("operator"), other, "not a valid selector operator"),
        }
        r.get("key").must(e, names::qualified_name);
        if !loose {
            values.items().for_each(|v| v.must(e, names::label_value));
        }
    }
    for r in term.get("matchFields").items() {
        let values = r.get("values");
        match r.get("operator").text() {
            "In" | "NotIn" if values.list().len() != 1 => {
                values.required(e, "must be only one value when `operator` is 'In' or 'NotIn' for node field selector");
            }
            "In" | "NotIn" => {}
            other => e.invalid(&r.path.child("operator"), other, "not a valid selector operator"),
        }
        if r.get("key").text() == "metadata.name" {
            values.items().for_each(|v| v.must(e, names::dns1123_subdomain));
        } else {
            e.invalid(&r.path.child("key"), r.get("key").text(), "not a valid field selector key");
        }
    }
}

fn pod_term(term: &Part<'_>, e: &mut Errors) {
    let selector = term.get("labelSelector");
    for s in [&selector, &term.get("namespaceSelector")] {
        label_selector(s.v, &s.path, e);
    }
    for ns in term.get("namespaces").items() {
        for why in names::dns1123_label(ns.text()) {
            e.invalid(&term.path.child("namespace"), ns.text(), why);
        }
    }
    let (same, other) = (term.get("matchLabelKeys"), term.get("mismatchLabelKeys"));
    for keys in [&same, &other].into_iter().filter(|k| !k.list().is_empty()) {
        if selector.is_set() {
            keys.items().for_each(|k| k.must(e, names::qualified_name));
        } else {
            keys.forbidden(e, "must not be specified when labelSelector is not set");
        }
    }
    selected_twice(&selector, &same, &term.path, e);
    for key in same.items().filter(|k| other.list().contains(k.v)) {
        key.invalid(e, "exists in both matchLabelKeys and mismatchLabelKeys");
    }
    let topology = term.get("topologyKey");
    if topology.text().is_empty() {
        topology.required(e, "can not be empty");
    }
    topology.must(e, names::qualified_name);
}

/// Effects of taints.
pub const EFFECTS: &[&str] = &["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Tolerations.
pub fn tolerations(list: &Part<'_>, e: &mut Errors) {
    for t in list.items() {
        let (key, op, value, effect) = (t.get("key"), t.get("operator"), t.get("value").text(), t.get("effect"));
        key.form(e, names::qualified_name);
        if key.text().is_empty() && op.text() != "Exists" {
            let why = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            e.invalid(&op.path, op.text(), why);
        }
        if t.get("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
            e.invalid(&effect.path, effect.text(), "effect must be 'NoExecute' when `tolerationSeconds` is set");
        }
        match op.text() {
            "" | "Equal" => {
                let wrong = names::label_value(value);
                if !wrong.is_empty() {
                    e.invalid(&op.path, value, wrong.join(";"));
                }
            }
            "Exists" if !value.is_empty() => e.invalid(&op.path, value, "value must be empty when `operator` is 'Exists'"),
            "Exists" => {}
            other => e.unsupported(&op.path, other, &["Equal", "Exists"]),
        }
        if !effect.text().is_empty() {
            effect.one_of(e, EFFECTS);
        }
    }
}

/// Constraints that spread pods over domains.
pub fn spread(list: &Part<'_>, e: &mut Errors) {
    let last: BTreeMap<[&str; 2], usize> =
        list.items().enumerate().map(|(i, c)| ([c.get("topologyKey").text(), c.get("whenUnsatisfiable").text()], i)).collect();
    for (i, c) in list.items().enumerate() {
        let (skew, key, action) = (c.get("maxSkew"), c.get("topologyKey"), c.get("whenUnsatisfiable"));
        if skew.int().unwrap_or(0) <= 0 {
            e.invalid(&skew.path, skew.int().unwrap_or(0), "must be greater than zero");
        }
        if key.text().is_empty() {
            key.required(e, "can not be empty");
        }
        if !["DoNotSchedule", "ScheduleAnyway"].contains(&action.text()) {
            e.unsupported(&action.path, action.text(), &["DoNotSchedule", "ScheduleAnyway"]);
        }
        if last[&[key.text(), action.text()]] > i {
            e.duplicate(&c.path.child("{topologyKey, whenUnsatisfiable}"), format!("{{{}, {}}}", key.text(), action.text()));
        }
        let domains = c.get("minDomains");
        if domains.int().is_some_and(|n| n <= 0) {
            domains.invalid(e, "must be greater than zero");
        }
        if domains.is_set() && action.text() != "DoNotSchedule" {
            domains.invalid(e, format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}", action.text()));
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            c.get(policy).one_of_if_set(e, &["Honor", "Ignore"]);
        }
        spread_keys(&c, e);
        label_selector(c.get("labelSelector").v, &c.path.child("labelSelector"), e);
    }
}

fn spread_keys(c: &Part<'_>, e: &mut Errors) {
    let (keys, selector) = (c.get("matchLabelKeys"), c.get("labelSelector"));
    if !keys.list().is_empty() && !selector.is_set() {
        keys.forbidden(e, "must not be specified when labelSelector is not set");
    }
    keys.items().for_each(|k| k.must(e, names::qualified_name));
    selected_twice(&selector, &keys, &keys.path, e);
}

/// What a pod's own labels ask for is part of the selector already when a pod is looked at: once is right, twice is one too many.
fn selected_twice(selector: &Part<'_>, keys: &Part<'_>, path: &Path, e: &mut Errors) {
    let mut seen: BTreeSet<&str> = selector.get("matchLabels").map().into_iter().flatten().map(|(k, _)| k.as_str()).collect();
    for requirement in selector.get("matchExpressions").items() {
        let key = requirement.get("key").text();
        let asked = keys.items().position(|k| k.text() == key);
        if let Some(i) = asked.filter(|_| !seen.insert(key)) {
            e.invalid(&path.index(i), key, "exists in both matchLabelKeys and labelSelector");
        }
        seen.insert(key);
    }
}
