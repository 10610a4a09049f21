//! A driver in memory, and what the node asks of it.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_client::ApiConfig;
use kontiki_client::api::Client;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_server::{Node, NodeServer};
use kontiki_proto::env::SystemEnv;
use kontiki_proto::plugin::registration_server::{Registration, RegistrationServer};
use kontiki_proto::plugin::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::register::{Home, register, watch_sockets};
use crate::env::Situation;
use crate::objects::Objects;
use crate::testing::FakeServer;
use crate::volumes::{fullness, mounts, prepare, refresh, remove};

/// Makes directories instead of mounts, and remembers what it was asked and the last publish request.
#[derive(Clone, Default)]
struct Driver(Arc<Mutex<Vec<String>>>, Arc<Mutex<Option<wire::NodePublishVolumeRequest>>>);

impl Driver {
    fn asked(&self, what: impl Into<String>) {
        self.0.lock().unwrap().push(what.into());
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock().unwrap())
    }
}

const USAGE: wire::VolumeUsage = wire::VolumeUsage { available: 3, total: 10, used: 7, unit: wire::volume_usage::Unit::Bytes as i32 };

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".into(),
            name: "disks.example.com".into(),
            endpoint: String::new(),
            supported_versions,
        }))
    }

    async fn notify_registration_status(&self, status: Request<RegistrationStatus>) -> Answer<RegistrationStatusResponse> {
        self.asked(format!("registered: {}", status.into_inner().plugin_registered));
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_stage_volume(&self, request: Request<wire::NodeStageVolumeRequest>) -> Answer<wire::NodeStageVolumeResponse> {
        let request = request.into_inner();
        assert!(Path::new(&request.staging_target_path).is_dir());
        self.asked(format!("stage {} on {}, secret {}", request.volume_id, request.publish_context["device"], request.secrets["key"]));
        Ok(Response::new(wire::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(&self, request: Request<wire::NodeUnstageVolumeRequest>) -> Answer<wire::NodeUnstageVolumeResponse> {
        self.asked(format!("unstage {}", request.into_inner().volume_id));
        Ok(Response::new(wire::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(&self, request: Request<wire::NodePublishVolumeRequest>) -> Answer<wire::NodePublishVolumeResponse> {
        let request = request.into_inner();
        std::fs::create_dir_all(&request.target_path).unwrap();
        self.asked(format!("publish {} for {}", request.volume_id, request.volume_context["csi.storage.k8s.io/pod.name"]));
        *self.1.lock().unwrap() = Some(request);
        Ok(Response::new(wire::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(&self, request: Request<wire::NodeUnpublishVolumeRequest>) -> Answer<wire::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        assert!(Path::new(&request.target_path).is_dir());
        self.asked(format!("unpublish {}", request.volume_id));
        Ok(Response::new(wire::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(&self, _: Request<wire::NodeGetVolumeStatsRequest>) -> Answer<wire::NodeGetVolumeStatsResponse> {
        Ok(Response::new(wire::NodeGetVolumeStatsResponse { usage: vec![USAGE], volume_condition: None }))
    }

    async fn node_expand_volume(&self, _: Request<wire::NodeExpandVolumeRequest>) -> Answer<wire::NodeExpandVolumeResponse> {
        Err(Status::unimplemented(""))
    }

    async fn node_get_capabilities(&self, _: Request<wire::NodeGetCapabilitiesRequest>) -> Answer<wire::NodeGetCapabilitiesResponse> {
        use wire::node_service_capability::{Rpc, Type, rpc};
        let able = |to: rpc::Type| wire::NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: to.into() })) };
        let capabilities = vec![able(rpc::Type::StageUnstageVolume), able(rpc::Type::GetVolumeStats), able(rpc::Type::VolumeMountGroup)];
        Ok(Response::new(wire::NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<wire::NodeGetInfoRequest>) -> Answer<wire::NodeGetInfoResponse> {
        let segments = [("example.com/rack".to_owned(), "r1".to_owned())].into();
        let accessible_topology = Some(wire::Topology { segments });
        Ok(Response::new(wire::NodeGetInfoResponse { node_id: "node-7".into(), max_volumes_per_node: 3, accessible_topology }))
    }
}

fn serve(socket: &Path, driver: &Driver) {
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
    serde_json::from_value(json!({"metadata": {"name": uid, "namespace": "d", "uid": uid}, "spec": spec})).unwrap()
}

fn objects() -> Vec<(String, Value)> {
    let attachment = kontiki_control::controllers::storage::attach::attachment_name("vol-1", "disks.example.com", "n1");
    let bound = json!({"name": "c", "namespace": "d", "uid": "cu", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
    let source = json!({"driver": "disks.example.com", "volumeHandle": "vol-1", "nodeStageSecretRef": {"namespace": "d", "name": "s"}});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "claimRef": {"namespace": "d", "name": "c", "uid": "cu"}, "csi": source});
    let attached = json!({"attached": true, "attachmentMetadata": {"device": "/dev/x"}});
    let order = json!({"attacher": "disks.example.com", "nodeName": "n1", "source": {"persistentVolumeName": "pv"}});
    let wishes = json!({"podInfoOnMount": true, "requiresRepublish": true});
    vec![
        ("nodes//n1".into(), json!({"metadata": {"name": "n1", "uid": "nu"}})),
        ("persistentvolumeclaims/d/c".into(), json!({"metadata": bound, "spec": {"volumeName": "pv"}})),
        ("persistentvolumes//pv".into(), json!({"metadata": {"name": "pv"}, "spec": spec})),
        ("secrets/d/s".into(), json!({"data": {"key": "c2VjcmV0"}})),
        ("csidrivers//disks.example.com".into(), json!({"metadata": {"name": "disks.example.com"}, "spec": wishes})),
        (format!("volumeattachments//{attachment}"), json!({"metadata": {"name": attachment}, "spec": order, "status": attached})),
    ]
}

#[tokio::test]
async fn a_driver_comes_and_its_volumes_are_mounted_once_for_all_pods() {
    let dir = tempfile::tempdir().unwrap();
    let (server, driver, data) = (FakeServer::new(""), Driver::default(), dir.path());
    let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
    let (ca_pem, cert_pem, key_pem) = Default::default();
    let api = ApiConfig { endpoints: vec![url], ca_pem, cert_pem, key_pem, transport: None };
    let env = Arc::new(SystemEnv::new());
    let client = Client::new(&api, env.clone()).unwrap();
    server.state().objects.extend(objects());
    let fetched = Objects::new(client.clone(), env.clone());
    let ready = async |uid: &str| prepare(&pod(uid), data, &Situation::default(), &fetched).await.map_err(|e| e.to_string());

    let why = ready("p1").await.unwrap_err();
    assert!(why.contains("driver name disks.example.com not found in the list of registered CSI drivers"), "{why}");
    let socket = data.join("disks.sock");
    serve(&socket, &driver);
    assert_eq!(register(Home { node: "n1", data_dir: data, client: &client }, &socket).await.unwrap(), "disks.example.com");
    let row = json!({"name": "disks.example.com", "nodeID": "node-7", "topologyKeys": ["example.com/rack"], "allocatable": {"count": 3}});
    assert_eq!(server.state().objects["csinodes//n1"]["spec"]["drivers"], json!([row]));
    assert_eq!(server.state().objects["nodes//n1"]["metadata"]["labels"]["example.com/rack"], "r1");
    assert_eq!(driver.take(), ["registered: true"]);

    ready("p1").await.unwrap();
    ready("p2").await.unwrap();
    let staged = "stage vol-1 on /dev/x, secret secret";
    assert_eq!(driver.take(), [staged, "publish vol-1 for p1", staged, "publish vol-1 for p2"]);
    // This driver mounts nothing, which is how every volume looks after a restart of the machine.
    ready("p1").await.unwrap();
    assert_eq!(driver.take(), [staged, "publish vol-1 for p1"]);
    refresh(&pod("p2"), data, &Situation::default(), &fetched).await.unwrap();
    assert_eq!(driver.take(), ["publish vol-1 for p2"]);
    assert_eq!(fullness([pod("p1"), pod("p2")].iter(), data, env.as_ref()).await, [(ObjectKey::new("d", "c"), vec![USAGE])]);
    let mut inline = pod("p3");
    inline.spec.as_mut().unwrap().volumes = serde_json::from_value(json!([{"name": "v", "csi": {"driver": "disks.example.com"}}])).unwrap();
    let why = prepare(&inline, data, &Situation::default(), &fetched).await.unwrap_err().to_string();
    assert!(why.contains("does not have Ephemeral"), "{why}");
    let container = pod("p1").spec.unwrap().containers[0].clone();
    let seen = mounts(&pod("p1"), &container, data, &Default::default()).await.unwrap();
    assert_eq!(PathBuf::from(&seen[0].host_path), data.join("pods/p1/volumes/kubernetes.io~csi/pv/mount"));

    remove(data, "p1").await.unwrap();
    assert_eq!(driver.take(), ["unpublish vol-1"], "another pod has it still");
    remove(data, "p2").await.unwrap();
    assert_eq!(driver.take(), ["unpublish vol-1", "unstage vol-1"]);
    assert!(!data.join("pods/p1").exists() && !data.join("pods/p2").exists());
}

#[tokio::test]
async fn driver_receives_tokens_and_mount_group_as_it_requests() {
    use std::os::unix::fs::MetadataExt as _;
    const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";
    for in_secrets in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let server = FakeServer::new("");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let env = Arc::new(SystemEnv::new());
        let client = Client::new(&ApiConfig { endpoints: vec![url], ..ApiConfig::default() }, env.clone()).unwrap();
        server.state().objects.extend(objects());
        server.state().objects.get_mut("csidrivers//disks.example.com").unwrap()["spec"] = json!({
            "podInfoOnMount": true, "fsGroupPolicy": "File",
            "tokenRequests": [{"audience": "vault"}], "serviceAccountTokenInSecrets": in_secrets,
        });
        let driver = Driver::default();
        let socket = dir.path().join("disks.sock");
        serve(&socket, &driver);
        register(Home { node: "n1", data_dir: dir.path(), client: &client }, &socket).await.unwrap();
        let mut pod = pod("p");
        pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": 4_711})).unwrap();
        prepare(&pod, dir.path(), &Situation::default(), &Objects::new(client, env)).await.unwrap();

        let request = driver.1.lock().unwrap().take().unwrap();
        assert_eq!((request.secrets.contains_key(TOKENS), request.volume_context.contains_key(TOKENS)), (in_secrets, !in_secrets));
        let Some(wire::volume_capability::AccessType::Mount(mount)) = request.volume_capability.unwrap().access_type else { panic!() };
        assert_eq!(mount.volume_mount_group, "4711");
        assert_ne!(std::fs::metadata(&request.target_path).unwrap().gid(), 4_711, "the agent leaves the group to the driver");
    }
}

#[tokio::test]
async fn hung_plugin_does_not_delay_the_registration_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let server = FakeServer::new("");
    let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
    let api = ApiConfig { endpoints: vec![url], ca_pem: Vec::new(), cert_pem: Vec::new(), key_pem: Vec::new(), transport: None };
    let env = Arc::new(SystemEnv::new());
    let client = Client::new(&api, env.clone()).unwrap();
    server.state().objects.extend(objects());
    let registry = dir.path().join("plugins_registry");
    std::fs::create_dir(&registry).unwrap();
    // It is listed first, and nothing ever answers on it.
    let _hung = tokio::net::UnixListener::bind(registry.join("a.sock")).unwrap();
    serve(&registry.join("b.sock"), &Driver::default());
    let registered = async {
        while !server.state().objects.contains_key("csinodes//n1") {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = watch_sockets(Home { node: "n1", data_dir: dir.path(), client: &client }, env.as_ref()) => panic!("the watcher returned"),
        result = tokio::time::timeout(std::time::Duration::from_secs(60), registered) => result.expect("the second plugin registers"),
    }
}
