//! The API Priority and Fairness controller: matches a request to a FlowSchema and queues it until
//! its priority level has free seats.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_registry::authz::User;
use kontiki_registry::flow_control::dispatcher::{DispatchDecision, Dispatcher, Ticket};
use kontiki_registry::flow_control::schema::FlowSchema;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use parking_lot::{Mutex, MutexGuard, RwLock};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;

use crate::error::Result;
use crate::request::attributes::RequestAttributes;

/// API Priority and Fairness settings of one server.
#[derive(Clone, Copy, Debug)]
pub struct FlowControlSettings {
    /// Whether FlowSchemas and priority levels are enforced.
    pub enabled: bool,
    /// The server's concurrency limit, which the priority levels share.
    pub seats: u64,
}

impl Default for FlowControlSettings {
    fn default() -> Self {
        Self {
            enabled: true,
            seats: 600,
        }
    }
}

type Labels = Vec<(&'static str, String)>;

#[derive(Default)]
pub(crate) struct FlowController {
    pub(crate) settings: FlowControlSettings,
    /// Empty until the FlowSchemas are loaded. Until then, no request is queued.
    schemas: RwLock<Vec<Arc<FlowSchema>>>,
    state: Mutex<DispatchState>,
    dispatched: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
}

#[derive(Default)]
struct DispatchState {
    dispatcher: Dispatcher,
    waiters: BTreeMap<Ticket, oneshot::Sender<()>>,
}

impl DispatchState {
    /// Applies `update` to the dispatcher and wakes the requests that it dispatches.
    fn update_and_wake(&mut self, update: impl FnOnce(&mut Dispatcher) -> Vec<Ticket>) {
        for waiter in update(&mut self.dispatcher)
            .iter()
            .filter_map(|ticket| self.waiters.remove(ticket))
        {
            // If the request was cancelled in the meantime, its `SeatGuard` releases the seats.
            let _ = waiter.send(());
        }
    }
}

/// Holds seats or a position in a queue, and releases them on drop.
pub(super) struct SeatGuard(Arc<FlowController>, Ticket);

impl Drop for SeatGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock_state();
        state.waiters.remove(&self.1);
        state.update_and_wake(|dispatcher| dispatcher.finish_request(self.1));
    }
}

impl FlowController {
    pub(crate) fn new(settings: FlowControlSettings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, DispatchState> {
        self.state.lock()
    }

    pub(crate) fn configure(&self, schemas: &[Value], levels: &[Value]) {
        self.lock_state()
            .update_and_wake(|dispatcher| dispatcher.configure(self.settings.seats, levels));
        let new_schemas: Vec<_> = FlowSchema::parse_sorted(schemas, levels)
            .into_iter()
            .map(Arc::new)
            .collect();
        let mut current = self.schemas.write();
        // Without this reset, the metrics would keep the series of every deleted FlowSchema.
        if current
            .iter()
            .any(|old| !new_schemas.iter().any(|new| new.uids == old.uids))
        {
            self.dispatched.clear();
            self.rejected.clear();
        }
        *current = new_schemas;
    }

    pub(super) fn match_schema(
        &self,
        user: &User,
        attrs: &RequestAttributes,
    ) -> Option<Arc<FlowSchema>> {
        let schemas = self.schemas.read();
        schemas
            .iter()
            .find(|schema| schema.matches(user, &attrs.verb, attrs.target()))
            .cloned()
    }

    /// Waits for `seats` seats. Returns `None` if the priority level is exempt.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        env: &dyn Env,
        schema: &FlowSchema,
        flow_hash: u64,
        seats: u64,
    ) -> Result<Option<SeatGuard>> {
        let (wake, woken) = oneshot::channel();
        let decision = {
            let mut state = self.lock_state();
            let decision = state
                .dispatcher
                .start_request(&schema.level, flow_hash, seats);
            if let DispatchDecision::Queued(ticket) = decision {
                state.waiters.insert(ticket, wake);
            }
            decision
        };
        let outcome = match decision {
            DispatchDecision::Exempt => Ok(None),
            DispatchDecision::Executing(ticket) => Ok(Some(SeatGuard(self.clone(), ticket))),
            DispatchDecision::Rejected(reason) => Err(reason),
            DispatchDecision::Queued(ticket) => {
                let seat = SeatGuard(self.clone(), ticket);
                tokio::select! {
                    _ = woken => Ok(Some(seat)),
                    () = env.sleep(Duration::from_secs(limits::SEAT_WAIT_TIMEOUT_SECS)) => {
                        Err("time-out")
                    }
                }
            }
        };
        let FlowSchema { name, level, .. } = schema;
        let mut labels = vec![
            ("flow_schema", name.clone()),
            ("priority_level", level.clone()),
        ];
        labels.extend(
            outcome
                .as_ref()
                .err()
                .map(|reason| ("reason", (*reason).to_owned())),
        );
        let counters = if outcome.is_ok() {
            &self.dispatched
        } else {
            &self.rejected
        };
        counters.get_or_create(&labels).inc();
        outcome.map_err(|reason| {
            let cause = format!(
                "Priority level {level:?} has no free seats for FlowSchema {name:?} ({reason})."
            );
            Status::too_many_requests(
                format!("Too many requests, please try again later. {cause}"),
                1,
            )
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("apiserver_flowcontrol");
        registry.register(
            "dispatched_requests",
            "Number of requests dispatched by API Priority and Fairness",
            self.dispatched.clone(),
        );
        registry.register(
            "rejected_requests",
            "Number of requests rejected by API Priority and Fairness",
            self.rejected.clone(),
        );
        let gauges = [
            (
                "nominal_limit_seats",
                "Nominal number of seats of each priority level",
            ),
            (
                "current_executing_seats",
                "Number of seats in use, including borrowed seats",
            ),
            (
                "current_inqueue_requests",
                "Number of requests waiting in queues",
            ),
        ];
        for (column, (name, help)) in gauges.into_iter().enumerate() {
            let family = Family::<Labels, Gauge>::default();
            for (level, stats) in self.lock_state().dispatcher.level_stats() {
                family
                    .get_or_create(&vec![("priority_level", level.to_owned())])
                    .set(stats[column].try_into().unwrap_or(i64::MAX));
            }
            registry.register(name, help, family);
        }
    }
}
