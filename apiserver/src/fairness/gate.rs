//! Where requests wait for their seats.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_registry::flow::schema::Schema;
use kontiki_registry::flow::seats::{Arrival, Seats, Ticket};
use kontiki_registry::rbac::User;
use kontiki_registry::status::Status;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::Value;
use tokio::sync::oneshot;

use crate::deed::Deed;
use crate::error::Result;

/// How much a server does at once.
#[derive(Clone, Copy, Debug)]
pub struct FairnessSettings {
    /// Whether schemas and levels act.
    pub enabled: bool,
    /// The seats that the levels share.
    pub seats: u64,
}

impl Default for FairnessSettings {
    fn default() -> Self {
        Self { enabled: true, seats: 600 }
    }
}

type Labels = Vec<(&'static str, String)>;

#[derive(Default)]
pub(crate) struct Gate {
    pub(crate) settings: FairnessSettings,
    /// None until they have been read: till then nobody waits.
    schemas: RwLock<Vec<Arc<Schema>>>,
    room: Mutex<Room>,
    dispatched: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
}

#[derive(Default)]
struct Room {
    seats: Seats,
    waiting: BTreeMap<Ticket, oneshot::Sender<()>>,
}

impl Room {
    fn change(&mut self, change: impl FnOnce(&mut Seats) -> Vec<Ticket>) {
        for call in change(&mut self.seats).iter().filter_map(|ticket| self.waiting.remove(ticket)) {
            // Who has gone meanwhile gives the seats back by itself.
            let _ = call.send(());
        }
    }
}

/// Seats, or a place in a queue: given back with this value.
pub(super) struct Seat(Arc<Gate>, Ticket);

impl Drop for Seat {
    fn drop(&mut self) {
        let mut room = self.0.room();
        room.waiting.remove(&self.1);
        room.change(|seats| seats.leave(self.1));
    }
}

impl Gate {
    pub(crate) fn new(settings: FairnessSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    fn room(&self) -> MutexGuard<'_, Room> {
        self.room.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn configure(&self, schemas: &[Value], levels: &[Value]) {
        self.room().change(|seats| seats.configure(self.settings.seats, levels));
        let now: Vec<_> = Schema::all(schemas, levels).into_iter().map(Arc::new).collect();
        let mut known = self.schemas.write().unwrap_or_else(PoisonError::into_inner);
        // Or there would be a series for every schema that there ever was.
        if known.iter().any(|old| !now.iter().any(|new| new.uids == old.uids)) {
            self.dispatched.clear();
            self.rejected.clear();
        }
        *known = now;
    }

    pub(super) fn schema(&self, user: &User, deed: &Deed) -> Option<Arc<Schema>> {
        let schemas = self.schemas.read().unwrap_or_else(PoisonError::into_inner);
        schemas.iter().find(|schema| schema.matches(user, &deed.verb, deed.target())).cloned()
    }

    /// Waits for so many seats; `None` if the level has no limit.
    pub(super) async fn enter(self: &Arc<Self>, env: &dyn Env, schema: &Schema, flow: u64, wanted: u64) -> Result<Option<Seat>> {
        let (call, called) = oneshot::channel();
        let arrival = {
            let mut room = self.room();
            let arrival = room.seats.arrive(&schema.level, flow, wanted);
            if let Arrival::Waits(ticket) = arrival {
                room.waiting.insert(ticket, call);
            }
            arrival
        };
        let outcome = match arrival {
            Arrival::Exempt => Ok(None),
            Arrival::Runs(ticket) => Ok(Some(Seat(self.clone(), ticket))),
            Arrival::Refused(reason) => Err(reason),
            Arrival::Waits(ticket) => {
                let seat = Seat(self.clone(), ticket);
                tokio::select! {
                    _ = called => Ok(Some(seat)),
                    () = env.sleep(Duration::from_secs(limits::SEAT_WAIT_SECS)) => Err("time-out"),
                }
            }
        };
        let Schema { name, level, .. } = schema;
        let mut labels = vec![("flow_schema", name.clone()), ("priority_level", level.clone())];
        labels.extend(outcome.as_ref().err().map(|reason| ("reason", (*reason).to_owned())));
        let counters = if outcome.is_ok() { &self.dispatched } else { &self.rejected };
        counters.get_or_create(&labels).inc();
        outcome.map_err(|reason| {
            let cause = format!("Priority level {level:?} has no room for FlowSchema {name:?} ({reason}).");
            Status::too_many_requests(format!("Too many requests, please try again later. {cause}"), 1)
        })
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("apiserver_flowcontrol");
        registry.register("dispatched_requests", "Requests that got their seats", self.dispatched.clone());
        registry.register("rejected_requests", "Requests that got none", self.rejected.clone());
        let gauges = [
            ("nominal_limit_seats", "Seats of a level's own"),
            ("current_executing_seats", "Seats in use, borrowed ones included"),
            ("current_inqueue_requests", "Requests that wait"),
        ];
        for (column, (name, help)) in gauges.into_iter().enumerate() {
            let family = Family::<Labels, Gauge>::default();
            for (level, load) in self.room().seats.load() {
                family.get_or_create(&vec![("priority_level", level.to_owned())]).set(load[column].try_into().unwrap_or(i64::MAX));
            }
            registry.register(name, help, family);
        }
    }
}
