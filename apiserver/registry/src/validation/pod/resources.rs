//! Validation of resource names, requests and limits (`pkg/apis/core/v1/helper`), and their
//! aggregation over a pod's containers.

use std::collections::BTreeSet;

use kontiki_machinery::resource_list;
pub use kontiki_machinery::resource_list::{HUGE_PAGES_PREFIX, ResourceList};
use kontiki_tree::Value;

use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

const STANDARD_CONTAINER_RESOURCES: &[&str] = &["cpu", "memory", "ephemeral-storage"];
/// The resource names without a domain prefix that a ResourceQuota can limit.
pub const STANDARD_QUOTA_RESOURCES: &[&str] = &[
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
/// Resources that count objects, so their quantities must be integers.
const INTEGER_RESOURCES: &[&str] = &[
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

/// Returns whether a resource is native to Kubernetes: its name has no domain, or a `kubernetes.io`
/// domain.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Returns whether a resource is an extended resource, such as a device plugin's `nvidia.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Returns whether a resource can be overcommitted, that is, whether its request may be lower than
/// its limit.
pub fn can_overcommit(name: &str) -> bool {
    is_native(name) && !name.starts_with(HUGE_PAGES_PREFIX)
}

pub(crate) fn is_quota_huge_pages(name: &str) -> bool {
    name.starts_with(HUGE_PAGES_PREFIX) || name.starts_with("requests.hugepages-")
}

/// Validates that a resource name is standard or fully qualified, and returns whether it is.
pub fn validate_resource_name(name: &str, path: &Path, errors: &mut Errors) -> bool {
    let details = names::qualified_name(name);
    let is_known = name.contains('/')
        || STANDARD_QUOTA_RESOURCES.contains(&name)
        || name == "storage"
        || is_quota_huge_pages(name);
    if details.is_empty() && !is_known {
        errors.invalid(
            path,
            name,
            "must be a standard resource type or fully qualified",
        );
    }
    let is_valid = details.is_empty() && is_known;
    details
        .into_iter()
        .for_each(|detail| errors.invalid(path, name, detail));
    is_valid
}

pub fn validate_container_resource_name(resource: &str, path: &Path, errors: &mut Errors) {
    validate_resource_name(resource, path, errors);
    if !resource.contains('/') {
        if !STANDARD_CONTAINER_RESOURCES.contains(&resource)
            && !resource.starts_with(HUGE_PAGES_PREFIX)
        {
            errors.invalid(path, resource, "must be a standard resource for containers");
        }
    } else if !is_native(resource) && !is_extended(resource) {
        errors.invalid(
            path,
            resource,
            "doesn't follow extended resource name standard",
        );
    }
}

pub fn validate_quota_resource_name(resource: &str, path: &Path, errors: &mut Errors) {
    validate_resource_name(resource, path, errors);
    if !resource.contains('/')
        && !STANDARD_QUOTA_RESOURCES.contains(&resource)
        && !is_quota_huge_pages(resource)
    {
        errors.invalid(path, resource, "must be a standard resource for quota");
    }
}

/// Validates that a quantity is non-negative, and an integer for object counts and extended
/// resources.
pub fn validate_resource_quantity(name: &str, amount: &FieldValue<'_>, errors: &mut Errors) {
    amount.check_non_negative_quantity(errors);
    let must_be_integer = INTEGER_RESOURCES.contains(&name) || is_extended(name);
    if must_be_integer
        && amount
            .quantity()
            .is_some_and(|q| q.milli_value() % 1000 != 0)
    {
        amount.invalid(errors, "must be an integer");
    }
}

/// Validates that a quantity of huge pages is a multiple of the page size, which includes zero.
fn validate_huge_pages_quantity(name: &str, amount: &FieldValue<'_>, errors: &mut Errors) {
    let page_size = name
        .strip_prefix(HUGE_PAGES_PREFIX)
        .and_then(|s| Quantity::parse(s).ok())
        .map_or(0, |quantity| quantity.value());
    let Some(quantity) = amount.quantity() else {
        return;
    };
    if page_size <= 0 || quantity.value() % page_size != 0 {
        amount.invalid(
            errors,
            format!("{quantity} is not positive integer multiple of {name}"),
        );
    }
}

pub fn validate_container_resources(
    resources: &FieldValue<'_>,
    claims: &BTreeSet<&str>,
    errors: &mut Errors,
) {
    validate_requirements(resources, validate_container_resource_name, errors);
    validate_claim_names(&resources.get("claims"), claims, errors);
}

/// Validates pod overhead: the resources that running a pod uses in addition to its containers.
pub fn validate_overhead(overhead: &FieldValue<'_>, errors: &mut Errors) {
    // Upstream validates overhead as limits, and reports errors under `limits`.
    let limits = FieldValue::new(overhead.value, overhead.path.child("limits"));
    for (key, value) in limits.entries() {
        validate_container_resource_name(key, &value.path, errors);
        validate_resource_quantity(key, &value, errors);
    }
}

fn validate_requirements(
    resources: &FieldValue<'_>,
    check_name: fn(&str, &Path, &mut Errors),
    errors: &mut Errors,
) {
    let limits = resources.get("limits");
    let requests = resources.get("requests");
    for (name, value) in limits.entries().chain(requests.entries()) {
        check_name(name, &value.path, errors);
        validate_resource_quantity(name, &value, errors);
        if name.starts_with(HUGE_PAGES_PREFIX) {
            validate_huge_pages_quantity(name, &value, errors);
        }
    }
    for (name, request) in requests.entries() {
        let limit = limits
            .value
            .get(name)
            .and_then(Value::as_str)
            .and_then(|s| Quantity::parse(s).ok());
        let Some(requested) = request.quantity() else {
            continue;
        };
        let request_text = request.text();
        match limit {
            Some(limit) if requested != limit && !can_overcommit(name) => {
                errors.invalid(
                    &requests.path,
                    request_text,
                    format!("must be equal to {name} limit of {limit}"),
                );
            }
            Some(limit) if requested > limit => {
                errors.invalid(
                    &requests.path,
                    request_text,
                    format!("must be less than or equal to {name} limit of {limit}"),
                );
            }
            None if !can_overcommit(name) => {
                limits.required(errors, "Limit must be set for non overcommitable resources")
            }
            _ => {}
        }
    }
    let any_resource = |predicate: fn(&str) -> bool| {
        limits
            .entries()
            .chain(requests.entries())
            .any(|(name, _)| predicate(name))
    };
    if any_resource(|n| n.starts_with(HUGE_PAGES_PREFIX))
        && !any_resource(|n| ["cpu", "memory"].contains(&n))
    {
        resources.forbidden(errors, "HugePages require cpu or memory");
    }
}

fn validate_claim_names(list: &FieldValue<'_>, declared: &BTreeSet<&str>, errors: &mut Errors) {
    let mut seen: BTreeSet<(&str, &str)> = BTreeSet::new();
    for claim in list.items() {
        let name = claim.get("name").text();
        let request = claim.get("request");
        if name.is_empty() {
            claim.required(errors, "");
            continue;
        }
        request.check_format_if_set(errors, names::dns1123_label);
        // A reference to a whole claim overlaps with a reference to any of its requests.
        let first = seen
            .range((name, "")..)
            .next()
            .filter(|(other, _)| *other == name);
        let overlaps = first.is_some_and(|(_, r)| r.is_empty() || request.text().is_empty())
            || seen.contains(&(name, request.text()));
        if overlaps {
            errors.duplicate(&claim.path, name);
        }
        seen.insert((name, request.text()));
        if !declared.contains(name) && !errors.is_full() {
            let names = declared.iter().copied().collect::<Vec<_>>().join(", ");
            let suffix = if names.is_empty() {
                " which is empty".into()
            } else {
                format!(": {names}")
            };
            let detail = format!("must be one of the names in pod.spec.resourceClaims{suffix}");
            errors.push(crate::field::Reason::NotFound, &claim.path, name, detail);
        }
    }
}

/// Validates pod-level resources. Requests must cover the containers' total, and no container's
/// limit may exceed the pod's.
pub fn validate_pod_resources(spec: &FieldValue<'_>, errors: &mut Errors) {
    let resources = spec.get("resources");
    if !resources.is_set() {
        return;
    }
    if spec.get("os").get("name").text() == "windows" {
        return resources.forbidden(errors, "may not be set for a windows pod");
    }
    if resources.get("claims").is_set() {
        resources
            .get("claims")
            .forbidden(errors, "claims may not be set for Resources at pod-level");
    }
    validate_requirements(&resources, validate_pod_level_resource_name, errors);
    for list in ["requests", "limits"] {
        // The containers' CPU and memory limits may add up to more than the pod's limit.
        for (name, sum) in aggregate_container_resources(spec, list)
            .into_iter()
            .filter(|(name, _)| list == "requests" || name.starts_with(HUGE_PAGES_PREFIX))
        {
            let pod_amount = resources.get(list).get(&name);
            if pod_amount.quantity().is_some_and(|q| sum > q) {
                let detail =
                    format!("must be greater than or equal to aggregate container {list} of {sum}");
                errors.invalid(
                    &resources.path.child(list).key(&name),
                    pod_amount.text(),
                    detail,
                );
            }
        }
    }
    for (i, container) in spec.get("containers").items().enumerate() {
        for (name, limit) in container.get("resources").get("limits").entries() {
            let Some(pod_limit) = resources.get("limits").get(name).quantity() else {
                continue;
            };
            if limit.quantity().is_some_and(|q| q > pod_limit) {
                let path = resources
                    .path
                    .child("containers")
                    .index(i)
                    .key(name)
                    .child("limits");
                errors.invalid(
                    &path,
                    limit.text(),
                    format!("must be less than or equal to pod limits of {pod_limit}"),
                );
            }
        }
    }
}

fn validate_pod_level_resource_name(resource: &str, path: &Path, errors: &mut Errors) {
    if validate_resource_name(resource, path, errors)
        && !["cpu", "memory"].contains(&resource)
        && !resource.starts_with(HUGE_PAGES_PREFIX)
    {
        errors.unsupported(path, resource, &["cpu", "hugepages-", "memory"]);
    }
}

/// Parses a resource list, skipping values that are not valid quantities.
pub fn parse_resource_list(list: &FieldValue<'_>) -> ResourceList {
    list.entries()
        .filter_map(|(name, amount)| Some((name.to_owned(), amount.quantity()?)))
        .collect()
}

/// Returns the [`resource_list::aggregate`] of the containers' `requests` or `limits`.
pub fn aggregate_container_resources(spec: &FieldValue<'_>, list: &str) -> ResourceList {
    let amounts =
        |container: &FieldValue<'_>| parse_resource_list(&container.get("resources").get(list));
    let init_containers = spec.get("initContainers").items();
    resource_list::aggregate(
        spec.get("containers").items().map(|c| amounts(&c)),
        init_containers.map(|c| (amounts(&c), c.get("restartPolicy").text() == "Always")),
    )
}

/// Returns the pod's effective `requests` or `limits`: the containers' aggregate, overridden by
/// pod-level values. Pod overhead is not included.
pub fn effective_pod_resources(spec: &FieldValue<'_>, list: &str) -> ResourceList {
    let pod_level = parse_resource_list(&spec.get("resources").get(list));
    resource_list::effective(aggregate_container_resources(spec, list), pod_level)
}
