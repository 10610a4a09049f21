//! Sets up a node: its parts, and the tasks that run beside the loop.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kontiki_base::env::Task;
use kontiki_base::limits;
use kontiki_client::api::Client;
use kontiki_client::transport::Servers;
use tokio::sync::{mpsc, watch};

use super::clock::Clock;
use super::usage::UsageMeter;
use super::{Input, LIST_EVERY_MS, Node, blocking, relief, statics};
use crate::dns::Resolver;
use crate::events::Events;
use crate::info::{self, Facts};
use crate::objects::Objects;
use crate::placement::NodeSide;
use crate::security::thermal_paths;
use crate::server::Board;
use crate::session::{Outbox, Pulse, Session};
use crate::statics::folder::Folder;
use crate::statics::mirror::{self, Statics};
use crate::work::Workshop;
use crate::{NodeConfig, NodeError, cgroup, names, network, server, services, upkeep};

/// Usage and conditions of the node are taken this often.
const PULSE_EVERY: Duration = Duration::from_secs(5);
/// The first looks at a node that is not ready come sooner.
const QUICK_LOOK: Duration = Duration::from_millis(300);
const QUICK_LOOKS: u64 = 30;

/// Makes all parts and starts the tasks. They end when they are aborted.
pub(super) async fn start(config: NodeConfig) -> Result<(Node, mpsc::Receiver<Input>, Vec<Task>), NodeError> {
    let io = |what: String| move |source| NodeError::Io { what, source };
    let env = Arc::clone(&config.env);
    let client = Client::new(&config.api, Arc::clone(&env))?.as_manager("kubelet");
    let servers = Servers::new(&config.api)?;
    let (facts, shop) = prepare_host(&config, &client).await?;
    let (inputs, rx) = mpsc::channel(limits::NODE_INPUTS);
    let (pod_cidr, range) = watch::channel(String::new());
    let outbox = Arc::new(Outbox::default());
    let board = Arc::new(Board::default());
    let mut tasks = Vec::new();
    let mut address = String::new();
    if let Some(listen) = config.listen {
        let listener = tokio::net::TcpListener::bind(listen).await.map_err(io(format!("cannot listen on {listen}")))?;
        let port = listener.local_addr().map_err(io(format!("cannot listen on {listen}")))?.port();
        address = format!("{}:{port}", config.node_ip);
        let serve = server::serve(listener, &config.api, Arc::clone(&shop), Arc::clone(&board))?;
        tasks.push(env.spawn("node server", Box::pin(serve)));
    }
    let (pulse_tx, pulse) = watch::channel(Pulse::default());
    let (node_tx, node_json) = watch::channel(Vec::new());
    let port = address.rsplit(':').next().and_then(|p| p.parse().ok()).unwrap_or(0);
    tasks.push(env.spawn("node pulse", Box::pin(beat(Arc::clone(&shop), facts, config.clone(), port, (node_tx, pulse_tx)))));
    let samples = server::sampler::start(&shop, &board, &mut tasks);
    let session = Session {
        name: config.name.clone(),
        boot: env.random_u64(),
        address,
        servers,
        node_json,
        pulse,
        samples,
        outbox: Arc::clone(&outbox),
        env: Arc::clone(&env),
        inputs: inputs.clone(),
    };
    tasks.push(env.spawn("node session", Box::pin(begin_session(session))));
    if let (Some(address), Some(counts)) = (config.cluster_dns, &shop.names) {
        tasks.extend(names::start(&config, address, &client, counts));
    }
    tasks.push(env.spawn("node network", Box::pin(network::run(config.clone(), client.clone(), range))));
    tasks.push(env.spawn("node services", Box::pin(services::run(config.clone(), client, shop.refusals.clone()))));
    let statics = look_after(&shop, &inputs, &mut tasks).await?;
    let runtime_name = config.runtime.name().to_owned();
    let node = Node {
        clock: Clock::start(env),
        shop,
        outbox,
        inputs,
        pods: std::collections::BTreeMap::new(),
        listed: false,
        complete: false,
        listing: false,
        next_list_ms: 0,
        list_every_ms: if config.runtime.simulated() { LIST_EVERY_MS.1 } else { LIST_EVERY_MS.0 },
        pod_cidr,
        runtime_name,
        ranges: crate::userns::Ranges::default(),
        statics,
        board,
    };
    Ok((node, rx, tasks))
}

/// Creates the directory for pods, and reads what the agent needs to know of the host.
async fn prepare_host(config: &NodeConfig, client: &Client) -> Result<(Facts, Arc<Workshop>), NodeError> {
    let simulated = config.runtime.simulated();
    let pods = config.data_dir.join("pods");
    let what = format!("cannot make {}", pods.display());
    let config = config.clone();
    let client = client.clone();
    let prepare = move || {
        if !simulated {
            std::fs::create_dir_all(&pods)?;
            // Secrets lie there: other users of the machine have no business in it.
            std::fs::set_permissions(&pods, Permissions::from_mode(0o700))?;
        }
        let facts = Facts::gather(&config);
        let shop = Arc::new(workshop(&config, &client, &facts));
        Ok((facts, shop))
    };
    blocking::run(simulated, prepare).await.map_err(|source| NodeError::Io { what, source })
}

