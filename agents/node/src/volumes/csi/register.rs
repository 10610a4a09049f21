//! Drivers put a socket into the agent's folder of plugins. The node says in its `CSINode` object which ones it has, and in its labels what they say
//! about where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt as _};
use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::timed;
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use kontiki_control::plan::PatchType;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::identity_client::IdentityClient;
use kontiki_proto::plugin::registration_client::RegistrationClient;
use kontiki_proto::plugin::{InfoRequest, RegistrationStatus};
use serde_json::{Value, json};

use super::driver::Driver;
use crate::devices::claims;
use crate::work::Workshop;
use crate::{blocking, note, socket};

/// The folder is looked at this often.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// What the socket of a driver says that it is.
const CSI: &str = "CSIPlugin";
/// So often a change of an object is tried that others change, too.
const ATTEMPTS: usize = 5;

/// A socket in the folder: another one may take its name.
type Print = (u64, i64);

fn sockets(dir: &Path) -> std::io::Result<BTreeMap<PathBuf, Print>> {
    let print = |path: PathBuf| {
        // A plugin can remove its socket at any moment.
        let found = path.symlink_metadata().ok().filter(|m| m.file_type().is_socket())?;
        Some((path, (found.ino(), found.ctime())))
    };
    Ok(note::list(dir)?.into_iter().filter_map(print).collect())
}

/// The node that drivers come to.
#[derive(Clone, Copy)]
pub(super) struct Home<'a> {
    pub(super) node: &'a str,
    pub(super) data_dir: &'a Path,
    pub(super) client: &'a Client,
}

/// Takes notice of drivers, for ever.
pub(super) async fn look_after(shop: &Workshop) {
    let home = Home { node: &shop.node.node_name, data_dir: &shop.data_dir, client: shop.objects.client() };
    watch_sockets(home, shop.env.as_ref()).await;
}

/// The driver name of each registered socket.
type Registered = BTreeMap<PathBuf, (Print, String)>;

/// Registers plugins concurrently, so that one that does not answer delays no other. Never returns.
pub(super) async fn watch_sockets(home: Home<'_>, env: &dyn Env) {
    let dir = home.data_dir.join("plugins_registry");
    if let Err(error) = tokio::fs::create_dir_all(&dir).await {
        tracing::warn!(dir = %dir.display(), %error, "drivers of volumes have no place where they can make themselves known");
    }
    let mut known = Registered::new();
    let mut pending: BTreeSet<(PathBuf, Print)> = BTreeSet::new();
    let mut attempts = FuturesUnordered::new();
    loop {
        match blocking::with_path(&dir, sockets).await {
            Ok(present) => {
                deregister_missing(home, &mut known, &present).await;
                for (path, print) in present {
                    let is_registered = known.get(&path).is_some_and(|(before, _)| *before == print);
                    if !is_registered && pending.insert((path.clone(), print)) {
                        attempts.push(async move { (register(home, &path).await, path, print) });
                    }
                }
            }
            Err(error) => {
                tracing::warn!(dir = %dir.display(), %error, "cannot list the sockets of plugins; registered drivers stay registered");
            }
        }
        let mut finished = attempts.by_ref().chain(stream::pending()).take_until(env.sleep(LOOK_EVERY));
        while let Some((result, path, print)) = finished.next().await {
            pending.remove(&(path.clone(), print));
            match result {
                Ok(name) => {
                    tracing::info!(driver = name, socket = %path.display(), "a plugin has come");
                    known.insert(path, (print, name));
                }
                // It may not be ready yet.
                Err(error) => tracing::info!(socket = %path.display(), error, "a plugin does not register"),
            }
        }
    }
}

/// Removes the drivers whose last socket is gone from the `CSINode` object.
async fn deregister_missing(home: Home<'_>, known: &mut Registered, present: &BTreeMap<PathBuf, Print>) {
    let gone: Vec<PathBuf> = known.keys().filter(|path| !present.contains_key(*path)).cloned().collect();
    for path in gone {
        let Some((_, name)) = known.get(&path) else { continue };
        let has_other_socket = known.iter().any(|(other, (_, driver))| driver == name && present.contains_key(other));
        let removed = if has_other_socket { Ok(()) } else { change_drivers(home, name, None).await };
        match removed {
            Ok(()) => drop(known.remove(&path)),
            Err(error) => tracing::info!(driver = name, %error, "a driver that has gone is still in the CSINode object"),
        }
    }
}

