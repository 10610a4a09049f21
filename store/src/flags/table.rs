//! The table of etcd-compatible flags. It drives parsing, `--help` and the warnings about ignored
//! flags.

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagKind {
    /// `--flag` or `--flag=true`.
    Bool,
    /// A string, with its placeholder for `--help`.
    Text(&'static str),
}

/// Whether a flag is implemented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagSupport {
    /// The flag works as its help text describes.
    Supported,
    /// The flag is accepted but has no effect, for the given reason.
    Ignored(&'static str),
    /// Only the default value is accepted. Any other value is rejected with the given reason.
    Unsupported(&'static str),
}

/// The definition of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flag {
    /// The name without leading dashes.
    pub name: &'static str,
    pub kind: FlagKind,
    /// The default value as text; empty means unset.
    pub default: &'static str,
    pub support: FlagSupport,
    /// The help text. Empty for ignored and unsupported flags, whose reason is shown instead.
    pub help: &'static str,
}

impl Flag {
    /// Returns the name of the environment variable that sets this flag.
    pub fn env_var(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }
}

const fn supported(
    name: &'static str,
    kind: FlagKind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        support: FlagSupport::Supported,
        help,
    }
}

const fn ignored(
    name: &'static str,
    kind: FlagKind,
    default: &'static str,
    reason: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        support: FlagSupport::Ignored(reason),
        help: "",
    }
}

const fn unsupported(
    name: &'static str,
    kind: FlagKind,
    default: &'static str,
    reason: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        support: FlagSupport::Unsupported(reason),
        help: "",
    }
}

use FlagKind::{Bool, Text};

const URLS: FlagKind = Text("URLS");
const FILE: FlagKind = Text("FILE");
const NUMBER: FlagKind = Text("N");
const DURATION: FlagKind = Text("DURATION");

const SIZE_BASED_RETENTION: &str =
    "log retention and snapshots are based on size, not entry count, and need no tuning";
const NO_BACKEND_TUNING: &str =
    "the storage engine batches writes automatically and has no such setting";
const CONTINUOUS_HASH_CHECK: &str =
    "members always compare their data, and one that differs is rebuilt from the others";
const LOGS_TO_STDERR: &str =
    "logs go to standard error; redirect them in the process that starts the store";
const NO_DISCOVERY: &str = "there is no discovery; list the members in --initial-cluster";

/// All flags under their headings, in `--help` order.
pub const FLAG_GROUPS: &[(&str, &[Flag])] = &[
    ("Member", MEMBER_FLAGS),
    ("Consensus", CONSENSUS_FLAGS),
    ("Requests", REQUEST_FLAGS),
    ("Quota and compaction", STORAGE_FLAGS),
    ("TLS", TLS_FLAGS),
    ("Authentication", AUTHENTICATION_FLAGS),
    ("HTTP", HTTP_FLAGS),
    ("Logging", LOG_FLAGS),
    ("Discovery", DISCOVERY_FLAGS),
];

const MEMBER_FLAGS: &[Flag] = &[
    supported(
        "name",
        Text("NAME"),
        "default",
        "Name of this member; must appear in --initial-cluster",
    ),
    supported(
        "data-dir",
        Text("DIR"),
        "",
        "Path to the data directory [default: <name>.etcd]",
    ),
    supported(
        "listen-client-urls",
        URLS,
        "http://localhost:2379",
        "Comma-separated URLs to listen on for clients: http://ip:port or https://ip:port",
    ),
    supported(
        "advertise-client-urls",
        URLS,
        "",
        "Client URLs to advertise [default: the listen URLs]",
    ),
    supported(
        "listen-peer-urls",
        URLS,
        "http://localhost:2380",
        "URLs to listen on for peer traffic",
    ),
    supported(
        "initial-advertise-peer-urls",
        URLS,
        "",
        "Peer URLs to advertise to the other members \
         [default: this member's entry in --initial-cluster, or else the listen URLs]",
    ),
    supported(
        "initial-cluster",
        Text("LIST"),
        "",
        "All members when the cluster is created or joined, as name=peer-url,… \
         [default: only this member]",
    ),
    supported(
        "initial-cluster-state",
        Text("new|existing"),
        "new",
        "Use `existing` to join a cluster to which this member has been added",
    ),
    supported(
        "initial-cluster-token",
        Text("TOKEN"),
        "etcd-cluster",
        "Token that identifies the cluster; members with a different token are rejected",
    ),
    supported(
        "listen-metrics-urls",
        URLS,
        "",
        "Additional URLs that serve only /metrics, /health, /livez and /readyz",
    ),
    supported(
        "config-file",
        FILE,
        "",
        "Read all flags from this YAML file and ignore the command line and environment",
    ),
];

