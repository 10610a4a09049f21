//! Converts flag values to a [`StoreConfig`], with warnings about flags that are ignored.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;

use kontiki_machinery::duration_flags;

use super::table::{FlagKind, FlagSupport};
use super::{FlagError, FlagValues, value};
use crate::auth::AuthOptions;
use crate::config::{
    ConnectionOptions, HttpAccess, ListenUrl, PeerTls, Pem, RequestLimits, StoreConfig, TlsOptions,
    TlsVersions,
};
use crate::raft::membership::identity::has_identity;
use crate::raft::node::Timings;
use crate::write::compactor::CompactionMode;

/// etcd's log levels and the corresponding `tracing` levels.
const LOG_LEVELS: &[(&str, &str)] = &[
    ("debug", "debug"),
    ("info", "info"),
    ("warn", "warn"),
    ("error", "error"),
    ("dpanic", "error"),
    ("panic", "error"),
    ("fatal", "error"),
];

/// The same upper limit as in etcd.
const MAX_ELECTION_TIMEOUT_MS: u64 = 50_000;

/// The result of converting flags to a configuration.
pub struct ParsedFlags {
    pub config: StoreConfig,
    /// Messages to log about flags that were set but are ignored or unsafe, with the reason.
    pub warnings: Vec<String>,
}

/// Returns the `tracing` level for `--log-level`.
///
/// # Errors
/// Returns [`FlagError::Value`] for an unknown level.
pub fn log_level(flags: &FlagValues) -> Result<&'static str, FlagError> {
    let requested = flags.get("log-level");
    let mapped = LOG_LEVELS
        .iter()
        .find(|(etcd_level, _)| *etcd_level == requested)
        .map(|(_, tracing_level)| *tracing_level);
    mapped.ok_or_else(|| flags.invalid_value("log-level", "use debug, info, warn or error"))
}

