//! What runs beside a server: it takes its place among the members, follows certificates and the other servers, backs up, and says goodbye.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use kontiki_apiserver::{ApiConfig, ApiHandle, SigningSettings, TlsConfig};
use kontiki_client::ApiConfig as ClientConfig;
use kontiki_proto::client::ClientTls;
use kontiki_store::config::Pem;
use kontiki_store::server::StoreHandle;
use kontiki_store::snapshot::fetch::Remote;
use kontiki_store::snapshot::place::Place;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::address::{own_first, own_url};
use super::args::MachineArgs;
use super::holder::{same_files, tell};
use super::installed::{Installed, Leaf};
use super::records::{Records, ServerRecord};
use super::service::Registrar;
use super::{diagnosis, membership, rotation};
use crate::cli::{ServerArgs, TlsArgs};
use crate::snapshot::cli::S3Args;
use crate::snapshot::schedule;
use crate::store::read;
use crate::trust::authorities::Ca;

/// How often files and records are looked at.
const LOOK: Duration = Duration::from_millis(500);
/// Time for the leader to take a server out of the Service `kubernetes`, and for nodes to follow.
const SHUTDOWN_DELAY: u16 = 3;

/// The upkeep of one server.
pub(crate) struct Upkeep<'a> {
    args: &'a ServerArgs,
    installed: Option<Arc<Installed>>,
    records: Records,
    backups: Option<Place>,
    clients: watch::Sender<Arc<ClientConfig>>,
    /// The authorities of nodes, if they have their own.
    node_ca: watch::Sender<Vec<u8>>,
    store_trusts: Vec<Pem>,
    settled: AtomicBool,
    ready: Arc<AtomicBool>,
    leaving: Arc<AtomicBool>,
}

/// A client of these servers, with the files that the flags name.
pub(crate) fn client(tls: &TlsArgs, endpoints: Vec<String>) -> Result<ClientConfig> {
    Ok(ClientConfig { endpoints, ca_pem: read(&tls.ca)?, cert_pem: read(&tls.cert)?, key_pem: read(&tls.key)?, transport: None })
}

fn serving(servers: &[ServerRecord]) -> Vec<SocketAddr> {
    servers.iter().filter(|server| !server.stopped).filter_map(|server| server.api).collect()
}

impl<'a> Upkeep<'a> {
    pub(crate) fn new(args: &'a ServerArgs, installed: Option<Installed>, store: &StoreHandle, store_trusts: Vec<Pem>) -> Result<Self> {
        let mut endpoints = own_first(args.api_servers.clone(), args.listen_api);
        if endpoints.is_empty() {
            endpoints.push(own_url("https", args.listen_api));
        }
        Ok(Self {
            args,
            node_ca: watch::Sender::new(installed.as_ref().map(|own| own.authorities().believed(Ca::Node).into()).unwrap_or_default()),
            store_trusts,
            installed: installed.map(Arc::new),
            records: Records(store.service().clone()),
            backups: args.machine.backup_to.as_deref().map(|to| S3Args::default().place(to)).transpose()?,
            clients: watch::Sender::new(Arc::new(client(&args.tls, endpoints)?)),
            settled: AtomicBool::new(false),
            ready: Arc::default(),
            leaving: Arc::default(),
        })
    }

    /// How the controllers of this process reach the API: this server first, the others if it does not answer.
    pub(crate) fn client(&self) -> ClientConfig {
        ClientConfig::following(self.clients.subscribe(), self.installed.is_some().then(|| self.node_ca.subscribe()))
    }

    /// The same, as it changes.
    pub(crate) fn clients(&self) -> watch::Receiver<Arc<ClientConfig>> {
        self.clients.subscribe()
    }

    /// Adds what an API server among several machines needs.
    pub(crate) async fn complete(&self, mut api: ApiConfig) -> ApiConfig {
        let leaving = self.leaving.clone();
        let staying = move || if leaving.load(Ordering::Relaxed) { Err("this server was told to stop".into()) } else { Ok(()) };
        api.extra_checks.push(("staying", Arc::new(staying)));
        let Some(installed) = &self.installed else { return api };
        api.tls.client_ca_pem.extend(self.node_ca.borrow().iter());
        api.node_client.iter_mut().for_each(|towards| towards.ca_pem = self.node_ca.borrow().clone());
        api.advertise = serving(&self.records.servers().await.unwrap_or_default());
        if api.advertise.is_empty() {
            api.advertise.extend(installed.api);
        }
        // Machines join with a token and renew with their key.
        api.guards.keep_open("/kontiki.machine.v1.Machines/");
        let registrar = Registrar { installed: installed.clone(), records: self.records.clone(), ready: self.ready.clone() };
        api.extra_routes = Some(api.extra_routes.take().unwrap_or_default().merge(registrar.routes()));
        api
    }

