//! Rules of LimitRanges and ResourceQuotas.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{OBJECT_BACK, PLAIN, Rules};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::validate::names;
use crate::validate::part::Part;
use crate::validate::pod::resources;
use crate::validate::status;

/// LimitRanges.
pub const LIMIT_RANGE: Rules = Rules { defaults: defaults::cluster::limit_range, validate: limit_range, create_on_update: true, ..PLAIN };

/// ResourceQuotas.
pub const RESOURCE_QUOTA: Rules = Rules {
    defaults: defaults::cluster::resource_quota,
    validate: quota,
    validate_status: status::cluster::resource_quota,
    validate_update: |new, old, e| {
        let scopes = |v: &Value| Part::of(v, "spec").get("scopes").items().map(|s| s.text().to_string()).collect::<BTreeSet<_>>();
        if scopes(new) != scopes(old) {
            e.invalid(&Path::new("spec.scopes"), new["spec"]["scopes"].clone(), "field is immutable");
        }
    },
    ..OBJECT_BACK
};

fn limit_range(l: &Value, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for limit in Part::of(l, "spec").get("limits").items() {
        let kind = limit.get("type");
        let wrong = names::qualified_name(kind.text());
        let known = kind.text().contains('/') || ["Pod", "Container", "PersistentVolumeClaim"].contains(&kind.text());
        if wrong.is_empty() && !known {
            kind.invalid(e, "must be a standard limit type or fully qualified");
        }
        wrong.into_iter().for_each(|why| e.invalid(&kind.path, kind.text(), why));
        if !seen.insert(kind.text()) {
            kind.duplicate(e);
        }
        one_limit(&limit, kind.text(), e);
    }
}

const LISTS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];

fn one_limit(limit: &Part<'_>, kind: &str, e: &mut Errors) {
    let mut resources_named = BTreeSet::new();
    for list in LISTS {
        let part = limit.get(list);
        if kind == "Pod" && list.starts_with("default") {
            if part.map().is_some_and(|m| !m.is_empty()) {
                part.forbidden(e, "may not be specified when `type` is 'Pod'");
            }
            continue;
        }
        for (name, amount) in part.entries() {
            if ["Pod", "Container"].contains(&kind) {
                resources::container_name(name, &amount.path, e);
            } else {
                resources::name(name, &amount.path, e);
            }
            resources_named.insert(name);
        }
    }
    if kind == "PersistentVolumeClaim" && ["min", "max"].iter().all(|l| !limit.get(l).get("storage").is_set()) {
        let why = "either minimum or maximum storage value is required, but neither was provided";
        e.required(&limit.path.child("limits"), why);
    }
    resources_named.into_iter().for_each(|name| amounts_agree(limit, kind, name, e));
}

/// `min` ≤ default request ≤ default limit ≤ `max`.
fn amounts_agree(limit: &Part<'_>, kind: &str, name: &str, e: &mut Errors) {
    let get = |list: &str| {
        let hidden = kind == "Pod" && list.starts_with("default");
        limit.get(list).get(name).quantity().filter(|_| !hidden)
    };
    let [max, min, default, request, ratio] = LISTS.map(get);
    let mut check = |field: &str, shown: &Quantity, low: (&str, &Option<Quantity>), high: (&str, &Option<Quantity>)| {
        if let (Some(l), Some(h)) = (low.1, high.1)
            && l > h
        {
            let why = format!("{} value {l} is greater than {} value {h}", low.0, high.0);
            e.invalid(&limit.path.child(field).key(name), shown.to_string(), why);
        }
    };
    let zero = Quantity::from_value(0);
    let or = |q: &Option<Quantity>| q.clone().unwrap_or_else(|| zero.clone());
    check("min", &or(&min), ("min", &min), ("max", &max));
    check("defaultRequest", &or(&request), ("min", &min), ("default request", &request));
    check("defaultRequest", &or(&request), ("default request", &request), ("max", &max));
    check("defaultRequest", &or(&request), ("default request", &request), ("default limit", &default));
    check("default", &or(&min), ("min", &min), ("default", &default));
    check("default", &or(&max), ("default", &default), ("max", &max));
    if let Some(ratio) = &ratio {
        let path = limit.path.child("maxLimitRequestRatio").key(name);
        if *ratio < Quantity::from_value(1) {
            e.invalid(&path, ratio.to_string(), format!("ratio {ratio} is less than 1"));
        }
        if let (Some(min), Some(max)) = (&min, &max)
            && ratio.as_f64() > max.as_f64() / min.as_f64()
        {
            e.invalid(&path, ratio.to_string(), format!("ratio {ratio} is greater than max/min = {:.6}", max.as_f64() / min.as_f64()));
        }
    }
    if let (Some(default), Some(request)) = (&default, &request)
        && !resources::can_overcommit(name)
        && default != request
    {
        let why = format!("default value {default} must equal to defaultRequest value {request} in {name}");
        e.invalid(&limit.path.child("defaultRequest").key(name), request.to_string(), why);
    }
}

