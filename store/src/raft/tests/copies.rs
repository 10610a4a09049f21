//! Members that start from a copy of a data directory: instead of the original, or beside it.

use std::time::Duration;

use kontiki_base::env::Env as _;
use kontiki_base::net::PeerRpc;

use super::super::*;
use super::sim_cluster::{SimCluster, read, wait_for, write};

/// Long enough for every member to get a report from each of the others.
const REPORT_ROUNDS: Duration = Duration::from_millis(1_200);

async fn start(seed: u64) -> (SimCluster, [usize; 3]) {
    let mut cluster = SimCluster::new(3, seed);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    write(&cluster.node(leader), "first", "v").await.unwrap();
    cluster.converge().await;
    (cluster, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

async fn write_many(cluster: &SimCluster, n: usize, count: usize) {
    for i in 0..count {
        let value = "v".repeat(1_000);
        let key = format!("k{i}");
        write(&cluster.node(n), &key, &value).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn follower_with_an_older_copy_catches_up_from_the_log_or_a_snapshot() {
    // Without a pause, only the leader's heartbeat shows the rollback.
    for (writes, pause_seconds) in [(2, 0), (20, 4)] {
        let (mut cluster, [leader, follower, other]) = start(80).await;
        let term = cluster.status(leader).term;
        let copy = cluster.copy_data(follower);
        // The leader purges only entries that enough later ones follow.
        for _ in 0..2 {
            write_many(&cluster, leader, writes).await;
            tokio::time::sleep(Duration::from_secs(pause_seconds)).await;
        }
        cluster.converge().await;
        cluster.crash(follower).await;
        cluster.replace_data(follower, copy);
        cluster.start(follower).await;
        cluster.converge().await;
        assert_eq!(cluster.causes(follower), ["rolled-back"]);
        assert_eq!(cluster.causes(leader), [""; 0]);
        let counts = cluster.network.lock().message_counts.clone();
        assert_eq!(counts.contains_key(&PeerRpc::Snapshot), pause_seconds > 0);
        wait_for("the member may vote again", 5, || {
            cluster
                .node(follower)
                .inner
                .peers
                .rolled_back_at()
                .is_none()
        })
        .await;
        assert_eq!(cluster.status(leader).term, term);
        cluster.crash(leader).await;
        write(&cluster.node(other), "last", "v").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn member_with_an_older_copy_does_not_elect_a_leader_without_its_lost_entries() {
    for is_reachable_at_start in [true, false] {
        let (mut cluster, [leader, restored, lagging]) = start(81).await;
        let copy = cluster.copy_data(restored);
        write_many(&cluster, leader, 3).await;
        tokio::time::sleep(REPORT_ROUNDS).await;
        cluster.isolate(lagging);
        write(&cluster.node(leader), "acked", "v").await.unwrap();
        cluster.crash(leader).await;
        cluster.crash(restored).await;
        cluster.replace_data(restored, copy);
        if is_reachable_at_start {
            cluster.heal();
        }
        cluster.start(restored).await;
        cluster.heal();
        if !is_reachable_at_start {
            // Vote requests arrive before any report does.
            cluster.network.lock().dropped_rpc = Some(PeerRpc::Admin);
            tokio::time::sleep(Duration::from_secs(2)).await;
            cluster.network.lock().dropped_rpc = None;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(cluster.leader(), None);
        assert_eq!(cluster.causes(restored), ["rolled-back"]);
        cluster.start(leader).await;
        cluster.converge().await;
        assert!(read(&cluster.hosts[lagging].engine, "acked").is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn majority_with_older_copies_elects_the_intact_member() {
    let (mut cluster, [leader, follower, intact]) = start(82).await;
    let copies = [leader, follower].map(|n| (n, cluster.copy_data(n)));
    write_many(&cluster, leader, 3).await;
    tokio::time::sleep(REPORT_ROUNDS).await;
    for (n, copy) in copies {
        cluster.crash(n).await;
        cluster.replace_data(n, copy);
    }
    cluster.start_all().await;
    assert_eq!(cluster.wait_for_leader().await, intact);
    cluster.converge().await;
    assert!(read(&cluster.hosts[follower].engine, "k2").is_some());
}

#[tokio::test(start_paused = true)]
async fn member_with_an_older_copy_does_not_acknowledge_a_deposed_leader() {
    let (mut cluster, [deposed, first, second]) = start(83).await;
    let mut copies = [first, second].map(|n| Some(cluster.copy_data(n)));
    cluster.isolate(deposed);
    wait_for("a new leader", 10, || {
        cluster.leader().is_some_and(|n| n != deposed)
    })
    .await;
    let leader = cluster.wait_for_leader().await;
    let restored = first + second - leader;
    write(&cluster.node(leader), "acked", "v").await.unwrap();
    tokio::time::sleep(REPORT_ROUNDS).await;
    let term = cluster.status(leader).term;
    cluster.crash(restored).await;
    let copy = copies[usize::from(restored == second)].take().unwrap();
    cluster.replace_data(restored, copy);
    // The member can ask the new leader, but gets no messages from it that would update its term.
    cluster.network.lock().dropped_rpc = Some(PeerRpc::Heartbeat);
    cluster.start(restored).await;
    assert_eq!(cluster.node(restored).probe().wal.vote.unwrap().term, term);
    cluster.network.lock().dropped_rpc = None;
    cluster.heal();
    cluster.converge().await;
    assert!(read(&cluster.hosts[deposed].engine, "acked").is_some());
}

#[tokio::test(start_paused = true)]
async fn crashes_are_not_mistaken_for_rollbacks() {
    let (mut cluster, _) = start(84).await;
    for round in 0..4 {
        let leader = cluster.wait_for_leader().await;
        let node = cluster.node(leader);
        let load = tokio::spawn(async move {
            while write(&node, "k", "v").await.is_ok() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        cluster.crash(round % 3).await;
        cluster.start(round % 3).await;
        load.abort();
        cluster.converge().await;
        assert!((0..3).all(|n| cluster.causes(n).is_empty()), "{round}");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_beside_the_original_is_refused() {
    for role in [0, 1] {
        let (mut cluster, members) = start(85).await;
        let original = members[role];
        let term = cluster.status(original).term;
        let refused = cluster.start_copy(original).await.err().unwrap();
        assert!(refused.to_string().contains("is a copy"), "{refused}");
        assert_eq!(cluster.causes(original), ["duplicate-member"]);
        let later = cluster.env.now_mono().plus(Duration::from_secs(20));
        assert_eq!(cluster.node(original).inner.peers.problems(later), []);

        // A copy that reaches no peer at first stops as soon as it does.
        cluster.network.lock().dropped_rpc = Some(PeerRpc::Admin);
        let copy = cluster.start_copy(original).await.unwrap();
        cluster.network.lock().dropped_rpc = None;
        wait_for("the copy stops", 5, || {
            let fatal = copy.status().borrow().fatal.clone();
            fatal.is_some_and(|reason| reason.contains("is a copy"))
        })
        .await;
        write(&cluster.node(original), "k", "v").await.unwrap();
        cluster.converge().await;
        assert_eq!(cluster.status(original).term, term);
    }
}