/// Builds a member's configuration from flags. Its only I/O is to check whether the data directory
/// is already initialized.
///
/// # Errors
/// Returns a [`FlagError`] that names the flag and says how to fix it.
pub fn apply(flags: &FlagValues, env: Arc<dyn Env>) -> Result<ParsedFlags, FlagError> {
    let mut warnings = check_ignored_flags(flags)?;
    let unsafe_no_fsync = bool_flag(flags, "unsafe-no-fsync")?;
    if unsafe_no_fsync {
        warnings.push(
            "--unsafe-no-fsync is set: a crash of the host can lose or corrupt the data".into(),
        );
    }
    log_level(flags)?;
    let name = non_empty_flag(flags, "name")?;
    let data_dir_flag = flags.get("data-dir");
    let data_dir = if data_dir_flag.is_empty() {
        PathBuf::from(format!("{name}.etcd"))
    } else {
        PathBuf::from(data_dir_flag)
    };
    let listen_peers = listen_urls_flag(flags, "listen-peer-urls")?;
    let Some(listen_peer) = listen_peers.first() else {
        return Err(flags.invalid_value("listen-peer-urls", "at least one address is required"));
    };
    let initial_cluster = initial_members(
        flags,
        name,
        &listen_peers,
        has_identity(&data_dir.join("store")),
    )?;
    let (listen_clients, advertise_client_urls) = client_urls(flags)?;
    let join = match flags.get("initial-cluster-state") {
        "new" => false,
        "existing" => true,
        _ => return Err(flags.invalid_value("initial-cluster-state", "use new or existing")),
    };
    let config = StoreConfig {
        name: name.to_owned(),
        // Use a subdirectory, as `kontiki server` does.
        data_dir: data_dir.join("store"),
        unsafe_no_fsync,
        listen_clients,
        listen_metrics: listen_urls_flag(flags, "listen-metrics-urls")?,
        advertise_client_urls,
        listen_peer: listen_peer.addr,
        extra_listen_peers: listen_peers
            .iter()
            .skip(1)
            .map(|listen| listen.addr)
            .collect(),
        cluster_token: non_empty_flag(flags, "initial-cluster-token")?.to_owned(),
        join,
        client_tls: client_tls(flags)?,
        peer_tls: peer_tls(flags, &initial_cluster, &listen_peers)?,
        initial_cluster,
        connections: ConnectionOptions {
            keepalive_interval: duration_flag(flags, "grpc-keepalive-interval")?,
            keepalive_timeout: duration_flag(flags, "grpc-keepalive-timeout")?,
            max_streams: u32::try_from(u64_flag(flags, "max-concurrent-streams")?)
                .unwrap_or(u32::MAX),
            ..ConnectionOptions::default()
        },
        request_limits: RequestLimits {
            max_request_bytes: usize::try_from(u64_flag(flags, "max-request-bytes")?)
                .unwrap_or(usize::MAX),
            max_txn_ops: usize::try_from(u64_flag(flags, "max-txn-ops")?).unwrap_or(usize::MAX),
        },
        http_access: http_access(flags),
        extensive_metrics: match flags.get("metrics") {
            "basic" => false,
            "extensive" => true,
            _ => return Err(flags.invalid_value("metrics", "use basic or extensive")),
        },
        timings: timings(flags)?,
        progress_notify_interval: duration_flag(flags, "watch-progress-notify-interval")?,
        quota_backend_bytes: flags
            .get("quota-backend-bytes")
            .parse()
            .map_err(|_| flags.invalid_value("quota-backend-bytes", "must be a whole number"))?,
        auto_compaction_mode: match flags.get("auto-compaction-mode") {
            "periodic" => CompactionMode::Periodic,
            "revision" => CompactionMode::Revision,
            _ => {
                return Err(flags.invalid_value("auto-compaction-mode", "use periodic or revision"));
            }
        },
        auto_compaction_retention: flags.get("auto-compaction-retention").to_owned(),
        auto_heal_timeout: if flags.get("auto-heal").is_empty() {
            None
        } else {
            Some(positive_duration_flag(flags, "auto-heal")?)
        },
        auth: AuthOptions {
            token: flags.get("auth-token").to_owned(),
            token_ttl: duration_flags::parse_duration(flags.get("auth-token-ttl"))
                .map_err(|reason| flags.invalid_value("auth-token-ttl", reason))?,
            bcrypt_cost: u32::try_from(u64_flag(flags, "bcrypt-cost")?).unwrap_or(u32::MAX),
            client_cert_auth: bool_flag(flags, "client-cert-auth")?,
        },
        ..StoreConfig::single_node(name, data_dir, env)
    };
    config
        .validate()
        .map_err(|error| FlagError::Conflict(error.to_string()))?;
    Ok(ParsedFlags { config, warnings })
}

/// Checks the flags that have no effect. Returns a warning for each ignored flag with a non-default
/// value, and fails if an unsupported flag has one.
fn check_ignored_flags(flags: &FlagValues) -> Result<Vec<String>, FlagError> {
    let mut warnings = Vec::new();
    for (flag, raw, origin) in flags.entries() {
        if flag.kind == FlagKind::Bool {
            value::parse_bool(raw).map_err(|reason| flags.invalid_value(flag.name, reason))?;
        }
        let is_non_default = raw != flag.default
            && (flag.kind != FlagKind::Bool
                || value::parse_bool(raw) != value::parse_bool(flag.default));
        match flag.support {
            FlagSupport::Ignored(reason) if is_non_default => {
                warnings.push(format!("--{}={raw} is ignored: {reason}", flag.name))
            }
            FlagSupport::Unsupported(reason) if is_non_default => {
                return Err(FlagError::Unsupported {
                    name: flag.name.into(),
                    value: raw.into(),
                    origin: origin.clone(),
                    reason,
                });
            }
            FlagSupport::Supported | FlagSupport::Ignored(_) | FlagSupport::Unsupported(_) => {}
        }
    }
    if !flags.unknown_env_vars.is_empty() {
        warnings.push(format!(
            "ignoring environment variables that match no flag: {}",
            flags.unknown_env_vars.join(", ")
        ));
    }
    Ok(warnings)
}

