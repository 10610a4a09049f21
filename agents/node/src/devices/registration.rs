//! Device plugin registration: serves `kubelet.sock`, watches each plugin's devices, and reports
//! them as the Node's capacity.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_base::object::ObjectKey;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_client::{AbortOnDrop, Client};
use kontiki_control::Kind;
use kontiki_control::plan::PatchType;
use kontiki_proto::device::device_plugin_client::DevicePluginClient;
use kontiki_proto::device::registration_server::{Registration, RegistrationServer};
use kontiki_proto::device::{Empty, RegisterRequest};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::inventory::{DeviceInventory, PluginResource, RESOURCES_CHECKPOINT_FILE};
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint, socket};

/// The directory of the plugin sockets, inside the agent's root directory.
const SOCKET_DIR: &str = "device-plugins";
const API_VERSION: &str = "v1beta1";
/// Delay before a failed request to a plugin or to the API server is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The patch is repeated at this interval because the Node object may have been recreated. A patch
/// that changes nothing causes no write.
const STATUS_RESYNC_INTERVAL: Duration = Duration::from_secs(60);

struct RegistrationHandler {
    inventory: Arc<DeviceInventory>,
    root_dir: RootDir,
    env: Arc<dyn Env>,
    /// The task that watches each resource's plugin. A new registration replaces the previous task.
    watchers: Mutex<BTreeMap<String, AbortOnDrop>>,
}

fn validate_request(request: &RegisterRequest) -> anyhow::Result<()> {
    let RegisterRequest {
        version,
        endpoint,
        resource_name: name,
        ..
    } = request;
    let is_valid_part = |part: &str| {
        (1..=253).contains(&part.len())
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    };
    if version != API_VERSION {
        Err(anyhow!(
            "unsupported device plugin API version {version:?}: only {API_VERSION} is supported"
        ))
    } else if !name.split_once('/').is_some_and(|(domain, rest)| {
        is_valid_part(domain) && is_valid_part(rest) && !domain.ends_with("kubernetes.io")
    }) {
        Err(anyhow!(
            "invalid resource name {name:?}: expected an extended resource name such as \
             example.com/gpu"
        ))
    } else if Path::new(endpoint).file_name() != Some(endpoint.as_ref()) {
        Err(anyhow!(
            "invalid endpoint {endpoint:?}: expected the name of a socket in the same directory \
             as kubelet.sock"
        ))
    } else {
        Ok(())
    }
}

#[tonic::async_trait]
impl Registration for RegistrationHandler {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        validate_request(request.get_ref())
            .map_err(|e| Status::invalid_argument(format!("{e:#}")))?;
        let RegisterRequest {
            endpoint,
            resource_name: name,
            ..
        } = request.into_inner();
        let mut watchers = self.watchers.lock().await;
        let resource_names: Vec<String> = self
            .inventory
            .resources
            .borrow()
            .keys()
            .filter(|other| **other != name)
            .chain([&name])
            .cloned()
            .collect();
        if resource_names.len() > limits::MAX_DEVICE_PLUGINS {
            return Err(Status::resource_exhausted(format!(
                "too many device plugin resources on this node: remove unused ones from \
                 {RESOURCES_CHECKPOINT_FILE}"
            )));
        }
        checkpoint::save(
            &self.root_dir.data_dir().join(RESOURCES_CHECKPOINT_FILE),
            &resource_names,
        )
        .await
        .map_err(|e| Status::internal(e.to_string()))?;
        self.inventory
            .resources
            .send_modify(|resources| _ = resources.entry(name.clone()).or_default());
        tracing::info!(resource = name, "device plugin registered");
        let task = watch_plugin(
            Arc::clone(&self.inventory),
            name.clone(),
            self.root_dir.join(SOCKET_DIR).join(endpoint),
            Arc::clone(&self.env),
        );
        watchers.insert(name, AbortOnDrop::spawn(&self.env, "device plugin", task));
        Ok(Response::new(Empty {}))
    }
}

/// Keeps the inventory up to date with one plugin, and reconnects when its stream ends.
async fn watch_plugin(
    inventory: Arc<DeviceInventory>,
    name: String,
    endpoint: PathBuf,
    env: Arc<dyn Env>,
) {
    loop {
        let result = list_and_watch_devices(&inventory, &name, &endpoint).await;
        if inventory.resources.send_if_modified(|resources| {
            resources
                .get_mut(&name)
                .and_then(|plugin_resource| plugin_resource.plugin.take())
                .is_some()
        }) {
            tracing::warn!(
                resource = name,
                ?result,
                "device plugin disconnected; its devices cannot be allocated to new containers"
            );
        }
        env.sleep(RETRY_DELAY).await;
    }
}

