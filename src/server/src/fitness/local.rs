//! Collects what a server knows about itself, and hands it to the monitor.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use kontiki_agents::Caches;
use kontiki_agents::autoscale::AutoscalerState;
use kontiki_apiserver::{ApiHandle, KeyNames};
use kontiki_base::problem::{Cause, Problem};
use kontiki_cluster::backup::server::ServerBackups;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::config::settings;
use kontiki_cluster::config::tls::load_client_config;
use kontiki_cluster::host::address;
use kontiki_proto::store::{self as pb, Impact};
use kontiki_store::service::Service;
use tokio::time::sleep;

use super::monitor::{LocalState, Monitor};
use super::problem::{self, NEVER, about, affecting};
use crate::memory::MemoryManager;

/// The name of the `/readyz` check that fails on an unfit server.
pub(crate) const READINESS_CHECK: &str = "fit";

pub(super) const COLLECT_INTERVAL: Duration = Duration::from_millis(250);
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Servers that start together do not get ready at the same moment.
const NOT_READY_DELAY: Duration = Duration::from_secs(10);
/// All servers read the same objects, but one may be retrying.
const STORED_DATA_DELAY: Duration = Duration::from_secs(2);
/// All servers cache the same objects, so they run out of memory at about the same time.
const MEMORY_DELAY: Duration = Duration::from_secs(2);
/// Longer than the interval and the timeout of the webhooks' probes.
const WEBHOOK_DELAY: Duration = Duration::from_secs(4);
/// The controllers are stuck if no worker has taken a waiting key for this long.
const MAX_QUEUE_STALL: Duration = Duration::from_secs(5);
/// A new leader can find old keys in its queue, and needs time to start its workers.
const QUEUE_STALL_DELAY: Duration = Duration::from_secs(10);

/// The parts that every member has, also a witness.
pub(crate) struct Collector<'a> {
    pub(crate) args: &'a ServerArgs,
    /// The advertised API address of an installed server.
    pub(crate) installed_api: Option<SocketAddr>,
    /// Weak, because a strong reference would keep the store's files open.
    pub(crate) store: Weak<Service>,
    pub(crate) memory: Arc<MemoryManager>,
    pub(crate) backups: Option<Arc<ServerBackups>>,
}

/// The parts that only a full server has.
#[derive(Clone, Copy)]
pub(crate) struct ServerParts<'a> {
    pub(crate) api: &'a ApiHandle,
    pub(crate) caches: &'a Caches,
    pub(crate) autoscaling: &'a AutoscalerState,
}

impl Collector<'_> {
    /// Returns the state of a server whose API server has not started.
    pub(crate) fn initial_state(&self, keys: &KeyNames) -> LocalState {
        let is_witness = self.args.machine.witness;
        let starting = not_ready("is not ready: its API server has not started");
        LocalState {
            vitals: self.vitals(),
            fitness: pb::Fitness {
                is_witness,
                api_endpoint: self
                    .api_endpoint()
                    .map(|a| a.to_string())
                    .unwrap_or_default(),
                problems: if is_witness {
                    Vec::new()
                } else {
                    vec![starting]
                },
                settings: settings::of_server(self.args, keys),
                ..pb::Fitness::default()
            },
            ..LocalState::default()
        }
    }

    /// Keeps the monitor up to date, forever. `server` is `None` on a witness.
    pub(crate) async fn run(&self, monitor: &Monitor, server: Option<ServerParts<'_>>) {
        let api_url = OnceLock::new();
        let find_api_url = async {
            let url = self.find_api_url().await;
            api_url.get_or_init(|| url);
        };
        let collect = async {
            loop {
                self.collect(monitor, server, api_url.get());
                sleep(COLLECT_INTERVAL).await;
            }
        };
        tokio::join!(find_api_url, collect);
    }

    fn collect(
        &self,
        monitor: &Monitor,
        server: Option<ServerParts<'_>>,
        api_url: Option<&String>,
    ) {
        let vitals = self.vitals();
        let problems = self.problems(server);
        let settings = server.map(|s| settings::of_server(self.args, &s.api.key_names()));
        let is_ready = server.is_some_and(|s| s.api.is_ready_except(READINESS_CHECK));
        // The API server reports certificates that cannot be loaded.
        let credentials = load_client_config(&self.args.tls, Vec::new()).ok();
        monitor.update(|state| {
            state.vitals = vitals;
            state.credentials = credentials.map(Arc::new).or(state.credentials.take());
            state.closed_address = server.map(|server| server.api.closed_address());
            state.fitness.problems = problems;
            state.fitness.settings = settings.unwrap_or_default();
            if let Some(url) = api_url.filter(|_| is_ready) {
                state.fitness.api_url.clone_from(url);
            }
        });
    }

    /// A server that was started with flags has a URL only if one in `--api-servers` resolves to it.
    async fn find_api_url(&self) -> String {
        if let Some(address) = self.installed_api {
            return format!("https://{address}");
        }
        let listen = self.args.listen_api;
        let is_own = move |url: &String| {
            address::resolve(url).is_some_and(|addr| address::is_served_by(addr, listen))
        };
        loop {
            let urls = self.args.api_servers.clone();
            let lookup = tokio::task::spawn_blocking(move || urls.into_iter().find(is_own));
            if let Ok(Some(url)) = lookup.await {
                return url;
            }
            sleep(LOOKUP_RETRY_INTERVAL).await;
        }
    }

    fn api_endpoint(&self) -> Option<SocketAddr> {
        let mut endpoints = self.args.api_endpoints.iter().copied();
        let own = endpoints.find(|addr| address::is_served_by(*addr, self.args.listen_api));
        self.installed_api.or(own)
    }

    fn vitals(&self) -> pb::Vitals {
        let (certificate_begins, certificate_ends) =
            certificate_validity(&self.args.tls.cert).unwrap_or_default();
        let memory = self.memory.usage().into_iter();
        pb::Vitals {
            db_bytes: self.store.upgrade().map_or(0, |store| store.views.size()),
            certificate_begins,
            certificate_ends,
            backup: self.backups.as_deref().map(ServerBackups::state),
            memory_budget: self.memory.budget(),
            memory: memory.map(|(name, bytes)| (name.into(), bytes)).collect(),
            ..pb::Vitals::default()
        }
    }

    fn problems(&self, server: Option<ServerParts<'_>>) -> Vec<pb::Problem> {
        let backup = self.backups.iter().filter_map(|backups| backups.problem());
        let reported = backup.chain(crate::telemetry::problems());
        let mut problems: Vec<_> = reported.map(problem::reported).collect();
        if let Some(problem) = self.memory.shortage() {
            problems.push(affecting(problem, Impact::Degraded, MEMORY_DELAY));
        } else if let Some(server) = server {
            problems.extend(server.api.object_memory_problem().map(problem::reported));
        }
        // Only the leader has workers.
        let is_leader = |store: Arc<Service>| store.status.borrow().leader_term().is_some();
        let is_stalled =
            |server: ServerParts<'_>| server.caches.queue.stalled_for() >= MAX_QUEUE_STALL;
        if self.store.upgrade().is_some_and(is_leader) && server.is_some_and(is_stalled) {
            let problem = Problem::new(
                Cause::Controllers,
                "has controllers that make no progress",
                "check its log",
            );
            problems.push(affecting(problem, Impact::CannotLead, QUEUE_STALL_DELAY));
        }
        problems.extend(server.into_iter().flat_map(server_problems));
        problems
    }
}

