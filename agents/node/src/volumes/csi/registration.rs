//! Plugin registration for CSI, DRA and device plugins, like the kubelet's plugin watcher.
//!
//! A driver creates a socket in the `plugins_registry` directory. The agent lists the CSI drivers
//! in the node's `CSINode` object, and adds their topology to the Node's labels.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt as _};
use kontiki_base::backoff::Backoff;
use kontiki_base::env::{Env, MonoTime};
use kontiki_client::api::Client;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::identity_client::IdentityClient;
use kontiki_proto::plugin::registration_client::RegistrationClient;
use kontiki_proto::plugin::{InfoRequest, RegistrationStatus};
use nix::libc::{EMFILE, ENFILE, ENOMEM};

use super::driver::{Driver, driver_error};
use super::node_info;
use crate::devices::{self, DeviceInventory};
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint, socket};
use crate::volumes::context::VolumeContext;

/// Interval between scans of the registration directory.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Each delay includes the wait for the next scan.
const RETRY_BACKOFF: Backoff = Backoff::new(SCAN_INTERVAL, Duration::from_secs(31));
/// The plugin type that a CSI driver reports at registration.
const CSI_PLUGIN_TYPE: &str = "CSIPlugin";

/// The inode and change time of a socket, to detect that a new socket has taken the same path.
type SocketId = (u64, i64, i64);

/// Lists the sockets in a directory and its subdirectories, except for hidden files.
fn list_sockets(dir: &Path) -> std::io::Result<BTreeMap<PathBuf, SocketId>> {
    let mut sockets = BTreeMap::new();
    for path in checkpoint::list(dir)? {
        let name = path.file_name().unwrap_or_default();
        match path.metadata() {
            _ if name.as_encoded_bytes().starts_with(b".") => {}
            Ok(m) if m.file_type().is_socket() => {
                sockets.insert(path, (m.ino(), m.ctime(), m.ctime_nsec()));
            }
            Ok(m) if m.is_dir() && !path.is_symlink() => sockets.extend(list_subdirectory(&path)?),
            // A plugin can remove its socket at any moment.
            _ => {}
        }
    }
    Ok(sockets)
}

/// Skips an unreadable directory. Fails if the agent itself is out of resources, so that the
/// directory's plugins stay registered.
fn list_subdirectory(dir: &Path) -> std::io::Result<BTreeMap<PathBuf, SocketId>> {
    static WARNING: Once = Once::new();
    match list_sockets(dir) {
        Err(error) if !matches!(error.raw_os_error(), Some(EMFILE | ENFILE | ENOMEM)) => {
            WARNING.call_once(|| {
                tracing::warn!(dir = %dir.display(), %error, "cannot search for plugin sockets");
            });
            Ok(BTreeMap::new())
        }
        result => result,
    }
}

/// The node with which drivers register.
#[derive(Clone, Copy)]
pub(super) struct RegistrationContext<'a> {
    pub(super) node_name: &'a str,
    pub(super) root_dir: &'a RootDir,
    pub(super) client: &'a Client,
    pub(super) devices: &'a DeviceInventory,
}

/// Registers and deregisters drivers as their sockets appear and disappear. Never returns.
pub(super) async fn run_plugin_watcher(ctx: &VolumeContext<'_>) {
    let registration = RegistrationContext {
        node_name: ctx.node_name,
        root_dir: ctx.root_dir,
        client: ctx.client,
        devices: ctx.devices,
    };
    watch_sockets(registration, ctx.env.as_ref()).await;
}

pub(super) struct Plugin {
    pub(super) name: String,
    csi_driver: Option<Driver>,
}

impl Plugin {
    /// The withdrawal of a CSI driver can undo the concurrent registration of its successor.
    fn is_withdrawn(&self, root_dir: &RootDir) -> bool {
        self.csi_driver.is_some() && node_info::is_withdrawn(&self.name, root_dir)
    }
}

type RegisteredSockets = BTreeMap<(PathBuf, SocketId), Plugin>;

/// The back-off of a socket whose registration has failed. The first retry has no delay, because
/// the plugin may not have been ready yet.
struct Retry {
    failed_at: MonoTime,
    earlier_failures: u32,
}

