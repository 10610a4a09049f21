//! The nodes that `kontiki up` adds and removes for the cluster autoscaler. They form one node
//! group, served to the cluster's servers as an `externalgrpc` cloud provider.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_cluster::config::node_groups::AutoscalerArgs;
use kontiki_control::plural::counted;
use kontiki_proto::provider as pb;
use kontiki_proto::provider::cloud_provider_server::{CloudProvider, CloudProviderServer};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::{Request, Response, Status};

use super::children::{self, StateFile};
use super::layout::{Layout, Node, State};
use super::readiness;
use crate::launch::supervisor::ProcessSpec;
use crate::nodes::Testbed;

const NODE_GROUP_ID: &str = "up";

/// The autoscaling flags of `kontiki up`.
#[derive(Debug, Args)]
pub(crate) struct NodePoolArgs {
    /// Enable node autoscaling, up to this many nodes in total. Nodes are added for unschedulable
    /// pods and removed again when they are not needed
    #[arg(
        long,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u8).range(2..=50),
        help_heading = "Node groups"
    )]
    pub(super) max_nodes: Option<u8>,

    #[command(flatten)]
    pace: AutoscalerArgs,
}

impl NodePoolArgs {
    /// Rejects flags that have no effect or conflict with `--nodes`.
    pub(super) fn validate(&self, nodes: u8) -> Result<()> {
        match (self.max_nodes, self.pace.to_args().first()) {
            (None, Some(flag)) => bail!("{flag} has no effect without --max-nodes"),
            (Some(max), _) if !(1..max).contains(&nodes) => bail!(
                "--max-nodes {max} requires --nodes between 1 and {}",
                max - 1
            ),
            _ => Ok(()),
        }
    }

    /// Returns the autoscaler flags to pass to each server.
    pub(super) fn server_flags(&self, layout: &Layout) -> Vec<String> {
        let provider = self
            .max_nodes
            .map(|_| format!("--node-provider=unix://{}", socket_path(layout).display()));
        provider.into_iter().chain(self.pace.to_args()).collect()
    }
}

fn socket_path(layout: &Layout) -> PathBuf {
    layout.dir.join("provider.sock")
}

/// A node that the autoscaler can add.
#[derive(Clone)]
pub(super) struct SpareNode {
    /// Zero-based index among all nodes.
    pub(super) index: usize,
    pub(super) node: Node,
    pub(super) agent: ProcessSpec,
}

/// A spare node that has been started.
struct Instance {
    stop: watch::Sender<bool>,
    failure: Arc<OnceLock<String>>,
    task: JoinHandle<()>,
}

/// The node group and its cloud provider.
pub(super) struct NodePool {
    layout: Layout,
    state_file: StateFile,
    testbed: Option<Testbed>,
    spares: Vec<SpareNode>,
    listener: Option<UnixListener>,
    template: OnceLock<pb::Node>,
    instances: Mutex<BTreeMap<String, Instance>>,
}

impl NodePool {
    /// Binds the provider's socket if there are spare nodes. Requests wait until [`Self::serve`]
    /// runs.
    pub(super) fn open(
        layout: &Layout,
        state_file: &StateFile,
        testbed: Option<&Testbed>,
        spares: Vec<SpareNode>,
    ) -> Result<Arc<Self>> {
        let path = socket_path(layout);
        // Remove a socket left by an earlier run.
        let _ = std::fs::remove_file(&path);
        let listen = || {
            let listener = UnixListener::bind(&path)?;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
                .map(|()| listener)
        };
        let listener = (!spares.is_empty())
            .then(listen)
            .transpose()
            .with_context(|| format!("cannot listen on {}", path.display()))?;
        let layout = layout.clone();
        let state_file = state_file.clone();
        let testbed = testbed.cloned();
        Ok(Arc::new(Self {
            layout,
            state_file,
            testbed,
            spares,
            listener,
            template: OnceLock::new(),
            instances: Mutex::default(),
        }))
    }

