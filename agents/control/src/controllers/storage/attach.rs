//! Volumes of CSI drivers are attached to the nodes where pods want them (Kubernetes `pkg/controller/volume/attachdetach`). A `VolumeAttachment`
//! is the order; the driver's attacher carries it out. It is taken back when no pod wants the volume and the node says that it has
//! let go of it: the object of a pod that is deleted by force goes before its containers.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node, PersistentVolume, Pod};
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
use crate::world::{Pair, Seen, World};

/// The controller. A volume is identified by its driver and handle, because several PVs can name the same one.
///
/// A volume that only one node can attach has one key, `DRIVER^HANDLE` without a namespace: a key is never reconciled twice at once, so two
/// nodes cannot both find the volume free. Any other volume has a key for each node, with node and PV in the place of namespace and name.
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

fn source_of<'a>(world: &'a World, pv: &str) -> Option<&'a CSIPersistentVolumeSource> {
    csi(world.volumes.get(&ObjectKey::new("", pv))?)
}

fn is_shared(pv: &PersistentVolume) -> bool {
    pv.spec.iter().flat_map(|s| s.access_modes.iter().flatten()).any(|mode| mode.ends_with("Many"))
}

/// Whether two PVs are one volume.
fn same_volume(world: &World, pv: &str, other: &str) -> bool {
    let id = |name| source_of(world, name).map(|source| (&source.driver, &source.volume_handle));
    pv == other || id(pv).is_some_and(|volume| Some(volume) == id(other))
}

/// The PVs that name a volume.
fn aliases<'a>(world: &'a World, driver: &'a str, handle: &'a str) -> impl Iterator<Item = &'a PersistentVolume> {
    world.volume_index.pvs(driver, handle).filter_map(|key| world.volumes.get(key)).map(AsRef::as_ref)
}

fn attachments_of<'a>(world: &'a World, pv: &'a str) -> impl Iterator<Item = &'a VolumeAttachment> {
    world.volume_index.attachments(pv).filter_map(|key| world.attachments.get(key)).map(AsRef::as_ref)
}

/// The attachments of the volume that a PV names, through any of its PVs.
fn attachments_of_volume<'a>(world: &'a World, pv: &'a str) -> Vec<&'a VolumeAttachment> {
    let Some(source) = source_of(world, pv) else { return attachments_of(world, pv).collect() };
    aliases(world, &source.driver, &source.volume_handle).flat_map(|pv| attachments_of(world, meta::name(&pv.metadata))).collect()
}

fn users_of<'a>(world: &'a World, claim: &'a ObjectKey) -> impl Iterator<Item = &'a Pod> {
    world.volume_index.pods(claim).filter_map(|key| world.pods.get(key)).map(AsRef::as_ref)
}

fn wake_volume(world: &World, node: &str, pv: &str, wake: &mut Wake<'_>) {
    let exclusive = world.volumes.get(&ObjectKey::new("", pv)).filter(|pv| !is_shared(pv)).and_then(|pv| csi(pv));
    wake.key(match exclusive {
        Some(source) => ObjectKey::new("", format!("{}^{}", source.driver, source.volume_handle)),
        None => ObjectKey::new(node, pv),
    });
}

fn wake_pod(world: &World, pod: &Pod, wake: &mut Wake<'_>) {
    let node = meta::node_of(pod);
    if !node.is_empty() {
        volumes(world, pod).for_each(|volume| wake_volume(world, node, volume, wake));
    }
}

fn wake_users(world: &World, claim: &ObjectKey, wake: &mut Wake<'_>) {
    users_of(world, claim).for_each(|pod| wake_pod(world, pod, wake));
}

fn wake_order(world: &World, order: &VolumeAttachment, wake: &mut Wake<'_>) {
    if let Some(volume) = &order.spec.source.persistent_volume_name {
        wake_volume(world, &order.spec.node_name, volume, wake);
    }
}

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::Pod(pair) if pair.changed(|pod| (meta::node_of(pod).to_owned(), meta::terminal(pod), is_fenced(pod))) => {
            pair.both().for_each(|pod| wake_pod(world, pod, wake))
        }
        Seen::VolumeAttachment(pair) => {
            pair.both().for_each(|order| wake_order(world, order, wake));
            // Pods on other nodes may have waited for it to go.
            let name = pair.old.as_ref().filter(|_| pair.new.is_none()).and_then(|gone| gone.spec.source.persistent_volume_name.as_ref());
            let Some(source) = name.and_then(|name| source_of(world, name)) else { return };
            for claim in aliases(world, &source.driver, &source.volume_handle).filter_map(reference) {
                wake_users(world, &claim_key(claim), wake);
            }
        }
        // The informer may deliver a PV after the PVC that is bound to it.
        Seen::PersistentVolume(Pair { old: None, new: Some(pv) }) if csi(pv).is_some() => {
            reference(pv).into_iter().for_each(|claim| wake_users(world, &claim_key(claim), wake));
        }
        Seen::Node(pair) if pair.changed(|node| (in_use(node).to_vec(), meta::node_ready(node), is_out_of_service(node))) => {
            let name = pair.any().map(|node| meta::name(&node.metadata));
            world
                .attachments
                .all()
                .filter(|order| Some(order.spec.node_name.as_str()) == name)
                .for_each(|order| wake_order(world, order, wake));
        }
        // A pod may name its node before its claims have volumes.
        Seen::PersistentVolumeClaim(pair) if pair.changed(is_bound) => {
            let Some(claim) = pair.any() else { return };
            let (key, volume) = (meta::key(&claim.metadata), volume_name(claim));
            wake_users(world, &key, wake);
            attachments_of(world, volume).for_each(|order| wake_order(world, order, wake));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.pods.such(|pod| pod.claims).for_each(|pod| wake_pod(world, pod, wake));
    world.attachments.all().for_each(|order| wake_order(world, order, wake));
}

