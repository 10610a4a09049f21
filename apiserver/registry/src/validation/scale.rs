//! Validates the fields of a custom resource that its `scale` subresource exposes.

use kontiki_tree::Value;

use crate::field::{Errors, Path};
use crate::json::at;

/// Validates the replica counts and the label selector of a custom resource.
///
/// `paths` holds the CRD's spec replicas, status replicas and label selector paths, without the
/// leading dot. A value that an update leaves unchanged is accepted, so that an object stored with
/// an invalid value can still be updated.
pub fn validate_scale_fields(
    paths: &[String; 3],
    object: &Value,
    old: Option<&Value>,
    errors: &mut Errors,
) {
    let [spec, status, selector] = paths;
    let changed_field = |path: &str| {
        let segments: Vec<&str> = path.split('.').collect();
        let value = at(object, &segments);
        let is_new = !path.is_empty()
            && !value.is_null()
            && old.is_none_or(|old| at(old, &segments) != value);
        is_new.then(|| (Path::new(&format!(".{path}")), value))
    };
    for (path, value) in [spec, status]
        .into_iter()
        .filter_map(|path| changed_field(path))
    {
        match value.as_i64() {
            Some(replicas) if replicas > i64::from(i32::MAX) => {
                errors.invalid(
                    &path,
                    replicas,
                    format!("should be less than or equal to {}", i32::MAX),
                );
            }
            Some(0..) => {}
            _ => errors.invalid(&path, value.clone(), "should be a non-negative integer"),
        }
    }
    if let Some((path, value)) = changed_field(selector).filter(|(_, value)| !value.is_string()) {
        errors.invalid(&path, value.clone(), "should be a string");
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn scale_fields_are_validated_when_they_change() {
        let paths = ["spec.n", "status.n", "status.selector"].map(str::to_owned);
        let messages = |object: &Value, old: Option<&Value>| {
            let mut errors = Errors::default();
            validate_scale_fields(&paths, object, old, &mut errors);
            errors.0.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let invalid = json!({"spec": {"n": -1}, "status": {"n": 2_147_483_648_i64, "selector": 1}});
        let expected = [
            ".spec.n: Invalid value: -1: should be a non-negative integer",
            ".status.n: Invalid value: 2147483648: should be less than or equal to 2147483647",
            ".status.selector: Invalid value: 1: should be a string",
        ];
        assert_eq!(messages(&invalid, None), expected);
        assert!(messages(&invalid, Some(&invalid)).is_empty());
        assert!(messages(&json!({"spec": {"n": 0}}), None).is_empty());
    }
}
