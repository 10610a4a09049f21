//! A cluster of `kontiki up` with one server, which another command starts for one test. It ends
//! with that command.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kontiki_cluster::pki::local_ca::LocalCa;
use tempfile::TempDir;
use tokio::process::Command;

use super::import::import_archives;
use super::layout::Layout;
use crate::launch::cluster::issue_admin;

/// Call [`EphemeralCluster::stop`] before dropping it. Otherwise its processes run until this one
/// exits.
pub struct EphemeralCluster {
    dir: TempDir,
    /// The address of the Kubernetes API.
    pub api: SocketAddr,
    /// The address of the store's etcd port.
    pub store: SocketAddr,
    pub ca_pem: Vec<u8>,
    /// The certificate and key of an administrator.
    pub admin_pem: (Vec<u8>, Vec<u8>),
    pub kubeconfig: PathBuf,
}

async fn run_kontiki(dir: &Path, args: &[&str]) -> Result<()> {
    let output = Command::new(std::env::current_exe()?)
        .args(args)
        .arg("--data-dir")
        .arg(dir)
        .stdin(Stdio::null())
        .output()
        .await
        .context("cannot start the kontiki binary")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let error = stderr.rsplit("error: ").next().unwrap_or_default().trim();
    ensure!(
        output.status.success(),
        "`kontiki {}` failed: {error}",
        args[0]
    );
    Ok(())
}

impl EphemeralCluster {
    /// Starts a cluster with one node, which runs real containers if there are `images` to import.
    ///
    /// # Errors
    /// Fails if the cluster does not become ready. Nothing is left running then.
    pub async fn start(images: Option<&[PathBuf]>) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-").tempdir()?;
        let runtime = if images.is_some() {
            "--runtime=cri"
        } else {
            "--runtime=hollow"
        };
        let owner = format!("--while-process={}", std::process::id());
        let args = [
            "up",
            "--detach",
            "--servers=1",
            "--nodes=1",
            "--any-ports",
            runtime,
            &owner,
        ];
        // Another process can take one of the random ports before the cluster does.
        if run_kontiki(dir.path(), &args).await.is_err() {
            run_kontiki(dir.path(), &["down", "--purge"]).await?;
            run_kontiki(dir.path(), &args).await?;
        }
        let path = dir.path().to_owned();
        let images = images.unwrap_or_default().to_vec();
        let opened = tokio::task::spawn_blocking(move || {
            if !images.is_empty() {
                import_archives(&images, &path, |_, _| {})?;
            }
            Self::read_access(&path)
        });
        match opened.await? {
            Ok(build) => Ok(build(dir)),
            Err(error) => run_kontiki(dir.path(), &["down"]).await.and(Err(error)),
        }
    }

    /// Reads the addresses and credentials. The returned function adds the directory.
    fn read_access(dir: &Path) -> Result<impl FnOnce(TempDir) -> Self + use<>> {
        let layout = Layout::open(dir)?;
        let state = layout.load()?.context("the cluster has no state file")?;
        let server = state
            .servers
            .first()
            .context("the cluster has no server")?
            .clone();
        let ca = LocalCa::open(&layout.pki_dir())?;
        let admin = issue_admin(&ca)?;
        let ca_pem = std::fs::read(ca.ca_cert())?;
        let admin_pem = (std::fs::read(admin.cert)?, std::fs::read(admin.key)?);
        Ok(move |dir| Self {
            dir,
            api: (Ipv4Addr::LOCALHOST, server.api).into(),
            store: (Ipv4Addr::LOCALHOST, server.client).into(),
            ca_pem,
            admin_pem,
            kubeconfig: layout.kubeconfig(),
        })
    }

    /// Returns the cluster's directory, which is removed with it.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// # Errors
    /// Fails if something could not be removed.
    pub async fn stop(self) -> Result<()> {
        run_kontiki(self.dir.path(), &["down", "--purge"]).await
    }
}
