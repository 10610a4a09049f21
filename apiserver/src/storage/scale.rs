//! The `Scale` view of a scalable object: built from its parent, and written back to it.

use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::selector::format_object;
use kontiki_registry::status::Status;
use kontiki_tree::{Map, Value, json};

use super::store::Storage;
use crate::error::Result;

/// The paths of a Scale's fields in its parent.
#[derive(Clone, Debug)]
pub(crate) struct ScalePaths {
    pub(crate) spec: Vec<String>,
    status: Vec<String>,
    /// The path of a custom resource's selector string. `None` for a built-in kind, which has an
    /// object in `spec.selector`.
    selector: Option<Vec<String>>,
}

impl ScalePaths {
    pub(crate) fn for_resource(storage: &Storage, resource_type: &ResourceType) -> Self {
        let split = |path: &str| {
            path.split('.')
                .filter(|p| !p.is_empty())
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let custom = storage
            .custom_resource(resource_type)
            .and_then(|c| c.scale_paths.clone());
        match custom {
            Some([spec, status, selector]) => Self {
                spec: split(&spec),
                status: split(&status),
                selector: Some(split(&selector)),
            },
            None => Self {
                spec: split("spec.replicas"),
                status: split("status.replicas"),
                selector: None,
            },
        }
    }

    /// Returns the parent's desired replicas. Returns `None` only for a custom resource that lacks
    /// the field.
    pub(crate) fn replicas(&self, parent: &Value) -> Option<i64> {
        value_at(parent, &self.spec)
            .as_i64()
            .or(self.selector.is_none().then_some(0))
    }

    pub(crate) fn replicas_required(&self) -> Status {
        Status::bad_request(format!(
            "the spec replicas field \".{}\" cannot be empty",
            self.spec.join(".")
        ))
    }
}

fn value_at<'a>(object: &'a Value, path: &[String]) -> &'a Value {
    path.iter().fold(object, |value, key| &value[key])
}

/// Returns the Scale of a workload.
pub(crate) fn from_parent(paths: &ScalePaths, parent: &Value) -> Result<Value> {
    let missing = || {
        Status::internal(&format!(
            "the spec replicas field \".{}\" does not exist",
            paths.spec.join(".")
        ))
    };
    Ok(build_scale(
        paths,
        parent,
        Some(paths.replicas(parent).ok_or_else(missing)?),
    ))
}

/// Returns the Scale that admission webhooks and policies see. A custom resource without replicas
/// gets a Scale without them instead of an error, so that it can still be scaled.
pub(crate) fn for_admission(paths: &ScalePaths, parent: &Value) -> Value {
    build_scale(paths, parent, paths.replicas(parent))
}

pub(crate) fn build_scale(paths: &ScalePaths, parent: &Value, replicas: Option<i64>) -> Value {
    let meta = &parent["metadata"];
    let mut metadata = Map::new();
    for field in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "creationTimestamp",
    ] {
        if !meta[field].is_null() {
            metadata.insert(field.into(), meta[field].clone());
        }
    }
    let mut status = json!({"replicas": value_at(parent, &paths.status).as_i64().unwrap_or(0)});
    let selector = match &paths.selector {
        None => selector_to_string(&parent["spec"]["selector"]),
        Some(path) if path.is_empty() => String::new(),
        Some(path) => value_at(parent, path)
            .as_str()
            .unwrap_or_default()
            .to_owned(),
    };
    if !selector.is_empty() {
        status["selector"] = json!(selector);
    }
    let spec = replicas.map_or_else(|| json!({}), |replicas| json!({"replicas": replicas}));
    json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}

/// Returns the parent with the Scale's replicas. The Scale's resourceVersion and UID become
/// preconditions.
pub(crate) fn set_replicas(
    paths: &ScalePaths,
    live: Option<&Value>,
    scale: &Value,
    name: &str,
) -> Result<Value> {
    let mut new = live.cloned().unwrap_or_default();
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    if replicas < 0 {
        let mut errors = Errors::default();
        errors.invalid(
            &Path::new("spec.replicas"),
            replicas,
            "must be greater than or equal to 0",
        );
        return Err(Status::invalid_kind("autoscaling", "Scale", name, &errors));
    }
    for field in ["resourceVersion", "uid"] {
        if scale["metadata"][field]
            .as_str()
            .is_some_and(|t| !t.is_empty())
        {
            json::copy_at(&mut new, scale, &["metadata", field]);
        }
    }
    json::set_at(
        &mut new,
        &paths.spec.iter().map(String::as_str).collect::<Vec<_>>(),
        json!(replicas),
    );
    Ok(new)
}

/// Formats a LabelSelector, or the plain map of a ReplicationController, as a selector string.
fn selector_to_string(selector: &Value) -> String {
    let structured = selector["matchLabels"].is_object() || selector["matchExpressions"].is_array();
    let text = if structured {
        format_object(selector)
    } else {
        format_object(&json!({ "matchLabels": selector }))
    };
    text.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_formatted_as_strings() {
        let selector = json!({
            "matchLabels": { "app": "x" },
            "matchExpressions": [
                { "key": "tier", "operator": "In", "values": ["b", "a"] },
                { "key": "z", "operator": "DoesNotExist" },
            ],
        });
        assert_eq!(selector_to_string(&selector), "app=x,tier in (a,b),!z");
        assert_eq!(selector_to_string(&json!({"b": "2", "a": "1"})), "a=1,b=2");
        assert_eq!(selector_to_string(&Value::Null), "");
    }

    #[test]
    fn scale_update_sets_replicas_and_preconditions() {
        let replicas_path = |a: &str| vec![a.to_owned(), "replicas".to_owned()];
        let paths = ScalePaths {
            spec: replicas_path("spec"),
            status: replicas_path("status"),
            selector: None,
        };
        let live =
            json!({"metadata": {"name": "d", "resourceVersion": "5"}, "spec": {"replicas": 1}});
        let new = set_replicas(
            &paths,
            Some(&live),
            &json!({"metadata": {"resourceVersion": "4"}, "spec": {"replicas": 3}}),
            "d",
        )
        .unwrap();
        assert_eq!(
            new,
            json!({"metadata": {"name": "d", "resourceVersion": "4"}, "spec": {"replicas": 3}})
        );
        let error =
            set_replicas(&paths, Some(&live), &json!({"spec": {"replicas": -1}}), "d").unwrap_err();
        assert_eq!(
            error.message,
            "Scale.autoscaling \"d\" is invalid: spec.replicas: Invalid value: -1: must be \
             greater than or equal to 0"
        );
    }
}
