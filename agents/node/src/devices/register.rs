//! The socket where device plugins make themselves known, and the capacity of the Node that follows from what they say.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_base::object::ObjectKey;
use kontiki_client::csi::timed;
use kontiki_client::{Client, Owned};
use kontiki_control::Kind;
use kontiki_control::plan::PatchType;
use kontiki_proto::device::device_plugin_client::DevicePluginClient;
use kontiki_proto::device::registration_server::{Registration, RegistrationServer};
use kontiki_proto::device::{Empty, RegisterRequest};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::inventory::{Inventory, KNOWN, Offer};
use crate::{blocking, note, socket};

/// In the agent's directory: the sockets.
const SOCKETS: &str = "device-plugins";
const VERSION: &str = "v1beta1";
/// A plugin or a server that does not answer is asked again after this long.
const AGAIN: Duration = Duration::from_secs(1);
/// The Node object may have been made anew. If it says the same already, nothing is stored.
const REPEAT: Duration = Duration::from_secs(60);

struct Desk {
    inventory: Arc<Inventory>,
    data_dir: PathBuf,
    env: Arc<dyn Env>,
    /// By resource: a plugin that comes takes the place of the one before.
    followers: Mutex<BTreeMap<String, Owned>>,
}

fn check(request: &RegisterRequest) -> Result<(), String> {
    let RegisterRequest { version, endpoint, resource_name: name, .. } = request;
    let word = |part: &str| (1..=253).contains(&part.len()) && part.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    if version != VERSION {
        Err(format!("version {version:?} is not spoken here: only {VERSION} is"))
    } else if !name.split_once('/').is_some_and(|(domain, rest)| word(domain) && word(rest) && !domain.ends_with("kubernetes.io")) {
        Err(format!("{name:?} is no extended resource such as example.com/gpu"))
    } else if Path::new(endpoint).file_name() != Some(endpoint.as_ref()) {
        Err(format!("endpoint {endpoint:?} must be the name of a socket beside kubelet.sock"))
    } else {
        Ok(())
    }
}

#[tonic::async_trait]
impl Registration for Desk {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        check(request.get_ref()).map_err(Status::invalid_argument)?;
        let RegisterRequest { endpoint, resource_name: name, .. } = request.into_inner();
        let mut followers = self.followers.lock().await;
        let known: Vec<String> = self.inventory.offers.borrow().keys().filter(|other| **other != name).chain([&name]).cloned().collect();
        if known.len() > limits::DEVICE_PLUGINS {
            return Err(Status::resource_exhausted(format!("the node knows too many resources: remove old ones from {KNOWN}")));
        }
        note::save(&self.data_dir.join(KNOWN), &known).await.map_err(Status::internal)?;
        self.inventory.offers.send_modify(|offers| _ = offers.entry(name.clone()).or_default());
        tracing::info!(resource = name, "a device plugin has come");
        let task = follow(Arc::clone(&self.inventory), name.clone(), self.data_dir.join(SOCKETS).join(endpoint), Arc::clone(&self.env));
        followers.insert(name, Owned::spawn(&self.env, "device plugin", task));
        Ok(Response::new(Empty {}))
    }
}

/// Keeps the inventory up to date with one plugin.
async fn follow(inventory: Arc<Inventory>, name: String, endpoint: PathBuf, env: Arc<dyn Env>) {
    loop {
        let ended = listen(&inventory, &name, &endpoint).await;
        if inventory.offers.send_if_modified(|offers| offers.get_mut(&name).and_then(|offer| offer.plugin.take()).is_some()) {
            tracing::warn!(resource = name, ?ended, "a device plugin has gone: no further container gets its devices");
        }
        env.sleep(AGAIN).await;
    }
}

async fn listen(inventory: &Inventory, name: &str, endpoint: &Path) -> Result<(), Status> {
    let mut client = DevicePluginClient::new(socket::channel(endpoint));
    let options = client.get_device_plugin_options(timed(Empty {})).await?.into_inner();
    let mut lists = client.list_and_watch(Empty {}).await?.into_inner();
    while let Some(list) = lists.message().await? {
        let devices = list.devices.into_iter().map(|device| (device.id, device.health == "Healthy")).collect();
        inventory
            .offers
            .send_modify(|offers| _ = offers.insert(name.to_owned(), Offer { plugin: Some((client.clone(), options)), devices }));
    }
    Ok(())
}

fn bind(dir: &Path) -> io::Result<tokio::net::UnixListener> {
    // A plugin says what is mounted into containers.
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(dir)?;
    // That their sockets are gone is how plugins learn that they must register again.
    for old in note::list(dir)?.iter().filter(|path| path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket())) {
        std::fs::remove_file(old)?;
    }
    tokio::net::UnixListener::bind(dir.join("kubelet.sock"))
}

async fn serve(desk: Desk) -> io::Result<()> {
    let incoming = UnixListenerStream::new(blocking::with_path(&desk.data_dir.join(SOCKETS), bind).await?);
    tonic::transport::Server::builder().serve_with_incoming(RegistrationServer::new(desk), incoming).await.map_err(io::Error::other)
}

fn status(offers: &BTreeMap<String, Offer>) -> Option<Value> {
    let count = |of: fn(&Offer) -> usize| offers.iter().map(|(name, offer)| (name.clone(), of(offer).to_string())).collect::<Value>();
    (!offers.is_empty()).then(|| json!({"status": {"capacity": count(|o| o.devices.len()), "allocatable": count(|o| o.healthy().count())}}))
}

/// Takes plugins, and tells the servers what they offer, for ever.
pub(crate) async fn look_after(inventory: &Arc<Inventory>, data_dir: &Path, node: &str, client: &Client, env: &Arc<dyn Env>) {
    let desk = Desk { inventory: Arc::clone(inventory), data_dir: data_dir.to_owned(), env: Arc::clone(env), followers: Mutex::default() };
    let serving = async {
        if let Err(error) = serve(desk).await {
            tracing::warn!(dir = %data_dir.join(SOCKETS).display(), %error, "device plugins cannot make themselves known");
        }
    };
    let telling = async {
        let mut offers = inventory.offers.subscribe();
        loop {
            let (patch, mut pause) = (status(&offers.borrow_and_update()), REPEAT);
            if let Some(patch) = patch
                && let Err(error) = client.patch(Kind::Node, &ObjectKey::new("", node), "status", PatchType::Merge, &patch).await
            {
                tracing::info!(%error, "the Node object does not show its devices yet");
                pause = AGAIN;
            }
            tokio::select! {
                _ = offers.changed() => {}
                () = env.sleep(pause) => {}
            }
        }
    };
    tokio::join!(serving, telling);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_offers_an_extended_resource_from_a_socket_in_the_folder() {
        let taken = |version: &str, name: &str, endpoint: &str| {
            check(&RegisterRequest { version: version.into(), resource_name: name.into(), endpoint: endpoint.into(), options: None })
                .is_ok()
        };
        assert!(taken(VERSION, "example.com/gpu", "gpu.sock") && !taken("v1alpha", "example.com/gpu", "gpu.sock"));
        assert!(["cpu", "kubernetes.io/gpu", "a/b/c", "a/"].iter().all(|name| !taken(VERSION, name, "gpu.sock")));
        assert!(["", "..", "../gpu.sock"].iter().all(|endpoint| !taken(VERSION, "example.com/gpu", endpoint)));
    }
}
