//! The four PATCH formats of the Kubernetes API, and field ownership (`metadata.managedFields`).
//!
//! - [`json`](mod@json): JSON patch (RFC 6902). `json_operation` applies one operation.
//! - [`merge`](mod@merge): JSON merge patch (RFC 7386).
//! - [`strategic`](mod@strategic): strategic merge patch.
//! - [`apply`](mod@apply): server-side apply.
//! - [`managed`]: `metadata.managedFields`, and how writes other than apply change ownership.
//! - [`scale`]: ownership of the replicas field through the `scale` subresource.
//! - [`field_set`]: sets of field paths and their `fieldsV1` encoding.
//! - [`merge_schema`]: list types and merge keys of built-in kinds and custom resources.

pub mod apply;
pub mod field_set;
pub mod json;
mod json_operation;
pub mod managed;
pub mod merge;
pub mod merge_schema;
pub mod scale;
mod step_budget;
pub mod strategic;
mod typed;

pub use apply::{ApplyError, ConflictCause, apply, apply_as};
pub use json::json;
use kontiki_base::Code;
pub use managed::{FieldWriter, Operation, update_managed_fields};
pub use merge::merge;
pub use strategic::strategic;

/// The format of a PATCH request body, selected by its `Content-Type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// `application/json-patch+json`.
    Json,
    /// `application/merge-patch+json`.
    Merge,
    /// `application/strategic-merge-patch+json`.
    Strategic,
    /// `application/apply-patch+yaml`.
    ApplyYaml,
}

impl PatchType {
    /// All patch types, in the order in which the API server lists the media types that it accepts.
    pub const ALL: [Self; 4] = [Self::Json, Self::Merge, Self::Strategic, Self::ApplyYaml];

    pub const fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json-patch+json",
            Self::Merge => "application/merge-patch+json",
            Self::Strategic => "application/strategic-merge-patch+json",
            Self::ApplyYaml => "application/apply-patch+yaml",
        }
    }

    /// Parses a `Content-Type`, ignoring its parameters.
    pub fn from_media_type(text: &str) -> Option<Self> {
        let media_type = text.split(';').next().unwrap_or("").trim();
        Self::ALL
            .into_iter()
            .find(|t| t.media_type().eq_ignore_ascii_case(media_type))
    }
}

/// Why a patch could not be applied. The variant decides the status code, as in kube-apiserver.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch itself is malformed.
    #[error("{0}")]
    Malformed(String),
    /// The patch is well formed but cannot be applied to this object.
    #[error("{0}")]
    DoesNotApply(String),
    /// The patch exceeds a limit on operations or bytes.
    #[error("{0}")]
    TooLarge(String),
    /// An error in the patch that kube-apiserver reports as an internal error (status 500).
    #[error("{0}")]
    Unmergeable(String),
}

impl PatchError {
    /// Returns the error code, from which the REST and gRPC front ends derive their status.
    pub const fn code(&self) -> Code {
        match self {
            Self::Malformed(_) => Code::BadRequest,
            Self::DoesNotApply(_) => Code::Invalid,
            Self::TooLarge(_) => Code::TooLarge,
            Self::Unmergeable(_) => Code::Internal,
        }
    }
}