impl Retry {
    fn after(previous: Option<&Self>, failed_at: MonoTime) -> Self {
        Self {
            failed_at,
            earlier_failures: previous.map_or(0, |retry| retry.earlier_failures.saturating_add(1)),
        }
    }

    fn is_due(&self, now: MonoTime) -> bool {
        now.since(self.failed_at) + SCAN_INTERVAL >= RETRY_BACKOFF.delay(self.earlier_failures)
    }
}

/// Registers plugins concurrently, so that an unresponsive plugin does not delay the others. Never
/// returns.
pub(super) async fn watch_sockets(registration: RegistrationContext<'_>, env: &dyn Env) {
    let dir = registration.root_dir.join("plugins_registry");
    if let Err(error) = tokio::fs::create_dir_all(&dir).await {
        tracing::warn!(
            dir = %dir.display(),
            %error,
            "cannot create the plugin registration directory; drivers cannot register"
        );
    }
    let mut registered = RegisteredSockets::new();
    let mut pending: BTreeSet<(PathBuf, SocketId)> = BTreeSet::new();
    let mut retries: BTreeMap<(PathBuf, SocketId), Retry> = BTreeMap::new();
    let mut attempts = FuturesUnordered::new();
    loop {
        let mut finished = Vec::new();
        match blocking::with_path(&dir, list_sockets).await {
            Ok(present) => {
                let deregister = async {
                    let is_present = |path: &Path| present.contains_key(path);
                    devices::retain_plugins(registration.devices, is_present).await;
                    deregister_missing(registration, &mut registered, &present).await;
                };
                // The attempts must keep running: one may hold a lock that deregistration needs.
                let running = attempts.by_ref().chain(stream::pending());
                finished = running.take_until(deregister).collect().await;
                retries.retain(|(path, socket_id), _| present.get(path) == Some(socket_id));
                for (path, socket_id) in present {
                    let key = (path.clone(), socket_id);
                    let is_due = retries.get(&key).is_none_or(|r| r.is_due(env.now_mono()));
                    let is_needed = registered
                        .get(&key)
                        .is_none_or(|plugin| plugin.is_withdrawn(registration.root_dir));
                    if is_needed && is_due && pending.insert(key) {
                        attempts.push(async move {
                            (register(registration, &path).await, path, socket_id)
                        });
                    }
                }
            }
            Err(error) => {
                tracing::warn!(
                    dir = %dir.display(),
                    %error,
                    "cannot list the sockets of plugins; registered drivers stay registered"
                );
            }
        }
        let running = attempts
            .by_ref()
            .chain(stream::pending())
            .take_until(env.sleep(SCAN_INTERVAL));
        let mut finished = stream::iter(finished).chain(running);
        while let Some((result, path, socket_id)) = finished.next().await {
            let key = (path.clone(), socket_id);
            pending.remove(&key);
            match result {
                Ok(plugin) => {
                    let name = &plugin.name;
                    tracing::info!(driver = name, socket = %path.display(), "plugin registered");
                    registered.insert(key, plugin);
                }
                Err(error) => {
                    let retry = Retry::after(retries.get(&key), env.now_mono());
                    retries.insert(key, retry);
                    tracing::info!(
                        socket = %path.display(),
                        error = format!("{error:#}"),
                        "cannot register plugin; retrying"
                    )
                }
            }
        }
    }
}

/// Deregisters the sockets that are gone, or whose replacement has registered.
async fn deregister_missing(
    registration: RegistrationContext<'_>,
    registered: &mut RegisteredSockets,
    present: &BTreeMap<PathBuf, SocketId>,
) {
    let is_missing = |(path, id): &(PathBuf, SocketId)| {
        present
            .get(path)
            .is_none_or(|new| new != id && registered.contains_key(&(path.clone(), *new)))
    };
    let keys: Vec<_> = registered
        .keys()
        .filter(|key| is_missing(key))
        .cloned()
        .collect();
    let missing = Vec::from_iter(keys.iter().filter_map(|key| registered.remove_entry(key)));
    for (key, plugin) in missing.into_iter().filter(|(_, p)| p.csi_driver.is_some()) {
        if let Err(error) = withdraw_instance(registration, &plugin.name, registered).await {
            tracing::info!(
                driver = plugin.name,
                %error,
                "cannot remove a deregistered driver from the CSINode object; retrying"
            );
            registered.insert(key, plugin);
        }
    }
}

