//! The servers around the simulated store members.
//!
//! The fitness monitor, the floating address, the choice of the `kubernetes` Service's endpoints and
//! the witness are the product's. The API server is a model, which keeps a run cheap: it answers
//! probes, is ready while its store has a leader, and probes one webhook.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_base::kv::Kv;
use kontiki_server::fitness::Verdict;
use kontiki_server::fitness::simulated::{LocalHealth, Platform as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::conditions::Conditions;
use super::writers;
use crate::sim::cluster::SimCluster;
use crate::sim::kube::api_client::{server_address, server_url};
use crate::sim::kube::platform::SimPlatform;
use crate::sim::kube::server::start_monitor;
use crate::sim::runtime::trace::{NodeId, Trace, TraceEvent};

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const WEBHOOK_PROBE_INTERVAL: Duration = Duration::from_secs(3);
const WEBHOOK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Servers {
    pub(super) witness: Option<usize>,
    conditions: watch::Receiver<Conditions>,
    /// The endpoints of the `kubernetes` Service, as last written to the store.
    endpoints: Arc<Mutex<Vec<usize>>>,
    trace: Arc<Trace>,
}

impl Servers {
    pub(super) fn new(
        witness: Option<usize>,
        conditions: watch::Receiver<Conditions>,
        trace: Arc<Trace>,
    ) -> Self {
        Self {
            witness,
            conditions,
            endpoints: Arc::default(),
            trace,
        }
    }

    pub(super) fn endpoints(&self) -> Vec<usize> {
        self.endpoints.lock().clone()
    }

    /// Starts the server or the witness in the process of the member `n`, if that runs.
    pub(super) fn start(&self, cluster: &SimCluster, n: usize) {
        let Some((member, process)) = cluster.member(n).zip(cluster.process(n)) else {
            return;
        };
        let SimCluster {
            net, knobs, oracle, ..
        } = cluster;
        let is_witness = self.witness == Some(n);
        let monitor = start_monitor(&member, process, net, *knobs, oracle, is_witness);
        if is_witness {
            process.spawn(monitor.witness(Arc::clone(member.service())));
            return;
        }
        let echo = async |uri: http::Uri| uri.to_string();
        net.listen_api(process, axum::Router::new().fallback(echo));
        let platform = SimPlatform {
            process: Arc::clone(process),
            net: Arc::clone(net),
            oracle: Arc::clone(oracle),
        };
        let kv = member.kv();
        let verdict = monitor.verdict();
        process.spawn(self.clone().publish(Arc::clone(&kv), verdict, platform));
        let (found, webhook) = watch::channel(LocalHealth::default());
        process.spawn(self.clone().probe_webhook(n, Arc::clone(&kv), found));
        let health = move || LocalHealth {
            is_ready: kv.status().has_leader,
            ..*webhook.borrow()
        };
        process.spawn(monitor.report(server_url(process.node()), health));
    }

    /// Writes the Service's endpoints while this server is the leader.
    async fn publish(
        self,
        kv: Arc<dyn Kv>,
        verdict: watch::Receiver<Verdict>,
        platform: SimPlatform,
    ) {
        let members = self.conditions.borrow().machines.len();
        let nodes = (0..members).filter(|n| self.witness != Some(*n));
        let nodes = Vec::from_iter(nodes.filter_map(|n| NodeId::try_from(n).ok()));
        let addresses = Vec::from_iter(nodes.iter().copied().map(server_address));
        loop {
            sleep(PUBLISH_INTERVAL).await;
            let status = kv.status();
            if !status.is_leader {
                continue;
            }
            let platform = &platform;
            let probes = nodes.iter().copied().map(|node| async move {
                let url = server_url(node);
                let connected = timeout(CONNECT_TIMEOUT, platform.connect(&url)).await;
                matches!(connected, Ok(Ok(()))).then(|| server_address(node))
            });
            let reachable = join_all(probes).await.into_iter().flatten().collect();
            let selected = verdict.borrow().endpoints().select(&addresses, reachable);
            let listed = nodes.iter().copied();
            let listed = listed.filter(|node| selected.contains(&server_address(*node)));
            let listed = Vec::from_iter(listed.map(usize::from));
            let unfit = verdict.borrow().describe_unfit();
            if listed != self.endpoints() && writers::write(&*kv, Some(status.term)).await {
                let line = format_args!("lists {listed:?}; unfit: {unfit:?}");
                self.trace
                    .log(platform.process.node(), TraceEvent::Note, 0, 0, line);
                *self.endpoints.lock() = listed;
            }
        }
    }

    /// Notices the webhook's state as late as an API server does.
    async fn probe_webhook(self, n: usize, kv: Arc<dyn Kv>, found: watch::Sender<LocalHealth>) {
        let mut interval = WEBHOOK_RETRY_INTERVAL;
        loop {
            sleep(std::mem::replace(&mut interval, WEBHOOK_RETRY_INTERVAL)).await;
            if kv.status().has_leader {
                let conditions = self.conditions.borrow();
                let misses_webhook = conditions.machines[n].misses_webhook;
                found.send_modify(|health| {
                    health.misses_webhook = misses_webhook;
                    health.needs_webhook = conditions.needs_webhook;
                });
                if !misses_webhook {
                    interval = WEBHOOK_PROBE_INTERVAL;
                }
            }
        }
    }
}
