//! Restores the routes to the node's own pods. The CNI plugin adds each of them only once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::env::Env;
use kontiki_machinery::cidr::IpNet;
use nix::libc::{ENETDOWN, ENODEV};
use nix::net::if_::{if_indextoname, if_nametoindex};
use tokio::sync::watch;

use super::routes::ROUTE_PROTOCOL;
use crate::host::changes::{Change, HostChanges};
use crate::host::checkpoint;
use crate::host::netlink::{Netlink, NextHop, Route};

/// How often the routes are checked without a change, also after a failure.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct PodRoutes {
    /// The device of each pod address that has had a route.
    devices: BTreeMap<IpNet, u32>,
    /// Keeps them for the next agent, because a route can be deleted while none runs.
    file: PathBuf,
    is_saved: bool,
}

impl PodRoutes {
    /// Starts with the pods of an earlier agent whose devices still exist.
    pub(super) async fn load(data_dir: &Path) -> Self {
        let file = data_dir.join("pod-routes.json");
        let saved = checkpoint::load::<BTreeMap<String, String>>(&file).await;
        let saved = saved.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the saved routes to pods");
            None
        });
        // Unlike its index, the random name of a pod's device is not used again after a reboot.
        let devices = saved.into_iter().flatten().filter_map(|(pod, name)| {
            Some((pod.parse().ok()?, if_nametoindex(name.as_str()).ok()?))
        });
        let devices = devices.collect();
        Self {
            devices,
            file,
            is_saved: true,
        }
    }

    async fn save(&self) -> Result<()> {
        let names = self.devices.iter().filter_map(|(pod, device)| {
            let name = if_indextoname(*device).ok()?;
            Some((pod.to_string(), name.into_string().ok()?))
        });
        let saved = checkpoint::save(&self.file, &BTreeMap::from_iter(names)).await;
        saved.context("cannot save the routes to pods")
    }

    /// Runs until `own_cidrs` is closed. There are none if the routes belong to another CNI plugin.
    pub(super) async fn run(
        mut self,
        env: &Arc<dyn Env>,
        mut own_cidrs: watch::Receiver<Option<Vec<IpNet>>>,
    ) {
        let is_relevant = |change: &Change| !matches!(change, Change::AddressAdded(_));
        let mut host = HostChanges::subscribe(env, is_relevant);
        loop {
            let known = own_cidrs.borrow_and_update().clone();
            let cidrs = known.unwrap_or_else(|| self.devices.keys().copied().collect());
            if !cidrs.is_empty()
                && let Err(error) = self.restore(&cidrs).await
            {
                tracing::warn!("{error:#}; retrying");
            }
            tokio::select! {
                () = host.changed() => {}
                () = env.sleep(RESYNC_INTERVAL) => {}
                changed = own_cidrs.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// Records the routes to pods in `pod_cidrs`, and adds those again that have been deleted while
    /// their devices still exist.
    ///
    /// # Errors
    /// Returns the last failure. All other routes have still been restored.
    async fn restore(&mut self, pod_cidrs: &[IpNet]) -> Result<()> {
        let netlink = Netlink::connect().context("cannot open a netlink socket")?;
        let present = netlink.routes().await.context("cannot list the routes")?;
        let to_pods = present.iter().filter_map(|route| to_pod(route, pod_cidrs));
        let previous = std::mem::replace(&mut self.devices, to_pods.collect());
        let mut outcome = Ok(());
        for (&pod, &device) in &previous {
            if self.devices.contains_key(&pod) {
                continue;
            }
            let next_hop = NextHop::Device(device);
            match netlink.replace_route(pod, next_hop, ROUTE_PROTOCOL).await {
                Ok(()) => tracing::info!(%pod, "restored the deleted route to a pod"),
                // The pod is gone.
                Err(error) if error.raw_os_error() == Some(ENODEV) => continue,
                // The device causes an event when it is up again.
                Err(error) if error.raw_os_error() == Some(ENETDOWN) => {}
                Err(error) => {
                    outcome = Err(error).context(format!("cannot restore the route to {pod}"));
                }
            }
            self.devices.insert(pod, device);
        }
        if !self.is_saved || self.devices != previous {
            let saved = self.save().await;
            self.is_saved = saved.is_ok();
            outcome = outcome.and(saved);
        }
        outcome
    }
}

/// Returns the destination and the device of a route to a single pod.
fn to_pod(route: &Route, pod_cidrs: &[IpNet]) -> Option<(IpNet, u32)> {
    let pod = route.destination;
    let is_pod =
        pod.prefix_len() == pod.max_prefix_len() && pod_cidrs.iter().any(|it| it.contains(&pod));
    match route.devices[..] {
        [device] if is_pod && route.gateway.is_none() => Some((pod, device)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::command;

    #[tokio::test]
    async fn route_returns_for_as_long_as_the_pods_device_exists() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        let dir = tempfile::tempdir().unwrap();
        // Each pass is that of a new agent.
        let routes_after = async |commands: &str| {
            command::run("ip", &["-batch", "-"], commands)
                .await
                .unwrap();
            let mut routes = PodRoutes::load(dir.path()).await;
            let pod_cidrs = ["10.244.1.0/24".parse().unwrap()];
            routes.restore(&pod_cidrs).await.unwrap();
            let listed = command::run("ip", &["route", "show"], "").await.unwrap();
            Vec::from_iter(listed.lines().filter_map(|line| line.split(' ').next())).join(" ")
        };
        let setup = "link add v0 up type veth peer name v1\nlink set v1 up\n\
            route add 10.244.1.5 dev v0\nroute add 10.244.2.5 dev v0\n";
        assert_eq!(routes_after(setup).await, "10.244.1.5 10.244.2.5");
        assert_eq!(routes_after("route flush dev v0\n").await, "10.244.1.5");
        assert_eq!(routes_after("link set v0 down\n").await, "");
        assert_eq!(routes_after("link set v0 up\n").await, "10.244.1.5");
        assert_eq!(routes_after("link delete v0\n").await, "");
        assert!(PodRoutes::load(dir.path()).await.devices.is_empty());
    }

    #[tokio::test]
    async fn failed_save_is_repeated() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        let setup = "link set lo up\nroute add 10.244.1.4 dev lo\n";
        command::run("ip", &["-batch", "-"], setup).await.unwrap();
        let cidrs = ["10.244.1.0/24".parse().unwrap()];
        let dir = tempfile::tempdir().unwrap();
        let mut routes = PodRoutes::load(dir.path()).await;
        std::fs::create_dir(&routes.file).unwrap();
        routes.restore(&cidrs).await.unwrap_err();
        std::fs::remove_dir(&routes.file).unwrap();
        routes.restore(&cidrs).await.unwrap();
        assert_eq!(PodRoutes::load(dir.path()).await.devices.len(), 1);
    }

    #[tokio::test]
    async fn deleted_route_of_a_new_pod_returns_without_a_resync() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        let env: Arc<dyn Env> = Arc::new(kontiki_proto::env::SystemEnv::new());
        let cidrs = vec!["10.244.1.0/24".parse().unwrap()];
        let ip = async |commands: &str| {
            command::run("ip", &["-batch", "-"], commands)
                .await
                .unwrap()
        };
        let delete = async |pod: &str| {
            ip(&format!("route del {pod}\n")).await;
            let is_back = async || ip("route show\n").await.contains(pod);
            kontiki_wait::eventually("the route is restored", is_back).await;
        };
        ip("link set lo up\nroute add 10.244.1.4 dev lo\n").await;
        let dir = tempfile::tempdir().unwrap();
        let mut routes = PodRoutes::load(dir.path()).await;
        routes.restore(&cidrs).await.unwrap();
        let test = async {
            ip(
                "link add veth0123abcd up type veth peer name eth0\nlink set eth0 up\n\
                route add 10.244.1.5 dev veth0123abcd\n",
            )
            .await;
            // The pass that restores the older route records the new one.
            delete("10.244.1.4").await;
            for _ in 0..3 {
                delete("10.244.1.5").await;
            }
        };
        let cidrs = watch::Sender::new(Some(cidrs));
        tokio::select! {
            biased;
            () = routes.run(&env, cidrs.subscribe()) => unreachable!(),
            () = test => {}
        }
    }
}
