//! Background tasks and graceful shutdown of a server: registration as a member, certificate
//! reloading, server discovery, revocation, CA rotation, upgrades and scheduled backups.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::future::join_all;
use kontiki_apiserver::{ApiConfig, ApiHandle, CheckFailure, SigningSettings, TlsConfig};
use kontiki_client::ApiConfig as ClientConfig;
use kontiki_cluster::backup::server::ServerBackups;
use kontiki_cluster::client::cert_manager::{publish_config, same_credentials};
use kontiki_cluster::config::policy::Policy;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::config::tls::load_client_config;
use kontiki_cluster::host::address::local_url;
use kontiki_cluster::lifecycle::installed::InstalledServer;
use kontiki_cluster::lifecycle::records::{Records, ServerRecord};
use kontiki_cluster::lifecycle::service::{MachinesService, OwnFitness};
use kontiki_cluster::lifecycle::{
    ca_rotation, cluster_key, membership, policy_record, revocation, witness_certs,
};
use kontiki_cluster::pki::ca::CaKind;
use kontiki_cluster::upgrade::MemberUpgrades;
use kontiki_store::config::Pem;
use kontiki_store::server::StoreHandle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::diagnosis;
use crate::fitness::Monitor;
use crate::fitness::local::READINESS_CHECK;

/// How often certificate files and server records are checked for changes.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the leader to remove a server from the `kubernetes` Service, and for nodes to apply
/// that change.
const DEFAULT_SHUTDOWN_DELAY_SECS: u16 = 3;

/// The state shared by the background tasks of one server.
pub(crate) struct ServerLifecycle<'a> {
    args: &'a ServerArgs,
    installed: Option<Arc<InstalledServer>>,
    upgrades: Option<MemberUpgrades>,
    records: Records,
    pub(crate) backups: Option<Arc<ServerBackups>>,
    clients: watch::Sender<Arc<ClientConfig>>,
    /// The node CA bundle. Empty unless the server is installed.
    node_ca: watch::Sender<Vec<u8>>,
    store_cas: Vec<Pem>,
    pub(crate) monitor: &'a Monitor,
    registered: AtomicBool,
    ready: Arc<AtomicBool>,
    shutting_down: Arc<AtomicBool>,
}

fn active_api_addrs(servers: &[ServerRecord]) -> Vec<SocketAddr> {
    servers
        .iter()
        .filter(|server| !server.stopped)
        .filter_map(|server| server.api)
        .collect()
}

fn fitness_reader(monitor: &Monitor) -> impl Fn() -> OwnFitness + use<> {
    let verdict = monitor.verdict();
    let state = monitor.state();
    move || {
        let verdict = verdict.borrow().clone();
        OwnFitness {
            unfit_members: verdict.describe_unfit(),
            has_wrong_clock: verdict.has_wrong_clock,
            unfit_reason: verdict.unfit_reason.map(|problem| problem.description),
            settings: state.borrow().fitness.settings.clone(),
        }
    }
}

impl<'a> ServerLifecycle<'a> {
    pub(crate) fn new(
        args: &'a ServerArgs,
        installed: Option<InstalledServer>,
        store: &StoreHandle,
        store_cas: Vec<Pem>,
        backups: Option<Arc<ServerBackups>>,
        monitor: &'a Monitor,
    ) -> Result<Self> {
        let mut endpoints = args.api_servers.clone();
        if endpoints.is_empty() {
            endpoints.push(local_url("https", args.listen_api));
        }
        let installed = installed.map(Arc::new);
        let records = Records(store.service().clone());
        Ok(Self {
            args,
            node_ca: watch::Sender::new(
                installed
                    .as_ref()
                    .map(|server| server.cas().trust_bundle(CaKind::Node).into())
                    .unwrap_or_default(),
            ),
            store_cas,
            monitor,
            upgrades: installed
                .clone()
                .map(|installed| MemberUpgrades::new(installed, records.clone())),
            installed,
            records,
            backups,
            clients: watch::Sender::new(Arc::new(load_client_config(&args.tls, endpoints)?)),
            registered: AtomicBool::new(false),
            ready: Arc::default(),
            shutting_down: Arc::default(),
        })
    }

    /// Returns the API client configuration for this process's controllers. They use this server
    /// first, and the others if it does not respond.
    pub(crate) fn client_config(&self) -> ClientConfig {
        ClientConfig::reloadable(
            self.clients.subscribe(),
            self.installed.is_some().then(|| self.node_ca.subscribe()),
        )
    }

    /// Subscribes to changes of the API client configuration.
    pub(crate) fn subscribe_client_config(&self) -> watch::Receiver<Arc<ClientConfig>> {
        self.clients.subscribe()
    }

