//! The VolumeAttributesClass protection controller: delays the deletion of a class while a PV or a
//! PVC refers to it (Kubernetes `pkg/controller/volume/vacprotection`).

use std::time::Duration;

use kontiki_base::object::ObjectKey;

use crate::cluster_state::{ClusterState, Delta, OldNew, attributes_classes};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::Plan;
use crate::{finalizers, meta};

/// The finalizer that admission adds to every VolumeAttributesClass.
const FINALIZER: &str = "kubernetes.io/vac-protection";

pub const CONTROLLER: Controller = Controller {
    name: "volumeattributesclass-protection-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let previously_used = match delta {
        Delta::VolumeAttributesClass(OldNew {
            new: Some(class), ..
        }) => {
            return enqueue.object(&class.metadata);
        }
        Delta::PersistentVolume(OldNew { old: Some(pv), .. }) => {
            let spec = pv.spec.as_ref();
            Vec::from_iter(spec.and_then(|s| s.volume_attributes_class_name.as_deref()))
        }
        Delta::PersistentVolumeClaim(OldNew { old: Some(pvc), .. }) => attributes_classes(pvc),
        _ => return,
    };
    for name in previously_used {
        if !state.volume_index.uses_attributes_class(name) {
            enqueue.key(ObjectKey::new("", name));
        }
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    for class in state.volume_attributes_classes.all() {
        enqueue.object(&class.metadata);
    }
}

/// Adds or removes the finalizer of one class.
fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let Some(class) = state.volume_attributes_classes.get(input.key) else {
        return plan;
    };
    let kind = Kind::VolumeAttributesClass;
    let metadata = &class.metadata;
    match (
        meta::is_deleting(metadata),
        finalizers::contains(metadata, FINALIZER),
    ) {
        (false, false) => plan.push(finalizers::add(kind, metadata, FINALIZER)),
        (true, true) if !state.volume_index.uses_attributes_class(&input.key.name) => {
            plan.push(finalizers::remove(kind, metadata, FINALIZER, Vec::new()));
        }
        _ => {}
    }
    plan
}