/// Returns the failures of what the API server calls. Only a webhook that it cannot connect to makes
/// a server unfit, because all servers probe for that. A failed call shows only on the server that
/// happened to make it.
fn dependency_problems(api: &ApiHandle) -> Vec<pb::Problem> {
    let unreachable = api.unreachable_webhooks().into_iter();
    let unreachable =
        unreachable.flat_map(|(name, it)| webhook_problems(&name, it.problem, it.affects_requests));
    // A webhook that fails at random must not make the server look best that was lucky last.
    let flaky = api.recently_unreachable_webhooks().into_iter();
    let flaky = flaky.map(|(name, problem)| about(&name, affecting(problem, Impact::None, NEVER)));
    let others = api.problems().into_iter().map(problem::reported);
    unreachable.chain(flaky).chain(others).collect()
}

/// Returns what to report about a webhook that this server cannot reach. Servers of 0.4.0 count a
/// problem as shared only if it has the same impact, so a harmless one is also sent as `Degraded`.
pub(super) fn webhook_problems(
    name: &str,
    problem: Problem,
    affects_requests: bool,
) -> Vec<pb::Problem> {
    let with = |impact, delay| about(name, affecting(problem.clone(), impact, delay));
    // Mutant M141: a server steps aside for a webhook that no request needs.
    if kontiki_base::mutant!("M141", affects_requests, true) {
        vec![with(Impact::Degraded, WEBHOOK_DELAY)]
    } else {
        vec![
            with(Impact::None, WEBHOOK_DELAY),
            with(Impact::Degraded, NEVER),
        ]
    }
}

fn server_problems(server: ServerParts<'_>) -> Vec<pb::Problem> {
    let ServerParts { api, caches, .. } = server;
    let mut problems = dependency_problems(api);
    let reported = [caches.containment.problems(), server.autoscaling.problems()];
    problems.extend(reported.into_iter().flatten().map(problem::reported));
    if !api.is_ready_except(READINESS_CHECK) {
        problems.push(not_ready("is not ready"));
    }
    if let Some(error) = caches.metadata_error() {
        let problem = Problem::new(
            Cause::StoredData,
            format!("has controllers that cannot read the stored objects: {error}"),
            "if a key is missing, add it to --encryption-provider-config on every server",
        );
        problems.push(affecting(problem, Impact::Failed, STORED_DATA_DELAY));
    }
    if api.is_at_connection_limit() {
        problems.push(problem::out_of_descriptors(
            "has as many API connections as its limit on open files allows",
        ));
    }
    problems
}

pub(super) fn not_ready(description: &str) -> pb::Problem {
    let remedy = "check its log, and its /readyz?verbose";
    let problem = Problem::new(Cause::NotReady, description, remedy);
    affecting(problem, Impact::Failed, NOT_READY_DELAY)
}

/// Tells the other servers that this one must get neither leadership nor nodes.
pub(crate) fn announce_shutdown(monitor: &Monitor) {
    let problem = Problem::new(Cause::NotReady, "is shutting down", "start it again");
    let problem = about(
        "stopping",
        affecting(problem, Impact::Failed, Duration::ZERO),
    );
    monitor.update(|state| {
        state.fitness.problems = vec![problem];
        state.is_stopping = true;
    });
}

fn certificate_validity(certificate: &Path) -> Option<(i64, i64)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(certificate).ok()?).ok()?;
    let certificate = pem.parse_x509().ok()?;
    Some((
        certificate.validity().not_before.timestamp(),
        certificate.validity().not_after.timestamp(),
    ))
}