    /// Adds the readiness checks for shutdown and fitness and, on an installed server, the node CA, the advertised
    /// addresses and the Machines service.
    pub(crate) async fn extend_api_config(&self, mut api: ApiConfig) -> ApiConfig {
        let shutting_down = self.shutting_down.clone();
        let check_not_stopping = move || {
            if shutting_down.load(Ordering::Relaxed) {
                Err(CheckFailure("this server is shutting down".into()))
            } else {
                Ok(())
            }
        };
        api.extra_checks
            .push(("staying", Arc::new(check_not_stopping)));
        let verdict = self.monitor.verdict();
        // Anonymous users can read the reason, so it has only the cause.
        let check_fit = move || match &verdict.borrow().unfit_reason {
            Some(problem) => Err(CheckFailure(format!(
                "{}: see `kontiki status`",
                problem.cause
            ))),
            None => Ok(()),
        };
        api.extra_checks
            .push((READINESS_CHECK, Arc::new(check_fit)));
        let Some(installed) = &self.installed else {
            return api;
        };
        cluster_key::load(&self.records, installed, api.security.ca_key_cipher()).await;
        revocation::apply(&self.records, installed).await;
        api.security.revoked_keys = installed.revoked_keys.clone();
        match installed.cas().front_proxy_identity() {
            Ok(identity) => api.security.set_front_proxy(identity),
            Err(error) => tracing::error!("cannot issue the front proxy certificate: {error:#}"),
        }
        api.tls.client_ca_pem.extend(self.node_ca.borrow().iter());
        api.node_client
            .iter_mut()
            .for_each(|identity| identity.ca_pem = self.node_ca.borrow().clone());
        api.advertise = active_api_addrs(&self.records.servers().await.unwrap_or_default());
        if api.advertise.is_empty() {
            api.advertise.extend(installed.api);
        }
        // Machines authenticate to this service themselves: with a token to join, and with their
        // key to renew.
        api.security
            .exempt_from_authn("/kontiki.machine.v1.Machines/");
        let service = MachinesService {
            installed: installed.clone(),
            records: self.records.clone(),
            ready: self.ready.clone(),
            policy: Policy::of(self.args),
            fitness: Box::new(fitness_reader(self.monitor)),
        };
        let upgrade_routes = self.upgrades.as_ref().map(|upgrades| {
            let verdict = self.monitor.verdict();
            upgrades.routes(move || verdict.borrow().describe_unfit())
        });
        api.extra_routes = Some(
            api.extra_routes
                .take()
                .unwrap_or_default()
                .merge(service.routes())
                .merge(upgrade_routes.unwrap_or_default()),
        );
        api
    }

    /// Fails unless this server is ready and fit.
    fn check_health(&self) -> Result<()> {
        ensure!(
            self.registered.load(Ordering::Relaxed),
            "it has not registered with the cluster"
        );
        ensure!(
            self.args.machine.witness || self.ready.load(Ordering::Relaxed),
            "its API server is not ready"
        );
        if let Some(problem) = &self.monitor.verdict().borrow().unfit_reason {
            bail!("it {}", problem.description);
        }
        Ok(())
    }

    /// Runs the background tasks forever. `api` is `None` on a witness.
    pub(crate) async fn run(&self, api: Option<&ApiHandle>) {
        let installed = self.installed.as_deref();
        let register_then_run = async {
            membership::register(
                &self.records,
                installed,
                self.args.member.advertise_client_url.as_deref(),
            )
            .await;
            let policy = api.and(installed).map(|_| Policy::of(self.args));
            if let Some(policy) = &policy {
                // The first backup must have it.
                policy_record::sync(&self.records, policy).await;
            }
            self.registered.store(true, Ordering::Relaxed);
            tokio::join!(
                join_all(
                    policy
                        .iter()
                        .map(|policy| policy_record::run(&self.records, policy))
                ),
                join_all(self.backups.iter().map(|backups| self.run_backups(backups))),
                join_all(installed.map(|installed| cluster_key::run(&self.records, installed))),
                join_all(installed.map(|installed| ca_rotation::run(&self.records, installed))),
            );
        };
        let check_health = || self.check_health();
        tokio::join!(
            Box::pin(register_then_run),
            join_all(
                self.upgrades
                    .iter()
                    .map(|upgrades| Box::pin(upgrades.run(&check_health)))
            ),
            join_all(
                installed.map(|installed| Box::pin(witness_certs::run(&self.records, installed)))
            ),
            join_all(installed.map(InstalledServer::run_renewal)),
            join_all(installed.map(|installed| revocation::run(&self.records, installed))),
            join_all(installed.map(|installed| {
                let port = self.args.listen_api.port();
                Box::pin(installed.supersession.watch_peers(&self.records.0, port))
            })),
            join_all(api.map(|api| self.sync_api_server(api))),
            join_all(api.map(|api| self.sync_verdict(api))),
            diagnosis::monitor_quorum(&self.records.0, |reason| api
                .iter()
                .for_each(|api| api.set_no_quorum_reason(reason.clone()))),
            std::future::pending::<()>(),
        );
    }

    async fn run_backups(&self, backups: &ServerBackups) {
        // The default directory shares its disk with the cluster key. Backups elsewhere outlive that,
        // and then open only with the recovery key.
        if self.args.backups().is_some_and(|it| !it.is_default) {
            cluster_key::wait_until_recoverable(&self.records).await;
        }
        backups.run(&self.records.0).await;
    }

