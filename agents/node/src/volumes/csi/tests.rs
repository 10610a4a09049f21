//! Tests of the CSI calls that the node makes, against an in-memory driver.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_client::ApiConfig;
use kontiki_client::api::Client;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_server::{Node, NodeServer};
use kontiki_proto::env::SystemEnv;
use kontiki_proto::plugin::registration_server::{Registration, RegistrationServer};
use kontiki_proto::plugin::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::registration::{RegistrationContext, register, watch_sockets};
use crate::api::object_cache::ObjectCache;
use crate::host::paths::RootDir;
use crate::pod_spec::downward_api::DownwardApiContext;
use crate::testing::FakeServer;
use crate::volumes::{PodCertificates, build_mounts, prepare, pvc_usage, refresh, remove};

mod lifecycle;

/// What a test changes about the driver.
#[derive(Default)]
struct Behavior {
    /// The call that fails, and its error code.
    failure: Option<(&'static str, tonic::Code)>,
    info: Option<wire::NodeGetInfoResponse>,
    lacks_mount_group: bool,
    lacks_expansion: bool,
    name: Option<&'static str>,
}

/// Creates directories instead of mounts, and records its calls and the last publish request.
#[derive(Clone, Default)]
struct FakeDriver(
    Arc<Mutex<Vec<String>>>,
    Arc<Mutex<Option<wire::NodePublishVolumeRequest>>>,
    Arc<Mutex<Behavior>>,
);

impl FakeDriver {
    fn record_call(&self, call: impl Into<String>) {
        self.0.lock().push(call.into());
    }

