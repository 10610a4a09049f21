//! Registration of device plugins, at `kubelet.sock` or through the plugin watcher. Watches each
//! plugin's devices, and reports them as the Node's capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_base::object::ObjectKey;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_client::{AbortOnDrop, Client};
use kontiki_model::Kind;
use kontiki_model::plan::PatchType;
use kontiki_proto::device::device_plugin_client::DevicePluginClient;
use kontiki_proto::device::registration_server::{Registration, RegistrationServer};
use kontiki_proto::device::{Empty, RegisterRequest};
use kontiki_proto::plugin::PluginInfo;
use serde_json::{Value, json};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::dra_health::HealthSource;
use super::inventory::{DeviceInventory, PluginResource, PluginSockets, RESOURCES_CHECKPOINT_FILE};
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
/// How long the devices of a disconnected plugin still count as the Node's capacity.
const DISCONNECT_GRACE_PERIOD: Duration = Duration::from_secs(300);

struct RegistrationHandler {
    inventory: Arc<DeviceInventory>,
    root_dir: RootDir,
}

fn validate_plugin(name: &str, versions: &[String]) -> anyhow::Result<()> {
    let is_valid_part = |part: &str| {
        (1..=253).contains(&part.len())
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    };
    ensure!(
        versions.iter().any(|version| version == API_VERSION),
        "unsupported device plugin API versions {versions:?}: only {API_VERSION} is supported"
    );
    ensure!(
        name.split_once('/').is_some_and(|(domain, rest)| {
            is_valid_part(domain) && is_valid_part(rest) && !domain.ends_with("kubernetes.io")
        }),
        "invalid resource name {name:?}: expected an extended resource name such as \
         example.com/gpu"
    );
    Ok(())
}

fn validate_request(request: &RegisterRequest) -> anyhow::Result<()> {
    validate_plugin(
        &request.resource_name,
        std::slice::from_ref(&request.version),
    )?;
    let endpoint = Path::new(&request.endpoint);
    ensure!(
        endpoint.file_name().is_some() && endpoint.components().all(|c| c != Component::ParentDir),
        "invalid endpoint {endpoint:?}: expected a socket in or below the directory of kubelet.sock"
    );
    Ok(())
}

#[tonic::async_trait]
impl Registration for RegistrationHandler {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let request = request.into_inner();
        validate_request(&request).map_err(|e| Status::invalid_argument(format!("{e:#}")))?;
        let dir = self.root_dir.join(SOCKET_DIR);
        let endpoint = dir.join(request.endpoint.trim_start_matches('/'));
        let sockets = PluginSockets::new(None, endpoint).await;
        add_plugin(
            &self.inventory,
            &self.root_dir,
            &request.resource_name,
            sockets,
        )
        .await?;
        Ok(Response::new(Empty {}))
    }
}

/// Registers a device plugin or a DRA driver that the plugin watcher has found at `socket`.
pub(crate) async fn register_plugin(
    inventory: &DeviceInventory,
    root_dir: &RootDir,
    info: &PluginInfo,
    socket: &Path,
) -> anyhow::Result<()> {
    let endpoint = match info.endpoint.as_str() {
        "" => socket,
        endpoint => Path::new(endpoint),
    };
    match info.r#type.as_str() {
        "DevicePlugin" => {
            validate_plugin(&info.name, &info.supported_versions)?;
            let sockets = PluginSockets::new(Some(socket.to_owned()), endpoint.to_owned()).await;
            Ok(add_plugin(inventory, root_dir, &info.name, sockets).await?)
        }
        "DRAPlugin" => {
            let drivers = &inventory.dra_drivers;
            drivers.add_instance(root_dir, info, socket, endpoint).await
        }
        other => bail!("plugin type {other:?} is not supported by this node agent"),
    }
}

/// Deregisters the device plugins and DRA drivers whose socket in `plugins_registry` is gone.
pub(crate) async fn retain_plugins(
    inventory: &DeviceInventory,
    is_present: impl Fn(&Path) -> bool,
) {
    let is_gone =
        |sockets: &mut PluginSockets| !sockets.registration.as_deref().is_none_or(&is_present);
    for plugin in inventory.plugins.borrow().values() {
        plugin.send_if_modified(|sockets| sockets.take_if(is_gone).is_some());
    }
    inventory.dra_drivers.retain_instances(is_present).await;
}

/// Makes a plugin the provider of a resource, in place of any earlier one.
async fn add_plugin(
    inventory: &DeviceInventory,
    root_dir: &RootDir,
    name: &str,
    sockets: PluginSockets,
) -> Result<(), Status> {
    let _guard = inventory.registration_lock.lock().await;
    let mut names: BTreeSet<String> = inventory.resources.borrow().keys().cloned().collect();
    let is_new = names.insert(name.to_owned());
    if names.len() > limits::MAX_DEVICE_PLUGINS {
        return Err(Status::resource_exhausted(format!(
            "too many device plugin resources on this node: remove unused ones from \
             {RESOURCES_CHECKPOINT_FILE}"
        )));
    }
    if is_new {
        checkpoint::save(&root_dir.data_dir().join(RESOURCES_CHECKPOINT_FILE), &names)
            .await
            .map_err(|e| Status::internal(e.to_string()))?;
    }
    inventory
        .resources
        .send_modify(|resources| _ = resources.entry(name.to_owned()).or_default());
    inventory.plugins.send_modify(|plugins| {
        // A renamed resource would otherwise reconnect, and offer the same devices.
        for other in plugins.values() {
            other.send_if_modified(|old| old.take_if(|old| sockets.replaces(old)).is_some());
        }
        let plugin = plugins.entry(name.to_owned()).or_default();
        plugin.send_replace(Some(sockets));
    });
    tracing::info!(resource = name, "device plugin registered");
    Ok(())
}

