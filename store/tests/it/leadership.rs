//! Tests the election history: members report why the leader changed, over gRPC and after a member
//! has stopped.

use kontiki_proto::etcd::etcdserverpb::MoveLeaderRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::store as pb;
use kontiki_store::election_report::{Election, ElectionCause, merge_observations};
use kontiki_store::server::StoreHandle;
use kontiki_wait::until_ok;
use pb::leadership_client::LeadershipClient;

use crate::cluster::{connect, start_cluster, wait_for_leader};

/// Asks one member for the observations of all members. Returns the elections and the number of
/// members that did not respond.
async fn fetch_elections(store: &StoreHandle) -> (Vec<Election>, usize) {
    let mut client = LeadershipClient::new(connect(store).await);
    let observations = client
        .observations(pb::ObservationsRequest { everyone: true })
        .await
        .unwrap()
        .into_inner();
    let history = merge_observations(&observations.members, &observations.silent);
    (history.elections, history.silent.len())
}

/// Waits until an election after `term` is reported with a known cause.
async fn wait_for_election(store: &StoreHandle, term: u64) -> Election {
    until_ok("an election with a known cause is reported", async || {
        let (mut elections, _) = fetch_elections(store).await;
        elections
            .pop_if(|last| last.term > term && last.cause != ElectionCause::Unknown)
            .ok_or(elections)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_history_records_each_cause() {
    let dir = tempfile::tempdir().unwrap();
    let mut stores = start_cluster(dir.path()).await;
    let first_leader = wait_for_leader(&stores).await;
    let bootstrap = wait_for_election(&stores[0], 0).await;
    assert!(
        matches!(bootstrap.cause, ElectionCause::Founded),
        "{bootstrap:#?}"
    );
    assert!(
        bootstrap.votes.iter().filter(|vote| vote.granted).count() >= 2,
        "{bootstrap:#?}"
    );
    assert_eq!((bootstrap.leaderless_ms, bootstrap.before), (None, None));

    let old_leader = stores[first_leader].status().borrow().id;
    let target = stores[(first_leader + 1) % 3].status().borrow().id;
    let mut maintenance = MaintenanceClient::new(connect(&stores[first_leader]).await);
    maintenance
        .move_leader(MoveLeaderRequest {
            target_id: target.get(),
        })
        .await
        .unwrap();
    let transfer = wait_for_election(&stores[0], bootstrap.term).await;
    assert!(
        matches!(transfer.cause, ElectionCause::Asked),
        "{transfer:#?}"
    );
    assert_eq!(transfer.leader.id, format!("{:x}", target.get()));
    assert_eq!(
        transfer
            .before
            .as_ref()
            .map(|(_, member)| member.id.clone()),
        Some(format!("{:x}", old_leader.get()))
    );
    assert!(
        transfer.because.contains("because a client requested it"),
        "{transfer:#?}"
    );
    assert!(transfer.leaderless_ms.is_some());
    let has_transfer_evidence = transfer
        .evidence
        .iter()
        .any(|evidence| evidence.text.contains("transferred leadership to"));
    assert!(
        has_transfer_evidence,
        "the old leader should report the transfer: {transfer:#?}"
    );

    // A leader that was shut down cannot be queried, but the remaining members know why it left.
    let leader_index = wait_for_leader(&stores).await;
    stores.remove(leader_index).shutdown().await;
    let after_shutdown = wait_for_election(&stores[0], transfer.term).await;
    assert!(
        matches!(after_shutdown.cause, ElectionCause::Stopping),
        "{after_shutdown:#?}"
    );
    let (_, unreachable) = fetch_elections(&stores[0]).await;
    assert_eq!(unreachable, 1, "only the stopped member is unreachable");
    for store in stores {
        store.shutdown().await;
    }
}
