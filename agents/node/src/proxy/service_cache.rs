//! The Service proxy's cache of Services and EndpointSlices, from which the nftables rules are
//! generated.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Object, key_of};
use kontiki_client::error::ApiError;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::rules::TABLE;
use kontiki_model::proxy::{NodeNetwork, Proxy, ServiceAddr, Update};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use super::healthz::ProxyHealth;
use super::metrics::{TriggerTimes, trigger_time};
use super::nftables::RuleSource;
use super::service_health::HealthChecks;
use crate::api::reflector::ReflectorEvent;

/// The kind that a reflector event belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchedKind {
    Services,
    EndpointSlices,
}

struct State {
    proxy: Proxy,
    /// Whether Services and EndpointSlices, respectively, have been listed at least once.
    listed: (bool, bool),
    trigger_times: TriggerTimes,
    /// How often a load balancer has requested new ports on the node's address.
    port_requests: u64,
    /// How many of those requests came before the last scan of the host's sockets.
    checked_port_requests: u64,
}

pub(super) struct ServiceCache {
    family: IpFamily,
    state: Mutex<State>,
    changed: Notify,
    /// Notified when the rules wait for a scan of the host's sockets.
    pub(super) needs_scan: Notify,
    health: Arc<ProxyHealth>,
    /// The health check responses for load balancers, matching the rules that were last applied.
    pub(super) health_checks: watch::Sender<HealthChecks>,
}

impl RuleSource for ServiceCache {
    fn family(&self) -> IpFamily {
        self.family
    }

    fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Returns `None` until both kinds have been listed, because the rules left by a previous agent
    /// are better than an incomplete set. Also waits until new ports have been checked.
    fn next_update(&self, full_sync: bool) -> Option<Update> {
        let mut state = self.state();
        if state.listed != (true, true) || state.checked_port_requests < state.port_requests {
            return None;
        }
        self.health.update_started(self.family);
        state.trigger_times.start_update();
        Some(if full_sync {
            state.proxy.sync_full()
        } else {
            state.proxy.sync_incremental()
        })
    }

    fn on_applied(&self) {
        self.health.update_finished(self.family);
        let trigger_times = self.state().trigger_times.finish_update();
        self.health.changes_programmed(self.family, &trigger_times);
        let latest = self.with_proxy(|proxy| HealthChecks {
            addresses: proxy.node_network().node_port_addresses.clone(),
            by_port: proxy.health_checks(),
        });
        self.health_checks.send_if_modified(|published| {
            let changed = *published != latest;
            *published = latest;
            changed
        });
    }

    fn canary_chain(&self) -> Option<(&'static str, &'static str)> {
        Some((TABLE, "dispatch"))
    }
}

impl ServiceCache {
    pub(super) fn new(node_network: NodeNetwork, health: Arc<ProxyHealth>) -> Self {
        Self {
            family: node_network.family(),
            state: Mutex::new(State {
                proxy: Proxy::new(node_network),
                listed: (false, false),
                trigger_times: TriggerTimes::default(),
                port_requests: 0,
                checked_port_requests: 0,
            }),
            changed: Notify::new(),
            needs_scan: Notify::new(),
            health,
            health_checks: watch::Sender::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Reads the proxy's state under its lock.
    pub(super) fn with_proxy<T>(&self, read: impl FnOnce(&Proxy) -> T) -> T {
        read(&self.state().proxy)
    }

    /// Applies a change of the host's reserved ports or addresses, and wakes the sync loop.
    pub(super) fn update_host(
        &self,
        reserved: BTreeSet<SocketAddr>,
        node_port_ips: &BTreeSet<IpAddr>,
    ) {
        let ips = node_port_ips.iter().copied();
        let ips = ips.filter(|ip| IpFamily::of(*ip) == self.family);
        self.state().proxy.update_host(reserved, ips.collect());
        self.changed.notify_one();
    }

    /// Returns the number to pass to [`Self::update_listeners`] after a scan that starts now.
    pub(super) fn port_requests(&self) -> u64 {
        self.state().port_requests
    }

    /// Applies a scan of the host's sockets, and wakes the sync loop.
    pub(super) fn update_listeners(&self, listeners: &BTreeSet<ServiceAddr>, checked: u64) {
        let mut state = self.state();
        state.proxy.update_host_listeners(listeners);
        state.checked_port_requests = state.checked_port_requests.max(checked);
        drop(state);
        self.changed.notify_one();
    }

    /// Applies a reflector event and wakes the sync loop.
    pub(super) fn apply_event(&self, kind: WatchedKind, event: &ReflectorEvent) {
        let mut state = self.state();
        match event {
            ReflectorEvent::Replace(objects) => {
                let mut stale = state.proxy.known_keys(kind == WatchedKind::EndpointSlices);
                for object in objects {
                    if let Some((key, _)) = upsert(&mut state, kind, object) {
                        stale.remove(&key);
                    }
                }
                stale
                    .iter()
                    .for_each(|key| remove(&mut state.proxy, kind, key));
                match kind {
                    WatchedKind::Services => state.listed.0 = true,
                    WatchedKind::EndpointSlices => state.listed.1 = true,
                }
            }
            // Only watch events are timed: a list also shows changes from before the agent started.
            ReflectorEvent::Upsert(object) => {
                if let Some((_, Some(time))) = upsert(&mut state, kind, object) {
                    state.trigger_times.add(time);
                }
            }
            ReflectorEvent::Delete(key) => remove(&mut state.proxy, kind, key),
        }
        if state.checked_port_requests < state.port_requests {
            self.needs_scan.notify_one();
        }
        drop(state);
        self.changed.notify_one();
    }
}

/// Adds or updates an object. Returns its key even if the object cannot be parsed as its kind, so
/// that a relist does not remove it, and the trigger time of an EndpointSlice that changed.
fn upsert(
    state: &mut State,
    kind: WatchedKind,
    object: &Object,
) -> Option<(ObjectKey, Option<WallMs>)> {
    let key = object.parse::<Value>().map(|value| key_of(&value)).ok()?;
    let proxy = &mut state.proxy;
    let result: Result<_, ApiError> = match kind {
        WatchedKind::Services => object.parse::<Service>().map(|service| {
            let old_ports = proxy.own_ports(&key);
            proxy.update_service(&key, Some(&service));
            state.port_requests += u64::from(!proxy.own_ports(&key).is_subset(&old_ports));
            None
        }),
        WatchedKind::EndpointSlices => object.parse::<EndpointSlice>().map(|slice| {
            let is_changed = proxy.update_slice(&key, Some(&slice));
            trigger_time(&slice).filter(|_| is_changed)
        }),
    };
    let trigger_time = result.unwrap_or_else(|error| {
        tracing::warn!(?kind, %key, %error, "cannot parse an object; keeping its previous version");
        None
    });
    Some((key, trigger_time))
}

fn remove(proxy: &mut Proxy, kind: WatchedKind, key: &ObjectKey) {
    match kind {
        WatchedKind::Services => proxy.update_service(key, None),
        WatchedKind::EndpointSlices => drop(proxy.update_slice(key, None)),
    }
}
