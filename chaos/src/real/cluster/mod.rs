//! Starts and stops a cluster of real processes on one machine. Each server and node gets its own
//! network namespace if the machine allows it.
//!
//! - `host`: one emulated host with its namespace, clock and log.
//! - `credentials`: the clients' TLS credentials.
//! - `operator`: the commands that an operator would type on a host.
//! - `node_journal`: which containers actually ran on each simulated node.
//! - `real_node`: a node with real containers.
//! - `recovery`: a cluster that has lost two servers and was recovered.

pub(crate) mod credentials;
pub(crate) mod host;
pub(crate) mod node_journal;
pub(crate) mod operator;
pub(crate) mod real_node;
pub(crate) mod recovery;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use credentials::{ClientCredentials, Listener};
use host::{Host, HostFactory};
use kontiki_base::env::Env;
use kontiki_experiment::fault::{Dependency, Fault, Unsynced};
use kontiki_local::host::tool;
use kontiki_local::launch::cluster::{
    AGENT_PORT, ServerAddresses, StaticCluster, agent_flags, flag, issue_admin, server_flags,
    simulate_pods_variable,
};
use kontiki_local::launch::supervisor::Process;
use kontiki_local::nodes::StandaloneNode;
use kontiki_node::runtime::hollow::JOURNAL_FILE;
use node_journal::ClockAnchor;
use real_node::RealNode;
use recovery::{LOST_NETNS, LostServer};
use tonic::transport::{Channel, Endpoint};

use super::dependencies::Dependencies;
use super::disk::Disk;
use super::net::{self, Net, packet_delay};
use super::system::run_scope::RunScope;
use super::system::watchdog::Watchdog;
use crate::HarnessConfig;
use crate::history::NodeRecord;
use crate::load::dial::{ClusterWallClock, ServerPort, TlsCredentials};
use crate::load::rest::ServerClient;
use crate::plan::{self, Plan, Topology};

/// Maximum time for a process to exit after SIGKILL.
pub(crate) const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a process may take to exit after a signal at the end of the run.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A running server.
pub(crate) struct Server {
    /// The short name of the server's network namespace, such as `s1`.
    pub(crate) netns: String,
    /// For example `server-1`.
    pub(crate) name: String,
    /// The address of the etcd v3 listener.
    pub(crate) client: SocketAddr,
    /// The address of the Raft listener.
    pub(crate) peer: SocketAddr,
    /// The address of the Kubernetes API listener.
    pub(crate) api: SocketAddr,
    pub(crate) process: Process,
    /// The disk that holds the server's data directory.
    pub(crate) disk: Disk,
    pub(crate) host: Host,
    /// The flags that identify this server, whether it is installed or started with flags.
    pub(crate) flags: Vec<String>,
}

impl Server {
    /// Returns the certificate directory of an installed server.
    pub(crate) fn pki_dir(&self) -> PathBuf {
        self.disk.path().join("data/pki")
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", self.peer)
    }

    /// Makes the server join the existing cluster as a new member on its next start, so that it
    /// learns its identity from the other members. Returns its peer URL, which does not change.
    pub(crate) fn prepare_rejoin(&self) -> String {
        self.process.update_spec(|spec| {
            if !spec
                .command
                .iter()
                .any(|w| w.starts_with("--initial-cluster-state"))
            {
                spec.command.push("--initial-cluster-state=existing".into());
            }
        });
        self.peer_url()
    }
}

/// A running node.
pub(crate) struct Node {
    /// The short name of the node's network namespace, such as `n1`.
    pub(crate) netns: String,
    /// For example `node-1`.
    pub(crate) name: String,
    /// The node's agent.
    pub(crate) process: Process,
    pub(crate) host: Host,
    /// `None` if its pods are simulated.
    pub(crate) real: Option<RealNode>,
}

/// The features that this machine does not support, each with the reason.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissingFeatures {
    /// Why network namespaces are not available.
    pub(crate) netns: Option<String>,
    /// Why packets cannot be delayed.
    pub(crate) packet_queue: Option<String>,
    /// Why clocks cannot be shifted.
    pub(crate) clock: Option<String>,
    /// Why the disks are plain directories although the plan needs another kind.
    pub(crate) disk: Option<String>,
}

