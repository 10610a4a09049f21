//! Tests auto-healing: a standby learner replaces a voter that stays unreachable, exactly once and
//! only while there is a quorum.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::kv::{Op, PutReq, Txn};
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb as pb;
use kontiki_proto::store::ObservationsRequest;
use kontiki_proto::store::leadership_client::LeadershipClient;
use kontiki_store::config::StoreConfig;
use kontiki_store::election_report::merge_observations;
use kontiki_store::raft::RaftStatus;
use kontiki_store::server::StoreHandle;
use kontiki_wait::{TIMEOUT, let_time_pass, until_ok};
use pb::cluster_client::ClusterClient;

use super::cluster::{connect, wait_for_leader};
use super::member::start_with_lock_retry;
use super::ports::free_ports;

const AUTO_HEAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The names and peer addresses of three voters and one standby learner.
struct Topology {
    peers: Vec<(String, SocketAddr)>,
}

impl Topology {
    fn new() -> Self {
        let ports = free_ports(4).into_iter().enumerate();
        Self {
            peers: ports
                .map(|(n, port)| {
                    (
                        format!("m{n}"),
                        SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
                    )
                })
                .collect(),
        }
    }

    fn url(&self, n: usize) -> String {
        format!("http://{}", self.peers[n].1)
    }

    async fn start(&self, dir: &Path, n: usize) -> StoreHandle {
        let (name, addr) = &self.peers[n];
        let config = || {
            let mut config =
                StoreConfig::single_node(name, dir.join(name), Arc::new(SystemEnv::new()));
            let member_count = if n == 3 { 4 } else { 3 };
            config.initial_cluster = (0..member_count)
                .map(|n| (self.peers[n].0.clone(), vec![self.url(n)]))
                .collect();
            (config.listen_peer, config.join, config.auto_heal_timeout) =
                (*addr, n == 3, Some(AUTO_HEAL_TIMEOUT));
            config
        };
        start_with_lock_retry(config).await.unwrap()
    }
}

fn voter_names(raft: &RaftStatus) -> BTreeSet<String> {
    raft.members
        .iter()
        .filter(|m| !m.learner)
        .map(|m| m.name.clone())
        .collect()
}

fn member_names(indexes: &[usize]) -> BTreeSet<String> {
    indexes.iter().map(|n| format!("m{n}")).collect()
}

async fn wait_for_status(
    store: &StoreHandle,
    description: &str,
    mut condition: impl FnMut(&RaftStatus) -> bool,
) {
    let mut status = store.status();
    let result = tokio::time::timeout(TIMEOUT, status.wait_for(|raft| condition(raft))).await;
    assert!(
        result.is_ok(),
        "{description}: {:#?}",
        store.status().borrow()
    );
}

/// Retries, because a write fails if the leader changes.
async fn put(store: &StoreHandle, key: &str) {
    let put = PutReq {
        key: key.to_owned().into(),
        value: "v".into(),
        ..PutReq::default()
    };
    until_ok("the cluster accepts a write", async || {
        let txn = Txn {
            success: vec![Op::Put(put.clone())],
            ..Txn::default()
        };
        store.kv().txn(txn, None).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_replaces_lost_voter_once_and_only_with_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let topology = Topology::new();
    let mut initial_members = Vec::new();
    for n in 0..3 {
        initial_members.push(topology.start(dir.path(), n).await);
    }
    let leader_index = wait_for_leader(&initial_members).await;
    let mut cluster = ClusterClient::new(connect(&initial_members[leader_index]).await);
    cluster
        .member_add(pb::MemberAddRequest {
            peer_ur_ls: vec![topology.url(3)],
            is_learner: true,
        })
        .await
        .unwrap();
    let learner = topology.start(dir.path(), 3).await;
    wait_for_status(
        &learner,
        "the learner sees itself in the membership by name",
        |raft| raft.members.iter().any(|m| m.learner && m.name == "m3"),
    )
    .await;
    wait_for_status(
        &initial_members[leader_index],
        "the leader knows the learner's name",
        |raft| raft.members.iter().any(|m| m.learner && m.name == "m3"),
    )
    .await;

    // With two of three voters down there is no quorum, so the membership cannot change however
    // long the outage lasts.
    let survivor = leader_index;
    let returning = (leader_index + 1) % 3;
    let lost = (leader_index + 2) % 3;
    let mut initial_members: Vec<Option<StoreHandle>> =
        initial_members.into_iter().map(Some).collect();
    // Both stop at once. Otherwise, the first could be replaced during a slow shutdown.
    let [first, second] = [lost, returning].map(|n| initial_members[n].take().unwrap());
    tokio::join!(first.shutdown(), second.shutdown());
    let_time_pass(AUTO_HEAL_TIMEOUT * 2).await;
    let surviving_store = initial_members[survivor].as_ref().unwrap();
    assert_eq!(
        voter_names(&surviving_store.status().borrow()),
        member_names(&[0, 1, 2]),
        "no voter may be replaced without a quorum"
    );

    // One voter returns and restores the quorum, so the other is replaced.
    initial_members[returning] = Some(topology.start(dir.path(), returning).await);
    let healed_voters = member_names(&[survivor, returning, 3]);
    let surviving_store = initial_members[survivor].as_ref().unwrap();
    wait_for_status(
        surviving_store,
        "the learner is promoted and the lost voter is removed",
        |raft| voter_names(raft) == healed_voters && raft.members.len() == 3,
    )
    .await;
    wait_for_status(&learner, "the learner sees its own promotion", |raft| {
        voter_names(raft) == healed_voters
    })
    .await;
    put(surviving_store, "k").await;
    let_time_pass(AUTO_HEAL_TIMEOUT * 2).await;
    assert_eq!(
        voter_names(&surviving_store.status().borrow()),
        healed_voters,
        "only one replacement may happen"
    );
    let mut leadership = LeadershipClient::new(connect(surviving_store).await);
    let observations = until_ok("every member reports its observations", async || {
        let request = ObservationsRequest { everyone: true };
        let response = leadership.observations(request).await.unwrap().into_inner();
        if response.members.len() == 3 {
            Ok(response)
        } else {
            Err(response.silent)
        }
    })
    .await;
    let replacements = merge_observations(&observations.members, &observations.silent).replacements;
    assert_eq!(replacements.len(), 1, "{replacements:#?}");
    assert_eq!(replacements[0].learner.name, "m3");
    assert!(
        replacements[0].silent_ms >= 2_000
            && replacements[0].because.contains("the limit is 2000 ms"),
        "{replacements:#?}"
    );

    // The replaced member learns of its removal and stops. The cluster then tolerates the loss of
    // another member.
    let replaced = topology.start(dir.path(), lost).await;
    wait_for_status(
        &replaced,
        "the replaced member learns that it was removed",
        |raft| raft.fatal.as_deref() == Some("this member has been removed from the cluster"),
    )
    .await;
    replaced.shutdown().await;
    initial_members[returning].take().unwrap().shutdown().await;
    let remaining = [initial_members[survivor].take().unwrap(), learner];
    wait_for_leader(&remaining).await;
    put(&remaining[1], "k").await;
    for store in remaining {
        store.shutdown().await;
    }
}
