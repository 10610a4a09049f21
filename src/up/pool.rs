//! The nodes that `kontiki up` adds and removes: one node group, served to its own servers as a cloud's provider would serve it.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_proto::provider as pb;
use kontiki_proto::provider::cloud_provider_server::{CloudProvider, CloudProviderServer};
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::{Request, Response, Status};

use super::layout::{Layout, Node, State};
use super::ready;
use super::supervise::{self, Book, Spec};
use crate::node_groups::PaceArgs;
use crate::testbed::Testbed;

const GROUP: &str = "up";

/// The flags of `up` for it.
#[derive(Debug, Args)]
pub(crate) struct PoolArgs {
    /// Add nodes while pods find no room, up to so many in all, and remove those again when they are not needed
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(2..=50), help_heading = "Node groups")]
    pub(super) max_nodes: Option<u8>,

    #[command(flatten)]
    pace: PaceArgs,
}

impl PoolArgs {
    /// Refuses what cannot work beside `--nodes`.
    pub(super) fn check(&self, nodes: u8) -> Result<()> {
        match (self.max_nodes, self.pace.words().first()) {
            (None, Some(flag)) => bail!("{flag} has no effect without --max-nodes"),
            (Some(max), _) if !(1..max).contains(&nodes) => bail!("--max-nodes {max} needs --nodes from 1 to {}", max - 1),
            _ => Ok(()),
        }
    }

    /// What servers are told.
    pub(super) fn server_flags(&self, layout: &Layout) -> Vec<String> {
        let provider = self.max_nodes.map(|_| format!("--node-provider=unix://{}", socket(layout).display()));
        provider.into_iter().chain(self.pace.words()).collect()
    }
}

fn socket(layout: &Layout) -> PathBuf {
    layout.dir.join("provider.sock")
}

/// A node that can be added.
#[derive(Clone)]
pub(super) struct Spare {
    /// Among all nodes, from 0.
    pub(super) index: usize,
    pub(super) node: Node,
    pub(super) agent: Spec,
}

/// One that has been.
struct Machine {
    stop: watch::Sender<bool>,
    failure: Arc<OnceLock<String>>,
    task: JoinHandle<()>,
}

/// The group.
pub(super) struct Pool {
    layout: Layout,
    book: Book,
    testbed: Option<Testbed>,
    spares: Vec<Spare>,
    listener: Option<UnixListener>,
    template: OnceLock<pb::Node>,
    machines: Mutex<BTreeMap<String, Machine>>,
}

impl Pool {
    /// Listens, if there are spares. Servers that ask wait until it is served.
    pub(super) fn open(layout: &Layout, book: &Book, testbed: Option<&Testbed>, spares: Vec<Spare>) -> Result<Arc<Self>> {
        let path = socket(layout);
        // That of an earlier run, if there was one.
        let _ = std::fs::remove_file(&path);
        let listen = || {
            let listener = UnixListener::bind(&path)?;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map(|()| listener)
        };
        let listener = (!spares.is_empty()).then(listen).transpose().with_context(|| format!("cannot listen on {}", path.display()))?;
        let (layout, book, testbed) = (layout.clone(), book.clone(), testbed.cloned());
        Ok(Arc::new(Self { layout, book, testbed, spares, listener, template: OnceLock::new(), machines: Mutex::default() }))
    }

    /// Serves a cluster that is ready, for ever. Nodes that an earlier run had added come back.
    pub(super) async fn serve(self: &Arc<Self>, state: &State) -> Result<()> {
        let Some(listener) = &self.listener else { return std::future::pending().await };
        let nodes = loop {
            match ready::nodes(&self.layout, state.forward.port()).await {
                Ok(nodes) => break nodes,
                Err(_) => tokio::time::sleep(ready::POLL).await,
            }
        };
        let known = |node: &Node| nodes.iter().find(|object| object["metadata"]["name"] == node.name.as_str());
        self.template.get_or_init(|| state.nodes.iter().find_map(known).map(template).unwrap_or_default());
        self.machines().extend(self.spares.iter().filter(|spare| known(&spare.node).is_some()).map(|spare| self.start(spare)));
        let incoming = futures::stream::poll_fn(|cx| listener.poll_accept(cx).map(|accepted| Some(accepted.map(|(stream, _)| stream))));
        let server = tonic::transport::Server::builder().serve_with_incoming(CloudProviderServer::from_arc(self.clone()), incoming);
        server.await.context("the provider of nodes has ended")
    }

    /// Ends all of its nodes. Servers must not ask any more.
    pub(super) async fn close(&self) {
        let machines = std::mem::take(&mut *self.machines());
        let ends = machines.into_values().map(|machine| {
            machine.stop.send_replace(true);
            machine.task
        });
        futures::future::join_all(ends).await;
    }

