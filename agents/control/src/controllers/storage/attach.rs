//! Volumes of CSI drivers are attached to the nodes where pods want them (Kubernetes `pkg/controller/volume/attachdetach`). A `VolumeAttachment`
//! is the order; the driver's attacher carries it out. It is taken back when no pod wants the volume and the node says that it has
//! let go of it: the object of a pod that is deleted by force goes before its containers.

use std::time::Duration;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::claims;
use super::words::{change, claim_key, csi, is_bound, reference, tell, volume_name};
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::failover::Lease;
use crate::kind::Kind;
use crate::meta;
use crate::name::fnv64;
use crate::plan::{Action, EventType, Plan};
use crate::taint::OUT_OF_SERVICE;
use crate::world::{Seen, World};

/// The controller. Its keys are a node and a volume, in the place of namespace and name.
pub const CONTROLLER: Controller = Controller { name: "attachdetach-controller", reconcile, wakes, all, pace: Duration::ZERO };

/// A volume that is attached elsewhere is looked at again after this long.
const AGAIN: Duration = Duration::from_secs(10);

/// A node that is not ready is waited for this long, as in Kubernetes.
const PATIENCE_MS: i64 = 360_000;

/// Annotation of a node whose agent lists the volumes that it has, and lets go of those of pods that have ended.
pub const REPORTS_USE: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// Annotation of an order: the node has agreed to stop all pods of the volume when it is cut off, so their objects outlive their containers.
const FENCED: &str = "csi.kontiki.dev/fenced";

/// A volume in a node's `status.volumesInUse`.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

fn in_use(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|s| s.volumes_in_use.as_deref()).unwrap_or_default()
}

/// Whether a node says that it has a volume.
pub fn is_in_use(node: &Node, source: &CSIPersistentVolumeSource) -> bool {
    in_use(node).contains(&unique_name(&source.driver, &source.volume_handle))
}

fn is_fenced(pod: &Pod) -> bool {
    Lease::of(pod).is_some()
}

fn is_out_of_service(node: &Node) -> bool {
    node.spec.iter().flat_map(|s| s.taints.iter().flatten()).any(|taint| taint.key == OUT_OF_SERVICE)
}

/// The name of the order to attach a volume to a node: whoever knows these three finds it.
pub fn attachment_name(volume: &str, driver: &str, node: &str) -> String {
    let sum = |first: &str| fnv64([first, volume, driver, node].join("\0").as_bytes());
    format!("csi-{:016x}{:016x}", sum("a"), sum("b"))
}

/// Whether an order was given here. Others belong to whoever gave them.
fn is_ours(order: &VolumeAttachment) -> bool {
    let sum = meta::name(&order.metadata).strip_prefix("csi-");
    sum.is_some_and(|sum| sum.len() == 32 && sum.bytes().all(|b| b.is_ascii_hexdigit()))
}

/// The names of the volumes of drivers that a pod has.
fn volumes<'a>(world: &'a World, pod: &'a Pod) -> impl Iterator<Item = &'a str> {
    let bound = claims::keys(pod).filter_map(move |key| world.claims.get(&key)).filter(|claim| is_bound(claim));
    let of_driver = move |name: &&'a str| world.volumes.get(&ObjectKey::new("", *name)).is_some_and(|volume| csi(volume).is_some());
    bound.map(|claim| volume_name(claim)).filter(of_driver)
}

fn wake_pod(world: &World, pod: &Pod, wake: &mut Wake<'_>) {
    let node = meta::node_of(pod);
    if !node.is_empty() {
        volumes(world, pod).for_each(|volume| wake.key(ObjectKey::new(node, volume)));
    }
}

fn wake_users(world: &World, claim: &ObjectKey, wake: &mut Wake<'_>) {
    let pods =
        world.pods.such_in(&claim.namespace, |pod| pod.claims).into_iter().filter(|pod| claims::keys(pod).any(|other| other == *claim));
    pods.for_each(|pod| wake_pod(world, pod, wake));
}

