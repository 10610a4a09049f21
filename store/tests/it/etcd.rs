//! Runs a real etcd, if one is installed, as the reference for compatibility tests.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use kontiki_proto::etcd::etcdserverpb as pb;
use kontiki_wait::until_ok;
use pb::cluster_client::ClusterClient;

use super::ports::free_ports;

const ETCD: &str = "/usr/bin/etcd";

/// A running etcd process with its own data directory. It is killed on drop.
pub(crate) struct Etcd {
    child: Child,
    _dir: Option<tempfile::TempDir>,
    /// The client address, as `host:port`.
    pub(crate) endpoint: String,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns whether etcd is installed. Records a skipped test if not.
pub(crate) fn has_etcd() -> bool {
    let exists = Path::new(ETCD).exists();
    if !exists {
        kontiki_skip::skip(format_args!("{ETCD} is not installed"));
    }
    exists
}

pub(crate) fn free_port() -> u16 {
    free_ports(1)[0]
}

impl Etcd {
    /// Starts etcd and waits until it serves. Records a skipped test and returns `None` if etcd is
    /// not installed.
    pub(crate) async fn start() -> Option<Self> {
        if !has_etcd() {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let peer_url = format!("http://127.0.0.1:{}", free_port());
        let data_dir = dir.path().join("data");
        Some(Self::start_on(&data_dir, &peer_url, Some(dir)).await)
    }

    /// Starts a single-member etcd on `data_dir`, which may already contain data.
    pub(crate) async fn start_on(
        data_dir: &Path,
        peer_url: &str,
        temp_dir: Option<tempfile::TempDir>,
    ) -> Self {
        let endpoint = format!("127.0.0.1:{}", free_port());
        let client_url = format!("http://{endpoint}");
        let child = Command::new(ETCD)
            .arg("--data-dir")
            .arg(data_dir)
            .args([
                "--listen-client-urls",
                &client_url,
                "--advertise-client-urls",
                &client_url,
            ])
            .args([
                "--listen-peer-urls",
                peer_url,
                "--initial-advertise-peer-urls",
                peer_url,
            ])
            .args([
                "--initial-cluster",
                &format!("default={peer_url}"),
                "--unsafe-no-fsync",
            ])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut etcd = Self {
            child,
            _dir: temp_dir,
            endpoint,
        };
        // etcd listens before it creates its data directory.
        until_ok("the server on this port is the test's etcd", async || {
            etcd.verify_identity(peer_url, data_dir).await
        })
        .await;
        etcd
    }

    /// Checks that the responding server is the etcd that this test started. This runs before any
    /// write, because another process may have taken the port.
    async fn verify_identity(&mut self, peer_url: &str, data_dir: &Path) -> Result<(), String> {
        if let Ok(Some(status)) = self.child.try_wait() {
            return Err(format!("etcd has exited: {status}"));
        }
        if !data_dir.join("member").is_dir() {
            return Err(format!(
                "etcd has created no member directory in {}",
                data_dir.display()
            ));
        }
        let channel = tonic::transport::Endpoint::try_from(format!("http://{}", self.endpoint))
            .map_err(|e| e.to_string())?;
        let channel = channel.connect().await.map_err(|e| e.to_string())?;
        let list = ClusterClient::new(channel)
            .member_list(pb::MemberListRequest::default())
            .await
            .map_err(|e| e.to_string())?;
        let urls: Vec<String> = list
            .into_inner()
            .members
            .into_iter()
            .flat_map(|member| member.peer_ur_ls)
            .collect();
        if urls == [peer_url] {
            Ok(())
        } else {
            Err(format!(
                "the members' peer URLs are {urls:?}, not {peer_url}"
            ))
        }
    }
}

#[tokio::test]
async fn reference_etcd_identity_is_verified_before_use() {
    let Some(mut etcd) = Etcd::start().await else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let dir_error = etcd
        .verify_identity("http://127.0.0.1:1", dir.path())
        .await
        .unwrap_err();
    assert!(
        dir_error.contains("has created no member directory"),
        "{dir_error}"
    );
    std::fs::create_dir(dir.path().join("member")).unwrap();
    let url_error = etcd
        .verify_identity("http://127.0.0.1:1", dir.path())
        .await
        .unwrap_err();
    assert!(url_error.contains("not http://127.0.0.1:1"), "{url_error}");
    etcd.child.kill().unwrap();
    etcd.child.wait().unwrap();
    assert!(
        etcd.verify_identity("", dir.path())
            .await
            .unwrap_err()
            .contains("etcd has exited")
    );
}