/// Scopes of quotas, and what they can limit; nothing is anything.
const SCOPES: &[(&str, &[&str])] = &[
    ("Terminating", PODS),
    ("NotTerminating", PODS),
    ("BestEffort", &["pods"]),
    ("NotBestEffort", PODS),
    ("PriorityClass", PODS),
    ("CrossNamespacePodAffinity", PODS),
    ("VolumeAttributesClass", &["persistentvolumeclaims", "requests.storage"]),
];
const PODS: &[&str] = &["pods", "cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];
const OPPOSITES: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["NotTerminating", "Terminating"]];

fn quota(q: &Value, e: &mut Errors) {
    for hard in [Part::of(q, "spec").get("hard"), Part::of(q, "status").get("hard"), Part::of(q, "status").get("used")] {
        for (name, amount) in hard.entries() {
            resources::quota_name(name, &amount.path, e);
            resources::amount(name, &amount, e);
        }
    }
    let spec = Part::of(q, "spec");
    let scopes = spec.get("scopes");
    let named: Vec<&str> = scopes.items().map(|s| s.text()).collect();
    for scope in &named {
        scope_fits(scope, &scopes, &scopes, &spec, e);
    }
    conflicts(&named, &scopes, &scopes, e);
    let selector = spec.get("scopeSelector");
    let list = selector.get("matchExpressions");
    let mut selected = Vec::new();
    for r in list.items() {
        let scope = r.get("scopeName").text();
        // Upstream names the list, not its elements.
        scope_fits(
            scope,
            &Part::new(r.get("scopeName").v, list.path.child("scopeName")),
            &Part::new(selector.v, list.path.clone()),
            &spec,
            e,
        );
        scope_requirement(&r, &list, e);
        selected.push(scope);
    }
    conflicts(&selected, &list, &scopes, e);
}

fn scope_fits(scope: &str, unknown: &Part<'_>, unfit: &Part<'_>, spec: &Part<'_>, e: &mut Errors) {
    let Some((_, limits)) = SCOPES.iter().find(|(s, _)| *s == scope) else {
        return unknown.invalid(e, "unsupported scope");
    };
    for name in resources::QUOTA.iter().filter(|name| spec.v["hard"].get(**name).is_some()) {
        if !limits.contains(name) {
            unfit.invalid(e, "unsupported scope applied to resource");
        }
    }
}

fn conflicts(named: &[&str], at: &Part<'_>, shown: &Part<'_>, e: &mut Errors) {
    let both = |pair: &&[&str; 2]| pair.iter().all(|s| named.contains(s));
    OPPOSITES.iter().filter(both).for_each(|_| e.invalid(&at.path, shown.v.clone(), "conflicting scopes"));
}

fn scope_requirement(r: &Part<'_>, list: &Part<'_>, e: &mut Errors) {
    let operator = Part::new(r.get("operator").v, list.path.child("operator"));
    let values = Part::new(r.get("values").v, list.path.child("values"));
    if !["PriorityClass", "VolumeAttributesClass"].contains(&r.get("scopeName").text()) && operator.text() != "Exists" {
        let why = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, \
                   ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
        operator.invalid(e, why);
    }
    match operator.text() {
        "In" | "NotIn" if values.list().is_empty() => {
            values.required(e, "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector");
        }
        "Exists" | "DoesNotExist" if !values.list().is_empty() => {
            values.invalid(e, "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector");
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => operator.invalid(e, "not a valid selector operator"),
    }
}
