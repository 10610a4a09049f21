//! Network faults: an nftables table in the pod's own network namespace, where it cannot affect
//! another pod. Its rules apply only while the set `lease` has elements, which the kernel expires.

use std::fmt::Write as _;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kontiki_base::env::Env as _;
use kontiki_experiment::fault::{DEFAULT_POD_DELAY, Direction, Fault, Traffic};
use kontiki_experiment::lease::PodLease;
use kontiki_experiment::rng::PlanRng;
use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use kontiki_proto::env::SystemEnv;
use nix::sched::{CloneFlags, setns};

use super::effect::Effect;
use super::packet_queue::PacketQueue;
use crate::faults::order::{Order, Process};
use crate::host::command;

fn run(program: &str, args: &[&str], input: &str) -> Result<String> {
    Ok(tokio::runtime::Handle::current().block_on(command::run(program, args, input))?)
}

/// Returns the statement for the packets that the fault selects. A delay marks them for its queue.
fn action(fault: &Fault, mark: u32) -> String {
    let count = "counter name hits";
    match fault {
        Fault::Loss { percent, .. } => format!("numgen random mod 100 < {percent} {count} drop"),
        // The burst lets one packet pass that the kernel has not segmented yet.
        Fault::Bandwidth { kbytes, .. } => {
            format!("limit rate over {kbytes} kbytes/second burst 64 kbytes {count} drop")
        }
        Fault::Delay { .. } => format!("{count} meta mark set {mark}"),
        _ => format!("{count} drop"),
    }
}

/// Returns the table. Its chains run before those of iptables' table `mangle`.
fn ruleset(table: &str, traffic: Traffic<'_>, action: &str) -> String {
    let mut text = format!(
        "table inet {table}\ndelete table inet {table}\ntable inet {table} {{
  counter hits {{ }}
  set lease {{ type nf_proto; flags timeout; }}
  set peers4 {{ type ipv4_addr; flags interval; auto-merge; }}
  set peers6 {{ type ipv6_addr; flags interval; auto-merge; }}
"
    );
    let ports: Vec<String> = traffic.ports.iter().map(u16::to_string).collect();
    let ports = ports.join(", ");
    let select_ports = if ports.is_empty() {
        ""
    } else {
        // Without a named set, nft 1.0 merges the two comparisons into one with another meaning.
        text += &format!("  set ports {{ type inet_service; elements = {{ {ports} }}; }}\n");
        "    meta l4proto != { tcp, udp } accept
    th sport != @ports th dport != @ports accept
"
    };
    for (hook, interface, peer, opposite) in [
        ("input", "iif", "saddr", Direction::Out),
        ("output", "oif", "daddr", Direction::In),
    ] {
        if traffic.direction != opposite {
            // Writing to a String cannot fail.
            let _ = write!(
                text,
                "  chain {hook} {{
    type filter hook {hook} priority -160; policy accept;
    {interface} lo accept
    meta nfproto != @lease accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
{select_ports}    ip {peer} != @peers4 accept
    ip6 {peer} != @peers6 accept
    {action}
  }}
"
            );
        }
    }
    text + "}\n"
}

/// Returns the commands that replace the peers and extend the lease.
fn renewal(table: &str, lease: &PodLease) -> Result<String> {
    let mut peers: Vec<IpNet> = lease.peer_ips.iter().copied().map(IpNet::from).collect();
    match lease.fault.traffic().and_then(|traffic| traffic.peer) {
        Some(peer) => {
            for text in &peer.cidrs {
                peers.push(cidr::parse(text)?.trunc());
            }
        }
        None => peers = vec!["0.0.0.0/0".parse()?, "::/0".parse()?],
    }
    let mut commands = Vec::new();
    for (set, family) in [("peers4", IpFamily::V4), ("peers6", IpFamily::V6)] {
        commands.push(format!("flush set inet {table} {set}"));
        let own = IpNet::aggregate(&peers)
            .into_iter()
            .filter(|net| IpFamily::of_cidr(*net) == family);
        commands.extend(own.map(|net| format!("add element inet {table} {set} {{ {net} }}")));
    }
    let ms = lease.term.ttl.0.as_millis().max(1);
    commands.push(format!("flush set inet {table} lease"));
    commands.push(format!(
        "add element inet {table} lease {{ ipv4 timeout {ms}ms, ipv6 timeout {ms}ms }}"
    ));
    Ok(commands.join("\n"))
}

pub(super) struct Rules {
    table: String,
    delay: Option<Delay>,
}

