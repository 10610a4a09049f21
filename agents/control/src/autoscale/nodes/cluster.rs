//! A copy of the cluster on which nodes and pods are tried out.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::schedule::filter::{Prepared, matches_affinity, untolerated};
use crate::schedule::resources::requests;
use crate::schedule::{self, NamespaceLabels, Snapshot};
use crate::store::Store;
use crate::{Kind, World, meta};

/// Pods of a lower priority neither get a node nor keep one.
const EXPENDABLE_BELOW: i32 = -10;

/// Whether a pod is a reason to have a node.
pub(super) fn counts(pod: &Pod) -> bool {
    !is_daemon(pod) && schedule::priority(pod) >= EXPENDABLE_BELOW
}

pub(super) fn is_daemon(pod: &Pod) -> bool {
    meta::controller_of(&pod.metadata).is_some_and(|owner| [Kind::DaemonSet.word(), Kind::Node.word()].contains(&owner.kind.as_str()))
}

/// Whether the scheduler has found no node for a pod, and makes no room for it either.
pub fn waits_for_room(pod: &Pod) -> bool {
    schedule::is_pending(pod)
        && counts(pod)
        && meta::pod_condition(pod, "PodScheduled").is_some_and(|c| c.reason.as_deref() == Some("Unschedulable"))
        && pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref()).is_none_or(str::is_empty)
}

/// All that a round looks at. It borrows nothing: informers go on while it is worked on.
#[derive(Debug)]
pub struct Cluster {
    pub(super) snapshot: Snapshot,
    pub(super) budgets: Store<PodDisruptionBudget>,
    /// The largest first, siblings side by side.
    pub(super) pending: Vec<Arc<Pod>>,
    namespaces: NamespaceLabels,
    /// A pod of each DaemonSet.
    daemons: Vec<Pod>,
    imagined: usize,
}

impl Cluster {
    /// From a copy of the scheduler's snapshot.
    pub fn of(world: &World, snapshot: Snapshot) -> Self {
        let waits = |pod: &&Arc<Pod>| waits_for_room(pod) && snapshot.placed(&meta::key(&pod.metadata)).is_none();
        let mut pending: Vec<Arc<Pod>> = world.pods.such(|pod| pod.pending).filter(waits).cloned().collect();
        pending.sort_by_cached_key(|pod| {
            let asked = requests(pod);
            (Reverse((asked.get("cpu"), asked.get("memory"))), meta::controller_uid(&pod.metadata))
        });
        let namespaces = world.namespaces.all().map(|ns| (meta::name(&ns.metadata).into(), ns.metadata.labels.clone().unwrap_or_default()));
        let daemons = world.daemon_sets.all().filter_map(|set| {
            let template = set.spec.as_ref()?.template.clone();
            let mut metadata = template.metadata.unwrap_or_default();
            metadata.namespace.clone_from(&set.metadata.namespace);
            Some(Pod { metadata, spec: template.spec, status: None })
        });
        Self {
            snapshot,
            budgets: world.budgets.clone(),
            pending,
            namespaces: namespaces.collect(),
            daemons: daemons.collect(),
            imagined: 0,
        }
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.snapshot.nodes().map(|(name, ..)| name.to_owned()).collect()
    }

    pub(super) fn pods_on(&self, node: &str) -> Vec<Arc<Pod>> {
        let keys = self.snapshot.node(node).into_iter().flat_map(|info| &info.pods);
        keys.filter_map(|key| self.snapshot.placed(key)).map(|placed| placed.pod.unpack().clone()).collect()
    }

    /// Adds a node like `template`, with the daemons that it would get, under a name that no real one can have.
    pub(super) fn imagine(&mut self, template: &Node) -> String {
        self.imagined += 1;
        let (name, mut node) = (format!("~{}", self.imagined), template.clone());
        node.metadata.name = Some(name.clone());
        node.metadata.labels.get_or_insert_default().insert("kubernetes.io/hostname".into(), name.clone());
        for (index, daemon) in self.daemons.iter().enumerate() {
            if matches_affinity(daemon, &node) && untolerated(daemon, &node).is_none() {
                let mut pod = daemon.clone();
                pod.metadata.name = Some(format!("{name}-{index}"));
                self.snapshot.assume(Arc::new(pod), &name);
            }
        }
        self.snapshot.upsert_node(Arc::new(node));
        name
    }

    /// Takes a node away with its pods.
    pub(super) fn remove(&mut self, node: &str) {
        self.pods_on(node).iter().for_each(|pod| self.snapshot.remove_pod(&meta::key(&pod.metadata)));
        self.snapshot.remove_node(node);
    }

    /// Puts a pod on the first of `nodes` that takes it, and says which.
    pub(super) fn place(&mut self, pod: &Arc<Pod>, nodes: &[String]) -> Option<usize> {
        let prepared = Prepared::of(pod, &self.snapshot, &self.namespaces);
        let takes = |name: &String| {
            self.snapshot.node(name).is_some_and(|info| info.node.as_ref().is_some_and(|node| prepared.fits(info, node, &self.snapshot)))
        };
        let found = nodes.iter().position(takes)?;
        self.snapshot.assume(pod.clone(), &nodes[found]);
        Some(found)
    }

    /// First fit. `more`: up to so many nodes like this one may be in `nodes` in the end. Gives the pods that have a place, and the rest.
    pub(super) fn pack(&mut self, pods: &[Arc<Pod>], nodes: &mut Vec<String>, more: Option<(&Node, usize)>) -> [Vec<Arc<Pod>>; 2] {
        let (mut placed, mut rest) = (Vec::new(), Vec::new());
        for siblings in pods.chunk_by(|a, b| alike(a, b)) {
            // A node that has refused one of them refuses the next, too.
            let mut from = Some(0);
            for pod in siblings {
                from = from.and_then(|from| self.place(pod, &nodes[from..]).map(|at| from + at).or_else(|| self.open(pod, nodes, more?)));
                if from.is_some() { &mut placed } else { &mut rest }.push(pod.clone());
            }
        }
        [placed, rest]
    }

    /// Puts a pod on a new node, if that helps.
    fn open(&mut self, pod: &Arc<Pod>, nodes: &mut Vec<String>, (template, most): (&Node, usize)) -> Option<usize> {
        let name = (nodes.len() < most).then(|| self.imagine(template))?;
        if self.place(pod, std::slice::from_ref(&name)).is_none() {
            self.remove(&name);
            return None;
        }
        nodes.push(name);
        Some(nodes.len() - 1)
    }
}

/// Whether two pods are the same to the filters, and a place for one opens no other place for the next.
fn alike(a: &Pod, b: &Pod) -> bool {
    let (Some(x), Some(y)) = (&a.spec, &b.spec) else { return false };
    let claims =
        [x, y].iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|v| v.persistent_volume_claim.is_some() || v.ephemeral.is_some());
    meta::controller_of(&a.metadata).is_some_and(|owner| Some(owner) == meta::controller_of(&b.metadata))
        && !claims
        && x.resource_claims.is_none()
        && x.topology_spread_constraints.is_none()
        && (&x.node_selector, &x.affinity, &x.tolerations) == (&y.node_selector, &y.affinity, &y.tolerations)
        && x.containers.iter().map(|c| &c.resources).eq(y.containers.iter().map(|c| &c.resources))
}
