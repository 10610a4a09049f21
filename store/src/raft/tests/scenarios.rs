//! Raft scenarios on the simulated cluster, one behaviour per test: elections, reads, WAL purging,
//! snapshots and membership changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::ids::{LogIndex, MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::PeerRpc;

use super::sim_cluster::{SimCluster, read, write};
use crate::engine::Engine;
use crate::raft::{Consensus, LeaderHandler, Member, Role, StartError, types, wire};

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Returns the `Member` with which a host that was started as a joiner is added to the cluster.
fn learner_member(cluster: &SimCluster, n: usize) -> Member {
    let host = &cluster.hosts[n];
    Member {
        id: host.id,
        name: host.name.clone(),
        peer_urls: vec![format!("http://m{n}:2380")],
        client_urls: vec![],
        learner: true,
    }
}

/// Writes more than the WAL retains, so that a member that was offline needs a snapshot.
async fn write_past_wal_retention(cluster: &SimCluster, leader: usize) {
    for i in 0..300 {
        write(
            &cluster.node(leader),
            &format!("k{}", i % 90),
            &"x".repeat(1_000),
        )
        .await
        .unwrap();
    }
    sleep_ms(20_000).await;
}

#[tokio::test(start_paused = true)]
async fn single_member_keeps_writes_after_power_failure() {
    let mut cluster = SimCluster::new(1, 1);
    cluster.start(0).await;
    for i in 0..50 {
        write(&cluster.node(0), &format!("k{i}"), "v")
            .await
            .unwrap();
    }
    cluster.crash(0).await;
    assert_eq!(
        read(&cluster.hosts[0].engine, "k49"),
        None,
        "the engine must not have flushed, so that recovery has to replay the WAL"
    );
    cluster.start(0).await;
    cluster.wait_for_leader().await;
    cluster.node(0).read_barrier().await.unwrap();
    for i in 0..50 {
        assert_eq!(
            read(&cluster.hosts[0].engine, &format!("k{i}")),
            Some((Bytes::from_static(b"v"), 1))
        );
    }
    cluster.stop(0).await;
    cluster.start(0).await;
    write(&cluster.node(0), "after", "v").await.unwrap();
    assert_eq!(read(&cluster.hosts[0].engine, "k0").unwrap().1, 1);
}