const CONSENSUS_FLAGS: &[Flag] = &[
    supported(
        "heartbeat-interval",
        DURATION,
        "100",
        "Interval between the leader's heartbeats; a bare number is in milliseconds",
    ),
    supported(
        "election-timeout",
        DURATION,
        "1000",
        "Maximum time without a leader before a member starts an election; \
         it waits at least 70% of this. A bare number is in milliseconds",
    ),
    supported(
        "auto-heal",
        DURATION,
        "",
        "Kontiki extension: replace a voter that has been unreachable for this long \
         with a caught-up standby learner [default: never]",
    ),
    ignored("pre-vote", Bool, "true", "pre-vote is always enabled"),
    ignored(
        "strict-reconfig-check",
        Bool,
        "true",
        "membership changes that would lose quorum are always rejected",
    ),
    ignored(
        "initial-election-tick-advance",
        Bool,
        "true",
        "a starting member always waits for a leader's heartbeat",
    ),
    ignored("snapshot-count", NUMBER, "10000", SIZE_BASED_RETENTION),
    ignored(
        "snapshot-catchup-entries",
        NUMBER,
        "5000",
        SIZE_BASED_RETENTION,
    ),
    ignored(
        "max-snapshots",
        NUMBER,
        "5",
        "the store keeps only the current state and no old snapshot files",
    ),
    ignored("max-wals", NUMBER, "5", "WAL segments are recycled"),
    ignored(
        "wal-dir",
        Text("DIR"),
        "",
        "the WAL is in the data directory; to move it, mount a disk at its `log` directory",
    ),
    supported(
        "unsafe-no-fsync",
        Bool,
        "false",
        "Acknowledge writes without an fsync. Only for tests: \
         a crash of the host can lose or corrupt the data",
    ),
    unsupported(
        "force-new-cluster",
        Bool,
        "false",
        "restore the cluster from a snapshot instead",
    ),
];

const REQUEST_FLAGS: &[Flag] = &[
    supported(
        "max-request-bytes",
        Text("BYTES"),
        "1572864",
        "Maximum size of a client request in bytes",
    ),
    supported(
        "max-txn-ops",
        NUMBER,
        "128",
        "Maximum number of operations, and of comparisons, in a transaction",
    ),
    supported(
        "max-concurrent-streams",
        NUMBER,
        "16384",
        "Maximum concurrent streams per client connection, including watches",
    ),
    supported(
        "watch-progress-notify-interval",
        DURATION,
        "10m",
        "Interval between progress notifications on watches that request them; at least 100ms",
    ),
    supported(
        "grpc-keepalive-interval",
        DURATION,
        "30s",
        "Interval between keepalive pings on an idle connection; 0 disables them",
    ),
    supported(
        "grpc-keepalive-timeout",
        DURATION,
        "20s",
        "Time to wait for a keepalive response before closing the connection",
    ),
    ignored(
        "grpc-keepalive-min-time",
        DURATION,
        "5s",
        "clients may ping at any rate; HTTP/2 floods are limited by other means",
    ),
    ignored(
        "warning-apply-duration",
        DURATION,
        "100ms",
        "slow applies are counted in /metrics",
    ),
    ignored(
        "warning-unary-request-duration",
        DURATION,
        "300ms",
        "request latency is reported in /metrics",
    ),
    ignored(
        "compaction-batch-limit",
        NUMBER,
        "1000",
        "compaction runs in batches that need no tuning",
    ),
    ignored(
        "compaction-sleep-interval",
        DURATION,
        "10ms",
        "compaction runs in batches that need no tuning",
    ),
    ignored(
        "backend-batch-interval",
        DURATION,
        "100ms",
        NO_BACKEND_TUNING,
    ),
    ignored("backend-batch-limit", NUMBER, "10000", NO_BACKEND_TUNING),
    ignored(
        "backend-bbolt-freelist-type",
        Text("TYPE"),
        "map",
        NO_BACKEND_TUNING,
    ),
    ignored(
        "bootstrap-defrag-threshold-megabytes",
        NUMBER,
        "0",
        "disk space is reclaimed automatically in the background",
    ),
    ignored(
        "enable-lease-checkpoint",
        Bool,
        "false",
        "a leader change can extend a lease but never shortens it",
    ),
    ignored(
        "enable-lease-checkpoint-persist",
        Bool,
        "false",
        "a leader change can extend a lease but never shortens it",
    ),
    ignored(
        "initial-corrupt-check",
        Bool,
        "false",
        CONTINUOUS_HASH_CHECK,
    ),
    ignored("corrupt-check-time", DURATION, "0s", CONTINUOUS_HASH_CHECK),
    ignored(
        "compact-hash-check-enabled",
        Bool,
        "false",
        CONTINUOUS_HASH_CHECK,
    ),
    ignored(
        "compact-hash-check-time",
        DURATION,
        "1m",
        CONTINUOUS_HASH_CHECK,
    ),
    ignored(
        "feature-gates",
        Text("LIST"),
        "",
        "the features behind etcd's gates are either always enabled or not implemented",
    ),
    ignored(
        "max-learners",
        NUMBER,
        "1",
        "only one learner is allowed at a time, as in etcd",
    ),
    ignored(
        "memory-mlock",
        Bool,
        "false",
        "memory is only used as a bounded cache and does not need to be locked",
    ),
    ignored(
        "txn-mode-write-with-shared-buffer",
        Bool,
        "true",
        "transactions read a consistent snapshot regardless of concurrent writes",
    ),
    ignored(
        "stop-grpc-service-on-defrag",
        Bool,
        "false",
        "reclaiming disk space does not block requests",
    ),
    ignored(
        "downgrade-check-time",
        DURATION,
        "5s",
        "the cluster cannot be downgraded",
    ),
];

