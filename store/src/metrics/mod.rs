//! Prometheus metrics of the store, named so that etcd's dashboards and alerts work.
//!
//! An etcd metric that this store cannot measure is omitted rather than estimated.
//!
//! - [`meter`]: wrappers that measure the WAL's disk, the storage engine and the peer transport.
//! - [`process`]: the standard `process_*` metrics.

pub mod meter;
pub mod process;

use kontiki_base::invariant::violation_counts;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{EncodeLabel as _, EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

/// Labels that identify a gRPC method, as in go-grpc-prometheus.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RpcLabels {
    /// `unary`, `server_stream`, `client_stream` or `bidi_stream`.
    pub grpc_type: &'static str,
    /// Such as `etcdserverpb.KV`.
    pub grpc_service: String,
    /// Such as `Range`.
    pub grpc_method: String,
}

/// Labels of a completed gRPC call.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct HandledLabels {
    /// The status code, spelled as in grpc-go.
    pub grpc_code: &'static str,
    /// `unary`, `server_stream`, `client_stream` or `bidi_stream`.
    pub grpc_type: &'static str,
    /// Such as `etcdserverpb.KV`.
    pub grpc_service: String,
    /// Such as `Range`.
    pub grpc_method: String,
}

/// Labels of `etcd_server_client_requests_total`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ClientLabels {
    /// `unary` or `stream`.
    pub r#type: &'static str,
    /// The client's API version, such as `3.5`, or `unknown`.
    pub client_api_version: String,
}

/// The `To` label (capitalized, as in etcd): the ID of the destination member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ToPeer(pub u64);

/// The `From` label: the ID of the source member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FromPeer(pub u64);

impl EncodeLabelSet for ToPeer {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> Result<(), std::fmt::Error> {
        ("To", format!("{:x}", self.0)).encode(encoder.encode_label())
    }
}

impl EncodeLabelSet for FromPeer {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> Result<(), std::fmt::Error> {
        ("From", format!("{:x}", self.0)).encode(encoder.encode_label())
    }
}

/// Creates a histogram with etcd's disk latency buckets, from 1 ms to 8 s.
fn disk_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 14))
}

/// Creates a histogram with etcd's peer round-trip time buckets.
fn round_trip_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 16))
}

/// Creates a histogram with Prometheus' default buckets.
fn rpc_histogram() -> Histogram {
    Histogram::new([
        0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    ])
}

type Histograms<L> = Family<L, Histogram, fn() -> Histogram>;

/// Gauge values that are sampled at scrape time instead of being updated continuously.
#[derive(Clone, Debug, Default)]
pub struct MetricsSample {
    pub has_leader: bool,
    pub is_leader: bool,
    pub is_learner: bool,
    pub member_id: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Size on disk in bytes.
    pub size: u64,
    /// The part of `size` that holds live data.
    pub in_use: u64,
    /// The backend quota in bytes.
    pub quota: u64,
    /// The current revision.
    pub revision: i64,
    /// The compact revision.
    pub compact: i64,
    /// The revision up to which compacted history has been removed from disk.
    pub gc_revision: i64,
}

// Each field takes exactly one line of doc comment, which is also the metric's HELP text.
macro_rules! metrics {
    ($(
        #[doc = $doc:literal]
        $field:ident: $kind:ident = $name:literal;
    )*) => {
        /// Counters and gauges of one member.
        #[derive(Debug)]
        pub struct Metrics {
            registry: Registry,
            $(#[doc = $doc] pub $field: $kind,)*
            /// gRPC calls started.
            pub started: Family<RpcLabels, Counter>,
            /// gRPC calls completed.
            pub handled: Family<HandledLabels, Counter>,
            /// gRPC messages received from clients.
            pub received: Family<RpcLabels, Counter>,
            /// gRPC messages sent to clients.
            pub sent: Family<RpcLabels, Counter>,
            /// gRPC call latency; `None` unless extensive metrics are enabled.
            pub handling: Option<Histograms<RpcLabels>>,
            /// Requests by client API version.
            pub client_requests: Family<ClientLabels, Counter>,
            /// WAL fsync latency.
            pub fsync: Histogram,
            /// Storage engine commit latency.
            pub commit: Histogram,
            /// Heartbeat round-trip time.
            pub round_trip: Histograms<ToPeer>,
            /// Bytes sent to peers.
            pub peer_sent: Family<ToPeer, Counter>,
            /// Bytes received from peers.
            pub peer_received: Family<FromPeer, Counter>,
            /// Messages that could not be sent to peers.
            pub peer_failures: Family<ToPeer, Counter>,
        }

        impl Metrics {
            /// Registers all metrics. `extensive` adds gRPC latency histograms.
            pub fn new(extensive: bool) -> Self {
                let mut registry = Registry::default();
                $(
                    let $field = $kind::default();
                    registry.register($name, help($doc), $field.clone());
                )*
                Self {
                    $($field,)*
                    started: Family::default(),
                    handled: Family::default(),
                    received: Family::default(),
                    sent: Family::default(),
                    handling: extensive.then(|| Histograms::new_with_constructor(rpc_histogram)),
                    client_requests: Family::default(),
                    fsync: disk_histogram(),
                    commit: disk_histogram(),
                    round_trip: Histograms::new_with_constructor(round_trip_histogram),
                    peer_sent: Family::default(),
                    peer_received: Family::default(),
                    peer_failures: Family::default(),
                    registry,
                }
                .register_families()
            }
        }
    };
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new(false)
    }
}

