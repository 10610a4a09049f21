//! Claims ask for more than they have. A directory grows by itself: for volumes of the local driver only the numbers change. For others their
//! drivers act.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kontiki_base::disk;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::words::{self, PROVISIONED_BY, asked, change, size, tell, volume_name};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{EventType, Plan};
use crate::quantity;
use crate::world::{Pair, Seen, World};

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "persistentvolume-expander-controller", reconcile, wakes, all, pace: Duration::ZERO };

/// Condition of a claim: a driver's controller has done its part, and a node's is left.
pub const GROWS_ON_NODE: &str = "FileSystemResizePending";

/// Whether a claim has that condition.
pub fn waits_for_node(claim: &PersistentVolumeClaim) -> bool {
    claim.status.iter().flat_map(|s| s.conditions.iter().flatten()).any(|c| c.type_ == GROWS_ON_NODE && c.status == "True")
}

/// The patch of a claim's status when its growth is done.
pub fn grown(capacity: &Value) -> Value {
    json!({ "capacity": capacity, "conditions": null, "allocatedResourceStatuses": null })
}

fn wakes(_: &World, seen: &Seen, wake: &mut Wake<'_>) {
    if let Seen::PersistentVolumeClaim(Pair { new: Some(claim), .. }) = seen
        && words::is_bound(claim)
    {
        wake.object(&claim.metadata);
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.claims.all().filter(|claim| words::is_bound(claim)).for_each(|claim| wake.object(&claim.metadata));
}

/// One look at one claim.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(claim) = input.world.claims.get(input.key).filter(|claim| words::is_bound(claim)) else { return plan };
    let volume = input.world.volumes.get(&ObjectKey::new("", volume_name(claim)));
    let ours = volume.filter(|volume| meta::annotation(&volume.metadata, PROVISIONED_BY) == Some(disk::PROVISIONER));
    let has = claim.status.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage")).and_then(|q| quantity::units(&q.0));
    let (Some(volume), Some(has)) = (ours, has) else { return plan };
    let wanted = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    if meta::deleting(&claim.metadata) || asked(claim) <= has {
        return plan;
    }
    let capacity = json!({ "capacity": { "storage": wanted } });
    if size(volume) < asked(claim) {
        plan.push(change(Kind::PersistentVolume, &volume.metadata, json!({ "spec": capacity }), Vec::new()));
    }
    plan.push(words::status(Kind::PersistentVolumeClaim, &claim.metadata, capacity, Vec::new()));
    plan.push(tell(Kind::PersistentVolumeClaim, &claim.metadata, EventType::Normal, "VolumeResizeSuccessful", "Resize volume succeeded"));
    plan
}
