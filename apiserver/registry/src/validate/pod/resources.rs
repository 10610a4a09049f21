//! Requests and limits, and which names resources have (`pkg/apis/core/v1/helper`).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::validate::names;
use crate::validate::part::Part;

/// How the names of huge pages begin.
pub const HUGE_PAGES: &str = "hugepages-";
const CONTAINER: &[&str] = &["cpu", "memory", "ephemeral-storage"];
/// Resources of which quotas speak, unprefixed.
pub const QUOTA: &[&str] = &[
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.storage",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "persistentvolumeclaims",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
];
/// Those that count objects: only whole numbers make sense.
const COUNTED: &[&str] = &[
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];

/// Kubernetes' own: without a domain, or with `kubernetes.io`.
fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// One that a device plugin brings: `nvidia.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether containers may together be promised more than there is.
pub fn can_overcommit(name: &str) -> bool {
    is_native(name) && !name.starts_with(HUGE_PAGES)
}

fn is_quota_pages(name: &str) -> bool {
    name.starts_with(HUGE_PAGES) || name.starts_with("requests.hugepages-")
}

/// A name of a resource: qualified, or one that everybody knows.
pub fn name(name: &str, path: &Path, e: &mut Errors) -> bool {
    let wrong = names::qualified_name(name);
    let known = name.contains('/') || QUOTA.contains(&name) || name == "storage" || is_quota_pages(name);
    if wrong.is_empty() && !known {
        e.invalid(path, name, "must be a standard resource type or fully qualified");
    }
    let right = wrong.is_empty() && known;
    wrong.into_iter().for_each(|why| e.invalid(path, name, why));
    right
}

/// A name of a resource that a container can have.
pub fn container_name(text: &str, path: &Path, e: &mut Errors) {
    name(text, path, e);
    if !text.contains('/') {
        if !CONTAINER.contains(&text) && !text.starts_with(HUGE_PAGES) {
            e.invalid(path, text, "must be a standard resource for containers");
        }
    } else if !is_native(text) && !is_extended(text) {
        e.invalid(path, text, "doesn't follow extended resource name standard");
    }
}

/// A name of a resource that a quota can limit.
pub fn quota_name(text: &str, path: &Path, e: &mut Errors) {
    name(text, path, e);
    if !text.contains('/') && !QUOTA.contains(&text) && !is_quota_pages(text) {
        e.invalid(path, text, "must be a standard resource for quota");
    }
}

/// An amount of a resource.
pub fn amount(name: &str, amount: &Part<'_>, e: &mut Errors) {
    amount.non_negative_quantity(e);
    let whole = COUNTED.contains(&name) || is_extended(name);
    if whole && amount.quantity().is_some_and(|q| q.milli_value() % 1000 != 0) {
        amount.invalid(e, "must be an integer");
    }
}

/// Huge pages come whole.
fn pages(name: &str, amount: &Part<'_>, e: &mut Errors) {
    let size = name.strip_prefix(HUGE_PAGES).and_then(|s| Quantity::parse(s).ok()).map_or(0, |q| q.value());
    let Some(q) = amount.quantity() else { return };
    if size <= 0 || q.nanos() <= 0 || q.milli_value() % 1000 != 0 || q.value() % size != 0 {
        amount.invalid(e, format!("{q} is not positive integer multiple of {name}"));
    }
}

/// Resources of a container.
pub fn of_container(r: &Part<'_>, claims: &BTreeSet<&str>, e: &mut Errors) {
    requirements(r, container_name, e);
    claim_names(&r.get("claims"), claims, e);
}

/// What running a pod costs beside its containers.
pub fn overhead(overhead: &Part<'_>, e: &mut Errors) {
    // Upstream checks it as limits, and names it so.
    let limits = Part::new(overhead.v, overhead.path.child("limits"));
    for (key, value) in limits.entries() {
        container_name(key, &value.path, e);
        amount(key, &value, e);
    }
}

fn requirements(r: &Part<'_>, check_name: fn(&str, &Path, &mut Errors), e: &mut Errors) {
    let (limits, requests) = (r.get("limits"), r.get("requests"));
    for (name, value) in limits.entries().chain(requests.entries()) {
        check_name(name, &value.path, e);
        amount(name, &value, e);
        if name.starts_with(HUGE_PAGES) {
            pages(name, &value, e);
        }
    }
    for (name, request) in requests.entries() {
        let limit = limits.v.get(name).and_then(Value::as_str).and_then(|s| Quantity::parse(s).ok());
        let Some(wanted) = request.quantity() else { continue };
        let shown = request.text();
        match limit {
            Some(limit) if wanted != limit && !can_overcommit(name) => {
                e.invalid(&requests.path, shown, format!("must be equal to {name} limit of {limit}"));
            }
            Some(limit) if wanted > limit => {
                e.invalid(&requests.path, shown, format!("must be less than or equal to {name} limit of {limit}"));
            }
            None if !can_overcommit(name) => limits.required(e, "Limit must be set for non overcommitable resources"),
            _ => {}
        }
    }
    let any = |test: fn(&str) -> bool| limits.entries().chain(requests.entries()).any(|(name, _)| test(name));
    if any(|n| n.starts_with(HUGE_PAGES)) && !any(|n| ["cpu", "memory"].contains(&n)) {
        r.forbidden(e, "HugePages require cpu or memory");
    }
}

