//! The DRA drivers of the node: which instance of each is called, and the deletion of the
//! ResourceSlices of a driver that has left.
//!
//! A driver has two instances during a rolling update. Its checkpoint holds the endpoint of the
//! newest one that is connected, or `null`. The checkpoint is removed only after the driver's
//! slices, so that a restarted agent still deletes them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures::FutureExt as _;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_base::env::MonoTime;
use kontiki_client::api::{Client, Scope};
use kontiki_model::Kind;
use kontiki_proto::dra::dra_plugin_client::DraPluginClient;
use kontiki_proto::plugin::PluginInfo;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tower::util::MapRequest;

use super::dra_health::HealthSource;
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint, socket};

/// A driver must support one of these gRPC services. Their messages are the same.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];
const CHECKPOINT_DIR: &str = "device-drivers";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a driver may be unavailable, for example during a restart, before its ResourceSlices
/// are deleted. A failed deletion is retried after the same time.
const SLICE_DELETION_DELAY: Duration = Duration::from_secs(30);

fn driver_file(root_dir: &RootDir, name: &str) -> anyhow::Result<PathBuf> {
    let is_valid = !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '.' || c == '-');
    is_valid
        .then(|| {
            root_dir
                .data_dir()
                .join(CHECKPOINT_DIR)
                .join(format!("{name}.json"))
        })
        .with_context(|| format!("invalid DRA driver name {name:?}"))
}

/// Returns the endpoint of the instance of a driver that receives calls.
pub(super) async fn endpoint(root_dir: &RootDir, name: &str) -> anyhow::Result<PathBuf> {
    checkpoint::load(&driver_file(root_dir, name)?)
        .await?
        .with_context(|| format!("DRA driver {name} is not registered on this node"))
}

type Route = fn(http::Request<Body>) -> http::Request<Body>;

fn route_to_v1beta1(mut request: http::Request<Body>) -> http::Request<Body> {
    let path = request.uri().path().replace(SERVICES[0], SERVICES[1]);
    *request.uri_mut() = path.parse().expect("the path of a gRPC method is a URI");
    request
}

/// Makes an RPC to a driver, and repeats it as `v1beta1` if the driver does not serve `v1`.
pub(super) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
    root_dir: &RootDir,
    name: &str,
    rpc: impl Fn(DraPluginClient<MapRequest<Channel, Route>>) -> F,
) -> anyhow::Result<T> {
    let channel = socket::channel(&endpoint(root_dir, name).await?);
    let client = |route: Route| DraPluginClient::new(MapRequest::new(channel.clone(), route));
    let response = match rpc(client(std::convert::identity)).await {
        Err(status) if status.code() == Code::Unimplemented => rpc(client(route_to_v1beta1)).await,
        response => response,
    };
    response
        .map(Response::into_inner)
        .map_err(|status| anyhow!("{}", status.message()))
}

/// A connection without requests, which closes when the instance stops. It speaks HTTP/2, because a
/// silent connection would delay the graceful stop of a grpc-go server.
type IdleConnection = (
    http2::SendRequest<Body>,
    http2::Connection<TokioIo<UnixStream>, Body, TokioExecutor>,
);

async fn connect(endpoint: &Path) -> anyhow::Result<IdleConnection> {
    let stream = TokioIo::new(UnixStream::connect(endpoint).await?);
    let handshake = http2::handshake(TokioExecutor::new(), stream);
    Ok(tokio::time::timeout(CONNECT_TIMEOUT, handshake).await??)
}

#[derive(Debug)]
struct Instance {
    /// The socket in `plugins_registry`. It remains after a crash.
    socket: PathBuf,
    endpoint: PathBuf,
    connection: Option<IdleConnection>,
    health: Option<HealthSource>,
}

impl Instance {
    /// Reconnects if necessary, and returns whether the instance is connected.
    async fn check_connection(&mut self) -> bool {
        self.connection
            .take_if(|(_, closed)| closed.now_or_never().is_some());
        if self.connection.is_none() {
            match Box::pin(connect(&self.endpoint)).await {
                Ok(connection) => self.connection = Some(connection),
                Err(error) => tracing::debug!(
                    endpoint = %self.endpoint.display(),
                    %error,
                    "cannot connect to DRA driver"
                ),
            }
        }
        self.connection.is_some()
    }
}

#[derive(Debug, Default)]
struct Driver {
    /// In the order of their registration.
    instances: Vec<Instance>,
    /// The content of the checkpoint, once this agent has written it.
    saved: Option<Option<PathBuf>>,
    availability: Availability,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Availability {
    #[default]
    Available,
    UnavailableSince(MonoTime),
    SlicesDeleted,
}

impl Driver {
    /// Records the newest connected instance in the checkpoint, and returns whether there is one.
    async fn select_instance(&mut self, root_dir: &RootDir, name: &str) -> anyhow::Result<bool> {
        let mut endpoint = None;
        for instance in &mut self.instances {
            if instance.check_connection().await {
                endpoint = Some(instance.endpoint.clone());
                self.availability = Availability::Available;
            }
        }
        if self.saved.as_ref() != Some(&endpoint) {
            checkpoint::save(&driver_file(root_dir, name)?, &endpoint).await?;
            tracing::info!(driver = name, ?endpoint, "DRA driver endpoint changed");
            self.saved = Some(endpoint.clone());
        }
        Ok(endpoint.is_some())
    }

