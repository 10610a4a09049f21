//! The `LimitRanger` admission plugin: applies the default requests and limits of LimitRanges to
//! containers, and enforces their constraints on containers, pods and PVCs.

use std::collections::BTreeMap;

use kontiki_tree::{Text, Value, json};

use super::denial::Denial;
use crate::json::{ensure_map, list_at, list_mut, map_at, str_at};
use crate::quantity::Quantity;
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources::{self, ResourceList};

/// The annotation that records which defaults were applied to a pod.
const LIMIT_RANGER_ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The container lists that get defaults, each with its name in the annotation.
const CONTAINER_LISTS: [(&str, &str); 2] = [
    ("containers", "container"),
    ("initContainers", "init container"),
];

/// Sets default requests and limits on the containers of a pod that do not specify them.
pub fn apply_defaults(pod: &mut Value, ranges: &[&Value]) {
    for range in ranges {
        let mut descriptions = Vec::new();
        for (list, container_kind) in CONTAINER_LISTS {
            for container in list_mut(pod, &["spec", list]) {
                let limits = default_container_resources(container, range, "limits", "default");
                let requests =
                    default_container_resources(container, range, "requests", "defaultRequest");
                for (names, kind) in [(requests, "request"), (limits, "limit")]
                    .iter()
                    .filter(|(names, _)| !names.is_empty())
                {
                    descriptions.push(format!(
                        "{} {kind} for {container_kind} {}",
                        names.join(", "),
                        str_at(container, &["name"])
                    ));
                }
            }
        }
        if !descriptions.is_empty() {
            let message = format!("LimitRanger plugin set: {}", descriptions.join("; "));
            ensure_map(pod, &["metadata", "annotations"])
                .insert(LIMIT_RANGER_ANNOTATION.into(), json!(message));
        }
    }
}

/// Copies the missing resources from the LimitRange's `defaults_field` into the container's
/// `resources.<list>`, and returns their names.
fn default_container_resources(
    container: &mut Value,
    range: &Value,
    list: &str,
    defaults_field: &str,
) -> Vec<String> {
    let items = list_at(range, &["spec", "limits"])
        .iter()
        .filter(|item| item["type"] == "Container");
    // If two items set a default for the same resource, the later one wins.
    let defaults: BTreeMap<&Text, &Value> = items
        .flat_map(|item| map_at(item, &[defaults_field]).into_iter().flatten())
        .collect();
    let missing: Vec<_> = defaults
        .into_iter()
        .filter(|(name, _)| container["resources"][list].get(name.as_str()).is_none())
        .collect();
    for (name, amount) in &missing {
        ensure_map(container, &["resources", list]).insert((*name).clone(), (*amount).clone());
    }
    missing
        .into_iter()
        .map(|(name, _)| name.to_string())
        .collect()
}

/// The requests and limits of a container, a pod or a PVC.
struct Requirements {
    requests: ResourceList,
    limits: ResourceList,
}

/// Checks a pod and its containers against all LimitRanges.
///
/// # Errors
/// Returns the violated constraints.
pub fn check_pod(pod: &Value, ranges: &[&Value]) -> Result<(), Denial> {
    let spec = FieldValue::from_field(pod, "spec");
    let containers: Vec<Requirements> = CONTAINER_LISTS
        .iter()
        .flat_map(|(list, _)| spec.get(list).items())
        .map(|container| container.get("resources"))
        .map(|container_resources| Requirements {
            requests: resources::parse_resource_list(&container_resources.get("requests")),
            limits: resources::parse_resource_list(&container_resources.get("limits")),
        })
        .collect();
    let pod_totals = [Requirements {
        requests: resources::effective_pod_resources(&spec, "requests"),
        limits: resources::effective_pod_resources(&spec, "limits"),
    }];
    check_ranges(ranges, |item, violations| match str_at(item, &["type"]) {
        kind @ "Container" => containers
            .iter()
            .for_each(|requirements| check_constraints(item, kind, requirements, violations)),
        kind @ "Pod" => pod_totals
            .iter()
            .for_each(|requirements| check_constraints(item, kind, requirements, violations)),
        _ => {}
    })
}

/// Checks a PVC against all LimitRanges.
///
/// # Errors
/// Returns the violated constraints.
pub fn check_pvc(pvc: &Value, ranges: &[&Value]) -> Result<(), Denial> {
    const KIND: &str = "PersistentVolumeClaim";
    let requests = resources::parse_resource_list(
        &FieldValue::from_field(pvc, "spec")
            .get("resources")
            .get("requests"),
    );
    let requirements = Requirements {
        requests,
        limits: ResourceList::new(),
    };
    check_ranges(ranges, |item, violations| {
        if item["type"] == KIND {
            bounds(item, "min").for_each(|(name, bound)| {
                violations.extend(min_constraint(KIND, name, &bound, &requirements))
            });
            bounds(item, "max").for_each(|(name, bound)| {
                violations.extend(max_constraint(
                    KIND,
                    name,
                    &bound,
                    "request",
                    &[("request", &requirements.requests)],
                ))
            });
        }
    })
}

