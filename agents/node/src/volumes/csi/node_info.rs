//! Publishes the registered CSI drivers: their entries in the CSINode object, and their topology
//! labels and node IDs on the Node. Restores all of that if either object is created again.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_client::error::ApiError;
use kontiki_model::Kind;
use kontiki_model::plan::PatchType;
use kontiki_proto::csi::{NodeGetInfoRequest, NodeGetInfoResponse};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::driver::{Driver, driver_error};
use super::in_use;
use crate::host::paths::RootDir;

/// Node annotation: a JSON map from each driver to its ID for the node.
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// Maximum attempts of an update that conflicts with other writers.
const MAX_UPDATE_ATTEMPTS: usize = 5;

/// Drivers by name. `None` stands for a driver that is to be removed.
type Drivers = BTreeMap<String, Option<DriverInfo>>;

/// The drivers that have registered with this process, by root directory. The lock is held during
/// API writes, so that a repair cannot undo a registration.
static REGISTERED: Mutex<BTreeMap<PathBuf, Drivers>> = Mutex::const_new(BTreeMap::new());

struct DriverInfo {
    /// The entry in the CSINode.
    entry: Value,
    topology: BTreeMap<String, String>,
}

impl DriverInfo {
    async fn query(driver: &Driver) -> anyhow::Result<Self> {
        let request = with_rpc_timeout(NodeGetInfoRequest {});
        let response = driver.node_client().node_get_info(request).await;
        Ok(Self::new(
            &driver.name,
            response.map_err(driver_error)?.into_inner(),
        ))
    }

    fn new(name: &str, info: NodeGetInfoResponse) -> Self {
        let topology = BTreeMap::from_iter(info.accessible_topology.unwrap_or_default().segments);
        let mut entry = json!({"name": name, "nodeID": info.node_id});
        if !topology.is_empty() {
            entry["topologyKeys"] = topology.keys().cloned().collect();
        }
        if info.max_volumes_per_node > 0 {
            entry["allocatable"] = json!({"count": info.max_volumes_per_node.min(i32::MAX.into())});
        }
        Self { entry, topology }
    }

    /// Returns whether a stored entry has the same values in its immutable fields.
    fn has_identity_of(&self, stored: &Value) -> bool {
        let keys = stored["topologyKeys"].as_array().into_iter().flatten();
        stored["nodeID"] == self.entry["nodeID"] && keys.eq(self.topology.keys())
    }
}

/// Saves a driver's registration, and publishes the driver.
pub(super) async fn install(
    driver: &Driver,
    node_name: &str,
    root_dir: &RootDir,
    client: &Client,
) -> anyhow::Result<()> {
    let info = DriverInfo::query(driver).await?;
    let node = get_node(node_name, client).await?;
    for (key, value) in &info.topology {
        // Volumes that exist are pinned to the old value.
        if let Some(old) = node["metadata"]["labels"][key].as_str() {
            anyhow::ensure!(
                old == value,
                "the driver reports {key}={value}, but the Node has that label with the value \
                 {old}: correct the driver, or remove the label"
            );
        }
    }
    driver.save(root_dir).await?;
    let drivers = Drivers::from([(driver.name.clone(), Some(info))]);
    let mut registered = REGISTERED.lock().await;
    publish(&drivers, node_name, client).await?;
    registered
        .entry(root_dir.to_path_buf())
        .or_default()
        .extend(drivers);
    Ok(())
}

pub(super) async fn registered_drivers(root_dir: &RootDir) -> Vec<String> {
    let registered = REGISTERED.lock().await;
    registered
        .get(&**root_dir)
        .into_iter()
        .flat_map(Drivers::keys)
        .cloned()
        .collect()
}

/// Returns whether a driver is known not to be published. Does not wait for an API write.
pub(super) fn is_withdrawn(name: &str, root_dir: &RootDir) -> bool {
    REGISTERED.try_lock().is_ok_and(|registered| {
        let drivers = registered.get(&**root_dir);
        drivers.is_none_or(|drivers| !drivers.contains_key(name))
    })
}

/// Asks a driver for its volume limit, and publishes a new one if the driver is still registered.
pub(super) async fn update_limit(
    name: &str,
    node_name: &str,
    root_dir: &RootDir,
    client: &Client,
) -> anyhow::Result<()> {
    let latest = DriverInfo::query(&Driver::find(root_dir, name).await?).await?;
    let mut registered = REGISTERED.lock().await;
    if let Some(drivers) = registered.get_mut(&**root_dir)
        && let Some(Some(info)) = drivers.get_mut(name)
        && info.entry["allocatable"] != latest.entry["allocatable"]
    {
        info.entry["allocatable"] = latest.entry["allocatable"].clone();
        publish(drivers, node_name, client).await?;
    }
    Ok(())
}

/// Withdraws a driver. Its topology labels stay, because other drivers may share them.
pub(super) async fn uninstall(
    name: &str,
    node_name: &str,
    root_dir: &RootDir,
    client: &Client,
) -> Result<(), ApiError> {
    let mut registered = REGISTERED.lock().await;
    if let Some(drivers) = registered.get_mut(&**root_dir) {
        drivers.remove(name);
    }
    match publish(&Drivers::from([(name.to_owned(), None)]), node_name, client).await {
        Err(e) if e.code == Code::NotFound => Ok(()),
        result => result,
    }
}