fn claim_names(list: &Part<'_>, known: &BTreeSet<&str>, e: &mut Errors) {
    let mut seen: BTreeSet<(&str, &str)> = BTreeSet::new();
    for claim in list.items() {
        let (name, request) = (claim.get("name").text(), claim.get("request"));
        if name.is_empty() {
            claim.required(e, "");
            continue;
        }
        request.form(e, names::dns1123_label);
        // A claim as a whole covers each of its requests.
        let first = seen.range((name, "")..).next().filter(|(other, _)| *other == name);
        let overlaps = first.is_some_and(|(_, r)| r.is_empty() || request.text().is_empty()) || seen.contains(&(name, request.text()));
        if overlaps {
            e.duplicate(&claim.path, name);
        }
        seen.insert((name, request.text()));
        if !known.contains(name) && !e.is_full() {
            let names = known.iter().copied().collect::<Vec<_>>().join(", ");
            let end = if names.is_empty() { " which is empty".into() } else { format!(": {names}") };
            let why = format!("must be one of the names in pod.spec.resourceClaims{end}");
            e.push(crate::field::Reason::NotFound, &claim.path, name, why);
        }
    }
}

/// Resources that a pod has as a whole: no less than its containers ask for, no container above them.
pub fn of_pod(spec: &Part<'_>, e: &mut Errors) {
    let r = spec.get("resources");
    if !r.is_set() {
        return;
    }
    if spec.get("os").get("name").text() == "windows" {
        return r.forbidden(e, "may not be set for a windows pod");
    }
    if r.get("claims").is_set() {
        r.get("claims").forbidden(e, "claims may not be set for Resources at pod-level");
    }
    requirements(&r, pod_level_name, e);
    for list in ["requests", "limits"] {
        // Limits of CPU and memory may add up to more than the pod's.
        for (name, sum) in of_containers(spec, list).into_iter().filter(|(name, _)| list == "requests" || name.starts_with(HUGE_PAGES)) {
            let own = r.get(list).get(&name);
            if own.quantity().is_some_and(|q| sum > q) {
                let why = format!("must be greater than or equal to aggregate container {list} of {sum}");
                e.invalid(&r.path.child(list).key(&name), own.text(), why);
            }
        }
    }
    for (i, c) in spec.get("containers").items().enumerate() {
        for (name, limit) in c.get("resources").get("limits").entries() {
            let Some(most) = r.get("limits").get(name).quantity() else { continue };
            if limit.quantity().is_some_and(|q| q > most) {
                let path = r.path.child("containers").index(i).key(name).child("limits");
                e.invalid(&path, limit.text(), format!("must be less than or equal to pod limits of {most}"));
            }
        }
    }
}

fn pod_level_name(text: &str, path: &Path, e: &mut Errors) {
    if name(text, path, e) && !["cpu", "memory"].contains(&text) && !text.starts_with(HUGE_PAGES) {
        e.unsupported(path, text, &["cpu", "hugepages-", "memory"]);
    }
}

/// Amounts by the names of their resources.
pub type Amounts = BTreeMap<String, Quantity>;

/// A list of resources; what is no quantity is left out.
pub fn amounts(list: &Part<'_>) -> Amounts {
    list.entries().filter_map(|(name, amount)| Some((name.to_owned(), amount.quantity()?))).collect()
}

/// Adds each amount.
pub fn add(to: &mut Amounts, of: &Amounts) {
    for (name, amount) in of {
        let sum = to.get(name).map_or_else(|| amount.clone(), |have| have.add(amount));
        to.insert(name.clone(), sum);
    }
}

/// What all containers have in `requests` or `limits`: the sum over containers and sidecars, or the largest init container beside the
/// sidecars before it.
pub fn of_containers(spec: &Part<'_>, list: &str) -> Amounts {
    let zero = || Quantity::from_value(0);
    let own = |c: &Part<'_>| amounts(&c.get("resources").get(list));
    let (mut total, mut sidecars, mut init) = (Amounts::new(), Amounts::new(), Amounts::new());
    spec.get("containers").items().for_each(|c| add(&mut total, &own(&c)));
    for c in spec.get("initContainers").items() {
        let mut now = own(&c);
        if c.get("restartPolicy").text() == "Always" {
            add(&mut total, &now);
            add(&mut sidecars, &now);
            continue;
        }
        // For a resource that this container does not name, the sidecars alone never exceed the total.
        let beside: Amounts = now.keys().filter_map(|name| Some((name.clone(), sidecars.get(name)?.clone()))).collect();
        add(&mut now, &beside);
        for (k, q) in now {
            let most = init.remove(&k).unwrap_or_else(zero).max(q);
            init.insert(k, most);
        }
    }
    for (k, q) in init {
        let most = total.remove(&k).unwrap_or_else(zero).max(q);
        total.insert(k, most);
    }
    total
}

/// The same of a pod as a whole: what it says itself stands for what its containers say. What running it costs besides is not in it.
pub fn of_whole(spec: &Part<'_>, list: &str) -> Amounts {
    let mut all = of_containers(spec, list);
    let own = amounts(&spec.get("resources").get(list));
    all.extend(own.into_iter().filter(|(name, _)| ["cpu", "memory"].contains(&name.as_str()) || name.starts_with(HUGE_PAGES)));
    all
}
