//! Member health: corruption checks (scrub), rebuilds, leadership transfer, and slow, full or
//! failed disks.

use std::ops::Bound;
use std::time::Duration;

use kontiki_base::ids::Revision;
use kontiki_base::kv::KvError;
use kontiki_mvcc::{Alarm, AlarmKind, Batch, Command, Space, alarm};

use super::super::*;
use super::sim_cluster::{SimCluster, read, write};
use crate::engine::Engine;
use crate::engine::sim::SimEngine;

/// Flips a bit in one stored record, as failing storage would.
fn corrupt(engine: &SimEngine, space: Space, n: usize) {
    let view = engine.snapshot();
    let (key, value) = view
        .scan(space, Bound::Unbounded, Bound::Unbounded, false)
        .nth(n)
        .unwrap()
        .unwrap();
    let mut value = value.to_vec();
    *value.last_mut().unwrap() ^= 0x40;
    let mut batch = Batch::default();
    batch.put(space, key, value);
    engine.commit(batch, engine.applied()).unwrap();
}

fn alarms(engine: &SimEngine) -> Vec<Alarm> {
    alarm::list(&*engine.snapshot()).unwrap()
}

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    // An alarm can be cleared after a few round trips, so look at every tick of the clock.
    for _ in 0..60_000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("timed out waiting until {description}");
}

/// Starts a cluster that scrubs its whole state every few seconds, and writes some keys. Returns
/// the cluster and its leader.
async fn start_scrubbing_cluster(seed: u64) -> (SimCluster, usize) {
    let mut cluster = SimCluster::new(3, seed);
    cluster.timings.scrub_interval = Duration::from_secs(5);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    for n in 0..30 {
        write(&cluster.node(leader), &format!("k{n}"), "v")
            .await
            .unwrap();
    }
    (cluster, leader)
}

