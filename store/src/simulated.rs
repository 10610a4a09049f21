//! A complete store member for simulations: storage and network are injected, and it opens no
//! listeners.
//!
//! It also exposes internal state to the simulation's checkers.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::env::Task;
use kontiki_base::ids::{LogIndex, MemberId};
use kontiki_base::kv::Kv;
use kontiki_base::net::{PeerHandler, PeerNet};

use crate::auth::TokenStore;
use crate::config::StoreConfig;
use crate::engine::Engine;
use crate::engine::space::{SpaceLimits, UnlimitedSpace};
use crate::error::StoreError;
use crate::lease::expiry::LeaseTracker;
use crate::metrics::Metrics;
use crate::metrics::meter::Meter;
use crate::raft::node::{InitialMember, RaftConfig, RaftNode, Storage};
use crate::raft::probe::{LogProbe, RaftProbe};
use crate::raft::{ApplySink, Consensus};
use crate::read::{ViewSource, Workers};
use crate::server::assembly::{
    ApplyFanout, ConsensusParts, EngineViews, SharedState, build_service, read_tip,
};
use crate::service::local_kv::LocalStoreKv;
use crate::service::{MembershipApi, Service};
use crate::watch::WatchHub;
use crate::watch::hub::{HubLimits, StoreRevisions};
use crate::write::quota::ApplyStatus;

/// The injected dependencies of a [`Member`].
pub struct MemberDeps {
    /// Durable storage: [`Storage::Parts`], run inline.
    pub storage: Storage,
    /// The peer transport.
    pub net: Arc<dyn PeerNet>,
    /// Receives every applied batch before any other sink does.
    pub observer: Option<Arc<dyn ApplySink>>,
}

/// A running member. Dropping it stops nothing: the simulation terminates the simulated process
/// that it runs in.
pub struct Member {
    node: Arc<RaftNode>,
    service: Arc<Service>,
    tasks: Vec<Task>,
}

impl Member {
    /// Starts a member and returns before a leader is known. The listen addresses in `config` are
    /// ignored. Must be called inside a tokio runtime, whose clock may be simulated.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, Raft cannot start or the state cannot be read.
    pub fn start(
        config: StoreConfig,
        deps: MemberDeps,
    ) -> BoxFuture<'static, Result<Self, StoreError>> {
        // Boxing the future here makes its code (mostly Raft) compile once, with this crate's
        // settings, instead of in every crate that starts a member.
        Box::pin(Self::start_inner(config, deps))
    }

    async fn start_inner(config: StoreConfig, deps: MemberDeps) -> Result<Self, StoreError> {
        config.validate()?;
        let token_provider = config.auth.token_provider()?;
        let metrics = Arc::new(Metrics::new(false));
        let empty_tip = StoreRevisions {
            revision: kontiki_mvcc::INITIAL_REVISION,
            compact: kontiki_mvcc::NEVER_COMPACTED,
        };
        let shared = SharedState {
            hub: WatchHub::new(HubLimits::default(), empty_tip, Arc::clone(&metrics)),
            lease_tracker: Arc::new(LeaseTracker::default()),
            metrics,
            apply_status: Arc::new(ApplyStatus::default()),
            token_store: Arc::new(TokenStore::new(config.auth.token_ttl)),
            token_provider,
        };
        let sink = ApplyFanout {
            hub: Arc::clone(&shared.hub),
            lease_tracker: Arc::clone(&shared.lease_tracker),
            token_store: Arc::clone(&shared.token_store),
            env: Arc::clone(&config.env),
            apply_status: Arc::clone(&shared.apply_status),
            observer: deps.observer,
        };
        let client_urls_of = |name: &str| {
            if *name == config.name {
                config.advertise_client_urls.clone()
            } else {
                Vec::new()
            }
        };
        let initial_member = |(name, peer_urls): &(String, Vec<String>)| InitialMember {
            name: name.clone(),
            peer_urls: peer_urls.clone(),
            client_urls: client_urls_of(name),
        };
        let node = RaftNode::start(RaftConfig {
            name: config.name.clone(),
            initial_cluster: config.initial_cluster.iter().map(initial_member).collect(),
            cluster_token: config.cluster_token.clone(),
            join: config.join,
            id: None,
            storage: Some(deps.storage),
            net: deps.net,
            env: Arc::clone(&config.env),
            sink: Arc::new(sink),
            timings: config.timings.clone(),
            meter: Some(Meter::new(
                Arc::clone(&config.env),
                Arc::clone(&shared.metrics),
            )),
            space_limits: SpaceLimits {
                disk: Arc::new(UnlimitedSpace),
                ..config.space_limits()
            },
        })
        .await?;
        let views: Arc<dyn ViewSource> = Arc::new(EngineViews(node.engine()));
        shared.hub.init_revisions(read_tip(&*views)?);
        let consensus = Arc::clone(&node) as Arc<dyn Consensus>;
        let parts = ConsensusParts {
            consensus,
            membership: Arc::clone(&node) as Arc<dyn MembershipApi>,
            views,
            workers: Workers::Inline,
        };
        let (service, lease_handler, tasks) = build_service(&config, parts, shared);
        node.set_leader_handler(lease_handler);
        Ok(Self {
            node,
            service,
            tasks,
        })
    }

    pub fn id(&self) -> MemberId {
        self.node.id()
    }

    /// Returns the handler for incoming peer messages.
    pub fn peer_handler(&self) -> Arc<dyn PeerHandler> {
        self.node.handler()
    }

    /// Returns the router of the client port: etcd's gRPC services and the HTTP endpoints.
    pub fn router(&self) -> axum::Router {
        crate::http::router(&self.service)
    }

    /// Returns an in-process client.
    pub fn kv(&self) -> Arc<dyn Kv> {
        Arc::new(LocalStoreKv::new(Arc::clone(&self.service)))
    }

    pub const fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// Returns the consensus interface, for example to change the membership.
    pub fn consensus(&self) -> Arc<dyn Consensus> {
        Arc::clone(&self.node) as Arc<dyn Consensus>
    }

    /// Returns the state machine's storage engine.
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.node.engine()
    }

    /// Returns the current internal Raft state.
    pub fn probe(&self) -> RaftProbe {
        self.node.probe()
    }

    /// Describes the log entries from index `from` onwards.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn probe_log(&self, from: LogIndex) -> Result<Vec<LogProbe>, StoreError> {
        self.node
            .probe_log(from)
            .map_err(|error| StoreError::State(error.to_string()))
    }

    /// Hashes all replicated state. Members at the same applied index have the same hash.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn state_hash(&self) -> Result<u64, StoreError> {
        kontiki_mvcc::state_hash(&*self.node.engine().snapshot())
            .map_err(|error| StoreError::State(error.to_string()))
    }

    /// Shuts down gracefully: transfers leadership, closes watches, then flushes and closes
    /// storage.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.service.hub.close();
            self.tasks.iter().for_each(Task::abort);
            self.service.consensus.shutdown().await;
        })
    }
}

/// Decodes a vote request and its response as (term, candidate, granted). Returns `None` for any
/// other messages.
pub fn decode_vote(request: &Bytes, response: &Bytes) -> Option<(u64, u64, bool)> {
    crate::raft::probe::decode_vote(request.clone(), response.clone())
}
