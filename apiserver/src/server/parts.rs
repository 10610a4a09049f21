//! Builds the parts of an API server from its configuration, lower layers first. This is the only
//! place that knows all of them.

use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_proto::memory::Budget;
use tokio_rustls::TlsConnector;

use super::config::{ApiConfig, ExtraMetrics};
use super::endpoints::Endpoints;
use super::health::checks::Health;
use super::health::grpc::report_health;
use super::router::{RestRouter, Router};
use super::security::SecurityConfig;
use crate::admission::AdmissionChain;
use crate::authn::credentials::StaticTokens;
use crate::authn::{Authenticator, TokenIssuer};
use crate::authz::Authorizer;
use crate::controllers::bootstrap::ServiceNetwork;
use crate::controllers::kubernetes_endpoints::ServerAddresses;
use crate::egress::Egress;
use crate::egress::tls::{ReloadableClientCert, insecure_node_connector, node_connector};
use crate::error::StartError;
use crate::extensions::aggregation::aggregator::AggregatedApis;
use crate::extensions::aggregation::front_proxy::FrontProxy;
use crate::extensions::{Aggregator, Converter};
use crate::faults::leases::FaultLeases;
use crate::filters::chain::HandlerChain;
use crate::filters::flow_control::work_estimator::FlowControlFilter;
use crate::filters::max_in_flight::InFlightLimiter;
use crate::grpc::GrpcApi;
use crate::grpc::rest_bridge::RestBridge;
use crate::grpc::router::GrpcRouter;
use crate::history::History;
use crate::history::health::RecorderHealth;
use crate::history::retention::HistorySettings;
use crate::memory::allowance::Exhaustion;
use crate::metrics::Metrics;
use crate::rest::RestApi;
use crate::storage::Storage;
use crate::storage::encryption::store::EncryptedStore;
use crate::subresources::Subresources;
use crate::util::shutdown::Shutdown;
use crate::verbs::Verbs;
use crate::verbs::state::WriteLocks;

/// The parts of a running server that its handle or its background tasks use.
#[derive(Clone)]
pub(super) struct Parts {
    pub(super) env: Arc<dyn Env>,
    pub(super) shutdown: Shutdown,
    pub(super) security: Arc<SecurityConfig>,
    pub(super) advertise: Arc<ServerAddresses>,
    pub(super) service_network: tokio::sync::watch::Receiver<Option<ServiceNetwork>>,
    pub(super) front_proxy: Option<Arc<FrontProxy>>,
    /// The CA bundle that verified client certificates at startup.
    pub(super) client_ca_pem: Arc<[u8]>,
    pub(super) encrypted_store: Arc<EncryptedStore>,
    pub(super) storage: Arc<Storage>,
    pub(super) egress: Arc<Egress>,
    pub(super) issuer: Arc<TokenIssuer>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) verbs: Arc<Verbs>,
    pub(super) history_settings: Option<HistorySettings>,
    pub(super) recorder_health: Arc<RecorderHealth>,
    history: Arc<History>,
    pub(super) health: Arc<Health>,
    metrics: Arc<Metrics>,
    authenticator: Arc<Authenticator>,
    extra_metrics: Option<ExtraMetrics>,
    pub(super) client_memory: Budget,
    pub(super) server_name: String,
}

