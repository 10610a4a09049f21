//! Tests client and peer certificate rotation on running members: existing connections stay open,
//! and new ones use the new certificates.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Kv, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_proto::client::{ClientTls, EtcdKv};
use kontiki_proto::env::SystemEnv;
use kontiki_store::config::{PeerTls, Pem, StoreConfig, TlsOptions};
use kontiki_store::server::{Store, StoreHandle};
use kontiki_wait::in_time;

use super::cluster::start_cluster_with;
use super::member::start_with_lock_retry;
use super::tls::TestCa;

/// Certificate, key and CA files. They are replaced by renaming, as certificate tools do.
struct CertFiles {
    dir: tempfile::TempDir,
}

impl CertFiles {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, pem: &[u8]) {
        let temp_path = self.path("unfinished");
        std::fs::write(&temp_path, pem).unwrap();
        std::fs::rename(temp_path, self.path(name)).unwrap();
    }

    fn issue(&self, name: &str, ca: &TestCa) {
        let (cert, key) = ca.issue();
        self.write(&format!("{name}.crt"), &cert);
        self.write(&format!("{name}.key"), &key);
    }

    fn pem(&self, name: &str) -> Pem {
        Pem::File(self.path(name))
    }

    fn peer_tls(&self) -> PeerTls {
        PeerTls {
            group: None,
            checks_address: false,
            ca: self.pem("ca.crt"),
            cert: self.pem("peer.crt"),
            key: self.pem("peer.key"),
        }
    }
}

fn client(endpoint: &str, ca: &[u8], identity: (Vec<u8>, Vec<u8>), timeout: Duration) -> EtcdKv {
    let tls = ClientTls {
        ca_pem: ca.to_vec(),
        identity: Some(identity),
    };
    EtcdKv::new(
        &[endpoint.to_owned()],
        Some(&tls),
        Arc::new(SystemEnv::new()),
        timeout,
    )
    .unwrap()
}

async fn count_keys(kv: &dyn Kv) -> Result<i64, KvError> {
    Ok(kv.range(RangeReq::new(KeyRange::single("k"))).await?.count)
}

/// Timeouts for a request that must succeed, and for one that must fail.
const SUCCESS_TIMEOUT: Duration = Duration::from_secs(30);
const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_clients_see_rotated_certificates_and_old_connections_survive() {
    let old_ca = TestCa::new();
    let new_ca = TestCa::new();
    let dir = tempfile::tempdir().unwrap();
    let files = CertFiles::new();
    files.write("ca.crt", &old_ca.pem);
    files.issue("server", &old_ca);
    let mut config =
        StoreConfig::single_node("solo", dir.path().join("data"), Arc::new(SystemEnv::new()));
    config.client_tls = Some(
        TlsOptions::new(files.pem("server.crt"), files.pem("server.key"))
            .with_client_ca(files.pem("ca.crt")),
    );
    config.listen_clients[0].tls = true;
    let store = Store::start(config).await.unwrap();
    store
        .status()
        .wait_for(|raft| raft.leader.is_some())
        .await
        .unwrap();
    let endpoint = format!("https://{}", store.client_addr().unwrap());

    let old_client = client(&endpoint, &old_ca.pem, old_ca.issue(), SUCCESS_TIMEOUT);
    assert_eq!(count_keys(&old_client).await.unwrap(), 0);
    files.write("ca.crt", &new_ca.pem);
    files.issue("server", &new_ca);
    let new_client = client(&endpoint, &new_ca.pem, new_ca.issue(), SUCCESS_TIMEOUT);
    assert_eq!(
        count_keys(&new_client).await.unwrap(),
        0,
        "the server trusts the new CA and presents a certificate signed by it"
    );
    assert_eq!(
        count_keys(&old_client).await.unwrap(),
        0,
        "the existing connection stays open"
    );
    let stale_client = client(&endpoint, &old_ca.pem, old_ca.issue(), FAILURE_TIMEOUT);
    assert!(
        count_keys(&stale_client).await.is_err(),
        "the old CA is no longer accepted"
    );

    files.write("server.crt", b"nonsense");
    assert!(
        store.reload_certificates().is_err(),
        "an explicit reload reports the invalid certificate"
    );
    let next_client = client(&endpoint, &new_ca.pem, new_ca.issue(), SUCCESS_TIMEOUT);
    assert_eq!(
        count_keys(&next_client).await.unwrap(),
        0,
        "an invalid certificate does not replace the current one"
    );
    store.shutdown().await;
}

/// Starts three members that use mutual TLS between peers.
async fn start_mtls_cluster(dir: &Path, files: &CertFiles) -> Vec<StoreHandle> {
    start_cluster_with(dir, |config| {
        for url in config.initial_cluster.iter_mut().flat_map(|(_, urls)| urls) {
            *url = url.replacen("http:", "https:", 1);
        }
        config.peer_tls = Some(files.peer_tls());
    })
    .await
}