async fn assert_rebuilt(cluster: &SimCluster, corrupted: usize, was_leader: bool) {
    let id = cluster.hosts[corrupted].id;
    let expected = Alarm {
        kind: AlarmKind::Corrupt,
        member: id,
        automatic: true,
    };
    let healthy = (corrupted + 1) % 3;
    wait_until("the alarm is raised", || {
        alarms(&cluster.hosts[healthy].engine) == [expected]
    })
    .await;
    assert!(cluster.status(healthy).fatal.is_none());
    // The other members keep serving writes during the rebuild.
    let writer = cluster.node(healthy);
    write(&writer, "meanwhile", "v").await.unwrap();
    wait_until("the alarm is cleared", || {
        alarms(&cluster.hosts[healthy].engine).is_empty()
    })
    .await;
    if was_leader {
        assert_ne!(
            cluster.leader(),
            Some(corrupted),
            "a corrupt member must not remain the leader"
        );
    }
    write(&cluster.node(corrupted), "afterwards", "v")
        .await
        .unwrap();
    cluster.converge().await;
    assert_eq!(
        read(&cluster.hosts[corrupted].engine, "meanwhile")
            .unwrap()
            .1,
        1
    );
    for host in &cluster.hosts {
        kontiki_mvcc::verify(&*host.engine.snapshot()).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_follower_is_fenced_and_rebuilt() {
    for (seed, space) in [(1, Space::Kv), (2, Space::Meta), (3, Space::Rev)] {
        let (mut cluster, leader) = start_scrubbing_cluster(seed).await;
        let corrupted = (leader + 1) % 3;
        cluster.converge().await;
        corrupt(&cluster.hosts[corrupted].engine, space, 7);
        assert_rebuilt(&cluster, corrupted, false).await;
        for n in 0..3 {
            cluster.stop(n).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_leader_transfers_leadership_and_is_rebuilt() {
    let (mut cluster, leader) = start_scrubbing_cluster(4).await;
    cluster.converge().await;
    corrupt(&cluster.hosts[leader].engine, Space::Kv, 11);
    assert_rebuilt(&cluster, leader, true).await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rebuilt_member_survives_crash() {
    let (mut cluster, leader) = start_scrubbing_cluster(5).await;
    let corrupted = (leader + 2) % 3;
    cluster.converge().await;
    corrupt(&cluster.hosts[corrupted].engine, Space::Kv, 3);
    assert_rebuilt(&cluster, corrupted, false).await;
    cluster.crash(corrupted).await;
    cluster.start(corrupted).await;
    write(&cluster.node(corrupted), "again", "v").await.unwrap();
    cluster.converge().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

/// While its apply thread is frozen, the member's log and vote still count, and it resumes however
/// the rebuild ends.
#[tokio::test(start_paused = true)]
async fn frozen_member_acknowledges_entries_and_applies_them_later() {
    let mut cluster = SimCluster::new(3, 12);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let paused = (leader + 1) % 3;
    let crashed = (leader + 2) % 3;
    let member = cluster.node(paused);
    let (freeze_guard, _) = member.inner.apply_handle.freeze().await.unwrap();
    cluster.crash(crashed).await;
    // Each write is committed separately, which makes more apply batches than openraft hands over
    // by default before it blocks.
    for n in 0..1_500 {
        write(&cluster.node(leader), &format!("k{}", n % 50), "v")
            .await
            .unwrap();
    }
    drop(freeze_guard);
    cluster.converge().await;
}

/// The member's log lacks entries that its replaced state already contains. A leader that
/// considered them replicated would never send them.
#[tokio::test(start_paused = true)]
async fn member_with_state_ahead_of_log_receives_missing_entries() {
    let mut cluster = SimCluster::new(3, 13);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    write(&cluster.node(old_leader), "k", "v").await.unwrap();
    cluster.converge().await;
    let lagging = (old_leader + 1) % 3;
    cluster.isolate(lagging);
    for n in 0..20 {
        write(&cluster.node(old_leader), &format!("k{n}"), "v")
            .await
            .unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let member = cluster.node(lagging);
    let checkpoint_dir = dir.path().join("state");
    cluster.hosts[old_leader]
        .engine
        .checkpoint(&checkpoint_dir)
        .unwrap();
    let (freeze_guard, _) = member.inner.apply_handle.freeze().await.unwrap();
    member
        .inner
        .apply_handle
        .replace(checkpoint_dir)
        .await
        .unwrap();
    drop(freeze_guard);
    drop(member);
    // The next leader has to find the last entry that the two logs share.
    cluster.stop(old_leader).await;
    cluster.heal();
    let new_leader = cluster.wait_for_leader().await;
    write(&cluster.node(new_leader), "after", "v")
        .await
        .unwrap();
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn leader_uses_updated_peer_url() {
    let mut cluster = SimCluster::new(3, 14);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    write(&cluster.node(leader), "k", "v").await.unwrap();
    // Wait until all members have published that they started, which rewrites their membership
    // entries.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let leader = cluster.leader().unwrap_or(leader);
    let node = cluster.node(leader);
    let moved_id = cluster.hosts[(leader + 1) % 3].id;
    let mut moved = node
        .members()
        .into_iter()
        .find(|member| member.id == moved_id)
        .unwrap();
    moved.peer_urls = vec!["http://elsewhere:2380".into()];
    node.update_member(moved).await.unwrap();
    let heartbeat_addr = || {
        cluster
            .network
            .lock()
            .heartbeat_addrs
            .get(&(node.id(), moved_id))
            .cloned()
    };
    // The current leader, which has known the member under its old URL for its whole term, must
    // switch to the new one.
    wait_until("heartbeats go to the new peer URL", || {
        heartbeat_addr().as_deref() == Some("http://elsewhere:2380")
    })
    .await;
    assert_eq!(cluster.leader(), Some(leader));
}

#[tokio::test(start_paused = true)]
async fn hash_mismatch_without_majority_blocks_writes() {
    let mut cluster = SimCluster::new(2, 6);
    cluster.timings.scrub_interval = Duration::from_secs(5);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    for n in 0..10 {
        write(&cluster.node(leader), &format!("k{n}"), "v")
            .await
            .unwrap();
    }
    cluster.converge().await;
    let corrupted = 1 - leader;
    corrupt(&cluster.hosts[corrupted].engine, Space::Kv, 3);
    let manual_alarm = Alarm {
        kind: AlarmKind::Corrupt,
        member: cluster.hosts[corrupted].id,
        automatic: false,
    };
    wait_until("the alarm is raised", || {
        alarms(&cluster.hosts[leader].engine) == [manual_alarm]
    })
    .await;
    let outcomes = write(&cluster.node(leader), "k", "v").await.unwrap();
    assert_eq!(
        outcomes[0].reply,
        Err(KvError::Corrupt("etcdserver: corrupt cluster".into()))
    );
    for n in 0..2 {
        cluster.stop(n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn scrub_of_healthy_cluster_raises_no_alarm_and_appends_nothing() {
    let (mut cluster, leader) = start_scrubbing_cluster(7).await;
    for round in 0..60 {
        let node = cluster.node(round % 3);
        write(&node, &format!("k{}", round % 40), "w")
            .await
            .unwrap();
        if round % 20 == 19 {
            let revision =
                kontiki_mvcc::current_revisions(&*cluster.hosts[leader].engine.snapshot())
                    .unwrap()
                    .revision;
            let compact = Command::Compact {
                revision: Revision::new(revision.get() - 3),
            };
            node.propose(vec![compact], None).await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cluster.converge().await;
    assert!(
        cluster
            .hosts
            .iter()
            .all(|host| alarms(&host.engine).is_empty())
    );
    let last_index = cluster.status(leader).last_index;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(
        cluster.status(leader).last_index,
        last_index,
        "scrubbing must not append entries"
    );
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_with_stalled_disk_transfers_leadership() {
    let mut cluster = SimCluster::new(3, 8);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    write(&cluster.node(old_leader), "k", "v").await.unwrap();
    cluster.hosts[old_leader]
        .disk
        .set_latency(Duration::from_millis(600));
    let follower = cluster.node((old_leader + 1) % 3);
    for n in 0..200 {
        // A write may fail while leadership moves.
        drop(write(&follower, &format!("k{n}"), "v").await);
        if cluster.leader() != Some(old_leader) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let new_leader = cluster.wait_for_leader().await;
    assert_ne!(new_leader, old_leader);
    // Leadership does not return to the slow member, and is not transferred to it.
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_ne!(cluster.leader(), Some(old_leader));
    cluster.hosts[old_leader].disk.set_latency(Duration::ZERO);
    cluster.converge().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_stays_when_all_disks_are_slow() {
    let mut cluster = SimCluster::new(3, 9);
    cluster.start_all().await;
    cluster.converge().await;
    for host in &cluster.hosts {
        host.disk.set_latency(Duration::from_millis(600));
    }
    let first_term = cluster.status(0).term;
    for n in 0..60 {
        let key = format!("k{n}");
        write(&cluster.node(n % 3), &key, "v").await.unwrap();
    }
    assert_eq!(cluster.status(0).term, first_term);
    for host in &cluster.hosts {
        host.disk.set_latency(Duration::ZERO);
    }
    cluster.converge().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stopping_leader_transfers_leadership_first() {
    let mut cluster = SimCluster::new(3, 10);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    write(&cluster.node(old_leader), "k", "v").await.unwrap();
    cluster.node(old_leader).hand_over_leadership().await;
    let new_leader = cluster
        .leader()
        .expect("there should be a new leader once the transfer returns");
    assert_ne!(new_leader, old_leader);
    write(&cluster.node(old_leader), "k", "w").await.unwrap();
    cluster.converge().await;
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn wal_on_full_disk_waits_for_space_and_loses_no_writes() {
    let mut cluster = SimCluster::new(1, 11);
    cluster.start_all().await;
    cluster.wait_for_leader().await;
    let node = cluster.node(0);
    cluster.hosts[0].disk.set_full(true);
    let writer_task = {
        let node = node.clone();
        tokio::spawn(async move {
            let mut acked = Vec::new();
            let body = "x".repeat(6_000);
            for n in 0..60 {
                if write(&node, &format!("k{n}"), &body).await.is_ok() {
                    acked.push(n);
                }
            }
            acked
        })
    };
    // The disk fills up after one 64 KiB segment and one spare. A write that is in progress at that
    // point times out after five seconds.
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!writer_task.is_finished());
    assert!(
        node.status().borrow().fatal.is_none(),
        "a full disk must not be fatal"
    );
    cluster.hosts[0].disk.set_full(false);
    let acked = writer_task.await.unwrap();
    assert!(
        acked.len() >= 40,
        "only {} writes were acknowledged",
        acked.len()
    );
    let count_written = |cluster: &SimCluster| {
        (0..60)
            .filter(|n| read(&cluster.hosts[0].engine, &format!("k{n}")).is_some())
            .count()
    };
    node.read_barrier().await.unwrap();
    assert_eq!(
        count_written(&cluster),
        60,
        "all queued writes must be applied, whether acknowledged or not"
    );
    drop(node);
    cluster.crash(0).await;
    cluster.start(0).await;
    cluster.wait_for_leader().await;
    cluster.node(0).read_barrier().await.unwrap();
    assert_eq!(count_written(&cluster), 60);
    // A member can be shut down while it waits for free space.
    cluster.hosts[0].disk.set_full(true);
    let node = cluster.node(0);
    let blocked_writer = tokio::spawn(async move {
        for n in 0..60 {
            drop(write(&node, &format!("l{n}"), &"x".repeat(6_000)).await);
        }
    });
    tokio::time::sleep(Duration::from_secs(8)).await;
    cluster.stop(0).await;
    blocked_writer.abort();
}

#[tokio::test(start_paused = true)]
async fn member_with_failed_disk_reports_fatal_error() {
    for seed in 40..50 {
        let mut cluster = SimCluster::new(1, seed);
        cluster.start(0).await;
        cluster.wait_for_leader().await;
        let node = cluster.node(0);
        write(&node, "k", "v").await.unwrap();
        cluster.hosts[0].disk.fail_syncs(u64::MAX);
        let writes = (0..20).map(|n| {
            let node = node.clone();
            async move { drop(write(&node, &format!("k{n}"), "v").await) }
        });
        futures::future::join_all(writes).await;
        wait_until("the member reports a fatal error", || {
            cluster.status(0).fatal.is_some()
        })
        .await;
    }
}