/// Sends a CSI driver's calls to its newest remaining instance. A driver that has none is removed
/// from the `CSINode` object.
async fn withdraw_instance(
    ctx: RegistrationContext<'_>,
    name: &str,
    remaining: &RegisteredSockets,
) -> anyhow::Result<()> {
    let newest = remaining
        .iter()
        .filter(|(_, plugin)| plugin.name == name)
        .filter_map(|((_, id), plugin)| Some((*id, plugin.csi_driver.as_ref()?)))
        .max_by_key(|((_, seconds, nanos), _)| (*seconds, *nanos));
    match newest {
        Some((_, driver)) => driver.save(ctx.root_dir).await,
        None => Ok(node_info::uninstall(name, ctx.node_name, ctx.root_dir, ctx.client).await?),
    }
}

/// Queries a plugin's type and registers it. A CSI driver is added to the `CSINode` object, whereas
/// other plugins are passed to the device manager.
pub(super) async fn register(
    registration: RegistrationContext<'_>,
    path: &Path,
) -> anyhow::Result<Plugin> {
    let mut client = RegistrationClient::new(socket::channel(path));
    let info = match client.get_info(with_rpc_timeout(InfoRequest {})).await {
        // There is no registrar sidecar: this is the driver's own socket.
        Err(e) if e.code() == tonic::Code::Unimplemented => {
            let info = IdentityClient::new(socket::channel(path))
                .get_plugin_info(with_rpc_timeout(wire::GetPluginInfoRequest {}))
                .await;
            let driver = Driver {
                name: info.map_err(driver_error)?.into_inner().name,
                endpoint: path.to_owned(),
            };
            return register_csi_driver(registration, driver).await;
        }
        info => info.map_err(driver_error)?.into_inner(),
    };
    let outcome = if info.r#type == CSI_PLUGIN_TYPE {
        let endpoint = if info.endpoint.is_empty() {
            path.to_owned()
        } else {
            PathBuf::from(&info.endpoint)
        };
        register_csi_driver(
            registration,
            Driver {
                name: info.name.clone(),
                endpoint,
            },
        )
        .await
    } else {
        devices::register_plugin(registration.devices, registration.root_dir, &info, path)
            .await
            .map(|()| Plugin {
                name: info.name,
                csi_driver: None,
            })
    };
    let error = outcome
        .as_ref()
        .err()
        .map(|e| format!("{e:#}"))
        .unwrap_or_default();
    let notified = client
        .notify_registration_status(with_rpc_timeout(RegistrationStatus {
            plugin_registered: outcome.is_ok(),
            error,
        }))
        .await;
    notified.map_err(driver_error)?;
    outcome
}

async fn register_csi_driver(
    registration: RegistrationContext<'_>,
    driver: Driver,
) -> anyhow::Result<Plugin> {
    let RegistrationContext {
        node_name,
        root_dir,
        client,
        ..
    } = registration;
    node_info::install(&driver, node_name, root_dir, client).await?;
    Ok(Plugin {
        name: driver.name.clone(),
        csi_driver: Some(driver),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use nix::unistd::setfsuid;

    use super::*;

    #[test]
    fn unreadable_subdirectory_hides_no_other_socket() {
        let dir = tempfile::tempdir().unwrap();
        let [socket, private] = ["a.sock", "private"].map(|name| dir.path().join(name));
        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        std::fs::create_dir(&private).unwrap();
        for (path, mode) in [(dir.path(), 0o755), (&*private, 0o000)] {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        }
        // Root can read any directory. This changes the user only for the current thread.
        let user = setfsuid(65534.into());
        let is_reachable = socket.exists();
        let sockets = list_sockets(dir.path());
        setfsuid(user);
        std::fs::remove_dir(private).unwrap();
        assert!(!is_reachable || sockets.unwrap().contains_key(&socket));
    }
}
