//! Tests the Prometheus metrics: every metric that etcd's alert rules and dashboard use is exported
//! and reflects the member's activity.

use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_base::kv::{Op, PutReq, Txn};
use kontiki_proto::env::SystemEnv;
use kontiki_store::config::{ListenUrl, StoreConfig};
use kontiki_store::server::Store;
use kontiki_wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::cluster::{start_cluster, wait_for_leader};

/// The expressions of the alert rules that etcd ships (`contrib/mixin`), and the queries of its
/// dashboard.
const RULES: &[&str] = &[
    "max without (endpoint) (sum without (instance) (up{job=~\".*etcd.*\"} == bool 0) or count \
     without (To) (sum without (instance) (rate(etcd_network_peer_sent_failures_total[120s])) > \
     0.01)) > 0",
    "etcd_server_has_leader == 0",
    "increase((max without (instance) (etcd_server_leader_changes_seen_total) or \
     0*absent(etcd_server_leader_changes_seen_total))[15m:1m]) >= 4",
    "100 * \
     sum(rate(grpc_server_handled_total{grpc_code=~\"Unknown|FailedPrecondition|ResourceExhausted|\
     Internal|Unavailable|DataLoss|DeadlineExceeded\"}[5m])) \
     without (grpc_type, grpc_code) / sum(rate(grpc_server_handled_total[5m])) without \
     (grpc_type, grpc_code) > 1",
    "histogram_quantile(0.99, \
     sum(rate(grpc_server_handling_seconds_bucket{grpc_method!=\"Defragment\", \
     grpc_type=\"unary\"}[5m])) without(grpc_type)) > 0.15",
    "histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0.15",
    "rate(etcd_server_proposals_failed_total[15m]) > 5",
    "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5",
    "histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5m])) > 0.25",
    "(last_over_time(etcd_mvcc_db_total_size_in_bytes[5m]) / \
     last_over_time(etcd_server_quota_backend_bytes[5m]))*100 > 95",
    "predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 4*60*60) > \
     etcd_server_quota_backend_bytes",
    "(last_over_time(etcd_mvcc_db_total_size_in_use_in_bytes[5m]) / \
     last_over_time(etcd_mvcc_db_total_size_in_bytes[5m])) < 0.5",
    "sum(rate(grpc_server_started_total{grpc_type=\"unary\"}[5m]))",
    "sum(grpc_server_started_total{grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}) \
     - \
     sum(grpc_server_handled_total{grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"})",
    "process_resident_memory_bytes + process_open_fds + process_max_fds + \
     process_cpu_seconds_total + process_start_time_seconds",
    "rate(etcd_network_client_grpc_received_bytes_total[5m]) + \
     rate(etcd_network_client_grpc_sent_bytes_total[5m])",
    "sum(rate(etcd_network_peer_received_bytes_total[5m])) by (instance) + \
     sum(rate(etcd_network_peer_sent_bytes_total[5m])) by (instance)",
    "etcd_server_proposals_pending + etcd_server_proposals_committed_total + \
     etcd_server_proposals_applied_total",
    "etcd_debugging_mvcc_watcher_total + etcd_debugging_mvcc_watch_stream_total + \
     etcd_mvcc_put_total + etcd_mvcc_range_total + etcd_mvcc_delete_total + etcd_mvcc_txn_total",
];

/// Metrics that may have no samples here: send failures appear only after a failure, and the gRPC
/// histogram only with `extensive_metrics`.
const OPTIONAL_METRICS: &[&str] = &[
    "etcd_network_peer_sent_failures_total",
    "grpc_server_handling_seconds_bucket",
];

/// Returns the metric names in a PromQL expression.
fn metric_names(expression: &str) -> Vec<&str> {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = expression.split(|c: char| !word(c));
    words
        .filter(|word| {
            ["etcd_", "grpc_server_", "process_"]
                .iter()
                .any(|prefix| word.starts_with(prefix))
        })
        .collect()
}

