//! The stores under test, and the local clusters of `kontiki store` or etcd that the benchmark
//! starts itself. Started members are stopped when the benchmark exits, for whatever reason.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use kontiki_local::launch::store::LocalStore;
pub(crate) use kontiki_local::launch::store::StoreKind;
use kontiki_local::launch::wait::retry;
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use super::cgroup::MemoryCgroup;
use super::command::killed_with_parent;
use super::procfs;

/// How long a member may take to start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a member may take to exit after SIGTERM before it is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Time between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A store under test: an external one, or one that the benchmark started.
pub(crate) struct Target {
    /// The name used in reports.
    pub(crate) name: String,
    /// The client endpoints of the members.
    pub(crate) endpoints: Vec<SocketAddr>,
    cluster: Option<LocalCluster>,
}

struct LocalCluster {
    store: LocalStore,
    binary: PathBuf,
    options: MemberOptions,
}

/// Additional settings for started members.
#[derive(Default)]
pub(crate) struct MemberOptions {
    pub(crate) extra_args: Vec<String>,
    /// Limits the members' memory, including their page cache.
    pub(crate) cgroup: Option<MemoryCgroup>,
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
        let store = LocalStore::plan(kind, members.into(), dir)?;
        let endpoints = store.members.iter().map(|member| member.client).collect();
        let cluster = LocalCluster {
            store,
            binary,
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
        cluster.start().await?;
        Ok(start.elapsed())
    }

    /// Returns a member's data directory and peer URL, or `None` for an external store.
    pub(crate) fn member_dir_and_peer_url(&self, member: usize) -> Option<(PathBuf, String)> {
        let member = &self.cluster.as_ref()?.store.members[member];
        Some((member.data_dir.clone(), member.peer_url()))
    }

    /// Stops all members and starts them again on their data. Returns the time from the start until
    /// all of them answered a linearizable read.
    pub(crate) async fn restart(&mut self) -> Result<Duration> {
        let cluster = self
            .cluster
            .as_mut()
            .context("cannot restart the members of an external store")?;
        cluster.stop().await?;
        self.start_members().await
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
            .map_or_else(std::env::temp_dir, |cluster| cluster.store.dir().to_owned())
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

/// Fails if a store holds a Kubernetes cluster, whose API server could not decode a benchmark's keys.
pub(crate) async fn ensure_no_cluster(endpoint: SocketAddr) -> Result<()> {
    let request = pb::RangeRequest {
        key: "/registry/namespaces/default".into(),
        count_only: true,
        ..Default::default()
    };
    let response = KvClient::new(connect(endpoint).await?).range(request).await;
    let response = response.with_context(|| format!("cannot read from {endpoint}"))?;
    anyhow::ensure!(
        response.into_inner().count == 0,
        "the store at {endpoint} holds a Kubernetes cluster, which the benchmark's keys would \
         damage: measure an empty store, or use --start"
    );
    Ok(())
}

/// Calls a member's `Maintenance.Status`.
async fn member_status(endpoint: SocketAddr) -> Result<pb::StatusResponse> {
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
    /// Starts all members, and waits until each answers a linearizable read.
    async fn start(&mut self) -> Result<()> {
        // The default quota of 2 GiB would abort a long run. It does not affect speed.
        let quota = match self.store.kind {
            StoreKind::Kontiki => "--quota-backend-bytes=-1",
            StoreKind::Etcd => "--quota-backend-bytes=8589934592",
        };
        let flags = [&[quota.to_owned()], &self.options.extra_args[..]].concat();
        for index in 0..self.store.members.len() {
            let binary = killed_with_parent(&self.binary, self.options.cgroup.as_ref());
            self.store.start(index, binary, &flags)?;
        }
        for member in &mut self.store.members {
            let endpoint = member.client;
            let serving = retry(READY_TIMEOUT, POLL_INTERVAL, |_| {
                linearizable_read(endpoint)
            });
            if let Some(process) = &mut member.process {
                process
                    .wait_until(Box::pin(serving))
                    .await
                    .with_context(|| {
                        format!(
                            "{} at {endpoint} did not become ready",
                            self.binary.display()
                        )
                    })?;
            }
        }
        Ok(())
    }

    async fn stop(&mut self) -> Result<()> {
        let mut stopping = Vec::new();
        for member in &mut self.store.members {
            stopping.extend(member.process.take().map(|p| p.stop(SHUTDOWN_TIMEOUT)));
        }
        try_join_all(stopping)
            .await
            .context("cannot stop a member")?;
        Ok(())
    }
}