/// Strips the trailing period from a HELP text, because the registry appends one.
fn help(text: &str) -> &str {
    text.trim().trim_end_matches('.')
}

metrics! {
    /// Whether a leader exists: 1 if it does, 0 otherwise.
    has_leader: Gauge = "etcd_server_has_leader";
    /// Whether this member is a leader.
    is_leader: Gauge = "etcd_server_is_leader";
    /// Whether this member is a learner.
    is_learner: Gauge = "etcd_server_is_learner";
    /// Leader changes seen.
    leader_changes: Counter = "etcd_server_leader_changes_seen";
    /// Total number of Raft entries committed.
    committed: Gauge = "etcd_server_proposals_committed_total";
    /// Total number of Raft entries applied.
    applied: Gauge = "etcd_server_proposals_applied_total";
    /// Proposals waiting to be committed.
    proposals_pending: Gauge = "etcd_server_proposals_pending";
    /// Proposals that failed.
    proposals_failed: Counter = "etcd_server_proposals_failed";
    /// Read index requests that failed.
    reads_failed: Counter = "etcd_server_read_indexes_failed";
    /// Size of the database on disk, in bytes.
    size: Gauge = "etcd_mvcc_db_total_size_in_bytes";
    /// Size of the database that is logically in use, in bytes.
    size_in_use: Gauge = "etcd_mvcc_db_total_size_in_use_in_bytes";
    /// Current backend storage quota size in bytes.
    quota: Gauge = "etcd_server_quota_backend_bytes";
    /// Range requests served by this member.
    ranges: Counter = "etcd_mvcc_range";
    /// Puts served by this member.
    puts: Counter = "etcd_mvcc_put";
    /// Delete requests served by this member.
    deletes: Counter = "etcd_mvcc_delete";
    /// Transactions served by this member.
    txns: Counter = "etcd_mvcc_txn";
    /// The current revision of the store.
    revision: Gauge = "etcd_debugging_mvcc_current_revision";
    /// The revision of the last compaction.
    compact: Gauge = "etcd_debugging_mvcc_compact_revision";
    /// Revision up to which compacted history has been deleted; may lag the compact revision.
    swept: Gauge = "kontiki_store_gc_revision";
    /// Moving average of recent WAL fsync latency, in microseconds.
    recent_sync: Gauge = "kontiki_store_recent_fsync_microseconds";
    /// Events sent to watchers.
    events: Counter = "etcd_debugging_mvcc_events";
    /// Number of watchers.
    watchers: Gauge = "etcd_debugging_mvcc_watcher_total";
    /// Number of watch streams.
    watch_streams: Gauge = "etcd_debugging_mvcc_watch_stream_total";
    /// Times that a watcher fell back to reading history.
    slow_watchers: Counter = "kontiki_store_watchers_lagged";
    /// Times that a watch stream's queue was full.
    overflows: Counter = "kontiki_store_watch_queue_overflows";
    /// Leases granted.
    leases_granted: Counter = "etcd_debugging_lease_granted";
    /// Leases revoked.
    leases_revoked: Counter = "etcd_debugging_lease_revoked";
    /// Leases renewed.
    leases_renewed: Counter = "etcd_debugging_lease_renewed";
    /// Leases expired.
    leases_expired: Counter = "etcd_debugging_server_lease_expired";
    /// Bytes received from clients.
    client_received_bytes: Counter = "etcd_network_client_grpc_received_bytes";
    /// Bytes sent to clients.
    client_sent_bytes: Counter = "etcd_network_client_grpc_sent_bytes";
    /// Heartbeats that could not be sent.
    heartbeat_failures: Counter = "etcd_server_heartbeat_send_failures";
    // Gauges, because the registry appends `_total` to counters and etcd's names lack it here.
    /// Learners promoted.
    promote_successes: Gauge = "etcd_server_learner_promote_successes";
    /// Health checks passed.
    health_success: Gauge = "etcd_server_health_success";
    /// Health checks failed.
    health_failures: Gauge = "etcd_server_health_failures";
}

