//! Tests of the plugin watcher, the device manager and the pod resources API together, over their
//! sockets.
//!
//! - `fake_plugin`: a device plugin and DRA driver
//! - `device_plugins`, `dra_drivers`: registration, allocation and preparation
//! - `health`: the health of devices in container statuses
//! - `go_clients`: what grpc-go sends

mod device_plugins;
mod dra_drivers;
mod fake_plugin;
mod go_clients;
mod health;

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_client::{AbortOnDrop, ApiConfig, Client};
use kontiki_wait::eventually;

use crate::api::events::NodeEventRecorder;
use crate::config::NodePolicy;
use crate::devices::{self, DeviceInventory};
use crate::eviction::headroom::Headroom;
use crate::host::paths::RootDir;
use crate::server::pod_resources::{self, PodResourcesService};
use crate::testing::FakeServer;
use crate::testing::clock::TestClock;
use crate::volumes;

const DEVICE_SOCKET: &str = "device-plugins/kubelet.sock";

struct TestNode {
    _tasks: AbortOnDrop,
    root: RootDir,
    inventory: Arc<DeviceInventory>,
    server: FakeServer,
    client: Client,
    clock: Arc<TestClock>,
    _dir: tempfile::TempDir,
}

impl TestNode {
    async fn start(dir: tempfile::TempDir) -> Self {
        let root = RootDir::new(None, dir.path());
        let server = FakeServer::new("");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let api = ApiConfig {
            endpoints: vec![url],
            ca_pem: Vec::new(),
            cert_pem: Vec::new(),
            key_pem: Vec::new(),
            transport: None,
        };
        let clock = Arc::new(TestClock::with_fast_polling());
        let env: Arc<dyn Env> = clock.clone();
        let client = Client::new(&api, env.clone()).unwrap();
        let inventory = Arc::default();
        let tasks = run_tasks(
            root.clone(),
            Arc::clone(&inventory),
            client.clone(),
            env.clone(),
        );
        let _tasks = AbortOnDrop::spawn(&env, "node", tasks);
        for socket in [DEVICE_SOCKET, pod_resources::SOCKET] {
            let path = root.join(socket);
            eventually(socket, async || {
                tokio::net::UnixStream::connect(&path).await.is_ok()
            })
            .await;
        }
        Self {
            _tasks,
            root,
            inventory,
            server,
            client,
            clock,
            _dir: dir,
        }
    }
}

async fn run_tasks(
    root: RootDir,
    inventory: Arc<DeviceInventory>,
    client: Client,
    env: Arc<dyn Env>,
) {
    let context = volumes::VolumeContext {
        node_name: "n1",
        root_dir: &root,
        client: &client,
        env: &env,
        devices: &inventory,
        trash_retention: Duration::ZERO,
        space_check: Arc::new(Headroom {
            eviction: NodePolicy::default().eviction,
            image_dir: None,
        }),
        is_synced: &Default::default(),
        events: &NodeEventRecorder::start(client.clone(), &env, "n1"),
    };
    let pod_resources = PodResourcesService {
        root_dir: root.clone(),
        inventory: Arc::clone(&inventory),
        pod_registry: Arc::default(),
    };
    tokio::join!(
        Box::pin(volumes::run_background_tasks(&context)),
        Box::pin(devices::run_device_manager(
            &inventory, &root, "n1", &client, &env
        )),
        pod_resources.serve(),
    );
}
