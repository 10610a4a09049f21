//! A cluster of real processes on one machine: servers and nodes, each in a network namespace of its own if this machine lets us.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_base::env::Env;
use kontiki_node::runtime::hollow::LEDGER;
use nix::sys::signal::Signal;
use tonic::transport::{Channel, Endpoint};

use super::access::{Access, Door};
use super::disk::Disk;
use super::facts::{self, Clocks};
use super::host::{Host, Hosts, flag};
use super::keeper::Keeper;
use super::net::{self, Net};
use super::procs::Proc;
use super::scene::Scene;
use super::{delayer, operator, tool};
use crate::Tools;
use crate::fault::{Fault, Unsynced};
use crate::history::NodeRecord;
use crate::load::dial::{Calendar, Port};
use crate::plan::{self, Plan, Topology};

/// Ports in a namespace of one's own.
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const API_PORT: u16 = 6443;
const AGENT_PORT: u16 = 10_250;

/// How long processes may take to end by themselves when the run is over.
const GOODBYE: Duration = Duration::from_secs(3);

/// A server.
pub(crate) struct Server {
    /// `s1`…: the name of its namespace.
    pub(crate) short: String,
    /// `server-1`…
    pub(crate) name: String,
    /// etcd v3.
    pub(crate) client: SocketAddr,
    /// Raft.
    pub(crate) peer: SocketAddr,
    /// Kubernetes.
    pub(crate) api: SocketAddr,
    /// Its process.
    pub(crate) proc: Proc,
    /// What its data is on.
    pub(crate) disk: Disk,
    /// Its machine.
    pub(crate) host: Host,
    /// What it is told of itself, however it is set up.
    pub(crate) flags: Vec<String>,
}

impl Server {
    /// Where an installed one keeps its certificates.
    pub(crate) fn pki(&self) -> PathBuf {
        self.disk.path().join("data/pki")
    }

    /// Its Raft URL now.
    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", self.peer)
    }

    /// Gives it the flags of a member that joins: it learns from the others who it is. The address stays.
    pub(crate) fn become_another(&self) -> String {
        self.proc.change(|spec| {
            if !spec.command.iter().any(|w| w.starts_with("--initial-cluster-state")) {
                spec.command.push("--initial-cluster-state=existing".into());
            }
        });
        self.peer_url()
    }
}

/// A node with simulated pods.
pub(crate) struct Node {
    /// `n1`…
    pub(crate) short: String,
    /// `node-1`…
    pub(crate) name: String,
    /// Its agent.
    pub(crate) proc: Proc,
    /// Its machine.
    pub(crate) host: Host,
}

/// What this machine does not let us do, and why.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lacks {
    /// Why there are no network namespaces.
    pub(crate) netns: Option<String>,
    /// Why packets cannot be delayed.
    pub(crate) queue: Option<String>,
    /// Why clocks cannot be shifted.
    pub(crate) clock: Option<String>,
    /// Why disks are plain folders though the plan needs more.
    pub(crate) disk: Option<String>,
}

/// A running cluster.
pub(crate) struct World {
    /// Its place.
    pub(crate) scene: Scene,
    /// Who undoes what we leave.
    pub(crate) keeper: Keeper,
    /// Its network, if it has one of its own.
    pub(crate) net: Option<Net>,
    /// Its servers, in order of their numbers.
    pub(crate) servers: Vec<Server>,
    /// Its nodes.
    pub(crate) nodes: Vec<Node>,
    /// What this machine does not let us do.
    pub(crate) lacks: Lacks,
    /// Time.
    pub(crate) env: Arc<dyn Env>,
    /// What its clients show.
    pub(crate) access: Access,
    /// By `install`, and not by flags and certificates of the harness.
    pub(crate) installed: bool,
    ports: Vec<Ports>,
}

#[derive(Clone, Copy, Debug)]
struct Ports {
    client: SocketAddr,
    peer: SocketAddr,
    api: SocketAddr,
}

