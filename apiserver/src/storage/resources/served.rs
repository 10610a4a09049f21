//! [`ServedResources`]: an immutable snapshot of the resource types that are served.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kontiki_base::object::Gvk;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_typed::service::Services;

use super::custom::CustomResourceInfo;
use super::openapi_cache::OpenApiCache;

/// All served resources: the built-in ones and those that CRDs add.
#[derive(Debug)]
pub(crate) struct ServedResources {
    pub(crate) registry: Arc<Registry>,
    pub(crate) openapi: OpenApiCache,
    pub(crate) custom_resources: BTreeMap<Gvk, Arc<CustomResourceInfo>>,
    typed_services: OnceLock<Services>,
}

impl ServedResources {
    /// Returns only the built-in resources.
    pub(crate) fn builtin() -> Self {
        Self::new(Registry::builtin(), BTreeMap::new())
    }

    pub(crate) fn new(
        registry: Registry,
        custom_resources: BTreeMap<Gvk, Arc<CustomResourceInfo>>,
    ) -> Self {
        Self {
            registry: Arc::new(registry),
            openapi: OpenApiCache::default(),
            custom_resources,
            typed_services: OnceLock::new(),
        }
    }

    /// Returns the typed gRPC service of each resource type.
    pub(crate) fn typed_services(&self) -> &Services {
        self.typed_services
            .get_or_init(|| Services::new(&self.registry))
    }

    /// Returns the custom resource data of a resource type, or `None` for a built-in one.
    pub(crate) fn custom_resource(
        &self,
        resource_type: &ResourceType,
    ) -> Option<Arc<CustomResourceInfo>> {
        if self.custom_resources.is_empty() {
            None
        } else {
            self.custom_resources.get(&resource_type.gvk()).cloned()
        }
    }
}
