//! Tests API warnings against the table `tests/mistakes/warnings.txt`. It has the format described
//! in [`super::validation_cases`], with the expected warnings below each change.

use kontiki_base::object::Gvk;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::warnings;
use kontiki_tree::{Value, json};

use super::validation_cases::{apply_change, create};

#[test]
fn object_warnings_match_upstream() {
    let registry = Registry::builtin();
    let mut resource_type = None;
    let mut valid = Value::Null;
    let mut cases = 0;
    let mut lines = include_str!("../mistakes/warnings.txt").lines().peekable();
    while let Some(line) = lines.next() {
        if let Some(header) = line.strip_prefix("= ") {
            let [kind, api_version, object] = header.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            resource_type = registry.kind(&Gvk::from_api_version(api_version, kind));
            valid = serde_json::from_str(object).unwrap();
            continue;
        }
        let mut expected = Vec::new();
        while let Some(text) = lines.peek().and_then(|l| l.strip_prefix("  ")) {
            expected.push(text);
            lines.next();
        }
        let resource_type = resource_type.as_ref().unwrap();
        let mut object = valid.clone();
        line.split(" ; ")
            .for_each(|step| apply_change(&mut object, step));
        let object = create(resource_type, object).unwrap_or_else(|e| panic!("{line}: {e}"));
        assert_eq!(
            warnings::for_object(resource_type, &object),
            expected,
            "{} {line}",
            resource_type.kind
        );
        cases += 1;
    }
    assert!(cases > 40, "{cases}");
}

#[test]
fn deprecated_kind_has_a_warning() {
    let registry = Registry::builtin();
    let deprecations: Vec<_> = registry
        .resource_types()
        .filter_map(|resource_type| {
            Some((
                resource_type.kind.as_str(),
                warnings::for_resource_type(resource_type)?,
            ))
        })
        .collect();
    assert!(
        deprecations.contains(&(
            "Endpoints",
            "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"
        )),
        "{deprecations:?}"
    );
}

#[test]
fn ineffective_quota_and_limit_range_entries_get_warnings() {
    let registry = Registry::builtin();
    let warnings_for = |kind: &str, object: Value| {
        warnings::for_object(
            &registry.kind(&Gvk::from_api_version("v1", kind)).unwrap(),
            &object,
        )
    };
    let hard = json!({"pods": "1", "count/foos.ex.com": "2", "limits.x.io/gpu": "1"});
    let quota = warnings_for("ResourceQuota", json!({"spec": {"hard": hard}}));
    assert_eq!(
        quota,
        [
            "spec.hard[limits.x.io/gpu]: quota does not track this resource name, so the limit \
             has no effect"
        ]
    );
    let range = warnings_for(
        "LimitRange",
        json!({"spec": {"limits": [{"type": "Pod"}, {"type": "ex.com/foo"}]}}),
    );
    assert_eq!(
        range,
        [
            "spec.limits[1].type: this limit type is not enforced; use Container, Pod or \
             PersistentVolumeClaim"
        ]
    );
}