    /// Restarts the nodes that an earlier run had added, then serves the provider until it fails.
    /// The cluster must be ready.
    pub(super) async fn serve(self: &Arc<Self>, state: &State) -> Result<()> {
        let Some(listener) = &self.listener else {
            return std::future::pending().await;
        };
        let nodes = loop {
            let list = async {
                let channel = readiness::admin_channel(&self.layout, state.forward.port()).await?;
                readiness::list_nodes(channel).await
            };
            match list.await {
                Ok(nodes) => break nodes,
                Err(_) => tokio::time::sleep(readiness::POLL_INTERVAL).await,
            }
        };
        let find_object = |node: &Node| {
            nodes
                .iter()
                .find(|object| object["metadata"]["name"] == node.name.as_str())
        };
        self.template.get_or_init(|| {
            state
                .nodes
                .iter()
                .find_map(find_object)
                .map(node_template)
                .unwrap_or_default()
        });
        self.instances().extend(
            self.spares
                .iter()
                .filter(|spare| find_object(&spare.node).is_some())
                .map(|spare| self.start(spare)),
        );
        let incoming = futures::stream::poll_fn(|cx| {
            listener
                .poll_accept(cx)
                .map(|accepted| Some(accepted.map(|(stream, _)| stream)))
        });
        let server = tonic::transport::Server::builder()
            .serve_with_incoming(CloudProviderServer::from_arc(self.clone()), incoming);
        server.await.context("the node provider stopped")
    }

    /// Stops all added nodes. The servers must already have stopped sending requests.
    pub(super) async fn close(&self) {
        let instances = std::mem::take(&mut *self.instances());
        let tasks = instances.into_values().map(|instance| {
            instance.stop.send_replace(true);
            instance.task
        });
        futures::future::join_all(tasks).await;
    }

    fn instances(&self) -> MutexGuard<'_, BTreeMap<String, Instance>> {
        let mut instances = self.instances.lock();
        instances.retain(|_, instance| !(*instance.stop.borrow() && instance.task.is_finished()));
        instances
    }

    fn start(&self, spare: &SpareNode) -> (String, Instance) {
        let SpareNode { index, node, agent } = spare.clone();
        let (stop, stopped) = watch::channel(false);
        let state_file = self.state_file.clone();
        let testbed = self.testbed.clone();
        let images = self.layout.images_archive();
        let failure = Arc::new(OnceLock::new());
        let failed = failure.clone();
        let task = tokio::spawn(async move {
            let node_testbed = testbed.clone();
            if let Ok(Some(Err(error))) = spawn_blocking(move || {
                node_testbed.map(|node_testbed| node_testbed.add_node(index, &images))
            })
            .await
            {
                failed.get_or_init(|| error.to_string());
            } else {
                state_file.update(|state| state.nodes.push(node.clone()));
                children::supervise(agent, state_file.clone(), stopped).await;
                state_file.update(|state| state.nodes.retain(|other| other.name != node.name));
            }
            if let Ok(Some(Err(error))) =
                spawn_blocking(move || testbed.map(|node_testbed| node_testbed.remove_node(index)))
                    .await
            {
                tracing::warn!(
                    node = node.name,
                    %error,
                    "cannot remove the node completely; `kontiki down` will retry"
                );
            }
        });
        (
            spare.node.name.clone(),
            Instance {
                stop,
                failure,
                task,
            },
        )
    }
}

