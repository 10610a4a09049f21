//! K2, node capacity: when a pod is bound, the requests of all non-terminal pods on the node fit
//! its allocatable resources, and no two of the pods share a host port.
//!
//! Only bindings are checked, because a node's allocatable resources may legitimately shrink later.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::{array_at, int_at, is_terminal, namespaced_name, object_changes, str_at};
use crate::history::History;

/// Parses a quantity such as `100m`, `2`, `1Gi` or `1e3` into thousandths. Returns `None` if it is
/// invalid.
pub fn parse_milli_quantity(value: &Value) -> Option<i128> {
    let owned;
    let text = match value {
        Value::String(text) => text.as_str(),
        other => {
            owned = other.to_string();
            &owned
        }
    };
    let digits = text
        .find(|c: char| !matches!(c, '0'..='9' | '.' | '-' | '+'))
        .unwrap_or(text.len());
    let (number, suffix) = text.split_at(digits);
    let factor: i128 = match suffix {
        "" => 1_000,
        "m" => 1,
        "k" => 1_000_000,
        "M" => 1_000_000_000,
        "G" => 1_000_000_000_000,
        "T" => 1_000_000_000_000_000,
        "Ki" => 1_000 << 10,
        "Mi" => 1_000 << 20,
        "Gi" => 1_000 << 30,
        "Ti" => 1_000 << 40,
        other => 1_000 * 10_i128.pow(other.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let fraction = fraction.get(..9).unwrap_or(fraction);
    let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
    let integer: i128 = if integer.is_empty() {
        0
    } else {
        integer.parse().ok()?
    };
    let fraction: i128 = if fraction.is_empty() {
        0
    } else {
        fraction.parse().ok()?
    };
    Some(integer * factor + fraction * factor / scale)
}

/// Returns a pod's effective requests: the larger of the sum of its containers and its largest init
/// container, plus the overhead.
fn pod_requests(pod: &Value) -> BTreeMap<String, i128> {
    let mut sum: BTreeMap<String, i128> = BTreeMap::new();
    let mut add = |requests: Option<&Value>, use_max: bool| {
        for (name, amount) in requests.and_then(Value::as_object).into_iter().flatten() {
            let amount = parse_milli_quantity(amount).unwrap_or(0);
            let entry = sum.entry(name.clone()).or_default();
            *entry = if use_max {
                (*entry).max(amount)
            } else {
                *entry + amount
            };
        }
    };
    array_at(pod, "/spec/containers")
        .iter()
        .for_each(|c| add(c.pointer("/resources/requests"), false));
    array_at(pod, "/spec/initContainers")
        .iter()
        .for_each(|c| add(c.pointer("/resources/requests"), true));
    add(pod.pointer("/spec/overhead"), false);
    sum.insert("pods".into(), 1_000);
    sum
}

fn host_ports(pod: &Value) -> Vec<(i64, String, String)> {
    let ports = array_at(pod, "/spec/containers")
        .iter()
        .flat_map(|c| array_at(c, "/ports"));
    ports
        .filter_map(|port| {
            let number = int_at(port, "/hostPort").filter(|n| *n > 0)?;
            Some((
                number,
                str_at(port, "/protocol").to_owned(),
                str_at(port, "/hostIP").to_owned(),
            ))
        })
        .collect()
}

/// Runs the check `K2`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let mut nodes: BTreeMap<String, Arc<Value>> = BTreeMap::new();
    let mut pods: BTreeMap<&str, Arc<Value>> = BTreeMap::new();
    let changes = object_changes(history, "/registry/");
    for change in &changes {
        if let Some(name) = change.key.strip_prefix("/registry/minions/") {
            match &change.after {
                Some(node) => nodes.insert(name.to_owned(), Arc::clone(node)),
                None => nodes.remove(name),
            };
        } else if change.key.starts_with("/registry/pods/") {
            let Some(pod) = change.after.as_ref().filter(|pod| !is_terminal(pod)) else {
                pods.remove(change.key);
                continue;
            };
            let node = str_at(pod, "/spec/nodeName").to_owned();
            let is_new_binding = pods
                .insert(change.key, Arc::clone(pod))
                .is_none_or(|old| str_at(&old, "/spec/nodeName") != node);
            if is_new_binding && !node.is_empty() {
                tally.count("bindings");
                check_fit(
                    &node,
                    nodes.get(&node).map(Arc::as_ref),
                    &pods,
                    change.revision,
                    pod,
                    &mut tally,
                );
            }
        }
    }
    tally.finish(
        "K2",
        &["bindings", "bindings to nodes with allocatable resources"],
    )
}

fn check_fit(
    name: &str,
    node: Option<&Value>,
    pods: &BTreeMap<&str, Arc<Value>>,
    revision: i64,
    pod: &Value,
    tally: &mut Tally,
) {
    let node_pods: Vec<&Arc<Value>> = pods
        .values()
        .filter(|pod| str_at(pod, "/spec/nodeName") == name)
        .collect();
    let mut ports = BTreeMap::new();
    for other in &node_pods {
        for port in host_ports(other) {
            if let Some(first) = ports.insert(port.clone(), namespaced_name(other)) {
                let detail = format!(
                    "pods {first} and {} share host port {port:?} on node {name} at revision \
                     {revision}",
                    namespaced_name(other)
                );
                tally.fail(Violation::new("K2", detail).revision(revision));
            }
        }
    }
    let Some(allocatable) = node
        .and_then(|n| n.pointer("/status/allocatable"))
        .and_then(Value::as_object)
    else {
        return;
    };
    tally.count("bindings to nodes with allocatable resources");
    for (resource, amount) in allocatable {
        let Some(available) = parse_milli_quantity(amount) else {
            continue;
        };
        let used: i128 = node_pods
            .iter()
            .filter_map(|pod| pod_requests(pod).get(resource).copied())
            .sum();
        if used > available && pod_requests(pod).get(resource).is_some_and(|n| *n > 0) {
            let detail = format!(
                "after binding pod {} at revision {revision}, the pods on node {name} request {} \
                 {resource}, but only {amount} is allocatable",
                namespaced_name(pod),
                used as f64 / 1_000.0
            );
            tally.fail(Violation::new("K2", detail).revision(revision));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::{pod, put};
    use super::*;

    #[test]
    fn quantities_parse_to_milli_units() {
        let cases = [
            ("100m", 100),
            ("2", 2_000),
            ("1.5", 1_500),
            ("1Ki", 1_024_000),
            ("2Gi", 2_147_483_648_000),
            ("1e3", 1_000_000),
        ];
        for (text, value) in cases {
            assert_eq!(parse_milli_quantity(&json!(text)), Some(value), "{text}");
        }
        assert_eq!(parse_milli_quantity(&json!(3)), Some(3_000));
        assert_eq!(parse_milli_quantity(&json!("x")), None);
    }

    fn verdict(requests: &[&str], ports: &[i64]) -> Verdict {
        let node = json!({
            "metadata": { "name": "n" },
            "status": { "allocatable": { "cpu": "1", "pods": "3" } },
        });
        let mut changes = vec![put(2, "minions", &node)];
        for (i, request) in requests.iter().enumerate() {
            let mut new_pod = pod(&format!("p{i}"), "n");
            let port = ports.get(i).copied().unwrap_or(0);
            new_pod["spec"]["containers"] = json!([{
                "resources": { "requests": { "cpu": request } },
                "ports": [{ "hostPort": port }],
            }]);
            changes.push(put(3 + i as i64, "pods", &new_pod));
        }
        check(&History {
            changes,
            ..History::default()
        })
        .verdict
    }

    #[test]
    fn nodes_are_not_overcommitted() {
        assert_eq!(verdict(&["500m", "500m"], &[80, 81]), Verdict::Pass);
        assert!(matches!(verdict(&["500m", "501m"], &[]), Verdict::Fail(_)));
        assert!(
            matches!(verdict(&["1m", "1m", "1m", "1m"], &[]), Verdict::Fail(_)),
            "too many pods"
        );
        assert!(matches!(
            verdict(&["1m", "1m"], &[80, 80]),
            Verdict::Fail(_)
        ));
        assert!(matches!(verdict(&[], &[]), Verdict::Vacuous(_)));
    }
}
