//! Injects network delay without netem. The kernel queues a namespace's outgoing packets (NFQUEUE)
//! to a process that holds each packet for the delay.
//!
//! The iptables rule is installed at the start of the run, with `--queue-bypass`, so packets pass
//! immediately while no process reads the queue. The fault therefore lasts exactly as long as the
//! process, however that process ends.
//!
//! The queue is fail-open: while it or its netlink socket is full, further packets pass without
//! delay. Dropping them instead would inject packet loss that the plan did not ask for.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_proto::env::SystemEnv;
use kontiki_testbed::host::tool::{self, ToolError};
use nfq::{Message, Queue, Verdict};

use crate::plan::PlanRng;

/// The NFQUEUE number. Each network namespace has its own queues.
const QUEUE_NUMBER: u16 = 7;

/// Maximum number of queued packets. Packets beyond this limit pass without delay.
const MAX_QUEUED_PACKETS: u32 = 8_192;

/// How often the queue is polled.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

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
    let mut queue = Queue::open()?;
    queue.bind(QUEUE_NUMBER)?;
    queue.set_queue_max_len(QUEUE_NUMBER, MAX_QUEUED_PACKETS)?;
    queue.set_fail_open(QUEUE_NUMBER, true)?;
    // Receive GSO packets unsegmented, because segmenting them would change the timing.
    queue.set_recv_gso(QUEUE_NUMBER, true)?;
    queue.set_nonblocking(true);
    let mut rng = PlanRng::new(seed, "delay");
    let mut held: BTreeMap<(MonoTime, u64), Message> = BTreeMap::new();
    let mut sequence = 0;
    let end = env.now_mono().plus(duration);
    on_ready();
    loop {
        let now = env.now_mono();
        loop {
            match queue.recv() {
                Ok(message) => {
                    sequence += 1;
                    let due = now.plus(delay + rng.between(Duration::ZERO, jitter));
                    held.insert((due, sequence), message);
                }
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => break,
                // ENOBUFS: the socket was full, so the kernel let some packets pass without delay.
                Err(e) if e.raw_os_error() == Some(105) => {}
                Err(e) => return Err(e),
            }
        }
        let is_finished = now >= end;
        while let Some(entry) = held
            .first_entry()
            .filter(|e| is_finished || e.key().0 <= now)
        {
            let mut message = entry.remove();
            message.set_verdict(Verdict::Accept);
            queue.verdict(message)?;
        }
        if is_finished {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
