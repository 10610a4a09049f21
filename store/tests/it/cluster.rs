//! Tests of a three-member cluster: any member serves any request, acknowledged writes survive the
//! loss of the leader, and members can be replaced.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Kv, KvError, Op, PutReq, RangeReq, Txn, WatchMsg, WatchReq};
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb as pb;
use kontiki_store::config::StoreConfig;
use kontiki_store::server::{Store, StoreHandle};
use kontiki_wait::in_time;
use kontiki_wait::until_ok;
use pb::cluster_client::ClusterClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::{Channel, Endpoint};

use super::member::start_with_lock_retry;
use super::ports::free_ports;

pub(crate) async fn start_cluster(dir: &Path) -> Vec<StoreHandle> {
    start_cluster_with(dir, |_| {}).await
}

/// Starts three members, applying `configure` to the configuration of each.
pub(crate) async fn start_cluster_with(
    dir: &Path,
    configure: impl Fn(&mut StoreConfig),
) -> Vec<StoreHandle> {
    let peers: Vec<SocketAddr> = free_ports(3)
        .into_iter()
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        .collect();
    let cluster: Vec<_> = peers
        .iter()
        .enumerate()
        .map(|(n, addr)| (format!("m{n}"), vec![format!("http://{addr}")]))
        .collect();
    let mut stores = Vec::new();
    for (n, addr) in peers.iter().enumerate() {
        let name = format!("m{n}");
        let mut config =
            StoreConfig::single_node(&name, dir.join(&name), Arc::new(SystemEnv::new()));
        config.listen_peer = *addr;
        config.initial_cluster = cluster.clone();
        // The tests expect no election but those that they cause, also if the process stalls.
        config.timings.election = (Duration::from_millis(2_000), Duration::from_millis(2_600));
        configure(&mut config);
        stores.push(Store::start(config).await.unwrap());
    }
    stores
}

/// Waits until all members agree on a leader, and returns its index in `stores`.
pub(crate) async fn wait_for_leader(stores: &[StoreHandle]) -> usize {
    until_ok("all members agree on a leader", async || {
        let leaders: Vec<_> = stores.iter().map(|s| s.status().borrow().leader).collect();
        if let Some(leader) = leaders[0]
            && leaders.iter().all(|l| *l == Some(leader))
            && let Some(index) = stores.iter().position(|s| s.status().borrow().id == leader)
        {
            return Ok(index);
        }
        Err(leaders)
    })
    .await
}

pub(crate) async fn connect(store: &StoreHandle) -> Channel {
    Endpoint::try_from(format!("http://{}", store.client_addr().unwrap()))
        .unwrap()
        .connect()
        .await
        .unwrap()
}

async fn put(kv: &dyn Kv, key: &str) -> Result<Revision, KvError> {
    let put = PutReq {
        key: key.to_owned().into(),
        value: "v".into(),
        ..PutReq::default()
    };
    Ok(kv
        .txn(
            Txn {
                success: vec![Op::Put(put)],
                ..Txn::default()
            },
            None,
        )
        .await?
        .revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::too_many_lines, reason = "the steps of one test scenario")]
