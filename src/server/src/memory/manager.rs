//! Enforces a server's memory budget, and reports the usage of each consumer.

use std::sync::Arc;
use std::time::Duration;

use kontiki_agents::Caches;
use kontiki_apiserver::ApiHandle;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::memory::{Budget as ClientBudget, Limits};
use kontiki_store::config::buffers::BufferSizes;
use kontiki_store::server::StoreHandle;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::budget::{Budget, Pressure};
use super::system;

/// The consumers of memory, as named in metrics and in `kontiki status`.
pub const MEMORY_CONSUMERS: [&str; 7] = [
    "objects",
    "changes",
    "requests",
    "store",
    "controllers",
    "connections",
    "other",
];

/// Short, because writes can add tens of megabytes per second.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// How often to consider releasing the store's caches. They are released under memory pressure, or
/// if the last interval had fewer than [`MAX_IDLE_WRITES`] writes.
const RELEASE_INTERVAL: Duration = Duration::from_secs(30);
const MAX_IDLE_WRITES: i64 = 300;
/// Releasing less than this is not worth a flush.
const MIN_RELEASE_BYTES: u64 = 8 << 20;

/// Under memory pressure, a client that reads nothing of a response for this long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the memory for the clients of a store that has its process to itself.
pub fn standalone_client_memory() -> ClientBudget {
    ClientBudget::new(Limits::for_process(system::limit_bytes()))
}

#[derive(Clone, Copy)]
enum Shortage {
    Exhausted,
    TooSmall,
}

/// The memory budget of this process, and the most recently measured usage.
pub(crate) struct MemoryManager {
    budget: Budget,
    client_memory: ClientBudget,
    usage: watch::Sender<Vec<(&'static str, u64)>>,
    shortage: watch::Sender<Option<Shortage>>,
}

impl MemoryManager {
    /// Uses the value of `--memory`, or the system's limit if that is lower or the flag is not set.
    pub(crate) fn new(flag: Option<u64>) -> Arc<Self> {
        let allowed = system::limit_bytes();
        if flag.is_some_and(|flag| flag > allowed) {
            tracing::warn!(
                allowed,
                "--memory exceeds the limit of the machine or the cgroup; using that limit instead"
            );
        }
        let budget = Budget(flag.map_or(allowed, |flag| flag.min(allowed)));
        Arc::new(Self {
            budget,
            client_memory: ClientBudget::new(budget.client_limits(0)),
            usage: watch::Sender::default(),
            shortage: watch::Sender::default(),
        })
    }

    pub(crate) fn budget(&self) -> u64 {
        self.budget.0
    }

    /// Returns the problem of a server that rejects creates which another one may accept.
    pub(crate) fn shortage(&self) -> Option<Problem> {
        let description = match (*self.shortage.borrow())? {
            Shortage::Exhausted => "has used its memory budget, and rejects creates",
            Shortage::TooSmall => "has less memory than the other servers, and rejects creates",
        };
        let remedy = "delete objects, or raise --memory or the cgroup limit";
        Some(Problem::new(Cause::Memory, description, remedy))
    }

    /// Returns the share of the clients of all ports.
    pub(crate) const fn client_memory(&self) -> &ClientBudget {
        &self.client_memory
    }

    /// Returns the store's share of the budget.
    pub(crate) fn store_buffers(&self) -> BufferSizes {
        self.budget.store_buffers()
    }

    /// Returns the bytes used by each consumer. They add up to the usage of the process, and
    /// what is reserved for objects that it has not loaded.
    pub(crate) fn usage(&self) -> Vec<(&'static str, u64)> {
        self.usage.borrow().clone()
    }

    /// Appends the memory metrics in the Prometheus text format.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let usage = Family::<[(&str, &str); 1], Gauge>::default();
        for (consumer, bytes) in self.usage() {
            usage
                .get_or_create(&[("holder", consumer)])
                .set(bytes.cast_signed());
        }
        let mut registry = Registry::default();
        registry.register(
            "kontiki_memory_budget_bytes",
            "Memory budget of the server in bytes",
            ConstGauge::new(self.budget()),
        );
        registry.register(
            "kontiki_memory_bytes",
            "Memory used by the server in bytes, by consumer",
            usage,
        );
        // Writing to a string does not fail.
        let _ = encode_registry(out, &registry);
    }