async fn put_with_retry(stores: &[StoreHandle]) {
    let retry_put = async {
        loop {
            let put = PutReq {
                key: "k".into(),
                value: "v".into(),
                ..PutReq::default()
            };
            match stores[0]
                .kv()
                .txn(
                    Txn {
                        success: vec![Op::Put(put)],
                        ..Txn::default()
                    },
                    None,
                )
                .await
            {
                Ok(_) => return,
                Err(error) => assert!(
                    matches!(
                        error,
                        KvError::NoLeader | KvError::LeaderChanged | KvError::Timeout
                    ),
                    "{error}"
                ),
            }
        }
    };
    in_time("a quorum should accept the write", retry_put).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_rotate_to_a_new_ca() {
    let old_ca = TestCa::new();
    let new_ca = TestCa::new();
    let dir = tempfile::tempdir().unwrap();
    let files = CertFiles::new();
    files.write("ca.crt", &old_ca.pem);
    files.issue("peer", &old_ca);
    let mut stores = start_mtls_cluster(dir.path(), &files).await;
    put_with_retry(&stores).await;
    // Rotate as operators do: trust both CAs, switch to certificates from the new CA, then drop the
    // old CA.
    files.write("ca.crt", &[old_ca.pem.clone(), new_ca.pem.clone()].concat());
    files.issue("peer", &new_ca);
    files.write("ca.crt", &new_ca.pem);
    put_with_retry(&stores).await;
    // A restarted member has no old connections, so both its inbound and outbound connections must
    // work with only the new certificates.
    let stopped = stores.pop().unwrap();
    let (peer, cluster) = {
        let members = stopped.status().borrow().members.clone();
        let peer_addr = members.iter().find(|m| m.name == "m2").unwrap().peer_urls[0]
            .trim_start_matches("https://")
            .to_owned();
        (
            peer_addr.parse::<SocketAddr>().unwrap(),
            members
                .into_iter()
                .map(|m| (m.name, m.peer_urls))
                .collect::<Vec<_>>(),
        )
    };
    stopped.shutdown().await;
    let restarted = start_with_lock_retry(|| {
        let mut config =
            StoreConfig::single_node("m2", dir.path().join("m2"), Arc::new(SystemEnv::new()));
        (config.listen_peer, config.initial_cluster, config.peer_tls) =
            (peer, cluster.clone(), Some(files.peer_tls()));
        config
    })
    .await
    .unwrap();
    put_with_retry(&stores).await;
    let mut status = restarted.status();
    let has_leader = status.wait_for(|raft| raft.leader.is_some());
    in_time("the restarted member should learn the leader", has_leader)
        .await
        .unwrap();
    assert_eq!(count_keys(&*restarted.kv()).await.unwrap(), 1);
    stores.push(restarted);
    for store in stores {
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_connects_with_client_certificate() {
    const ETCDCTL: &str = "/usr/bin/etcdctl";
    if !Path::new(ETCDCTL).exists() {
        kontiki_skip::skip(format_args!("{ETCDCTL} is not installed"));
        return;
    }
    let trusted_ca = TestCa::new();
    let untrusted_ca = TestCa::new();
    let dir = tempfile::tempdir().unwrap();
    let files = CertFiles::new();
    files.write("ca.crt", &trusted_ca.pem);
    for name in ["server", "client"] {
        files.issue(name, &trusted_ca);
    }
    files.issue("stranger", &untrusted_ca);
    let mut config =
        StoreConfig::single_node("solo", dir.path().join("data"), Arc::new(SystemEnv::new()));
    config.client_tls = Some(
        TlsOptions::new(files.pem("server.crt"), files.pem("server.key"))
            .with_client_ca(files.pem("ca.crt")),
    );
    config.listen_clients[0].tls = true;
    let store = Store::start(config).await.unwrap();
    store
        .status()
        .wait_for(|raft| raft.leader.is_some())
        .await
        .unwrap();
    let endpoint = format!("https://{}", store.client_addr().unwrap());
    let ctl = move |cert_name: &str, timeout: Duration, args: &[&str]| {
        let file = |name: &str| files.path(name).into_os_string();
        let mut command = Command::new(ETCDCTL);
        command.env("ETCDCTL_API", "3").args([
            "--endpoints",
            &endpoint,
            &format!("--command-timeout={timeout:?}"),
            &format!("--dial-timeout={timeout:?}"),
        ]);
        command
            .arg("--cacert")
            .arg(file("ca.crt"))
            .arg("--cert")
            .arg(file(&format!("{cert_name}.crt")))
            .arg("--key")
            .arg(file(&format!("{cert_name}.key")));
        command.args(args).output().unwrap()
    };
    tokio::task::spawn_blocking(move || {
        let put = ctl("client", SUCCESS_TIMEOUT, &["put", "k", "v"]);
        assert_eq!(
            String::from_utf8_lossy(&put.stdout),
            "OK\n",
            "{}",
            String::from_utf8_lossy(&put.stderr)
        );
        let health = ctl("client", SUCCESS_TIMEOUT, &["endpoint", "health"]);
        assert!(
            String::from_utf8_lossy(&[health.stdout, health.stderr].concat())
                .contains("is healthy")
        );
        assert!(
            !ctl("stranger", FAILURE_TIMEOUT, &["get", "k"])
                .status
                .success(),
            "a certificate from another CA must be rejected"
        );
    })
    .await
    .unwrap();
    store.shutdown().await;
}
