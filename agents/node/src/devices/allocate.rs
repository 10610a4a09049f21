//! Which container has which device. A note in the pod's directory says so, and nothing else: it outlives the agent, and goes with the pod.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_client::csi::timed;
use kontiki_control::meta;
use kontiki_proto::cri;
use kontiki_proto::device::{self as wire, ContainerAllocateResponse as Needs};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::inventory::{Inventory, Offer};
use crate::lifecycle::{init_containers, is_sidecar, resources};
use crate::volumes::pod_dir;
use crate::{blocking, note};

const NOTE: &str = "devices.json";
const AWAY: &str = "its device plugin does not run on this node";

/// Devices of one resource that one container has.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Grant {
    container: String,
    resource: String,
    ids: Vec<String>,
    /// In another sandbox, as after a restart of the machine, the plugin is asked again.
    sandbox: String,
    /// Its answer, encoded.
    needs: Vec<u8>,
}

async fn grants(pod_dir: &Path) -> Result<Vec<Grant>, String> {
    note::load(&pod_dir.join(NOTE)).await.map(Option::unwrap_or_default).map_err(|e| e.to_string())
}

/// What a container needs for the devices that it asks for. Extended resources that no plugin has ever offered are only numbers.
///
/// # Errors
/// Why it cannot have them now.
pub(crate) async fn allocate(
    inventory: &Inventory,
    data_dir: &Path,
    pod: &Pod,
    c: &Container,
    sandbox: &str,
) -> Result<Vec<Needs>, String> {
    let mut all = Vec::new();
    for resource in c.resources.iter().flat_map(|r| r.limits.iter().flatten()).map(|(name, _)| name) {
        let count = usize::try_from(resources::limit(c, resource)).unwrap_or(0);
        let Some(offer) = inventory.offers.borrow().get(resource).filter(|_| count > 0).cloned() else { continue };
        let _mine = inventory.choosing.lock().await;
        let wish = Grant { container: c.name.clone(), resource: resource.clone(), sandbox: sandbox.to_owned(), ..Grant::default() };
        all.push(grant(wish, count, &offer, data_dir, pod).await.map_err(|why| format!("cannot have {count} of {resource}: {why}"))?);
    }
    Ok(all)
}

async fn grant(mut wish: Grant, count: usize, offer: &Offer, data_dir: &Path, pod: &Pod) -> Result<Needs, String> {
    let (dir, said) = (pod_dir(data_dir, &meta::uid(&pod.metadata).0), |e: tonic::Status| format!("its plugin says: {}", e.message()));
    let mut own = grants(&dir).await?;
    own.retain(|grant| grant.sandbox == wish.sandbox);
    if let Some(at) = own.iter().position(|grant| (&grant.container, &grant.resource) == (&wish.container, &wish.resource)) {
        wish = own.swap_remove(at);
    } else {
        let (mut client, _) = offer.plugin.clone().ok_or(AWAY)?;
        let mut taken = BTreeSet::new();
        let mut others = blocking::with_path(&data_dir.join("pods"), note::list).await.map_err(|e| e.to_string())?;
        others.retain(|other| *other != dir);
        for other in &others {
            let theirs = grants(other).await?;
            taken.extend(theirs.into_iter().filter(|grant| grant.resource == wish.resource).flat_map(|grant| grant.ids));
        }
        // Plain init containers have ended when another one starts.
        own.retain(|grant| !init_containers(pod).iter().any(|c| c.name == grant.container && c.name != wish.container && !is_sidecar(c)));
        taken.extend(own.iter().filter(|grant| grant.resource == wish.resource).flat_map(|grant| grant.ids.clone()));
        wish.ids = choose(offer, &taken, count).await?;
        let request = wire::AllocateRequest { container_requests: vec![wire::ContainerAllocateRequest { devices_ids: wish.ids.clone() }] };
        let mut answers = client.allocate(timed(request)).await.map_err(said)?.into_inner().container_responses;
        wish.needs = answers.pop().ok_or("the answer of its plugin is empty")?.encode_to_vec();
        let all: Vec<&Grant> = own.iter().chain([&wish]).collect();
        note::save(&dir.join(NOTE), &all).await?;
    }
    if let Some((mut client, _)) = offer.plugin.clone().filter(|(_, options)| options.pre_start_required) {
        client.pre_start_container(timed(wire::PreStartContainerRequest { devices_ids: wish.ids })).await.map_err(said)?;
    }
    Needs::decode(wish.needs.as_slice()).map_err(|e| e.to_string())
}

/// So many free devices: those that the plugin prefers, if it has an opinion.
async fn choose(offer: &Offer, taken: &BTreeSet<String>, count: usize) -> Result<Vec<String>, String> {
    let mut free: Vec<String> = offer.healthy().filter(|id| !taken.contains(*id)).cloned().collect();
    if free.len() < count {
        return Err(format!("{} of {} are healthy and free", free.len(), offer.devices.len()));
    }
    if let Some((mut client, _)) = offer.plugin.clone().filter(|(_, options)| options.get_preferred_allocation_available) {
        let allocation_size = i32::try_from(count).unwrap_or(i32::MAX);
        let one = wire::ContainerPreferredAllocationRequest { available_device_ids: free.clone(), allocation_size, ..Default::default() };
        let answer = client.get_preferred_allocation(timed(wire::PreferredAllocationRequest { container_requests: vec![one] })).await;
        let preferred = answer.map_err(|e| format!("its plugin says: {}", e.message()))?.into_inner().container_responses;
        free.sort_by_key(|id| !preferred.iter().any(|some| some.device_ids.contains(id)));
    }
    free.truncate(count);
    Ok(free)
}

/// Adds what a plugin has said to a container. What the pod or the agent say stands.
pub(crate) fn give(needs: Needs, config: &mut cri::ContainerConfig) {
    for (key, value) in needs.envs {
        if config.envs.iter().all(|own| own.key != key) {
            config.envs.push(cri::KeyValue { key, value: value.into() });
        }
    }
    for (key, value) in needs.annotations {
        config.annotations.entry(key).or_insert(value);
    }
    for wire::Mount { container_path, host_path, read_only } in needs.mounts {
        config.mounts.push(cri::Mount { container_path, host_path, readonly: read_only, ..Default::default() });
    }
    for wire::DeviceSpec { container_path, host_path, permissions } in needs.devices {
        config.devices.push(cri::Device { container_path, host_path, permissions });
    }
    config.cdi_devices.extend(needs.cdi_devices.into_iter().map(|device| cri::CdiDevice { name: device.name }));
}

/// The devices of a pod that has ended are free.
pub(crate) async fn release(pod_dir: &Path) -> io::Result<()> {
    tokio::fs::remove_file(pod_dir.join(NOTE)).await.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}