fn wake_order(order: &VolumeAttachment, wake: &mut Wake<'_>) {
    if let Some(volume) = &order.spec.source.persistent_volume_name {
        wake.key(ObjectKey::new(&order.spec.node_name, volume));
    }
}

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Pod(pair) if pair.changed(|pod| (meta::node_of(pod).to_owned(), meta::terminal(pod), is_fenced(pod))) => {
            pair.both().for_each(|pod| wake_pod(world, pod, wake))
        }
        Seen::VolumeAttachment(pair) => {
            pair.both().for_each(|order| wake_order(order, wake));
            // Pods on other nodes may have waited for it to go.
            let name = pair.old.as_ref().filter(|_| pair.new.is_none()).and_then(|gone| gone.spec.source.persistent_volume_name.as_ref());
            let claim = name.and_then(|name| reference(world.volumes.get(&ObjectKey::new("", name))?));
            if let Some(key) = claim.map(claim_key) {
                wake_users(world, &key, wake);
            }
        }
        Seen::Node(pair) if pair.changed(|node| (in_use(node).to_vec(), meta::node_ready(node), is_out_of_service(node))) => {
            let name = pair.any().map(|node| meta::name(&node.metadata));
            world.attachments.all().filter(|order| Some(order.spec.node_name.as_str()) == name).for_each(|order| wake_order(order, wake));
        }
        // A pod may name its node before its claims have volumes.
        Seen::PersistentVolumeClaim(pair) if pair.changed(is_bound) => {
            let Some(claim) = pair.any() else { return };
            let (key, volume) = (meta::key(&claim.metadata), volume_name(claim));
            wake_users(world, &key, wake);
            let its = |order: &VolumeAttachment| order.spec.source.persistent_volume_name.as_deref() == Some(volume);
            world.attachments.all().filter(|order| its(order)).for_each(|order| wake_order(order, wake));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.claims).for_each(|pod| wake_pod(world, pod, wake));
    world.attachments.all().for_each(|order| wake_order(order, wake));
}

/// One look at one volume on one node.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let (world, node, name) = (input.world, input.key.namespace.as_str(), input.key.name.as_str());
    let orders = world.attachments.all().filter(|order| order.spec.source.persistent_volume_name.as_deref() == Some(name));
    let (here, elsewhere): (Vec<_>, Vec<_>) = orders.partition(|order| order.spec.node_name == node);
    let reports = world.node(node).is_some_and(|node| meta::annotation(&node.metadata, REPORTS_USE).is_some());
    let wants = |pod: &Pod| !(reports && meta::terminal(pod)) && volumes(world, pod).any(|volume| volume == name);
    let users: Vec<_> = world.pods_on(node).filter(|pod| wants(pod)).collect();
    let fenced = users.iter().all(|pod| is_fenced(pod)).then_some("true");
    for order in here.iter().filter(|order| is_ours(order) && !meta::deleting(&order.metadata)) {
        if users.is_empty() {
            detach(input, order, &mut plan);
        } else if meta::annotation(&order.metadata, FENCED) != fenced {
            let patch = json!({ "metadata": { "annotations": { FENCED: fenced } } });
            plan.push(change(Kind::VolumeAttachment, &order.metadata, patch, Vec::new()));
        }
    }
    let Some(user) = users.first() else { return plan };
    let volume = world.volumes.get(&ObjectKey::new("", name));
    let Some((volume, source)) = volume.and_then(|volume| Some((volume, csi(volume)?))) else { return plan };
    let driver = world.drivers.get(&ObjectKey::new("", &source.driver));
    if !here.is_empty() || driver.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
        return plan;
    }
    let shared = volume.spec.iter().flat_map(|s| s.access_modes.iter().flatten()).any(|mode| mode.ends_with("Many"));
    if let Some(other) = elsewhere.first().filter(|_| !shared) {
        let message = format!(
            "Multi-Attach error for volume {name:?} Volume is already exclusively attached to node {} and can't be attached to another",
            other.spec.node_name
        );
        plan.push(tell(Kind::Pod, &user.metadata, EventType::Warning, "FailedAttachVolume", message));
        plan.recheck_in(AGAIN);
        return plan;
    }
    let object = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": { "name": attachment_name(&source.volume_handle, &source.driver, node) },
        "spec": { "attacher": source.driver, "nodeName": node, "source": { "persistentVolumeName": name } },
    });
    plan.push(Action::Create { kind: Kind::VolumeAttachment, object, guards: Vec::new() });
    plan
}

/// Takes back an order that no pod needs, once nothing on its node can write to the volume.
fn detach(input: &Input<'_>, order: &VolumeAttachment, plan: &mut Plan) {
    let source = input.world.volumes.get(&ObjectKey::new("", &input.key.name)).and_then(|volume| csi(volume));
    let holder = input.world.node(&order.spec.node_name).filter(|node| source.is_some_and(|source| is_in_use(node, source)));
    if let Some(node) = holder.filter(|node| !is_out_of_service(node)) {
        if meta::node_ready(node) {
            return;
        }
        let ready = node.status.iter().flat_map(|s| s.conditions.iter().flatten()).find(|c| c.type_ == "Ready");
        let since = ready.and_then(|c| c.last_transition_time.as_ref()).map_or(0, meta::millis);
        if let Ok(left @ 1..) = u64::try_from(since + PATIENCE_MS - input.now.0)
            && meta::annotation(&order.metadata, FENCED).is_none()
        {
            return plan.recheck_in(Duration::from_millis(left));
        }
    }
    let (kind, key, uid) = (Kind::VolumeAttachment, meta::key(&order.metadata), meta::uid(&order.metadata));
    plan.push(Action::Delete { kind, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
}