/// Runs [`watch_plugin`] for each resource. Never returns.
async fn watch_plugins(inventory: &Arc<DeviceInventory>, env: &Arc<dyn Env>) {
    let mut tasks = BTreeMap::new();
    let mut plugins = inventory.plugins.subscribe();
    plugins.mark_changed();
    while plugins.changed().await.is_ok() {
        for (name, plugin) in &*plugins.borrow_and_update() {
            tasks.entry(name.clone()).or_insert_with(|| {
                let task = watch_plugin(
                    Arc::clone(inventory),
                    name.clone(),
                    plugin.subscribe(),
                    Arc::clone(env),
                );
                AbortOnDrop::spawn(env, "device plugin", task)
            });
        }
    }
}

/// Keeps the inventory up to date with the plugin of one resource, and reconnects when its stream
/// ends.
async fn watch_plugin(
    inventory: Arc<DeviceInventory>,
    name: String,
    mut plugin: watch::Receiver<Option<PluginSockets>>,
    env: Arc<dyn Env>,
) {
    let mut disconnected_at = env.now_mono();
    loop {
        let sockets = plugin.borrow_and_update().clone();
        let result = match sockets {
            Some(sockets) => tokio::select! {
                result = list_and_watch_devices(&inventory, &name, &sockets.endpoint) => result,
                Ok(()) = plugin.changed() => continue,
            },
            None => Err(Status::unavailable("its registration socket was removed")),
        };
        inventory.resources.send_if_modified(|resources| {
            let resource = resources.entry(name.clone()).or_default();
            if resource.plugin.take().is_none() {
                return env.now_mono().since(disconnected_at) >= DISCONNECT_GRACE_PERIOD
                    && !std::mem::take(&mut resource.devices).is_empty();
            }
            disconnected_at = env.now_mono();
            tracing::warn!(
                resource = name,
                ?result,
                "device plugin disconnected; its devices cannot be allocated to new containers"
            );
            true
        });
        tokio::select! {
            () = env.sleep(RETRY_DELAY) => {}
            Ok(()) = plugin.changed() => {}
        }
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
                    requires_pre_start: options.pre_start_required,
                    devices,
                },
            )
        });
    }
    Ok(())
}

/// Keeps one health stream open to each DRA driver that offers one. Never returns.
async fn watch_dra_health(inventory: &DeviceInventory, env: &Arc<dyn Env>) {
    let mut streams: BTreeMap<String, (HealthSource, AbortOnDrop)> = BTreeMap::new();
    loop {
        let sources = inventory.dra_drivers.health_sources().await;
        streams.retain(|driver, (source, _)| sources.get(driver) == Some(&*source));
        inventory
            .dra_health
            .retain_drivers(|driver| streams.contains_key(driver));
        for (driver, source) in sources {
            streams.entry(driver.clone()).or_insert_with(|| {
                let task = inventory.dra_health.add_driver(driver, source.clone(), env);
                (source, task)
            });
        }
        env.sleep(RETRY_DELAY).await;
    }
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
    let incoming = socket::incoming(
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

/// Serves plugin registration, monitors DRA drivers, and keeps the Node's capacity and allocatable
/// resources up to date. Never returns.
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
    let dra_drivers = Box::pin(inventory.dra_drivers.monitor(root_dir, node_name, client));
    tokio::join!(
        server,
        watch_plugins(inventory, env),
        dra_drivers,
        watch_dra_health(inventory, env),
        status_updater
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::clock::TestClock;

    #[tokio::test(start_paused = true)]
    async fn capacity_of_a_disconnected_plugin_expires() {
        let inventory = Arc::new(DeviceInventory::default());
        inventory.resources.send_modify(|resources| {
            resources.entry("gpu".into()).or_default().devices = [("a".into(), true)].into();
        });
        let clock = Arc::new(TestClock::default());
        let (_sender, plugin) = watch::channel(None);
        tokio::spawn(watch_plugin(
            inventory.clone(),
            "gpu".into(),
            plugin,
            clock.clone(),
        ));
        for capacity in ["1", "1", "0"] {
            tokio::time::sleep(2 * RETRY_DELAY).await;
            let patch = node_status_patch(&inventory.resources.borrow()).unwrap();
            assert_eq!(patch["status"]["capacity"]["gpu"], capacity);
            clock.advance(DISCONNECT_GRACE_PERIOD / 2);
        }
    }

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
