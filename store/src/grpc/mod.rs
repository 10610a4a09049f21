//! The etcd v3 gRPC services, one module each. All are thin adapters over [`Service`].
//!
//! - `kv`, `watch`, `lease`, `cluster`, `auth`: the `etcdserverpb` services of the same names.
//! - `range_stream`: `KV.RangeStream`.
//! - `maintenance`, `snapshot`: `etcdserverpb.Maintenance`.
//! - `lock`, `election`: `v3lockpb.Lock` and `v3electionpb.Election`, both built on `wait_queue`.
//! - `leadership`: `kontiki.store.v1.Leadership`, the members' election history.
//! - `authz`: the authorization that each RPC requires while auth is enabled.
//! - `memory`: reads and transactions within the caller's share of the server's memory.
//! - `fast_path`: a cheaper way to serve `Range`, `Put` and `Txn`.
//! - `middleware`, `message_counter`: tracing spans, metrics, the `hasleader` check and the
//!   restrictions on learners, applied to every RPC that goes through the router.

mod auth;
mod authz;
mod cluster;
mod election;
pub(crate) mod fast_path;
mod kv;
mod leadership;
mod lease;
mod lock;
mod maintenance;
pub(crate) mod memory;
mod message_counter;
mod middleware;
mod range_stream;
mod snapshot;
#[cfg(test)]
mod tests;
mod wait_queue;
mod watch;
mod write_response;

use std::sync::Arc;

use kontiki_base::ids::Revision;
use kontiki_proto::convert::error::EtcdError;
use kontiki_proto::etcd::{etcdserverpb as pb, v3electionpb, v3lockpb};
#[cfg(test)]
pub(crate) use middleware::SERVICES;
pub(crate) use middleware::is_rpc_tracing_enabled;
use tonic::Status;
use tonic::service::Routes;

use crate::config::RequestLimits;
use crate::metrics::RpcLabels;
use crate::raft::Role;
use crate::service::Service;

/// How much larger than `max_request_bytes` a gRPC message may be.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// Returns the size limit for received gRPC messages.
pub(crate) const fn max_message_bytes(limits: RequestLimits) -> usize {
    limits.max_request_bytes + MESSAGE_OVERHEAD_BYTES
}

/// Implements all gRPC services of one member.
#[derive(Clone)]
pub(crate) struct Api {
    service: Arc<Service>,
}

impl Api {
    /// Returns a response header that reports `revision`.
    #[allow(
        clippy::unnecessary_wraps,
        reason = "response messages take an optional header"
    )]
    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        let raft = self.service.status.borrow();
        Some(pb::ResponseHeader {
            cluster_id: raft.cluster_id,
            member_id: raft.id.get(),
            revision: revision.get(),
            raft_term: raft.term.get(),
        })
    }

    /// Returns a response header that reports the store's current revision.
    fn current_header(&self) -> Option<pb::ResponseHeader> {
        self.header(self.service.revision())
    }

    /// Fails if this member is a learner. Learners serve only a few RPCs.
    fn ensure_not_learner(&self) -> Result<(), Status> {
        if self.service.status.borrow().role == Role::Learner {
            Err(EtcdError::NotForLearner.status())
        } else {
            Ok(())
        }
    }
}

/// Builds one router for all gRPC services, wrapped in the middleware.
pub(crate) fn router(service: &Arc<Service>) -> axum::Router {
    let api = Api {
        service: Arc::clone(service),
    };
    let message_bytes = max_message_bytes(service.request_limits);
    macro_rules! serve {
        ($server:path) => {
            <$server>::new(api.clone())
                .max_decoding_message_size(message_bytes)
                .max_encoding_message_size(usize::MAX)
        };
    }
    let (_, health) = tonic_health::server::health_reporter();
    let routes = Routes::new(serve!(pb::kv_server::KvServer<Api>))
        .add_service(watch::WatchService { api: api.clone() })
        .add_service(serve!(pb::lease_server::LeaseServer<Api>))
        .add_service(serve!(pb::cluster_server::ClusterServer<Api>))
        .add_service(serve!(pb::maintenance_server::MaintenanceServer<Api>))
        .add_service(serve!(pb::auth_server::AuthServer<Api>))
        .add_service(serve!(v3lockpb::lock_server::LockServer<Api>))
        .add_service(serve!(v3electionpb::election_server::ElectionServer<Api>))
        .add_service(serve!(
            kontiki_proto::store::leadership_server::LeadershipServer<Api>
        ))
        .add_service(health);
    init_rpc_metrics(service);
    let layer = axum::middleware::from_fn_with_state(Arc::clone(service), middleware::handle_rpc);
    routes.prepare().into_axum_router().layer(layer)
}

/// Initializes the counters of every RPC to zero.
fn init_rpc_metrics(service: &Service) {
    let codes = || (0..=16).map(|code| middleware::go_code_name(tonic::Code::from_i32(code)));
    for name in middleware::SERVICES {
        for method in kontiki_proto::methods_of(name) {
            let grpc_type = middleware::grpc_type_of(name, method);
            let rpc = RpcLabels {
                grpc_type,
                grpc_service: (*name).to_owned(),
                grpc_method: (*method).to_owned(),
            };
            service.metrics.init_rpc_counters(&rpc, codes());
        }
    }
}
