//! `kontiki hold-fault`: the process that holds one fault on one pod. It reads orders from standard
//! input, and reverts the fault when the input ends, the lease expires, or the container exits.
//!
//! - `effect`: what every fault implements
//! - `cgroup`: the cgroups of a container
//! - `freezer`, `network`, `pressure`, `volume`: the faults
//! - [`packet_queue`]: delays packets

mod cgroup;
mod effect;
pub(super) mod freezer;
mod network;
pub mod packet_queue;
mod pressure;
mod volume;

use std::io::Write as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use effect::Effect;
use kontiki_base::env::Env;
use kontiki_experiment::fault::Fault;
use kontiki_proto::env::SystemEnv;

use super::order::{FaultError, Order, Process, Report};

/// How often the holder checks that its container is running. A holder in the container's cgroup
/// must leave before the runtime gives up on removing that cgroup.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(50);

/// Holds a fault until it ends or `stop` completes.
///
/// # Errors
/// Fails if the fault cannot be reverted.
pub async fn run(stop: impl Future<Output = ()>) -> Result<()> {
    // `None` ends the fault.
    let (sender, orders) = sync_channel(2);
    let stdin_sender = sender.clone();
    std::thread::spawn(move || {
        let lines = std::io::stdin().lines().map_while(Result::ok);
        let orders = lines
            .map(|line| serde_json::from_str(&line).ok())
            .chain([None]);
        orders
            .take_while(|order| stdin_sender.send(order.clone()).is_ok())
            .count()
    });
    // The thread may enter the pod's network namespace, and does nothing else afterwards.
    let mut holding = tokio::task::spawn_blocking(move || hold(&orders, &SystemEnv::new()));
    tokio::select! {
        result = &mut holding => return result?,
        () = stop => drop(sender.try_send(None)),
    }
    holding.await?
}

fn print(report: &Report) {
    // If the agent has died, nobody reads the report, and the fault ends with the input.
    if let Ok(line) = serde_json::to_string(report) {
        drop(writeln!(std::io::stdout(), "{line}"));
    }
}

fn is_running(process: &Process) -> bool {
    Path::new(&format!("/proc/{}/ns/net", process.pid)).exists()
}

fn hold(orders: &Receiver<Option<Order>>, env: &dyn Env) -> Result<()> {
    let Ok(Some(order)) = orders.recv() else {
        return Ok(());
    };
    let mut expires = env.now_mono().plus(order.lease.term.ttl.0);
    let mut effect = match start(&order) {
        Ok(effect) => effect,
        Err(error) => {
            let error = if order.processes.iter().all(is_running) {
                FaultError::Refused(format!("{error:#}"))
            } else {
                FaultError::Unavailable("the container has exited".into())
            };
            print(&Report {
                hits: 0,
                has_ended: true,
                error: Some(error),
            });
            return Ok(());
        }
    };
    let mut report = Report::default();
    let mut renewal = Some(order.clone());
    let held = loop {
        if let Some(renewal) = renewal.take() {
            match effect.renew(&renewal).and_then(|()| effect.hits()) {
                Ok(hits) => report.hits = hits,
                Err(error) => break Err(error),
            }
            print(&report);
        }
        let remaining = expires.since(env.now_mono());
        if remaining.is_zero() || !order.processes.iter().all(is_running) {
            break Ok(());
        }
        match orders.recv_timeout(remaining.min(LIVENESS_INTERVAL)) {
            Ok(Some(order)) => {
                expires = env.now_mono().plus(order.lease.term.ttl.0);
                renewal = Some(order);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(None) | Err(RecvTimeoutError::Disconnected) => break Ok(()),
        }
    };
    report.hits = effect.hits().unwrap_or(report.hits);
    let reverted = effect.revert().context("cannot revert the fault");
    report.has_ended = true;
    report.error = held
        .err()
        .map(|error| FaultError::Refused(format!("{error:#}")));
    print(&report);
    reverted
}

fn start(order: &Order) -> Result<Box<dyn Effect>> {
    order.processes.iter().try_for_each(cgroup::verify)?;
    let process = order
        .processes
        .first()
        .context("the order names no process")?;
    Ok(match &order.lease.fault {
        Fault::Pause {} => Box::new(freezer::Pause::start(order)?),
        Fault::CpuPressure { workers } => Box::new(pressure::Cpu::start(process, *workers)?),
        Fault::MemoryPressure { size } => Box::new(pressure::Memory::start(process, size)?),
        Fault::VolumeFull { .. } => Box::new(volume::Full::start(process, order)?),
        Fault::VolumeError { .. } => Box::new(volume::Failing::start(process, order)?),
        fault => match fault.traffic() {
            Some(traffic) => Box::new(network::Rules::start(process, order, traffic)?),
            None => bail!("{} needs no process", fault.name()),
        },
    })
}