/// A running cluster.
pub(crate) struct LocalCluster {
    pub(crate) scope: RunScope,
    pub(crate) watchdog: Watchdog,
    /// The virtual network, or `None` if the cluster runs on loopback.
    pub(crate) net: Option<Net>,
    /// The servers, ordered by number.
    pub(crate) servers: Vec<Server>,
    pub(crate) nodes: Vec<Node>,
    /// Empty unless the plan has the fault `lost-servers-return`.
    pub(crate) lost_servers: Vec<LostServer>,
    /// The features that this machine does not support.
    pub(crate) missing: MissingFeatures,
    pub(crate) env: Arc<dyn Env>,
    /// The TLS credentials of the harness's clients.
    pub(crate) credentials: ClientCredentials,
    /// Whether the cluster was set up with `install`, as opposed to flags and certificates from the
    /// harness.
    pub(crate) installed: bool,
    /// Whether an earlier binary has created the cluster.
    pub(crate) is_upgraded: bool,
    pub(crate) dependencies: Dependencies,
    addresses: Vec<ServerAddresses>,
    topology: Topology,
}

/// Returns the addresses of the server in the network namespace with this short name.
pub(crate) fn server_addresses(netns: &str) -> ServerAddresses {
    ServerAddresses::well_known(net::address(netns).into())
}

/// Returns the kind of disk that a plan's faults need.
pub(crate) fn required_disk(plan: &Plan) -> plan::Disk {
    if plan.topology.disk != plan::Disk::Auto {
        return plan.topology.disk;
    }
    let has_fault = |predicate: fn(&Fault) -> bool| {
        plan.schedule
            .iter()
            .any(|e| !e.targets_nodes() && predicate(&e.fault))
    };
    let needs_fuse = |f: &Fault| {
        let is_disk_fault = matches!(
            f,
            Fault::FsyncEio {}
                | Fault::LyingFsync { .. }
                | Fault::DiskFull {}
                | Fault::DiskSlow { .. }
                | Fault::DiskStall {}
        );
        is_disk_fault
            || matches!(
                f,
                Fault::PowerLoss {
                    unsynced: Unsynced::Torn
                }
            )
    };
    if has_fault(needs_fuse) {
        plan::Disk::Fuse
    } else if has_fault(|f| matches!(f, Fault::PowerLoss { .. } | Fault::DiskFill { .. })) {
        plan::Disk::Ext4
    } else {
        plan::Disk::Plain
    }
}

/// Returns the short names of the network namespaces of all servers and nodes.
fn netns_names(topology: &Topology) -> Vec<String> {
    let servers = (1..=topology.servers).map(|i| format!("s{i}"));
    servers
        .chain((1..=topology.nodes).map(|i| format!("n{i}")))
        .collect()
}

/// Returns the short names of the namespaces that a fault needs for machines outside the topology.
fn extra_netns_names(fault: &Fault) -> &'static [&'static str] {
    match fault {
        Fault::ServerCopy {} | Fault::NodeCopy {} => &[net::COPY_NETNS],
        Fault::LostServersReturn {} => &LOST_NETNS,
        _ => &[],
    }
}

fn experiments_flag(plan: &Plan) -> Option<String> {
    (plan.has_real_containers() || plan.workload.tenants).then(|| "--enable-experiments".into())
}

impl LocalCluster {
    /// Creates the run's directory, watchdog and network. Does not start any server or node.
    ///
    /// # Errors
    /// Fails if the directory or the watchdog cannot be created. A feature that the machine does
    /// not support is not an error, and is returned in [`MissingFeatures`].
    pub(crate) fn prepare(
        plan: &Plan,
        env: Arc<dyn Env>,
    ) -> Result<(RunScope, Watchdog, Option<Net>, MissingFeatures)> {
        let scope = RunScope::new(env.random_u64()).context("cannot create the run's directory")?;
        let watchdog = Watchdog::start(&scope).context("cannot start the watchdog process")?;
        let mut missing = MissingFeatures::default();
        let net = if !tool::is_root() {
            missing.netns = Some("network namespaces require root".into());
            None
        } else {
            let mut names = netns_names(&plan.topology);
            let faults = plan.schedule.iter().map(|entry| &entry.fault);
            let extra: BTreeSet<_> = faults.flat_map(extra_netns_names).copied().collect();
            names.extend(extra.into_iter().map(str::to_owned));
            match Net::create(&scope, &names) {
                Ok(net) => Some(net),
                Err(e) => {
                    missing.netns = Some(e.to_string());
                    let _ = scope.remove_netns();
                    None
                }
            }
        };
        missing.packet_queue.clone_from(&missing.netns);
        if let Some(net) = &net
            && plan
                .schedule
                .iter()
                .any(|e| matches!(e.fault, Fault::Delay { .. }))
        {
            let result = netns_names(&plan.topology)
                .iter()
                .filter(|s| s.starts_with('s'))
                .try_for_each(|s| packet_delay::add_queue_rule(&net.nsenter_args(s)));
            missing.packet_queue = result.err().map(|e| e.to_string());
        }
        Ok((scope, watchdog, net, missing))
    }

