//! `kontiki server install --recover`: turns the last surviving server of a cluster that has lost
//! its quorum into the only server of that cluster.
//!
//! This module stops the server, saves a snapshot of its store and moves the store aside. The
//! installation then continues as it does for `--restore`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use kontiki_proto::client::{ClientTls, endpoint};
use kontiki_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{MemberListRequest, StatusRequest};
use tonic::transport::Channel;

use super::installer::Installer;
use super::systemd::systemctl;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::address::local_url;
use kontiki_cluster::host::paths::STORE_DIR;
use kontiki_cluster::lifecycle::installed::InstalledServer;
use kontiki_cluster::pki::certificate::unix_now;
use kontiki_cluster::pki::leaf::LeafCert;
use kontiki_cluster::store::lock::lock_holder_pid;

/// The time that a member has to show that it is running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A recovery in progress. If it is dropped before a new store exists, the old store is put back.
pub(super) struct Recovery {
    pub(super) snapshot: PathBuf,
    /// The highest epoch that the server knew.
    pub(super) previous_epoch: u64,
    store: PathBuf,
    old_store: PathBuf,
}

impl Drop for Recovery {
    fn drop(&mut self) {
        let old_store = self.old_store.display();
        if self.store.exists() {
            eprintln!(
                "the old store is kept in {old_store}, and its snapshot in {}. Delete both once \
                 you have checked the cluster",
                self.snapshot.display()
            );
        } else if let Err(error) = std::fs::rename(&self.old_store, &self.store) {
            eprintln!(
                "cannot move {old_store} back to {}: {error}",
                self.store.display()
            );
        } else if let Err(error) = std::fs::remove_file(&self.snapshot) {
            eprintln!("cannot remove {}: {error}", self.snapshot.display());
        } else {
            eprintln!("the server is stopped, and its store is unchanged");
        }
    }
}

/// A member's name and client URLs.
type MemberUrls = (String, Vec<String>);

fn connect(url: &str, tls: &ClientTls) -> Result<Channel> {
    let endpoint = endpoint(url, Some(tls))?.connect_timeout(PROBE_TIMEOUT);
    Ok(endpoint.timeout(PROBE_TIMEOUT).connect_lazy())
}

/// Fails if another member responds. It could form a quorum with servers that come back, and the
/// nodes would then have two clusters.
async fn ensure_alone(local_name: &str, members: Vec<MemberUrls>, tls: &ClientTls) -> Result<()> {
    let others = members.iter().filter(|(name, _)| name != local_name);
    let probes = others.flat_map(|(name, urls)| {
        urls.iter().map(move |url| async move {
            let mut client = MaintenanceClient::new(connect(url, tls).ok()?);
            match client.status(StatusRequest {}).await {
                Ok(status) => Some(format!(
                    "{name} (Raft index {})",
                    status.get_ref().raft_index
                )),
                // A witness without the CA keys cannot renew its certificate while it is stopped.
                // The alert can arrive through h2, which keeps only the text of an I/O error.
                Err(error) => format!("{error:?}")
                    .contains("CertificateExpired")
                    .then(|| format!("{name} (which rejects this machine's expired certificate)")),
            }
        })
    });
    let running: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    ensure!(
        running.is_empty(),
        "cannot recover while other servers are running: {}. If the cluster has lost its quorum \
         for good, stop all but the server with the highest Raft index, and recover on that one",
        running.join(", ")
    );
    Ok(())
}

/// Fails if this server is running and its cluster needs no recovery.
async fn check_running_server(args: &ServerArgs, tls: &ClientTls) -> Result<()> {
    let local = connect(&local_url("https", args.member.listen_client), tls)?;
    // If the server does not respond, its members are checked after they were read from its disk.
    let Ok(list) = ClusterClient::new(local)
        .member_list(MemberListRequest::default())
        .await
    else {
        return Ok(());
    };
    let members = list.into_inner().members;
    ensure!(
        members
            .iter()
            .any(|member| member.name != args.member.name && !member.is_learner),
        "the cluster needs no recovery: this server is its only voter"
    );
    let members = members
        .into_iter()
        .map(|member| (member.name, member.client_ur_ls));
    ensure_alone(&args.member.name, members.collect(), tls).await
}

/// Stops the server, and leaves its data directory with a snapshot in place of the store.
pub(super) async fn prepare(
    installer: &mut Installer<ServerArgs>,
    has_recovery_key: bool,
) -> Result<Recovery> {
    let mut args = installer.service_args()?;
    // A witness may be given this flag only because it becomes a server.
    args.security.encrypt_ca_keys = false;
    let data_dir = args.member.data_dir.clone();
    let store = data_dir.join(STORE_DIR);
    ensure!(
        installer.is_reinstall && store.exists(),
        "cannot recover: there is no installed server's store in {}. Run this command on the \
         surviving server, or use --restore with a backup",
        store.display()
    );
    let installed = InstalledServer::open(&mut args)?
        .context("the settings do not describe an installed server")?;
    ensure!(
        installed.cas().has_keys()
            || has_recovery_key
            || args.security.encryption_provider_config.is_some(),
        "cannot recover: this witness has the CA keys only encrypted. Add --recovery-key-file \
         FILE, and the servers' --encryption-provider-config if they had one. Nothing was changed"
    );
    let tls = LeafCert::STORE.client_tls(&installed.dir)?;
    check_running_server(&args, &tls).await?;
    if !installer.args.no_service {
        systemctl(&["stop", "kontiki-server.service"])?;
    }
    if let Some(pid) = lock_holder_pid(&store)? {
        bail!("cannot recover while the server is running: stop process {pid} first");
    }
    let now = unix_now();
    let snapshot = data_dir.join(format!("before-recovery-{now}.db"));
    save_snapshot(&args, &store, &snapshot, &tls)
        .await
        .context("the server is stopped, and its store is unchanged")?;
    let old_store = data_dir.join(format!("before-recovery-{now}"));
    std::fs::rename(&store, &old_store)
        .with_context(|| format!("cannot move {} away", store.display()))?;
    if args.machine.witness {
        eprintln!(
            "this witness becomes a full server. It does not have the settings of the lost \
             servers, and nodes do not know its address: afterwards, run `kontiki agent install \
             --join THIS_SERVER` on each node, and log in again"
        );
        installer.settings.remove("witness");
    }
    Ok(Recovery {
        snapshot,
        previous_epoch: installed.supersession.latest(),
        store,
        old_store,
    })
}

async fn save_snapshot(
    args: &ServerArgs,
    store: &Path,
    snapshot: &Path,
    tls: &ClientTls,
) -> Result<()> {
    let members = kontiki_store::snapshot::offline::save(store, snapshot).await?;
    let members = members
        .into_iter()
        .map(|member| (member.name, member.client_urls));
    if let Err(error) = ensure_alone(&args.member.name, members.collect(), tls).await {
        std::fs::remove_file(snapshot)
            .with_context(|| format!("{error}; also, cannot remove {}", snapshot.display()))?;
        return Err(error);
    }
    eprintln!("saved this server's data as {}", snapshot.display());
    Ok(())
}