const STORAGE_FLAGS: &[Flag] = &[
    supported(
        "quota-backend-bytes",
        Text("BYTES"),
        "0",
        "Maximum store size in bytes; 0 means 2 GiB, and a negative value disables the quota",
    ),
    supported(
        "auto-compaction-mode",
        Text("periodic|revision"),
        "periodic",
        "How to interpret --auto-compaction-retention",
    ),
    supported(
        "auto-compaction-retention",
        Text("N"),
        "0",
        "History to retain: hours, a duration or a number of revisions; 0 retains all",
    ),
];

const TLS_FLAGS: &[Flag] = &[
    supported(
        "cert-file",
        FILE,
        "",
        "Server certificate for client connections (PEM). All TLS files reload on change",
    ),
    supported("key-file", FILE, "", "Private key for --cert-file (PEM)"),
    supported(
        "trusted-ca-file",
        FILE,
        "",
        "CA bundle (PEM); clients must present a certificate issued by one of these CAs",
    ),
    supported(
        "client-cert-auth",
        Bool,
        "false",
        "Require client certificates and use their CN as the user; needs --trusted-ca-file",
    ),
    supported(
        "peer-cert-file",
        FILE,
        "",
        "Certificate for peer connections (PEM)",
    ),
    supported(
        "peer-key-file",
        FILE,
        "",
        "Private key for --peer-cert-file (PEM)",
    ),
    supported(
        "peer-trusted-ca-file",
        FILE,
        "",
        "CA bundle (PEM); peers must present a certificate issued by one of these CAs",
    ),
    ignored(
        "peer-client-cert-auth",
        Bool,
        "false",
        "peers with https URLs always use mutual TLS",
    ),
    supported(
        "tls-min-version",
        Text("TLS1.2|TLS1.3"),
        "TLS1.2",
        "Minimum TLS version for client connections",
    ),
    supported(
        "tls-max-version",
        Text("TLS1.2|TLS1.3"),
        "",
        "Maximum TLS version; TLS1.2 is rejected because TLS 1.3 cannot be disabled",
    ),
    supported(
        "cipher-suites",
        Text("LIST"),
        "",
        "Names of the allowed TLS 1.2 cipher suites [default: all secure suites]",
    ),
    unsupported(
        "auto-tls",
        Bool,
        "false",
        "the store does not generate certificates; use `kontiki up` or your etcd tooling",
    ),
    unsupported(
        "peer-auto-tls",
        Bool,
        "false",
        "the store does not generate certificates; use `kontiki up` or your etcd tooling",
    ),
    ignored(
        "self-signed-cert-validity",
        Text("YEARS"),
        "1",
        "the store does not generate certificates",
    ),
    unsupported(
        "client-crl-file",
        FILE,
        "",
        "certificate revocation lists are not checked",
    ),
    unsupported(
        "peer-crl-file",
        FILE,
        "",
        "certificate revocation lists are not checked",
    ),
    unsupported(
        "client-cert-allowed-hostname",
        Text("NAME"),
        "",
        "any client certificate issued by the trusted CA is accepted",
    ),
    unsupported(
        "peer-cert-allowed-cn",
        Text("NAME"),
        "",
        "any certificate issued by the peer CA is accepted; use a dedicated CA for peers",
    ),
    unsupported(
        "peer-cert-allowed-hostname",
        Text("NAME"),
        "",
        "any certificate issued by the peer CA is accepted; use a dedicated CA for peers",
    ),
    unsupported(
        "client-cert-file",
        FILE,
        "",
        "the client port's certificate (--cert-file) is always used",
    ),
    unsupported(
        "client-key-file",
        FILE,
        "",
        "the client port's certificate (--cert-file) is always used",
    ),
    unsupported(
        "peer-client-cert-file",
        FILE,
        "",
        "members use --peer-cert-file for both incoming and outgoing connections",
    ),
    unsupported(
        "peer-client-key-file",
        FILE,
        "",
        "members use --peer-cert-file for both incoming and outgoing connections",
    ),
    supported(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        "Accept a peer whose address does not match its certificate",
    ),
];