/// The disk that a plan needs.
pub(crate) fn disk_for(plan: &Plan) -> plan::Disk {
    if plan.topology.disk != plan::Disk::Auto {
        return plan.topology.disk;
    }
    let any = |test: fn(&Fault) -> bool| plan.schedule.iter().any(|e| test(&e.fault));
    let lossy = |f: &Fault| {
        let by_disk =
            matches!(f, Fault::FsyncEio {} | Fault::LyingFsync {} | Fault::DiskFull {} | Fault::DiskSlow { .. } | Fault::DiskStall {});
        by_disk || matches!(f, Fault::PowerLoss { unsynced: Unsynced::Torn })
    };
    if any(lossy) {
        plan::Disk::Fuse
    } else if any(|f| matches!(f, Fault::PowerLoss { .. })) {
        plan::Disk::Ext4
    } else {
        plan::Disk::Plain
    }
}

/// Names of namespaces.
fn shorts(topology: &Topology) -> Vec<String> {
    let servers = (1..=topology.servers).map(|i| format!("s{i}"));
    servers.chain((1..=topology.nodes).map(|i| format!("n{i}"))).collect()
}

impl World {
    /// Makes the machine's part of it: place, keeper, network. No process runs yet.
    ///
    /// # Errors
    /// The place cannot be made. What the machine does not allow is no error, but noted.
    pub(crate) fn prepare(plan: &Plan, env: Arc<dyn Env>) -> Result<(Scene, Keeper, Option<Net>, Lacks)> {
        let scene = Scene::new(env.random_u64()).context("cannot make a folder for the run")?;
        let keeper = Keeper::start(&scene).context("cannot start the keeper")?;
        let mut lacks = Lacks::default();
        let net = if !tool::root() {
            lacks.netns = Some("network namespaces need root".into());
            None
        } else {
            match Net::make(&scene, &shorts(&plan.topology)) {
                Ok(net) => Some(net),
                Err(e) => {
                    lacks.netns = Some(e.to_string());
                    let _ = scene.remove_netns();
                    None
                }
            }
        };
        lacks.queue.clone_from(&lacks.netns);
        if let Some(net) = &net
            && plan.schedule.iter().any(|e| matches!(e.fault, Fault::Delay { .. }))
        {
            let made = shorts(&plan.topology).iter().filter(|s| s.starts_with('s')).try_for_each(|s| delayer::prepare(&net.enter(s)));
            lacks.queue = made.err().map(|e| e.to_string());
        }
        Ok((scene, keeper, net, lacks))
    }

    /// Starts servers and nodes. Must be called on the runtime that the clients will use.
    ///
    /// # Errors
    /// A process, disk or certificate cannot be made. What was made goes with the scene.
    pub(crate) async fn start(
        plan: &Plan,
        tools: &Tools,
        env: Arc<dyn Env>,
        prepared: (Scene, Keeper, Option<Net>, Lacks),
    ) -> Result<Self> {
        let (scene, keeper, net, mut lacks) = prepared;
        let access = Access { dir: scene.dir.join("pki"), calendar: Arc::new(Calendar::new(env.clone())) };
        let ports = ports(&plan.topology, net.is_some())?;
        std::fs::create_dir_all(scene.dir.join("log")).context("cannot make a folder for logs")?;
        let mut hosts = Hosts::new(&scene, net.as_ref(), tools)?;
        if plan.schedule.iter().any(|e| matches!(e.fault, Fault::ClockJump { .. } | Fault::ClocksAhead { .. })) {
            lacks.clock = hosts.shift_clocks().err().map(|e| e.to_string());
        }
        let installed = !tools.by_flags && hosts.can_install();
        let of = |kind: &str, count: u8| -> Result<Vec<_>> {
            let short = |number| format!("{}{number}", &kind[..1]);
            (1..=count).map(|number| Ok((short(number), hosts.host(format!("{kind}-{number}"), &short(number))?))).collect()
        };
        let (servers, nodes) = (of("server", plan.topology.servers)?, of("node", plan.topology.nodes)?);
        let mut world = Self { scene, keeper, net, servers: vec![], nodes: vec![], lacks, env, access, installed, ports };
        let mut kind = disk_for(plan);
        for (short, host) in servers {
            let disk = match Disk::make(&world.scene, &host.name, kind) {
                Ok(disk) => disk,
                Err(e) if plan.topology.disk == plan::Disk::Auto => {
                    world.lacks.disk = Some(e.to_string());
                    kind = plan::Disk::Plain;
                    Disk::make(&world.scene, &host.name, kind)?
                }
                Err(e) => return Err(e).context("the disk that the plan asks for cannot be made"),
            };
            let server = world.server(short, host, disk, tools).await?;
            world.servers.push(server);
        }
        for (short, host) in nodes {
            let node = world.node(short, host, tools).await?;
            world.nodes.push(node);
        }
        if installed {
            world.access.copy(&world.servers[0].pki())?;
        } else {
            (tools.certify)(&world.access.dir, "admin", "kontiki-admin", "system:masters", &[]).context("cannot make certificates")?;
        }
        Ok(world)
    }

