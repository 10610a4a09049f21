//! Faults on a node with real containers: power loss, freeze and a crash of containerd.

use std::time::Duration;

use kontiki_experiment::fault::{Direction, Fault, Plane, Unsynced};
use tokio::task::block_in_place;

use super::{FaultTargets, InjectError, Injector, Proof};
use crate::plan::PlanRng;
use crate::real::cluster::real_node::RealNode;

/// If the harness does not reconnect a node, the kernel does so this long after the fault.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(60);
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

impl Injector {
    /// Returns `None` unless the fault is one that works differently on a real node.
    pub(super) async fn inject_into_real_node(
        &self,
        fault: &Fault,
        targets: &FaultTargets,
        duration: Duration,
        rng: &mut PlanRng,
        id: u32,
    ) -> Option<Proof> {
        let index = *targets.nodes.first()?;
        let node = self.cluster.nodes[index].real.as_ref()?;
        if !matches!(
            fault,
            Fault::PowerLoss { .. } | Fault::NodeFreeze {} | Fault::RuntimeCrash {}
        ) {
            return None;
        }
        let Ok(_busy) = node.busy.try_lock() else {
            return Some(Err(InjectError::Skipped(
                "the node is still under another fault".into(),
            )));
        };
        Some(match fault {
            Fault::RuntimeCrash {} => self.crash_containerd(node, duration).await,
            Fault::NodeFreeze {} => {
                self.while_disconnected(index, duration, self.freeze(node, duration))
                    .await
            }
            _ => {
                let fault = self.cut_power(index, node, duration, rng, id);
                self.while_disconnected(index, duration, fault).await
            }
        })
    }

    /// The node's kernel is the host's, which would still answer its peers.
    async fn while_disconnected(
        &self,
        index: usize,
        duration: Duration,
        fault: impl Future<Output = Proof>,
    ) -> Proof {
        let links = self.node_links(index, Direction::Both, Plane::All);
        self.net()?.cut(&links, duration + RECONNECT_GRACE_PERIOD)?;
        let proof = fault.await;
        self.net()?.heal(&links)?;
        proof
    }

    async fn wait_until_frozen(&self, node: &RealNode) -> Result<(), InjectError> {
        node.machine.set_frozen(true)?;
        let start = self.run.env.now_mono();
        while !node.machine.is_frozen()? {
            if self.run.env.now_mono().since(start) > FREEZE_TIMEOUT {
                node.machine.set_frozen(false)?;
                return Err(InjectError::Unproven(
                    "the node's processes did not freeze".into(),
                ));
            }
            self.run.env.sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    async fn freeze(&self, node: &RealNode, duration: Duration) -> Proof {
        self.wait_until_frozen(node).await?;
        self.run.env.sleep(duration).await;
        node.machine.set_frozen(false)?;
        Ok("the node's cgroup was frozen, with all its containers".into())
    }

    /// The node is frozen before its disk fails, so that no process can react to the failure.
    async fn cut_power(
        &self,
        index: usize,
        node: &RealNode,
        duration: Duration,
        rng: &mut PlanRng,
        id: u32,
    ) -> Proof {
        let agent = &self.cluster.nodes[index].process;
        self.wait_until_frozen(node).await?;
        agent.disable();
        let sentinels = node.disk.write_unsynced_sentinel(&id.to_string())?;
        block_in_place(|| -> Result<_, InjectError> {
            node.disk.shut_down()?;
            node.machine.power_off()?;
            Ok(node.disk.power_on(Unsynced::Drop, rng)?)
        })?;
        let proof = sentinels.verify();
        self.run.env.sleep(duration).await;
        block_in_place(|| node.machine.power_on())?;
        agent.enable();
        Ok(format!(
            "all processes were killed; on the volumes' disk, {}",
            proof?
        ))
    }

    async fn crash_containerd(&self, node: &RealNode, duration: Duration) -> Proof {
        block_in_place(|| node.machine.kill_runtime())?;
        self.run.env.sleep(duration).await;
        block_in_place(|| node.machine.start_runtime())?;
        Ok("containerd was killed with SIGKILL".into())
    }
}
