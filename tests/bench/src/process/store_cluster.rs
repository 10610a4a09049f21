//! The stores under test, and the local clusters of `kontiki store` or etcd that the benchmark
//! starts itself. Started members are stopped when the benchmark exits, for whatever reason.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::cgroup::MemoryCgroup;
use super::procfs;

/// How long a cluster may take to start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a member may take to exit after SIGTERM before it is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Time between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The implementation of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    /// `kontiki store`.
    Kontiki,
    /// A real etcd.
    Etcd,
}

/// A store under test: an external one, or one that the benchmark started.
pub(crate) struct Target {
    /// The name used in reports.
    pub(crate) name: String,
    /// The client endpoints of the members.
    pub(crate) endpoints: Vec<SocketAddr>,
    cluster: Option<LocalCluster>,
}

struct LocalCluster {
    kind: StoreKind,
    binary: PathBuf,
    dir: tempfile::TempDir,
    client_ports: Vec<u16>,
    peer_ports: Vec<u16>,
    members: Vec<Child>,
    options: MemberOptions,
}

/// Additional settings for started members.
#[derive(Default)]
pub(crate) struct MemberOptions {
    pub(crate) extra_args: Vec<String>,
    /// Limits the members' memory, including their page cache.
    pub(crate) cgroup: Option<MemoryCgroup>,
}

pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count)
        .map(|_| Ok(kontiki_local::host::ports::free_address()?.port()))
        .collect()
}

/// Returns the path of the etcd binary: `explicit_path`, or else the first match in `PATH`.
pub(crate) fn find_etcd(explicit_path: Option<&Path>) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = explicit_path.map_or_else(
        || {
            std::env::split_paths(&path)
                .map(|dir| dir.join("etcd"))
                .collect()
        },
        |explicit_path| vec![explicit_path.to_owned()],
    );
    let found = candidates.into_iter().find(|candidate| candidate.is_file());
    found.context(
        "cannot find an etcd binary to compare with: run `apt-get install etcd-server`, \
        or specify one with --etcd",
    )
}

impl Target {
    /// Refers to a store that is already running.
    pub(crate) fn external(name: &str, endpoints: Vec<SocketAddr>) -> Self {
        Self {
            name: name.to_owned(),
            endpoints,
            cluster: None,
        }
    }

    /// Starts a cluster in a new directory under `parent_dir`, and waits until it serves requests.
    pub(crate) async fn start(
        kind: StoreKind,
        binary: PathBuf,
        members: u8,
        parent_dir: &Path,
    ) -> Result<Self> {
        let mut target =
            Self::prepare(kind, binary, members, parent_dir, MemberOptions::default())?;
        target.start_members().await?;
        Ok(target)
    }

