//! A simulated cloud provider with realistic faults.
//!
//! It has three node groups. The cheapest is out of stock, the next accepts scale-ups but never
//! delivers instances, and the most expensive is slow.

use std::time::Duration;

use kontiki_agents::autoscale::{CloudProvider, ProviderError, ProviderFuture};
use kontiki_base::env::WallMs;
use kontiki_control::autoscale::cluster_autoscaler::{Instance, Node, NodeGroup, Settings};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::time::Instant;

/// The number of instances that the provider can create in one run, each with a new name.
pub const MAX_INSTANCES: u8 = 24;
/// The maximum size of every group.
const MAX_GROUP_SIZE: usize = 4;
const BOOT_DELAY: Duration = Duration::from_secs(4);

/// The simulated cloud provider. Its state survives server restarts.
pub struct SimCloud(Mutex<State>);

struct State {
    /// The machine numbers that have not been used yet.
    unused_numbers: std::ops::Range<u16>,
    /// The target size of the `liar` group, which never delivers.
    undelivered: usize,
    /// The machines of the `slow` group, each with the time at which it was requested.
    machines: Vec<(u16, Instant)>,
}

fn instance_id(number: u16) -> String {
    format!("sim://slow/n{}", number + 1)
}

impl SimCloud {
    /// Creates a provider for a cluster that also has `static_nodes` permanent machines.
    pub fn new(static_nodes: u8) -> Self {
        Self(Mutex::new(State {
            unused_numbers: static_nodes.into()..static_nodes.saturating_add(MAX_INSTANCES).into(),
            undelivered: 0,
            machines: Vec::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the numbers of the machines that have finished booting.
    pub fn running_machines(&self) -> Vec<u16> {
        self.state()
            .machines
            .iter()
            .filter(|(_, requested_at)| requested_at.elapsed() >= BOOT_DELAY)
            .map(|(number, _)| *number)
            .collect()
    }
}

impl CloudProvider for SimCloud {
    fn node_groups(&self, _: WallMs) -> ProviderFuture<'_, Vec<NodeGroup>> {
        let state = self.state();
        let short_delay = Duration::from_secs(10);
        let settings = Settings {
            utilization_threshold: 0.95,
            unneeded_time: short_delay,
            delay_after_add: short_delay,
            max_provision_time: short_delay,
            ..Settings::default()
        };
        let template = serde_json::from_value(json!({
            "metadata": {},
            "status": { "allocatable": { "cpu": "1", "memory": "4Gi", "pods": "20" } },
        }));
        let base = NodeGroup {
            max: MAX_GROUP_SIZE,
            template: template.ok(),
            settings,
            ..NodeGroup::default()
        };
        let group = |id: &str, price, target, instances| NodeGroup {
            id: id.into(),
            price: Some(price),
            target,
            instances,
            ..base.clone()
        };
        let slow = state
            .machines
            .iter()
            .map(|(number, _)| Instance {
                id: instance_id(*number),
                ..Instance::default()
            })
            .collect();
        let groups = [
            group("sold-out", 1.0, 0, vec![]),
            group("liar", 2.0, state.undelivered, vec![]),
            group("slow", 3.0, state.machines.len(), slow),
        ];
        Box::pin(std::future::ready(Ok(groups.into())))
    }

    fn increase_size<'a>(&'a self, group: &'a str, by: usize) -> ProviderFuture<'a, ()> {
        Box::pin(async move {
            let State {
                unused_numbers,
                undelivered,
                machines,
            } = &mut *self.state();
            match group {
                "liar" => *undelivered += by,
                "slow" if by <= unused_numbers.len() => machines.extend(
                    unused_numbers
                        .take(by)
                        .map(|number| (number, Instant::now())),
                ),
                _ => return Err(ProviderError::Failed("out of stock".into())),
            }
            assert!(
                machines.len().max(*undelivered) <= MAX_GROUP_SIZE,
                "group {group} was scaled beyond its maximum size"
            );
            Ok(())
        })
    }

    fn decrease_target_size<'a>(&'a self, group: &'a str, by: usize) -> ProviderFuture<'a, ()> {
        Box::pin(async move {
            let mut state = self.state();
            state.undelivered = state
                .undelivered
                .checked_sub(by)
                .filter(|_| group == "liar")
                .ok_or_else(|| {
                    ProviderError::Failed(
                        "the decrease exceeds the number of undelivered instances".into(),
                    )
                })?;
            Ok(())
        })
    }

    fn delete_instance<'a>(
        &'a self,
        _: &'a str,
        instance: &'a str,
        _: Option<&'a Node>,
    ) -> ProviderFuture<'a, ()> {
        self.state()
            .machines
            .retain(|(number, _)| instance_id(*number) != instance);
        Box::pin(std::future::ready(Ok(())))
    }
}