impl Parts {
    pub(super) fn new(config: ApiConfig, advertise: Vec<SocketAddr>) -> Result<Self, StartError> {
        let (node_tls, front_proxy) = client_credentials(&config)?;
        let env = config.env;
        let shutdown = Shutdown::default();
        let security = Arc::new(config.security);
        let metrics = Arc::new(Metrics::new());
        let encrypted_store = Arc::new(EncryptedStore {
            inner: config.kv,
            keyring: security.keyring.clone(),
        });
        let storage = Arc::new(Storage::new(encrypted_store.clone(), env.clone()));
        let front_proxy_cert = front_proxy.as_ref().map(|proxy| proxy.proxy_cert.clone());
        let kubelet_tls = front_proxy
            .as_ref()
            .filter(|_| security.kubelet_insecure_tls)
            .map(|proxy| insecure_node_connector(&proxy.client_cert))
            .transpose()?;
        let egress = Arc::new(Egress::new(
            env.clone(),
            storage.clone(),
            node_tls,
            kubelet_tls,
            front_proxy_cert,
            security.is_sandbox,
        ));
        let issuer = TokenIssuer::new(env.clone(), storage.clone(), config.issuers);
        let issuer = Arc::new(issuer.with_fixed_keys(security.token_keys.clone()));
        let authenticator = Arc::new(Authenticator {
            env: env.clone(),
            storage: storage.clone(),
            static_tokens: StaticTokens::new(config.tokens),
            issuer: issuer.clone(),
            authenticators: security.authenticators.clone(),
            token_webhook: security.token_webhook.clone(),
            reject_anonymous: security.reject_anonymous,
            exempt_prefix: security.exempt_prefix,
        });
        let authorizer = Arc::new(Authorizer::new(
            env.clone(),
            storage.clone(),
            security.authorizers.clone(),
        ));
        let converter = Arc::new(Converter {
            env: env.clone(),
            storage: storage.clone(),
            egress: egress.clone(),
        });
        let aggregator = Arc::new(Aggregator {
            env: env.clone(),
            shutdown: shutdown.clone(),
            storage: storage.clone(),
            egress: egress.clone(),
            apis: AggregatedApis::default(),
            node_sessions: config.extra_routes,
        });
        let admission = Arc::new(AdmissionChain {
            env: env.clone(),
            storage: storage.clone(),
            egress: egress.clone(),
            converter: converter.clone(),
            authorizer: authorizer.clone(),
            dynamic: Arc::default(),
            plugins: security.admission_plugins.clone(),
            signer: security.signer.clone(),
            flow_control_enabled: security.flow_controller.settings.enabled,
            experiments_enabled: security.enable_experiments,
            node_ports: config.node_ports,
        });
        let verbs = Arc::new(Verbs {
            env: env.clone(),
            shutdown: shutdown.clone(),
            storage: storage.clone(),
            converter,
            authorizer: authorizer.clone(),
            admission,
            exhaustion: Exhaustion::default(),
            has_wrong_clock: false.into(),
            watchers: metrics.watchers.clone(),
            locks: WriteLocks::default(),
            recent_revisions: Default::default(),
            records_writers: config.history.is_some(),
        });
        let health = Arc::new(Health::new(
            &*env,
            shutdown.clone(),
            storage.clone(),
            config.extra_checks,
        ));
        Ok(Self {
            env,
            shutdown,
            security,
            advertise: Arc::new(advertise.into()),
            service_network: config.service_network,
            front_proxy: front_proxy.map(Arc::new),
            client_ca_pem: config.tls.client_ca_pem.into(),
            encrypted_store,
            storage,
            egress,
            issuer,
            authorizer,
            aggregator,
            history: Arc::new(History::new(verbs.clone())),
            history_settings: config.history,
            recorder_health: Arc::default(),
            verbs,
            health,
            metrics,
            authenticator,
            extra_metrics: config.extra_metrics,
            client_memory: config.client_memory,
            server_name: config.server_name,
        })
    }

    /// Builds the filters and the handlers behind them.
    pub(super) fn handler_chain(&self, extra_routes: Option<axum::Router>) -> HandlerChain<Router> {
        HandlerChain {
            env: self.env.clone(),
            storage: self.storage.clone(),
            metrics: self.metrics.clone(),
            audit: self.security.audit.clone(),
            authenticator: self.authenticator.clone(),
            in_flight: InFlightLimiter::new(limits::MAX_REQUESTS_IN_FLIGHT),
            budget: self.client_memory.clone(),
            enable_experiments: self.security.enable_experiments,
            fault_leases: Arc::new(FaultLeases::new(self.env.clone(), self.shutdown.clone())),
            seeded_faults: self.security.seeded_faults.clone(),
            flow_control: FlowControlFilter {
                env: self.env.clone(),
                storage: self.storage.clone(),
                controller: self.security.flow_controller.clone(),
            },
            offload: Arc::default(),
            authorizer: self.authorizer.clone(),
            handler: self.router(extra_routes),
        }
    }

