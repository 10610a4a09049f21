//! The cluster's network settings on a server: the first server stores them, and every server reads
//! them and serves them to agents.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_apiserver::{SERVICE_ALLOCATION_KEY, ServiceNetwork};
use kontiki_base::kv::{Consistency, KvError, RangeReq};
use kontiki_base::{KeyRange, Revision};
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_proto::machine as pb;
use kontiki_proto::machine::cluster_info_server::{ClusterInfo, ClusterInfoServer};
use kontiki_store::service::Service;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::records::{NETWORK_KEY, Records};
use crate::client::network::NetworkRecord;
use crate::config::network::NetworkArgs;

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the settings of the cluster, or `None` if it is new.
async fn read(store: &Service, consistency: Consistency) -> Result<Option<ClusterNetwork>> {
    let get = async |key: &'static [u8]| {
        let request = RangeReq {
            consistency,
            ..RangeReq::new(KeyRange::single(key))
        };
        store
            .range(request)
            .await
            .map(|mut response| response.kvs.pop())
    };
    // Read this first: a new cluster writes it only after it has stored the settings.
    let has_services = get(SERVICE_ALLOCATION_KEY).await?.is_some();
    let stored = get(NETWORK_KEY.as_bytes()).await?;
    from_stored(stored.as_ref().map(|kv| &kv.value[..]), has_services)
}

/// Returns a cluster's settings, given the value of [`NETWORK_KEY`] and whether
/// [`SERVICE_ALLOCATION_KEY`] exists. A new cluster and a snapshot of Kubernetes have neither key.
pub fn from_stored(json: Option<&[u8]>, has_services: bool) -> Result<Option<ClusterNetwork>> {
    let Some(json) = json else {
        return Ok(has_services.then(crate::migrations::unstored_network));
    };
    let record: NetworkRecord = serde_json::from_slice(json).context(NETWORK_KEY)?;
    record.parse().map(Some)
}

async fn read_or_create(store: &Arc<Service>, args: &NetworkArgs) -> Result<ClusterNetwork> {
    // The settings never change, so the local replica is enough, and no quorum is needed.
    let mut existing = read(store, Consistency::Serializable).await?;
    if existing.is_none() {
        existing = read(store, Consistency::Linearizable).await?;
    }
    let is_new = existing.is_none();
    let network = args.resolve(existing)?;
    if is_new {
        let record = NetworkRecord::from(&network);
        Records(store.clone())
            .put(NETWORK_KEY, &record, Revision::ZERO)
            .await?;
    }
    Ok(network)
}

/// Waits for the cluster's settings, and stores those of the flags if the cluster is new.
///
/// # Errors
/// Fails if a flag contradicts the stored settings.
pub async fn establish(store: &Arc<Service>, args: &NetworkArgs) -> Result<ClusterNetwork> {
    loop {
        match read_or_create(store, args).await {
            Err(error) if error.is::<KvError>() => {
                tracing::debug!(%error, "cannot read the network settings; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Returns the part of the settings that the API server needs.
pub fn service_network(network: &ClusterNetwork) -> ServiceNetwork {
    ServiceNetwork {
        cidrs: network.service_cidrs.clone(),
        kubernetes_ip: network.kubernetes_ip(),
        dns_ip: network.dns_ip,
    }
}

/// The gRPC service `kontiki.machine.v1.ClusterInfo`. The API server has authenticated the caller.
struct ClusterInfoService(watch::Receiver<Option<ClusterNetwork>>);

#[tonic::async_trait]
impl ClusterInfo for ClusterInfoService {
    async fn get_network(&self, _: Request<pb::Nothing>) -> Result<Response<pb::Network>, Status> {
        let record = self.0.borrow().as_ref().map(NetworkRecord::from);
        record
            .map(|record| Response::new(record.into()))
            .ok_or_else(|| Status::unavailable("this server is waiting for its store"))
    }
}

pub fn routes(network: watch::Receiver<Option<ClusterNetwork>>) -> axum::Router {
    tonic::service::Routes::new(ClusterInfoServer::new(ClusterInfoService(network)))
        .into_axum_router()
        .reset_fallback()
}
