//! Injects network delay without netem, through a [`PacketQueue`] for a namespace's outgoing
//! packets.
//!
//! The iptables rule is installed at the start of the run, with `--queue-bypass`. The fault
//! therefore lasts exactly as long as the process that reads the queue, however that process ends.

use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_local::host::tool::{self, ToolError};
use kontiki_node::faults::holder::packet_queue::PacketQueue;
use kontiki_proto::env::SystemEnv;

use crate::plan::PlanRng;

/// The NFQUEUE number. Each network namespace has its own queues.
const QUEUE_NUMBER: u16 = 7;

/// Adds the NFQUEUE rule to the namespace that the command prefix `nsenter` enters.
///
/// # Errors
/// Fails if the kernel or iptables does not support the rule.
pub(crate) fn add_queue_rule(nsenter: &[String]) -> Result<(), ToolError> {
    let mut argv: Vec<&str> = nsenter.iter().map(String::as_str).collect();
    let number = QUEUE_NUMBER.to_string();
    argv.extend([
        "iptables",
        "-w",
        "-A",
        "OUTPUT",
        "-o",
        "eth0",
        "-j",
        "NFQUEUE",
        "--queue-num",
        &number,
        "--queue-bypass",
    ]);
    tool::run(&argv).map(drop)
}

/// Delays every queued packet by `delay` plus up to `jitter`, until `duration` has elapsed. Calls
/// `on_ready` once the queue is open.
///
/// # Errors
/// Fails if the queue cannot be opened.
pub(crate) fn run(
    delay: Duration,
    jitter: Duration,
    duration: Duration,
    seed: u64,
    on_ready: impl FnOnce(),
) -> std::io::Result<()> {
    let env = SystemEnv::new();
    let queue = PacketQueue::open(QUEUE_NUMBER)?;
    let mut rng = PlanRng::new(seed, "delay");
    let end = env.now_mono().plus(duration);
    on_ready();
    queue.delay_packets(
        &env,
        || rng.between(delay, delay + jitter),
        || env.now_mono() >= end,
    )
}