const AUTHENTICATION_FLAGS: &[Flag] = &[
    supported(
        "auth-token",
        Text("SPEC"),
        "simple",
        "Token type: simple, or jwt,sign-method=EdDSA,pub-key=FILE,priv-key=FILE,ttl=10m",
    ),
    supported(
        "auth-token-ttl",
        DURATION,
        "5m",
        "Time after its last use until a simple token expires",
    ),
    supported(
        "bcrypt-cost",
        NUMBER,
        "10",
        "bcrypt cost for password hashes, from 4 to 31; each increment doubles the work",
    ),
];

const HTTP_FLAGS: &[Flag] = &[
    supported(
        "cors",
        Text("ORIGINS"),
        "",
        "Origins allowed to use the HTTP API from a browser (CORS); * allows all",
    ),
    supported(
        "host-whitelist",
        Text("NAMES"),
        "*",
        "Host names accepted in HTTP requests on plaintext ports; * allows any",
    ),
    supported(
        "metrics",
        Text("basic|extensive"),
        "basic",
        "`extensive` adds latency histograms for each gRPC method",
    ),
    supported(
        "listen-client-http-urls",
        URLS,
        "",
        "Additional URLs to listen on for clients; every listener serves both gRPC and HTTP",
    ),
    unsupported(
        "enable-grpc-gateway",
        Bool,
        "true",
        "the JSON gateway is always enabled",
    ),
    ignored(
        "enable-pprof",
        Bool,
        "false",
        "use an external profiler such as perf",
    ),
    ignored(
        "enable-v2",
        Bool,
        "false",
        "the etcd v2 API is not implemented",
    ),
    unsupported(
        "proxy",
        Text("off"),
        "off",
        "there is no proxy mode; every member forwards the requests that it cannot serve",
    ),
    ignored(
        "socket-reuse-port",
        Bool,
        "false",
        "ports are never shared between processes",
    ),
    ignored(
        "socket-reuse-address",
        Bool,
        "false",
        "address reuse is always enabled",
    ),
];

const LOG_FLAGS: &[Flag] = &[
    supported(
        "log-level",
        Text("LEVEL"),
        "info",
        "Log level: debug, info, warn or error; use KONTIKI_LOG or --log for finer control",
    ),
    ignored("logger", Text("zap"), "zap", LOGS_TO_STDERR),
    ignored("log-outputs", Text("LIST"), "default", LOGS_TO_STDERR),
    ignored("log-format", Text("FORMAT"), "json", LOGS_TO_STDERR),
    ignored("enable-log-rotation", Bool, "false", LOGS_TO_STDERR),
    ignored("log-rotation-config-json", Text("JSON"), "", LOGS_TO_STDERR),
    ignored("log-package-levels", Text("LIST"), "", LOGS_TO_STDERR),
    ignored("debug", Bool, "false", "see --log-level"),
    ignored(
        "enable-distributed-tracing",
        Bool,
        "false",
        "see --otlp-endpoint",
    ),
    ignored(
        "distributed-tracing-address",
        Text("ADDR"),
        "",
        "see --otlp-endpoint",
    ),
    ignored(
        "distributed-tracing-service-name",
        Text("NAME"),
        "",
        "see --otlp-endpoint",
    ),
    ignored(
        "distributed-tracing-instance-id",
        Text("ID"),
        "",
        "see --otlp-endpoint",
    ),
    ignored(
        "distributed-tracing-sampling-rate",
        NUMBER,
        "0",
        "see --otlp-endpoint",
    ),
];

