//! [`Aggregator`]: the APIs that extension API servers serve, and their discovery documents.

use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_base::problem::{Cause, Problem};
use kontiki_registry::aggregation::{self, RemoteApi};
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use parking_lot::RwLock;

use super::availability::AvailabilityMetrics;
use crate::egress::Egress;
use crate::request::path::Path;
use crate::storage::Storage;
use crate::util::shutdown::Shutdown;

/// An API group version that an extension API server serves.
#[derive(Clone, Debug)]
pub(crate) struct AggregatedApi {
    /// The name of its `APIService`.
    pub(crate) name: String,
    pub(crate) endpoint: ClientConfig,
    /// The `APIService` sets `insecureSkipTLSVerify`.
    pub(crate) skip_verify: bool,
    pub(crate) discovery: RemoteApi,
}

/// The aggregation layer.
pub(crate) struct Aggregator {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) shutdown: Shutdown,
    pub(crate) storage: Arc<Storage>,
    pub(crate) egress: Arc<Egress>,
    /// The aggregated APIs as of the last probe.
    pub(crate) apis: AggregatedApis,
    /// The node session service, if this server runs one. It provides resource usage samples.
    pub(crate) node_sessions: Option<axum::Router>,
}

/// The current list of aggregated APIs. Readers take a snapshot.
#[derive(Default)]
pub(crate) struct AggregatedApis {
    list: RwLock<Arc<Vec<AggregatedApi>>>,
    pub(crate) availability: AvailabilityMetrics,
}

impl AggregatedApis {
    pub(crate) fn snapshot(&self) -> Arc<Vec<AggregatedApi>> {
        self.list.read().clone()
    }

    pub(crate) fn set(&self, apis: Vec<AggregatedApi>) {
        *self.list.write() = Arc::new(apis);
    }
}

impl Aggregator {
    /// Reports the aggregated APIs whose last probe has failed.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let problem = |AggregatedApi { name, .. }: &AggregatedApi| {
            Problem::new(
                Cause::AggregatedApi,
                format!("cannot reach the aggregated API {name}"),
                format!("see `kubectl describe apiservice {name}`, and repair or delete it"),
            )
        };
        let apis = self.apis.snapshot();
        let unavailable = apis.iter().filter(|api| !api.discovery.is_available);
        unavailable.map(problem).collect()
    }

    /// Returns the aggregated API that serves `path`. Versions that this server serves itself take
    /// precedence.
    pub(crate) fn find_aggregated_api(&self, path: &Path) -> Option<AggregatedApi> {
        let apis = self.apis.snapshot();
        if apis.is_empty() {
            return None;
        }
        let (group, version) = match path {
            Path::Resource(path) => (path.group.as_str(), path.version.as_str()),
            Path::NonResource(path) => path
                .strip_prefix("/openapi/v3")
                .unwrap_or(path)
                .strip_prefix("/apis/")?
                .split_once('/')?,
        };
        let api = apis
            .iter()
            .find(|api| api.discovery.group == group && api.discovery.version == version)?;
        (!self.storage.registry().has_version(group, version)).then(|| api.clone())
    }

    /// Returns the discovery information of the aggregated APIs, in priority order.
    pub(crate) fn aggregated_discovery(&self) -> Vec<RemoteApi> {
        let registry = self.storage.registry();
        let apis = self.apis.snapshot();
        let discovery = apis
            .iter()
            .map(|api| &api.discovery)
            .filter(|discovery| !registry.has_version(&discovery.group, &discovery.version));
        let mut sorted: Vec<RemoteApi> = discovery.cloned().collect();
        aggregation::sort_by_priority(&mut sorted);
        sorted
    }
}
