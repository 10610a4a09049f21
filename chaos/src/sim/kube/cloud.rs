//! A provider of nodes with the faults of real ones. Of its three groups the cheapest is sold out, the next takes orders and delivers
//! nothing, and the dearest is slow.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kontiki_agents::autoscale::{Answer, Provider};
use kontiki_base::env::WallMs;
use kontiki_control::autoscale::nodes::{Group, Instance, Node, Settings};
use serde_json::json;
use tokio::time::Instant;

/// So many machines it makes in a run, each with a new name.
pub const STOCK: u8 = 24;
/// No group may have more.
const MAX: usize = 4;
const BOOT: Duration = Duration::from_secs(4);

/// The provider. It outlives every server.
pub struct Cloud(Mutex<State>);

struct State {
    /// Numbers of machines that have not been used.
    stock: std::ops::Range<u16>,
    /// Orders that the liar has taken.
    promised: usize,
    /// The slow group's machines, and when they were ordered.
    machines: Vec<(u16, Instant)>,
}

fn id(number: u16) -> String {
    format!("sim://slow/n{}", number + 1)
}

impl Cloud {
    /// Beside so many machines that are always there.
    pub fn new(fixed: u8) -> Self {
        Self(Mutex::new(State { stock: fixed.into()..fixed.saturating_add(STOCK).into(), promised: 0, machines: Vec::new() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The numbers of the machines that have power.
    pub fn powered(&self) -> Vec<u16> {
        self.state().machines.iter().filter(|(_, ordered)| ordered.elapsed() >= BOOT).map(|(number, _)| *number).collect()
    }
}

impl Provider for Cloud {
    fn groups(&self, _: WallMs) -> Answer<'_, Vec<Group>> {
        let (state, soon) = (self.state(), Duration::from_secs(10));
        let settings = Settings {
            utilization_threshold: 0.95,
            unneeded_time: soon,
            delay_after_add: soon,
            max_provision_time: soon,
            ..Settings::default()
        };
        let template =
            serde_json::from_value(json!({"metadata": {}, "status": {"allocatable": {"cpu": "1", "memory": "4Gi", "pods": "20"}}}));
        let usual = Group { max: MAX, template: template.ok(), settings, ..Group::default() };
        let group = |id: &str, price, target, instances| Group { id: id.into(), price: Some(price), target, instances, ..usual.clone() };
        let slow = state.machines.iter().map(|(number, _)| Instance { id: id(*number), ..Instance::default() }).collect();
        let groups =
            [group("sold-out", 1.0, 0, vec![]), group("liar", 2.0, state.promised, vec![]), group("slow", 3.0, state.machines.len(), slow)];
        Box::pin(std::future::ready(Ok(groups.into())))
    }

    fn grow<'a>(&'a self, group: &'a str, by: usize) -> Answer<'a, ()> {
        Box::pin(async move {
            let State { stock, promised, machines } = &mut *self.state();
            match group {
                "liar" => *promised += by,
                "slow" if by <= stock.len() => machines.extend(stock.take(by).map(|number| (number, Instant::now()))),
                _ => return Err("out of stock".into()),
            }
            assert!(machines.len().max(*promised) <= MAX, "group {group} is ordered beyond its bound");
            Ok(())
        })
    }

    fn cancel<'a>(&'a self, group: &'a str, by: usize) -> Answer<'a, ()> {
        Box::pin(async move {
            let mut state = self.state();
            state.promised = state.promised.checked_sub(by).filter(|_| group == "liar").ok_or("not so many orders are open")?;
            Ok(())
        })
    }

    fn release<'a>(&'a self, _: &'a str, instance: &'a str, _: Option<&'a Node>) -> Answer<'a, ()> {
        self.state().machines.retain(|(number, _)| id(*number) != instance);
        Box::pin(std::future::ready(Ok(())))
    }
}