fn non_empty_flag<'a>(flags: &'a FlagValues, name: &'static str) -> Result<&'a str, FlagError> {
    let raw = flags.get(name);
    if raw.is_empty() {
        Err(flags.invalid_value(name, "must not be empty"))
    } else {
        Ok(raw)
    }
}

fn u64_flag(flags: &FlagValues, name: &'static str) -> Result<u64, FlagError> {
    flags
        .get(name)
        .parse()
        .map_err(|_| flags.invalid_value(name, "must be a whole number"))
}

fn millis_flag(flags: &FlagValues, name: &'static str) -> Result<u64, FlagError> {
    duration_flags::parse_millis(flags.get(name))
        .map_err(|reason| flags.invalid_value(name, reason))
}

fn bool_flag(flags: &FlagValues, name: &'static str) -> Result<bool, FlagError> {
    value::parse_bool(flags.get(name)).map_err(|reason| flags.invalid_value(name, reason))
}

fn duration_flag(flags: &FlagValues, name: &'static str) -> Result<Duration, FlagError> {
    duration_flags::parse_duration_or_nanos(flags.get(name))
        .map_err(|reason| flags.invalid_value(name, reason))
}

fn positive_duration_flag(flags: &FlagValues, name: &'static str) -> Result<Duration, FlagError> {
    let parsed = duration_flag(flags, name)?;
    if parsed.is_zero() {
        Err(flags.invalid_value(name, "must be greater than zero"))
    } else {
        Ok(parsed)
    }
}

/// Parses a list of listen URLs. A bare `host:port`, which Kontiki's own flags accept, means
/// plaintext.
fn listen_urls_flag(flags: &FlagValues, name: &'static str) -> Result<Vec<ListenUrl>, FlagError> {
    let mut seen = BTreeSet::new();
    let mut listeners = Vec::new();
    for item in value::split_list(flags.get(name)) {
        let url = if item.contains("://") {
            item.to_owned()
        } else {
            format!("http://{item}")
        };
        let listen: ListenUrl = url
            .parse()
            .map_err(|e: crate::config::ListenUrlError| flags.invalid_value(name, e.to_string()))?;
        if listen.addr.port() != 0 && !seen.insert(listen.addr) {
            return Err(flags.invalid_value(name, format!("{} is listed twice", listen.addr)));
        }
        listeners.push(listen);
    }
    Ok(listeners)
}

/// Returns the client listeners and the URLs to advertise.
fn client_urls(flags: &FlagValues) -> Result<(Vec<ListenUrl>, Vec<String>), FlagError> {
    let mut listeners = listen_urls_flag(flags, "listen-client-urls")?;
    let mut advertised = advertised_urls(flags)?;
    for http_listener in listen_urls_flag(flags, "listen-client-http-urls")? {
        if http_listener.addr.port() != 0
            && listeners
                .iter()
                .any(|listen| listen.addr == http_listener.addr)
        {
            return Err(flags.invalid_value(
                "listen-client-http-urls",
                format!(
                    "{} is already in --listen-client-urls, which also serves HTTP",
                    http_listener.addr
                ),
            ));
        }
        if advertised.is_empty() {
            // By default, advertise only the listeners on which clients expect gRPC.
            advertised = listeners.iter().map(ToString::to_string).collect();
        }
        listeners.push(http_listener);
    }
    Ok((listeners, advertised))
}

