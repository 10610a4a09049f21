//! Reads the host's `resolv.conf`, which pods inherit and the cluster DNS server forwards to.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki_proto::cri as wire;
use parking_lot::Mutex;

use super::blocking;

/// The node's `resolv.conf`, with its contents as of the last reload.
#[derive(Clone, Debug, Default)]
pub struct ResolvConfFile {
    /// The value of `--resolv-conf`.
    path: Option<PathBuf>,
    latest: Arc<Mutex<HostResolvConf>>,
}

impl ResolvConfFile {
    /// Reads the file for the first time. An error is only logged, because running pods do not need
    /// the file. Blocks.
    pub(crate) fn open(path: Option<PathBuf>) -> Self {
        let latest = HostResolvConf::read(path.as_deref())
            .inspect_err(|error| tracing::warn!(%error, "new pods cannot be started"))
            .unwrap_or_default();
        Self {
            path,
            latest: Arc::new(Mutex::new(latest)),
        }
    }

    pub(crate) async fn reload(&self) -> io::Result<()> {
        let path = self.path.clone();
        let latest = blocking::run(move || HostResolvConf::read(path.as_deref())).await?;
        *self.latest.lock() = latest;
        Ok(())
    }

    pub(crate) fn latest(&self) -> HostResolvConf {
        self.latest.lock().clone()
    }
}

/// The host's resolver configuration, as pods inherit it.
#[derive(Clone, Debug, Default)]
pub struct HostResolvConf {
    /// The effective contents of `resolv.conf`.
    pub config: wire::DnsConfig,
    /// Whether `config` differs from `/etc/resolv.conf`, which the runtime copies by default. If
    /// so, pods need an explicit configuration.
    pub needs_override: bool,
    /// What pods on the host network get if the runtime must not copy `/etc/resolv.conf`: another
    /// file was chosen, or it has the search domain `.`, on which musl fails.
    pub(crate) host_network_override: Option<wire::DnsConfig>,
}

impl HostResolvConf {
    /// Builds the configuration from the contents of `/etc/resolv.conf` and of the file in which
    /// systemd-resolved lists its upstream servers. The latter is used if the former names only
    /// loopback servers, which a pod cannot reach from its own network namespace.
    pub fn from_contents(resolv_conf: &str, systemd_resolved: Option<&str>) -> Self {
        let config = parse(resolv_conf);
        let has_root_domain = resolv_conf
            .lines()
            .filter(|line| line.trim_start().starts_with("search"))
            .flat_map(str::split_whitespace)
            .any(|field| field == ".");
        let host_network_override = has_root_domain.then(|| config.clone());
        let is_loopback = |server: &String| {
            server
                .parse::<std::net::IpAddr>()
                .is_ok_and(|ip| ip.is_loopback())
        };
        let is_stub = !config.servers.is_empty() && config.servers.iter().all(is_loopback);
        match systemd_resolved
            .map(parse)
            .filter(|systemd_resolved| is_stub && !systemd_resolved.servers.is_empty())
        {
            Some(config) => Self {
                config,
                needs_override: true,
                host_network_override,
            },
            None => Self {
                config,
                needs_override: has_root_domain,
                host_network_override,
            },
        }
    }

    /// Reads `path`, or else the host's files, which count as empty if they are missing. Blocks.
    pub(crate) fn read(path: Option<&Path>) -> io::Result<Self> {
        if let Some(path) = path {
            let config = parse(&read_text(path)?);
            return Ok(Self {
                host_network_override: Some(config.clone()),
                config,
                needs_override: true,
            });
        }
        let read_optional = |path: &str| match read_text(Path::new(path)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            text => text.map(Some),
        };
        Ok(Self::from_contents(
            &read_optional("/etc/resolv.conf")?.unwrap_or_default(),
            read_optional("/run/systemd/resolve/resolv.conf")?.as_deref(),
        ))
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)
        .map_err(|e| io::Error::new(e.kind(), format!("cannot read {}: {e}", path.display())))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Adds a resolver option, such as `ndots:2`, in place of any earlier one of the same name.
pub(crate) fn set_option(options: &mut Vec<String>, option: String) {
    options.retain(|existing| existing.split(':').next() != option.split(':').next());
    options.push(option);
}

/// Parses a `resolv.conf`.
fn parse(file: &str) -> wire::DnsConfig {
    let mut config = wire::DnsConfig::default();
    for line in file.lines() {
        let mut fields = line.split_ascii_whitespace().map(str::to_owned);
        match fields.next().as_deref() {
            Some("nameserver") => config.servers.extend(fields.next()),
            // The last `search` or `domain` line wins.
            Some("search" | "domain") => {
                config.searches = fields
                    .filter(|domain| domain != ".")
                    .map(|domain| domain.trim_end_matches('.').to_owned())
                    .collect()
            }
            Some("options") => fields.for_each(|option| set_option(&mut config.options, option)),
            _ => {}
        }
    }
    config
}
