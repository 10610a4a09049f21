//! Warnings about fields that are stored but have no effect yet, found by matching an object
//! against the table in [`kontiki_base::gaps`].

use kontiki_base::gaps::{self, Gap, POD_SPEC};
use kontiki_tree::Value;

use crate::json::at;
use crate::resource_type::ResourceType;

/// Returns a warning for each unimplemented feature that the object uses, in table order.
pub fn warnings(resource_type: &ResourceType, object: &Value) -> Vec<&'static str> {
    let kind_gaps = gaps::ALL.iter().filter(|gap| {
        gap.group == resource_type.group
            && gap.kind == resource_type.kind
            && matches_field(object, gap.path, gap.value)
    });
    let spec = at(object, pod_spec_path(resource_type));
    let pod_spec_gaps = gaps::ALL
        .iter()
        .filter(|gap| gap.kind == POD_SPEC && matches_field(spec, gap.path, gap.value));
    kind_gaps
        .chain(pod_spec_gaps)
        .map(|gap: &Gap| gap.warning)
        .collect()
}

/// Returns the path of the pod spec in objects of this type. For kinds without a pod spec, the path
/// resolves to nothing.
pub(crate) fn pod_spec_path(resource_type: &ResourceType) -> &'static [&'static str] {
    match (resource_type.group.as_str(), resource_type.kind.as_str()) {
        ("", "Pod") => &["spec"],
        ("", "PodTemplate") => &["template", "spec"],
        ("batch", "CronJob") => &["spec", "jobTemplate", "spec", "template", "spec"],
        ("" | "apps" | "batch", _) => &["spec", "template", "spec"],
        _ => &["", ""],
    }
}

/// Returns whether the field at `path` is set and, unless `expected` is empty, has that value.
fn matches_field(value: &Value, path: &[&str], expected: &str) -> bool {
    let Some((first, rest)) = path.split_first() else {
        return match value {
            Value::Null => false,
            Value::String(text) => expected.is_empty() || text == expected,
            Value::Array(list) => !list.is_empty(),
            Value::Bool(flag) => {
                expected.is_empty() || expected == if *flag { "true" } else { "false" }
            }
            Value::Number(_) | Value::Object(_) => expected.is_empty(),
        };
    };
    match (first.strip_suffix('*'), value) {
        (Some(""), Value::Array(list)) => list
            .iter()
            .any(|element| matches_field(element, rest, expected)),
        (Some(prefix), Value::Object(map)) => map.iter().any(|(name, member)| {
            name.starts_with(prefix) && matches_field(member, rest, expected)
        }),
        (None, Value::Object(map)) => map
            .get(*first)
            .is_some_and(|member| matches_field(member, rest, expected)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::resource_table::Registry;

    #[test]
    fn gaps_refer_to_existing_kinds_and_pod_fields() {
        let registry = Registry::builtin();
        for gap in gaps::ALL.iter().filter(|gap| gap.kind != POD_SPEC) {
            assert!(
                registry
                    .resource_types()
                    .any(|resource_type| resource_type.group == gap.group
                        && resource_type.kind == gap.kind),
                "{gap:?}"
            );
        }
        let pod = registry.resource("", "v1", "pods").unwrap();
        for gap in gaps::ALL.iter().filter(|gap| gap.kind == POD_SPEC) {
            let leaf = match gap.value {
                "true" | "false" => json!(gap.value == "true"),
                text => json!(text),
            };
            let spec = gap.path.iter().rev().fold(leaf, |inner, name| {
                if *name == "*" {
                    json!([inner])
                } else {
                    json!({*name: inner})
                }
            });
            let object = json!({"spec": spec});
            assert!(
                crate::decode::unknown_fields(&pod, &object).is_empty(),
                "{gap:?} must refer to a field of the pod schema"
            );
            assert!(warnings(&pod, &object).contains(&gap.warning), "{gap:?}");
        }
    }

    #[test]
    fn warnings_cover_only_fields_that_are_set() {
        let registry = Registry::builtin();
        let lookup = |group: &str, plural: &str| registry.resource(group, "v1", plural).unwrap();
        assert_eq!(
            warnings(&lookup("", "configmaps"), &json!({"data": {}})),
            Vec::<&str>::new()
        );
        let spec = json!({
            "hostUsers": false,
            "containers": [
                { "name": "c" },
                { "name": "d", "lifecycle": { "stopSignal": "SIGHUP" } },
            ],
        });
        for (path, value, expected) in [
            (&["hostUsers"][..], "false", true),
            (&["hostUsers"][..], "true", false),
            (
                &["containers", "*", "lifecycle", "stopSignal"][..],
                "",
                true,
            ),
            (&["containers", "*", "lifecycle", "preStop"][..], "", false),
        ] {
            assert_eq!(
                matches_field(&spec, path, value),
                expected,
                "{path:?} {value}"
            );
        }
        let labels = json!({"metadata": {"labels": {"example.com/a": "b"}}});
        for (member, expected) in [("example.com/*", true), ("example.org/*", false)] {
            assert_eq!(
                matches_field(&labels, &["metadata", "labels", member], ""),
                expected,
                "{member}"
            );
        }
    }

    #[test]
    fn ignored_service_fields_are_warned_about() {
        let services = Registry::builtin().resource("", "v1", "services").unwrap();
        let annotations = json!({"service.kubernetes.io/topology-mode": "Auto"});
        let service = json!({"metadata": {"annotations": annotations}});
        let warnings = warnings(&services, &service).concat();
        assert!(warnings.contains("trafficDistribution"), "{warnings}");
    }
}