/// Runs `check_item` on the items of each LimitRange. Fails at the first violated LimitRange, with
/// all of its distinct violations.
fn check_ranges(
    ranges: &[&Value],
    mut check_item: impl FnMut(&Value, &mut Vec<String>),
) -> Result<(), Denial> {
    for range in ranges {
        let mut violations = Vec::new();
        list_at(range, &["spec", "limits"])
            .iter()
            .for_each(|item| check_item(item, &mut violations));
        let mut messages: Vec<String> = Vec::new();
        for message in violations {
            if !messages.contains(&message) {
                messages.push(message);
            }
        }
        match messages.len() {
            0 => {}
            1 => return Err(Denial::new(messages.remove(0))),
            _ => return Err(Denial::new(format!("[{}]", messages.join(", ")))),
        }
    }
    Ok(())
}

/// Returns the quantities in one list of a LimitRange item, such as `min` or `max`.
fn bounds<'a>(item: &'a Value, list: &str) -> impl Iterator<Item = (&'a Text, Quantity)> {
    let parse =
        |(name, amount): (&'a Text, &Value)| Some((name, Quantity::parse(amount.as_str()?).ok()?));
    map_at(item, &[list])
        .into_iter()
        .flatten()
        .filter_map(parse)
}

fn check_constraints(
    item: &Value,
    kind: &str,
    requirements: &Requirements,
    violations: &mut Vec<String>,
) {
    bounds(item, "min").for_each(|(name, bound)| {
        violations.extend(min_constraint(kind, name, &bound, requirements))
    });
    let amounts = [
        ("limit", &requirements.limits),
        ("request", &requirements.requests),
    ];
    bounds(item, "max").for_each(|(name, bound)| {
        violations.extend(max_constraint(kind, name, &bound, "limit", &amounts))
    });
    bounds(item, "maxLimitRequestRatio").for_each(|(name, bound)| {
        violations.extend(ratio_constraint(kind, name, &bound, requirements))
    });
}

fn min_constraint(
    kind: &str,
    name: &str,
    bound: &Quantity,
    requirements: &Requirements,
) -> Option<String> {
    let prefix = format!("minimum {name} usage per {kind} is {bound}");
    let Some(request) = requirements.requests.get(name) else {
        return Some(format!("{prefix}.  No request is specified"));
    };
    if request < bound {
        return Some(format!("{prefix}, but request is {request}"));
    }
    requirements
        .limits
        .get(name)
        .filter(|limit| *limit < bound)
        .map(|limit| format!("{prefix}, but limit is {limit}"))
}

/// `required_kind` names the amount that must be specified: `limit` or `request`.
fn max_constraint(
    kind: &str,
    name: &str,
    bound: &Quantity,
    required_kind: &str,
    amounts: &[(&str, &ResourceList)],
) -> Option<String> {
    let prefix = format!("maximum {name} usage per {kind} is {bound}");
    if amounts
        .iter()
        .any(|(amount_kind, list)| *amount_kind == required_kind && !list.contains_key(name))
    {
        return Some(format!("{prefix}.  No {required_kind} is specified"));
    }
    let describe_excess = |(amount_kind, list): &(&str, &ResourceList)| {
        list.get(name)
            .filter(|amount| *amount > bound)
            .map(|amount| format!("{prefix}, but {amount_kind} is {amount}"))
    };
    amounts.iter().find_map(describe_excess)
}

fn ratio_constraint(
    kind: &str,
    name: &str,
    bound: &Quantity,
    requirements: &Requirements,
) -> Option<String> {
    let prefix = format!("{name} max limit to request ratio per {kind} is {bound}");
    let nonzero_amount = |list: &ResourceList| {
        list.get(name)
            .filter(|amount| !amount.is_zero())
            .map(Quantity::as_f64)
    };
    let Some(request) = nonzero_amount(&requirements.requests) else {
        return Some(format!(
            "{prefix}, but no request is specified or request is 0"
        ));
    };
    let Some(limit) = nonzero_amount(&requirements.limits) else {
        return Some(format!("{prefix}, but no limit is specified or limit is 0"));
    };
    let ratio = limit / request;
    (ratio > bound.as_f64()).then(|| format!("{prefix}, but provided ratio is {ratio:.6}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_range(items: Value) -> Value {
        let mut range = json!({"metadata": {"name": "l"}, "spec": {"limits": items}});
        crate::defaults::cluster::default_limit_range(&mut range);
        range
    }

    fn pod(containers: Value) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"containers": containers}})
    }

    #[test]
    fn containers_get_default_requests_and_limits() {
        let range = limit_range(json!([{
            "type": "Container",
            "default": { "cpu": "1", "memory": "1Gi" },
            "defaultRequest": { "cpu": "100m" },
        }]));
        let mut defaulted = pod(json!([
            { "name": "a" },
            {
                "name": "b",
                "resources": { "limits": { "cpu": "2" }, "requests": { "cpu": "2" } },
            },
        ]));
        apply_defaults(&mut defaulted, &[&range]);
        let resources = |i: usize| defaulted["spec"]["containers"][i]["resources"].clone();
        assert_eq!(
            resources(0),
            json!({
                "limits": { "cpu": "1", "memory": "1Gi" },
                "requests": { "cpu": "100m", "memory": "1Gi" },
            })
        );
        assert_eq!(
            resources(1),
            json!({
                "limits": { "cpu": "2", "memory": "1Gi" },
                "requests": { "cpu": "2", "memory": "1Gi" },
            })
        );
        assert_eq!(
            defaulted["metadata"]["annotations"][LIMIT_RANGER_ANNOTATION],
            "LimitRanger plugin set: cpu, memory request for container a; cpu, memory limit for \
             container a; memory request for container b; memory limit for container b"
        );
        let once = defaulted.clone();
        apply_defaults(&mut defaulted, &[&range]);
        assert_eq!(defaulted, once, "a second call changes nothing");
        let mut plain = pod(json!([{"name": "a"}]));
        apply_defaults(
            &mut plain,
            &[&super::tests::limit_range(
                json!([{"type": "Pod", "max": {"cpu": "1"}}]),
            )],
        );
        assert_eq!(
            plain,
            pod(json!([{"name": "a"}])),
            "an item of type Pod sets no defaults"
        );
    }

    #[test]
    fn pod_must_satisfy_min_max_and_ratio() {
        let container = |requests: Value, limits: Value| {
            json!({
                "name": "c",
                "resources": { "requests": requests, "limits": limits },
            })
        };
        let cpu =
            |request: &str, limit: &str| container(json!({"cpu": request}), json!({"cpu": limit}));
        let max = json!({"type": "Container", "max": {"cpu": "1"}});
        let min = json!({"type": "Container", "min": {"cpu": "500m"}});
        let pod_max = json!({"type": "Pod", "max": {"cpu": "1500m"}});
        let ratio = json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}});
        for (item, containers, expected) in [
            (&max, json!([cpu("1", "1")]), ""),
            (
                &max,
                json!([cpu("1", "2")]),
                "maximum cpu usage per Container is 1, but limit is 2",
            ),
            (
                &max,
                json!([{"name": "c"}]),
                "maximum cpu usage per Container is 1.  No limit is specified",
            ),
            (&min, json!([cpu("500m", "1")]), ""),
            (
                &min,
                json!([cpu("100m", "1")]),
                "minimum cpu usage per Container is 500m, but request is 100m",
            ),
            (
                &min,
                json!([container(json!({}), json!({}))]),
                "minimum cpu usage per Container is 500m.  No request is specified",
            ),
            (&pod_max, json!([cpu("1", "1"), cpu("500m", "500m")]), ""),
            (
                &pod_max,
                json!([cpu("1", "1"), cpu("1", "1")]),
                "maximum cpu usage per Pod is 1500m, but limit is 2",
            ),
            (&ratio, json!([cpu("1", "2")]), ""),
            (
                &ratio,
                json!([cpu("1", "3")]),
                "cpu max limit to request ratio per Container is 2, but provided ratio is 3.000000",
            ),
            (
                &ratio,
                json!([cpu("0", "3")]),
                "cpu max limit to request ratio per Container is 2, but no request is specified \
                 or request is 0",
            ),
        ] {
            let range = json!({"spec": {"limits": [item]}});
            assert_eq!(
                check_pod(&pod(containers.clone()), &[&range])
                    .err()
                    .map(|denial| denial.to_string())
                    .unwrap_or_default(),
                expected,
                "{containers}"
            );
        }
        let range = json!({"spec": {"limits": [max, min]}});
        let message = check_pod(&pod(json!([cpu("100m", "2")])), &[&range])
            .unwrap_err()
            .to_string();
        assert_eq!(
            message,
            "[maximum cpu usage per Container is 1, but limit is 2, minimum cpu usage per \
             Container is 500m, but request is 100m]"
        );
    }

    #[test]
    fn pvc_must_satisfy_min_and_max() {
        let range = limit_range(json!([{
            "type": "PersistentVolumeClaim",
            "min": { "storage": "1Gi" },
            "max": { "storage": "5Gi" },
        }]));
        for (storage, expected) in [
            ("1Gi", ""),
            ("5Gi", ""),
            (
                "6Gi",
                "maximum storage usage per PersistentVolumeClaim is 5Gi, but request is 6Gi",
            ),
            (
                "1Mi",
                "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi",
            ),
        ] {
            let pvc = json!({"spec": {"resources": {"requests": {"storage": storage}}}});
            assert_eq!(
                check_pvc(&pvc, &[&range])
                    .err()
                    .map(|denial| denial.to_string())
                    .unwrap_or_default(),
                expected,
                "{storage}"
            );
        }
    }
}