    /// Loads changed certificates into the API server and, if it accepts them, into `next`.
    /// `last_attempt` holds the certificates that were tried last, whether or not they were
    /// accepted.
    fn reload_certificates(
        &self,
        api: &ApiHandle,
        next: &mut ClientConfig,
        last_attempt: &mut (ClientConfig, Option<SigningSettings>),
    ) -> Result<()> {
        let cas = self.installed.as_ref().map(|installed| installed.cas());
        let current = (
            load_client_config(&self.args.tls, next.endpoints.clone())?,
            self.args
                .security
                .signing_settings(&self.args.tls.ca, &self.store_cas)?,
        );
        if same_credentials(&current.0, &last_attempt.0) && current.1 == last_attempt.1 {
            return Ok(());
        }
        *last_attempt = current.clone();
        let (config, signer) = current;
        let node_ca: Vec<u8> = cas
            .as_ref()
            .map(|set| set.trust_bundle(CaKind::Node).into())
            .unwrap_or_default();
        let tls = TlsConfig {
            cert_pem: config.cert_pem.clone(),
            key_pem: config.key_pem.clone(),
            client_ca_pem: [&*config.ca_pem, &node_ca].concat(),
        };
        if let Some(cas) = &cas {
            api.set_front_proxy(cas.front_proxy_identity()?);
        }
        api.reload_certificates(
            &tls,
            if node_ca.is_empty() {
                &config.ca_pem
            } else {
                &node_ca
            },
            signer,
        )?;
        *next = config;
        self.node_ca.send_replace(node_ca);
        if let Some((installed, cas)) = self.installed.as_ref().zip(cas) {
            installed.active_step.send_replace(cas.step);
        }
        Ok(())
    }

    /// Keeps the certificates, advertised addresses, client endpoints and readiness flag up to
    /// date.
    async fn sync_api_server(&self, api: &ApiHandle) {
        let mut last_attempt = (ClientConfig::clone(&self.clients.borrow()), None);
        let mut last_error = None;
        loop {
            let mut next = ClientConfig::clone(&self.clients.borrow());
            let error_message = self
                .reload_certificates(api, &mut next, &mut last_attempt)
                .err()
                .map(|error| format!("{error:#}"));
            if let Some(error) = error_message
                .as_ref()
                .filter(|_| error_message != last_error)
            {
                tracing::warn!(
                    error,
                    "cannot load the changed certificates; keeping the previous ones"
                );
            }
            last_error = error_message;
            if let Some(installed) = &self.installed
                && let Ok(servers) = self.records.servers().await
                && !active_api_addrs(&servers).is_empty()
            {
                api.set_advertised_addresses(active_api_addrs(&servers));
                let others = servers
                    .iter()
                    .filter(|server| server.api != installed.api)
                    .filter_map(|server| server.api);
                next.endpoints.truncate(1);
                next.endpoints
                    .extend(others.map(|api| format!("https://{api}")));
            }
            publish_config(&self.clients, next);
            // `install` waits for this flag. Fitness is left out, because the first server of a
            // rolling change can be unfit until the second one has it too.
            self.ready.store(
                api.is_ready_except(READINESS_CHECK) && self.registered.load(Ordering::Relaxed),
                Ordering::Relaxed,
            );
            sleep(SYNC_INTERVAL).await;
        }
    }

    /// Tells the API server which servers belong in the `kubernetes` Service, and whether its clock is
    /// wrong. This has its own loop, because it must not wait for the store.
    async fn sync_verdict(&self, api: &ApiHandle) {
        let mut verdict = self.monitor.verdict();
        loop {
            api.set_endpoint_states(verdict.borrow_and_update().endpoints.clone());
            api.set_wrong_clock(verdict.borrow().has_wrong_clock);
            // The monitor's pulse reports that its thread has stopped.
            if verdict.changed().await.is_err() {
                return;
            }
        }
    }

    /// Marks this server as stopping, then keeps serving for the shutdown delay while clients move
    /// to other servers.
    pub(crate) async fn drain(self) {
        self.shutting_down.store(true, Ordering::Relaxed);
        self.ready.store(false, Ordering::Relaxed);
        let mut has_other_servers = false;
        if let Some(installed) = &self.installed {
            let published = timeout(
                self.records.0.election_timeout * 2,
                membership::publish_record(&self.records, installed, true),
            )
            .await;
            has_other_servers = matches!(published, Ok(Ok(())))
                && self
                    .records
                    .servers()
                    .await
                    .is_ok_and(|servers| !active_api_addrs(&servers).is_empty());
        }
        let seconds = self
            .args
            .machine
            .shutdown_delay
            .unwrap_or(if has_other_servers {
                DEFAULT_SHUTDOWN_DELAY_SECS
            } else {
                0
            });
        if seconds > 0 && self.records.0.raft_status().fatal.is_none() {
            tracing::info!(
                seconds,
                "shutting down; still serving while clients move to other servers"
            );
            sleep(Duration::from_secs(seconds.into())).await;
        }
    }
}
