//! A kube-apiserver with its etcd on loopback, and a REST client for it and for Kontiki.

use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use kontiki_tree::Value;
use kontiki_wait::until_ok;
use tokio::process::{Child, Command};

use crate::common::{ADMIN_TOKEN, Server};

pub(super) const JSON: &str = "application/json";

/// The body of a successful response, or the text of an error.
pub(super) type Response<T> = Result<T, String>;

pub(super) struct Client {
    http: reqwest::Client,
    port: u16,
}

impl Client {
    /// Returns a client for the server at `port`, whose certificate is from the CA of `kontiki`.
    pub(super) fn new(kontiki: &Server, port: u16) -> Self {
        let tls = rustls::ClientConfig::clone(kontiki.tls_connector(b"http/1.1", None).config());
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .timeout(Duration::from_secs(60));
        Self {
            http: http.build().unwrap(),
            port,
        }
    }

    pub(super) async fn send(
        &self,
        method: &str,
        path: &str,
        media_type: &str,
        body: Vec<u8>,
    ) -> Response<Vec<u8>> {
        let url = format!("https://127.0.0.1:{}{path}", self.port);
        let request = self
            .http
            .request(method.parse().unwrap(), url)
            .bearer_auth(ADMIN_TOKEN)
            .header("content-type", media_type)
            .header("accept", media_type);
        let response = request.body(body).send().await.map_err(|e| e.to_string())?;
        if response.status().is_success() {
            return Ok(response.bytes().await.unwrap().into());
        }
        let text = response.text().await.unwrap();
        let status: Value = serde_json::from_str(&text).unwrap_or_default();
        Err(status["message"].as_str().unwrap_or(&text).to_owned())
    }

    pub(super) async fn json(&self, method: &str, path: &str, body: &Value) -> Response<Value> {
        let bytes = self
            .send(method, path, JSON, body.to_string().into())
            .await?;
        Ok(serde_json::from_slice(&bytes).unwrap())
    }

    pub(super) async fn get(&self, path: &str) -> Response<Value> {
        let bytes = self.send("GET", path, JSON, Vec::new()).await?;
        Ok(serde_json::from_slice(&bytes).unwrap())
    }
}

/// The processes are killed when this is dropped.
pub(super) struct KubeApiserver {
    pub(super) client: Client,
    _processes: [Child; 2],
    _directory: tempfile::TempDir,
}

impl KubeApiserver {
    /// Starts `binary`, and the `etcd` in the same directory.
    pub(super) async fn start(binary: &Path, kontiki: &Server) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (cert, key) = kontiki.pki.issue("kube-apiserver", &[]);
        let tokens = format!("{ADMIN_TOKEN},admin,,system:masters");
        for (name, content) in [("cert", cert), ("key", key), ("tokens", tokens)] {
            std::fs::write(directory.path().join(name), content).unwrap();
        }
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [etcd, peer, api] = listeners.map(|listener| listener.local_addr().unwrap());
        let etcd_flags = format!(
            "--data-dir=etcd --unsafe-no-fsync --listen-client-urls=http://{etcd} \
             --advertise-client-urls=http://{etcd} --listen-peer-urls=http://{peer}"
        );
        let flags = format!(
            "--etcd-servers=http://{etcd} --bind-address=127.0.0.1 --secure-port={} \
             --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=. \
             --tls-cert-file=cert --tls-private-key-file=key --token-auth-file=tokens \
             --service-account-key-file=cert --service-account-signing-key-file=key \
             --service-account-issuer=test --service-cluster-ip-range=10.96.0.0/16 \
             --allow-privileged --runtime-config=api/all=true --feature-gates={}",
            api.port(),
            newer_feature_gates(binary).await
        );
        let log = directory.path().join("log");
        let log_file = std::fs::File::create(&log).unwrap();
        let spawn = |binary: &Path, flags: &str| {
            Command::new(binary)
                .args(flags.split(' '))
                .current_dir(directory.path())
                .stdout(Stdio::null())
                .stderr(log_file.try_clone().unwrap())
                .kill_on_drop(true)
                .spawn()
                .unwrap()
        };
        let etcd = spawn(&binary.with_file_name("etcd"), &etcd_flags);
        let mut apiserver = spawn(binary, &flags);
        let client = Client::new(kontiki, api.port());
        until_ok("kube-apiserver starts", async || {
            assert!(
                apiserver.try_wait().unwrap().is_none(),
                "kube-apiserver has exited:\n{}",
                std::fs::read_to_string(&log).unwrap()
            );
            client
                .get("/api/v1/namespaces/default/services/kubernetes")
                .await
        })
        .await;
        Self {
            client,
            _processes: [apiserver, etcd],
            _directory: directory,
        }
    }
}

/// Returns the value of `--feature-gates` that enables the gates that Kontiki has built, and that
/// are still off by default in `binary`.
async fn newer_feature_gates(binary: &Path) -> String {
    let help = Command::new(binary).arg("--help").output().await.unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    let is_off = |gate: &&str| {
        let name = format!(":{gate}=");
        help.lines()
            .any(|line| line.contains(&name) && line.contains("default=false"))
    };
    let gates = include_str!("../../../registry/tests/feature_gates.txt").lines();
    let enabled = gates.filter_map(|line| {
        Some(
            line.split_once(" on ")
                .filter(|(_, status)| *status != "missing")?
                .0,
        )
    });
    Vec::from_iter(enabled.filter(is_off).map(|gate| format!("{gate}=true"))).join(",")
}