#[tokio::test(start_paused = true)]
async fn three_members_elect_leader_and_serve_on_every_member() {
    let mut cluster = SimCluster::new(3, 2);
    cluster.start_all().await;
    cluster.wait_for_leader().await;
    for n in 0..3 {
        let outcomes = write(&cluster.node(n), &format!("k{n}"), "v")
            .await
            .unwrap();
        assert_eq!(outcomes.len(), 1);
        assert_eq!(
            read(&cluster.hosts[n].engine, &format!("k{n}")),
            Some((Bytes::from_static(b"v"), 1)),
            "a write must be readable on the member that accepted it"
        );
    }
    for n in 0..3 {
        cluster.node(n).read_barrier().await.unwrap();
        assert!((0..3).all(|k| read(&cluster.hosts[n].engine, &format!("k{k}")).is_some()));
    }
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn idle_cluster_appends_no_entries() {
    let mut cluster = SimCluster::new(3, 3);
    cluster.start_all().await;
    cluster.wait_for_leader().await;
    sleep_ms(5_000).await;
    let before: Vec<_> = (0..3)
        .map(|n| (cluster.status(n).last_index, cluster.status(n).term))
        .collect();
    sleep_ms(120_000).await;
    let after: Vec<_> = (0..3)
        .map(|n| (cluster.status(n).last_index, cluster.status(n).term))
        .collect();
    assert_eq!(before, after);
    assert!(cluster.hosts.iter().all(|host| {
        cluster
            .status(0)
            .members
            .iter()
            .any(|member| member.id == host.id)
    }));
}

#[tokio::test(start_paused = true)]
async fn crashed_leader_is_replaced_and_rejoins() {
    let mut cluster = SimCluster::new(3, 4);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    write(&cluster.node(old_leader), "before", "1")
        .await
        .unwrap();
    cluster.crash(old_leader).await;
    let other = (old_leader + 1) % 3;
    // A write through a follower while there is no leader waits for the new leader.
    write(&cluster.node(other), "during", "2").await.unwrap();
    let new_leader = cluster.wait_for_leader().await;
    assert_ne!(new_leader, old_leader);
    cluster.start(old_leader).await;
    cluster.converge().await;
    assert_eq!(
        read(&cluster.hosts[old_leader].engine, "before").unwrap().1,
        1
    );
    assert_eq!(
        read(&cluster.hosts[old_leader].engine, "during").unwrap().1,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn leader_without_quorum_rejects_reads_and_writes() {
    let mut cluster = SimCluster::new(3, 5);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    write(&cluster.node(old_leader), "k", "1").await.unwrap();
    cluster.isolate(old_leader);
    sleep_ms(3_000).await;
    let node = cluster.node(old_leader);
    let (write_result, read_result) = tokio::join!(write(&node, "k", "lost"), node.read_barrier());
    assert!(
        matches!(write_result, Err(KvError::NoLeader | KvError::Timeout)),
        "{write_result:?}"
    );
    assert!(
        matches!(read_result, Err(KvError::NoLeader | KvError::Timeout)),
        "{read_result:?}"
    );
    let other = (old_leader + 1) % 3;
    write(&cluster.node(other), "k", "2").await.unwrap();
    let term = cluster.status(other).term;
    cluster.heal();
    cluster.converge().await;
    assert_eq!(
        read(&cluster.hosts[old_leader].engine, "k"),
        Some((Bytes::from_static(b"2"), 2))
    );
    assert_eq!(
        cluster.status(other).term,
        term,
        "with pre-vote, a rejoining member must not depose the leader"
    );
}

/// Watches that require a leader and the API's readiness both depend on the reported leader, so a
/// partitioned member must not appear connected.
#[tokio::test(start_paused = true)]
async fn isolated_member_reports_no_leader() {
    let mut cluster = SimCluster::new(3, 5);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    for isolated in [(leader + 1) % 3, leader] {
        cluster.isolate(isolated);
        sleep_ms(1_500).await;
        assert_eq!(
            cluster.status(isolated).leader,
            None,
            "{:?}",
            cluster.status(isolated)
        );
        assert!(cluster.status((leader + 2) % 3).leader.is_some());
        cluster.heal();
        cluster.converge().await;
        sleep_ms(500).await;
        assert!((0..3).all(|n| cluster.status(n).leader.is_some()));
    }
    sleep_ms(60_000).await;
    assert!(
        (0..3).all(|n| cluster.status(n).leader.is_some()),
        "an idle cluster must still report a leader"
    );
}

/// Once a member serves requests again, its status must not report the previous leader.
#[tokio::test(start_paused = true)]
async fn status_shows_new_leader_after_first_write() {
    for seed in 0..8 {
        let mut cluster = SimCluster::new(3, seed);
        cluster.start_all().await;
        let old_leader = cluster.wait_for_leader().await;
        cluster.isolate(old_leader);
        let survivors = [(old_leader + 1) % 3, (old_leader + 2) % 3];
        while write(&cluster.node(survivors[0]), "k", "1").await.is_err() {
            sleep_ms(1).await;
        }
        sleep_ms(1).await;
        let leaders = survivors.map(|n| cluster.status(n).leader);
        assert!(
            leaders[0].is_some() && leaders[0] == leaders[1],
            "seed {seed}: {leaders:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_member_receives_snapshot() {
    let mut cluster = SimCluster::new(3, 6);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let lagging = (leader + 1) % 3;
    cluster.crash(lagging).await;
    write_past_wal_retention(&cluster, leader).await;
    let purged = cluster.node(leader).inner.wal.status().purged;
    assert!(
        purged.index.get() > 100,
        "the WAL should have been purged: {purged:?}"
    );
    cluster.start(lagging).await;
    cluster.converge().await;
    assert!(cluster.network.lock().message_counts[&PeerRpc::Snapshot] > 0);
    // The installed snapshot is durable.
    cluster.crash(lagging).await;
    cluster.start(lagging).await;
    cluster.converge().await;
    assert!(cluster.hosts[lagging].engine.applied().pos.index > purged.index);
}

#[tokio::test(start_paused = true)]
async fn new_member_joins_as_learner_and_is_promoted() {
    let mut cluster = SimCluster::new(3, 7);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    for i in 0..200 {
        write(&cluster.node(leader), &format!("k{i}"), &"x".repeat(800))
            .await
            .unwrap();
    }
    sleep_ms(20_000).await;
    let joiner = cluster.start_joiner().await;
    let follower = (leader + 1) % 3;
    cluster
        .node(follower)
        .add_learner(learner_member(&cluster, joiner))
        .await
        .unwrap();
    cluster.converge().await;
    assert_eq!(cluster.status(joiner).role, Role::Learner);
    assert_eq!(cluster.status(joiner).id, cluster.hosts[joiner].id);
    let member_ids: Vec<_> = cluster.hosts.iter().map(|host| host.id).collect();
    cluster
        .node(follower)
        .set_voters(member_ids.clone())
        .await
        .unwrap();
    cluster.converge().await;
    assert_eq!(cluster.status(joiner).role, Role::Follower);
    // With four voters the quorum is three. After the old leader is removed, the remaining three
    // must work without it.
    cluster
        .node(follower)
        .set_voters(
            member_ids
                .iter()
                .copied()
                .filter(|id| *id != cluster.hosts[leader].id)
                .collect(),
        )
        .await
        .unwrap();
    cluster.crash(leader).await;
    let node = cluster.node(joiner);
    write(&node, "without the old leader", "v").await.unwrap();
    assert_eq!(cluster.status(joiner).members.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_completes_promptly() {
    let mut cluster = SimCluster::new(3, 8);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    write(&cluster.node(old_leader), "k", "1").await.unwrap();
    let target = (old_leader + 1) % 3;
    let start = tokio::time::Instant::now();
    cluster
        .node((old_leader + 2) % 3)
        .transfer_leader(cluster.hosts[target].id)
        .await
        .unwrap();
    assert!(
        start.elapsed() < Duration::from_millis(500),
        "{:?}",
        start.elapsed()
    );
    sleep_ms(100).await;
    assert_eq!(cluster.leader(), Some(target));
    // A leader that shuts down transfers leadership automatically.
    cluster.stop(target).await;
    sleep_ms(200).await;
    let start = tokio::time::Instant::now();
    let next_leader = cluster.wait_for_leader().await;
    assert!(start.elapsed() < Duration::from_millis(100) && next_leader != target);
    write(&cluster.node(next_leader), "k", "2").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn member_with_lost_data_fails_to_start() {
    let mut cluster = SimCluster::new(3, 9);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    write(&cluster.node(leader), "k", "1").await.unwrap();
    sleep_ms(3_000).await;
    let wiped = (leader + 1) % 3;
    cluster.crash(wiped).await;
    cluster.wipe(wiped);
    let error = cluster.try_start(wiped).await.unwrap_err();
    assert!(
        matches!(&error, StartError::DataDir(message) if message.contains("its data is gone")),
        "{error}"
    );
}

/// Members publish that they have started shortly after they start. A member that acknowledged an
/// entry in that window must already count as started.
#[tokio::test(start_paused = true)]
async fn member_with_data_lost_right_after_bootstrap_fails_to_start() {
    for seed in 0..8 {
        let mut cluster = SimCluster::new(3, 90 + seed);
        cluster.start_all().await;
        let leader = cluster.wait_for_leader().await;
        write(&cluster.node(leader), "k", "1").await.unwrap();
        sleep_ms(10).await;
        let wiped = (leader + 1) % 3;
        cluster.crash(wiped).await;
        cluster.wipe(wiped);
        let error = cluster
            .try_start(wiped)
            .await
            .expect_err("a wiped member must not start, because it could vote twice");
        assert!(
            matches!(&error, StartError::DataDir(message) if message.contains("its data is gone")),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_read_index_requests() {
    let mut cluster = SimCluster::new(3, 10);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    sleep_ms(3_000).await;
    let follower = (leader + 1) % 3;
    let before = cluster
        .network
        .lock()
        .message_counts
        .get(&PeerRpc::ReadIndex)
        .copied()
        .unwrap_or(0);
    let node = cluster.node(follower);
    let reads = (0..500).map(|_| node.read_barrier());
    assert!(
        futures::future::join_all(reads)
            .await
            .into_iter()
            .all(|result| result.is_ok())
    );
    let request_count = cluster.network.lock().message_counts[&PeerRpc::ReadIndex] - before;
    assert!(
        (1..=3).contains(&request_count),
        "{request_count} ReadIndex requests for 500 reads"
    );
}

/// openraft sometimes mistakes an old acknowledgement for a new one, so acknowledgements must not
/// count as proof of leadership.
#[tokio::test(start_paused = true)]
async fn append_acknowledgements_do_not_confirm_leadership() {
    let mut cluster = SimCluster::new(3, 29);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    cluster.network.lock().dropped_rpc = Some(PeerRpc::LastVoteTerm);
    let node = cluster.node(leader);
    write(&node, "k", "v").await.unwrap();
    assert!(node.read_barrier().await.is_err());
    cluster.network.lock().dropped_rpc = None;
    node.read_barrier().await.unwrap();
}

struct EchoHandler;

impl LeaderHandler for EchoHandler {
    fn handle(&self, request: Bytes) -> BoxFuture<'static, Result<Bytes, KvError>> {
        Box::pin(async move {
            if request.is_empty() {
                Err(KvError::LeaseNotFound)
            } else {
                Ok(request)
            }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn call_leader_reaches_leader_handler() {
    let mut cluster = SimCluster::new(3, 11);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let follower = cluster.node((leader + 1) % 3);
    assert!(matches!(
        follower.call_leader(Bytes::from_static(b"?")).await,
        Err(KvError::Unavailable(_))
    ));
    cluster
        .node(leader)
        .set_leader_handler(Arc::new(EchoHandler));
    for node in [cluster.node(leader), follower] {
        assert_eq!(
            node.call_leader(Bytes::from_static(b"?")).await.unwrap(),
            "?"
        );
        assert_eq!(
            node.call_leader(Bytes::new()).await,
            Err(KvError::LeaseNotFound)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn wal_is_not_purged_before_engine_flush() {
    let mut cluster = SimCluster::new(1, 12);
    cluster.timings.flush_interval = Duration::from_secs(3_600);
    cluster.timings.flush_bytes = u64::MAX;
    cluster.timings.retain_wal_bytes = 0;
    cluster.start(0).await;
    cluster.wait_for_leader().await;
    for i in 0..100 {
        write(&cluster.node(0), &format!("k{i}"), &"x".repeat(500))
            .await
            .unwrap();
    }
    sleep_ms(60_000).await;
    assert_eq!(
        cluster.node(0).inner.wal.status().purged.index,
        LogIndex::ZERO
    );
    cluster.crash(0).await;
    cluster.start(0).await;
    cluster.wait_for_leader().await;
    cluster.node(0).read_barrier().await.unwrap();
    assert!(read(&cluster.hosts[0].engine, "k99").is_some());
}

#[tokio::test(start_paused = true)]
async fn wal_is_purged_after_engine_initiated_flush() {
    let mut cluster = SimCluster::new(1, 13);
    cluster.timings.flush_interval = Duration::from_secs(3_600);
    cluster.timings.flush_bytes = u64::MAX;
    cluster.start(0).await;
    cluster.wait_for_leader().await;
    for i in 0..100 {
        write(&cluster.node(0), &format!("k{i}"), &"x".repeat(500))
            .await
            .unwrap();
    }
    sleep_ms(5_000).await;
    let flushed = cluster.hosts[0].engine.flush().unwrap();
    sleep_ms(10_000).await;
    assert_eq!(cluster.node(0).inner.wal.status().purged, flushed);
}

/// While the joiner catches up, it uses the first membership in the log and queries the initial
/// member about whether it has been removed. That query goes to the joiner's own address.
#[tokio::test(start_paused = true)]
async fn joiner_at_address_of_sole_initial_member_does_not_remove_itself() {
    let mut cluster = SimCluster::new(1, 22);
    (
        cluster.timings.flush_bytes,
        cluster.timings.retain_wal_bytes,
    ) = (64 << 20, 64 << 20);
    cluster.start_all().await;
    cluster.wait_for_leader().await;
    for _ in 0..kontiki_base::limits::MAX_RAFT_APPLY_CHUNK * 2 {
        write(&cluster.node(0), "k", "v").await.unwrap();
    }
    let second = cluster.start_joiner().await;
    cluster
        .node(0)
        .add_learner(learner_member(&cluster, second))
        .await
        .unwrap();
    cluster.converge().await;
    cluster
        .node(0)
        .set_voters(vec![cluster.hosts[0].id, cluster.hosts[second].id])
        .await
        .unwrap();
    cluster
        .node(second)
        .remove_voter(cluster.hosts[0].id)
        .await
        .unwrap();
    cluster.crash(0).await;
    cluster.wait_for_leader().await;

    let successor = cluster.start_joiner().await;
    cluster.redirect_address(0, successor);
    let node = cluster.node(second);
    let learner = learner_member(&cluster, successor);
    let add_task = tokio::spawn(async move { node.add_learner(learner).await });
    let mut status = cluster.node(successor).inner.status.subscribe();
    status
        .wait_for(|status| !status.members.is_empty())
        .await
        .unwrap();
    cluster.partition(successor, second);
    sleep_ms(10_000).await;
    assert_eq!(
        cluster
            .status(successor)
            .members
            .iter()
            .map(|member| member.id)
            .collect::<Vec<_>>(),
        [cluster.hosts[0].id]
    );
    assert_eq!(cluster.status(successor).fatal, None);
    cluster.heal();
    add_task.await.unwrap().unwrap();
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn removal_succeeds_although_its_reply_is_lost() {
    let mut cluster = SimCluster::new(5, 23);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    cluster.converge().await;
    let [caller, removed] = [1, 2].map(|n| (leader + n) % 5);
    let id = cluster.hosts[removed].id;
    cluster.partition_one_way(leader, caller);
    let removal = tokio::spawn(cluster.node(caller).remove_voter(id));
    let is_removed = || cluster.status(leader).members.iter().all(|m| m.id != id);
    super::sim_cluster::wait_for("the removal", 5, is_removed).await;
    // The network decides a reply's fate after its delay.
    sleep_ms(100).await;
    cluster.heal();
    assert_eq!(removal.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn removed_member_id_is_rejected_but_its_address_is_reusable() {
    let mut cluster = SimCluster::new(3, 21);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let removed = (leader + 1) % 3;
    let follower = (leader + 2) % 3;
    let old_id = cluster.hosts[removed].id;
    let old_member = cluster
        .status(leader)
        .members
        .into_iter()
        .find(|member| member.id == old_id)
        .unwrap();
    cluster.node(follower).remove_voter(old_id).await.unwrap();
    cluster.crash(removed).await;
    cluster.wipe(removed);
    // The old ID is rejected under any leader, because removed IDs are part of the replicated
    // state.
    let error = cluster
        .node(follower)
        .add_learner(old_member.clone())
        .await
        .unwrap_err();
    assert_eq!(
        error,
        KvError::Unavailable("etcdserver: member ID already exist".into())
    );
    cluster.crash(leader).await;
    cluster.start(leader).await;
    let leader = cluster.wait_for_leader().await;
    let error = cluster
        .node(leader)
        .add_learner(old_member.clone())
        .await
        .unwrap_err();
    assert_eq!(
        error,
        KvError::Unavailable("etcdserver: member ID already exist".into())
    );
    // The same address can be added with a new ID.
    cluster
        .node(leader)
        .add_learner(Member {
            id: MemberId::ZERO,
            name: String::new(),
            ..old_member.clone()
        })
        .await
        .unwrap();
    let urls = old_member.peer_urls.clone();
    let new_id = cluster
        .status(leader)
        .members
        .into_iter()
        .find(|member| member.peer_urls == urls)
        .unwrap()
        .id;
    assert_ne!(new_id, old_id);
    let duplicate_error = cluster
        .node(follower)
        .add_learner(Member {
            id: MemberId::ZERO,
            ..old_member
        })
        .await
        .unwrap_err();
    assert_eq!(
        duplicate_error,
        KvError::Unavailable("etcdserver: Peer URLs already exists".into())
    );
    // Vote requests from the removed member are rejected in any term.
    let stale_vote = openraft::raft::VoteRequest::new(
        types::from_wal_vote(crate::wal::Vote {
            term: Term::new(99),
            member: old_id,
            committed: false,
        }),
        None,
    );
    let response = cluster
        .node(leader)
        .handler()
        .handle(PeerRpc::Vote, wire::encode_vote_request(&stale_vote))
        .await;
    assert!(
        response
            .unwrap_err()
            .0
            .contains("was removed from the cluster")
    );
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn removed_initial_member_does_not_bootstrap_again() {
    let mut cluster = SimCluster::new(3, 22);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let removed = (leader + 1) % 3;
    sleep_ms(3_000).await;
    cluster
        .node(leader)
        .remove_voter(cluster.hosts[removed].id)
        .await
        .unwrap();
    cluster.crash(removed).await;
    cluster.wipe(removed);
    let error = cluster.try_start(removed).await.unwrap_err().to_string();
    assert!(
        error.contains("kontiki member add m")
            && error.contains("--initial-cluster-state=existing"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn next_leader_completes_interrupted_joint_consensus() {
    let mut cluster = SimCluster::new(3, 23);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let joiner = cluster.start_joiner().await;
    cluster
        .node(leader)
        .add_learner(learner_member(&cluster, joiner))
        .await
        .unwrap();
    cluster.converge().await;
    // Append only the joint configuration, the first of the two steps, and then crash the leader.
    let removed = (leader + 1) % 3;
    let voters: std::collections::BTreeSet<u64> = [leader, (leader + 2) % 3, joiner]
        .into_iter()
        .map(|n| cluster.hosts[n].id.get())
        .collect();
    let joint = {
        let node = cluster.node(leader);
        let current = node.inner.current_membership();
        let mut configs = current.membership().get_joint_config().clone();
        configs.push(voters.clone());
        let nodes: std::collections::BTreeMap<u64, types::Peer> = current
            .membership()
            .nodes()
            .map(|(id, peer)| (*id, peer.clone()))
            .collect();
        types::Membership::new(configs, nodes).unwrap()
    };
    let raft = cluster.node(leader).inner.raft.clone();
    raft.append_membership(joint, types::Payload::Blank, [])
        .await
        .unwrap();
    cluster.crash(leader).await;
    for _ in 0..1_000 {
        sleep_ms(20).await;
        let Some(next_leader) = cluster.leader() else {
            continue;
        };
        let current = cluster.node(next_leader).inner.current_membership();
        if current.membership().get_joint_config() == std::slice::from_ref(&voters) {
            assert!(
                cluster
                    .status(next_leader)
                    .members
                    .iter()
                    .all(|member| member.id != cluster.hosts[removed].id),
                "the dropped voter must no longer be a member"
            );
            return;
        }
    }
    panic!("the membership change was never completed");
}

#[tokio::test(start_paused = true)]
async fn members_stopping_together_do_not_wait_for_each_other() {
    let mut cluster = SimCluster::new(3, 24);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    write(&cluster.node(leader), "k", "v").await.unwrap();
    let start = tokio::time::Instant::now();
    // Follow the server's shutdown order: transfer leadership, close client connections, then stop
    // Raft.
    let stop = |n: usize| {
        let node = cluster.node(n);
        async move {
            node.hand_over_leadership().await;
            sleep_ms(50).await;
            node.shutdown().await;
        }
    };
    futures::future::join(stop(leader), stop((leader + 1) % 3)).await;
    assert!(
        start.elapsed() < Duration::from_millis(2_000),
        "{:?}",
        start.elapsed()
    );
    // When all members stop, the last leader has no member to transfer leadership to.
    let start = tokio::time::Instant::now();
    stop((leader + 2) % 3).await;
    assert!(
        start.elapsed() < Duration::from_millis(1_000),
        "{:?}",
        start.elapsed()
    );
}

/// Users and roles are part of the state, so a follower that received a snapshot checks passwords
/// and permissions like the other members.
#[tokio::test(start_paused = true)]
async fn snapshot_includes_users_and_roles() {
    use kontiki_mvcc::auth::{self, AuthCommand};
    let mut cluster = SimCluster::new(3, 25);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let lagging = (leader + 1) % 3;
    cluster.crash(lagging).await;
    let name = |name: &str| name.to_owned();
    let commands = [
        AuthCommand::UserAdd {
            name: name("root"),
            hash: Some(Bytes::from_static(b"hash")),
        },
        AuthCommand::UserGrant {
            name: name("root"),
            role: name("root"),
        },
        AuthCommand::RoleAdd { name: name("some") },
        AuthCommand::UserAdd {
            name: name("alice"),
            hash: None,
        },
        AuthCommand::UserGrant {
            name: name("alice"),
            role: name("some"),
        },
        AuthCommand::Enable,
    ];
    for command in commands {
        cluster
            .node(leader)
            .propose(vec![kontiki_mvcc::Command::Auth(command)], None)
            .await
            .unwrap();
    }
    write_past_wal_retention(&cluster, leader).await;
    assert!(
        cluster.node(leader).inner.wal.status().purged.index.get() > 100,
        "the entries that added the users should have been purged"
    );
    cluster.start(lagging).await;
    cluster.converge().await;
    assert!(cluster.network.lock().message_counts[&PeerRpc::Snapshot] > 0);
    let view = cluster.hosts[lagging].engine.snapshot();
    let auth_status = auth::read_status(&*view).unwrap();
    assert!(auth_status.enabled);
    assert_eq!(
        auth::users(&*view)
            .unwrap()
            .iter()
            .map(|(name, _)| name.as_str())
            .collect::<Vec<_>>(),
        ["alice", "root"]
    );
    let alice = auth::AuthInfo {
        user: name("alice"),
        revision: auth_status.revision,
    };
    let put = kontiki_mvcc::Command::Put(kontiki_base::kv::PutReq {
        key: "k".into(),
        ..Default::default()
    });
    assert!(
        auth::authorize_command(&*view, &alice, &put).is_err(),
        "alice must not have write permission"
    );
    assert!(
        auth::authorize_command(
            &*view,
            &auth::AuthInfo {
                user: name("root"),
                revision: auth_status.revision
            },
            &put
        )
        .is_ok()
    );
    drop(view);
    // The auth state also survives a restart.
    cluster.crash(lagging).await;
    cluster.start(lagging).await;
    cluster.converge().await;
    assert!(
        auth::read_status(&*cluster.hosts[lagging].engine.snapshot())
            .unwrap()
            .enabled
    );
}

#[tokio::test(start_paused = true)]
async fn interrupted_snapshot_transfer_resumes() {
    let mut cluster = SimCluster::new(3, 26);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let lagging = (leader + 1) % 3;
    cluster.crash(lagging).await;
    // Write in separate rounds, so that WAL growth is sampled between them and the earlier entries
    // can be purged.
    for part in 0..2 {
        for i in 0..60 {
            write(
                &cluster.node(leader),
                &format!("k{part}-{i}"),
                &"x".repeat(60_000),
            )
            .await
            .unwrap();
        }
        sleep_ms(10_000).await;
    }
    write(&cluster.node(leader), "last", &"x".repeat(60_000))
        .await
        .unwrap();
    sleep_ms(20_000).await;
    assert!(cluster.node(leader).inner.wal.status().purged.index.get() > 50);
    let size: u64 = {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint_dir = dir.path().join("checkpoint");
        cluster.hosts[leader]
            .engine
            .checkpoint(&checkpoint_dir)
            .unwrap();
        std::fs::read_dir(&checkpoint_dir)
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum()
    };
    assert!(
        size > 5 << 20,
        "the checkpoint should span several chunks, but has {size} bytes"
    );
    // The offer, the receiver's resume position and three chunks are delivered. Then the stream
    // breaks, and it breaks again a little later.
    cluster.network.lock().break_stream_after = Some((PeerRpc::Snapshot, 5));
    cluster.start(lagging).await;
    while cluster.network.lock().break_stream_after.is_some() {
        sleep_ms(5).await;
    }
    cluster.network.lock().break_stream_after = Some((PeerRpc::Snapshot, 3));
    cluster.converge().await;
    assert!(
        cluster.network.lock().break_stream_after.is_none(),
        "the stream should have been broken twice"
    );
    let sent_bytes = cluster.network.lock().stream_bytes[&PeerRpc::Snapshot];
    // Data in flight when the stream breaks is sent again, at most one chunk per break.
    let max_bytes = size + 2 * kontiki_base::limits::MAX_SNAPSHOT_CHUNK_BYTES as u64 + 16_384;
    // The checkpoint may lack the last write, which is then replicated from the log.
    assert!(
        sent_bytes >= size - 100_000 && sent_bytes <= max_bytes,
        "sent {sent_bytes} bytes for a state of {size} bytes"
    );
    cluster.crash(lagging).await;
    cluster.start(lagging).await;
    cluster.converge().await;
}

/// A paused process does not close its connections. Its unfinished snapshot transfer must not block
/// transfers from other members.
#[tokio::test(start_paused = true)]
async fn stalled_snapshot_transfer_does_not_block_new_leader() {
    let mut cluster = SimCluster::new(3, 27);
    cluster.start_all().await;
    let old_leader = cluster.wait_for_leader().await;
    let lagging = (old_leader + 1) % 3;
    let next_leader = (old_leader + 2) % 3;
    cluster.crash(lagging).await;
    // Write in two rounds, so that WAL growth is sampled between them and every member can purge
    // the earlier entries.
    write_past_wal_retention(&cluster, old_leader).await;
    write_past_wal_retention(&cluster, old_leader).await;
    assert!(
        cluster
            .node(next_leader)
            .inner
            .wal
            .status()
            .purged
            .index
            .get()
            > 100,
        "the next leader has to send a snapshot, too"
    );
    // Only the offer and the receiver's resume position are delivered.
    cluster.network.lock().stall_stream_after = Some((PeerRpc::Snapshot, 2));
    cluster.start(lagging).await;
    while cluster.network.lock().stall_stream_after.is_some() {
        sleep_ms(5).await;
    }
    cluster.isolate(old_leader);
    // The two remaining members form a working quorum as soon as the lagging one has received a
    // snapshot from the other.
    let mut attempts = 0;
    while write(&cluster.node(next_leader), "after", "v")
        .await
        .is_err()
    {
        attempts += 1;
        assert!(
            attempts < 30,
            "the stalled transfer from the old leader blocks the new leader"
        );
    }
    cluster.heal();
    cluster.converge().await;
}

/// An incoming snapshot is stored next to the existing state. A member that filled its disk with
/// the snapshot would still not catch up.
#[tokio::test(start_paused = true)]
async fn snapshot_is_not_installed_until_disk_has_free_space() {
    let mut cluster = SimCluster::new(3, 28);
    cluster.start_all().await;
    let leader = cluster.wait_for_leader().await;
    let lagging = (leader + 1) % 3;
    cluster.crash(lagging).await;
    write_past_wal_retention(&cluster, leader).await;
    write_past_wal_retention(&cluster, leader).await;
    let purged = cluster.node(leader).inner.wal.status().purged.index;
    assert!(purged.get() > 100);
    cluster.hosts[lagging]
        .free_space
        .0
        .store(1_000, Ordering::Relaxed);
    cluster.start(lagging).await;
    sleep_ms(10_000).await;
    assert!(
        cluster.hosts[lagging].engine.applied().pos.index < purged,
        "the member installed a snapshot without enough free space"
    );
    write(&cluster.node(leader), "meanwhile", "v")
        .await
        .unwrap();
    cluster.hosts[lagging]
        .free_space
        .0
        .store(u64::MAX, Ordering::Relaxed);
    cluster.converge().await;
}