    /// Starts the servers and nodes. Must be called on the runtime that the clients will use.
    ///
    /// # Errors
    /// Fails if a process, disk or certificate cannot be created. [`RunScope::remove`] removes
    /// anything that was created before that.
    pub(crate) async fn start(
        plan: &Plan,
        config: &HarnessConfig,
        env: Arc<dyn Env>,
        prepared: (RunScope, Watchdog, Option<Net>, MissingFeatures),
    ) -> Result<Self> {
        let (scope, watchdog, net, mut missing) = prepared;
        let credentials = ClientCredentials {
            dir: scope.dir.join("pki"),
            wall_clock: Arc::new(ClusterWallClock::new(env.clone())),
        };
        let addresses = allocate_addresses(&plan.topology, net.is_some())?;
        std::fs::create_dir_all(scope.dir.join("log"))
            .context("cannot create the log directory")?;
        let mut factory = HostFactory::new(&scope, net.as_ref(), config)?;
        if plan
            .schedule
            .iter()
            .any(|e| matches!(e.fault, Fault::ClockJump { .. } | Fault::ClocksAhead { .. }))
        {
            missing.clock = factory.enable_clock_shim().err().map(|e| e.to_string());
        }
        let installed = !config.start_with_flags
            && (plan.workload.soak || !plan.has_real_containers())
            && factory.can_install();
        ensure!(
            installed || plan.topology.witnesses == 0,
            "topology.witnesses requires installed servers, which excludes --by-flags and real \
             containers"
        );
        ensure!(
            installed && net.is_some() || !plan.topology.floating_address,
            "topology.floating-address requires root and installed servers, which excludes \
             --by-flags and real containers"
        );
        if let Some(reason) = &missing.netns {
            ensure!(
                Dependencies::needed_by(plan).is_empty(),
                "the fault dependency requires network namespaces: {reason}"
            );
        }
        let dependencies = Dependencies::start(plan, &scope)?;
        let create_hosts = |kind: &str, count: u8| -> Result<Vec<_>> {
            let netns = |number| format!("{}{number}", &kind[..1]);
            (1..=count)
                .map(|number| {
                    Ok((
                        netns(number),
                        factory.create_host(format!("{kind}-{number}"), &netns(number))?,
                    ))
                })
                .collect()
        };
        let servers = create_hosts("server", plan.topology.servers)?;
        let nodes = create_hosts("node", plan.topology.nodes)?;
        let mut lost_hosts = Vec::new();
        if (plan.schedule.iter()).any(|entry| entry.fault == Fault::LostServersReturn {}) {
            ensure!(
                installed && net.is_some(),
                "the fault lost-servers-return requires installed servers in network namespaces"
            );
            for (number, netns) in (1..).zip(LOST_NETNS) {
                lost_hosts.push((netns, factory.create_host(format!("lost-{number}"), netns)?));
            }
        }
        let mut cluster = Self {
            scope,
            watchdog,
            net,
            servers: vec![],
            nodes: vec![],
            lost_servers: vec![],
            missing,
            env,
            credentials,
            installed,
            is_upgraded: config.earlier_binary.is_some(),
            dependencies,
            addresses,
            topology: plan.topology,
        };
        for (netns, host) in lost_hosts {
            let lost = cluster.start_lost_server(netns, host, plan).await?;
            cluster.lost_servers.push(lost);
        }
        let mut kind = required_disk(plan);
        for (netns, host) in servers {
            let disk = match Disk::create(&cluster.scope, &host.name, kind) {
                Ok(disk) => disk,
                Err(e) if plan.topology.disk == plan::Disk::Auto => {
                    cluster.missing.disk = Some(e.to_string());
                    kind = plan::Disk::Plain;
                    Disk::create(&cluster.scope, &host.name, kind)?
                }
                Err(e) => {
                    return Err(e).context("cannot create the kind of disk that the plan requires");
                }
            };
            let server = cluster.start_server(netns, host, disk, plan).await?;
            cluster.servers.push(server);
        }
        for (netns, host) in nodes {
            let node = cluster.start_node(netns, host, plan).await?;
            cluster.nodes.push(node);
        }
        if cluster.was_recovered() {
            let recovered = cluster.recover().await;
            recovered.context("cannot prepare a recovered cluster")?;
        }
        if installed {
            cluster
                .credentials
                .copy_from(&cluster.servers[0].pki_dir())?;
        } else {
            issue_admin(&cluster.without_install()?.ca)
                .context("cannot issue the admin certificate")?;
        }
        Ok(cluster)
    }