impl Rules {
    /// Moves the current thread into the pod's network namespace, and adds the table there.
    pub(super) fn start(process: &Process, order: &Order, traffic: Traffic<'_>) -> Result<Self> {
        let netns = File::open(format!("/proc/{}/ns/net", process.pid))?;
        let own_netns = std::fs::metadata("/proc/thread-self/ns/net")?;
        ensure!(
            netns.metadata()?.ino() != own_netns.ino(),
            "the pod uses the host's network"
        );
        setns(netns, CloneFlags::CLONE_NEWNET).context("cannot enter the pod's network")?;
        let table = format!("kontiki-fault-{}", std::process::id());
        let [.., high, low] = std::process::id().to_be_bytes();
        let queue = u16::from_be_bytes([high, low]);
        let mark = 0x4b00_0000 | u32::from(queue);
        let mut rules = Self { table, delay: None };
        let text = ruleset(&rules.table, traffic, &action(&order.lease.fault, mark));
        run("nft", &["-f", "-"], &text)?;
        if let Fault::Delay { by, jitter, .. } = order.lease.fault {
            let by = by.unwrap_or(DEFAULT_POD_DELAY);
            let started = Delay::start(queue, by.0, jitter.0).and_then(|delay| {
                rules
                    .delay
                    .insert(delay)
                    .add_queue_rules(order, queue, mark)
            });
            if let Err(error) = started {
                rules.revert()?;
                return Err(error.context("delays need iptables and the kernel's NFQUEUE target"));
            }
        }
        Ok(rules)
    }
}

impl Effect for Rules {
    fn renew(&mut self, order: &Order) -> Result<()> {
        let has_failed = self
            .delay
            .as_ref()
            .is_some_and(|delay| delay.thread.is_finished());
        ensure!(
            !has_failed,
            "the thread that delays packets has failed; see the agent's log"
        );
        run("nft", &["-f", "-"], &renewal(&self.table, &order.lease)?).map(drop)
    }

    fn hits(&self) -> Result<u64> {
        let text = run("nft", &["list", "counter", "inet", &self.table, "hits"], "")?;
        let mut words = text
            .split_whitespace()
            .skip_while(|word| *word != "packets");
        Ok(words.nth(1).context("nft printed no counter")?.parse()?)
    }

    fn revert(&mut self) -> Result<()> {
        // Deleting the table would drop the packets that are still held, so it comes last.
        let ended = run("nft", &["flush", "set", "inet", &self.table, "lease"], "");
        let stopped = self.delay.take().map_or(Ok(()), Delay::stop);
        let deleted = run("nft", &["delete", "table", "inet", &self.table], "");
        ended.and(deleted).and(stopped)
    }
}

/// The thread that delays the marked packets. They reach it through iptables, because many kernels
/// lack the `queue` statement of nftables.
struct Delay {
    is_finished: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<()>>,
    /// The program and the rule, starting with its chain.
    queue_rules: Vec<(&'static str, String)>,
}

fn iptables(program: &str, operation: &str, rule: &str) -> Result<()> {
    let args = ["-w", "-t", "mangle", operation]
        .into_iter()
        .chain(rule.split(' '));
    run(program, &args.collect::<Vec<_>>(), "").map(drop)
}

impl Delay {
    fn start(queue: u16, delay: Duration, jitter: Duration) -> Result<Self> {
        let queue = PacketQueue::open(queue)?;
        let is_finished = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_finished);
        let thread = std::thread::spawn(move || {
            let env = SystemEnv::new();
            let mut rng = PlanRng::new(env.random_u64(), "delay");
            let next_delay = || rng.between(delay, delay + jitter);
            queue.delay_packets(&env, next_delay, || flag.load(Ordering::Relaxed))
        });
        Ok(Self {
            is_finished,
            thread,
            queue_rules: Vec::new(),
        })
    }

    fn add_queue_rules(&mut self, order: &Order, queue: u16, mark: u32) -> Result<()> {
        for ip in &order.pod_ips {
            for chain in ["INPUT", "OUTPUT"] {
                let program = command::iptables(IpFamily::of(*ip));
                let rule = format!(
                    "{chain} -m mark --mark {mark} -j NFQUEUE --queue-num {queue} --queue-bypass"
                );
                iptables(program, "-I", &rule)?;
                self.queue_rules.push((program, rule));
            }
        }
        Ok(())
    }

    fn stop(self) -> Result<()> {
        self.is_finished.store(true, Ordering::Relaxed);
        let joined = self.thread.join();
        let mut rules = self.queue_rules.iter();
        rules.try_for_each(|(program, rule)| iptables(program, "-D", rule))?;
        Ok(joined.map_err(|_| anyhow!("the thread that delays packets panicked"))??)
    }
}
