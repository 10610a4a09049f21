//! Exact amounts by resource name, and their aggregation over a pod's containers (Kubernetes
//! `component-helpers/resource`).

use std::collections::BTreeMap;

use crate::quantity::Quantity;

pub const HUGE_PAGES_PREFIX: &str = "hugepages-";

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Adds each quantity in `addend` to `total`.
pub fn add(total: &mut ResourceList, addend: &ResourceList) {
    for (name, amount) in addend {
        if let Some(sum) = total.get_mut(name) {
            *sum = sum.add(amount);
        } else {
            total.insert(name.clone(), amount.clone());
        }
    }
}

/// Raises the amount of a resource to at least `amount`.
pub(crate) fn raise(list: &mut ResourceList, name: String, amount: Quantity) {
    let current = list.remove(&name).unwrap_or(Quantity::from_value(0));
    list.insert(name, current.max(amount));
}

/// Aggregates the requests, or the limits, of a pod's containers. Each init container comes with
/// whether it is a sidecar.
///
/// For each resource the result is the larger of two values: the sum over regular containers and
/// sidecars, and the peak of any init container plus the sidecars started before it.
pub fn aggregate(
    containers: impl Iterator<Item = ResourceList>,
    init_containers: impl Iterator<Item = (ResourceList, bool)>,
) -> ResourceList {
    let mut total = ResourceList::new();
    let mut sidecars = ResourceList::new();
    let mut init_peak = ResourceList::new();
    containers.for_each(|amounts| add(&mut total, &amounts));
    for (amounts, is_sidecar) in init_containers {
        if is_sidecar {
            add(&mut total, &amounts);
            add(&mut sidecars, &amounts);
            continue;
        }
        // For a resource that this container does not name, the sidecars alone never exceed the
        // total.
        for (name, mut amount) in amounts {
            if let Some(running) = sidecars.get(&name) {
                amount = amount.add(running);
            }
            raise(&mut init_peak, name, amount);
        }
    }
    for (name, amount) in init_peak {
        raise(&mut total, name, amount);
    }
    total
}

/// Returns a pod's effective requests or limits: the [`aggregate`] of its containers, overridden by
/// the pod-level values. Pod overhead is not included.
pub fn effective(mut aggregate: ResourceList, pod_level: ResourceList) -> ResourceList {
    aggregate.extend(pod_level.into_iter().filter(|(name, _)| {
        ["cpu", "memory"].contains(&name.as_str()) || name.starts_with(HUGE_PAGES_PREFIX)
    }));
    aggregate
}