    /// Starts the next server.
    async fn start_server(
        &self,
        netns: String,
        mut host: Host,
        disk: Disk,
        plan: &Plan,
    ) -> Result<Server> {
        let index = self.servers.len();
        let name = host.name.clone();
        let ServerAddresses { client, peer, api } = self.addresses[index];
        let listen = self.listen_addresses(index, self.addresses[index]);
        let floating = self.floating_api().filter(|_| !self.is_witness(index));
        let mut flags = server_flags(&name, &disk.path().join("data"), listen);
        flags.extend(floating.map(|api| flag("floating-address", api.ip())));
        flags.extend(experiments_flag(plan));
        if self.is_witness(index) {
            flags.push("--witness".into());
        } else {
            flags.extend(self.dependencies.server_flags(index));
            flags.extend(self.dependencies.soak_flags(plan));
            host.use_dependencies(&self.dependencies, disk.path());
        }
        if let Some(fs) = self.dependencies.file_system(Dependency::Stderr, index) {
            host.log = fs.path().join("stderr");
        }
        let arguments = if self.installed {
            flags.push(flag("advertise-address", api.ip()));
            self.install(&host, "server", &flags).await?
        } else {
            let cluster = self.without_install()?;
            let advertised = vec![
                flag("advertise-client-url", format!("https://{client}")),
                cluster.endpoints_flag(),
            ];
            [
                cluster.server_command(index, &name)?,
                advertised,
                flags.clone(),
            ]
            .concat()
        };
        Ok(Server {
            netns,
            name,
            client,
            peer,
            api,
            process: host.start(arguments),
            disk,
            host,
            flags,
        })
    }

    async fn start_node(&self, netns: String, mut host: Host, plan: &Plan) -> Result<Node> {
        let name = host.name.clone();
        let listen = match &self.net {
            Some(_) => SocketAddr::from((net::address(&netns), AGENT_PORT)),
            None => free_address()?,
        };
        let mut flags = agent_flags(&name, &self.scope.dir.join(&name), listen, &[listen.ip()]);
        if plan.topology.behind_nat {
            flags.push("--behind-nat".into());
            let net = self.net.as_ref();
            net.context("topology.behind-nat requires network namespaces")?
                .close_permanently(&netns, AGENT_PORT)?;
        }
        let mut real = None;
        if plan.has_real_containers() {
            let number = self.nodes.len() + 1;
            let node = tokio::task::block_in_place(|| RealNode::start(&self.scope, plan, number))?;
            flags.extend(node.agent_flags());
            host.set_command_prefix(node.machine.command_prefix());
            real = Some(node);
        }
        let arguments = if self.installed {
            flags.extend(real.is_none().then(|| "--simulate-pods".into()));
            self.install(&host, "agent", &flags).await?
        } else {
            host.service_env_vars
                .extend(real.is_none().then(simulate_pods_variable));
            let cluster = self.without_install()?;
            [cluster.agent_command(&name, listen.ip(), &name)?, flags].concat()
        };
        Ok(Node {
            netns,
            name,
            process: host.start(arguments),
            host,
            real,
        })
    }