/// Returns the name that Go's JSON decoder uses for the type of a value.
fn go_json_type(value: &kontiki_tree::Value) -> &'static str {
    use kontiki_tree::Value;
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Formats a value like Go's `%v`, to match kube-apiserver's error messages.
fn go_format(value: &kontiki_tree::Value) -> String {
    use kontiki_tree::Value;
    match value {
        Value::Null => "<nil>".into(),
        Value::String(text) => text.to_string(),
        Value::Array(list) => format!(
            "[{}]",
            list.iter().map(go_format).collect::<Vec<_>>().join(" ")
        ),
        Value::Object(map) => {
            let mut fields: Vec<_> = map.iter().collect();
            fields.sort_by_key(|(key, _)| key.as_str());
            format!(
                "map[{}]",
                fields
                    .into_iter()
                    .map(|(k, v)| format!("{k}:{}", go_format(v)))
                    .collect::<Vec<_>>()
                    .join(" ")
            )
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::object::Gvk;
    use kontiki_tree::{Value, json};
    use proptest::prelude::*;

    use super::*;

    /// Generates JSON from the keys and values that have a special meaning in patches.
    fn patch_like_json() -> impl Strategy<Value = Value> {
        let keyword = prop_oneof![
            Just("$patch"),
            Just("$retainKeys"),
            Just("$setElementOrder/containers"),
            Just("$deleteFromPrimitiveList/finalizers"),
            Just("delete"),
            Just("replace"),
            Just("spec"),
            Just("containers"),
            Just("name"),
            Just("ports"),
            Just("containerPort"),
            Just("metadata"),
            Just("finalizers"),
            Just("managedFields"),
            Just("apiVersion"),
            Just("kind"),
            Just("op"),
            Just("path"),
            Just("v1"),
            Just("Pod"),
        ];
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            (-2..3i64).prop_map(Value::from),
            keyword.clone().prop_map(Value::from)
        ];
        leaf.prop_recursive(5, 40, 5, move |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                proptest::collection::btree_map(
                    keyword.clone().prop_map(str::to_owned),
                    inner,
                    0..5
                )
                .prop_map(|m| Value::Object(m.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// Any patch on any document returns a result or an error.
        #[test]
        fn patches_never_panic(
            doc in patch_like_json(),
            patch in patch_like_json(),
            manager in "[a-b]"
        ) {
            let gvk = Gvk::from_api_version("v1", "Pod");
            let _ = strategic(&doc, &patch, &gvk);
            let _ = json(&doc, &patch);
            let _ = merge(&doc, &patch);
            let mut applied = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}});
            applied["spec"] = patch.clone();
            let _ = apply(
                Some(&doc),
                &applied,
                &gvk,
                &manager,
                true,
                "2026-01-01T00:00:00Z",
            );
            let mut new = patch;
            update_managed_fields(
                Some(&doc),
                &mut new,
                &gvk,
                &manager,
                Operation::Update,
                "",
                "2026-01-01T00:00:00Z",
            );
        }

        /// Applying the same configuration twice equals applying it once, and the result contains
        /// the applied fields.
        #[test]
        fn apply_is_idempotent(
            names in proptest::collection::btree_set("[a-e]", 0..4),
            images in proptest::collection::vec("[x-z]", 4),
            live in proptest::collection::btree_set("[a-e]", 0..4)
        ) {
            let gvk = Gvk::from_api_version("v1", "Pod");
            let pod = |names: &std::collections::BTreeSet<String>,
                       image: &dyn Fn(usize) -> String| {
                let containers: Vec<_> = names
                    .iter()
                    .enumerate()
                    .map(|(i, n)| {
                        json!({
                            "name": n,
                            "image": image(i),
                        })
                    })
                    .collect();
                json!({
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "metadata": { "name": "p" },
                    "spec": { "containers": containers },
                })
            };
            let base = apply(
                None,
                &pod(&live, &|_| "base".into()),
                &gvk,
                "first",
                false,
                "2026-01-01T00:00:00Z",
            )
            .unwrap();
            let config = pod(&names, &|i| images[i].clone());
            let once = apply(
                Some(&base),
                &config,
                &gvk,
                "second",
                true,
                "2026-01-01T00:00:01Z",
            )
            .unwrap();
            let twice = apply(
                Some(&once),
                &config,
                &gvk,
                "second",
                false,
                "2026-01-01T00:00:02Z",
            )
            .unwrap();
            prop_assert_eq!(&twice, &once);
            let actual = once["spec"]["containers"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            prop_assert_eq!(actual.len(), live.union(&names).count());
            for expected in config["spec"]["containers"].as_array().unwrap() {
                prop_assert!(actual.contains(expected));
            }
        }
    }
}
