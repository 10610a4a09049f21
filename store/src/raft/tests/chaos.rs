//! Seeded fault injection for Raft: power failures, partitions, slow links, shutdowns and
//! leadership transfers under concurrent writes and reads.
//!
//! Each run checks that:
//!
//! - every acknowledged write is present on every member at the end, and was applied exactly once;
//! - a write with an unknown outcome was applied at most once;
//! - a write that was reported as not applied is on no member;
//! - a read after a read barrier sees every write that was acknowledged before it;
//! - all members have the same state.
//!
//! `KONTIKI_SEEDS=n` runs n seeds, and `KONTIKI_SEED=s` runs one. The seed determines the workload,
//! faults, delays and elections, but not the order in which tokio wakes several waiters of one
//! watch channel. Two runs of a seed are therefore similar but not identical.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::ids::Revision;
use kontiki_base::kv::KvError;
use kontiki_machinery::splitmix::SplitMix64;
use parking_lot::Mutex;

use super::sim_cluster::{SimCluster, put, read, write};
use crate::raft::{Consensus, RaftNode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Acked,
    /// The store reported that the write was not applied.
    Refused,
    /// The write may or may not have been applied.
    Unknown,
}

/// The operations as the clients observed them.
#[derive(Default)]
struct History {
    writes: BTreeMap<String, WriteOutcome>,
    acked: Vec<String>,
    reads: u64,
    failed_reads: u64,
}

struct Shared {
    /// The running members, as clients see them. `None` for a member that is down.
    nodes: Mutex<Vec<Option<Arc<RaftNode>>>>,
    history: Mutex<History>,
    stop: tokio::sync::watch::Sender<bool>,
}

impl Shared {
    fn pick_node(&self, rng: &mut SplitMix64) -> Option<Arc<RaftNode>> {
        let nodes = self.nodes.lock();
        nodes[(rng.next_u53() % nodes.len() as u64) as usize].clone()
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }
}

async fn run_writer(shared: Arc<Shared>, writer_id: u64, mut rng: SplitMix64) {
    let mut n = 0;
    while !shared.is_stopped() {
        tokio::time::sleep(Duration::from_millis(rng.next_u53() % 60)).await;
        let Some(node) = shared.pick_node(&mut rng) else {
            continue;
        };
        n += 1;
        let keys: Vec<String> = (0..rng.next_u53() % 3 + 1)
            .map(|i| format!("w{writer_id}-{n}-{i}"))
            .collect();
        shared
            .history
            .lock()
            .writes
            .extend(keys.iter().map(|k| (k.clone(), WriteOutcome::Unknown)));
        let value = "v".repeat((rng.next_u53() % 900) as usize);
        let outcome = node
            .propose(keys.iter().map(|k| put(k, &value)).collect(), None)
            .await;
        if let Ok(outcomes) = outcome {
            assert_eq!(outcomes.len(), keys.len());
            let mut history = shared.history.lock();
            for key in keys {
                history.writes.insert(key.clone(), WriteOutcome::Acked);
                history.acked.push(key);
            }
        } else if matches!(outcome, Err(KvError::NoLeader | KvError::TooLarge)) {
            let refused = keys.into_iter().map(|key| (key, WriteOutcome::Refused));
            shared.history.lock().writes.extend(refused);
        }
    }
}

async fn run_reader(shared: Arc<Shared>, mut rng: SplitMix64) {
    while !shared.is_stopped() {
        tokio::time::sleep(Duration::from_millis(rng.next_u53() % 80)).await;
        let Some(node) = shared.pick_node(&mut rng) else {
            continue;
        };
        let acked: Vec<String> = {
            let history = shared.history.lock();
            let latest = history.acked.iter().rev().take(10);
            let sampled = (0..5).filter_map(|_| {
                history
                    .acked
                    .get((rng.next_u53() % history.acked.len().max(1) as u64) as usize)
            });
            latest.chain(sampled).cloned().collect()
        };
        let barrier_result = node.read_barrier().await;
        // There is no await from here to the end of the iteration, so the member cannot be crashed
        // in between.
        let is_running = shared
            .nodes
            .lock()
            .iter()
            .flatten()
            .any(|n| Arc::ptr_eq(n, &node));
        if barrier_result.is_err() || !is_running {
            shared.history.lock().failed_reads += 1;
            continue;
        }
        let view = node.engine().snapshot();
        for key in acked {
            let found = kontiki_mvcc::get_at(&*view, key.as_bytes(), Revision::ZERO).unwrap();
            assert!(
                found.is_some(),
                "{key} was acknowledged before the read began, but is missing on member {}",
                node.id()
            );
        }
        shared.history.lock().reads += 1;
    }
}