impl Metrics {
    /// Registers the histograms and the metrics that have labels.
    fn register_families(mut self) -> Self {
        let registry = &mut self.registry;
        registry.register(
            "grpc_server_started",
            "RPCs started on the server",
            self.started.clone(),
        );
        registry.register(
            "grpc_server_handled",
            "RPCs completed on the server",
            self.handled.clone(),
        );
        registry.register(
            "grpc_server_msg_received",
            "RPC stream messages received on the server",
            self.received.clone(),
        );
        registry.register(
            "grpc_server_msg_sent",
            "gRPC stream messages sent by the server",
            self.sent.clone(),
        );
        if let Some(handling) = &self.handling {
            registry.register(
                "grpc_server_handling_seconds",
                "Latency of gRPC calls handled by the server",
                handling.clone(),
            );
        }
        registry.register(
            "etcd_server_client_requests",
            "Client requests per client version",
            self.client_requests.clone(),
        );
        registry.register(
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of WAL fsync calls",
            self.fsync.clone(),
        );
        registry.register(
            "etcd_disk_backend_commit_duration_seconds",
            "Latency of storage engine commits",
            self.commit.clone(),
        );
        registry.register(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time between peers",
            self.round_trip.clone(),
        );
        registry.register(
            "etcd_network_peer_sent_bytes",
            "Bytes sent to peers",
            self.peer_sent.clone(),
        );
        registry.register(
            "etcd_network_peer_received_bytes",
            "Bytes received from peers",
            self.peer_received.clone(),
        );
        registry.register(
            "etcd_network_peer_sent_failures",
            "Failed sends to peers",
            self.peer_failures.clone(),
        );
        self
    }

    /// Initializes a method's counters to zero, so that rate queries work before the first call.
    pub fn init_rpc_counters(&self, rpc: &RpcLabels, codes: impl Iterator<Item = &'static str>) {
        for family in [&self.started, &self.received, &self.sent] {
            drop(family.get_or_create(rpc));
        }
        for grpc_code in codes {
            let RpcLabels {
                grpc_type,
                grpc_service,
                grpc_method,
            } = rpc.clone();
            drop(self.handled.get_or_create(&HandledLabels {
                grpc_code,
                grpc_type,
                grpc_service,
                grpc_method,
            }));
        }
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn encode_text(&self, sample: &MetricsSample) -> String {
        let to_gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.has_leader.set(sample.has_leader.into());
        self.is_leader.set(sample.is_leader.into());
        self.is_learner.set(sample.is_learner.into());
        self.committed.set(to_gauge(sample.committed));
        self.applied.set(to_gauge(sample.applied));
        self.size.set(to_gauge(sample.size));
        self.size_in_use.set(to_gauge(sample.in_use));
        self.quota.set(to_gauge(sample.quota));
        self.revision.set(sample.revision);
        self.compact.set(sample.compact);
        self.swept.set(sample.gc_revision);
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = encode_registry(&mut text, &self.registry);
        let _ = encode_registry(&mut text, &labeled_gauges(sample.member_id));
        process::write_metrics(&mut text);
        let _ = encode_eof(&mut text);
        text
    }
}

/// Returns the gauges that carry their information in a label.
fn labeled_gauges(member_id: u64) -> Registry {
    type Gauges = Family<[(&'static str, String); 1], Gauge>;
    let with_label = |label, value: &str| {
        let family = Gauges::default();
        family.get_or_create(&[(label, value.to_owned())]).set(1);
        family
    };
    let cluster_version = ETCD_CLUSTER_VERSION
        .rsplit_once('.')
        .map_or("", |(minor, _)| minor);
    let mut registry = Registry::default();
    registry.register(
        "etcd_server_id",
        "Server or member ID in hexadecimal format",
        with_label("server_id", &format!("{member_id:x}")),
    );
    registry.register(
        "etcd_server_version",
        "Which version is running",
        with_label("server_version", ETCD_VERSION),
    );
    registry.register(
        "etcd_cluster_version",
        "Which version is running",
        with_label("cluster_version", cluster_version),
    );
    let violations = Gauges::default();
    for (invariant, count) in violation_counts().filter(|(_, count)| *count > 0) {
        let labels = [("invariant", invariant.id().to_owned())];
        violations.get_or_create(&labels).set(count.cast_signed());
    }
    registry.register(
        "kontiki_invariant_broken",
        "Number of violations of each invariant that was violated",
        violations,
    );
    registry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_match_etcd() {
        let metrics = Metrics::default();
        metrics.leader_changes.inc();
        metrics.puts.inc_by(3);
        metrics.health_success.inc();
        let rpc = RpcLabels {
            grpc_type: "unary",
            grpc_service: "etcdserverpb.KV".into(),
            grpc_method: "Put".into(),
        };
        metrics.started.get_or_create(&rpc).inc();
        let text = metrics.encode_text(&MetricsSample {
            has_leader: true,
            applied: 7,
            member_id: 255,
            gc_revision: 5,
            ..MetricsSample::default()
        });
        for line in [
            "etcd_server_has_leader 1",
            "etcd_server_leader_changes_seen_total 1",
            "etcd_server_proposals_applied_total 7",
            "etcd_mvcc_put_total 3",
            "etcd_server_health_success 1",
            "etcd_server_health_failures 0",
            "etcd_server_learner_promote_successes 0",
            "kontiki_store_gc_revision 5",
            "kontiki_store_recent_fsync_microseconds 0",
            "etcd_server_id{server_id=\"ff\"} 1",
            "grpc_server_started_total{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"} \
             1",
        ] {
            assert!(
                text.lines().any(|l| l == line),
                "{line:?} is not in\n{text}"
            );
        }
        assert!(text.ends_with("# EOF\n") && text.matches("# EOF").count() == 1);
    }
}
