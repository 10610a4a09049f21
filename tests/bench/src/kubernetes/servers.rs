//! The API servers that the benchmark starts itself: a Kontiki server, and a kube-apiserver with
//! its etcd. All of them stop when the benchmark exits.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_cluster::client::rest::{KubeClient, Method};
use kontiki_cluster::host::files::read_file;
use kontiki_cluster::pki::leaf::CertFiles;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::{MASTERS_GROUP, Subject};
use kontiki_proto::client::ClientTls;
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::process::cgroup::MemoryCgroup;
use crate::process::store_cluster;
use crate::process::store_cluster::{StoreKind, Target};

/// Set in the environment of the process that was re-executed in its own network namespace.
const IN_NETNS_ENV: &str = "KONTIKI_BENCH_APART";
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// Selects the servers to start.
#[derive(Debug, clap::Args)]
pub(super) struct StartArgs {
    /// Start one Kontiki server in a temporary directory, and measure it
    #[arg(long = "start", id = "start", conflicts_with_all = ["kubeconfig", "context", "vs"])]
    pub(super) wanted: bool,

    /// With --start: also start this kube-apiserver binary, and compare with it. Everything then
    /// runs in a network namespace that has only a loopback interface
    #[arg(long, value_name = "FILE", requires = "start")]
    kube_apiserver: Option<PathBuf>,

    /// The etcd binary for that kube-apiserver [default: etcd in PATH]
    #[arg(long, value_name = "FILE", requires = "kube_apiserver")]
    etcd: Option<PathBuf>,

    /// With --start: run the Kontiki server in a cgroup with this memory limit, in MiB. Requires
    /// root
    #[arg(long, value_name = "MIB", requires = "start")]
    memory: Option<u32>,

    /// With --start: additional flags for `kontiki server`
    #[arg(last = true, value_name = "FLAGS", requires = "start")]
    flags: Vec<String>,
}

/// The started processes and their files.
pub(super) struct Servers {
    children: Vec<Child>,
    etcd: Option<Target>,
    cgroup: Option<MemoryCgroup>,
    ca: PathBuf,
    files: CertFiles,
    dir: tempfile::TempDir,
}

pub(super) async fn is_kontiki(kube: &KubeClient) -> Result<bool> {
    let version = kube.get("/version").await?;
    let version = version["gitVersion"].as_str();
    Ok(version.is_some_and(|version| version.contains("kontiki")))
}

