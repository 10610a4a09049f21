//! A valid object of every built-in kind, and a valid body for each of its methods.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_registry::patch::merge;
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::{Value, json};
use kontiki_typed::service::{Method, Service, Services, Verb};

/// See the header of the samples file.
#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Sample {
    pub(crate) object: Value,
    #[serde(default)]
    pub(crate) subresources: BTreeMap<String, Value>,
    #[serde(default)]
    pub(crate) server_writes_status: bool,
}

pub(crate) struct Samples(pub(crate) BTreeMap<String, Sample>);

pub(crate) fn sample_key(resource_type: &ResourceType) -> String {
    format!("{} {}", resource_type.api_version(), resource_type.kind)
}

pub(crate) fn namespace_of(resource_type: &ResourceType) -> &'static str {
    if resource_type.namespaced {
        "default"
    } else {
        ""
    }
}

pub(crate) fn label_patch() -> Value {
    json!({"metadata": {"labels": {"changed": "true"}}})
}

/// Returns each verb of each subresource once, with a namespaced kind if one has it. A kind that
/// is not stored has a handler of its own, and so has one whose delete returns the object.
pub(crate) fn distinct_methods(services: &Services) -> Vec<(&Service, &Method)> {
    // A test server has no nodes, and so no metrics.
    let mut services = Vec::from_iter(
        services
            .iter()
            .filter(|s| s.resource_type.group != "metrics.k8s.io"),
    );
    services.sort_by_key(|s| {
        (
            !s.resource_type.namespaced,
            !s.resource_type.group.is_empty(),
        )
    });
    let all = services
        .into_iter()
        .flat_map(|s| s.methods.iter().map(move |method| (&**s, method)));
    let mut seen = BTreeSet::new();
    let distinct = all.filter(|(service, method)| {
        let resource_type = &service.resource_type;
        let own_handler = (!resource_type.is_stored()).then_some(&resource_type.kind);
        let returns_object =
            method.verb == Verb::Delete && resource_type.strategy.return_deleted_object;
        seen.insert((&method.name, own_handler, returns_object))
    });
    distinct.collect()
}

impl Samples {
    pub(crate) fn load() -> Self {
        let samples: Value =
            yaml_serde::from_str(include_str!("grpc_parity_samples.yaml")).unwrap();
        Self(kontiki_tree::from_value(samples).unwrap())
    }

    pub(crate) fn sample(&self, resource_type: &ResourceType) -> &Sample {
        &self.0[&sample_key(resource_type)]
    }

    pub(crate) fn sample_object(&self, resource_type: &ResourceType) -> Value {
        let mut object = self.sample(resource_type).object.clone();
        object["apiVersion"] = json!(resource_type.api_version());
        object["kind"] = json!(resource_type.kind);
        if resource_type.is_stored() && object["metadata"]["name"].is_null() {
            object["metadata"]["name"] = json!("sample");
        }
        object
    }

    pub(crate) fn request_body(
        &self,
        resource_type: &ResourceType,
        method: &Method,
        name: &str,
        live: &Value,
    ) -> Value {
        let subresources = &self.sample(resource_type).subresources;
        let change = match method.subresource.as_str() {
            "" => label_patch(),
            "scale" => json!({"spec": {"replicas": 7}}),
            other => subresources[other].clone(),
        };
        let identity = json!({
            "apiVersion": method.kind.api_version(),
            "kind": method.kind.kind,
            "metadata": {"name": name},
        });
        let base = match (method.verb, method.subresource.as_str()) {
            (Verb::Create, "") => return self.sample_object(resource_type),
            (Verb::Patch, _) => return change,
            (Verb::Apply, "") => self.sample_object(resource_type),
            (Verb::Create | Verb::Apply, _) | (Verb::Update, "scale") => identity,
            (Verb::Update, _) => live.clone(),
            _ => return Value::Null,
        };
        merge(&base, &change).unwrap()
    }
}
