//! The monitor for simulations, which run it as a task instead of a thread.

use std::sync::Arc;

use kontiki_base::BoxFuture;
use kontiki_client::ApiConfig;
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::judge::Verdict;
use super::local::{COLLECT_INTERVAL, not_ready};
use super::monitor::{LocalState, Monitor};
pub use super::platform::Platform;
use crate::floating::Interface;

/// The fitness monitor of a simulated server. Its only local problem is that it is not ready.
pub struct SimulatedMonitor(Monitor);

impl SimulatedMonitor {
    /// Spawns the monitor beside the store, so that it keeps running while the server hangs.
    pub fn start(
        store: &Arc<Service>,
        platform: Arc<dyn Platform>,
        api: ApiConfig,
        interface: Option<Box<dyn Interface>>,
    ) -> Self {
        let initial = LocalState {
            credentials: Some(Arc::new(api)),
            ..LocalState::default()
        };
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
    /// the server's readiness and the URL at which its peers probe it.
    pub fn report(
        self,
        api_url: String,
        is_ready: impl Fn() -> bool + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let collect = async {
                loop {
                    self.0.update(|state| {
                        state.fitness.problems.clear();
                        if is_ready() {
                            state.fitness.api_url.clone_from(&api_url);
                        } else {
                            state.fitness.problems.push(not_ready("is not ready"));
                        }
                    });
                    tokio::time::sleep(COLLECT_INTERVAL).await;
                }
            };
            tokio::join!(biased; collect, self.0.pulse());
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

    /// Returns whether this server's controllers may act on its clock.
    pub const fn trusts_clock(&self) -> bool {
        !self.has_wrong_clock
    }
}