    fn router(&self, extra_routes: Option<axum::Router>) -> Router {
        let subresources = Arc::new(Subresources {
            env: self.env.clone(),
            storage: self.storage.clone(),
            authenticator: self.authenticator.clone(),
            issuer: self.issuer.clone(),
            authorizer: self.authorizer.clone(),
            admission: self.verbs.admission.clone(),
            aggregator: self.aggregator.clone(),
            verbs: self.verbs.clone(),
        });
        let rest = Arc::new(RestRouter {
            storage: self.storage.clone(),
            aggregator: self.aggregator.clone(),
            endpoints: self.endpoints(),
            rest: Arc::new(self.rest(subresources.clone())),
        });
        Router {
            grpc: self.grpc(subresources, &rest, extra_routes),
            rest,
        }
    }

    fn endpoints(&self) -> Endpoints {
        Endpoints {
            storage: self.storage.clone(),
            aggregator: self.aggregator.clone(),
            issuer: self.issuer.clone(),
            health: self.health.clone(),
            metrics: self.metrics.clone(),
            security: self.security.clone(),
            extra_metrics: self.extra_metrics.clone(),
            advertise: self.advertise.clone(),
        }
    }

    fn rest(&self, subresources: Arc<Subresources>) -> RestApi {
        RestApi {
            env: self.env.clone(),
            shutdown: self.shutdown.clone(),
            storage: self.storage.clone(),
            verbs: self.verbs.clone(),
            history: self.history.clone(),
            subresources,
            egress: self.egress.clone(),
            authorizer: self.authorizer.clone(),
            admission: self.verbs.admission.clone(),
        }
    }

    /// Builds the gRPC services, and spawns the task that feeds the health service.
    fn grpc(
        &self,
        subresources: Arc<Subresources>,
        rest: &Arc<RestRouter>,
        extra: Option<axum::Router>,
    ) -> GrpcRouter {
        let (reporter, health_service) = tonic_health::server::health_reporter();
        let report = report_health(self.health.clone(), self.env.clone(), reporter);
        self.env.spawn("grpc-health", Box::pin(report));
        let api = GrpcApi {
            shutdown: self.shutdown.clone(),
            storage: self.storage.clone(),
            authorizer: self.authorizer.clone(),
            verbs: self.verbs.clone(),
            history: self.history.clone(),
            subresources,
            aggregator: self.aggregator.clone(),
            bridge: RestBridge {
                storage: self.storage.clone(),
                authorizer: self.authorizer.clone(),
                handler: rest.clone(),
                rest: rest.rest.clone(),
            },
        };
        GrpcRouter::new(api, health_service, extra)
    }
}

/// Returns the connector for node agents and the identity for aggregated API servers. Both need the
/// server's client certificate.
fn client_credentials(
    config: &ApiConfig,
) -> Result<(Option<TlsConnector>, Option<FrontProxy>), StartError> {
    let Some(identity) = &config.node_client else {
        return Ok((None, None));
    };
    let client_cert = ReloadableClientCert::new(identity)?;
    let node_tls = node_connector(&identity.ca_pem, &client_cert)?;
    let dedicated = config.security.front_proxy.borrow();
    let client_cas = &config.tls.client_ca_pem;
    let front_proxy = FrontProxy::new(identity, dedicated.as_ref(), &client_cert, client_cas)?;
    Ok((Some(node_tls), front_proxy))
}