    async fn install(&self, host: &Host, role: &str, flags: &[String]) -> Result<Vec<String>> {
        let lost = self.lost_servers.iter().map(|lost| &lost.host);
        let servers = self.servers.iter().map(|server| &server.host);
        let first_server: Vec<&Host> = lost.chain(servers).take(1).collect();
        let logs = || {
            first_server
                .iter()
                .map(|host| {
                    format!(
                        "; last lines of the log of {}:\n{}\n",
                        host.name,
                        host.log_tail()
                    )
                })
                .collect::<String>()
        };
        operator::install(host, role, flags, &first_server)
            .await
            .with_context(|| format!("cannot install {}{}", host.name, logs()))
    }

    /// Returns the source of the certificates and command lines of a cluster that is not installed.
    fn without_install(&self) -> Result<StaticCluster> {
        StaticCluster::open(&self.credentials.dir, self.addresses.clone())
    }

    fn api_urls(&self) -> Vec<String> {
        self.addresses[..self.topology.api_servers()]
            .iter()
            .map(ServerAddresses::api_url)
            .collect()
    }

    pub(crate) fn is_witness(&self, server: usize) -> bool {
        server >= self.topology.api_servers()
    }

    /// Returns the servers that are not witnesses. They have the same indexes as in `servers`.
    pub(crate) fn api_servers(&self) -> &[Server] {
        &self.servers[..self.topology.api_servers()]
    }

    pub(crate) fn has_nodes_behind_nat(&self) -> bool {
        self.topology.behind_nat
    }