/// Re-executes this command in an isolated network namespace, because a kube-apiserver dials
/// addresses of its cluster on its own.
async fn enter_network_namespace() -> Result<()> {
    if std::env::var_os(IN_NETNS_ENV).is_none() {
        let mut command = std::process::Command::new("unshare");
        command
            .arg("--net")
            .args((!nix::unistd::geteuid().is_root()).then_some("--map-root-user"));
        let error = command
            .arg(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .env(IN_NETNS_ENV, "1")
            .exec();
        return Err(error)
            .context("cannot run unshare (util-linux) to create the network namespace");
    }
    let status = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status()
        .await
        .context("cannot run ip (iproute2)")?;
    ensure!(
        status.success(),
        "cannot bring up the loopback interface in the new network namespace"
    );
    Ok(())
}

impl Servers {
    /// Creates the directory, certificates and cgroup, without starting any server.
    pub(super) async fn prepare(start: &StartArgs) -> Result<Self> {
        if start.kube_apiserver.is_some() {
            enter_network_namespace().await?;
        }
        let dir = tempfile::Builder::new()
            .prefix("bench-kube-")
            .tempdir()
            .context("cannot create a temporary directory")?;
        let local_ca = LocalCa::open(dir.path())?;
        let names = vec!["127.0.0.1".into(), "localhost".into()];
        let files = local_ca.issue(
            "bench",
            &Subject {
                user: "bench".into(),
                groups: vec![MASTERS_GROUP.into()],
                names,
            },
        )?;
        let cgroup = start
            .memory
            .map(|mebibytes| MemoryCgroup::new(u64::from(mebibytes) << 20))
            .transpose()?;
        Ok(Self {
            children: Vec::new(),
            etcd: None,
            cgroup,
            ca: local_ca.ca_cert(),
            files,
            dir,
        })
    }

    /// Starts the servers. Returns a client for Kontiki, then one for the kube-apiserver with the
    /// process ID of its etcd.
    pub(super) async fn start(
        &mut self,
        start: &StartArgs,
    ) -> Result<Vec<(KubeClient, Option<u32>)>> {
        let mut clients = vec![(self.start_kontiki(&start.flags).await?, None)];
        if let Some(binary) = &start.kube_apiserver {
            let etcd = Target::start(
                StoreKind::Etcd,
                store_cluster::find_etcd(start.etcd.as_deref())?,
                1,
                self.dir.path(),
            )
            .await?;
            clients.push((
                self.start_kube_apiserver(binary, &etcd).await?,
                etcd.pids().first().copied(),
            ));
            self.etcd = Some(etcd);
        }
        Ok(clients)
    }

    async fn start_kontiki(&mut self, flags: &[String]) -> Result<KubeClient> {
        let ports = store_cluster::free_ports(3)?;
        let mut command = store_cluster::command_killed_with_parent(
            &std::env::current_exe()?,
            self.cgroup.as_ref(),
        )
        .await;
        command
            .args(["server", "--name=bench", "--data-dir=data"])
            .arg(format!(
                "--initial-cluster=bench=https://127.0.0.1:{}",
                ports[2]
            ));
        command.args(
            ["api", "client", "peer"]
                .iter()
                .zip(&ports)
                .map(|(listener, port)| format!("--listen-{listener}=127.0.0.1:{port}")),
        );
        command
            .arg("--ca")
            .arg(&self.ca)
            .arg("--cert")
            .arg(&self.files.cert)
            .arg("--key")
            .arg(&self.files.key)
            .args(flags);
        command.current_dir(self.dir.path());
        self.spawn_and_wait_ready("kontiki", command, ports[0])
            .await
    }

    async fn start_kube_apiserver(&mut self, binary: &Path, etcd: &Target) -> Result<KubeClient> {
        let port = store_cluster::free_ports(1)?[0];
        let mut command = store_cluster::command_killed_with_parent(binary, None).await;
        command.args([
            format!("--etcd-servers=http://{}", etcd.endpoints[0]),
            format!("--secure-port={port}"),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
        ]);
        command.args([
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://localhost",
        ]);
        command
            .arg("--client-ca-file")
            .arg(&self.ca)
            .arg("--service-account-signing-key-file")
            .arg(&self.files.key);
        command
            .arg("--tls-cert-file")
            .arg(&self.files.cert)
            .arg("--tls-private-key-file")
            .arg(&self.files.key);
        command
            .arg("--service-account-key-file")
            .arg(&self.files.cert);
        self.spawn_and_wait_ready("kube-apiserver", command, port)
            .await
    }

    async fn spawn_and_wait_ready(
        &mut self,
        name: &str,
        mut command: Command,
        port: u16,
    ) -> Result<KubeClient> {
        eprintln!("starting {name}");
        let path = self.dir.path().join(format!("{name}.log"));
        let log = File::create(&path).context("cannot create the server's log file")?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .process_group(0);
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        let tls = ClientTls {
            ca_pem: read_file(&self.ca)?,
            identity: Some((read_file(&self.files.cert)?, read_file(&self.files.key)?)),
        };
        let kube = KubeClient::for_server(format!("https://127.0.0.1:{port}"), &tls)?;
        let started_at = Instant::now();
        while !kube
            .request(Method::GET, "/readyz", "*/*", &Value::Null)
            .await
            .is_ok_and(|response| response.status().is_success())
        {
            if child.try_wait()?.is_some() || started_at.elapsed() > READY_TIMEOUT {
                let log = std::fs::read_to_string(&path).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                bail!(
                    "{name} did not become ready. The last lines of its log:\n{}",
                    lines[lines.len().saturating_sub(6)..].join("\n")
                );
            }
            sleep(Duration::from_millis(200)).await;
        }
        self.children.push(child);
        Ok(kube)
    }

    /// Stops the servers, so that their directory and cgroup can be removed.
    pub(super) async fn stop(mut self) -> Result<()> {
        for child in &mut self.children {
            match child.try_wait()? {
                Some(exit_status) => eprintln!("a server exited unexpectedly: {exit_status}"),
                None => child.kill().await?,
            }
        }
        if let Some(etcd) = self.etcd.take() {
            etcd.stop().await?;
        }
        Ok(())
    }
}
