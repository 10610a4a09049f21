//! The monitor for simulations, which run it as a task instead of a thread.

use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_apiserver::EndpointStates;
use kontiki_base::BoxFuture;
use kontiki_base::problem::{Cause, Problem};
use kontiki_client::ApiConfig;
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::judge::Verdict;
use super::local::{COLLECT_INTERVAL, not_ready, webhook_problems};
use super::monitor::{LocalState, Monitor};
pub use super::platform::Platform;
use super::witness_transfer;
use crate::floating::Interface;

/// The fitness monitor of a simulated server or witness.
pub struct SimulatedMonitor(Monitor);

/// What a simulated server knows about itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalHealth {
    pub is_ready: bool,
    /// Whether its probes of a webhook fail.
    pub misses_webhook: bool,
    /// Whether requests fail without that webhook.
    pub needs_webhook: bool,
}

impl SimulatedMonitor {
    /// Spawns the monitor beside the store, so that it keeps running while the server hangs. A witness
    /// has no `api_endpoint`.
    pub fn start(
        store: &Arc<Service>,
        platform: Arc<dyn Platform>,
        api: ApiConfig,
        api_endpoint: Option<SocketAddr>,
        interface: Option<Box<dyn Interface>>,
    ) -> Self {
        let mut initial = LocalState {
            credentials: Some(Arc::new(api)),
            ..LocalState::default()
        };
        initial.fitness.is_witness = api_endpoint.is_none();
        initial.fitness.api_endpoint = api_endpoint.map(|it| it.to_string()).unwrap_or_default();
        let address = interface.as_ref().map(|interface| interface.address());
        let (monitor, thread) = Monitor::new(store.clone(), platform, initial, address);
        let store_pulse = thread.store_pulse.clone();
        let run = async move {
            tokio::join!(biased; thread.run(interface), store_pulse.run());
        };
        let _detached = store.env.spawn("fitness", Box::pin(run));
        Self(monitor)
    }

    /// Returns a task for the part of the server that can hang. It feeds the watchdog, and reports
    /// the server's health and the URL at which its peers probe it.
    pub fn report(
        self,
        api_url: String,
        health: impl Fn() -> LocalHealth + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let collect = async {
                loop {
                    let health = health();
                    self.0.update(|state| {
                        let problems = &mut state.fitness.problems;
                        problems.clear();
                        if health.misses_webhook {
                            let problem = Problem::new(Cause::Webhook, "misses the webhook", "");
                            problems.extend(webhook_problems("", problem, health.needs_webhook));
                        }
                        if health.is_ready {
                            state.fitness.api_url.clone_from(&api_url);
                        } else {
                            problems.push(not_ready("is not ready"));
                        }
                    });
                    tokio::time::sleep(COLLECT_INTERVAL).await;
                }
            };
            tokio::join!(biased; collect, self.0.pulse());
        })
    }

    /// Returns the task that a witness runs instead of [`Self::report`].
    pub fn witness(self, store: Arc<Service>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(biased; witness_transfer::run(store, self.verdict()), self.0.pulse());
        })
    }

    pub fn verdict(&self) -> watch::Receiver<Verdict> {
        self.0.verdict()
    }
}

impl Verdict {
    /// Returns whether this server may keep node sessions.
    pub const fn is_fit(&self) -> bool {
        self.unfit_reason.is_none()
    }

    /// Returns which addresses belong in the `kubernetes` Service, if this server is the leader.
    pub const fn endpoints(&self) -> &EndpointStates {
        &self.endpoints
    }

    /// Returns whether this server's controllers may act on its clock.
    pub const fn trusts_clock(&self) -> bool {
        !self.has_wrong_clock
    }
}