fn advertised_urls(flags: &FlagValues) -> Result<Vec<String>, FlagError> {
    let urls = value::split_list(flags.get("advertise-client-urls"));
    if let Some(invalid) = urls
        .iter()
        .find(|url| !url.starts_with("http://") && !url.starts_with("https://"))
    {
        return Err(flags.invalid_value(
            "advertise-client-urls",
            format!("{invalid:?} is not an http or https URL"),
        ));
    }
    Ok(urls
        .into_iter()
        .map(|url| url.trim_end_matches('/').to_owned())
        .collect())
}

/// Returns the initial members, and checks that this member's entry matches
/// `--initial-advertise-peer-urls`.
///
/// The check is skipped if the member already has data, because its stored membership takes
/// precedence and the bootstrap flags may be out of date.
fn initial_members(
    flags: &FlagValues,
    name: &str,
    listen_peers: &[ListenUrl],
    has_data: bool,
) -> Result<Vec<(String, Vec<String>)>, FlagError> {
    let own_urls: Vec<String> = value::split_list(flags.get("initial-advertise-peer-urls"))
        .into_iter()
        .map(|url| url.trim_end_matches('/').into())
        .collect();
    let mut members = value::parse_members(flags.get("initial-cluster"))
        .map_err(|reason| flags.invalid_value("initial-cluster", reason))?;
    if has_data && !own_urls.is_empty() && !members.is_empty() {
        members.retain(|(member, _)| member != name);
        members.push((name.to_owned(), own_urls));
        return Ok(members);
    }
    if members.is_empty() {
        let own_urls = if own_urls.is_empty() {
            listen_peers
                .iter()
                .map(|listen| listen.to_string().replace("127.0.0.1", "localhost"))
                .collect()
        } else {
            own_urls
        };
        return Ok(vec![(name.to_owned(), own_urls)]);
    }
    let Some((_, urls)) = members.iter().find(|(member, _)| member == name) else {
        return Err(flags.invalid_value(
            "initial-cluster",
            format!("does not include this member (--name={name})"),
        ));
    };
    let to_set = |urls: &[String]| urls.iter().cloned().collect::<BTreeSet<_>>();
    if !own_urls.is_empty() && to_set(&own_urls) != to_set(urls) {
        let reason = format!(
            "must match this member's URLs in --initial-cluster ({})",
            urls.join(",")
        );
        return Err(flags.invalid_value("initial-advertise-peer-urls", reason));
    }
    Ok(members)
}

fn pem_flag(flags: &FlagValues, name: &'static str) -> Option<Pem> {
    let path = flags.get(name);
    (!path.is_empty()).then(|| Pem::File(PathBuf::from(path)))
}

fn client_tls(flags: &FlagValues) -> Result<Option<TlsOptions>, FlagError> {
    let ca_bundle = pem_flag(flags, "trusted-ca-file");
    if bool_flag(flags, "client-cert-auth")? && ca_bundle.is_none() {
        return Err(flags.invalid_value(
            "client-cert-auth",
            "requires --trusted-ca-file, the CA bundle for client certificates",
        ));
    }
    let versions = match flags.get("tls-min-version") {
        "TLS1.2" | "" => TlsVersions::Tls12AndUp,
        "TLS1.3" => TlsVersions::Tls13Only,
        _ => {
            return Err(flags.invalid_value(
                "tls-min-version",
                "use TLS1.2 or TLS1.3; older versions are insecure",
            ));
        }
    };
    if !matches!(flags.get("tls-max-version"), "" | "TLS1.3") {
        return Err(flags.invalid_value("tls-max-version", "TLS 1.3 cannot be disabled"));
    }
    let ciphers = value::split_list(flags.get("cipher-suites"))
        .into_iter()
        .map(str::to_owned)
        .collect();
    match (pem_flag(flags, "cert-file"), pem_flag(flags, "key-file")) {
        (None, None) if ca_bundle.is_some() => {
            Err(flags.invalid_value("trusted-ca-file", "requires --cert-file and --key-file"))
        }
        (None, None) => Ok(None),
        (Some(cert), Some(key)) => Ok(Some(TlsOptions {
            client_ca: ca_bundle,
            versions,
            ciphers,
            ..TlsOptions::new(cert, key)
        })),
        (Some(_), None) => Err(flags.invalid_value("cert-file", "requires --key-file")),
        (None, Some(_)) => Err(flags.invalid_value("key-file", "requires --cert-file")),
    }
}

