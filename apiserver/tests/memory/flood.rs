//! Three real servers, each with 512 MiB under a hard cap. An anonymous caller, a `view` user and a
//! namespace admin send the leader the most expensive requests as fast as they can.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use kontiki_tree::json;
use kontiki_wait::eventually;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::capped::{CappedServer, create_cluster};
use crate::client::{Client, Endpoint, LARGE_WINDOW, Request, SMALL_WINDOW, failure};
use crate::requests::{self, Catalog};
use crate::shapes::Shape;

const MEMORY_MIB: u64 = 512;
const DURATION: Duration = Duration::from_secs(300);

/// Each caller has this many connections, with one request in progress on each.
const SENDERS: usize = 32;

/// The callers read all responses for this long, then none, and so on.
const PHASE: Duration = Duration::from_secs(20);

/// Returns the leader's API and its term.
async fn find_leader(dir: &Path, servers: &[CappedServer]) -> (Endpoint, u64) {
    let mut leader = None;
    eventually("there is a leader", async || {
        for server in servers {
            let endpoint = server.endpoint(dir);
            let (Some(status), Ok(client)) = (
                server.status().await,
                endpoint.connect("", LARGE_WINDOW).await,
            ) else {
                return false;
            };
            client.wait_until_readable("/readyz").await;
            if status.header.unwrap().member_id == status.leader {
                leader = Some((endpoint, status.raft_term));
            }
        }
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

/// Grants the roles and stores the objects. Returns the requests, both with the largest bodies that
/// such a server accepts from a tenant, and with those of the documented limits.
async fn prepare(root: &Client) -> Vec<Request> {
    root.create(
        "/api/v1/namespaces",
        &json!({"metadata": {"name": "other"}}),
    )
    .await
    .unwrap();
    root.bind("other", "edit", "other").await;
    for (user, role, verbs) in [
        ("viewer", "view", json!(["get", "list", "watch"])),
        ("owner", "admin", json!(["*"])),
    ] {
        let rules = json!([{"apiGroups": ["example.com"], "resources": ["*"], "verbs": verbs}]);
        let custom = json!({"metadata": {"name": user}, "rules": rules});
        root.create("/apis/rbac.authorization.k8s.io/v1/clusterroles", &custom)
            .await
            .unwrap();
        root.bind(user, user, "default").await;
        root.bind(user, role, "default").await;
    }
    let mut requests = requests::without_objects(root).await;
    for (shape, divisor) in Shape::ALL.into_iter().zip([4, 1, 8, 12, 14]) {
        let catalog = Catalog::store(root, shape, divisor).await;
        requests.extend(catalog.requests(divisor));
        requests.extend(
            catalog
                .requests(1)
                .into_iter()
                .filter(|request| request.body.len() > 100_000),
        );
    }
    requests
}

struct Flood {
    endpoint: Endpoint,
    requests: Vec<Request>,
    start: Instant,
    /// By caller and outcome.
    counts: Mutex<BTreeMap<(&'static str, String), usize>>,
}

impl Flood {
    async fn send_forever(self: Arc<Self>, token: &'static str, sender: usize) {
        // A large prime stride mixes the requests.
        let mut requests = (sender..)
            .step_by(SENDERS)
            .map(|n| &self.requests[n * 7_919 % self.requests.len()]);
        loop {
            let phase = (self.start.elapsed().as_secs() / PHASE.as_secs()) as u32;
            let sending = self.send_on_connection(token, &mut requests, phase.is_multiple_of(2));
            // The phase ends or the server closes the connection. Both call for a new one.
            drop(tokio::time::timeout_at(self.start + PHASE * (phase + 1), sending).await);
        }
    }

    async fn send_on_connection(
        &self,
        token: &'static str,
        requests: &mut (dyn Iterator<Item = &Request> + Send),
        reads: bool,
    ) -> Result<(), axum::BoxError> {
        let client = self
            .endpoint
            .connect(token, if reads { LARGE_WINDOW } else { SMALL_WINDOW })
            .await?;
        let mut unread = VecDeque::new();
        for request in requests {
            let mut response = client.send(request).await?;
            let outcome =
                failure(&response).map_or("ok".into(), |text| text.split(':').take(1).collect());
            *self.counts.lock().entry((token, outcome)).or_default() += 1;
            if !reads {
                unread.push_front(response);
                unread.truncate(900);
            } else if request.is_watch() {
                drop(timeout(Duration::from_secs(2), response.frame()).await);
            } else {
                while let Some(Ok(_)) = response.frame().await {}
            }
        }
        Ok(())
    }
}

/// Works like an ordinary user, who connects again for each round. Returns the sorted latencies and
/// the peak memory of any server.
async fn work_as_other_user(endpoint: &Endpoint, servers: &[CappedServer]) -> (Vec<Duration>, u64) {
    let collection = "/api/v1/namespaces/other/configmaps";
    let path = format!("{collection}/a");
    let object = json!({"metadata": {"name": "a"}, "data": {"k": "v".repeat(20_000)}});
    let round = [
        Request::rest("POST", collection, "application/json", object.to_string()),
        Request::get(&path),
        Request::rest(
            "PATCH",
            &path,
            "application/merge-patch+json",
            r#"{"data":{"a":"b"}}"#,
        ),
        Request::get(collection),
        Request::rest("DELETE", &path, "application/json", ""),
    ];
    let end = Instant::now() + DURATION;
    let mut pace = tokio::time::interval(Duration::from_millis(250));
    let mut latencies = Vec::new();
    let mut peak_mib = 0;
    while Instant::now() < end {
        pace.tick().await;
        peak_mib = servers
            .iter()
            .map(CappedServer::memory_mib)
            .fold(peak_mib, u64::max);
        let mut start = Instant::now();
        let client = endpoint.connect("other", LARGE_WINDOW).await.unwrap();
        for request in &round {
            client.call(request).await.unwrap();
            latencies.push(std::mem::replace(&mut start, Instant::now()).elapsed());
        }
    }
    latencies.sort();
    (latencies, peak_mib)
}

#[tokio::test]
#[ignore = "release check: five minutes, as root, with an optimized build"]
async fn capped_server_serves_another_user_during_a_flood() {
    if !kontiki_skip::have_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = create_cluster(dir.path(), 3);
    let servers = Vec::from_iter(cluster.iter().map(|s| s.start(dir.path(), MEMORY_MIB)));
    let (endpoint, term) = find_leader(dir.path(), &servers).await;
    let requests = prepare(&endpoint.connect("root", LARGE_WINDOW).await.unwrap()).await;
    let flood = Arc::new(Flood {
        endpoint: endpoint.clone(),
        requests,
        start: Instant::now(),
        counts: Mutex::default(),
    });
    // The other user's client must not queue behind the senders.
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    for token in ["", "viewer", "owner"] {
        (0..SENDERS)
            .for_each(|sender| drop(runtime.spawn(flood.clone().send_forever(token, sender))));
    }
    std::thread::spawn(move || runtime.block_on(stopped));

    let (latencies, peak_mib) = work_as_other_user(&endpoint, &servers).await;
    drop(stop);
    let counts = flood.counts.lock().clone();
    let [median, p99, max] =
        [50, 99, 100].map(|percent| latencies[(latencies.len() - 1) * percent / 100]);
    println!("{} different requests: {counts:?}", flood.requests.len());
    println!(
        "peak {peak_mib} MiB; {} other requests: median {median:?}, p99 {p99:?}, max {max:?}",
        latencies.len()
    );
    assert_eq!(find_leader(dir.path(), &servers).await.1, term);
    assert!(p99 < Duration::from_secs(1));
    assert!(
        ["", "viewer", "owner"]
            .iter()
            .all(|token| counts[&(*token, "ok".into())] > 100)
    );
}