/// Restores what the Node and the CSINode have lost. A node without CSI makes no requests.
pub(super) async fn repair(
    node_name: &str,
    root_dir: &RootDir,
    client: &Client,
) -> Result<(), ApiError> {
    let has_volumes = in_use::has_reported_volumes().await;
    let mut registered = REGISTERED.lock().await;
    let drivers = registered.entry(root_dir.to_path_buf()).or_default();
    if drivers.is_empty() && !has_volumes {
        return Ok(());
    }
    let node = get_node(node_name, client).await?;
    in_use::verify_report(&node).await;
    publish_on(&node, drivers, client).await
}

async fn get_node(name: &str, client: &Client) -> Result<Value, ApiError> {
    client
        .get(Kind::Node, &ObjectKey::new("", name))
        .await?
        .parse()
}

async fn patch_node(name: &str, metadata: Value, client: &Client) -> Result<(), ApiError> {
    let key = ObjectKey::new("", name);
    let patch = json!({"metadata": metadata});
    client
        .patch(Kind::Node, &key, "", PatchType::Merge, &patch)
        .await
        .map(drop)
}

async fn publish(drivers: &Drivers, node_name: &str, client: &Client) -> Result<(), ApiError> {
    publish_on(&get_node(node_name, client).await?, drivers, client).await
}

async fn publish_on(node: &Value, drivers: &Drivers, client: &Client) -> Result<(), ApiError> {
    let name = node["metadata"]["name"].as_str().unwrap_or_default();
    let changes = metadata_changes(&node["metadata"], drivers);
    if !changes.is_null() {
        patch_node(name, changes, client).await?;
    }
    let uid = &node["metadata"]["uid"];
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
    for _ in 1..MAX_UPDATE_ATTEMPTS {
        match update_csi_node(name, &owner, drivers, client).await {
            Err(e)
                if matches!(
                    e.code,
                    Code::Conflict | Code::AlreadyExists | Code::FailedPrecondition
                ) => {}
            result => return result,
        }
    }
    update_csi_node(name, &owner, drivers, client).await
}

/// Returns the merge patch of the Node's metadata, or null. It only adds labels, so that two
/// drivers that disagree about one do not overwrite each other forever.
fn metadata_changes(metadata: &Value, drivers: &Drivers) -> Value {
    let annotation = metadata["annotations"][NODE_ID_ANNOTATION].as_str();
    // An annotation that is not valid JSON is replaced.
    let stored: BTreeMap<String, Value> =
        serde_json::from_str(annotation.unwrap_or_default()).unwrap_or_default();
    let mut ids = stored.clone();
    let mut changes = Value::Null;
    for (name, info) in drivers {
        let Some(info) = info else {
            ids.remove(name);
            continue;
        };
        ids.insert(name.clone(), info.entry["nodeID"].clone());
        for (key, value) in &info.topology {
            if metadata["labels"][key].is_null() {
                changes["labels"][key] = json!(value);
            }
        }
    }
    if ids != stored {
        let text = (!ids.is_empty()).then(|| json!(ids).to_string());
        changes["annotations"][NODE_ID_ANNOTATION] = json!(text);
    }
    changes
}

async fn update_csi_node(
    name: &str,
    owner: &Value,
    drivers: &Drivers,
    client: &Client,
) -> Result<(), ApiError> {
    let desired: Vec<&Value> = drivers.values().flatten().map(|info| &info.entry).collect();
    let mut object: Value = match client.get(Kind::CSINode, &ObjectKey::new("", name)).await {
        Err(e) if e.code == Code::NotFound && desired.is_empty() => return Ok(()),
        Err(e) if e.code == Code::NotFound => {
            let object = json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "CSINode",
                "metadata": {"name": name, "ownerReferences": [owner]},
                "spec": {"drivers": desired},
            });
            return client.create(Kind::CSINode, &object).await.map(drop);
        }
        object => object?.parse()?,
    };
    let stored = object["spec"]["drivers"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let owner_uid = &object["metadata"]["ownerReferences"][0]["uid"];
    let mut has_changes = *owner_uid != owner["uid"];
    // An earlier Node with this name may have been another machine, with other drivers.
    let is_inherited = has_changes && !owner_uid.is_null();
    let mut entries = stored.clone();
    entries.retain(|entry| {
        let change = drivers.get(entry["name"].as_str().unwrap_or_default());
        change.map_or(!is_inherited, |info| {
            info.as_ref()
                .is_some_and(|info| info.has_identity_of(entry))
        })
    });
    // An entry is immutable, so one with a new node ID or topology is removed in a write of its
    // own.
    if entries != stored {
        object["spec"]["drivers"] = json!(entries);
        object = client.update(Kind::CSINode, "", &object).await?.parse()?;
    }
    for new in desired {
        match entries.iter_mut().find(|old| old["name"] == new["name"]) {
            Some(old) if old["allocatable"] == new["allocatable"] => continue,
            Some(old) => old["allocatable"] = new["allocatable"].clone(),
            None => entries.push(new.clone()),
        }
        has_changes = true;
    }
    if has_changes {
        object["metadata"]["ownerReferences"] = json!([owner]);
        object["spec"]["drivers"] = json!(entries);
        client.update(Kind::CSINode, "", &object).await?;
    }
    Ok(())
}