/// Returns the peer TLS settings if any peer URL uses `https`.
fn peer_tls(
    flags: &FlagValues,
    cluster: &[(String, Vec<String>)],
    listen: &[ListenUrl],
) -> Result<Option<PeerTls>, FlagError> {
    let urls = cluster.iter().flat_map(|(_, urls)| urls);
    let uses_tls = listen.iter().any(|listen| listen.tls)
        || urls.clone().any(|url| url.starts_with("https://"));
    let has_bare_address = listen.iter().any(|listen| {
        !listen.tls
            && flags.is_set("listen-peer-urls")
            && listen.addr.port() != 0
            && !flags.get("listen-peer-urls").contains("://")
    });
    if !uses_tls {
        return Ok(None);
    }
    if !has_bare_address
        && (listen.iter().any(|listen| !listen.tls)
            || urls.clone().any(|url| url.starts_with("http://")))
    {
        let reason = "peer URLs must be either all https or all http";
        return Err(FlagError::Conflict(format!(
            "--listen-peer-urls={}, --initial-cluster={}: {reason}",
            flags.get("listen-peer-urls"),
            flags.get("initial-cluster")
        )));
    }
    match (
        pem_flag(flags, "peer-trusted-ca-file"),
        pem_flag(flags, "peer-cert-file"),
        pem_flag(flags, "peer-key-file"),
    ) {
        (Some(ca), Some(cert), Some(key)) => Ok(Some(PeerTls {
            ca,
            cert,
            key,
            group: None,
            checks_address: !bool_flag(flags, "peer-skip-client-san-verification")?,
        })),
        _ => Err(FlagError::Conflict(
            "https peer URLs need --peer-trusted-ca-file, --peer-cert-file and --peer-key-file"
                .into(),
        )),
    }
}

fn http_access(flags: &FlagValues) -> HttpAccess {
    let items = |name| {
        value::split_list(flags.get(name))
            .into_iter()
            .map(str::to_owned)
            .collect::<Vec<String>>()
    };
    let hosts = items("host-whitelist");
    HttpAccess {
        cors_origins: items("cors"),
        allowed_hosts: if hosts.iter().any(|host| host == "*") {
            Vec::new()
        } else {
            hosts
        },
    }
}

