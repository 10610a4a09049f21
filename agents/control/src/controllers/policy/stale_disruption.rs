//! A pod that was to be disturbed and was not deleted says so no longer (Kubernetes `pkg/controller/disruption`, its second queue).

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;
use serde_json::json;

use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::pods::status_patch;
use crate::meta;
use crate::plan::Plan;
use crate::world::{Pair, Seen, World};

/// The condition of a pod that is about to be deleted for the sake of something else.
const DISRUPTION_TARGET: &str = "DisruptionTarget";

/// A pod that has the condition for longer is not being deleted.
const PATIENCE_MS: i64 = 120_000;

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "stale-disruption-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(_: &World, seen: &Seen, wake: &mut Wake<'_>) {
    if let Seen::Pod(Pair { new: Some(pod), .. }) = seen
        && stale_at(pod).is_some()
    {
        wake.object(&pod.metadata);
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.marked).filter(|pod| stale_at(pod).is_some()).for_each(|pod| wake.object(&pod.metadata));
}

/// When the pod's condition stops being true; `None`: it has none, or it stays. What a node says of itself stays.
fn stale_at(pod: &Pod) -> Option<WallMs> {
    let condition = meta::pod_condition(pod, DISRUPTION_TARGET).filter(|c| c.status == "True")?;
    let stays = !meta::active(pod) || condition.reason.as_deref() == Some("TerminationByKubelet");
    let since = condition.last_transition_time.as_ref().map_or(0, meta::millis);
    (!stays).then_some(WallMs(since.saturating_add(PATIENCE_MS)))
}

/// One look at one pod.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(pod) = input.world.pods.get(input.key) else { return plan };
    let Some(at) = stale_at(pod) else { return plan };
    if let Ok(left) = u64::try_from(at.0 - input.now.0)
        && left > 0
    {
        plan.recheck_in(Duration::from_millis(left));
        return plan;
    }
    let mut conditions = pod.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    for condition in conditions.iter_mut().filter(|c| c.type_ == DISRUPTION_TARGET) {
        condition.status = "False".into();
        (condition.reason, condition.message) = (None, None);
        condition.last_transition_time = Some(meta::time(input.now));
    }
    plan.push(status_patch(pod, json!({ "conditions": conditions })));
    plan
}
