//! The control planes that a benchmark starts itself: Kontiki servers, and a kube-apiserver with
//! its etcd, controller manager and scheduler. All of them stop when the benchmark exits.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::host::files::read_file;
use kontiki_cluster::pki::leaf::CertFiles;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::{MASTERS_GROUP, Subject};
use kontiki_local::host::ports::free_address;
use kontiki_local::host::tool;
use kontiki_local::launch::child::Child;
use kontiki_local::launch::cluster::{
    ServerAddresses, StaticCluster, flag, server_flags, server_name,
};
use kontiki_local::launch::wait::retry;
use kontiki_proto::client::{ClientTls, endpoint};
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::{Value, json};

use crate::process::cgroup::MemoryCgroup;
use crate::process::command::killed_with_parent;
use crate::process::store_cluster;
use crate::process::store_cluster::{StoreKind, Target};

/// Set in the environment of the process that was re-executed in its own network namespace.
const IN_NETNS_ENV: &str = "KONTIKI_BENCH_APART";
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SERVICE_CIDR: &str = "10.96.0.0/16";
/// The client-side rate limit of upstream's components. It is high enough never to apply.
const UPSTREAM_QPS: u32 = 10_000;

/// The binaries of upstream's control plane besides kube-apiserver and etcd.
pub(super) const UPSTREAM_COMPONENTS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

/// Selects the servers to start.
#[derive(Debug, Default, clap::Args)]
#[group(conflicts_with_all = ["kubeconfig", "context", "vs"])]
pub(super) struct StartArgs {
    /// Start Kontiki in a temporary directory, and measure it
    #[arg(long = "start", id = "start")]
    pub(super) wanted: bool,

