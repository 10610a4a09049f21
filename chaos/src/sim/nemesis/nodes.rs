//! Faults of Kubernetes nodes.

use std::sync::Arc;

use kontiki_experiment::fault::Fault;

use super::Nemesis;
use crate::history::{Header, Recorder};
use crate::sim::kube;
use crate::sim::runtime::trace::NodeId;
use crate::sim::schedule::Target;

impl Nemesis<'_> {
    /// Returns the names of the nodes that a fault affects.
    pub(super) fn affected_nodes(&self, target: Target) -> Vec<String> {
        let Target::Node(n) = target else {
            return Vec::new();
        };
        let mut names = kube::node::node_names(self.cluster.knobs.nodes).into_iter();
        Vec::from_iter(names.nth(usize::from(n % self.cluster.knobs.nodes.max(1))))
    }

    /// Starts a fault on a node, and returns whether that was possible.
    pub(super) async fn start_node_fault(
        &mut self,
        fault: &Fault,
        node: u8,
        cuts: &mut Vec<(NodeId, NodeId)>,
    ) -> bool {
        if matches!(fault, Fault::NodeCopy {}) {
            return self.start_node_copy(node.into()).await;
        }
        let Some(n) = node.checked_rem(self.cluster.knobs.nodes).map(usize::from) else {
            return false;
        };
        let machines = Arc::clone(&self.cluster.machines);
        let mut machines = machines.lock().await;
        let machine = &mut machines[n];
        let leaked = match fault {
            Fault::AgentCrash {} => machine.kill_agent(&self.cluster.net).await,
            Fault::PowerLoss { .. } => machine.power_off(&self.cluster.net, &self.recorder).await,
            Fault::RuntimeCrash {} => {
                machine.set_runtime_unavailable(true);
                Ok(())
            }
            Fault::NodeFreeze {} => {
                machine.set_frozen(true);
                Ok(())
            }
            Fault::Partition { .. } => {
                let agent = machine.node();
                *cuts = self
                    .cluster
                    .hosts
                    .iter()
                    .flat_map(|host| [(agent, host.node), (host.node, agent)])
                    .collect();
                self.set_cuts(cuts, true);
                Ok(())
            }
            _ => unreachable!("the nemesis has no injector for {} on a node", fault.name()),
        };
        if let Err(leaked) = leaked {
            self.cluster.oracle.report_violation(
                "sim",
                format!(
                    "{leaked} tasks of node {} are still alive after it was killed",
                    machine.name()
                ),
            );
        }
        true
    }

    /// Ends a fault on a node that is not a partition.
    pub(super) async fn end_node_fault(&mut self, fault: &Fault, n: usize) {
        match fault {
            Fault::NodeCopy {} => self.end_node_copy().await,
            Fault::RuntimeCrash {} => self.heal_runtime(n).await,
            _ => self.heal_node(n).await,
        }
    }

    /// Starts a copy of a node, and returns whether that was possible. The copy must be refused, so
    /// no other fault may be active.
    async fn start_node_copy(&mut self, n: usize) -> bool {
        let machines = self.cluster.machines.lock().await;
        let Some(original) = machines.get(n).filter(|_| self.node_copy.is_none()) else {
            return false;
        };
        let mut copy = original.copy(&self.cluster.trace);
        copy.start_agent(&self.cluster.net, self.cluster.knobs);
        self.node_copy = Some(copy);
        true
    }

    /// Checks that the copy of a node has been refused, and powers it off.
    async fn end_node_copy(&mut self) {
        let Some(mut copy) = self.node_copy.take() else {
            return;
        };
        let oracle = &self.cluster.oracle;
        let name = copy.name().to_owned();
        let containers = copy.runtime().container_statuses().len();
        if containers > 0 {
            let detail = format!("a copy of node {name} has started {containers} containers");
            oracle.report_violation("node-copy", detail);
        }
        let key = format!("/registry/minions/{name}");
        let node = oracle
            .changes()
            .into_iter()
            .rfind(|change| change.key == key);
        let node = node.and_then(|change| change.value).unwrap_or_default();
        if !node.contains("DuplicateAgent") {
            let detail = format!("node {name} has a copy, but no condition DuplicateAgent");
            oracle.report_violation("node-copy", detail);
        }
        // The history must not show the end of the copy as that of the original.
        let unrecorded = Recorder::in_memory(Header::default());
        if let Err(leaked) = copy.power_off(&self.cluster.net, &unrecorded).await {
            let detail = format!("{leaked} tasks of the copy of {name} are still alive");
            oracle.report_violation("sim", detail);
        }
    }

    /// Makes a node's container runtime available again.
    async fn heal_runtime(&mut self, n: usize) {
        let machines = self.cluster.machines.lock().await;
        if let Some(machine) = machines.get(n % machines.len().max(1)) {
            machine.set_runtime_unavailable(false);
        }
    }

    /// Resumes a node's machine and starts its agent if necessary.
    pub(super) async fn heal_node(&mut self, n: usize) {
        let machines = Arc::clone(&self.cluster.machines);
        let mut machines = machines.lock().await;
        let count = machines.len().max(1);
        if let Some(machine) = machines.get_mut(n % count) {
            machine.set_frozen(false);
            machine.start_agent(&self.cluster.net, self.cluster.knobs);
        }
    }
}
