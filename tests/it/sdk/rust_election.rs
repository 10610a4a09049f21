//! Tests the Rust client's leader election against a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_sdk::proto::PatchType::MergePatch;
use kontiki_sdk::{Api, Client, Code, Election, Error, Key};
use serde_json::{Value, json};

pub(super) async fn check(client: &Client) {
    tokio::join!(
        leader_writes_across_renewals_and_releases(client),
        deposed_leader_cannot_write_and_is_stopped(client),
        lease_expires_by_the_candidates_own_clock(client, "2001"),
        lease_expires_by_the_candidates_own_clock(client, "2201"),
    );
}

fn eager(key: &Key) -> Election {
    Election {
        lease_duration: Duration::from_secs(60),
        retry_period: Duration::from_millis(200),
        ..Election::new(&key.name)
    }
}

fn leases(client: &Client) -> Api<Value> {
    client.api("coordination.k8s.io/v1", "leases")
}

async fn spec(client: &Client, key: &Key) -> Value {
    leases(client).get(key).await.unwrap()["spec"].take()
}

async fn leader_writes_across_renewals_and_releases(client: &Client) {
    let key = Key::new("default", "renewed");
    let work = async |leader: Client| {
        let api = leader.api::<Value>("v1", "configmaps");
        let mut object = api
            .create(&"metadata: {name: renewed, finalizers: [example.com/a]}")
            .await?;
        let mut renewals = BTreeSet::new();
        while renewals.len() < 4 {
            renewals.insert(spec(client, &key).await["renewTime"].to_string());
            object["data"] = json!({"previous": object["metadata"]["resourceVersion"]});
            object = api.update(&object).await?;
        }
        assert!(!api.delete(&key).await?);
        let gone = Key::new("default", "gone");
        api.create(&json!({"metadata": gone})).await?;
        assert!(api.delete(&gone).await?);
        assert_eq!(
            api.delete(&gone).await.unwrap_err().code(),
            Some(Code::NotFound)
        );
        Ok::<_, Error>(api)
    };
    let api = client.lead(eager(&key), work).await.unwrap();
    assert_eq!(spec(client, &key).await["holderIdentity"], "");
    assert!(matches!(api.delete(&key).await, Err(Error::LeaseLost(_))));
}

async fn deposed_leader_cannot_write_and_is_stopped(client: &Client) {
    let key = Key::new("default", "deposed");
    let mut fenced = None;
    let work = async |leader: Client| {
        fenced = Some(leader.api::<Value>("v1", "secrets"));
        leases(client)
            .patch(&key, MergePatch, &"spec: {holderIdentity: other}")
            .await?;
        std::future::pending::<Result<(), Error>>().await
    };
    let result = client.lead(eager(&key), work).await;
    assert!(matches!(result, Err(Error::LeaseLost(_))), "{result:?}");
    let secrets = fenced.unwrap();
    let result = secrets.create(&json!({"metadata": key})).await;
    assert!(matches!(result, Err(Error::LeaseLost(_))), "{result:?}");
    assert_eq!(
        secrets.get(&key).await.unwrap_err().code(),
        Some(Code::NotFound)
    );
    assert_eq!(spec(client, &key).await["holderIdentity"], "other");
}

async fn lease_expires_by_the_candidates_own_clock(client: &Client, year: &str) {
    let key = Key::new("default", year);
    let renewed = format!("{year}-01-01T00:00:00.000000Z");
    let held = json!({"holderIdentity": "other", "leaseDurationSeconds": 1, "renewTime": renewed});
    leases(client)
        .create(&json!({"metadata": key, "spec": held}))
        .await
        .unwrap();
    let start = tokio::time::Instant::now();
    let candidate = client.clone();
    let election = eager(&key);
    let work = move |_| async move { Ok::<_, Error>(start.elapsed()) };
    // Spawning also checks that the future is `Send`.
    let waited = tokio::spawn(async move { candidate.lead(election, work).await });
    assert!(waited.await.unwrap().unwrap() >= Duration::from_secs(1));
    assert_eq!(spec(client, &key).await["leaseTransitions"], 1);
}
