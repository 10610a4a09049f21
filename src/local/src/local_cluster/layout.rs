//! The data directory of `kontiki up`: paths, ports, and the state file that `down`, `status` and
//! `chaos` read.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_cluster::host::files::read_file;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_proto::client::ClientTls;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::host::lock::HostLock;
use crate::host::ports::free_address;
use crate::launch::cluster::{AGENT_PORT, ServerAddresses, server_name};

/// The data directory of one cluster.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Absolute path.
    pub dir: PathBuf,
}

/// The contents of `up.json`: everything needed to find, inspect and stop the cluster. The file is
/// replaced atomically.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// Format version of the file.
    pub version: u32,
    /// PID of the process that restarts the others when they exit; 0 if it is not running.
    pub supervisor: i32,
    /// `cri` or `hollow`.
    pub(crate) runtime: String,
    /// Address of the local load balancer for all servers.
    pub(crate) forward: SocketAddr,
    pub servers: Vec<Server>,
    pub nodes: Vec<Node>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sandbox: Option<Sandbox>,
}

/// One control plane server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Server {
    /// `server-1`, `server-2`, and so on.
    pub name: String,
    /// 0 while the server is not running.
    pub pid: i32,
    /// TLS port of the Kubernetes API (REST and gRPC).
    pub(crate) api: u16,
    /// Port for etcd v3 clients.
    pub client: u16,
    /// Port for Raft peers.
    pub(crate) peer: u16,
}

impl Server {
    pub(super) fn addresses(&self) -> ServerAddresses {
        let [client, peer, api] =
            [self.client, self.peer, self.api].map(|port| (Ipv4Addr::LOCALHOST, port).into());
        ServerAddresses { client, peer, api }
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.peer)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Node {
    /// `node-1`, `node-2`, and so on.
    pub name: String,
    /// PID of the agent; 0 while it is not running.
    pub pid: i32,
    /// The agent's TLS port, which serves logs.
    pub(crate) port: u16,
}

/// The part of the state file that makes a cluster a sandbox, for as long as it exists.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sandbox {
    /// False until every server has its store.
    pub(super) is_restored: bool,
    /// The nodes that the processes `node-1`, `node-2` and so on simulate.
    pub(super) nodes: Vec<SimulatedNode>,
    /// Whether the backup has more nodes, which no process simulates.
    pub(super) has_other_nodes: bool,
    pub(super) encryption_provider_config: Option<PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SimulatedNode {
    pub(super) name: String,
    /// The flags that give the agent the node's size and labels.
    pub(super) flags: Vec<String>,
}

/// The format version of the state file that this binary writes.
const STATE_VERSION: u32 = 1;
/// Earlier versions must refuse a sandbox: they would run its containers and call its webhooks.
pub(super) const SANDBOX_STATE_VERSION: u32 = 2;

/// Preferred, well-known ports. If one is in use, a free port is chosen instead.
const LOAD_BALANCER_PORT: u16 = 6443;
const API_PORT: u16 = 7443;
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const PORT_STEP: u16 = 10_000;

impl Layout {
    /// Opens the data directory `dir`, creating it if necessary.
    pub fn open(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        for sub in ["pki", "log"] {
            fs::create_dir_all(dir.join(sub))
                .with_context(|| format!("cannot create {}/{sub}", dir.display()))?;
        }
        let dir = dir
            .canonicalize()
            .with_context(|| format!("cannot open {}", dir.display()))?;
        Ok(Self { dir })
    }

