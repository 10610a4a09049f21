//! Two members that are close to each other, and a witness at a round trip of 200 ms.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_proto::store::Vitals;

use super::sim_cluster::{SimCluster, wait_for, write};
use crate::raft::{Consensus as _, VitalsHandler};

struct Witness(MemberId);

impl VitalsHandler for Witness {
    fn local(&self) -> Option<Vitals> {
        None
    }

    fn receive(&self, _: Vitals) {}

    fn is_witness(&self, member: MemberId) -> bool {
        member == self.0
    }
}

/// Returns the cluster with its leader, the other server, and the witness. The witness has the lower
/// ID of the followers, which would make it the successor.
async fn start(seed: u64) -> (SimCluster, [usize; 3]) {
    let mut cluster = SimCluster::new(3, seed);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let mut followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.sort_by_key(|n| cluster.hosts[*n].id);
    let [witness, server] = followers;
    let id = cluster.hosts[witness].id;
    cluster.network.lock().distant = Some((id, Duration::from_millis(100)));
    for n in 0..3 {
        cluster.node(n).set_vitals_handler(Arc::new(Witness(id)));
    }
    cluster.converge().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    (cluster, [leader, server, witness])
}

#[tokio::test(start_paused = true)]
async fn idle_leader_keeps_a_quorum_that_needs_the_distant_member() {
    let (mut cluster, [leader, server, _]) = start(1).await;
    let before = cluster.status(leader);
    cluster.crash(server).await;
    for _ in 0..100 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(cluster.status(leader).leader, before.leader);
    }
    cluster.node(leader).read_barrier().await.unwrap();
    write(&cluster.node(leader), "k", "v").await.unwrap();
    assert_eq!(cluster.status(leader).term, before.term);

    cluster.isolate(leader);
    wait_for("the leader notices that it is alone", 2, || {
        cluster.status(leader).leader.is_none()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn server_succeeds_a_dead_or_silent_leader_in_one_election() {
    for seed in 0..10 {
        let (mut cluster, [leader, server, _]) = start(seed).await;
        let term = cluster.status(leader).term.get();
        if seed % 2 == 0 {
            cluster.crash(leader).await;
        } else {
            cluster.isolate(leader);
        }
        wait_for("the other server leads", 3, || {
            cluster.leader() == Some(server)
        })
        .await;
        assert_eq!(cluster.status(server).term.get(), term + 1, "seed {seed}");
    }
}

/// The followers' pre-votes cross on a slow link.
#[tokio::test(start_paused = true)]
async fn followers_do_not_split_the_vote() {
    for seed in 0..20 {
        let mut cluster = SimCluster::new(3, seed);
        cluster.start_all().await;
        let leader = cluster.wait_for_leader().await;
        cluster.converge().await;
        let follower = cluster.hosts[(leader + 1) % 3].id;
        cluster.network.lock().distant = Some((follower, Duration::from_millis(15)));
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.converge().await;
        let term = cluster.status(leader).term.get();
        cluster.isolate(leader);
        wait_for("a follower leads", 5, || cluster.leader() != Some(leader)).await;
        let successor = cluster.wait_for_leader().await;
        assert_eq!(
            cluster.status(successor).term.get(),
            term + 1,
            "seed {seed}"
        );
    }
}
