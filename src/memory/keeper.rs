//! Holds the parts of a server to its budget, and tells who has how much.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use kontiki_agents::Caches;
use kontiki_apiserver::ApiHandle;
use kontiki_store::buffers::Buffers;
use kontiki_store::server::StoreHandle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::budget::{Budget, Pressure};
use super::system;

/// Who holds memory, as metrics and `status` call them.
pub(crate) const HOLDERS: [&str; 5] = ["objects", "changes", "requests", "store", "other"];

/// Writers add some tens of megabytes in a second.
const LOOK: Duration = Duration::from_millis(200);
/// The store gives its memory back after this time, if memory is short or it has had fewer writes than these.
const RELEASE: Duration = Duration::from_secs(30);
const IDLE_WRITES: i64 = 300;
/// Less is not worth a flush.
const WORTH: u64 = 8 << 20;

/// The budget of this process, and the last look at it.
pub(crate) struct Keeper {
    budget: Budget,
    holders: watch::Sender<Vec<(&'static str, u64)>>,
}

impl Keeper {
    /// With what a flag says, or the system if that allows less.
    pub(crate) fn new(flag: Option<Budget>) -> Arc<Self> {
        let allowed = system::limit();
        if flag.is_some_and(|flag| flag.0 > allowed) {
            tracing::warn!(allowed, "--memory is more than the machine or the cgroup allows: their limit counts");
        }
        Arc::new(Self { budget: Budget(flag.map_or(allowed, |flag| flag.0.min(allowed))), holders: watch::Sender::default() })
    }

    pub(crate) fn budget(&self) -> u64 {
        self.budget.0
    }

    /// The store's share.
    pub(crate) fn buffers(&self) -> Buffers {
        self.budget.store()
    }

    /// Bytes by holder. Together they are what the process has.
    pub(crate) fn holders(&self) -> Vec<(&'static str, u64)> {
        self.holders.borrow().clone()
    }

    /// For `/metrics`.
    pub(crate) fn describe(&self, out: &mut String) {
        // Writing to a string does not fail.
        let name = "kontiki_memory_budget_bytes";
        let _ = writeln!(out, "# HELP {name} Memory that the server may have.\n# TYPE {name} gauge\n{name} {}", self.budget());
        let name = "kontiki_memory_bytes";
        let _ = writeln!(out, "# HELP {name} Memory of the server by holder.\n# TYPE {name} gauge");
        for (holder, bytes) in self.holders() {
            let _ = writeln!(out, "{name}{{holder=\"{holder}\"}} {bytes}");
        }
    }

    /// Runs for ever.
    pub(crate) async fn run(&self, store: &StoreHandle, api: &ApiHandle, caches: &Caches) {
        tokio::join!(self.share_out(store, api, caches), self.release(store));
    }

    async fn share_out(&self, store: &StoreHandle, api: &ApiHandle, caches: &Caches) {
        let (mut before, mut said) = (Pressure::None, None::<Instant>);
        loop {
            system::return_free_pages();
            let (used, held) = (system::used(), api.held());
            let pressure = self.budget.pressure(used, held.objects as u64);
            api.allow(self.budget.api(pressure));
            let counted = [held.objects as u64, held.changes as u64, held.bodies as u64, store.memory()];
            let other = used.saturating_sub(counted.iter().sum());
            let holders: Vec<_> = HOLDERS.into_iter().zip(counted.into_iter().chain([other])).collect();
            if pressure > before {
                caches.rest();
                if said.is_none_or(|at| at.elapsed() > RELEASE) {
                    said = Some(Instant::now());
                    tracing::warn!(used, budget = self.budget(), ?holders, "memory is short: delete objects, or give this server more");
                }
            }
            before = pressure;
            self.holders.send_replace(holders);
            sleep(LOOK).await;
        }
    }

    async fn release(&self, store: &StoreHandle) {
        loop {
            let before = store.service().revision().get();
            sleep(RELEASE).await;
            let idle = store.service().revision().get() - before < IDLE_WRITES;
            if (idle || self.budget.pressure(system::used(), 0) > Pressure::None) && store.memory() > WORTH {
                store.release().await;
            }
        }
    }
}