    /// Returns whether the slices are due for deletion. If so, the delay starts again.
    fn take_due_deletion(&mut self, now: MonoTime) -> bool {
        match &mut self.availability {
            Availability::UnavailableSince(since) if now.since(*since) >= SLICE_DELETION_DELAY => {
                *since = now;
                true
            }
            _ => false,
        }
    }
}

/// The drivers that have a registered instance or may still have ResourceSlices, by name.
#[derive(Debug, Default)]
pub(super) struct DraDrivers(Mutex<BTreeMap<String, Driver>>);

impl DraDrivers {
    pub(super) async fn add_instance(
        &self,
        root_dir: &RootDir,
        info: &PluginInfo,
        socket: &Path,
        endpoint: &Path,
    ) -> anyhow::Result<()> {
        let offered = &info.supported_versions;
        ensure!(
            offered.iter().any(|name| SERVICES.contains(&name.as_str())),
            "the node agent requires one of {SERVICES:?}, but the driver supports only {offered:?}"
        );
        driver_file(root_dir, &info.name)?;
        self.retain_instances(|other| other != socket).await;
        let mut drivers = self.0.lock().await;
        let driver = drivers.entry(info.name.clone()).or_default();
        driver.instances.push(Instance {
            socket: socket.to_owned(),
            endpoint: endpoint.to_owned(),
            connection: None,
            health: HealthSource::new(endpoint, offered),
        });
        driver.select_instance(root_dir, &info.name).await.map(drop)
    }

    pub(super) async fn retain_instances(&self, is_present: impl Fn(&Path) -> bool) {
        for driver in self.0.lock().await.values_mut() {
            driver
                .instances
                .retain(|instance| is_present(&instance.socket));
        }
    }

    /// Returns the health service of the instance of each driver that receives calls.
    pub(super) async fn health_sources(&self) -> BTreeMap<String, HealthSource> {
        let drivers = self.0.lock().await;
        let sources = drivers.iter().filter_map(|(name, driver)| {
            let instance = driver.instances.iter().rfind(|i| i.connection.is_some())?;
            Some((name.clone(), instance.health.clone()?))
        });
        sources.collect()
    }

    /// Checks the connections and deletes ResourceSlices. Never returns.
    pub(super) async fn monitor(&self, root_dir: &RootDir, node_name: &str, client: &Client) {
        if let Err(error) = self.restore(root_dir).await {
            tracing::warn!(%error, "cannot list the checkpoints of DRA drivers");
        }
        let env = client.env();
        let check = async {
            loop {
                self.check_connections(root_dir, env.now_mono()).await;
                env.sleep(CHECK_INTERVAL).await;
            }
        };
        // A separate loop, so that a slow API server does not delay the switch to another instance.
        let delete = async {
            loop {
                env.sleep(CHECK_INTERVAL).await;
                if let Err(error) = self.delete_due_slices(root_dir, node_name, client).await {
                    tracing::warn!(%error, "cannot clean up after a DRA driver; retrying");
                }
            }
        };
        tokio::join!(check, delete);
    }

    /// Adds the drivers that an earlier agent knew.
    async fn restore(&self, root_dir: &RootDir) -> io::Result<()> {
        let dir = root_dir.data_dir().join(CHECKPOINT_DIR);
        let files = blocking::with_path(&dir, checkpoint::list).await?;
        let mut drivers = self.0.lock().await;
        let names = files
            .iter()
            .filter_map(|file| file.file_name()?.to_str()?.strip_suffix(".json"));
        for name in names {
            drivers.entry(name.to_owned()).or_default();
        }
        Ok(())
    }

    async fn check_connections(&self, root_dir: &RootDir, now: MonoTime) {
        let mut drivers = self.0.lock().await;
        drivers.retain(|_, driver| {
            !driver.instances.is_empty() || driver.availability != Availability::SlicesDeleted
        });
        for (name, driver) in &mut *drivers {
            match driver.select_instance(root_dir, name).await {
                Ok(false) if driver.availability == Availability::Available => {
                    driver.availability = Availability::UnavailableSince(now);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot save the endpoint of a DRA driver"),
            }
        }
    }

    /// Deletes the ResourceSlices of at most one driver.
    async fn delete_due_slices(
        &self,
        root_dir: &RootDir,
        node_name: &str,
        client: &Client,
    ) -> anyhow::Result<()> {
        let now = client.env().now_mono();
        let mut drivers = self.0.lock().await;
        let due = drivers
            .iter_mut()
            .find_map(|(name, driver)| driver.take_due_deletion(now).then(|| name.clone()));
        drop(drivers);
        let Some(name) = due else {
            return Ok(());
        };
        let scope = Scope {
            field_selector: format!("spec.nodeName={node_name},spec.driver={name}"),
            ..Scope::default()
        };
        let count = client
            .delete_selected(Kind::ResourceSlice, &scope, 0)
            .await?;
        tracing::info!(
            driver = name,
            count,
            "deleted the ResourceSlices of an unavailable driver"
        );
        // A driver that has returned in the meantime publishes its slices again.
        if let Some(driver) = self.0.lock().await.get_mut(&name)
            && driver.availability == Availability::UnavailableSince(now)
        {
            tokio::fs::remove_file(driver_file(root_dir, &name)?).await?;
            driver.availability = Availability::SlicesDeleted;
        }
        Ok(())
    }
}
