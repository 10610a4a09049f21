//! Which drivers the servers stand beside, and on which node they are called.

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINodeDriver;
use kontiki_base::disk::CONTROLLER_NODES;
use kontiki_base::object::ObjectKey;

use super::call::Map;
use crate::meta;
use crate::name::fnv64;
use crate::world::World;

/// The annotation of a driver.
pub(super) fn controller_nodes<'a>(world: &'a World, driver: &str) -> Option<&'a str> {
    meta::annotation(&world.drivers.get(&ObjectKey::new("", driver))?.metadata, CONTROLLER_NODES)
}

/// What a node says of a driver, if it has it.
pub(super) fn registration<'a>(world: &'a World, node: &str, driver: &str) -> Option<&'a CSINodeDriver> {
    world.csi_nodes.get(&ObjectKey::new("", node))?.spec.drivers.iter().find(|row| row.name == driver)
}

/// Where a node is, for a driver that it has.
pub(super) fn place(world: &World, node: &Node, driver: &str) -> Option<Map> {
    let keys = registration(world, meta::name(&node.metadata), driver)?.topology_keys.iter().flatten();
    keys.map(|key| Some((key.clone(), meta::label(&node.metadata, key)?.to_owned()))).collect()
}

/// The nodes that have a driver, in an order that is the volume's own and stays when others come and go.
pub(super) fn hosts<'a>(world: &'a World, driver: &str, volume: &str) -> Vec<&'a Node> {
    let mut all: Vec<&Node> = world.nodes.all().map(AsRef::as_ref).collect();
    all.retain(|node| meta::node_ready(node) && registration(world, meta::name(&node.metadata), driver).is_some());
    all.sort_by_cached_key(|node| fnv64(format!("{}/{volume}", meta::name(&node.metadata)).as_bytes()));
    all
}

/// Where a call about a volume may go. A driver of local disks on another node would say that it has deleted what it never had.
pub(super) fn nodes(world: &World, driver: &str, volume: &str, reaches: impl Fn(&Node) -> bool) -> Vec<String> {
    let named = controller_nodes(world, driver).unwrap_or_default().trim();
    let may = |node: &&Node| if named == "*" { reaches(node) } else { named.split(',').any(|n| n.trim() == meta::name(&node.metadata)) };
    hosts(world, driver, volume).into_iter().filter(may).map(|node| meta::name(&node.metadata).to_owned()).collect()
}