fn timings(flags: &FlagValues) -> Result<Timings, FlagError> {
    let heartbeat = millis_flag(flags, "heartbeat-interval")?;
    let election = millis_flag(flags, "election-timeout")?;
    if heartbeat == 0 {
        return Err(flags.invalid_value("heartbeat-interval", "must be greater than zero"));
    }
    if election < heartbeat.saturating_mul(5) {
        return Err(flags.invalid_value(
            "election-timeout",
            format!("must be at least five times --heartbeat-interval ({heartbeat} ms)"),
        ));
    }
    if election > MAX_ELECTION_TIMEOUT_MS {
        return Err(flags.invalid_value(
            "election-timeout",
            format!("must be at most {MAX_ELECTION_TIMEOUT_MS} ms"),
        ));
    }
    let max_election = Duration::from_millis(election);
    let request_timeout = Duration::from_secs(5) + max_election * 2;
    Ok(Timings {
        heartbeat: Duration::from_millis(heartbeat),
        election: (max_election * 7 / 10, max_election),
        request: request_timeout,
        ..Timings::default()
    })
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    fn parse_flags(line: &str) -> FlagValues {
        let pairs = line
            .split_whitespace()
            .map(|flag| flag.split_once('=').unwrap_or((flag, "true")));
        FlagValues::collect(pairs.map(|(n, v)| (n.to_owned(), v.to_owned())), [], |_| {
            Err(std::io::ErrorKind::NotFound.into())
        })
        .unwrap()
    }

    fn config_for(line: &str) -> StoreConfig {
        apply(&parse_flags(line), Arc::new(SystemEnv::new()))
            .map_err(|e| e.to_string())
            .unwrap()
            .config
    }

    fn error_for(line: &str) -> String {
        apply(&parse_flags(line), Arc::new(SystemEnv::new()))
            .err()
            .expect(line)
            .to_string()
    }

    #[test]
    fn defaults_match_etcd() {
        let config = config_for("");
        assert_eq!(
            (config.name.as_str(), config.data_dir),
            ("default", PathBuf::from("default.etcd/store"))
        );
        assert_eq!(
            config.listen_clients,
            ["http://127.0.0.1:2379".parse().unwrap()]
        );
        assert_eq!(
            config.initial_cluster,
            [(
                "default".to_owned(),
                vec!["http://localhost:2380".to_owned()]
            )]
        );
        assert_eq!(config.timings, Timings::default());
        assert_eq!(
            (config.request_limits, config.connections),
            (RequestLimits::default(), ConnectionOptions::default())
        );
        assert_eq!(config.progress_notify_interval, Duration::from_secs(600));
        assert!(
            !config.join
                && config.client_tls.is_none()
                && config.peer_tls.is_none()
                && config.http_access == HttpAccess::default()
        );
        assert!(!config.auth.client_cert_auth);
    }

    #[test]
    fn peer_addresses_are_checked_unless_skipped() {
        let tls = "listen-peer-urls=https://127.0.0.1:2380 \
            initial-advertise-peer-urls=https://127.0.0.1:2380 \
            peer-cert-file=/c peer-key-file=/k peer-trusted-ca-file=/ca";
        let checks = |line: &str| config_for(line).peer_tls.unwrap().checks_address;
        assert!(checks(tls));
        assert!(!checks(&format!(
            "{tls} peer-skip-client-san-verification=true"
        )));
    }

    #[test]
    fn kubeadm_flags_are_accepted() {
        let config = config_for(
            "name=m1 listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 \
             advertise-client-urls=https://10.0.0.1:2379 listen-peer-urls=https://10.0.0.1:2380 \
             initial-advertise-peer-urls=https://10.0.0.1:2380 data-dir=/var/lib/etcd \
             cert-file=/c key-file=/k trusted-ca-file=/ca client-cert-auth=true \
             peer-cert-file=/pc peer-key-file=/pk peer-trusted-ca-file=/pca \
             peer-client-cert-auth=true snapshot-count=10000 \
             listen-metrics-urls=http://127.0.0.1:2381 feature-gates=InitialCorruptCheck=true \
             watch-progress-notify-interval=5s \
             initial-cluster=m0=https://10.0.0.2:2380,m1=https://10.0.0.1:2380 \
             initial-cluster-state=existing",
        );
        assert_eq!(
            (
                config.listen_clients.len(),
                config.listen_metrics.len(),
                config.initial_cluster.len()
            ),
            (2, 1, 2)
        );
        assert!(
            config.join
                && config.auth.client_cert_auth
                && config.client_tls.unwrap().client_ca.is_some()
        );
        assert_eq!(config.peer_tls.unwrap().cert, Pem::File("/pc".into()));
        assert_eq!(config.progress_notify_interval, Duration::from_secs(5));
    }

    #[test]
    fn invalid_flags_suggest_a_fix() {
        for (line, expected) in [
            ("client-cert-auth", "--trusted-ca-file"),
            ("cert-file=/c", "--key-file"),
            (
                "listen-client-urls=https://127.0.0.1:1",
                "needs a certificate",
            ),
            (
                "listen-client-urls=127.0.0.1:1,http://127.0.0.1:1",
                "listed twice",
            ),
            ("listen-client-urls=http://example.com:1", "IP address"),
            ("advertise-client-urls=example.com:1", "not an http"),
            (
                "name=x initial-cluster=a=http://h:1",
                "does not include this member (--name=x)",
            ),
            (
                "name=a initial-cluster=a=http://h:1 initial-advertise-peer-urls=http://h:2",
                "must match this member's URLs",
            ),
            ("initial-cluster-state=old", "new or existing"),
            (
                "listen-peer-urls=https://127.0.0.1:1",
                "--peer-trusted-ca-file",
            ),
            (
                "name=a initial-cluster=a=https://h:1,b=http://h:2",
                "all https or all http",
            ),
            ("election-timeout=300", "five times --heartbeat-interval"),
            ("election-timeout=99999", "50000"),
            ("election-timeout=1m", "50000"),
            // Five times this value wraps around to 4.
            (
                "heartbeat-interval=3689348814741910324",
                "five times --heartbeat-interval",
            ),
            ("heartbeat-interval=fast", "not a duration"),
            ("max-request-bytes=999999999999", "between 1 byte"),
            ("watch-progress-notify-interval=1ms", "100 ms"),
            ("metrics=all", "basic or extensive"),
            ("log-level=loud", "debug, info"),
            ("client-cert-auth=perhaps", "true or false"),
            ("tls-min-version=TLS1.0", "insecure"),
            ("client-crl-file=/crl", "revocation lists"),
            ("auto-tls", "does not generate certificates"),
            ("discovery=http://x", "no discovery"),
        ] {
            let output = error_for(line);
            assert!(output.contains(expected), "{line}: {output}");
        }
    }

    #[test]
    fn fsync_is_off_only_on_request_and_with_a_warning() {
        for (line, is_off) in [
            ("", false),
            ("unsafe-no-fsync=false", false),
            ("unsafe-no-fsync", true),
        ] {
            let parsed = apply(&parse_flags(line), Arc::new(SystemEnv::new())).unwrap();
            assert_eq!(parsed.config.unsafe_no_fsync, is_off, "{line}");
            assert_eq!(parsed.warnings.len(), usize::from(is_off), "{line}");
        }
    }

    #[test]
    fn envtest_flags_are_accepted() {
        let config = config_for(
            "unsafe-no-fsync listen-peer-urls=http://localhost:0 grpc-keepalive-interval=0s \
             listen-client-http-urls=http://127.0.0.1:1",
        );
        let clients: Vec<String> = config
            .listen_clients
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(clients, ["http://127.0.0.1:2379", "http://127.0.0.1:1"]);
        assert_eq!(config.advertise_client_urls, ["http://127.0.0.1:2379"]);
        assert!(
            error_for("listen-client-http-urls=http://127.0.0.1:2379").contains("also serves HTTP")
        );
    }

    #[test]
    fn initialized_member_may_change_peer_url() {
        let dir = tempfile::tempdir().unwrap();
        let line = format!(
            "name=a data-dir={} initial-cluster=a=http://h:1,b=http://i:1 \
             initial-advertise-peer-urls=http://h:2",
            dir.path().display()
        );
        assert!(error_for(&line).contains("must match this member's URLs"));
        std::fs::create_dir(dir.path().join("store")).unwrap();
        std::fs::write(dir.path().join("store/identity"), "").unwrap();
        let member = |name: &str, url: &str| (name.to_owned(), vec![url.to_owned()]);
        assert_eq!(
            config_for(&line).initial_cluster,
            [member("b", "http://i:1"), member("a", "http://h:2")]
        );
    }

    #[test]
    fn ignored_flags_produce_warnings() {
        let warnings = |line| {
            apply(&parse_flags(line), Arc::new(SystemEnv::new()))
                .map_err(|e| e.to_string())
                .unwrap()
                .warnings
        };
        assert!(
            warnings("snapshot-count=10000 logger=zap pre-vote=true auto-tls=false proxy=off")
                .is_empty(),
            "default values cause no warnings"
        );
        let output = warnings("snapshot-count=5 enable-pprof");
        assert_eq!(output.len(), 2);
        assert!(
            output[0].starts_with("--snapshot-count=5 is ignored: "),
            "{output:?}"
        );
    }

    /// A supported flag that does not affect the configuration would make `--help` wrong.
    #[test]
    fn supported_flags_affect_config() {
        let overrides: &[(&str, &str)] = &[
            ("name", "n"),
            ("data-dir", "/d"),
            ("listen-client-urls", "http://127.0.0.1:1"),
            ("advertise-client-urls", "http://a:1"),
            ("listen-peer-urls", "http://127.0.0.1:1"),
            ("initial-advertise-peer-urls", "http://a:1"),
            ("initial-cluster", "default=http://a:1"),
            ("initial-cluster-state", "existing"),
            ("initial-cluster-token", "t"),
            ("listen-metrics-urls", "http://127.0.0.1:1"),
            ("heartbeat-interval", "50"),
            ("election-timeout", "2000"),
            ("max-request-bytes", "1"),
            ("max-txn-ops", "1"),
            ("max-concurrent-streams", "1"),
            ("watch-progress-notify-interval", "1s"),
            ("grpc-keepalive-interval", "1s"),
            ("grpc-keepalive-timeout", "1s"),
            ("listen-client-http-urls", "http://127.0.0.1:1"),
            ("cors", "*"),
            ("host-whitelist", "a"),
            ("metrics", "extensive"),
            ("auto-heal", "1m"),
            ("quota-backend-bytes", "-1"),
            ("auto-compaction-mode", "revision"),
            ("auto-compaction-retention", "1"),
            ("auth-token", "jwt,sign-method=HS256,priv-key=secret"),
            ("auth-token-ttl", "60"),
            ("bcrypt-cost", "12"),
            ("unsafe-no-fsync", "true"),
        ];
        let fingerprint = |line: &str| {
            let c = config_for(line);
            let peers = (
                &c.listen_peer,
                &c.extra_listen_peers,
                &c.initial_cluster,
                &c.cluster_token,
                c.join,
            );
            let clients = (
                &c.listen_clients,
                &c.listen_metrics,
                &c.advertise_client_urls,
                &c.connections,
                &c.request_limits,
                &c.http_access,
            );
            let space = (
                c.quota_backend_bytes,
                c.auto_compaction_mode,
                &c.auto_compaction_retention,
                &c.auth,
            );
            format!(
                "{:?}",
                (
                    &c.name,
                    &c.data_dir,
                    peers,
                    clients,
                    &c.timings,
                    c.progress_notify_interval,
                    c.extensive_metrics,
                    c.auto_heal_timeout,
                    c.unsafe_no_fsync,
                    space
                )
            )
        };
        for (name, value) in overrides {
            assert_ne!(
                fingerprint(&format!("{name}={value}")),
                fingerprint(""),
                "--{name}"
            );
        }
        // These flags are covered by the tests above, or take effect before a configuration exists.
        let tested_elsewhere = [
            "config-file",
            "log-level",
            "cert-file",
            "key-file",
            "trusted-ca-file",
            "client-cert-auth",
            "peer-cert-file",
            "peer-key-file",
            "peer-trusted-ca-file",
            "peer-skip-client-san-verification",
            "tls-min-version",
            "tls-max-version",
            "cipher-suites",
        ];
        for spec in super::super::all_flags().filter(|spec| spec.support == FlagSupport::Supported)
        {
            assert!(
                tested_elsewhere.contains(&spec.name)
                    || overrides.iter().any(|(name, _)| *name == spec.name),
                "--{} is not covered by a test",
                spec.name
            );
        }
    }
}