async fn any_member_serves_requests_and_cluster_survives_leader_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut stores = start_cluster(dir.path()).await;
    let leader_index = wait_for_leader(&stores).await;
    let follower = (leader_index + 1) % 3;

    // Write through a follower, then read through every member.
    let revision = put(&*stores[follower].kv(), "k").await.unwrap();
    for store in &stores {
        let res = store
            .kv()
            .range(RangeReq::new(KeyRange::single("k")))
            .await
            .unwrap();
        assert_eq!((res.count, res.revision), (1, revision));
    }

    // Lease grant, keep-alive and time-to-live all work through a follower.
    let mut leases = LeaseClient::new(connect(&stores[follower]).await);
    let id = leases
        .lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 })
        .await
        .unwrap()
        .into_inner()
        .id;
    let requests = tokio_stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let keep_alive = leases
        .lease_keep_alive(requests)
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap()
        .unwrap();
    assert_eq!((keep_alive.id, keep_alive.ttl), (id, 600));
    let time_to_live = leases
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false })
        .await
        .unwrap()
        .into_inner();
    assert!(time_to_live.ttl > 590 && time_to_live.granted_ttl == 600);

    // All members agree on the membership, the leader and the data.
    let mut hashes = Vec::new();
    for store in &stores {
        let members = ClusterClient::new(connect(store).await)
            .member_list(pb::MemberListRequest { linearizable: true })
            .await;
        assert_eq!(members.unwrap().into_inner().members.len(), 3);
        let mut maintenance = MaintenanceClient::new(connect(store).await);
        let status = maintenance
            .status(pb::StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            status.leader,
            stores[leader_index].status().borrow().id.get()
        );
        hashes.push(
            maintenance
                .hash_kv(pb::HashKvRequest {
                    revision: revision.get(),
                })
                .await
                .unwrap()
                .into_inner()
                .hash,
        );
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    let mut cluster = ClusterClient::new(connect(&stores[follower]).await);
    // Members that have just started may still be announcing themselves to the cluster, so this
    // change waits for its turn.
    let add = pb::MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:9".into()],
        is_learner: true,
    };
    let added = cluster.member_add(add).await.unwrap().into_inner();
    assert_eq!(
        (
            added.members.len(),
            added.member.as_ref().map(|m| m.is_learner)
        ),
        (4, Some(true))
    );
    let learner_id = added.member.unwrap().id;
    let remaining = cluster
        .member_remove(pb::MemberRemoveRequest { id: learner_id })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(remaining.members.len(), 3);
    let mut maintenance = MaintenanceClient::new(connect(&stores[follower]).await);
    let move_error = maintenance
        .move_leader(pb::MoveLeaderRequest { target_id: 1 })
        .await
        .unwrap_err();
    assert_eq!(move_error.message(), "etcdserver: not leader");

    // A watch on a follower survives the loss of the leader.
    let mut watch = stores[follower]
        .kv()
        .watch(WatchReq {
            range: KeyRange::prefix("w"),
            from: Revision::ZERO,
            prev_kv: false,
        })
        .await
        .unwrap();
    assert!(matches!(
        watch.next().await,
        Some(Ok(WatchMsg::Created { .. }))
    ));
    put(&*stores[leader_index].kv(), "w1").await.unwrap();
    let old_leader = stores.remove(leader_index);
    old_leader.shutdown().await;
    wait_for_leader(&stores).await;
    let retry_put = async {
        loop {
            // A write during an election fails with a retryable error.
            match put(&*stores[0].kv(), "w2").await {
                Ok(revision) => return revision,
                Err(error) => assert!(
                    matches!(
                        error,
                        KvError::NoLeader | KvError::LeaderChanged | KvError::Timeout
                    ),
                    "{error}"
                ),
            }
        }
    };
    let last_revision = in_time("two of three members should accept writes", retry_put).await;
    let mut revisions = Vec::new();
    while revisions.last() != Some(&last_revision) {
        match in_time("watch events should arrive", watch.next())
            .await
            .unwrap()
            .unwrap()
        {
            WatchMsg::Events { events, .. } => {
                revisions.extend(events.iter().map(|e| e.kv.mod_revision))
            }
            WatchMsg::Created { .. } | WatchMsg::Progress { .. } => {}
        }
    }
    assert!(revisions.len() >= 2 && revisions.is_sorted());

    // The new leader knows the lease and has reset it to its full TTL.
    let mut leases = LeaseClient::new(connect(&stores[0]).await);
    let time_to_live = leases
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false })
        .await
        .unwrap()
        .into_inner();
    assert!(
        time_to_live.ttl > 590 && time_to_live.granted_ttl == 600,
        "{time_to_live:?}"
    );
    drop(watch);
    for store in stores {
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_stops_and_promoted_learner_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut stores = start_cluster(dir.path()).await;
    let leader_index = wait_for_leader(&stores).await;
    put(&*stores[leader_index].kv(), "k").await.unwrap();
    let mut cluster = ClusterClient::new(connect(&stores[leader_index]).await);
    let removed = stores.remove((leader_index + 1) % 3);
    let id = removed.status().borrow().id.get();
    let remaining = cluster
        .member_remove(pb::MemberRemoveRequest { id })
        .await
        .unwrap()
        .into_inner();
    assert!(remaining.members.len() == 2 && remaining.members.iter().all(|m| m.id != id));
    let mut status = removed.status();
    let stopped = status.wait_for(|raft| raft.fatal.is_some());
    let reason = in_time("the removed member should stop", stopped)
        .await
        .unwrap()
        .fatal
        .clone();
    assert_eq!(
        reason.as_deref(),
        Some("this member has been removed from the cluster")
    );
    assert!(
        matches!(put(&*removed.kv(), "k").await, Err(KvError::Stopped)),
        "a removed member must not serve requests"
    );
    removed.shutdown().await;

    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports(1)[0]));
    let url = format!("http://{addr}");
    let add = pb::MemberAddRequest {
        peer_ur_ls: vec![url.clone()],
        is_learner: true,
    };
    let added = cluster.member_add(add).await.unwrap().into_inner();
    let new_id = added.member.unwrap().id;
    let error = cluster
        .member_promote(pb::MemberPromoteRequest { id: new_id })
        .await
        .unwrap_err();
    assert_eq!(
        error.message(),
        "etcdserver: can only promote a learner member which is in sync with leader"
    );
    let mut config =
        StoreConfig::single_node("m9", dir.path().join("m9"), Arc::new(SystemEnv::new()));
    (config.listen_peer, config.join) = (addr, true);
    config.initial_cluster = added
        .members
        .iter()
        .map(|m| {
            (
                if m.id == new_id {
                    "m9".into()
                } else {
                    m.name.clone()
                },
                m.peer_ur_ls.clone(),
            )
        })
        .collect();
    let store = Store::start(config).await.unwrap();
    // Promote through a follower: any member accepts the request.
    let other = stores
        .iter()
        .find(|s| s.status().borrow().leader != Some(s.status().borrow().id))
        .unwrap();
    let members = promote(&mut ClusterClient::new(connect(other).await), new_id).await;
    assert!(members.len() == 3 && members.iter().all(|m| !m.is_learner));
    stores.push(store);
    wait_for_leader(&stores).await;
    let res = stores[2]
        .kv()
        .range(RangeReq::new(KeyRange::single("k")))
        .await
        .unwrap();
    assert_eq!(res.count, 1);
    for store in stores {
        store.shutdown().await;
    }
}

