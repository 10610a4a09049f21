//! Members that are short of disk space: a minority stops nobody, and a majority stops puts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::kv::KvError;
use kontiki_mvcc::{Alarm, AlarmKind, Command, alarm};

use super::super::*;
use super::sim_cluster::{DISK_RESERVE, SimCluster, wait_for, write};
use crate::engine::Engine as _;

async fn start(seed: u64) -> (SimCluster, [usize; 3]) {
    let mut cluster = SimCluster::new(3, seed);
    cluster.start_all().await;
    cluster.converge().await;
    let leader = cluster.wait_for_leader().await;
    (cluster, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

fn set_free(cluster: &SimCluster, n: usize, bytes: u64) {
    let host = &cluster.hosts[n];
    host.free_space.0.store(bytes, Ordering::Relaxed);
    host.disk.set_full(bytes == 0);
}

fn alarm_count(cluster: &SimCluster, n: usize) -> usize {
    let view = cluster.hosts[n].engine.snapshot();
    alarm::list(&*view).unwrap().len()
}

async fn put(cluster: &SimCluster, n: usize) -> Result<(), KvError> {
    let mut outcomes = write(&cluster.node(n), "k", &"x".repeat(6_000)).await?;
    outcomes.remove(0).reply.map(drop)
}

#[tokio::test(start_paused = true)]
async fn member_with_a_full_disk_falls_behind_and_catches_up() {
    for role in [0, 1] {
        let (cluster, members) = start(70).await;
        let full = members[role];
        let healthy = members[2];
        set_free(&cluster, full, 0);
        wait_for("the member reports it and does not lead", 8, || {
            cluster.causes(full) == ["disk-full"] && cluster.leader().is_some_and(|n| n != full)
        })
        .await;
        let term = cluster.status(healthy).term;
        for _ in 0..100 {
            put(&cluster, healthy).await.unwrap();
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        let behind = cluster.status(full);
        assert!(behind.fatal.is_none() && cluster.node(full).disk_space().is_short);
        assert!(behind.applied < cluster.status(healthy).applied);
        assert!(
            behind.last_index.get() < behind.applied.get() + 50,
            "entries pile up in memory: {behind:?}"
        );
        assert_eq!(cluster.causes(healthy), [""; 0]);

        // The leader has purged its log, and its snapshot does not fit yet.
        set_free(&cluster, full, 2 * DISK_RESERVE);
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(cluster.causes(full), ["disk-full"]);

        set_free(&cluster, full, u64::MAX);
        cluster.converge().await;
        wait_for("the problem has gone", 10, || {
            cluster.causes(full).is_empty()
        })
        .await;
        assert_eq!(cluster.status(healthy).term, term, "a needless election");
    }
}

#[tokio::test(start_paused = true)]
async fn writes_stop_only_while_a_running_majority_is_short_of_space() {
    let (mut cluster, [leader, first, second]) = start(71).await;
    set_free(&cluster, first, DISK_RESERVE - 1);
    set_free(&cluster, second, DISK_RESERVE - 1);
    wait_for("both alarms", 5, || alarm_count(&cluster, leader) == 2).await;
    assert_eq!(put(&cluster, leader).await, Err(KvError::NoSpace));
    assert_eq!(cluster.causes(leader), [""; 0]);

    set_free(&cluster, first, DISK_RESERVE);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(alarm_count(&cluster, leader), 2, "the state must not flap");

    cluster.crash(second).await;
    wait_for("no alarm", 10, || alarm_count(&cluster, leader) == 0).await;
    put(&cluster, leader).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leader_stays_if_all_members_are_short_of_space() {
    let (cluster, members @ [leader, ..]) = start(72).await;
    let term = cluster.status(leader).term;
    for (free, alarms) in [(1, 3), (u64::MAX, 0)] {
        members.iter().for_each(|n| set_free(&cluster, *n, free));
        wait_for("the alarms", 5, || alarm_count(&cluster, leader) == alarms).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    assert_eq!(cluster.status(leader).term, term);
}

#[tokio::test(start_paused = true)]
async fn alarm_that_a_stopped_member_left_behind_is_cleared() {
    let (mut cluster, [leader, follower, _]) = start(73).await;
    cluster.crash(follower).await;
    let alarm = Alarm {
        kind: AlarmKind::NoSpace,
        member: cluster.hosts[follower].id,
        automatic: true,
    };
    let raise = vec![Command::Alarm { raise: true, alarm }];
    cluster.node(leader).propose(raise, None).await.unwrap();
    wait_for("no alarm", 10, || alarm_count(&cluster, leader) == 0).await;
}