/// Builds the template for new nodes from an existing Node: its allocatable resources, and the
/// labels that agents set.
fn node_template(node: &Value) -> pb::Node {
    let string_map = |map: &Value| {
        serde_json::from_value::<BTreeMap<String, String>>(map.clone())
            .unwrap_or_default()
            .into_iter()
    };
    let labels = string_map(&node["metadata"]["labels"])
        .filter(|(key, _)| key.starts_with("kubernetes.io/"))
        .collect();
    let allocatable = string_map(&node["status"]["allocatable"])
        .map(|(name, text)| (name, pb::node::Quantity { text }))
        .collect();
    pb::Node {
        metadata: Some(pb::node::Metadata { labels }),
        spec: None,
        status: Some(pb::node::Status {
            allocatable,
            ..Default::default()
        }),
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

fn saturating_i32(n: usize) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

#[tonic::async_trait]
impl CloudProvider for NodePool {
    async fn refresh(&self, _: Request<pb::Nothing>) -> RpcResult<pb::Nothing> {
        Ok(Response::new(pb::Nothing {}))
    }

    async fn node_groups(&self, _: Request<pb::Nothing>) -> RpcResult<pb::Groups> {
        // A node that is still stopping cannot be added again yet.
        let stopping = self
            .instances()
            .values()
            .filter(|instance| *instance.stop.borrow())
            .count();
        Ok(Response::new(pb::Groups {
            groups: vec![pb::Group {
                id: NODE_GROUP_ID.into(),
                min_size: 0,
                max_size: saturating_i32(self.spares.len() - stopping),
            }],
        }))
    }

    async fn node_group_target_size(&self, _: Request<pb::GroupId>) -> RpcResult<pb::TargetSize> {
        Ok(Response::new(pb::TargetSize {
            size: saturating_i32(
                self.instances()
                    .values()
                    .filter(|instance| !*instance.stop.borrow())
                    .count(),
            ),
        }))
    }

    async fn node_group_nodes(&self, _: Request<pb::GroupId>) -> RpcResult<pb::Instances> {
        let to_proto = |(name, instance): (&String, &Instance)| {
            let error = instance.failure.get().map(|message| pb::InstanceError {
                code: "NotMade".into(),
                message: message.clone(),
            });
            let state = match (*instance.stop.borrow(), &error) {
                (true, _) => pb::InstanceState::Deleting,
                (_, Some(_)) => pb::InstanceState::Creating,
                _ => pb::InstanceState::Running,
            };
            pb::Instance {
                id: name.clone(),
                status: Some(pb::InstanceStatus {
                    state: state.into(),
                    error,
                }),
            }
        };
        Ok(Response::new(pb::Instances {
            instances: self.instances().iter().map(to_proto).collect(),
        }))
    }

    async fn node_group_increase_size(
        &self,
        request: Request<pb::Resize>,
    ) -> RpcResult<pb::Nothing> {
        let mut instances = self.instances();
        let free: Vec<&SpareNode> = self
            .spares
            .iter()
            .filter(|spare| !instances.contains_key(&spare.node.name))
            .collect();
        let chosen = usize::try_from(request.get_ref().delta)
            .ok()
            .and_then(|delta| free.get(..delta));
        let chosen = chosen.ok_or_else(|| {
            Status::out_of_range(format!(
                "--max-nodes allows only {}",
                counted(free.len(), "more node")
            ))
        })?;
        instances.extend(chosen.iter().map(|spare| self.start(spare)));
        Ok(Response::new(pb::Nothing {}))
    }

    async fn node_group_decrease_target_size(
        &self,
        _: Request<pb::Resize>,
    ) -> RpcResult<pb::Nothing> {
        Err(Status::failed_precondition(
            "cannot decrease the target size: every requested node already has an instance",
        ))
    }

    async fn node_group_delete_nodes(
        &self,
        request: Request<pb::Removal>,
    ) -> RpcResult<pb::Nothing> {
        let instances = self.instances();
        for id in request.get_ref().nodes.iter().map(|node| &node.provider_id) {
            instances
                .get(id)
                .ok_or_else(|| Status::not_found(format!("{id} is not in this node group")))?
                .stop
                .send_replace(true);
        }
        Ok(Response::new(pb::Nothing {}))
    }

    async fn node_group_template_node_info(
        &self,
        _: Request<pb::GroupId>,
    ) -> RpcResult<pb::Template> {
        Ok(Response::new(pb::Template {
            node: self.template.get().cloned(),
            old_node: None,
        }))
    }

    async fn node_group_get_options(
        &self,
        _: Request<pb::OptionsRequest>,
    ) -> RpcResult<pb::OptionsResponse> {
        Err(Status::unimplemented(
            "this node group has no options; the servers' flags apply",
        ))
    }

    async fn pricing_node_price(&self, _: Request<pb::PriceRequest>) -> RpcResult<pb::Price> {
        Err(Status::unimplemented("nodes on this machine have no price"))
    }
}