    /// Runs the background tasks forever. `peer_budgets` returns those of the other voters.
    pub(crate) async fn run(
        &self,
        store: &StoreHandle,
        api: &ApiHandle,
        caches: &Caches,
        peer_budgets: impl Fn() -> Vec<u64>,
    ) {
        tokio::join!(
            self.enforce_budget(store, api, caches, peer_budgets),
            Box::pin(api.count_objects()),
            self.limit_namespaces(api, caches),
            self.close_stalled_connections(),
            self.release_store_memory(store)
        );
    }

    async fn enforce_budget(
        &self,
        store: &StoreHandle,
        api: &ApiHandle,
        caches: &Caches,
        peer_budgets: impl Fn() -> Vec<u64>,
    ) {
        let mut previous_pressure = Pressure::None;
        let mut last_warning = None::<Instant>;
        loop {
            let api_usage = api.memory_usage();
            // Any request can make the server load the objects that it has not cached.
            let used = system::used_bytes() + api_usage.unloaded_bytes as u64;
            let api_objects = api_usage.object_bytes + api_usage.unloaded_bytes;
            let by_controllers = caches.memory_bytes();
            let object_bytes = api_objects + by_controllers;
            let pressure = self.budget.pressure(used, object_bytes as u64);
            let cluster = self.budget.of_cluster(peer_budgets());
            let limits = self
                .budget
                .object_limits(cluster, pressure, used, by_controllers);
            api.set_object_limits(limits);
            api.set_memory_allowance(self.budget.api_allowance(pressure));
            self.client_memory
                .set_limits(self.budget.client_limits(used));
            let clients = self.client_memory.usage();
            let counted = [
                api_objects as u64,
                api_usage.event_bytes as u64,
                (clients.work + clients.output) as u64,
                store.engine_memory_bytes(),
                by_controllers as u64,
                clients.open as u64,
            ];
            let other = used.saturating_sub(counted.iter().sum());
            let holders: Vec<_> = MEMORY_CONSUMERS
                .into_iter()
                .zip(counted.into_iter().chain([other]))
                .collect();
            if pressure > previous_pressure {
                caches.pack_idle();
                if last_warning.is_none_or(|warned_at| warned_at.elapsed() > RELEASE_INTERVAL) {
                    last_warning = Some(Instant::now());
                    tracing::warn!(
                        used,
                        budget = self.budget(),
                        ?holders,
                        "the server is low on memory: delete objects, or give it more memory"
                    );
                }
            }
            previous_pressure = pressure;
            let is_scarce = api.object_memory_problem().is_some();
            let lacks_cache = api.lacks_required_cache();
            let is_too_small = self.budget.is_too_small(cluster, is_scarce, lacks_cache);
            caches.set_paused(is_too_small && lacks_cache);
            let exhausted = (pressure == Pressure::Critical).then_some(Shortage::Exhausted);
            let too_small = is_too_small.then_some(Shortage::TooSmall);
            self.shortage.send_replace(exhausted.or(too_small));
            self.usage.send_replace(holders);
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn limit_namespaces(&self, api: &ApiHandle, caches: &Caches) {
        loop {
            let Some(full) = caches.oversized_namespaces(self.budget.namespace_bytes()) else {
                sleep(LOCK_RETRY_INTERVAL).await;
                continue;
            };
            api.set_full_namespaces(full);
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn close_stalled_connections(&self) {
        loop {
            sleep(STALL_TIMEOUT).await;
            if self.budget.pressure(system::used_bytes(), 0) > Pressure::None
                && let connections @ 1.. = self.client_memory.close_stalled()
            {
                tracing::warn!(
                    connections,
                    "the server is low on memory: closed connections whose clients do not read"
                );
            }
        }
    }

    async fn release_store_memory(&self, store: &StoreHandle) {
        loop {
            let start_revision = store.service().revision().get();
            sleep(RELEASE_INTERVAL).await;
            let is_idle = store.service().revision().get() - start_revision < MAX_IDLE_WRITES;
            if (is_idle || self.budget.pressure(system::used_bytes(), 0) > Pressure::None)
                && store.engine_memory_bytes() > MIN_RELEASE_BYTES
            {
                store.release_memory().await;
            }
        }
    }
}
