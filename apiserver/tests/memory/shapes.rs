//! The objects that cost the most for their size, and a CRD that accepts them.

use std::sync::Arc;

use kontiki_base::limits;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::structural::StructuralSchema;
use kontiki_tree::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Many labels, which every kind can have.
    Labels,
    /// One long string.
    Text,
    /// A list of tiny maps.
    Maps,
    /// A map of tiny maps, each of which is also in the managed fields.
    Fields,
    /// A list of numbers, far down.
    Deep,
}

impl Shape {
    pub(crate) const ALL: [Self; 5] = [
        Self::Labels,
        Self::Text,
        Self::Maps,
        Self::Fields,
        Self::Deep,
    ];

    /// Returns a merge patch that makes an object as large as the limits allow, divided by `divisor`.
    pub(crate) fn patch(self, divisor: usize) -> Value {
        let keyed = |count: usize, value: Value| {
            Value::from_iter((0..count / divisor).map(|n| (format!("k{n:x}"), value.clone())))
        };
        let content = match self {
            Self::Labels => return json!({"metadata": {"labels": keyed(98_000, json!(""))}}),
            Self::Text => json!("x".repeat(3_000_000 / divisor)),
            Self::Maps => json!(vec![
                json!({"a": 0});
                (limits::MAX_BODY_OBJECTS - 100) / divisor
            ]),
            Self::Fields => keyed(66_000, json!({"a": 0})),
            Self::Deep => {
                let numbers = json!(vec![0; (limits::MAX_BODY_VALUES - 1_000) / divisor]);
                (0..100).fold(numbers, |inner, _| Value::from_iter([("a", inner)]))
            }
        };
        json!({"spec": {"content": content}})
    }

    /// Each shape has a kind of its own, so that lists have only that shape.
    fn kind(self) -> String {
        format!("{self:?}Blob")
    }

    fn plural(self) -> String {
        self.kind().to_lowercase() + "s"
    }

    fn schema() -> Value {
        let part = json!({
            "type": "object",
            "properties": {
                "replicas": {"type": "integer"},
                "content": {"x-kubernetes-preserve-unknown-fields": true},
            },
        });
        json!({"type": "object", "properties": {"spec": part, "status": part}})
    }

    pub(crate) fn crd(self) -> Value {
        let scale =
            json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
        let version = json!({
            "name": "v1",
            "served": true,
            "storage": true,
            "schema": {"openAPIV3Schema": Self::schema()},
            "subresources": {"status": {}, "scale": scale},
            "selectableFields": [{"jsonPath": ".spec.replicas"}],
        });
        let names = json!({"kind": self.kind(), "plural": self.plural()});
        json!({
            "metadata": {"name": format!("{}.example.com", self.plural())},
            "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]},
        })
    }

    /// Returns the resource type of the CRD. A Deployment has the same verbs and subresources.
    pub(crate) fn resource_type(self) -> ResourceType {
        let deployments = Registry::builtin()
            .resource("apps", "v1", "deployments")
            .unwrap();
        let mut custom = ResourceType {
            group: "example.com".into(),
            plural: self.plural(),
            kind: self.kind(),
            custom_schema: Some(Arc::new(StructuralSchema::new(&Self::schema()))),
            ..ResourceType::clone(&deployments)
        };
        let kind = custom.gvk();
        custom
            .subresources
            .iter_mut()
            .find(|s| s.name == "status")
            .unwrap()
            .gvk = kind;
        custom
    }
}
