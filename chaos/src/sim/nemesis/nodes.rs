//! Faults of Kubernetes nodes.

use std::sync::Arc;

use super::Nemesis;
use crate::history::{Header, Recorder};
use crate::sim::kube;
use crate::sim::runtime::trace::NodeId;
use crate::sim::schedule::Fault;

impl Nemesis<'_> {
    /// Returns the names of the nodes that a fault affects.
    pub(super) fn affected_nodes(&self, fault: &Fault) -> Vec<String> {
        match fault {
            Fault::AgentCrash(n)
            | Fault::RuntimeCrash(n)
            | Fault::NodeFreeze(n)
            | Fault::NodePowerLoss(n)
            | Fault::NodeCopy(n)
            | Fault::NodePartition(n) => kube::node::node_names(self.cluster.knobs.nodes)
                .into_iter()
                .nth(usize::from(n % self.cluster.knobs.nodes.max(1)))
                .into_iter()
                .collect(),
            _ => Vec::new(),
        }
    }

    pub(super) async fn inject_node_fault(
        &mut self,
        fault: &Fault,
        n: usize,
        cuts: &mut Vec<(NodeId, NodeId)>,
    ) {
        let machines = Arc::clone(&self.cluster.machines);
        let mut machines = machines.lock().await;
        let machine = &mut machines[n];
        let leaked = match fault {
            Fault::AgentCrash(_) => machine.kill_agent(&self.cluster.net).await,
            Fault::NodePowerLoss(_) => machine.power_off(&self.cluster.net, &self.recorder).await,
            Fault::RuntimeCrash(_) => {
                machine.set_runtime_unavailable(true);
                Ok(())
            }
            Fault::NodeFreeze(_) => {
                machine.set_frozen(true);
                Ok(())
            }
            _ => {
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
    }

    /// Starts a copy of a node, and returns whether that was possible.
    pub(super) async fn start_node_copy(&mut self, n: usize) -> bool {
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
    pub(super) async fn end_node_copy(&mut self) {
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
    pub(super) async fn heal_runtime(&mut self, n: usize) {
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
