//! Calls the controllers' event handlers. One that panics misses that change, while the informer
//! and the other controllers go on. One that never returns is quarantined like a reconcile.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use kontiki_base::mutant;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::{ClusterState, Delta};
use kontiki_control::controllers::{self, Controller, Enqueue, ReconcileRequest};
use kontiki_proto::env::record_task_panic;

use crate::containment::{Containment, Work};

/// Returns the reconciles that the passing of time triggers.
pub(super) fn requests_for_tick(
    containment: &Containment,
    state: &ClusterState,
    tick: Delta,
) -> Vec<ReconcileRequest> {
    let work = Work::without_object("tick-handlers", ObjectKey::default());
    requests_for(containment, work, state, &[tick])
}

pub(super) fn requests_for(
    containment: &Containment,
    work: Work,
    state: &ClusterState,
    deltas: &[Delta],
) -> Vec<ReconcileRequest> {
    let call_handlers = || {
        collect(|controller, enqueue| {
            // Mutant M118: only a resync queues a Deployment.
            mutant!(
                "M118",
                if controller.name == "deployment-controller" {
                    return;
                }
            );
            for delta in deltas {
                (controller.on_change)(state, delta, enqueue);
            }
        })
    };
    let requests = containment.track_unless_quarantined(&Arc::new(work), call_handlers);
    requests.unwrap_or_default()
}

/// Returns a request for every key of every controller.
pub(super) fn all_requests(state: &ClusterState) -> Vec<ReconcileRequest> {
    collect(|controller, enqueue| (controller.enqueue_all)(state, enqueue))
}

/// Returns a request for every key of one controller.
pub(super) fn requests_of(wanted: &Controller, state: &ClusterState) -> Vec<ReconcileRequest> {
    collect(|controller, enqueue| {
        if controller == wanted {
            (controller.enqueue_all)(state, enqueue);
        }
    })
}

fn collect(handler: impl Fn(&Controller, &mut Enqueue<'_>)) -> Vec<ReconcileRequest> {
    controllers::collect_requests(|controller, enqueue| {
        if let Err(payload) = catch_unwind(AssertUnwindSafe(|| handler(controller, enqueue))) {
            record_task_panic(controller.name, &*payload);
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_of_one_handler_does_not_affect_the_others() {
        let requests = collect(|controller, enqueue| {
            assert_ne!(controller.name, "job-controller", "on purpose");
            enqueue.singleton();
        });
        assert_eq!(requests.len(), controllers::all().count() - 1);
        assert_eq!(kontiki_proto::env::task_panics()["job-controller"], 1);
    }
}
