//! One thing at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::ids::{LogIndex, MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::PeerRpc;

use super::world::{World, read, write};
use crate::engine::Engine;
use crate::raft::{Consensus, LeaderDesk, Member, Role, StartError, types, wire};

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// How a member that was started as a joiner is added.
fn joining(world: &World, n: usize) -> Member {
    let host = &world.hosts[n];
    Member { id: host.id, name: host.name.clone(), peer_urls: vec![format!("http://m{n}:2380")], client_urls: vec![], learner: true }
}

/// Writes more than the log keeps, so that whoever was away needs a snapshot.
async fn outgrow(world: &World, leader: usize) {
    for i in 0..300 {
        write(&world.node(leader), &format!("k{}", i % 90), &"x".repeat(1_000)).await.unwrap();
    }
    sleep_ms(20_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_single_member_keeps_its_writes_over_a_power_cut() {
    let mut world = World::new(1, 1);
    world.start(0).await;
    for i in 0..50 {
        write(&world.node(0), &format!("k{i}"), "v").await.unwrap();
    }
    world.crash(0).await;
    assert_eq!(read(&world.hosts[0].engine, "k49"), None, "the engine had not flushed: the log must bring it back");
    world.start(0).await;
    world.wait_leader().await;
    world.node(0).read_barrier().await.unwrap();
    for i in 0..50 {
        assert_eq!(read(&world.hosts[0].engine, &format!("k{i}")), Some((Bytes::from_static(b"v"), 1)));
    }
    world.stop(0).await;
    world.start(0).await;
    write(&world.node(0), "after", "v").await.unwrap();
    assert_eq!(read(&world.hosts[0].engine, "k0").unwrap().1, 1);
}

#[tokio::test(start_paused = true)]
async fn three_members_elect_replicate_and_answer_at_every_member() {
    let mut world = World::new(3, 2);
    world.start_all().await;
    world.wait_leader().await;
    for n in 0..3 {
        let outcomes = write(&world.node(n), &format!("k{n}"), "v").await.unwrap();
        assert_eq!(outcomes.len(), 1);
        assert_eq!(read(&world.hosts[n].engine, &format!("k{n}")), Some((Bytes::from_static(b"v"), 1)), "readable where it was written");
    }
    for n in 0..3 {
        world.node(n).read_barrier().await.unwrap();
        assert!((0..3).all(|k| read(&world.hosts[n].engine, &format!("k{k}")).is_some()));
    }
    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_appends_nothing() {
    let mut world = World::new(3, 3);
    world.start_all().await;
    world.wait_leader().await;
    sleep_ms(5_000).await;
    let before: Vec<_> = (0..3).map(|n| (world.status(n).last_index, world.status(n).term)).collect();
    sleep_ms(120_000).await;
    let after: Vec<_> = (0..3).map(|n| (world.status(n).last_index, world.status(n).term)).collect();
    assert_eq!(before, after);
    assert!(world.hosts.iter().all(|h| world.status(0).members.iter().any(|m| m.id == h.id)));
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_and_comes_back() {
    let mut world = World::new(3, 4);
    world.start_all().await;
    let old = world.wait_leader().await;
    write(&world.node(old), "before", "1").await.unwrap();
    world.crash(old).await;
    let other = (old + 1) % 3;
    // Through a follower, while there is no leader: it waits for the new one.
    write(&world.node(other), "during", "2").await.unwrap();
    let new = world.wait_leader().await;
    assert_ne!(new, old);
    world.start(old).await;
    world.converge().await;
    assert_eq!(read(&world.hosts[old].engine, "before").unwrap().1, 1);
    assert_eq!(read(&world.hosts[old].engine, "during").unwrap().1, 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_refuses_reads_and_writes() {
    let mut world = World::new(3, 5);
    world.start_all().await;
    let old = world.wait_leader().await;
    write(&world.node(old), "k", "1").await.unwrap();
    world.isolate(old);
    sleep_ms(3_000).await;
    let node = world.node(old);
    let (wrote, barrier) = tokio::join!(write(&node, "k", "lost"), node.read_barrier());
    assert!(matches!(wrote, Err(KvError::NoLeader | KvError::Timeout)), "{wrote:?}");
    assert!(matches!(barrier, Err(KvError::NoLeader | KvError::Timeout)), "{barrier:?}");
    let other = (old + 1) % 3;
    write(&world.node(other), "k", "2").await.unwrap();
    let term = world.status(other).term;
    world.heal();
    world.converge().await;
    assert_eq!(read(&world.hosts[old].engine, "k"), Some((Bytes::from_static(b"2"), 2)));
    assert_eq!(world.status(other).term, term, "pre-vote: the member that comes back deposes nobody");
}

/// Watches that ask for a leader end by it, and so does the readiness of the API: a member that is cut off must not pass for one that is not.
#[tokio::test(start_paused = true)]
async fn who_is_cut_off_has_no_leader() {
    let mut world = World::new(3, 5);
    world.start_all().await;
    let leader = world.wait_leader().await;
    for cut in [(leader + 1) % 3, leader] {
        world.isolate(cut);
        sleep_ms(1_500).await;
        assert_eq!(world.status(cut).leader, None, "{:?}", world.status(cut));
        assert!(world.status((leader + 2) % 3).leader.is_some());
        world.heal();
        world.converge().await;
        sleep_ms(500).await;
        assert!((0..3).all(|n| world.status(n).leader.is_some()));
    }
    sleep_ms(60_000).await;
    assert!((0..3).all(|n| world.status(n).leader.is_some()), "an idle cluster has one, too");
}

/// Whoever asks a member that serves whether there is a leader must not hear of the one before.
#[tokio::test(start_paused = true)]
async fn a_new_leader_says_so_from_its_first_write() {
    for seed in 0..8 {
        let mut world = World::new(3, seed);
        world.start_all().await;
        let old = world.wait_leader().await;
        world.isolate(old);
        let survivors = [(old + 1) % 3, (old + 2) % 3];
        while write(&world.node(survivors[0]), "k", "1").await.is_err() {
            sleep_ms(1).await;
        }
        sleep_ms(1).await;
        let leaders = survivors.map(|n| world.status(n).leader);
        assert!(leaders[0].is_some() && leaders[0] == leaders[1], "seed {seed}: {leaders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_away_gets_a_snapshot() {
    let mut world = World::new(3, 6);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let away = (leader + 1) % 3;
    world.crash(away).await;
    outgrow(&world, leader).await;
    let first = world.node(leader).inner.log.status().purged;
    assert!(first.index.get() > 100, "the log was purged: {first:?}");
    world.start(away).await;
    world.converge().await;
    assert!(world.wires.lock().unwrap().sent[&PeerRpc::Snapshot] > 0);
    // What came by snapshot is durable.
    world.crash(away).await;
    world.start(away).await;
    world.converge().await;
    assert!(world.hosts[away].engine.applied().pos.index > first.index);
}

#[tokio::test(start_paused = true)]
async fn a_new_member_joins_as_learner_and_then_votes() {
    let mut world = World::new(3, 7);
    world.start_all().await;
    let leader = world.wait_leader().await;
    for i in 0..200 {
        write(&world.node(leader), &format!("k{i}"), &"x".repeat(800)).await.unwrap();
    }
    sleep_ms(20_000).await;
    let joiner = world.start_joiner().await;
    let follower = (leader + 1) % 3;
    world.node(follower).add_learner(joining(&world, joiner)).await.unwrap();
    world.converge().await;
    assert_eq!(world.status(joiner).role, Role::Learner);
    assert_eq!(world.status(joiner).id, world.hosts[joiner].id);
    let all: Vec<_> = world.hosts.iter().map(|h| h.id).collect();
    world.node(follower).set_voters(all.clone()).await.unwrap();
    world.converge().await;
    assert_eq!(world.status(joiner).role, Role::Follower);
    // Two of the four, the leader among them, may be missing neither: a quorum is three.
    world.node(follower).set_voters(all.iter().copied().filter(|id| *id != world.hosts[leader].id).collect()).await.unwrap();
    world.crash(leader).await;
    let node = world.node(joiner);
    write(&node, "without the old leader", "v").await.unwrap();
    assert_eq!(world.status(joiner).members.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn leadership_is_handed_over_at_once() {
    let mut world = World::new(3, 8);
    world.start_all().await;
    let old = world.wait_leader().await;
    write(&world.node(old), "k", "1").await.unwrap();
    let to = (old + 1) % 3;
    let begun = tokio::time::Instant::now();
    world.node((old + 2) % 3).transfer_leader(world.hosts[to].id).await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
    sleep_ms(100).await;
    assert_eq!(world.leader(), Some(to));
    // A leader that shuts down hands over by itself.
    world.stop(to).await;
    sleep_ms(200).await;
    let begun = tokio::time::Instant::now();
    let next = world.wait_leader().await;
    assert!(begun.elapsed() < Duration::from_millis(100) && next != to);
    write(&world.node(next), "k", "2").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_that_lost_its_disk_is_refused() {
    let mut world = World::new(3, 9);
    world.start_all().await;
    let leader = world.wait_leader().await;
    write(&world.node(leader), "k", "1").await.unwrap();
    sleep_ms(3_000).await;
    let lost = (leader + 1) % 3;
    world.crash(lost).await;
    world.wipe(lost);
    let error = world.try_start(lost).await.unwrap_err();
    assert!(matches!(&error, StartError::DataDir(why) if why.contains("its data is gone")), "{error}");
}

/// Members tell the cluster that they run a moment after they do. Nobody who has acknowledged an entry is forgotten in between.
#[tokio::test(start_paused = true)]
async fn a_member_that_lost_its_disk_at_once_is_refused_too() {
    for seed in 0..8 {
        let mut world = World::new(3, 90 + seed);
        world.start_all().await;
        let leader = world.wait_leader().await;
        write(&world.node(leader), "k", "1").await.unwrap();
        sleep_ms(10).await;
        let lost = (leader + 1) % 3;
        world.crash(lost).await;
        world.wipe(lost);
        let error = world.try_start(lost).await.expect_err("it could vote twice");
        assert!(matches!(&error, StartError::DataDir(why) if why.contains("its data is gone")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_share_confirmations() {
    let mut world = World::new(3, 10);
    world.start_all().await;
    let leader = world.wait_leader().await;
    sleep_ms(3_000).await;
    let follower = (leader + 1) % 3;
    let before = world.wires.lock().unwrap().sent.get(&PeerRpc::ReadIndex).copied().unwrap_or(0);
    let node = world.node(follower);
    let reads = (0..500).map(|_| node.read_barrier());
    assert!(futures::future::join_all(reads).await.into_iter().all(|r| r.is_ok()));
    let asked = world.wires.lock().unwrap().sent[&PeerRpc::ReadIndex] - before;
    assert!((1..=3).contains(&asked), "{asked} questions for 500 reads");
}

/// openraft takes an old acknowledgement for a new one sometimes: it does not count.
#[tokio::test(start_paused = true)]
async fn acknowledged_entries_do_not_prove_who_leads() {
    let mut world = World::new(3, 29);
    world.start_all().await;
    let leader = world.wait_leader().await;
    world.wires.lock().unwrap().unanswered = Some(PeerRpc::Voted);
    let node = world.node(leader);
    write(&node, "k", "v").await.unwrap();
    assert!(node.read_barrier().await.is_err());
    world.wires.lock().unwrap().unanswered = None;
    node.read_barrier().await.unwrap();
}

struct Echo;

impl LeaderDesk for Echo {
    fn answer(&self, question: Bytes) -> BoxFuture<'static, Result<Bytes, KvError>> {
        Box::pin(async move { if question.is_empty() { Err(KvError::LeaseNotFound) } else { Ok(question) } })
    }
}

#[tokio::test(start_paused = true)]
async fn questions_reach_the_leaders_desk() {
    let mut world = World::new(3, 11);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let follower = world.node((leader + 1) % 3);
    assert!(matches!(follower.ask_leader(Bytes::from_static(b"?")).await, Err(KvError::Unavailable(_))));
    world.node(leader).set_desk(Arc::new(Echo));
    for node in [world.node(leader), follower] {
        assert_eq!(node.ask_leader(Bytes::from_static(b"?")).await.unwrap(), "?");
        assert_eq!(node.ask_leader(Bytes::new()).await, Err(KvError::LeaseNotFound));
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_goes_only_behind_what_is_flushed() {
    let mut world = World::new(1, 12);
    world.timings.flush_every = Duration::from_secs(3_600);
    world.timings.flush_bytes = u64::MAX;
    world.timings.keep_log_bytes = 0;
    world.start(0).await;
    world.wait_leader().await;
    for i in 0..100 {
        write(&world.node(0), &format!("k{i}"), &"x".repeat(500)).await.unwrap();
    }
    sleep_ms(60_000).await;
    assert_eq!(world.node(0).inner.log.status().purged.index, LogIndex::ZERO);
    world.crash(0).await;
    world.start(0).await;
    world.wait_leader().await;
    world.node(0).read_barrier().await.unwrap();
    assert!(read(&world.hosts[0].engine, "k99").is_some());
}

#[tokio::test(start_paused = true)]
async fn the_log_goes_behind_what_the_engine_flushes_by_itself() {
    let mut world = World::new(1, 13);
    world.timings.flush_every = Duration::from_secs(3_600);
    world.timings.flush_bytes = u64::MAX;
    world.start(0).await;
    world.wait_leader().await;
    for i in 0..100 {
        write(&world.node(0), &format!("k{i}"), &"x".repeat(500)).await.unwrap();
    }
    sleep_ms(5_000).await;
    let flushed = world.hosts[0].engine.flush().unwrap();
    sleep_ms(10_000).await;
    assert_eq!(world.node(0).inner.log.status().purged, flushed);
}

/// While it catches up it goes by the first membership, and asks the founder whether it belongs: at its own address.
#[tokio::test(start_paused = true)]
async fn who_has_the_address_of_the_only_founder_does_not_remove_itself() {
    let mut world = World::new(1, 22);
    (world.timings.flush_bytes, world.timings.keep_log_bytes) = (64 << 20, 64 << 20);
    world.start_all().await;
    world.wait_leader().await;
    for _ in 0..kontiki_base::limits::RAFT_APPLY_CHUNK * 2 {
        write(&world.node(0), "k", "v").await.unwrap();
    }
    let second = world.start_joiner().await;
    world.node(0).add_learner(joining(&world, second)).await.unwrap();
    world.converge().await;
    world.node(0).set_voters(vec![world.hosts[0].id, world.hosts[second].id]).await.unwrap();
    world.node(second).remove_voter(world.hosts[0].id).await.unwrap();
    world.crash(0).await;
    world.wait_leader().await;

    let heir = world.start_joiner().await;
    world.hand_address(0, heir);
    let (node, learner) = (world.node(second), joining(&world, heir));
    let adding = tokio::spawn(async move { node.add_learner(learner).await });
    let mut status = world.node(heir).inner.status.subscribe();
    status.wait_for(|status| !status.members.is_empty()).await.unwrap();
    world.cut(heir, second);
    sleep_ms(10_000).await;
    assert_eq!(world.status(heir).members.iter().map(|member| member.id).collect::<Vec<_>>(), [world.hosts[0].id]);
    assert_eq!(world.status(heir).fatal, None);
    world.heal();
    adding.await.unwrap().unwrap();
    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_id_never_comes_back_and_an_address_does_under_another() {
    let mut world = World::new(3, 21);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let (gone, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let old = world.hosts[gone].id;
    let as_it_was = world.status(leader).members.into_iter().find(|m| m.id == old).unwrap();
    world.node(follower).remove_voter(old).await.unwrap();
    world.crash(gone).await;
    world.wipe(gone);
    // Not as itself, whoever leads: what was removed is part of the state.
    let again = world.node(follower).add_learner(as_it_was.clone()).await.unwrap_err();
    assert_eq!(again, KvError::Unavailable("etcdserver: member ID already exist".into()));
    world.crash(leader).await;
    world.start(leader).await;
    let leader = world.wait_leader().await;
    let again = world.node(leader).add_learner(as_it_was.clone()).await.unwrap_err();
    assert_eq!(again, KvError::Unavailable("etcdserver: member ID already exist".into()));
    // At its address, as another.
    world.node(leader).add_learner(Member { id: MemberId::ZERO, name: String::new(), ..as_it_was.clone() }).await.unwrap();
    let urls = as_it_was.peer_urls.clone();
    let new = world.status(leader).members.into_iter().find(|m| m.peer_urls == urls).unwrap().id;
    assert_ne!(new, old);
    let twice = world.node(follower).add_learner(Member { id: MemberId::ZERO, ..as_it_was }).await.unwrap_err();
    assert_eq!(twice, KvError::Unavailable("etcdserver: Peer URLs already exists".into()));
    // Its vote counts for nothing any more, in whatever term it asks.
    let late = openraft::raft::VoteRequest::new(
        types::vote_from_log(crate::log::Vote { term: Term::new(99), member: old, committed: false }),
        None,
    );
    let answer = world.node(leader).handler().handle(PeerRpc::Vote, wire::vote_request(&late)).await;
    assert!(answer.unwrap_err().contains("was removed from the cluster"));
    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_founder_does_not_found_a_cluster_that_runs_without_it() {
    let mut world = World::new(3, 22);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let gone = (leader + 1) % 3;
    sleep_ms(3_000).await;
    world.node(leader).remove_voter(world.hosts[gone].id).await.unwrap();
    world.crash(gone).await;
    world.wipe(gone);
    let error = world.try_start(gone).await.unwrap_err().to_string();
    assert!(error.contains("kontiki member add m") && error.contains("--initial-cluster-state=existing"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_leader_died_in_the_middle_is_completed_by_the_next() {
    let mut world = World::new(3, 23);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let joiner = world.start_joiner().await;
    world.node(leader).add_learner(joining(&world, joiner)).await.unwrap();
    world.converge().await;
    // The first of its two steps is made, and then the leader is gone: as if it had died there.
    let gone = (leader + 1) % 3;
    let voters: std::collections::BTreeSet<u64> = [leader, (leader + 2) % 3, joiner].into_iter().map(|n| world.hosts[n].id.get()).collect();
    let joint = {
        let node = world.node(leader);
        let now = super::super::admin::membership(&node.inner);
        let mut configs = now.membership().get_joint_config().clone();
        configs.push(voters.clone());
        let nodes: std::collections::BTreeMap<u64, types::Peer> = now.membership().nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        types::Membership::new(configs, nodes).unwrap()
    };
    let raft = world.node(leader).inner.raft.clone();
    raft.append_membership(joint, types::Payload::Blank, []).await.unwrap();
    world.crash(leader).await;
    for _ in 0..1_000 {
        sleep_ms(20).await;
        let Some(next) = world.leader() else { continue };
        let now = super::super::admin::membership(&world.node(next).inner);
        if now.membership().get_joint_config() == std::slice::from_ref(&voters) {
            assert!(world.status(next).members.iter().all(|m| m.id != world.hosts[gone].id), "who lost its vote is gone");
            return;
        }
    }
    panic!("the change was never completed");
}

#[tokio::test(start_paused = true)]
async fn two_of_three_that_stop_at_once_do_not_wait_for_each_other() {
    let mut world = World::new(3, 24);
    world.start_all().await;
    let leader = world.wait_leader().await;
    write(&world.node(leader), "k", "v").await.unwrap();
    let begun = tokio::time::Instant::now();
    // As a server stops: it hands over, ends its clients, and then stops consensus.
    let stop = |n: usize| {
        let node = world.node(n);
        async move {
            node.hand_over().await;
            sleep_ms(50).await;
            node.shutdown().await;
        }
    };
    futures::future::join(stop(leader), stop((leader + 1) % 3)).await;
    assert!(begun.elapsed() < Duration::from_millis(2_000), "{:?}", begun.elapsed());
    // All stop: the last leader has nobody to hand over to.
    let begun = tokio::time::Instant::now();
    stop((leader + 2) % 3).await;
    assert!(begun.elapsed() < Duration::from_millis(1_000), "{:?}", begun.elapsed());
}

/// Users and roles are state: a follower that was sent the whole state checks a password, and a permission, as the others do.
#[tokio::test(start_paused = true)]
async fn users_come_along_with_a_snapshot() {
    use kontiki_mvcc::auth::{self, AuthCommand};
    let mut world = World::new(3, 25);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let away = (leader + 1) % 3;
    world.crash(away).await;
    let name = |name: &str| name.to_owned();
    let steps = [
        AuthCommand::UserAdd { name: name("root"), hash: Some(Bytes::from_static(b"hash")) },
        AuthCommand::UserGrant { name: name("root"), role: name("root") },
        AuthCommand::RoleAdd { name: name("some") },
        AuthCommand::UserAdd { name: name("alice"), hash: None },
        AuthCommand::UserGrant { name: name("alice"), role: name("some") },
        AuthCommand::Enable,
    ];
    for step in steps {
        world.node(leader).propose(vec![kontiki_mvcc::Command::Auth(step)], None).await.unwrap();
    }
    outgrow(&world, leader).await;
    assert!(world.node(leader).inner.log.status().purged.index.get() > 100, "the entries with the users are gone");
    world.start(away).await;
    world.converge().await;
    assert!(world.wires.lock().unwrap().sent[&PeerRpc::Snapshot] > 0);
    let view = world.hosts[away].engine.snapshot();
    let facts = auth::facts(&*view).unwrap();
    assert!(facts.enabled);
    assert_eq!(auth::users(&*view).unwrap().iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["alice", "root"]);
    let alice = auth::Who { user: name("alice"), revision: facts.revision };
    let put = kontiki_mvcc::Command::Put(kontiki_base::kv::PutReq { key: "k".into(), ..Default::default() });
    assert!(auth::may_run(&*view, &alice, &put).is_err(), "she may not");
    assert!(auth::may_run(&*view, &auth::Who { user: name("root"), revision: facts.revision }, &put).is_ok());
    drop(view);
    // They are there after a restart, too.
    world.crash(away).await;
    world.start(away).await;
    world.converge().await;
    assert!(auth::facts(&*world.hosts[away].engine.snapshot()).unwrap().enabled);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_cut_goes_on_where_it_ended() {
    let mut world = World::new(3, 26);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let away = (leader + 1) % 3;
    world.crash(away).await;
    // What is written later is looked at apart, so that what came before can go.
    for part in 0..2 {
        for i in 0..60 {
            write(&world.node(leader), &format!("k{part}-{i}"), &"x".repeat(60_000)).await.unwrap();
        }
        sleep_ms(10_000).await;
    }
    write(&world.node(leader), "last", &"x".repeat(60_000)).await.unwrap();
    sleep_ms(20_000).await;
    assert!(world.node(leader).inner.log.status().purged.index.get() > 50);
    let size: u64 = {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("checkpoint");
        world.hosts[leader].engine.checkpoint(&at).unwrap();
        std::fs::read_dir(&at).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
    };
    assert!(size > 5 << 20, "several chunks: {size}");
    // The offer, the receiver's place and three chunks come through; then it breaks, and once more a little later.
    world.wires.lock().unwrap().fuse = Some((PeerRpc::Snapshot, 5));
    world.start(away).await;
    while world.wires.lock().unwrap().fuse.is_some() {
        sleep_ms(5).await;
    }
    world.wires.lock().unwrap().fuse = Some((PeerRpc::Snapshot, 3));
    world.converge().await;
    assert!(world.wires.lock().unwrap().fuse.is_none(), "it was cut twice");
    let carried = world.wires.lock().unwrap().carried[&PeerRpc::Snapshot];
    // What was on its way at a cut is sent again, at most a chunk each.
    let most = size + 2 * kontiki_base::limits::SNAPSHOT_CHUNK_BYTES as u64 + 16_384;
    // The checkpoint may lack what was written last: that follows from the log.
    assert!(carried >= size - 100_000 && carried <= most, "{carried} bytes for a state of {size}");
    world.crash(away).await;
    world.start(away).await;
    world.converge().await;
}

/// A process that is stopped does not close its connections. What it was sending must not keep others from sending.
#[tokio::test(start_paused = true)]
async fn a_leader_that_is_stopped_while_it_sends_a_snapshot_is_not_waited_for() {
    let mut world = World::new(3, 27);
    world.start_all().await;
    let old = world.wait_leader().await;
    let (away, next) = ((old + 1) % 3, (old + 2) % 3);
    world.crash(away).await;
    // What is written later is looked at apart, so that what came before can go, at every member.
    outgrow(&world, old).await;
    outgrow(&world, old).await;
    assert!(world.node(next).inner.log.status().purged.index.get() > 100, "the next leader has to send a snapshot, too");
    // The offer and the receiver's place come through.
    world.wires.lock().unwrap().stop = Some((PeerRpc::Snapshot, 2));
    world.start(away).await;
    while world.wires.lock().unwrap().stop.is_some() {
        sleep_ms(5).await;
    }
    world.isolate(old);
    // The two that are left are a majority as soon as the one has the state of the other.
    let mut tries = 0;
    while write(&world.node(next), "after", "v").await.is_err() {
        tries += 1;
        assert!(tries < 30, "the stopped leader is waited for");
    }
    world.heal();
    world.converge().await;
}

/// The state comes in beside the one that is there. A member that filled its disk with it would stop the writes of all.
#[tokio::test(start_paused = true)]
async fn a_member_without_room_for_a_snapshot_stays_behind_until_there_is() {
    let mut world = World::new(3, 28);
    world.start_all().await;
    let leader = world.wait_leader().await;
    let away = (leader + 1) % 3;
    world.crash(away).await;
    outgrow(&world, leader).await;
    outgrow(&world, leader).await;
    let purged = world.node(leader).inner.log.status().purged.index;
    assert!(purged.get() > 100);
    world.hosts[away].free.0.store(1_000, Ordering::Relaxed);
    world.start(away).await;
    sleep_ms(10_000).await;
    assert!(world.hosts[away].engine.applied().pos.index < purged, "it has taken the state");
    write(&world.node(leader), "meanwhile", "v").await.unwrap();
    world.hosts[away].free.0.store(u64::MAX, Ordering::Relaxed);
    world.converge().await;
}
