//! Members that can open connections in only one direction, or to only some others.

use std::time::Duration;

use super::sim_cluster::{SimCluster, write};
use crate::raft::Consensus as _;

async fn start(members: usize) -> (SimCluster, usize) {
    let mut cluster = SimCluster::new(members, 5);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    cluster.converge().await;
    (cluster, leader)
}

async fn simulate(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_blocked_peer_port_is_replaced() {
    let (cluster, leader) = start(3).await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for follower in followers {
        cluster.block_dialing(follower, leader);
    }
    simulate(3).await;
    assert_ne!(cluster.leader(), Some(leader));
    for follower in followers {
        write(&cluster.node(follower), "k", "v").await.unwrap();
    }
    let term = cluster.status(followers[0]).term;
    simulate(30).await;
    assert_eq!(cluster.status(followers[0]).term, term);
}

#[tokio::test(start_paused = true)]
async fn follower_that_cannot_dial_reports_no_leader_and_causes_no_election() {
    let (cluster, leader) = start(3).await;
    let follower = (leader + 1) % 3;
    let before = cluster.status(leader);
    cluster.block_dialing(follower, leader);
    simulate(3).await;
    assert_eq!(cluster.status(follower).leader, None);
    simulate(30).await;
    cluster.heal();
    simulate(2).await;
    assert_eq!(cluster.status(follower).leader, before.leader);
    assert_eq!(cluster.status(leader).term, before.term);
}

/// The last follower could not win an election, because it needs the leader's vote.
#[tokio::test(start_paused = true)]
async fn unreachable_leader_stays_if_its_followers_are_no_quorum() {
    let (mut cluster, leader) = start(3).await;
    let term = cluster.status(leader).term;
    cluster.crash((leader + 1) % 3).await;
    cluster.block_dialing((leader + 2) % 3, leader);
    simulate(10).await;
    write(&cluster.node(leader), "k", "v").await.unwrap();
    assert_eq!(cluster.status(leader).term, term);
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_transferred_to_a_member_without_a_quorum() {
    let (cluster, leader) = start(5).await;
    let before = cluster.status(leader);
    let target = (leader + 1) % 5;
    for other in (0..5).filter(|n| ![leader, target].contains(n)) {
        cluster.partition(target, other);
    }
    let target = cluster.hosts[target].id;
    let error = cluster.node(leader).transfer_leader(target).await;
    assert!(error.unwrap_err().to_string().contains("reaches no quorum"));
    cluster.node(leader).resign_as_unfit(vec![target]).await;
    write(&cluster.node(leader), "k", "v").await.unwrap();
    assert_eq!(cluster.status(leader).term, before.term);
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_transferred_to_a_dead_member() {
    let (mut cluster, leader) = start(3).await;
    cluster.converge().await;
    let before = cluster.status(leader);
    let dead = (leader + 1) % 3;
    cluster.crash(dead).await;
    let node = cluster.node(leader);
    let error = node.transfer_leader(cluster.hosts[dead].id).await;
    assert!(error.unwrap_err().to_string().contains("does not respond"));
    write(&node, "k", "v").await.unwrap();
    assert_eq!(cluster.status(leader).term, before.term);
}