    /// Creates the directory and picks the ports of a cluster without starting it. Data can be
    /// placed in [`Target::member_dir_and_peer_url`] before the members start.
    pub(crate) fn prepare(
        kind: StoreKind,
        binary: PathBuf,
        members: u8,
        parent_dir: &Path,
        options: MemberOptions,
    ) -> Result<Self> {
        let name = if kind == StoreKind::Kontiki {
            "kontiki"
        } else {
            "etcd"
        };
        let dir = tempfile::Builder::new()
            .prefix(&format!("bench-{name}-"))
            .tempdir_in(parent_dir);
        let dir =
            dir.with_context(|| format!("cannot create a directory in {}", parent_dir.display()))?;
        let mut ports = free_ports(2 * usize::from(members))?;
        let peer_ports = ports.split_off(usize::from(members));
        let endpoints = ports
            .iter()
            .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, *port)))
            .collect();
        let cluster = LocalCluster {
            kind,
            binary,
            dir,
            client_ports: ports,
            peer_ports,
            members: Vec::new(),
            options,
        };
        Ok(Self {
            name: name.to_owned(),
            endpoints,
            cluster: Some(cluster),
        })
    }

    /// Starts the members, and returns the time until all of them answered a linearizable read.
    pub(crate) async fn start_members(&mut self) -> Result<Duration> {
        let cluster = self
            .cluster
            .as_mut()
            .context("cannot start the members of an external store")?;
        let start = Instant::now();
        cluster.spawn().await?;
        self.wait_ready().await?;
        Ok(start.elapsed())
    }

    /// Returns a member's data directory and peer URL, or `None` for an external store.
    pub(crate) fn member_dir_and_peer_url(&self, member: usize) -> Option<(PathBuf, String)> {
        let cluster = self.cluster.as_ref()?;
        Some((
            cluster.member_dir(member),
            format!("http://127.0.0.1:{}", cluster.peer_ports[member]),
        ))
    }

    /// Waits until every member answers a linearizable read.
    async fn wait_ready(&self) -> Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        for endpoint in &self.endpoints {
            while let Err(error) = linearizable_read(*endpoint).await {
                if Instant::now() > deadline {
                    bail!(
                        "{} at {endpoint} did not become ready: {error:#}",
                        self.name
                    );
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Stops all members and starts them again on their data. Returns the time from the start until
    /// all of them answered a linearizable read.
    pub(crate) async fn restart(&mut self) -> Result<Duration> {
        let cluster = self
            .cluster
            .as_mut()
            .context("cannot restart the members of an external store")?;
        cluster.stop().await?;
        let start = Instant::now();
        cluster.spawn().await?;
        self.wait_ready().await?;
        Ok(start.elapsed())
    }

    /// Stops the members and removes their data.
    pub(crate) async fn stop(mut self) -> Result<()> {
        if let Some(cluster) = &mut self.cluster {
            cluster.stop().await?;
        }
        Ok(())
    }

    /// Returns the process IDs of the members that run on this machine.
    pub(crate) fn pids(&self) -> BTreeSet<u32> {
        self.endpoints
            .iter()
            .filter_map(|endpoint| procfs::listening_pid(*endpoint))
            .collect()
    }

    /// Returns a directory on the store's disk: the cluster's own, or the temporary directory for
    /// an external store.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.cluster
            .as_ref()
            .map_or_else(std::env::temp_dir, |cluster| cluster.dir.path().to_owned())
    }

    /// Returns the leader's endpoint and version.
    pub(crate) async fn leader(&self) -> Result<(SocketAddr, String)> {
        let mut last_error = anyhow::anyhow!("no member reports itself as the leader");
        for endpoint in &self.endpoints {
            match member_status(*endpoint).await {
                Ok(status)
                    if status
                        .header
                        .is_some_and(|header| header.member_id == status.leader) =>
                {
                    return Ok((*endpoint, status.version));
                }
                Ok(_) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error.context(format!(
            "{}: no leader among {:?}",
            self.name, self.endpoints
        )))
    }
}

pub(crate) async fn connect(endpoint: SocketAddr) -> Result<Channel> {
    let config = Endpoint::try_from(format!("http://{endpoint}"))?
        .connect_timeout(Duration::from_secs(2))
        .timeout(Duration::from_secs(5));
    Ok(config.connect().await?)
}

async fn linearizable_read(endpoint: SocketAddr) -> Result<()> {
    let request = pb::RangeRequest {
        key: "ready".into(),
        ..Default::default()
    };
    KvClient::new(connect(endpoint).await?)
        .range(request)
        .await?;
    Ok(())
}

/// Calls a member's `Maintenance.Status`.
pub(crate) async fn member_status(endpoint: SocketAddr) -> Result<pb::StatusResponse> {
    let response = MaintenanceClient::new(connect(endpoint).await?)
        .status(pb::StatusRequest::default())
        .await;
    Ok(response
        .with_context(|| format!("cannot get the status of {endpoint}"))?
        .into_inner())
}

/// Grants `count` leases through a member, and returns their IDs.
pub(crate) async fn grant_leases(endpoint: SocketAddr, count: u32) -> Result<Vec<i64>> {
    let mut client = pb::lease_client::LeaseClient::new(connect(endpoint).await?);
    let mut leases = Vec::new();
    for _ in 0..count {
        let request = pb::LeaseGrantRequest {
            ttl: 600,
            ..Default::default()
        };
        leases.push(client.lease_grant(request).await?.into_inner().id);
    }
    Ok(leases)
}

/// Sends one put with a regular gRPC client to obtain the error message, which the load generator
/// does not decode.
pub(crate) async fn explain_rejection(endpoint: SocketAddr) -> String {
    let request = pb::PutRequest {
        key: "explain".into(),
        ..Default::default()
    };
    let put_result = async {
        KvClient::new(connect(endpoint).await?)
            .put(request)
            .await
            .map_err(anyhow::Error::from)
    };
    put_result.await.map_or_else(
        |error| format!("{error:#}"),
        |_| "a single put succeeds, so the rejections were caused by the load".into(),
    )
}

impl LocalCluster {
    async fn spawn(&mut self) -> Result<()> {
        for member in 0..self.client_ports.len() {
            let log = File::create(self.dir.path().join(format!("m{member}.log")))
                .context("cannot create a member's log file")?;
            let mut command =
                command_killed_with_parent(&self.binary, self.options.cgroup.as_ref()).await;
            command.args(self.member_args(member));
            command
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .kill_on_drop(true)
                .process_group(0);
            self.members.push(
                command
                    .spawn()
                    .with_context(|| format!("cannot start {}", self.binary.display()))?,
            );
        }
        Ok(())
    }

    fn member_args(&self, member: usize) -> Vec<String> {
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let initial_cluster: Vec<String> = self
            .peer_ports
            .iter()
            .enumerate()
            .map(|(n, port)| format!("m{n}={}", url(*port)))
            .collect();
        let client_port = self.client_ports[member];
        let peer_port = self.peer_ports[member];
        let data_dir = self.member_dir(member).to_string_lossy().into_owned();
        let mut args = match self.kind {
            StoreKind::Kontiki => vec![
                "store".into(),
                format!("--listen-client=127.0.0.1:{client_port}"),
                format!("--listen-peer=127.0.0.1:{peer_port}"),
                "--quota-backend-bytes=-1".into(),
            ],
            StoreKind::Etcd => vec![
                format!("--listen-client-urls={}", url(client_port)),
                format!("--advertise-client-urls={}", url(client_port)),
                format!("--listen-peer-urls={}", url(peer_port)),
                format!("--initial-advertise-peer-urls={}", url(peer_port)),
                // The default quota of 2 GiB would abort a long run. It does not affect speed.
                "--quota-backend-bytes=8589934592".into(),
            ],
        };
        args.extend([
            format!("--name=m{member}"),
            format!("--data-dir={data_dir}"),
            format!("--initial-cluster={}", initial_cluster.join(",")),
        ]);
        args.extend(self.options.extra_args.iter().cloned());
        args
    }

    fn member_dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("m{member}"))
    }

    async fn stop(&mut self) -> Result<()> {
        for member in &self.members {
            let pid = member.id().and_then(|pid| i32::try_from(pid).ok());
            if let Some(pid) = pid {
                let _ = nix::sys::signal::kill(
                    nix::unistd::Pid::from_raw(pid),
                    nix::sys::signal::Signal::SIGTERM,
                );
            }
        }
        for mut member in self.members.drain(..) {
            if timeout(SHUTDOWN_TIMEOUT, member.wait()).await.is_err() {
                member.kill().await.context("cannot kill a member")?;
            }
        }
        Ok(())
    }
}

/// Returns a command that the kernel kills when this process exits for any reason. Without
/// `setpriv`, the command is killed only on an orderly exit.
pub(crate) async fn command_killed_with_parent(
    binary: &Path,
    cgroup: Option<&MemoryCgroup>,
) -> Command {
    let probe = Command::new("setpriv")
        .args(["--pdeathsig=KILL", "true"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .await;
    if probe.is_ok_and(|status| status.success()) {
        let mut command = Command::new("setpriv");
        command.arg("--pdeathsig=KILL");
        if let Some(cgroup) = cgroup {
            command.args(cgroup.command_prefix());
        }
        command.arg(binary);
        command
    } else if let Some([first, rest @ ..]) = cgroup.map(MemoryCgroup::command_prefix).as_deref() {
        let mut command = Command::new(first);
        command.args(rest).arg(binary);
        command
    } else {
        Command::new(binary)
    }
}
