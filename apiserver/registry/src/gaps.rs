//! Warnings about what is stored and has no effect yet: the table of [`kontiki_base::gaps`], held against an object.

use kontiki_base::gaps::{self, Gap, POD_SPEC};
use serde_json::Value;

use crate::row::Row;
use crate::val::at;

/// What does not happen although the object asks for it, in the order of the table.
pub fn warnings(row: &Row, object: &Value) -> Vec<&'static str> {
    let of_kind = gaps::ALL.iter().filter(|gap| gap.group == row.group && gap.kind == row.kind && asks(object, gap.at, gap.value));
    let spec = at(object, pod_spec(row));
    let of_pod = gaps::ALL.iter().filter(|gap| gap.kind == POD_SPEC && asks(spec, gap.at, gap.value));
    of_kind.chain(of_pod).map(|gap: &Gap| gap.what).collect()
}

/// Where a kind has the spec of its pods. Of a kind without pods: where nothing is.
pub(crate) fn pod_spec(row: &Row) -> &'static [&'static str] {
    match (row.group.as_str(), row.kind.as_str()) {
        ("", "Pod") => &["spec"],
        ("", "PodTemplate") => &["template", "spec"],
        ("batch", "CronJob") => &["spec", "jobTemplate", "spec", "template", "spec"],
        ("" | "apps" | "batch", _) => &["spec", "template", "spec"],
        _ => &["", ""],
    }
}

/// Whether there is something at a path, and of this value if one is named.
fn asks(value: &Value, path: &[&str], wanted: &str) -> bool {
    let Some((first, rest)) = path.split_first() else {
        return match value {
            Value::Null => false,
            Value::String(text) => wanted.is_empty() || text == wanted,
            Value::Array(list) => !list.is_empty(),
            Value::Bool(on) => wanted.is_empty() || wanted == if *on { "true" } else { "false" },
            Value::Number(_) | Value::Object(_) => wanted.is_empty(),
        };
    };
    match (first.strip_suffix('*'), value) {
        (Some(""), Value::Array(list)) => list.iter().any(|element| asks(element, rest, wanted)),
        (Some(prefix), Value::Object(map)) => map.iter().any(|(name, member)| name.starts_with(prefix) && asks(member, rest, wanted)),
        (None, Value::Object(map)) => map.get(*first).is_some_and(|member| asks(member, rest, wanted)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::Registry;

    #[test]
    fn every_gap_is_in_the_table_of_kinds() {
        let registry = Registry::builtin();
        for gap in gaps::ALL.iter().filter(|gap| gap.kind != POD_SPEC) {
            assert!(registry.rows().any(|row| row.group == gap.group && row.kind == gap.kind), "{gap:?}");
        }
        let pod = registry.resource("", "v1", "pods").unwrap();
        for gap in gaps::ALL.iter().filter(|gap| gap.kind == POD_SPEC) {
            let leaf = match gap.value {
                "true" | "false" => json!(gap.value == "true"),
                text => json!(text),
            };
            let spec = gap.at.iter().rev().fold(leaf, |inner, name| if *name == "*" { json!([inner]) } else { json!({*name: inner}) });
            let asking = json!({"spec": spec});
            assert!(crate::schema::unknown_fields(&pod, &asking).is_empty(), "{gap:?} is a field of pods");
            assert!(warnings(&pod, &asking).contains(&gap.what), "{gap:?}");
        }
    }

    #[test]
    fn only_what_is_asked_for_is_warned_about() {
        let registry = Registry::builtin();
        let row = |group: &str, plural: &str| registry.resource(group, "v1", plural).unwrap();
        assert_eq!(warnings(&row("", "configmaps"), &json!({"data": {}})), Vec::<&str>::new());
        let spec = json!({"hostUsers": false, "containers": [{"name": "c"}, {"name": "d", "lifecycle": {"stopSignal": "SIGHUP"}}]});
        for (path, value, asked) in [
            (&["hostUsers"][..], "false", true),
            (&["hostUsers"][..], "true", false),
            (&["containers", "*", "lifecycle", "stopSignal"][..], "", true),
            (&["containers", "*", "lifecycle", "preStop"][..], "", false),
        ] {
            assert_eq!(asks(&spec, path, value), asked, "{path:?} {value}");
        }
        let labels = json!({"metadata": {"labels": {"example.com/a": "b"}}});
        for (member, asked) in [("example.com/*", true), ("example.org/*", false)] {
            assert_eq!(asks(&labels, &["metadata", "labels", member], ""), asked, "{member}");
        }
    }

    #[test]
    fn ignored_service_fields_are_warned_about() {
        let services = Registry::builtin().resource("", "v1", "services").unwrap();
        for (service, warning) in [
            (json!({"spec": {"loadBalancerIP": "192.0.2.1"}}), "spec.loadBalancerIP"),
            (json!({"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto"}}}), "trafficDistribution"),
        ] {
            assert!(warnings(&services, &service).concat().contains(warning), "{service}");
        }
    }
}