/// Promotes a learner once it has caught up, and returns the member list.
async fn promote(cluster: &mut ClusterClient<Channel>, id: u64) -> Vec<pb::Member> {
    let promoted = until_ok("the learner catches up", async || {
        let result = cluster
            .member_promote(pb::MemberPromoteRequest { id })
            .await;
        result.inspect_err(|e| assert!(e.message().contains("in sync with leader"), "{e:?}"))
    });
    promoted.await.into_inner().members
}

/// Waits until every member has published its client URLs, and returns the member list.
async fn wait_for_client_urls(cluster: &mut ClusterClient<Channel>) -> Vec<pb::Member> {
    until_ok("all members publish their client URLs", async || {
        let members = cluster
            .member_list(pb::MemberListRequest { linearizable: true })
            .await
            .unwrap()
            .into_inner()
            .members;
        if members.iter().all(|member| !member.client_ur_ls.is_empty()) {
            Ok(members)
        } else {
            Err(members)
        }
    })
    .await
}

/// A machine that lost its disk must rejoin with a new member ID, so that it cannot vote again in a
/// term in which the old member voted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_rejoins_at_same_address_with_new_id() {
    let dir = tempfile::tempdir().unwrap();
    let mut stores = start_cluster(dir.path()).await;
    let leader_index = wait_for_leader(&stores).await;
    put(&*stores[leader_index].kv(), "k").await.unwrap();
    let mut cluster = ClusterClient::new(connect(&stores[leader_index]).await);
    let index = (leader_index + 1) % 3;
    let wiped_member = stores.remove(index);
    let old_id = wiped_member.status().borrow().id.get();
    let name = format!("m{index}");
    let members = wait_for_client_urls(&mut cluster).await;
    let urls = members
        .iter()
        .find(|m| m.id == old_id)
        .unwrap()
        .peer_ur_ls
        .clone();
    let initial_cluster: Vec<_> = members
        .iter()
        .map(|m| (m.name.clone(), m.peer_ur_ls.clone()))
        .collect();
    wiped_member.shutdown().await;
    let data_dir = dir.path().join(&name);
    let config = |join: bool| {
        let mut config =
            StoreConfig::single_node(&name, data_dir.clone(), Arc::new(SystemEnv::new()));
        config.listen_peer = urls[0].strip_prefix("http://").unwrap().parse().unwrap();
        (config.initial_cluster, config.join) = (initial_cluster.clone(), join);
        config
    };
    std::fs::remove_dir_all(&data_dir).unwrap();
    let wiped_error = start_with_lock_retry(|| config(false))
        .await
        .err()
        .expect("a wiped member must not start: it could vote twice");
    assert!(
        wiped_error.contains("its data is gone") && wiped_error.contains("kontiki member remove"),
        "{wiped_error}"
    );
    let wiped_error = start_with_lock_retry(|| config(true))
        .await
        .err()
        .expect("joining must fail while the old member ID is in the cluster");
    assert!(wiped_error.contains("its data is gone"), "{wiped_error}");

    cluster
        .member_remove(pb::MemberRemoveRequest { id: old_id })
        .await
        .unwrap();
    let removed_error = start_with_lock_retry(|| config(false))
        .await
        .err()
        .expect("a removed member must not bootstrap again");
    assert!(
        removed_error.contains(&format!("kontiki member add {name}")),
        "{removed_error}"
    );
    let add = pb::MemberAddRequest {
        peer_ur_ls: urls.clone(),
        is_learner: true,
    };
    let new_id = cluster
        .member_add(add.clone())
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap()
        .id;
    assert_ne!(new_id, old_id);
    let duplicate_error = cluster
        .member_add(pb::MemberAddRequest {
            is_learner: false,
            ..add
        })
        .await
        .unwrap_err();
    assert_eq!(
        duplicate_error.message(),
        "etcdserver: Peer URLs already exists"
    );
    let store = start_with_lock_retry(|| config(true)).await.unwrap();
    assert_eq!(
        store.status().borrow().id.get(),
        new_id,
        "the member gets its ID from its peers"
    );
    promote(&mut cluster, new_id).await;
    // From now on the member has its ID on disk, whichever flags it is started with.
    store.shutdown().await;
    let store = start_with_lock_retry(|| config(false)).await.unwrap();
    assert_eq!(store.status().borrow().id.get(), new_id);
    stores.insert(index, store);
    wait_for_leader(&stores).await;
    assert_eq!(
        stores[index]
            .kv()
            .range(RangeReq::new(KeyRange::single("k")))
            .await
            .unwrap()
            .count,
        1
    );
    for store in stores {
        store.shutdown().await;
    }
}