    /// The next one.
    async fn server(&self, short: String, host: Host, disk: Disk, tools: &Tools) -> Result<Server> {
        let (index, name) = (self.servers.len(), host.name.clone());
        let Ports { client, peer, api } = self.ports[index];
        let mut flags = vec![flag("name", &name), flag("data-dir", disk.path().join("data").display())];
        flags.extend([flag("listen-client", client), flag("listen-peer", peer), flag("listen-api", api)]);
        let arguments = if self.installed {
            flags.push(flag("advertise-address", api.ip()));
            self.install(&host, "server", &flags).await?
        } else {
            let names = ["localhost", "127.0.0.1", "kubernetes", "kubernetes.default", "kubernetes.default.svc", "10.96.0.1"];
            let names: Vec<String> = names.map(str::to_owned).into_iter().chain([name.clone(), api.ip().to_string()]).collect();
            let mut apis = self.api_urls();
            // Its own first: it is asked first.
            apis.rotate_left(index);
            let members: Vec<_> = self.ports.iter().enumerate().map(|(i, p)| format!("server-{}=https://{}", i + 1, p.peer)).collect();
            let cluster = vec![
                "server".to_owned(),
                flag("advertise-client-url", format!("http://{client}")),
                flag("initial-cluster", members.join(",")),
                flag("api-servers", apis.join(",")),
                flag("api-endpoints", self.ports.iter().map(|p| p.api.to_string()).collect::<Vec<_>>().join(",")),
            ];
            [cluster, flags.clone(), self.certify(tools, &name, ("kontiki", "system:masters"), &names)?].concat()
        };
        Ok(Server { short, name, client, peer, api, proc: host.start(arguments, self.env.clone()), disk, host, flags })
    }

    async fn node(&self, short: String, host: Host, tools: &Tools) -> Result<Node> {
        let name = host.name.clone();
        let listen = match &self.net {
            Some(_) => SocketAddr::from((net::address(&short), AGENT_PORT)),
            None => free_port()?.1,
        };
        let mut flags = vec![flag("name", &name), flag("data-dir", self.scene.dir.join(&name).display())];
        flags.extend([flag("listen", listen), flag("node-ip", listen.ip())]);
        let arguments = if self.installed {
            flags.push("--simulate-pods".into());
            self.install(&host, "agent", &flags).await?
        } else {
            let files = self.certify(tools, &name, ("system:node", "system:nodes"), &[name.clone(), listen.ip().to_string()])?;
            [vec!["agent".to_owned(), flag("servers", self.api_urls().join(","))], flags, files].concat()
        };
        Ok(Node { short, name, proc: host.start(arguments, self.env.clone()), host })
    }

    async fn install(&self, host: &Host, role: &str, flags: &[String]) -> Result<Vec<String>> {
        let first: Vec<&Host> = self.servers.iter().take(1).map(|server| &server.host).collect();
        let logs = || first.iter().map(|host| format!("; the end of the log of {}:\n{}\n", host.name, host.tail())).collect::<String>();
        operator::install(host, role, flags, &first).await.with_context(|| format!("cannot install {}{}", host.name, logs()))
    }

    /// The flags that name a new certificate. `kind` comes before the name in that of its user.
    fn certify(&self, tools: &Tools, name: &str, (kind, group): (&str, &str), names: &[String]) -> Result<Vec<String>> {
        let (cert, key) = (tools.certify)(&self.access.dir, name, &format!("{kind}:{name}"), group, names)?;
        Ok(vec![flag("ca", self.access.to(Door::API).ca.display()), flag("cert", cert.display()), flag("key", key.display())])
    }

    fn api_urls(&self) -> Vec<String> {
        self.ports.iter().map(|p| format!("https://{}", p.api)).collect()
    }