const DISCOVERY_FLAGS: &[Flag] = &[
    unsupported("discovery", Text("URL"), "", NO_DISCOVERY),
    unsupported("discovery-srv", Text("DOMAIN"), "", NO_DISCOVERY),
    unsupported("discovery-srv-name", Text("NAME"), "", NO_DISCOVERY),
    unsupported("discovery-token", Text("TOKEN"), "", NO_DISCOVERY),
    unsupported("discovery-endpoints", URLS, "", NO_DISCOVERY),
    ignored(
        "discovery-fallback",
        Text("exit|proxy"),
        "proxy",
        NO_DISCOVERY,
    ),
    ignored("discovery-proxy", Text("URL"), "", NO_DISCOVERY),
];

/// Returns the flags of all groups.
pub fn all_flags() -> impl Iterator<Item = &'static Flag> {
    FLAG_GROUPS.iter().flat_map(|(_, flags)| flags.iter())
}

/// Looks up a flag by its etcd name or its former `experimental-` name.
pub fn find_flag(name: &str) -> Option<&'static Flag> {
    let stable_name = name.strip_prefix("experimental-").unwrap_or(name);
    all_flags().find(|flag| flag.name == stable_name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Flags used by kubeadm, Kubernetes' tests, etcd's end-to-end tests and common Helm charts.
    const REQUIRED_FLAGS: &[&str] = &[
        "name",
        "data-dir",
        "wal-dir",
        "listen-client-urls",
        "advertise-client-urls",
        "listen-client-http-urls",
        "listen-peer-urls",
        "initial-advertise-peer-urls",
        "initial-cluster",
        "initial-cluster-state",
        "initial-cluster-token",
        "listen-metrics-urls",
        "metrics",
        "cert-file",
        "key-file",
        "trusted-ca-file",
        "client-cert-auth",
        "peer-cert-file",
        "peer-key-file",
        "peer-trusted-ca-file",
        "peer-client-cert-auth",
        "auto-tls",
        "peer-auto-tls",
        "cipher-suites",
        "tls-min-version",
        "snapshot-count",
        "heartbeat-interval",
        "election-timeout",
        "quota-backend-bytes",
        "auto-compaction-mode",
        "auto-compaction-retention",
        "max-request-bytes",
        "max-txn-ops",
        "max-concurrent-streams",
        "grpc-keepalive-min-time",
        "grpc-keepalive-interval",
        "grpc-keepalive-timeout",
        "log-level",
        "logger",
        "log-outputs",
        "log-format",
        "strict-reconfig-check",
        "pre-vote",
        "auth-token",
        "bcrypt-cost",
        "auth-token-ttl",
        "force-new-cluster",
        "unsafe-no-fsync",
        "enable-pprof",
        "cors",
        "host-whitelist",
        "feature-gates",
        "watch-progress-notify-interval",
        "experimental-watch-progress-notify-interval",
        "experimental-initial-corrupt-check",
        "config-file",
    ];

    #[test]
    fn commonly_used_etcd_flags_exist() {
        for name in REQUIRED_FLAGS {
            assert!(find_flag(name).is_some(), "--{name}");
        }
        assert_eq!(
            find_flag("experimental-watch-progress-notify-interval").map(|f| f.name),
            Some("watch-progress-notify-interval")
        );
        assert!(find_flag("no-such-flag").is_none());
    }

    #[test]
    fn flags_are_unique_and_documented() {
        let mut names = BTreeSet::new();
        for spec in all_flags() {
            assert!(names.insert(spec.name), "{} is defined twice", spec.name);
            match spec.support {
                FlagSupport::Supported => assert!(!spec.help.is_empty(), "{}", spec.name),
                FlagSupport::Ignored(reason) | FlagSupport::Unsupported(reason) => {
                    assert!(!reason.is_empty() && spec.help.is_empty(), "{}", spec.name)
                }
            }
            assert!(
                spec.kind != FlagKind::Bool || ["true", "false"].contains(&spec.default),
                "{}",
                spec.name
            );
        }
    }
}