/// Starts what looks after the machine, and after its static pods.
async fn look_after(
    shop: &Arc<Workshop>,
    inputs: &mpsc::Sender<Input>,
    tasks: &mut Vec<Task>,
) -> Result<watch::Sender<Statics>, NodeError> {
    let env = &shop.env;
    if !shop.runtime.simulated() {
        let node = Arc::clone(shop);
        blocking::run(false, move || node.devices.remember(&node.data_dir))
            .await
            .map_err(|source| NodeError::Io { what: "cannot read which devices the node had".into(), source })?;
        tasks.push(env.spawn("node upkeep", Box::pin(upkeep::run(Arc::clone(shop)))));
        tasks.push(env.spawn("node relief", Box::pin(relief::run(Arc::clone(shop), inputs.clone()))));
    }
    let Some(path) = &shop.policy.manifests else { return Ok(watch::Sender::default()) };
    let folder = Arc::new(Mutex::new(Folder::new(path.clone(), shop.node.node_name.clone())));
    // Before the loop begins: it would take those that run for orphans.
    let pods =
        statics::read(&folder, shop).await.map_err(|source| NodeError::Io { what: format!("cannot read {}", path.display()), source })?;
    let (known, changes) = watch::channel(Statics { pods: pods.clone(), mirrors: None });
    tasks.push(env.spawn("node manifests", Box::pin(statics::follow(folder, pods, Arc::clone(shop), inputs.clone()))));
    tasks.push(env.spawn("node mirrors", Box::pin(mirror::run(Arc::clone(shop), changes))));
    Ok(known)
}

fn workshop(config: &NodeConfig, client: &Client, facts: &Facts) -> Workshop {
    Workshop {
        runtime: Arc::clone(&config.runtime),
        env: Arc::clone(&config.env),
        objects: Objects::new(client.clone(), Arc::clone(&config.env)),
        events: Events::start(client.clone(), &config.env, &config.name),
        data_dir: config.data_dir.clone(),
        log_dir: config.log_dir.clone(),
        node: NodeSide {
            cgroup_parent: config.cgroup_parent.clone(),
            cluster_dns: config.cluster_dns.map(|ip| ip.to_string()).unwrap_or_default(),
            resolver: Resolver::of_this_machine(),
            node_name: config.name.clone(),
            memory_bytes: facts.memory_bytes,
            seccomp_dir: config.data_dir.join("seccomp"),
            masked: if config.runtime.simulated() { Vec::new() } else { thermal_paths() },
            huge_pages: facts.huge_pages.keys().copied().collect(),
            unified: if config.runtime.simulated() { Vec::new() } else { cgroup::unified() },
        },
        node_ip: config.node_ip.to_string(),
        allocatable: facts.allocatable(),
        for_pods: facts.for_pods(&config.policy.reserved),
        policy: config.policy.clone(),
        pressure: watch::Sender::default(),
        refusals: watch::Sender::default(),
        devices: Arc::default(),
        pull_records: crate::pull_records::PullRecords::new(config),
        cgroup_driver: tokio::sync::OnceCell::new(),
        // Simulated pods ask for no names.
        names: config.cluster_dns.filter(|_| !config.runtime.simulated() && !config.policy.other_dns).map(|_| Arc::default()),
    }
}

/// The session begins when the Node object is known, which is when the runtime has answered once.
async fn begin_session(mut session: Session) {
    if session.node_json.wait_for(|json| !json.is_empty()).await.is_ok() {
        session.run().await;
    }
}

/// Takes usage and conditions of the node, for ever.
async fn beat(shop: Arc<Workshop>, facts: Facts, config: NodeConfig, port: u16, out: (watch::Sender<Vec<u8>>, watch::Sender<Pulse>)) {
    let (node_json, pulse) = out;
    let mut meter = UsageMeter::default();
    let mut conditions = info::Conditions::default();
    let (mut pressure, mut unready) = (shop.pressure.subscribe(), 0_u64);
    loop {
        let readiness = shop.runtime.readiness().await;
        conditions.update(&readiness, shop.env.now_wall(), shop.env.now_mono());
        conditions.pressure.clone_from(&pressure.borrow_and_update());
        conditions.refusals.clone_from(&shop.refusals.borrow());
        let unknown = node_json.borrow().is_empty();
        if unknown && let (Ok(version), Ok(features)) = (shop.runtime.version().await, shop.runtime.features().await) {
            let node = info::node_object(&config, &facts, (&version, &features), &conditions, port);
            node_json.send_replace(node.to_string().into_bytes());
        }
        let stats = shop.runtime.list_stats().await;
        let usage = meter.update(stats, shop.env.now_mono());
        pulse.send_replace(Pulse { usage, conditions: conditions.to_json() });
        // Until the runtime answers, look more often: the node cannot show itself before. Its network follows within moments, as a rule.
        unready = if conditions.is_ready() { 0 } else { unready + 1 };
        let pause = if node_json.borrow().is_empty() || (1..=QUICK_LOOKS).contains(&unready) { QUICK_LOOK } else { PULSE_EVERY };
        tokio::select! {
            biased;
            () = shop.env.sleep(pause) => {}
            _ = pressure.changed() => {}
        }
    }
}