    /// Runs for ever. A witness has no `api`.
    pub(crate) async fn run(&self, api: Option<&ApiHandle>) {
        let installed = self.installed.as_deref();
        let settle = async {
            membership::settle(&self.records, installed, self.args.member.advertise_client_url.as_deref()).await;
            self.settled.store(true, Ordering::Relaxed);
            let MachineArgs { backup_every, backup_keep, .. } = self.args.machine;
            tokio::join!(
                join_all(self.backups.iter().map(|place| schedule::keep(|| self.own_store(), place, backup_every, backup_keep))),
                join_all(installed.map(|installed| rotation::keep(&self.records, installed))),
            );
        };
        tokio::join!(
            Box::pin(settle),
            join_all(installed.map(Installed::keep_files)),
            join_all(api.map(|api| self.follow(api))),
            diagnosis::quorum(&self.records.0, |why| api.iter().for_each(|api| api.cut_off(why.clone()))),
            std::future::pending::<()>(),
        );
    }

    fn own_store(&self) -> Result<Remote> {
        let own = self.clients.borrow().clone();
        let by_flags = || ClientTls { ca_pem: own.ca_pem.clone(), identity: Some((own.cert_pem.clone(), own.key_pem.clone())) };
        let tls = match &self.installed {
            Some(installed) => Some(Leaf::STORE.client(&installed.dir)?),
            None => self.args.member.client_tls.then(by_flags),
        };
        let url = own_url(if tls.is_some() { "https" } else { "http" }, self.args.member.listen_client);
        Ok(Remote { endpoints: vec![url], tls, user: None })
    }

    /// Hands the API server certificates that have changed, and then `next`. `tried`: those that it was handed last.
    fn renew(&self, api: &ApiHandle, next: &mut ClientConfig, tried: &mut (ClientConfig, Option<SigningSettings>)) -> Result<()> {
        let authorities = self.installed.as_ref().map(|installed| installed.authorities());
        let now = (client(&self.args.tls, next.endpoints.clone())?, self.args.security.signing(&self.args.tls.ca, &self.store_trusts)?);
        if same_files(&now.0, &tried.0) && now.1 == tried.1 {
            return Ok(());
        }
        *tried = now.clone();
        let (own, signer) = now;
        let node_ca: Vec<u8> = authorities.as_ref().map(|all| all.believed(Ca::Node).into()).unwrap_or_default();
        let tls =
            TlsConfig { cert_pem: own.cert_pem.clone(), key_pem: own.key_pem.clone(), client_ca_pem: [&*own.ca_pem, &node_ca].concat() };
        api.renew(&tls, if node_ca.is_empty() { &own.ca_pem } else { &node_ca }, signer)?;
        *next = own;
        self.node_ca.send_replace(node_ca);
        if let Some((installed, authorities)) = self.installed.as_ref().zip(authorities) {
            installed.in_use.send_replace(authorities.step);
        }
        Ok(())
    }

    async fn follow(&self, api: &ApiHandle) {
        let (mut tried, mut said) = ((ClientConfig::clone(&self.clients.borrow()), None), None);
        loop {
            let mut next = ClientConfig::clone(&self.clients.borrow());
            let trouble = self.renew(api, &mut next, &mut tried).err().map(|error| format!("{error:#}"));
            if let Some(error) = trouble.as_ref().filter(|_| trouble != said) {
                tracing::warn!(error, "certificates have changed and cannot be used: the ones before stay");
            }
            said = trouble;
            if let Some(installed) = &self.installed
                && let Ok(servers) = self.records.servers().await
                && !serving(&servers).is_empty()
            {
                api.advertise(serving(&servers));
                let others = servers.iter().filter(|server| server.api != installed.api).filter_map(|server| server.api);
                next.endpoints.truncate(1);
                next.endpoints.extend(others.map(|api| format!("https://{api}")));
            }
            tell(&self.clients, next);
            self.ready.store(api.is_ready() && self.settled.load(Ordering::Relaxed), Ordering::Relaxed);
            sleep(LOOK).await;
        }
    }

    /// Says that this server stops, and waits while its clients move to the others.
    pub(crate) async fn leave(self) {
        self.leaving.store(true, Ordering::Relaxed);
        self.ready.store(false, Ordering::Relaxed);
        let mut others = false;
        if let Some(installed) = &self.installed {
            let told = timeout(self.records.0.election * 2, membership::publish(&self.records, installed, true)).await;
            others = matches!(told, Ok(Ok(()))) && self.records.servers().await.is_ok_and(|servers| !serving(&servers).is_empty());
        }
        let seconds = self.args.machine.shutdown_delay.unwrap_or(if others { SHUTDOWN_DELAY } else { 0 });
        if seconds > 0 && self.records.0.raft().fatal.is_none() {
            tracing::info!(seconds, "this server goes on serving while its clients move");
            sleep(Duration::from_secs(seconds.into())).await;
        }
    }
}