/// Injects or repairs one random fault.
async fn run_nemesis_step(cluster: &mut SimCluster, shared: &Shared, rng: &mut SplitMix64) {
    let members = cluster.hosts.len();
    let n = (rng.next_u53() % members as u64) as usize;
    let m = (n + 1 + (rng.next_u53() % (members as u64 - 1)) as usize) % members;
    let is_running = cluster.hosts[n].node.is_some();
    match rng.next_u53() % 14 {
        0..=2 if is_running => {
            shared.nodes.lock()[n] = None;
            cluster.crash(n).await;
        }
        3 if is_running => {
            shared.nodes.lock()[n] = None;
            cluster.stop(n).await;
        }
        0..=5 if !is_running => {
            cluster.start(n).await;
            shared.nodes.lock()[n] = cluster.hosts[n].node.clone();
        }
        4 => cluster.isolate(n),
        5 => cluster.partition(n, m),
        6 => cluster.partition_one_way(n, m),
        7 => cluster.set_max_delay(1_000 << (rng.next_u53() % 8)),
        8 if is_running => {
            if let Some(leader) = cluster.leader() {
                // The transfer is allowed to fail.
                drop(cluster.node(n).transfer_leader(cluster.hosts[m].id).await);
                let _ = leader;
            }
        }
        _ => cluster.heal(),
    }
}

async fn run(seed: u64) {
    let mut rng = SplitMix64(seed);
    let members = if seed.is_multiple_of(3) { 5 } else { 3 };
    let mut cluster = SimCluster::new(members, seed);
    cluster.start_all().await;
    let nodes = cluster.hosts.iter().map(|host| host.node.clone()).collect();
    let shared = Arc::new(Shared {
        nodes: Mutex::new(nodes),
        history: Mutex::default(),
        stop: tokio::sync::watch::channel(false).0,
    });
    let mut clients = tokio::task::JoinSet::new();
    for writer_id in 0..4 {
        clients.spawn(run_writer(
            shared.clone(),
            writer_id,
            SplitMix64(rng.next_u53()),
        ));
    }
    for _ in 0..2 {
        clients.spawn(run_reader(shared.clone(), SplitMix64(rng.next_u53())));
    }
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_millis(rng.next_u53() % 1_500)).await;
        run_nemesis_step(&mut cluster, &shared, &mut rng).await;
    }
    cluster.heal();
    cluster.start_all().await;
    *shared.nodes.lock() = cluster.hosts.iter().map(|host| host.node.clone()).collect();
    tokio::time::sleep(Duration::from_secs(3)).await;
    shared.stop.send_replace(true);
    while let Some(result) = clients.join_next().await {
        result.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    }
    let leader = cluster.wait_for_leader().await;
    let final_write = write(&cluster.node(leader), "after all", "v").await;
    assert!(
        matches!(final_write, Ok(_) | Err(KvError::LeaderChanged)),
        "seed {seed}: a write to the healed cluster failed: {final_write:?}"
    );
    cluster.converge().await;
    check_history(&cluster, &shared.history.lock(), seed);
}

fn check_history(cluster: &SimCluster, history: &History, seed: u64) {
    let count = |outcome| {
        history
            .writes
            .values()
            .filter(|recorded| **recorded == outcome)
            .count()
    };
    for (key, outcome) in &history.writes {
        for host in &cluster.hosts {
            match (read(&host.engine, key), outcome) {
                (None, WriteOutcome::Acked) => panic!(
                    "seed {seed}: {key} was acknowledged but is missing on {}",
                    host.name
                ),
                (Some(_), WriteOutcome::Refused) => panic!(
                    "seed {seed}: {key} was reported as not applied but is present on {}",
                    host.name
                ),
                (Some((_, version)), _) => {
                    assert_eq!(version, 1, "seed {seed}: {key} was applied {version} times")
                }
                (None, WriteOutcome::Refused | WriteOutcome::Unknown) => {}
            }
        }
    }
    let acked = count(WriteOutcome::Acked);
    let refused = count(WriteOutcome::Refused);
    let unknown = count(WriteOutcome::Unknown);
    println!(
        "seed {seed}: {acked} acknowledged, {refused} refused, {unknown} unknown, {} reads, {} \
         reads failed",
        history.reads, history.failed_reads
    );
    assert!(
        acked > 20 && history.reads > 5,
        "seed {seed}: too few operations completed: {acked} writes, {} reads",
        history.reads
    );
    assert_eq!(
        read(&cluster.hosts[0].engine, "after all").map(|(value, _)| value),
        Some(Bytes::from_static(b"v"))
    );
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn acknowledged_writes_survive_seeded_faults() {
    let seeds = match env_number("KONTIKI_SEED") {
        Some(single_seed) => single_seed..single_seed + 1,
        None => 0..env_number("KONTIKI_SEEDS").unwrap_or(5),
    };
    for seed in seeds {
        run_seed(seed);
    }
}

fn run_seed(seed: u64) {
    crate::raft::runtime::seed_thread(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(run(seed));
}