    /// Returns whether `dir` holds a cluster, or only the files of one that failed to start. Any
    /// other directory could be a user's home.
    pub(crate) fn is_cluster(dir: &Path) -> Result<bool> {
        let names = fs::read_dir(dir).and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name()))
                .collect::<std::io::Result<Vec<_>>>()
        });
        let names = names.with_context(|| format!("cannot read {}", dir.display()))?;
        let initial_files = [
            "pki",
            "log",
            "up.lock",
            "up.json.new",
            "network.json",
            "nodes-resolv.conf",
        ];
        Ok(names.iter().any(|name| name == "up.json")
            || names.iter().all(|name| {
                initial_files
                    .iter()
                    .any(|initial_files| name == initial_files)
            }))
    }

    /// Removes the directory. The state file goes last, so that an interrupted removal can be
    /// repeated.
    pub(crate) fn remove(&self) -> Result<()> {
        let remove = || {
            for entry in fs::read_dir(&self.dir)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else if entry.path() != self.state_file() {
                    fs::remove_file(entry.path())?;
                }
            }
            fs::remove_dir_all(&self.dir)
        };
        remove().with_context(|| format!("cannot remove {}", self.dir.display()))
    }

    /// Returns the directory of the CA and the certificates that it issued.
    pub(crate) fn pki_dir(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// Reads the CA and the administrator's certificate, for the API and the store.
    pub fn admin_tls(&self) -> Result<ClientTls> {
        let read = |name: &str| read_file(&self.pki_dir().join(name));
        Ok(ClientTls {
            ca_pem: read("ca.crt")?,
            identity: Some((read("admin.crt")?, read("admin.key")?)),
        })
    }

    /// Returns the log file of the process `name`.
    pub(crate) fn log_file(&self, name: &str) -> PathBuf {
        self.dir.join("log").join(format!("{name}.log"))
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    /// Returns the path of the image archive that is imported on every real node.
    pub(crate) fn images_archive(&self) -> PathBuf {
        self.dir.join("images.tar")
    }

    /// Returns the path of the copy of `--resolv-conf` that the nodes read.
    pub(super) fn resolv_conf(&self) -> PathBuf {
        self.dir.join("nodes-resolv.conf")
    }

    /// Returns the data directory of the process `name`.
    pub(crate) fn process_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the cluster's network settings. Earlier versions had only the defaults.
    pub(crate) fn network(&self) -> Result<ClusterNetwork> {
        Ok(kontiki_cluster::client::network::load_saved(&self.dir)?.unwrap_or_default())
    }

    fn state_file(&self) -> PathBuf {
        self.dir.join("up.json")
    }

    /// Loads the state of the cluster that was last started here, if any.
    pub fn load(&self) -> Result<Option<State>> {
        let path = self.state_file();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).with_context(|| format!("cannot read {}", path.display())),
        };
        let state: State = serde_json::from_str(&text)
            .with_context(|| format!("{} is corrupt; remove it to start over", path.display()))?;
        if ![STATE_VERSION, SANDBOX_STATE_VERSION].contains(&state.version) {
            bail!(
                "{} was written by another version of kontiki (format {}, but this version reads \
                 up to {SANDBOX_STATE_VERSION})",
                path.display(),
                state.version
            );
        }
        Ok(Some(state))
    }

    /// Takes the lock that keeps a second `up` out of this directory. The kernel releases it when
    /// the process exits for any reason.
    pub(crate) fn lock(&self) -> Result<Flock<fs::File>> {
        let path = self.dir.join("up.lock");
        let file =
            fs::File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, e)| {
            anyhow::anyhow!("another `kontiki up` is using {} ({e})", self.dir.display())
        })
    }

    /// Records in the state file that no process of the cluster is running.
    pub(crate) fn clear_pids(&self) -> Result<()> {
        let Some(mut state) = self.load()? else {
            return Ok(());
        };
        state.supervisor = 0;
        for pid in state
            .servers
            .iter_mut()
            .map(|s| &mut s.pid)
            .chain(state.nodes.iter_mut().map(|n| &mut n.pid))
        {
            *pid = 0;
        }
        self.save(&state)
    }

    /// Replaces the state file atomically.
    pub(crate) fn save(&self, state: &State) -> Result<()> {
        let path = self.state_file();
        let temp_path = path.with_extension("json.new");
        fs::write(&temp_path, serde_json::to_vec_pretty(state)?)
            .with_context(|| format!("cannot write {}", temp_path.display()))?;
        fs::rename(&temp_path, &path).with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Held from choosing ports until the processes listen on them. Otherwise two clusters that start
/// at the same time would choose the same ports.
pub(crate) type StartupLock = HostLock;

/// Waits for the startup lock, and prints a message if that takes long.
pub(crate) async fn acquire_startup_lock() -> Result<StartupLock> {
    acquire_named_lock(&format!("kontiki-up-{}", nix::unistd::getuid())).await
}

async fn acquire_named_lock(name: &str) -> Result<StartupLock> {
    let mut tries = 0_u32;
    loop {
        let lock = HostLock::try_acquire(name).context("cannot acquire the startup lock")?;
        if let Some(lock) = lock {
            return Ok(lock);
        }
        tries += 1;
        if tries == 40 {
            eprintln!("waiting for another `kontiki up` on this machine to finish starting");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

impl State {
    /// Plans a new cluster: chooses names, and ports that are currently free.
    pub(crate) fn plan(servers: usize, nodes: usize, runtime: &str) -> Result<Self> {
        Self::plan_with(servers, nodes, runtime, false)
    }

    /// Like [`Self::plan`]. With `any_ports`, the well-known ports are left to other clusters.
    pub(crate) fn plan_with(
        servers: usize,
        nodes: usize,
        runtime: &str,
        any_ports: bool,
    ) -> Result<Self> {
        let mut ports = PortAllocator {
            any_ports,
            listeners: Vec::new(),
        };
        let forward = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.pick(LOAD_BALANCER_PORT)?));
        let servers = (0..servers)
            .map(|i| {
                let shift = |port: u16| {
                    port.saturating_add(
                        PORT_STEP.saturating_mul(u16::try_from(i).unwrap_or(u16::MAX)),
                    )
                };
                Ok(Server {
                    name: server_name(i),
                    pid: 0,
                    api: ports.pick(API_PORT + u16::try_from(i)?)?,
                    client: ports.pick(shift(CLIENT_PORT))?,
                    peer: ports.pick(shift(PEER_PORT))?,
                })
            })
            .collect::<Result<_>>()?;
        let nodes = (0..nodes)
            .map(|i| {
                // Real nodes have their own network namespace and can all use the default port.
                // Simulated nodes share the host's ports.
                let port = if runtime == "cri" {
                    AGENT_PORT
                } else {
                    ports.pick(AGENT_PORT + 1 + u16::try_from(i)?)?
                };
                Ok(Node {
                    name: format!("node-{}", i + 1),
                    pid: 0,
                    port,
                })
            })
            .collect::<Result<_>>()?;
        Ok(Self {
            version: STATE_VERSION,
            supervisor: 0,
            runtime: runtime.into(),
            forward,
            servers,
            nodes,
            sandbox: None,
        })
    }

    /// Checks that an existing cluster can bind its ports again. They cannot change, because
    /// members and clients have saved them. No other port is picked from among them while the
    /// returned listeners are open.
    pub(crate) fn ensure_ports_are_free(&self) -> Result<Vec<TcpListener>> {
        let mut required = vec![("load balancer", self.forward.port())];
        required.extend(
            self.servers
                .iter()
                .flat_map(|s| [s.api, s.client, s.peer].map(|port| (s.name.as_str(), port))),
        );
        let bind = |(owner, port): (&str, u16)| {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|e| {
                anyhow::anyhow!(
                    "cannot bind port {port} of this cluster ({owner}): {e}. Find the process \
                     that uses it with `ss -ltnp sport = :{port}` and stop it, or start another \
                     cluster with `--data-dir`"
                )
            })
        };
        required.into_iter().map(bind).collect()
    }

    /// Returns the name and PID of every child process.
    pub(crate) fn children(&self) -> impl Iterator<Item = (&str, i32)> {
        self.servers
            .iter()
            .map(|s| (s.name.as_str(), s.pid))
            .chain(self.nodes.iter().map(|n| (n.name.as_str(), n.pid)))
    }

    /// Records the pid of a child.
    pub(crate) fn set_pid(&mut self, name: &str, pid: i32) {
        for server in self.servers.iter_mut().filter(|s| s.name == name) {
            server.pid = pid;
        }
        for node in self.nodes.iter_mut().filter(|n| n.name == name) {
            node.pid = pid;
        }
    }
}

/// Picks free ports. The preferred ones stay bound until it is dropped, so none is picked twice.
#[derive(Default)]
struct PortAllocator {
    any_ports: bool,
    listeners: Vec<TcpListener>,
}

impl PortAllocator {
    fn pick(&mut self, preferred: u16) -> Result<u16> {
        if !self.any_ports
            && let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, preferred))
        {
            self.listeners.push(listener);
            return Ok(preferred);
        }
        Ok(free_address().context("cannot pick a free port")?.port())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_cluster_reports_which_port_is_taken() {
        let mut state = State::plan(1, 0, "hollow").unwrap();
        // Binding port 0 always succeeds.
        state.forward.set_port(0);
        let server = &mut state.servers[0];
        (server.api, server.client, server.peer) = (0, 0, 0);
        state.ensure_ports_are_free().unwrap();
        let other = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = other.local_addr().unwrap().port();
        state.servers[0].peer = port;
        let message = state.ensure_ports_are_free().unwrap_err().to_string();
        assert!(
            message.contains(&format!("port {port} of this cluster (server-1)")),
            "{message}"
        );
    }

    #[test]
    fn ports_are_distinct_when_defaults_are_taken() {
        let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, LOAD_BALANCER_PORT));
        let state = State::plan(3, 2, "hollow").unwrap();
        let mut ports = vec![state.forward.port()];
        ports.extend(state.servers.iter().flat_map(|s| [s.api, s.client, s.peer]));
        ports.extend(state.nodes.iter().map(|n| n.port));
        let count = ports.len();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!((ports.len(), count), (12, 12));
    }

    #[tokio::test]
    async fn startup_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let name = dir.path().display().to_string();
        let first = acquire_named_lock(&name).await.unwrap();
        let mut second = std::pin::pin!(acquire_named_lock(&name));
        assert!(futures::poll!(&mut second).is_pending());
        drop(first);
        second.await.unwrap();
    }

    #[test]
    fn state_round_trips_through_file() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        assert!(layout.load().unwrap().is_none());
        let mut state = State::plan(1, 1, "hollow").unwrap();
        state.set_pid("node-1", 17);
        layout.save(&state).unwrap();
        let loaded = layout.load().unwrap().unwrap();
        assert_eq!(
            loaded.children().collect::<Vec<_>>(),
            [("server-1", 0), ("node-1", 17)]
        );
    }
}