    fn respond<T: Default>(&self, call: &str) -> RpcResult<T> {
        match self.2.lock().failure {
            Some((failing, code)) if failing == call => Err(Status::new(code, "injected")),
            _ => Ok(Response::new(T::default())),
        }
    }

    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

const USAGE: wire::VolumeUsage = wire::VolumeUsage {
    available: 3,
    total: 10,
    used: 7,
    unit: wire::volume_usage::Unit::Bytes as i32,
};

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registration for FakeDriver {
    async fn get_info(&self, _: Request<InfoRequest>) -> RpcResult<PluginInfo> {
        let name = self.2.lock().name;
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".into(),
            name: name.unwrap_or("disks.example.com").into(),
            endpoint: String::new(),
            supported_versions,
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> RpcResult<RegistrationStatusResponse> {
        self.record_call(format!(
            "registered: {}",
            status.into_inner().plugin_registered
        ));
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for FakeDriver {
    async fn node_stage_volume(
        &self,
        request: Request<wire::NodeStageVolumeRequest>,
    ) -> RpcResult<wire::NodeStageVolumeResponse> {
        let request = request.into_inner();
        assert!(Path::new(&request.staging_target_path).is_dir());
        self.record_call(format!(
            "stage {} on {}, secret {}",
            request.volume_id, request.publish_context["device"], request.secrets["key"]
        ));
        self.respond("stage")
    }

    async fn node_unstage_volume(
        &self,
        request: Request<wire::NodeUnstageVolumeRequest>,
    ) -> RpcResult<wire::NodeUnstageVolumeResponse> {
        self.record_call(format!("unstage {}", request.into_inner().volume_id));
        self.respond("unstage")
    }

    async fn node_publish_volume(
        &self,
        request: Request<wire::NodePublishVolumeRequest>,
    ) -> RpcResult<wire::NodePublishVolumeResponse> {
        let request = request.into_inner();
        std::fs::create_dir_all(&request.target_path).unwrap();
        self.record_call(format!(
            "publish {} for {}",
            request.volume_id, request.volume_context["csi.storage.k8s.io/pod.name"]
        ));
        *self.1.lock() = Some(request);
        self.respond("publish")
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<wire::NodeUnpublishVolumeRequest>,
    ) -> RpcResult<wire::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        assert!(Path::new(&request.target_path).is_dir());
        self.record_call(format!("unpublish {}", request.volume_id));
        self.respond("unpublish")
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<wire::NodeGetVolumeStatsRequest>,
    ) -> RpcResult<wire::NodeGetVolumeStatsResponse> {
        Ok(Response::new(wire::NodeGetVolumeStatsResponse {
            usage: vec![USAGE],
            volume_condition: None,
        }))
    }

    async fn node_expand_volume(
        &self,
        request: Request<wire::NodeExpandVolumeRequest>,
    ) -> RpcResult<wire::NodeExpandVolumeResponse> {
        let range = request.into_inner().capacity_range.unwrap();
        self.record_call(format!("expand to {}", range.required_bytes));
        self.respond("expand")
    }

    async fn node_get_capabilities(
        &self,
        _: Request<wire::NodeGetCapabilitiesRequest>,
    ) -> RpcResult<wire::NodeGetCapabilitiesResponse> {
        use wire::node_service_capability::{Rpc, Type, rpc};
        let capability = |rpc_type: rpc::Type| wire::NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc {
                r#type: rpc_type.into(),
            })),
        };
        let mut capabilities = vec![
            capability(rpc::Type::StageUnstageVolume),
            capability(rpc::Type::GetVolumeStats),
        ];
        if !self.2.lock().lacks_expansion {
            capabilities.push(capability(rpc::Type::ExpandVolume));
        }
        if !self.2.lock().lacks_mount_group {
            capabilities.push(capability(rpc::Type::VolumeMountGroup));
        }
        Ok(Response::new(wire::NodeGetCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<wire::NodeGetInfoRequest>,
    ) -> RpcResult<wire::NodeGetInfoResponse> {
        if let Some(info) = self.2.lock().info.clone() {
            return Ok(Response::new(info));
        }
        let segments = [("example.com/rack".to_owned(), "r1".to_owned())].into();
        let accessible_topology = Some(wire::Topology { segments });
        Ok(Response::new(wire::NodeGetInfoResponse {
            node_id: "node-7".into(),
            max_volumes_per_node: 3,
            accessible_topology,
        }))
    }
}

fn serve(socket: &Path, driver: &FakeDriver) {
    let listener = tokio::net::UnixListener::bind(socket).unwrap();
    let incoming = tokio_stream::wrappers::UnixListenerStream::new(listener);
    let router = tonic::transport::Server::builder()
        .add_service(RegistrationServer::new(driver.clone()))
        .add_service(NodeServer::new(driver.clone()));
    tokio::spawn(router.serve_with_incoming(incoming));
}

fn pod(uid: &str) -> Pod {
    let spec = json!({
        "nodeName": "n1", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
        "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    });
    serde_json::from_value(
        json!({"metadata": {"name": uid, "namespace": "d", "uid": uid}, "spec": spec}),
    )
    .unwrap()
}

async fn remove_and_unstage(root_dir: &RootDir, uid: &str) {
    remove(root_dir, uid).await.unwrap();
    for staged in super::in_use::staged_volumes(root_dir).await.unwrap() {
        super::staging::unstage_if_unused(&staged.unwrap(), root_dir)
            .await
            .unwrap();
    }
}

fn objects() -> Vec<(String, Value)> {
    let attachment = kontiki_model::attachment::attachment_name("vol-1", "disks.example.com", "n1");
    let pvc_metadata = json!({
        "name": "c",
        "namespace": "d",
        "uid": "cu",
        "annotations": { "pv.kubernetes.io/bind-completed": "yes" },
    });
    let source = json!({
        "driver": "disks.example.com",
        "volumeHandle": "vol-1",
        "nodeStageSecretRef": { "namespace": "d", "name": "s" },
    });
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "claimRef": { "namespace": "d", "name": "c", "uid": "cu" },
        "csi": source,
    });
    let attached = json!({"attached": true, "attachmentMetadata": {"device": "/dev/x"}});
    let attachment_spec = json!({
        "attacher": "disks.example.com",
        "nodeName": "n1",
        "source": { "persistentVolumeName": "pv" },
    });
    let driver_spec = json!({"podInfoOnMount": true, "requiresRepublish": true});
    vec![
        (
            "nodes//n1".into(),
            json!({"metadata": {"name": "n1", "uid": "nu"}}),
        ),
        (
            "persistentvolumeclaims/d/c".into(),
            json!({"metadata": pvc_metadata, "spec": {"volumeName": "pv"}}),
        ),
        (
            "persistentvolumes//pv".into(),
            json!({"metadata": {"name": "pv"}, "spec": spec}),
        ),
        ("secrets/d/s".into(), json!({"data": {"key": "c2VjcmV0"}})),
        (
            "csidrivers//disks.example.com".into(),
            json!({"metadata": {"name": "disks.example.com"}, "spec": driver_spec}),
        ),
        (
            format!("volumeattachments//{attachment}"),
            json!({"metadata": {"name": attachment}, "spec": attachment_spec, "status": attached}),
        ),
    ]
}

#[tokio::test]
async fn registered_driver_stages_and_publishes_volumes_until_the_last_pod_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new("");
    let driver = FakeDriver::default();
    let data = &RootDir::new(Some(dir.path()), &dir.path().join("data"));
    let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
    let (ca_pem, cert_pem, key_pem) = Default::default();
    let api = ApiConfig {
        endpoints: vec![url],
        ca_pem,
        cert_pem,
        key_pem,
        transport: None,
    };
    let env = Arc::new(SystemEnv::new());
    let client = Client::new(&api, env.clone()).unwrap();
    server.state().objects.extend(objects());
    let cache = ObjectCache::new(client.clone(), env.clone());
    let prepare_pod = async |uid: &str| {
        prepare(
            &pod(uid),
            data,
            &DownwardApiContext::default(),
            &cache,
            &PodCertificates::default(),
        )
        .await
        .map_err(|e| e.to_string())
    };

    let error = prepare_pod("p1").await.unwrap_err();
    assert!(
        error.contains(
            "driver name disks.example.com not found in the list of registered CSI drivers"
        ),
        "{error}"
    );
    let socket = data.join("disks.sock");
    serve(&socket, &driver);
    assert_eq!(
        register(
            RegistrationContext {
                devices: &Default::default(),
                node_name: "n1",
                root_dir: data,
                client: &client
            },
            &socket
        )
        .await
        .unwrap()
        .name,
        "disks.example.com"
    );
    let entry = json!({
        "name": "disks.example.com",
        "nodeID": "node-7",
        "topologyKeys": ["example.com/rack"],
        "allocatable": { "count": 3 },
    });
    assert_eq!(
        server.state().objects["csinodes//n1"]["spec"]["drivers"],
        json!([entry])
    );
    assert_eq!(
        server.state().objects["nodes//n1"]["metadata"]["labels"]["example.com/rack"],
        "r1"
    );
    assert_eq!(driver.take_calls(), ["registered: true"]);

    prepare_pod("p1").await.unwrap();
    prepare_pod("p2").await.unwrap();
    let staged = "stage vol-1 on /dev/x, secret secret";
    assert_eq!(
        driver.take_calls(),
        [
            staged,
            "publish vol-1 for p1",
            staged,
            "publish vol-1 for p2"
        ]
    );
    // This driver mounts nothing, which is how every volume looks after a host reboot.
    prepare_pod("p1").await.unwrap();
    assert_eq!(driver.take_calls(), [staged, "publish vol-1 for p1"]);
    refresh(
        &pod("p2"),
        data,
        &DownwardApiContext::default(),
        &cache,
        &PodCertificates::default(),
    )
    .await
    .unwrap();
    assert_eq!(driver.take_calls(), ["publish vol-1 for p2"]);
    assert_eq!(
        pvc_usage([pod("p1"), pod("p2")].iter(), data, env.as_ref()).await,
        [(ObjectKey::new("d", "c"), vec![USAGE])]
    );
    let mut inline = pod("p3");
    inline.spec.as_mut().unwrap().volumes =
        serde_json::from_value(json!([{"name": "v", "csi": {"driver": "disks.example.com"}}]))
            .unwrap();
    let error = prepare(
        &inline,
        data,
        &DownwardApiContext::default(),
        &cache,
        &PodCertificates::default(),
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(error.contains("does not list Ephemeral"), "{error}");
    let container = pod("p1").spec.unwrap().containers[0].clone();
    let cri_mounts = build_mounts(&pod("p1"), &container, data, &Default::default())
        .await
        .unwrap();
    assert_eq!(
        PathBuf::from(&cri_mounts[0].host_path),
        data.join("pods/p1/volumes/kubernetes.io~csi/pv/mount")
    );

    remove_and_unstage(data, "p1").await;
    assert_eq!(
        driver.take_calls(),
        ["unpublish vol-1"],
        "another pod still uses the volume"
    );
    remove_and_unstage(data, "p2").await;
    assert_eq!(driver.take_calls(), ["unpublish vol-1", "unstage vol-1"]);
    assert!(!data.join("pods/p1").exists() && !data.join("pods/p2").exists());
}

#[tokio::test]
async fn driver_receives_tokens_and_mount_group_as_it_requests() {
    use std::os::unix::fs::MetadataExt as _;
    const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";
    for in_secrets in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let root_dir = RootDir::new(None, dir.path());
        let server = FakeServer::new("");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let env = Arc::new(SystemEnv::new());
        let client = Client::new(
            &ApiConfig {
                endpoints: vec![url],
                ..ApiConfig::default()
            },
            env.clone(),
        )
        .unwrap();
        server.state().objects.extend(objects());
        server
            .state()
            .objects
            .get_mut("csidrivers//disks.example.com")
            .unwrap()["spec"] = json!({
            "podInfoOnMount": true, "fsGroupPolicy": "File",
            "tokenRequests": [{"audience": "vault"}], "serviceAccountTokenInSecrets": in_secrets,
        });
        let driver = FakeDriver::default();
        let socket = dir.path().join("disks.sock");
        serve(&socket, &driver);
        register(
            RegistrationContext {
                devices: &Default::default(),
                node_name: "n1",
                root_dir: &root_dir,
                client: &client,
            },
            &socket,
        )
        .await
        .unwrap();
        let mut pod = pod("p");
        pod.spec.as_mut().unwrap().security_context =
            serde_json::from_value(json!({"fsGroup": 4_711})).unwrap();
        prepare(
            &pod,
            &root_dir,
            &DownwardApiContext::default(),
            &ObjectCache::new(client, env),
            &PodCertificates::default(),
        )
        .await
        .unwrap();

        let request = driver.1.lock().take().unwrap();
        assert_eq!(
            (
                request.secrets.contains_key(TOKENS),
                request.volume_context.contains_key(TOKENS)
            ),
            (in_secrets, !in_secrets)
        );
        let Some(wire::volume_capability::AccessType::Mount(mount)) =
            request.volume_capability.unwrap().access_type
        else {
            panic!()
        };
        assert_eq!(mount.volume_mount_group, "4711");
        assert_ne!(
            std::fs::metadata(&request.target_path).unwrap().gid(),
            4_711,
            "the agent leaves the group to the driver"
        );
    }
}

#[tokio::test]
async fn hung_plugin_does_not_delay_the_registration_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let root_dir = RootDir::new(None, dir.path());
    let server = FakeServer::new("");
    let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
    let api = ApiConfig {
        endpoints: vec![url],
        ca_pem: Vec::new(),
        cert_pem: Vec::new(),
        key_pem: Vec::new(),
        transport: None,
    };
    let env = Arc::new(SystemEnv::new());
    let client = Client::new(&api, env.clone()).unwrap();
    server.state().objects.extend(objects());
    let registry = dir.path().join("plugins_registry");
    std::fs::create_dir(&registry).unwrap();
    // This socket is listed first and never responds.
    let _hung = tokio::net::UnixListener::bind(registry.join("a.sock")).unwrap();
    serve(&registry.join("b.sock"), &FakeDriver::default());
    let registered = async {
        while !server.state().objects.contains_key("csinodes//n1") {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let devices = &Default::default();
    tokio::select! {
        () = watch_sockets(
            RegistrationContext {
                node_name: "n1",
                root_dir: &root_dir,
                client: &client,
                devices,
            },
            env.as_ref(),
        ) => panic!("the watcher returned"),
        result = tokio::time::timeout(std::time::Duration::from_secs(60), registered) => {
            result.expect("the second plugin registers")
        }
    }
}
