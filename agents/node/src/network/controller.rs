//! Keeps the pod network of a real node in the desired state, and reports what is wrong with it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::BoxFuture;
use kontiki_client::api::Client;
use kontiki_machinery::cidr::IpNet;
use kontiki_model::cluster_network::Backend;
use kontiki_model::{Kind, meta};
use tokio::sync::{Notify, watch};

use super::peers::{self, Peer, Peers};
use super::pod_routes::PodRoutes;
use super::problems::{NetworkProblems, Source};
use super::setup::{self, Provider};
use super::vxlan::Vtep;
use super::{firewall, probe, routes};
use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;
use crate::host::changes::HostChanges;
use crate::host::netfilter::{Canary, wait_for_flush};
use crate::host::{blocking, command, sysctl};

pub(super) const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often everything is applied again, to repair changes that cause no event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const FORWARDING_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the node's pods.
pub(crate) type PodLister = Box<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>;

/// The ranges from which the node's pods get their addresses, once they are known. Empty if another
/// CNI plugin assigns them, which may use the node's pod CIDR on other nodes.
pub(crate) type OwnCidrs = watch::Sender<Option<Vec<IpNet>>>;

/// The result of the latest pass over the node's own configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Applied {
    pod_cidrs: Vec<IpNet>,
    provider: Provider,
}

pub(super) struct Controller<'a> {
    config: &'a NodeConfig,
    client: &'a Client,
    problems: &'a NetworkProblems,
    own_cidrs: &'a OwnCidrs,
    nodes: watch::Sender<Peers>,
    applied: watch::Sender<Option<Applied>>,
    mtu_changed: Notify,
}

impl<'a> Controller<'a> {
    pub(super) fn new(
        config: &'a NodeConfig,
        client: &'a Client,
        problems: &'a NetworkProblems,
        own_cidrs: &'a OwnCidrs,
    ) -> Self {
        Self {
            config,
            client,
            problems,
            own_cidrs,
            nodes: watch::Sender::default(),
            applied: watch::Sender::default(),
            mtu_changed: Notify::new(),
        }
    }

    /// Never returns.
    pub(super) async fn run(&self, feed: &FeedCache, pods: PodLister) {
        let config = self.config;
        let has_routes =
            self.has_own_network() && config.network.effective_backend() != Backend::None;
        let only_own = (!has_routes).then_some(config.name.as_str());
        let watch_nodes = feed.reflect(Kind::Node, only_own, |event| {
            self.nodes
                .send_if_modified(|nodes| peers::apply_event(nodes, event));
        });
        tokio::join!(
            watch_nodes,
            self.keep_configured(),
            self.keep_routes(),
            self.keep_pod_routes(),
            self.keep_forwarding(),
            self.keep_probing(),
            self.check_pod_addresses(&pods),
        );
    }

    /// A node on loopback shares the host's network, where its pods are reachable without routes.
    fn has_own_network(&self) -> bool {
        !self.config.node_ip.is_loopback()
    }

    async fn keep_configured(&self) {
        let env = &self.config.env;
        let mut nodes = self.nodes.subscribe();
        let mut canaries = Vec::new();
        let mut resync = env.sleep(RESYNC_INTERVAL);
        let mut is_resync = true;
        let mut closed: BoxFuture<'_, ()> = Box::pin(std::future::pending());
        loop {
            let previous_canaries = canaries.clone();
            let own = nodes.borrow_and_update().get(&self.config.name).cloned();
            let result = self.reconcile(own, is_resync, &mut canaries).await;
            if is_resync || result.is_err() {
                resync = env.sleep(if result.is_ok() {
                    RESYNC_INTERVAL
                } else {
                    RETRY_DELAY
                });
            }
            // Frequent changes of nodes must not restart this check's timer.
            if is_resync || canaries != previous_canaries {
                let canaries = canaries.clone();
                closed = Box::pin(async move {
                    firewall::wait_until_closed(env.as_ref(), &canaries).await;
                });
            }
            self.problems.set(
                Source::Setup,
                result.err().map(|error| format!("{error:#}")),
            );
            is_resync = tokio::select! {
                _ = nodes.changed() => false,
                () = self.mtu_changed.notified() => true,
                () = &mut resync => true,
                () = wait_for_flush(env.as_ref(), &canaries) => true,
                () = &mut closed => true,
            };
        }
    }

    /// Keeps the routes to other nodes. This waits neither for the runtime nor for a server, because
    /// running pods need the routes while those are down.
    async fn keep_routes(&self) {
        if !self.has_own_network() {
            return;
        }
        let env = &self.config.env;
        let mut nodes = self.nodes.subscribe();
        let mut applied = self.applied.subscribe();
        let mut host = HostChanges::subscribe(env, routes::may_need_repair);
        let mut resync = env.sleep(RESYNC_INTERVAL);
        let mut behind_router = BTreeSet::new();
        loop {
            let peers = nodes.borrow_and_update().clone();
            let current = applied.borrow_and_update().clone();
            let result = self.sync_routes(peers, current, &mut behind_router).await;
            if result.is_err() {
                resync = env.sleep(RETRY_DELAY);
            }
            let problem = result.err().map(|error| format!("{error:#}"));
            self.problems.set(Source::Routes, problem);
            tokio::select! {
                _ = nodes.changed() => continue,
                _ = applied.changed() => {}
                () = host.changed() => {}
                () = &mut resync => resync = env.sleep(RESYNC_INTERVAL),
            }
            if self.has_mtu_changed().await {
                self.mtu_changed.notify_one();
            }
            behind_router.clear();
        }
    }