async fn http_get(addr: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
    stream
        .write_all(
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
                .as_bytes(),
        )
        .await
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (
        status,
        response.split_once("\r\n\r\n").unwrap().1.to_owned(),
    )
}

/// Sums the samples of the metric `name` whose label set contains the substring `labels`.
fn sum_samples(text: &str, name: &str, labels: &str) -> f64 {
    let samples = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let (label, value) = rest.rsplit_once(' ')?;
        ((label.is_empty() || label.starts_with('{')) && label.contains(labels))
            .then(|| value.parse::<f64>().unwrap())
    });
    samples.sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_used_by_etcd_alert_rules_are_exported() {
    let dir = tempfile::tempdir().unwrap();
    let mut stores = start_cluster(dir.path()).await;
    let leader_index = wait_for_leader(&stores).await;
    for n in 0..20 {
        let put = PutReq {
            key: format!("k{n}").into(),
            value: "v".into(),
            ..PutReq::default()
        };
        stores[(leader_index + 1) % 3]
            .kv()
            .txn(
                Txn {
                    success: vec![Op::Put(put)],
                    ..Txn::default()
                },
                None,
            )
            .await
            .unwrap();
    }
    let member_ids: Vec<String> = stores
        .iter()
        .map(|s| format!("{:x}", s.status().borrow().id.get()))
        .collect();
    for (index, store) in stores.iter().enumerate() {
        let addr = store.client_addr().unwrap();
        assert_eq!(
            http_get(addr, "/health").await,
            (200, "{\"health\":\"true\",\"reason\":\"\"}".into())
        );
        let (_, text) = http_get(addr, "/metrics").await;
        for name in RULES.iter().flat_map(|rule| metric_names(rule)) {
            let is_exported = text.lines().any(|line| {
                line.strip_prefix(name)
                    .is_some_and(|rest| rest.starts_with(['{', ' ']))
            });
            // The round-trip time is measured on heartbeats, which only the leader sends.
            let is_leader_only =
                index != leader_index && name.starts_with("etcd_network_peer_round_trip");
            assert!(
                is_exported || is_leader_only || OPTIONAL_METRICS.contains(&name),
                "{name} is not in\n{text}"
            );
        }
        assert_eq!(sum_samples(&text, "etcd_server_has_leader", ""), 1.0);
        assert!(sum_samples(&text, "etcd_server_leader_changes_seen_total", "") >= 1.0);
        assert!(
            sum_samples(&text, "etcd_disk_wal_fsync_duration_seconds_count", "") > 0.0,
            "WAL fsyncs should be counted"
        );
        assert!(
            sum_samples(&text, "etcd_disk_backend_commit_duration_seconds_count", "") > 0.0,
            "backend commits should be counted"
        );
        assert!(
            sum_samples(&text, "etcd_network_peer_sent_bytes_total", "To")
                + sum_samples(&text, "etcd_network_peer_received_bytes_total", "From")
                > 0.0
        );
        if index == leader_index {
            for (peer, id) in member_ids
                .iter()
                .enumerate()
                .filter(|(peer, _)| *peer != leader_index)
            {
                let label = format!("To=\"{id}\"");
                assert!(
                    sum_samples(&text, "etcd_network_peer_sent_bytes_total", &label) > 0.0,
                    "to {peer}: {text}"
                );
            }
            assert!(
                sum_samples(
                    &text,
                    "etcd_network_peer_round_trip_time_seconds_count",
                    "To"
                ) > 0.0,
                "heartbeat round trips should be measured"
            );
        } else {
            let label = format!("From=\"{}\"", member_ids[leader_index]);
            assert!(
                sum_samples(&text, "etcd_network_peer_received_bytes_total", &label) > 0.0,
                "from the leader: {text}"
            );
        }
    }
    // The leader counts send failures to a stopped member under that member's ID.
    let stopped = stores.remove((leader_index + 1) % 3);
    let label = format!("To=\"{:x}\"", stopped.status().borrow().id.get());
    stopped.shutdown().await;
    let index = wait_for_leader(&stores).await;

    let addr = stores[index].client_addr().unwrap();
    eventually("send failures are counted", async || {
        sum_samples(
            &http_get(addr, "/metrics").await.1,
            "etcd_network_peer_sent_failures_total",
            &label,
        ) >= 1.0
    })
    .await;
    for store in stores {
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_listener_serves_only_metrics_and_health() {
    let dir = tempfile::tempdir().unwrap();
    let any_port = ListenUrl::plain(SocketAddr::from(([127, 0, 0, 1], 0)));
    let mut config =
        StoreConfig::single_node("solo", dir.path().join("data"), Arc::new(SystemEnv::new()));
    (
        config.listen_clients,
        config.listen_metrics,
        config.extensive_metrics,
    ) = (vec![any_port, any_port], vec![any_port], true);
    let store = Store::start(config).await.unwrap();
    store
        .status()
        .wait_for(|raft| raft.leader.is_some())
        .await
        .unwrap();
    let [first, second, metrics] = store.listen_addrs()[..] else {
        panic!("expected three listeners")
    };
    for client in [first, second] {
        assert_eq!(http_get(client, "/version").await.0, 200);
    }
    tonic::transport::Endpoint::try_from(format!("http://{second}"))
        .unwrap()
        .connect()
        .await
        .unwrap();
    for (path, status) in [
        ("/metrics", 200),
        ("/health", 200),
        ("/livez", 200),
        ("/readyz?verbose", 200),
        ("/version", 404),
        ("/v3/kv/range", 404),
    ] {
        assert_eq!(http_get(metrics, path).await.0, status, "{path}");
    }
    let mut kv =
        kontiki_proto::etcd::etcdserverpb::kv_client::KvClient::connect(format!("http://{first}"))
            .await
            .unwrap();
    let put = kontiki_proto::etcd::etcdserverpb::PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    kv.put(put).await.unwrap();

    // The call is counted after its last frame is sent, so the client may see the response
    // first.
    eventually("the call's duration is recorded", async || {
        sum_samples(
            &http_get(metrics, "/metrics").await.1,
            "grpc_server_handling_seconds_count",
            "grpc_method=\"Put\"",
        ) >= 1.0
    })
    .await;
    let (_, text) = http_get(metrics, "/metrics").await;
    let labels = "grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"";
    for (name, labels) in [
        ("grpc_server_started_total", labels.to_owned()),
        (
            "grpc_server_handled_total",
            format!("grpc_code=\"OK\",{labels}"),
        ),
        ("grpc_server_msg_received_total", labels.to_owned()),
        ("grpc_server_msg_sent_total", labels.to_owned()),
        (
            "etcd_server_client_requests_total",
            "type=\"unary\",client_api_version=\"unknown\"".to_owned(),
        ),
    ] {
        assert!(
            sum_samples(&text, name, &labels) >= 1.0,
            "{name}{{{labels}}} in\n{text}"
        );
    }
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_memory_is_reported_and_released() {
    let dir = tempfile::tempdir().unwrap();
    let store = super::auth::start_single_node(dir.path(), Default::default()).await;
    for n in 0..4 {
        let put = PutReq {
            key: format!("k{n}").into(),
            value: vec![n; 1 << 20].into(),
            ..PutReq::default()
        };
        store
            .kv()
            .txn(
                Txn {
                    success: vec![Op::Put(put)],
                    ..Txn::default()
                },
                None,
            )
            .await
            .unwrap();
    }
    assert!(
        store.engine_memory_bytes() > 4 << 20,
        "{}",
        store.engine_memory_bytes()
    );
    store.release_memory().await;
    assert!(
        store.engine_memory_bytes() < 2 << 20,
        "{}",
        store.engine_memory_bytes()
    );
    store.shutdown().await;
}
