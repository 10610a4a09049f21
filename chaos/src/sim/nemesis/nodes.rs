//! Faults of machines that run pods.

use std::sync::Arc;

use super::super::kube;
use super::super::schedule::Fault;
use super::super::trace::Node;
use super::Nemesis;

impl Nemesis<'_> {
    /// The names of the nodes that a fault is about.
    pub(super) fn nodes_of(&self, fault: &Fault) -> Vec<String> {
        match fault {
            Fault::AgentKill(n) | Fault::RuntimeKill(n) | Fault::NodeFreeze(n) | Fault::NodeLoss(n) | Fault::NodeCut(n) => {
                kube::node::names(self.world.knobs.nodes)
                    .into_iter()
                    .nth(usize::from(n % self.world.knobs.nodes.max(1)))
                    .into_iter()
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    pub(super) async fn strike_node(&mut self, fault: &Fault, n: usize, cuts: &mut Vec<(Node, Node)>) {
        let machines = Arc::clone(&self.world.machines);
        let mut machines = machines.lock().await;
        let machine = &mut machines[n];
        let left = match fault {
            Fault::AgentKill(_) => machine.kill_agent(&self.world.net).await,
            Fault::NodeLoss(_) => machine.lose(&self.world.net, &self.recorder).await,
            Fault::RuntimeKill(_) => {
                machine.interrupt(true);
                Ok(())
            }
            Fault::NodeFreeze(_) => {
                machine.freeze(true);
                Ok(())
            }
            _ => {
                let agent = machine.node();
                *cuts = self.world.hosts.iter().flat_map(|host| [(agent, host.node), (host.node, agent)]).collect();
                self.set_cuts(cuts, true);
                Ok(())
            }
        };
        if let Err(left) = left {
            self.world.oracle.fail("sim", format!("{left} tasks of node {} outlive it", machine.name()));
        }
    }

    /// The runtime of a node answers again.
    pub(super) async fn mend_runtime(&mut self, n: usize) {
        let machines = self.world.machines.lock().await;
        if let Some(machine) = machines.get(n % machines.len().max(1)) {
            machine.interrupt(false);
        }
    }

    /// Lets a machine of a node go on, with an agent.
    pub(super) async fn mend_node(&mut self, n: usize) {
        let machines = Arc::clone(&self.world.machines);
        let mut machines = machines.lock().await;
        let count = machines.len().max(1);
        if let Some(machine) = machines.get_mut(n % count) {
            machine.freeze(false);
            machine.start_agent(&self.world.net, self.world.knobs);
        }
    }
}
