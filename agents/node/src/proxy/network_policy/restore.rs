//! Keeps isolated pods closed from the start of an agent until it has reached a server.
//!
//! The previous agent's table normally does that. If a reboot or a firewall has removed it, a
//! checkpoint says which addresses to close.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::Policies;
use kontiki_model::proxy::cidr::parse_legacy_address;
use kontiki_model::proxy::policies::{Guard, TABLE};

use super::state::{Checkpoint, guard};
use super::{CANARY_CHAIN, LocalPod, PolicyEnforcer};
use crate::config::NodeConfig;
use crate::host::checkpoint;
use crate::host::netfilter::{Canary, wait_for_flush};
use crate::pod_spec::is_static_pod_uid;
use crate::proxy::nftables::{self, RETRY_DELAY};
use crate::runtime::{RuntimeError, label, wire};

fn checkpoint_path(config: &NodeConfig) -> PathBuf {
    config.data_dir.join("network-policies.json")
}

fn canaries(config: &NodeConfig) -> Vec<Canary> {
    let canary = |family: IpFamily| Canary {
        family,
        table: TABLE,
        chain: CANARY_CHAIN,
    };
    let families = config.network.cluster.families();
    families.into_iter().map(canary).collect()
}

/// Returns the pods that have a sandbox with an address, by UID.
async fn running_pods(config: &NodeConfig) -> Result<Vec<(String, LocalPod)>, RuntimeError> {
    let containers = config.runtime.list_containers(None).await?.into_iter();
    let started = containers.filter(|c| c.state() != wire::ContainerState::ContainerCreated);
    let started = BTreeSet::from_iter(started.map(|container| container.pod_sandbox_id));
    let mut pods = Vec::new();
    for sandbox in config.runtime.list_sandboxes(None).await? {
        let is_ready = sandbox.state() == wire::PodSandboxState::SandboxReady;
        let Some(uid) = sandbox.labels.get(label::POD_UID).filter(|_| is_ready) else {
            continue;
        };
        let network = match config.runtime.sandbox_status(&sandbox.id).await {
            Err(error) if error.is_not_found() => continue,
            status => status?.network.unwrap_or_default(),
        };
        let additional = network.additional_ips.iter().map(|ip| &ip.ip);
        let ips = std::iter::once(&network.ip).chain(additional);
        let ips = ips.filter_map(|ip| parse_legacy_address(ip));
        let is_static = is_static_pod_uid(uid);
        let pod = LocalPod {
            api_uid: (!is_static).then(|| uid.clone()),
            is_static,
            addresses: Vec::from_iter(ips.filter(|ip| config.node_ips().all(|own| own != *ip))),
            has_started: started.contains(&sandbox.id),
            subject: None,
        };
        pods.extend((!pod.addresses.is_empty()).then(|| (uid.clone(), pod)));
    }
    Ok(pods)
}

/// Adopts the running pods and what the previous agent has left. Returns its checkpoint, and the
/// guard that stands in for a table that is missing.
pub(super) async fn adopt(
    enforcer: &PolicyEnforcer,
    config: &NodeConfig,
) -> Option<(Checkpoint, Guard)> {
    let saved = checkpoint::load::<Checkpoint>(&checkpoint_path(config)).await;
    let saved = saved.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the NetworkPolicy checkpoint");
        None
    });
    let pods = running_pods(config).await;
    let has_all_sandboxes = pods.is_ok();
    let pods = pods.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the sandboxes; using the addresses in pod statuses");
        Vec::new()
    });
    let running = BTreeSet::from_iter(pods.iter().flat_map(|(_, pod)| pod.addresses.clone()));
    let saved = saved.map(|saved| {
        let guard = guard(&saved.pod_cidrs, &running, &saved.isolated);
        (saved, guard)
    });
    let mut is_guarded = saved.is_some();
    for canary in canaries(config) {
        // The sync loop reports a kernel without nftables.
        is_guarded |= canary.is_in_place().await.unwrap_or(false);
    }
    if let Some((_, guard)) = &saved {
        close_missing_tables(config, guard).await;
    }
    enforcer.update(|state| {
        for (uid, pod) in pods {
            state.pods.local.entry(uid).or_insert(pod);
        }
        state.pod_cidrs = Vec::from_iter(saved.iter().flat_map(|(s, _)| s.pod_cidrs.clone()));
        state.is_guarded = is_guarded;
        state.has_all_sandboxes = has_all_sandboxes;
        state.is_restored = true;
    });
    saved
}

/// Returns whether all tables exist afterwards.
async fn close_missing_tables(config: &NodeConfig, guard: &Guard) -> bool {
    let mut is_complete = true;
    for canary in canaries(config) {
        if canary.is_in_place().await.unwrap_or(true) {
            continue;
        }
        let mut policies = Policies::new(canary.family);
        policies.update_guard(Some(guard.clone()));
        if let Err(error) =
            nftables::apply(canary.family, &policies.sync_incremental().into()).await
        {
            tracing::warn!(%error, "cannot close the pods that NetworkPolicies select; retrying");
            is_complete = false;
        }
    }
    is_complete
}

/// Replaces a table that disappears with `guard`, until `synced` completes. It lets `nft` finish,
/// which could otherwise overwrite the first real rules.
pub(super) async fn keep_closed<T>(
    config: &NodeConfig,
    guard: Option<&Guard>,
    synced: impl Future<Output = T>,
) -> T {
    let Some(guard) = guard else {
        return synced.await;
    };
    let canaries = canaries(config);
    let mut synced = std::pin::pin!(synced);
    loop {
        tokio::select! {
            output = &mut synced => return output,
            () = wait_for_flush(config.env.as_ref(), &canaries) => {}
        }
        if !close_missing_tables(config, guard).await {
            config.env.sleep(RETRY_DELAY).await;
        }
    }
}

/// Saves the checkpoint whenever it differs from the `saved` one. Never returns.
pub(super) async fn keep_saving(
    enforcer: &PolicyEnforcer,
    config: &NodeConfig,
    mut saved: Option<Checkpoint>,
) {
    let mut changes = enforcer.changes.subscribe();
    loop {
        changes.mark_unchanged();
        let current = enforcer.state().checkpoint();
        if current == saved {
            // The enforcer has the sender.
            let _ = changes.changed().await;
            continue;
        }
        match checkpoint::save(&checkpoint_path(config), &current).await {
            Ok(()) => saved = current,
            Err(error) => {
                tracing::warn!(%error, "cannot save the NetworkPolicy checkpoint; retrying");
                config.env.sleep(RETRY_DELAY).await;
            }
        }
    }
}