/// Reconciles one exclusive volume on all nodes, or one shared volume on one node.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let exclusive = input.key.name.split_once('^').filter(|_| input.key.namespace.is_empty());
    let Some((driver, handle)) = exclusive else {
        reconcile_on_node(input, &input.key.namespace, &input.key.name, &mut plan);
        return plan;
    };
    for (node, pv) in nodes_concerned(input.world, driver, handle) {
        reconcile_on_node(input, node, pv, &mut plan);
        if matches!(plan.actions.last(), Some(Action::Create { .. })) {
            // The other nodes are reconciled when the cache shows this attachment.
            break;
        }
    }
    plan
}

/// The nodes that have an attachment of a volume or a pod that uses it, each with a PV through which it does.
fn nodes_concerned<'a>(world: &'a World, driver: &'a str, handle: &'a str) -> BTreeMap<&'a str, &'a str> {
    let pvs = || aliases(world, driver, handle).map(|pv| meta::name(&pv.metadata));
    let mut nodes = BTreeMap::new();
    for pv in pvs() {
        nodes.extend(attachments_of(world, pv).map(|order| (order.spec.node_name.as_str(), pv)));
    }
    // A pod's PV takes precedence over an attachment's.
    for pv in pvs() {
        let users = world.volume_index.pvcs(pv).flat_map(|claim| users_of(world, claim));
        nodes.extend(users.map(meta::node_of).filter(|node| !node.is_empty()).map(|node| (node, pv)));
    }
    nodes
}

/// Attaches or detaches the volume of the PV `name` on one node.
fn reconcile_on_node(input: &Input<'_>, node: &str, name: &str, plan: &mut Plan) {
    let world = input.world;
    let is_this_volume = |pv: &str| same_volume(world, name, pv);
    let orders = attachments_of_volume(world, name).into_iter();
    let (here, elsewhere): (Vec<_>, Vec<_>) = orders.partition(|order| order.spec.node_name == node);
    let reports = world.node(node).is_some_and(|node| meta::annotation(&node.metadata, REPORTS_USE).is_some());
    let wants = |pod: &Pod| !(reports && meta::terminal(pod)) && volumes(world, pod).any(is_this_volume);
    let users: Vec<_> = world.pods_on(node).filter(|pod| wants(pod)).collect();
    let fenced = users.iter().all(|pod| is_fenced(pod)).then_some("true");
    for order in here.iter().filter(|order| is_ours(order) && !meta::deleting(&order.metadata)) {
        if users.is_empty() {
            detach(input, name, order, plan);
        } else if meta::annotation(&order.metadata, FENCED) != fenced {
            let patch = json!({ "metadata": { "annotations": { FENCED: fenced } } });
            plan.push(change(Kind::VolumeAttachment, &order.metadata, patch, Vec::new()));
        }
    }
    let Some(user) = users.first() else { return };
    let volume = world.volumes.get(&ObjectKey::new("", name));
    let Some((volume, source)) = volume.and_then(|volume| Some((volume, csi(volume)?))) else { return };
    let driver = world.drivers.get(&ObjectKey::new("", &source.driver));
    if !here.is_empty() || driver.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
        return;
    }
    if let Some(other) = elsewhere.first().filter(|_| !is_shared(volume)) {
        let message = format!(
            "Multi-Attach error for volume {name:?} Volume is already exclusively attached to node {} and can't be attached to another",
            other.spec.node_name
        );
        plan.push(tell(Kind::Pod, &user.metadata, EventType::Warning, "FailedAttachVolume", message));
        return plan.recheck_in(AGAIN);
    }
    let object = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": { "name": attachment_name(&source.volume_handle, &source.driver, node) },
        "spec": { "attacher": source.driver, "nodeName": node, "source": { "persistentVolumeName": name } },
    });
    plan.push(Action::Create { kind: Kind::VolumeAttachment, object, guards: Vec::new() });
}

/// Takes back an order that no pod needs, once nothing on its node can write to the volume.
fn detach(input: &Input<'_>, pv: &str, order: &VolumeAttachment, plan: &mut Plan) {
    let source = source_of(input.world, pv);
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