    /// Returns the hosts of all servers and nodes.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.servers
            .iter()
            .map(|server| &server.host)
            .chain(self.nodes.iter().map(|node| &node.host))
            .chain(self.lost_servers.iter().map(|lost| &lost.host))
    }

    /// A cluster that is not installed has one CA for the API and the store.
    pub(crate) fn store_credentials(&self) -> TlsCredentials {
        self.credentials.for_listener(if self.installed {
            Listener::STORE
        } else {
            Listener::API
        })
    }

    /// Returns the etcd endpoint of each member.
    pub(crate) fn store_ports(&self) -> Vec<ServerPort> {
        self.servers
            .iter()
            .map(|server| ServerPort {
                address: server.client.to_string(),
                credentials: Some(self.store_credentials()),
            })
            .collect()
    }

    /// Returns an administrator's channel to the API that fails over between the servers.
    pub(crate) fn api_channel(&self) -> Channel {
        let addresses = self
            .api_servers()
            .iter()
            .map(|server| server.api.to_string())
            .collect();
        self.credentials.for_listener(Listener::API).channel(
            &with_short_timeouts(Endpoint::from_static("http://kubernetes")),
            addresses,
        )
    }

    /// Returns an administrator's API client that knows every server.
    pub(crate) fn api_client(&self) -> Result<kontiki_client::Client> {
        Ok(kontiki_client::Client::new(
            &self.api_config()?,
            self.env.clone(),
        )?)
    }

    /// Returns the URLs of all API servers, and the administrator's current credentials.
    pub(crate) fn api_config(&self) -> Result<kontiki_client::ApiConfig> {
        let admin = self.credentials.for_listener(Listener::API);
        Ok(kontiki_client::ApiConfig {
            endpoints: self.api_urls(),
            ca_pem: std::fs::read(&admin.ca)?,
            cert_pem: std::fs::read(&admin.cert)?,
            key_pem: std::fs::read(&admin.key)?,
            transport: None,
        })
    }

    /// Returns one lazily connected API channel per server.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub(crate) fn api_channels(&self) -> Result<Vec<Channel>> {
        self.api_ports()
            .map(|port| port.channel(with_short_timeouts))
            .collect()
    }

    /// Returns an administrator's REST client for each server that is not a witness.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub(crate) fn rest_clients(&self) -> Result<Vec<ServerClient>> {
        self.api_ports()
            .map(|port| ServerClient::new(&port))
            .collect()
    }

    /// Returns the floating address with the API's port, if the plan has one.
    pub(crate) fn floating_api(&self) -> Option<SocketAddr> {
        let api = ServerAddresses::well_known(net::FLOATING_IP.into()).api;
        self.topology.floating_address.then_some(api)
    }

    /// Returns where a server with the addresses `own` must listen to serve the floating address too.
    pub(crate) fn listen_addresses(
        &self,
        server: usize,
        mut own: ServerAddresses,
    ) -> ServerAddresses {
        if self.topology.floating_address && !self.is_witness(server) {
            own.api.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        own
    }

    pub(crate) fn floating_port(&self) -> Option<ServerPort> {
        Some(ServerPort {
            address: self.floating_api()?.to_string(),
            credentials: Some(self.credentials.for_listener(Listener::API)),
        })
    }

    fn api_ports(&self) -> impl Iterator<Item = ServerPort> {
        self.api_servers().iter().map(|server| ServerPort {
            address: server.api.to_string(),
            credentials: Some(self.credentials.for_listener(Listener::API)),
        })
    }

    /// Returns the containers that each node ran, according to its journal.
    ///
    /// # Errors
    /// Fails if a journal cannot be read.
    pub(crate) fn node_records(&self, now: ClockAnchor<'_>) -> Result<Vec<NodeRecord>> {
        let journals = self
            .nodes
            .iter()
            .filter(|node| node.real.is_none())
            .map(|node| {
                let path = self.scope.dir.join(&node.name).join(JOURNAL_FILE);
                node_journal::read_records(&path, &node.name, now)
                    .with_context(|| format!("cannot read {}", path.display()))
            });
        Ok(journals
            .collect::<Result<Vec<_>>>()?
            .into_iter()
            .flatten()
            .collect())
    }

    /// Stops all processes, unmounts all disks and removes the run from the machine.
    ///
    /// # Errors
    /// Fails if anything could not be removed.
    pub(crate) async fn shut_down(self, keep: bool) -> Result<()> {
        let processes: Vec<Process> = self
            .nodes
            .iter()
            .map(|n| n.process.clone())
            .chain(self.servers.iter().map(|s| s.process.clone()))
            .collect();
        // Removing the scope reports any process that is left.
        futures::future::join_all(processes.iter().map(|p| p.stop(SHUTDOWN_TIMEOUT))).await;
        if keep && self.dependencies.has(Dependency::Stderr) {
            // These logs are on file systems that lose their content when they are unmounted.
            for Server { name, host, .. } in self.api_servers() {
                std::fs::copy(&host.log, self.scope.dir.join(format!("log/{name}.log")))?;
            }
        }
        let fuse_disks: Vec<_> = self
            .servers
            .iter()
            .filter_map(|s| s.disk.faulty_fs())
            .chain(self.dependencies.file_systems())
            .cloned()
            .collect();
        let scope = self.scope.clone();
        let removed = tokio::task::spawn_blocking(move || {
            // Real nodes have copies of all mounts. `scope.remove` tries again, and reports a
            // failure.
            let _ = StandaloneNode::remove_all(&scope.dir);
            for fs in fuse_disks {
                // If this fails, removing the run's scope detaches the mount by force.
                let _ = fs.unmount();
            }
            scope.remove(keep)
        });
        let removed = removed.await.context("the cleanup task panicked")?;
        self.watchdog.shut_down();
        if keep {
            eprintln!("kept the cluster's directory: {}", self.scope.dir.display());
        }
        removed.context("cleanup is incomplete")
    }
}

/// Adds short timeouts and keep-alives. A cut link drops packets silently, so a call would
/// otherwise wait for TCP to give up.
pub(super) fn with_short_timeouts(endpoint: Endpoint) -> Endpoint {
    let second = Duration::from_secs(1);
    endpoint
        .connect_timeout(second)
        .timeout(second * 5)
        .http2_keep_alive_interval(second)
        .keep_alive_timeout(second)
        .keep_alive_while_idle(true)
}

pub(super) fn free_address() -> Result<SocketAddr> {
    kontiki_local::host::ports::free_address().context("cannot pick a free port")
}

fn allocate_addresses(topology: &Topology, has_netns: bool) -> Result<Vec<ServerAddresses>> {
    ensure!(topology.servers > 0, "a cluster needs at least one server");
    let allocate = |number| {
        if has_netns {
            Ok(server_addresses(&format!("s{number}")))
        } else {
            ServerAddresses::free().context("cannot pick a free port")
        }
    };
    (1..=topology.servers).map(allocate).collect()
}