/// Asks a plugin what it is; if it is a driver of volumes, the cluster gets to know that the node has it. Drivers of devices say that themselves.
pub(super) async fn register(home: Home<'_>, path: &Path) -> Result<String, String> {
    let mut client = RegistrationClient::new(socket::channel(path));
    let info = match client.get_info(timed(InfoRequest {})).await {
        // No registrar stands in between: it is the driver's own socket.
        Err(e) if e.code() == tonic::Code::Unimplemented => {
            let info = IdentityClient::new(socket::channel(path)).get_plugin_info(timed(wire::GetPluginInfoRequest {})).await;
            let driver = Driver { name: info.map_err(|e| e.message().to_owned())?.into_inner().name, endpoint: path.to_owned() };
            return take(home, &driver).await.map(|()| driver.name);
        }
        info => info.map_err(|e| e.message().to_owned())?.into_inner(),
    };
    let outcome = if info.r#type == CSI {
        let endpoint = if info.endpoint.is_empty() { path.to_owned() } else { PathBuf::from(&info.endpoint) };
        take(home, &Driver { name: info.name.clone(), endpoint }).await
    } else if info.r#type == claims::TYPE {
        claims::register(home.data_dir, &info, path).await
    } else {
        Err(format!("plugins of type {:?} are not used by this node agent", info.r#type))
    };
    let error = outcome.as_ref().err().cloned().unwrap_or_default();
    let told = client.notify_registration_status(timed(RegistrationStatus { plugin_registered: outcome.is_ok(), error })).await;
    told.map_err(|e| e.message().to_owned())?;
    if info.r#type == CSI { outcome.map(|()| info.name) } else { Ok(info.name) }
}

async fn take(home: Home<'_>, driver: &Driver) -> Result<(), String> {
    let info = driver.node().node_get_info(timed(wire::NodeGetInfoRequest {})).await.map_err(|e| e.message().to_owned())?.into_inner();
    driver.keep(home.data_dir).await?;
    let place = info.accessible_topology.unwrap_or_default().segments;
    if !place.is_empty() {
        let labels: Value = place.iter().map(|(key, value)| (key.clone(), Value::from(value.as_str()))).collect();
        let key = ObjectKey::new("", home.node);
        let patch = json!({"metadata": {"labels": labels}});
        home.client.patch(Kind::Node, &key, "", PatchType::Merge, &patch).await.map_err(|e| e.to_string())?;
    }
    let mut keys: Vec<&String> = place.keys().collect();
    keys.sort();
    let mut row = json!({"name": driver.name, "nodeID": info.node_id, "topologyKeys": keys});
    if info.max_volumes_per_node > 0 {
        row["allocatable"] = json!({"count": info.max_volumes_per_node});
    }
    change_drivers(home, &driver.name, Some(row)).await.map_err(|e| e.to_string())
}

/// Writes the row of a driver in the node's `CSINode` object; `None`: it has none.
async fn change_drivers(home: Home<'_>, name: &str, row: Option<Value>) -> Result<(), ApiError> {
    let client = home.client;
    let key = ObjectKey::new("", home.node);
    for _ in 0..ATTEMPTS {
        let written = match client.get(Kind::CSINode, &key).await {
            Ok(found) => {
                let mut object: Value = found.parse()?;
                let before = object["spec"]["drivers"].as_array().cloned().unwrap_or_default();
                let mut drivers: Vec<Value> = before.iter().filter(|d| d["name"] != name).cloned().collect();
                drivers.extend(row.clone());
                if drivers == before {
                    return Ok(());
                }
                object["spec"]["drivers"] = Value::Array(drivers);
                client.update(Kind::CSINode, "", &object).await.map(drop)
            }
            Err(e) if e.code == Code::NotFound && row.is_none() => return Ok(()),
            Err(e) if e.code == Code::NotFound => {
                let node: Value = client.get(Kind::Node, &key).await?.parse()?;
                let owner = json!({"apiVersion": "v1", "kind": "Node", "name": key.name, "uid": node["metadata"]["uid"]});
                let drivers: Vec<&Value> = row.iter().collect();
                let object = json!({
                    "apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
                    "metadata": {"name": key.name, "ownerReferences": [owner]}, "spec": {"drivers": drivers},
                });
                client.create(Kind::CSINode, &object).await.map(drop)
            }
            Err(e) => return Err(e),
        };
        match written {
            Err(e) if matches!(e.code, Code::Conflict | Code::AlreadyExists | Code::FailedPrecondition) => {}
            other => return other,
        }
    }
    Err(ApiError::new(format!("drivers of {}", key.name), Code::Conflict, "the object keeps changing"))
}