    /// Servers and nodes.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.servers.iter().map(|server| &server.host).chain(self.nodes.iter().map(|node| &node.host))
    }

    /// The members' etcd ports.
    pub(crate) fn members(&self) -> Vec<Port> {
        let credentials = self.installed.then(|| self.access.to(Door::STORE));
        self.servers.iter().map(|server| Port { address: server.client.to_string(), credentials: credentials.clone() }).collect()
    }

    /// A channel to the API, as the administrator: when a server is lost it goes to the next.
    pub(crate) fn api(&self) -> Channel {
        let all = self.servers.iter().map(|server| server.api.to_string()).collect();
        self.access.to(Door::API).channel(&watchful(Endpoint::from_static("http://kubernetes")), all)
    }

    /// A channel to each API port alone. They connect when they are used.
    ///
    /// # Errors
    /// An address is none.
    pub(crate) fn apis(&self) -> Result<Vec<Channel>> {
        let port = |server: &Server| Port { address: server.api.to_string(), credentials: Some(self.access.to(Door::API)) };
        self.servers.iter().map(|server| port(server).channel(watchful)).collect()
    }

    /// What each node ran, by its own ledger.
    ///
    /// # Errors
    /// A ledger cannot be read.
    pub(crate) fn facts(&self, now: Clocks<'_>) -> Result<Vec<NodeRecord>> {
        let ledgers = self.nodes.iter().map(|node| {
            let path = self.scene.dir.join(&node.name).join(LEDGER);
            facts::read(&path, &node.name, now).with_context(|| format!("cannot read {}", path.display()))
        });
        Ok(ledgers.collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    /// Ends all processes, unmounts all disks, and removes everything from the machine.
    ///
    /// # Errors
    /// What is left.
    pub(crate) async fn end(self, keep: bool) -> Result<()> {
        let procs: Vec<Proc> = self.nodes.iter().map(|n| n.proc.clone()).chain(self.servers.iter().map(|s| s.proc.clone())).collect();
        for proc in &procs {
            proc.down();
            let _ = proc.signal(Signal::SIGCONT);
        }
        let farewells = procs.iter().map(|proc| async move {
            if proc.end(Signal::SIGTERM, GOODBYE).await.is_err() && proc.state().pid.is_some() {
                let _ = proc.end(Signal::SIGKILL, GOODBYE).await;
            }
            proc.down();
        });
        futures::future::join_all(farewells).await;
        let lossy: Vec<_> = self.servers.iter().filter_map(|s| s.disk.lossy().cloned()).collect();
        let scene = self.scene.clone();
        let removed = tokio::task::spawn_blocking(move || {
            for fs in lossy {
                // What does not unmount now is unmounted by force with the rest.
                let _ = fs.unmount();
            }
            scene.remove(keep)
        });
        let removed = removed.await.context("cleaning up panicked")?;
        self.keeper.done();
        if keep {
            eprintln!("the cluster's folder is kept: {}", self.scene.dir.display());
        }
        removed.map_err(|left| anyhow::anyhow!("this is left on the machine: {left}"))
    }
}

/// A cut link is silent: without these a call would wait for TCP to give up.
pub(super) fn watchful(endpoint: Endpoint) -> Endpoint {
    let second = Duration::from_secs(1);
    endpoint
        .connect_timeout(second)
        .timeout(second * 5)
        .http2_keep_alive_interval(second)
        .keep_alive_timeout(second)
        .keep_alive_while_idle(true)
}

pub(super) fn free_port() -> Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no free port on this machine")?;
    let address = listener.local_addr().context("a listener has an address")?;
    Ok((listener, address))
}

/// Addresses of all servers. On loopback ports are held until all are picked, so that none is picked twice.
fn ports(topology: &Topology, own_network: bool) -> Result<Vec<Ports>> {
    if own_network {
        let at = |short: &str, port: u16| SocketAddr::from((net::address(short), port));
        let of = |short: String| Ports { client: at(&short, CLIENT_PORT), peer: at(&short, PEER_PORT), api: at(&short, API_PORT) };
        return Ok((1..=topology.servers).map(|i| of(format!("s{i}"))).collect());
    }
    let mut held = Vec::new();
    let mut pick = || -> Result<SocketAddr> {
        let (listener, address) = free_port()?;
        held.push(listener);
        Ok(address)
    };
    let all: Vec<Ports> =
        (0..topology.servers).map(|_| Ok(Ports { client: pick()?, peer: pick()?, api: pick()? })).collect::<Result<_>>()?;
    if all.is_empty() {
        bail!("a cluster has servers");
    }
    Ok(all)
}
