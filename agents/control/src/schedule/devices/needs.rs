//! What one pod needs of devices: the filter, and what is written between the choice of a node and the binding.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use kontiki_base::object::ObjectKey;

use super::allocation;
use super::inventory::Inventory;
use super::search::search;
use super::wishes::{Wish, requests, ways};
use crate::controllers::device::words;
use crate::plan::{Action, Plan};
use crate::{meta, selector};

/// The claims of a pod.
#[derive(Debug, Default)]
pub struct Needs {
    /// Why no node will do, whatever it has.
    pub nowhere: Option<String>,
    claims: Vec<Arc<ResourceClaim>>,
}

fn claim_behind<'a>(pod: &Pod, wish: &PodResourceClaim, inventory: &'a Inventory) -> Result<&'a Arc<ResourceClaim>, String> {
    let to_be_made = || format!("waiting for the resource claim controller to create the claim {:?} from its template", wish.name);
    let key = words::key(pod, wish).ok_or_else(to_be_made)?;
    let claim = inventory.claims.get(&key).ok_or_else(|| format!("resourceclaim {:?} not found", key.name))?;
    let mut classes = requests(claim).iter().flat_map(ways).map(|way| way.class).filter(|_| inventory.devices_of(claim).is_none());
    let wrong = if meta::deleting(&claim.metadata) {
        "is being deleted".into()
    } else if wish.resource_claim_name.is_none() && meta::controller_uid(&claim.metadata) != Some(meta::uid(&pod.metadata)) {
        "was not created for this pod".into()
    } else if words::users(claim).len() >= words::USERS && !words::is_reserved_for(claim, pod) {
        format!("is in use by {} pods, and no more can share it", words::USERS)
    } else if let Some(class) = classes.find(|class| inventory.classes.get(&ObjectKey::new("", *class)).is_none()) {
        format!("asks for the device class {class}, which does not exist")
    } else {
        return Ok(claim);
    };
    Err(format!("resourceclaim {:?} {wrong}", key.name))
}

impl Needs {
    /// Looks at the claims of a pod.
    pub fn of(pod: &Pod, inventory: &Inventory) -> Self {
        match words::wishes(pod).iter().map(|wish| claim_behind(pod, wish, inventory).cloned()).collect::<Result<Vec<_>, _>>() {
            Ok(mut claims) => {
                claims.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
                claims.dedup_by(|a, b| Arc::ptr_eq(a, b));
                Self { nowhere: None, claims }
            }
            Err(why) => Self { nowhere: Some(why), claims: Vec::new() },
        }
    }

    /// Why the pod cannot have its devices on a node: kube-scheduler's words, and what is behind them.
    pub(in crate::schedule) fn refuses(&self, node: &Node, inventory: &Inventory) -> Option<(&'static str, String)> {
        let elsewhere = |claim: &&Arc<ResourceClaim>| {
            inventory
                .devices_of(claim)
                .and_then(|has| has.node_selector.as_ref())
                .is_some_and(|nodes| !selector::node_selector(nodes, node))
        };
        match self.claims.iter().find(elsewhere) {
            Some(claim) => Some((
                "resourceclaim not available on the node",
                format!("claim {} has devices of another node", meta::name(&claim.metadata)),
            )),
            None => self.allocate(node, inventory).err().map(|why| ("cannot allocate all claims", why)),
        }
    }

    /// Devices of a node for the claims that have none.
    fn allocate(&self, node: &Node, inventory: &Inventory) -> Result<Vec<(&ResourceClaim, AllocationResult)>, String> {
        let open: Vec<&ResourceClaim> = self.claims.iter().map(Arc::as_ref).filter(|claim| inventory.devices_of(claim).is_none()).collect();
        if open.is_empty() {
            return Ok(Vec::new());
        }
        let offers = inventory.offers(node);
        let each = open.iter().flat_map(|claim| requests(claim).iter().map(|request| Wish::of(claim, request, &offers, inventory)));
        let wishes = each.collect::<Result<Vec<_>, _>>()?;
        let picks = search(&wishes)?;
        Ok(open.iter().map(|claim| (*claim, allocation::of(claim, &picks, meta::name(&node.metadata)))).collect())
    }

    /// What must be written so that the pod may use its claims on a node that does not refuse it. The devices count as taken from now on. Until the
    /// claims say so, the same writes are given again; only one of them can succeed.
    pub(in crate::schedule) fn reserve(&self, pod: &Pod, node: &Node, inventory: &mut Inventory) -> Vec<Action> {
        for (claim, devices) in self.allocate(node, inventory).unwrap_or_default() {
            inventory.assume(claim, devices);
        }
        let lacking = self.claims.iter().filter(|claim| !words::is_reserved_for(claim, pod));
        lacking
            .map(|claim| words::reserve(claim, pod, inventory.devices_of(claim).filter(|_| words::allocation(claim).is_none())))
            .collect()
    }
}

/// A pod that fits nowhere lets go of the devices that it alone has: they tie it to their node, and others may have use for them.
pub fn give_back(pod: &Pod, inventory: &Inventory) -> Plan {
    let claims = words::keys(pod).filter_map(|key| inventory.claims.get(&key));
    let its_own = claims.filter(|claim| words::users(claim).len() == 1 && words::is_reserved_for(claim, pod));
    Plan { actions: its_own.map(|claim| words::keep_users(claim, &[], Vec::new())).collect(), independent: true, ..Plan::default() }
}
