//! The typed service of each resource type, and its methods.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kontiki_base::object::Gvk;
use kontiki_registry::resource_table::{Registry, metrics_resource_types};
use kontiki_registry::resource_type::{self, ResourceType, VerbSet};
use kontiki_registry::status::Status;

use crate::codec::Codec;
use crate::custom::codec::CustomCodec;
use crate::names;

/// The subresources that carry no objects. `kontiki.api.v1.Streams` serves them.
const STREAM_SUBRESOURCES: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];

/// What a method does. Its name is the start of the method's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Apply,
    Delete,
    DeleteCollection,
}

/// Each verb, with the API verb that a resource must support for it.
const VERBS: [(Verb, resource_type::Verb); 9] = [
    (Verb::Get, resource_type::Verb::Get),
    (Verb::List, resource_type::Verb::List),
    (Verb::Watch, resource_type::Verb::Watch),
    (Verb::Create, resource_type::Verb::Create),
    (Verb::Update, resource_type::Verb::Update),
    (Verb::Patch, resource_type::Verb::Patch),
    (Verb::Apply, resource_type::Verb::Patch),
    (Verb::Delete, resource_type::Verb::Delete),
    (
        Verb::DeleteCollection,
        resource_type::Verb::DeleteCollection,
    ),
];

#[derive(Clone, Debug)]
pub struct Method {
    /// The verb and the subresource, such as `Get` or `UpdateStatus`.
    pub name: String,
    pub verb: Verb,
    /// Empty for the object itself.
    pub subresource: String,
    /// The kind of the objects in the request and the response.
    pub kind: Gvk,
}

impl Method {
    /// Returns whether the response is empty, because the request's object is only an instruction.
    pub fn returns_nothing(&self) -> bool {
        matches!(
            (self.kind.group.as_str(), self.kind.kind.as_str()),
            ("", "Binding") | ("policy", "Eviction")
        )
    }
}

/// The service of one resource type.
#[derive(Debug)]
pub struct Service {
    pub package: String,
    /// The name within the package, such as `Deployments`.
    pub name: String,
    pub resource_type: Arc<ResourceType>,
    pub methods: Vec<Method>,
    /// Built on first use, because most custom resources have no typed client.
    custom_codec: OnceLock<Result<Codec, Status>>,
}

impl Service {
    fn new(resource_type: Arc<ResourceType>) -> Self {
        let mut methods = methods_for("", &resource_type.gvk(), resource_type.verbs);
        for subresource in &resource_type.subresources {
            if !STREAM_SUBRESOURCES.contains(&subresource.name.as_str()) {
                methods.extend(methods_for(
                    &subresource.name,
                    &subresource.gvk,
                    subresource.verbs,
                ));
            }
        }
        Self {
            package: names::package(&resource_type),
            name: names::service(&resource_type.kind, &resource_type.plural),
            resource_type,
            methods,
            custom_codec: OnceLock::new(),
        }
    }

    /// Returns the name with its package, such as `kontiki.apps.v1.Deployments`.
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.package, self.name)
    }

    /// Returns whether a method's objects are custom resources. A Scale is not.
    pub(crate) fn is_custom(&self, method: &Method) -> bool {
        self.resource_type.custom_schema.is_some() && method.subresource != "scale"
    }

    /// Returns the codec of a method's objects.
    ///
    /// # Errors
    /// Fails if the kind has no message.
    pub fn codec(&self, method: &Method) -> Result<Codec, Status> {
        let schema = self.resource_type.custom_schema.as_ref();
        let Some(schema) = schema.filter(|_| self.is_custom(method)) else {
            return Codec::built_in(&method.kind)
                .ok_or_else(|| Status::internal(&format!("{} has no message", method.kind)));
        };
        let build = || {
            let name = names::type_name(&self.resource_type.kind);
            CustomCodec::new(&self.package, &name, schema.root())
                .map(|codec| Codec::Custom(Arc::new(codec)))
                .map_err(|error| Status::internal(&error.to_string()))
        };
        self.custom_codec.get_or_init(build).clone()
    }
}

fn methods_for(subresource: &str, kind: &Gvk, verbs: VerbSet) -> Vec<Method> {
    let suffix = match subresource {
        "" => String::new(),
        "ephemeralcontainers" => "EphemeralContainers".to_owned(),
        other => names::type_name(other),
    };
    let supported = VERBS.iter().filter(|(_, needed)| verbs.contains(*needed));
    supported
        .map(|(verb, _)| Method {
            name: format!("{verb:?}{suffix}"),
            verb: *verb,
            subresource: subresource.to_owned(),
            kind: kind.clone(),
        })
        .collect()
}

/// The services of a set of resource types, by their full names.
#[derive(Debug)]
pub struct Services(BTreeMap<String, Arc<Service>>);

impl Services {
    /// Returns the services of all types in `registry`, and of `metrics.k8s.io`.
    pub fn new(registry: &Registry) -> Self {
        let metrics = metrics_resource_types().into_iter().map(Arc::new);
        let types = registry.resource_types().cloned().chain(metrics);
        let services = types.map(|resource_type| Arc::new(Service::new(resource_type)));
        Self(services.map(|s| (s.full_name(), s)).collect())
    }

    pub fn get(&self, full_name: &str) -> Option<&Arc<Service>> {
        self.0.get(full_name)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.0.values()
    }
}