    /// With --start: also start this kube-apiserver binary, and compare with it. Everything then
    /// runs in a network namespace that has only a loopback interface
    #[arg(long, value_name = "FILE", requires = "start")]
    pub(super) kube_apiserver: Option<PathBuf>,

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

impl StartArgs {
    /// Returns whether the user has given a value for this `--name=value`.
    fn sets(&self, flag: &str) -> bool {
        let name = flag.split('=').next();
        self.flags.iter().any(|own| own.split('=').next() == name)
    }
}

/// The started processes and their files.
pub(super) struct Servers {
    /// The running processes by name.
    children: BTreeMap<String, Child>,
    members: Vec<Member>,
    /// The command that runs `kontiki`.
    pub(super) program: Vec<OsString>,
    etcd: Option<Target>,
    cgroup: Option<MemoryCgroup>,
    ca: PathBuf,
    files: CertFiles,
    dir: tempfile::TempDir,
}

/// A Kontiki server, which can be started again with the same arguments.
struct Member {
    name: String,
    addresses: ServerAddresses,
    args: Vec<String>,
}

async fn server_version(kube: &KubeClient) -> Result<String> {
    let version = kube.get("/version").await?;
    Ok(version["gitVersion"].as_str().unwrap_or("unknown").into())
}

/// Returns the version of an API server, and that of its etcd if it is known.
pub(super) async fn describe_version(kube: &KubeClient, etcd: Option<&str>) -> Result<String> {
    let version = server_version(kube).await?;
    Ok(match etcd {
        Some(etcd) if !is_kontiki(kube).await? => format!("{version} with etcd {etcd}"),
        _ => version,
    })
}

pub(super) async fn is_kontiki(kube: &KubeClient) -> Result<bool> {
    Ok(server_version(kube).await?.contains("kontiki"))
}

/// Re-executes this command in an isolated network namespace, because a kube-apiserver dials
/// addresses of its cluster on its own.
fn enter_network_namespace() -> Result<()> {
    if std::env::var_os(IN_NETNS_ENV).is_none() {
        let mut command = Command::new("unshare");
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
    tool::run_line("ip link set lo up")
        .context("cannot bring up the loopback interface in the new network namespace")?;
    Ok(())
}

/// A large process takes long to exit, which must not block the load generator.
async fn kill(child: Child) -> Result<()> {
    Ok(tokio::task::spawn_blocking(|| drop(child)).await?)
}

impl Servers {
    /// Creates the directory, certificates and cgroup, without starting any server.
    pub(super) async fn prepare(start: &StartArgs) -> Result<Self> {
        if start.kube_apiserver.is_some() {
            enter_network_namespace()?;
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
            children: BTreeMap::new(),
            members: Vec::new(),
            program: vec![std::env::current_exe()?.into()],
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
        let mut clients = vec![(self.start_kontiki(start, 1, &[]).await?, None)];
        if let Some(binary) = &start.kube_apiserver {
            let url = self.start_kube_apiserver(start, binary).await?;
            let etcd_pid = self.etcd.as_ref().and_then(|etcd| etcd.pids().pop_first());
            clients.push((self.client(vec![url])?, etcd_pid));
        }
        Ok(clients)
    }

    /// Starts a Kontiki cluster of `count` servers. The user's flags override `default_flags`.
    pub(super) async fn start_kontiki(
        &mut self,
        start: &StartArgs,
        count: usize,
        default_flags: &[String],
    ) -> Result<KubeClient> {
        let addresses = (0..count).map(|_| ServerAddresses::free());
        let cluster = StaticCluster::open(self.dir.path(), addresses.collect::<Result<_, _>>()?)?;
        for (index, &addresses) in cluster.servers.iter().enumerate() {
            let name = server_name(index);
            let mut args = cluster.server_command(index, &name)?;
            args.extend(server_flags(&name, Path::new(&name), addresses));
            let defaults = default_flags.iter().filter(|flag| !start.sets(flag));
            args.extend(defaults.chain(&start.flags).cloned());
            self.members.push(Member {
                name,
                addresses,
                args,
            });
        }
        self.start_stopped_members().await?;
        let urls = Vec::from_iter(cluster.servers.iter().map(ServerAddresses::api_url));
        for (index, url) in urls.iter().enumerate() {
            self.wait_ready(&server_name(index), url.clone()).await?;
        }
        self.client(urls)
    }

    /// Starts the Kontiki servers that are not running, and does not wait until they are ready.
    pub(super) async fn start_stopped_members(&mut self) -> Result<()> {
        let (binary, args) = self.program.split_first().context("no program is set")?;
        for member in &self.members {
            if !self.children.contains_key(&member.name) {
                let mut command = killed_with_parent(binary.as_ref(), self.cgroup.as_ref());
                command
                    .args(args)
                    .args(&member.args)
                    .current_dir(self.dir.path());
                let child = self.spawn(&member.name, command)?;
                self.children.insert(member.name.clone(), child);
            }
        }
        Ok(())
    }

    /// Kills the Kontiki server that is the Raft leader, with SIGKILL.
    pub(super) async fn kill_leader(&mut self) -> Result<()> {
        for member in &self.members {
            let url = format!("https://{}", member.addresses.client);
            let store = endpoint(&url, Some(&self.admin_tls()?))?.connect_lazy();
            let status = MaintenanceClient::new(store).status(StatusRequest {}).await;
            let status = status
                .with_context(|| format!("cannot get the status of {url}"))?
                .into_inner();
            if status
                .header
                .is_some_and(|header| header.member_id == status.leader)
                && let Some(child) = self.children.remove(&member.name)
            {
                return kill(child).await;
            }
        }
        bail!("no server reports itself as the leader")
    }

    /// Returns the version of the started etcd, if there is one.
    pub(super) async fn etcd_version(&self) -> Result<Option<String>> {
        match &self.etcd {
            Some(etcd) => Ok(Some(etcd.leader().await?.1)),
            None => Ok(None),
        }
    }

    /// Kills all started processes except etcd, with SIGKILL.
    pub(super) async fn kill_all(&mut self) -> Result<()> {
        for (name, mut child) in std::mem::take(&mut self.children) {
            match child.exit_status()? {
                Some(status) => eprintln!(
                    "{name} exited unexpectedly ({status}):\n{}",
                    child.log_tail()
                ),
                None => kill(child).await?,
            }
        }
        Ok(())
    }

    /// Returns the IDs of all running processes.
    pub(super) fn pids(&self) -> BTreeSet<u32> {
        let etcd = self.etcd.iter().flat_map(Target::pids);
        self.children.values().map(Child::pid).chain(etcd).collect()
    }

    /// Starts etcd and a kube-apiserver, and returns its URL.
    async fn start_kube_apiserver(&mut self, start: &StartArgs, binary: &Path) -> Result<String> {
        let etcd_binary = store_cluster::find_etcd(start.etcd.as_deref())?;
        let etcd = Target::start(StoreKind::Etcd, etcd_binary, 1, self.dir.path()).await?;
        let port = free_address()?.port();
        let mut command = killed_with_parent(binary, None);
        command.args([
            format!("--etcd-servers=http://{}", etcd.endpoints[0]),
            format!("--secure-port={port}"),
            format!("--service-cluster-ip-range={SERVICE_CIDR}"),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://localhost",
        ]);
        command.args([
            flag("client-ca-file", self.ca.display()),
            flag("tls-cert-file", self.files.cert.display()),
            flag("tls-private-key-file", self.files.key.display()),
            flag("service-account-key-file", self.files.cert.display()),
            flag("service-account-signing-key-file", self.files.key.display()),
        ]);
        self.etcd = Some(etcd);
        let name = "kube-apiserver";
        self.children
            .insert(name.into(), self.spawn(name, command)?);
        let url = format!("https://127.0.0.1:{port}");
        self.wait_ready(name, url.clone()).await?;
        Ok(url)
    }

    /// Starts upstream's whole control plane. The controller manager and the scheduler are taken
    /// from the directory of `apiserver`.
    pub(super) async fn start_upstream(
        &mut self,
        start: &StartArgs,
        apiserver: &Path,
        cluster_cidr: &str,
    ) -> Result<KubeClient> {
        let url = self.start_kube_apiserver(start, apiserver).await?;
        let kubeconfig = self.write_kubeconfig(&url)?;
        let controller_flags = vec![
            flag("root-ca-file", self.ca.display()),
            "--allocate-node-cidrs".into(),
            format!("--cluster-cidr={cluster_cidr}"),
        ];
        for (name, flags) in UPSTREAM_COMPONENTS
            .into_iter()
            .zip([controller_flags, Vec::new()])
        {
            let binary = apiserver.with_file_name(name);
            let mut command = killed_with_parent(&binary, None);
            command
                .arg(flag("kubeconfig", kubeconfig.display()))
                .args(["--leader-elect=false", "--secure-port=0"])
                .arg(format!("--kube-api-qps={UPSTREAM_QPS}"))
                .arg(format!("--kube-api-burst={UPSTREAM_QPS}"))
                .args(flags);
            self.children
                .insert(name.into(), self.spawn(name, command)?);
        }
        self.client(vec![url])
    }

    fn write_kubeconfig(&self, url: &str) -> Result<PathBuf> {
        let user = json!({"client-certificate": self.files.cert, "client-key": self.files.key});
        let cluster = json!({"server": url, "certificate-authority": self.ca});
        let text = kontiki_client::kubeconfig::render("bench", &cluster, &user, "default");
        let path = self.dir.path().join("kubeconfig");
        std::fs::write(&path, text).context("cannot write the kubeconfig")?;
        Ok(path)
    }

    fn admin_tls(&self) -> Result<ClientTls> {
        Ok(ClientTls {
            ca_pem: read_file(&self.ca)?,
            identity: Some((read_file(&self.files.cert)?, read_file(&self.files.key)?)),
        })
    }

    fn client(&self, urls: Vec<String>) -> Result<KubeClient> {
        KubeClient::for_servers(urls, &self.admin_tls()?)
    }

    fn spawn(&self, name: &str, mut command: Command) -> Result<Child> {
        eprintln!("starting {name}");
        Child::spawn(&mut command, self.dir.path().join(format!("{name}.log")))
    }

    async fn wait_ready(&mut self, name: &str, url: String) -> Result<()> {
        let kube = self.client(vec![url])?;
        let ready = retry(READY_TIMEOUT, POLL_INTERVAL, |_| async {
            let response = kube.request(Method::GET, "/readyz", "*/*", &Value::Null);
            let status = response.await?.status();
            ensure!(status.is_success(), "/readyz returns {status}");
            Ok(())
        });
        let child = self
            .children
            .get_mut(name)
            .context("the server was not started")?;
        let ready = child.wait_until(Box::pin(ready)).await;
        ready.with_context(|| format!("{name} did not become ready"))
    }

    /// Stops the servers, so that their directory and cgroup can be removed.
    pub(super) async fn stop(mut self) -> Result<()> {
        self.kill_all().await?;
        if let Some(etcd) = self.etcd.take() {
            etcd.stop().await?;
        }
        Ok(())
    }
}