    async fn sync_routes(
        &self,
        mut nodes: Peers,
        applied: Option<Applied>,
        behind_router: &mut BTreeSet<IpAddr>,
    ) -> Result<()> {
        let config = self.config;
        let backend = config.network.effective_backend();
        let own = nodes.remove(&config.name);
        let pod_cidrs = match applied {
            Some(applied) => applied.provider.routed_mtu().map(|_| applied.pod_cidrs),
            // Until the runtime has answered, the Node shows whether an earlier agent kept routes.
            None => own
                .filter(|own| own.advertised.is_some() && backend != Backend::None)
                .map(|own| own.pod_cidrs),
        };
        let Some(pod_cidrs) = pod_cidrs.filter(|cidrs| !cidrs.is_empty()) else {
            return Ok(());
        };
        let local = Vtep {
            pod_cidrs: &pod_cidrs,
            node_ip: config.node_ip,
        };
        let is_behind_nat = config.network.is_behind_nat;
        routes::remove_peers_across_nat(config.node_ip, is_behind_nat, &mut nodes, behind_router)
            .await?;
        routes::sync(local, backend, &nodes, behind_router).await
    }

    async fn keep_pod_routes(&self) {
        if self.has_own_network() {
            PodRoutes::load(&self.config.data_dir)
                .await
                .run(&self.config.env, self.own_cidrs.subscribe())
                .await;
        }
    }

    async fn has_mtu_changed(&self) -> bool {
        let Some(applied) = self.applied.borrow().clone() else {
            return false;
        };
        // If the check fails, the resync repeats it and reports the error.
        let has_changed = setup::has_mtu_changed(self.config, &applied.provider).await;
        has_changed.unwrap_or(true)
    }

    /// Applies the node's own configuration if `is_resync` is set or the pod CIDRs have changed, as
    /// they can when a deleted node registers again.
    async fn reconcile(
        &self,
        own: Option<Peer>,
        is_resync: bool,
        canaries: &mut Vec<Canary>,
    ) -> Result<()> {
        let config = self.config;
        let own = own.filter(|own| !own.pod_cidrs.is_empty());
        let mut applied = self.applied.borrow().clone();
        // Pods keep running while their Node does not exist.
        let previous_cidrs = applied.as_ref().map(|applied| applied.pod_cidrs.clone());
        let Some(pod_cidrs) = own
            .as_ref()
            .map(|own| own.pod_cidrs.clone())
            .or(previous_cidrs)
        else {
            canaries.clear();
            return Ok(());
        };
        applied.take_if(|applied| is_resync || applied.pod_cidrs != pod_cidrs);
        let applied = match applied {
            Some(applied) => applied,
            None => self.configure(pod_cidrs, canaries).await?,
        };
        let Some(own) = own.filter(|_| self.has_own_network()) else {
            return Ok(());
        };
        let advertised = own.advertised.as_ref();
        setup::advertise(config, self.client, &applied.provider, advertised).await
    }

    async fn configure(
        &self,
        pod_cidrs: Vec<IpNet>,
        canaries: &mut Vec<Canary>,
    ) -> Result<Applied> {
        canaries.clear();
        // The rules come first, so that they are restored even while the runtime is down.
        if self.has_own_network() && self.config.network.effective_backend() != Backend::None {
            *canaries =
                firewall::apply(&pod_cidrs, &self.config.network.cluster.cluster_cidrs).await?;
        }
        let provider = setup::configure_runtime(self.config, &pod_cidrs, self.problems).await?;
        let is_own = matches!(provider, Provider::Kontiki { .. });
        let own_cidrs = if is_own {
            pod_cidrs.clone()
        } else {
            Vec::new()
        };
        self.own_cidrs.send_replace(Some(own_cidrs));
        // Kontiki's own configuration has no bridge.
        let may_have_bridge = self.has_own_network() && !is_own;
        let mut problem = None;
        if may_have_bridge && !self.config.policy.external_proxy {
            problem = filter_bridges(self.config).await.err().map(|error| {
                format!(
                    "Services and network policies do not apply between pods on a bridge, because \
                     br_netfilter cannot be enabled: {error:#}"
                )
            });
        }
        self.problems.set(Source::Bridges, problem);
        let applied = Applied {
            pod_cidrs,
            provider,
        };
        self.applied.send_if_modified(|current| {
            current.replace(applied.clone()).as_ref() != Some(&applied)
        });
        Ok(applied)
    }

