//! Finds missed requeues: keys for which a resync would write something, although nothing is going
//! to reconcile them. The simulator runs this beside the controllers.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::env::WallMs;
use kontiki_control::Kind;
use kontiki_control::controllers::{Input, ReconcileRequest};
use kontiki_control::plan::Action;

use super::caches::{CLOCK_JUMP_MS, Caches};
use super::handlers;

/// After a smaller clock jump than this, timers fire late, and no resync makes up for that.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(CLOCK_JUMP_MS);

/// Writes that an idle key was found to need.
#[derive(Debug)]
struct Suspect {
    writes: Vec<Action>,
    planned_at: WallMs,
    /// The informers may not have seen the key's own writes before this revision.
    revision: Revision,
}

/// What is remembered between two checks.
#[derive(Debug, Default)]
pub struct ResyncCheck(BTreeMap<ReconcileRequest, Suspect>);

impl ResyncCheck {
    /// Describes the keys that need the same writes as at an earlier call. `revision` is the
    /// store's. Leave more than the leader's tick between two calls.
    pub fn find_missed(&mut self, caches: &Caches, revision: Revision) -> Vec<String> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut missed = Vec::new();
        if !caches.enqueueing.load(Ordering::Acquire) {
            return missed;
        }
        let mut requests = handlers::all_requests(&caches.state());
        requests.retain(|request| !caches.queue.is_expected(request, MAX_TIMER_DELAY));
        for request in requests {
            let planned_at = caches.env.now_wall();
            let writes = plan_writes(caches, &request, planned_at);
            let Some(first) = writes.first() else {
                continue;
            };
            let is_unchanged =
                |old: &Suspect| plan_writes(caches, &request, old.planned_at) == old.writes;
            let old = earlier.remove(&request).filter(is_unchanged);
            if old
                .as_ref()
                .is_some_and(|old| has_observed(caches, old.revision))
            {
                let ReconcileRequest { controller, key } = &request;
                missed.push(format!(
                    "{} has not queued {key}, which needs {first:?}",
                    controller.name
                ));
            }
            self.0.insert(
                request,
                old.unwrap_or(Suspect {
                    writes,
                    planned_at,
                    revision,
                }),
            );
        }
        missed
    }
}

fn plan_writes(caches: &Caches, request: &ReconcileRequest, now: WallMs) -> Vec<Action> {
    let input = Input {
        key: &request.key,
        state: &caches.state(),
        now,
        failure: None,
    };
    let mut actions = (request.controller.reconcile)(&input).actions;
    actions.retain(|action| !matches!(action, Action::Event { .. }));
    actions
}

fn has_observed(caches: &Caches, revision: Revision) -> bool {
    caches.state().graph.revision() >= revision
        && Kind::watched().all(|kind| caches.is_current(kind, revision))
}