async fn list_and_watch_devices(
    inventory: &DeviceInventory,
    name: &str,
    endpoint: &Path,
) -> Result<(), Status> {
    let mut client = DevicePluginClient::new(socket::channel(endpoint));
    let options = client
        .get_device_plugin_options(with_rpc_timeout(Empty {}))
        .await?
        .into_inner();
    let mut updates = client.list_and_watch(Empty {}).await?.into_inner();
    while let Some(update) = updates.message().await? {
        let devices = update
            .devices
            .into_iter()
            .map(|device| (device.id, device.health == "Healthy"))
            .collect();
        inventory.resources.send_modify(|resources| {
            _ = resources.insert(
                name.to_owned(),
                PluginResource {
                    plugin: Some((client.clone(), options)),
                    devices,
                },
            )
        });
    }
    Ok(())
}

fn bind_kubelet_socket(dir: &Path) -> io::Result<tokio::net::UnixListener> {
    // Restrict access, because a plugin controls what is mounted into containers.
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(dir)?;
    // Plugins detect that they must register again when their socket is removed.
    for stale in checkpoint::list(dir)?.iter().filter(|path| {
        path.symlink_metadata()
            .is_ok_and(|metadata| metadata.file_type().is_socket())
    }) {
        std::fs::remove_file(stale)?;
    }
    tokio::net::UnixListener::bind(dir.join("kubelet.sock"))
}

async fn serve(handler: RegistrationHandler) -> io::Result<()> {
    let incoming = UnixListenerStream::new(
        blocking::with_path(&handler.root_dir.join(SOCKET_DIR), bind_kubelet_socket).await?,
    );
    tonic::transport::Server::builder()
        .serve_with_incoming(RegistrationServer::new(handler), incoming)
        .await
        .map_err(io::Error::other)
}

fn node_status_patch(resources: &BTreeMap<String, PluginResource>) -> Option<Value> {
    let count = |count_of: fn(&PluginResource) -> usize| {
        resources
            .iter()
            .map(|(name, resource)| (name.clone(), count_of(resource).to_string()))
            .collect::<Value>()
    };
    (!resources.is_empty()).then(|| {
        json!({
            "status": {
                "capacity": count(|o| o.devices.len()),
                "allocatable": count(|o| o.healthy_ids().count()),
            },
        })
    })
}

/// Serves plugin registration and keeps the Node's capacity and allocatable resources up to date.
/// Never returns.
pub(crate) async fn run_device_manager(
    inventory: &Arc<DeviceInventory>,
    root_dir: &RootDir,
    node_name: &str,
    client: &Client,
    env: &Arc<dyn Env>,
) {
    let handler = RegistrationHandler {
        inventory: Arc::clone(inventory),
        root_dir: root_dir.clone(),
        env: Arc::clone(env),
        watchers: Mutex::default(),
    };
    let server = async {
        if let Err(error) = serve(handler).await {
            tracing::warn!(
                dir = %root_dir.join(SOCKET_DIR).display(),
                %error,
                "cannot serve the device plugin registration socket; device plugins cannot \
                 register"
            );
        }
    };
    let status_updater = async {
        let mut resources = inventory.resources.subscribe();
        loop {
            let patch = node_status_patch(&resources.borrow_and_update());
            let mut delay = STATUS_RESYNC_INTERVAL;
            if let Some(patch) = patch
                && let Err(error) = client
                    .patch(
                        Kind::Node,
                        &ObjectKey::new("", node_name),
                        "status",
                        PatchType::Merge,
                        &patch,
                    )
                    .await
            {
                tracing::info!(
                    %error,
                    "cannot update device capacity in the Node status; retrying"
                );
                delay = RETRY_DELAY;
            }
            tokio::select! {
                _ = resources.changed() => {}
                () = env.sleep(delay) => {}
            }
        }
    };
    tokio::join!(server, status_updater);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_validates_version_resource_name_and_endpoint() {
        let is_accepted = |version: &str, name: &str, endpoint: &str| {
            validate_request(&RegisterRequest {
                version: version.into(),
                resource_name: name.into(),
                endpoint: endpoint.into(),
                options: None,
            })
            .is_ok()
        };
        assert!(
            is_accepted(API_VERSION, "example.com/gpu", "gpu.sock")
                && !is_accepted("v1alpha", "example.com/gpu", "gpu.sock")
        );
        assert!(
            ["cpu", "kubernetes.io/gpu", "a/b/c", "a/"]
                .iter()
                .all(|name| !is_accepted(API_VERSION, name, "gpu.sock"))
        );
        assert!(
            ["", "..", "../gpu.sock"]
                .iter()
                .all(|endpoint| !is_accepted(API_VERSION, "example.com/gpu", endpoint))
        );
    }
}