    async fn keep_forwarding(&self) {
        let config = self.config;
        let is_all_external =
            config.network.effective_backend() == Backend::None && config.policy.external_proxy;
        if !self.has_own_network() || is_all_external {
            return;
        }
        loop {
            let mut problem = None;
            for family in config.network.cluster.families() {
                match blocking::run(move || sysctl::enable_forwarding(family)).await {
                    Ok(true) => tracing::info!(%family, "enabled IP forwarding"),
                    Ok(false) => {}
                    Err(error) => {
                        problem = Some(format!("cannot enable {family} forwarding: {error}"))
                    }
                }
            }
            self.problems.set(Source::Forwarding, problem);
            config.env.sleep(FORWARDING_CHECK_INTERVAL).await;
        }
    }

    async fn keep_probing(&self) {
        let mut applied = self.applied.subscribe();
        while self.has_own_network() {
            let current = applied.borrow_and_update().clone();
            tokio::select! {
                () = self.probe(current) => self.config.env.sleep(RETRY_DELAY).await,
                _ = applied.changed() => self.problems.set(Source::Probe, None),
            }
        }
    }

    /// Returns only if the probe fails. Another CNI plugin's network is not probed.
    async fn probe(&self, applied: Option<Applied>) {
        let probed =
            applied.and_then(|applied| Some((applied.provider.routed_mtu()?, applied.pod_cidrs)));
        let Some((mtu, pod_cidrs)) = probed else {
            return std::future::pending().await;
        };
        let report = |problem| self.problems.set(Source::Probe, problem);
        let Err(error) = probe::run(
            self.config,
            (&pod_cidrs, mtu),
            &self.nodes.subscribe(),
            report,
        )
        .await;
        report(Some(format!(
            "the probe of the pod network failed: {error:#}"
        )));
    }

    async fn check_pod_addresses(&self, pods: &PodLister) {
        loop {
            self.config.env.sleep(POD_CHECK_INTERVAL).await;
            let applied = self.applied.borrow().clone();
            let problem = match applied {
                Some(applied) => stray_pod(&applied, &pods()),
                // Another CNI plugin may have its own IPAM.
                None if self.config.network.effective_backend() == Backend::None => None,
                None => missing_pod_cidr(&self.config.name, &self.nodes.borrow()),
            };
            self.problems.set(Source::PodAddresses, problem);
        }
    }
}

/// Makes the node's rules apply to the traffic within a bridge, such as that of Flannel.
async fn filter_bridges(config: &NodeConfig) -> Result<()> {
    let families = config.network.cluster.families();
    for family in families {
        let enable = || blocking::run(move || sysctl::enable_bridge_filtering(family));
        if enable().await.is_err() {
            command::run("modprobe", &["br_netfilter"], "").await?;
            enable().await?;
        }
    }
    Ok(())
}

fn missing_pod_cidr(name: &str, nodes: &Peers) -> Option<String> {
    nodes.get(name)?.pod_cidrs.is_empty().then(|| {
        "the node has no pod CIDR. If all of --cluster-cidr is taken, remove a node that you do not need".to_owned()
    })
}

/// Describes a running pod whose address is outside the node's pod CIDRs, to which no other node
/// has a route.
fn stray_pod(applied: &Applied, pods: &[Arc<Pod>]) -> Option<String> {
    let remedy = match &applied.provider {
        Provider::External => return None,
        Provider::Kontiki { .. } => "delete the pod, so that it gets a new address".to_owned(),
        Provider::Found { file, .. } => format!(
            "the runtime uses {}. If that plugin provides the cluster's network, set --cni none; \
             otherwise delete the file and the pod",
            file.display()
        ),
    };
    let is_attached = |pod: &&Arc<Pod>| {
        !meta::is_terminal(pod)
            && pod
                .spec
                .as_ref()
                .is_some_and(|spec| spec.host_network != Some(true))
    };
    pods.iter().filter(is_attached).find_map(|pod| {
        let ip: IpAddr = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
        let is_outside = !applied.pod_cidrs.iter().any(|cidr| cidr.contains(&ip));
        let name = meta::key(&pod.metadata);
        is_outside.then(|| {
            format!("pod {name} has the address {ip}, outside the node's pod CIDR: {remedy}")
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_outside_the_pod_cidr_is_reported_unless_the_backend_is_none() {
        let pod = |ip: &str, host_network: bool| {
            let pod = json!({
                "metadata": { "namespace": "a", "name": "b" },
                "spec": { "containers": [], "hostNetwork": host_network },
                "status": { "podIP": ip, "phase": "Running" },
            });
            Arc::new(serde_json::from_value(pod).unwrap())
        };
        let applied = |provider| Applied {
            pod_cidrs: vec!["10.244.1.0/24".parse().unwrap()],
            provider,
        };
        let found = applied(Provider::Found {
            file: "87-podman.conflist".into(),
            routed_mtu: None,
        });
        let pods = [
            pod("10.244.1.5", false),
            pod("192.0.2.1", true),
            pod("10.88.0.2", false),
        ];
        assert_eq!(stray_pod(&found, &pods[..2]), None);
        let problem = stray_pod(&found, &pods).unwrap();
        assert!(
            problem.contains("10.88.0.2") && problem.contains("87-podman.conflist"),
            "{problem}"
        );
        assert_eq!(stray_pod(&applied(Provider::External), &pods), None);
    }
}
