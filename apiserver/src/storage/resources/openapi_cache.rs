//! The OpenAPI documents of one set of resource types, generated on first use.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;
use kontiki_base::limits;
use kontiki_registry::openapi::{self, gnostic, v2};
use kontiki_registry::resource_table::Registry;
use parking_lot::Mutex;

/// The OpenAPI documents that have been generated so far.
#[derive(Debug, Default)]
pub(crate) struct OpenApiCache {
    v2: OnceLock<V2Document>,
    /// Keyed by the path below `/openapi/v3/`.
    v3: Mutex<BTreeMap<String, Bytes>>,
}

impl OpenApiCache {
    pub(crate) fn v2_document(&self, registry: &Registry) -> &V2Document {
        self.v2.get_or_init(|| {
            let document = v2::document(registry);
            V2Document {
                json: document.to_string().into(),
                protobuf: gnostic::encode(&document).into(),
            }
        })
    }

    /// Returns the document of a group version; `None` if that is not served.
    pub(crate) fn v3_document(
        &self,
        registry: &Registry,
        group: &str,
        version: &str,
    ) -> Option<Bytes> {
        let key = openapi::group_version_path(group, version);
        let cache = || self.v3.lock();
        if let Some(document) = cache().get(&key) {
            return Some(document.clone());
        }
        let document = Bytes::from(openapi::document(registry, group, version)?.to_string());
        let mut cache = cache();
        if cache.values().map(Bytes::len).sum::<usize>() + document.len()
            <= limits::MAX_OPENAPI_CACHE_BYTES
        {
            cache.insert(key, document.clone());
        }
        Some(document)
    }
}

/// The OpenAPI v2 document in both encodings.
#[derive(Debug)]
pub(crate) struct V2Document {
    pub(crate) json: Bytes,
    pub(crate) protobuf: Bytes,
}