    fn machines(&self) -> MutexGuard<'_, BTreeMap<String, Machine>> {
        let mut machines = self.machines.lock().unwrap_or_else(PoisonError::into_inner);
        machines.retain(|_, machine| !(*machine.stop.borrow() && machine.task.is_finished()));
        machines
    }

    fn start(&self, spare: &Spare) -> (String, Machine) {
        let (Spare { index, node, agent }, (stop, stopped)) = (spare.clone(), watch::channel(false));
        let (book, testbed, images, failure) = (self.book.clone(), self.testbed.clone(), self.layout.images(), Arc::new(OnceLock::new()));
        let failed = failure.clone();
        let task = tokio::spawn(async move {
            let bed = testbed.clone();
            if let Ok(Some(Err(error))) = spawn_blocking(move || bed.map(|bed| bed.add_node(index, &images))).await {
                failed.get_or_init(|| error.to_string());
            } else {
                book.change(|state| state.nodes.push(node.clone()));
                supervise::keep(agent, book.clone(), stopped).await;
                book.change(|state| state.nodes.retain(|other| other.name != node.name));
            }
            if let Ok(Some(Err(error))) = spawn_blocking(move || testbed.map(|bed| bed.remove_node(index))).await {
                tracing::warn!(node = node.name, %error, "something is left of a node; `kontiki down` tries again");
            }
        });
        (spare.node.name.clone(), Machine { stop, failure, task })
    }
}

/// A new node has what this one has, and of its labels those that agents give.
fn template(node: &Value) -> pb::Node {
    let texts = |map: &Value| serde_json::from_value::<BTreeMap<String, String>>(map.clone()).unwrap_or_default().into_iter();
    let labels = texts(&node["metadata"]["labels"]).filter(|(key, _)| key.starts_with("kubernetes.io/")).collect();
    let allocatable = texts(&node["status"]["allocatable"]).map(|(name, text)| (name, pb::node::Quantity { text })).collect();
    pb::Node {
        metadata: Some(pb::node::Metadata { labels }),
        spec: None,
        status: Some(pb::node::Status { allocatable, ..Default::default() }),
    }
}

type Answer<T> = Result<Response<T>, Status>;

fn count(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

#[tonic::async_trait]
impl CloudProvider for Pool {
    async fn refresh(&self, _: Request<pb::Nothing>) -> Answer<pb::Nothing> {
        Ok(Response::new(pb::Nothing {}))
    }

    async fn node_groups(&self, _: Request<pb::Nothing>) -> Answer<pb::Groups> {
        // One that is still ending cannot be ordered yet.
        let ending = self.machines().values().filter(|machine| *machine.stop.borrow()).count();
        Ok(Response::new(pb::Groups {
            groups: vec![pb::Group { id: GROUP.into(), min_size: 0, max_size: count(self.spares.len() - ending) }],
        }))
    }

    async fn node_group_target_size(&self, _: Request<pb::GroupId>) -> Answer<pb::TargetSize> {
        Ok(Response::new(pb::TargetSize { size: count(self.machines().values().filter(|machine| !*machine.stop.borrow()).count()) }))
    }

    async fn node_group_nodes(&self, _: Request<pb::GroupId>) -> Answer<pb::Instances> {
        let instance = |(name, machine): (&String, &Machine)| {
            let error = machine.failure.get().map(|why| pb::InstanceError { code: "NotMade".into(), message: why.clone() });
            let state = match (*machine.stop.borrow(), &error) {
                (true, _) => pb::InstanceState::Deleting,
                (_, Some(_)) => pb::InstanceState::Creating,
                _ => pb::InstanceState::Running,
            };
            pb::Instance { id: name.clone(), status: Some(pb::InstanceStatus { state: state.into(), error }) }
        };
        Ok(Response::new(pb::Instances { instances: self.machines().iter().map(instance).collect() }))
    }

    async fn node_group_increase_size(&self, request: Request<pb::Resize>) -> Answer<pb::Nothing> {
        let mut machines = self.machines();
        let free: Vec<&Spare> = self.spares.iter().filter(|spare| !machines.contains_key(&spare.node.name)).collect();
        let wanted = usize::try_from(request.get_ref().delta).ok().and_then(|by| free.get(..by));
        let wanted = wanted.ok_or_else(|| Status::out_of_range(format!("--max-nodes leaves room for {} more", free.len())))?;
        machines.extend(wanted.iter().map(|spare| self.start(spare)));
        Ok(Response::new(pb::Nothing {}))
    }

    async fn node_group_decrease_target_size(&self, _: Request<pb::Resize>) -> Answer<pb::Nothing> {
        Err(Status::failed_precondition("every order has its machine"))
    }

    async fn node_group_delete_nodes(&self, request: Request<pb::Removal>) -> Answer<pb::Nothing> {
        let machines = self.machines();
        for id in request.get_ref().nodes.iter().map(|node| &node.provider_id) {
            machines.get(id).ok_or_else(|| Status::not_found(format!("{id} is not of this group")))?.stop.send_replace(true);
        }
        Ok(Response::new(pb::Nothing {}))
    }

    async fn node_group_template_node_info(&self, _: Request<pb::GroupId>) -> Answer<pb::Template> {
        Ok(Response::new(pb::Template { node: self.template.get().cloned(), old_node: None }))
    }

    async fn node_group_get_options(&self, _: Request<pb::OptionsRequest>) -> Answer<pb::OptionsResponse> {
        Err(Status::unimplemented("the servers' flags hold"))
    }

    async fn pricing_node_price(&self, _: Request<pb::PriceRequest>) -> Answer<pb::Price> {
        Err(Status::unimplemented("nodes on this machine have no price"))
    }
}
