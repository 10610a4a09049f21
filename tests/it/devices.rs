//! Dynamic resource allocation with real containers: a driver offers devices, pods claim them, and the next pod gets what the last gave back.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails here")]

use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kontiki_proto::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use kontiki_proto::dra::*;
use kontiki_proto::plugin::registration_server::{Registration, RegistrationServer};
use kontiki_proto::plugin::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use kontiki_tests::cluster::program;
use kontiki_tests::run;
use serde_json::json;
use tonic::{Request, Response, Status};

use crate::cluster::eventually;
use crate::containers::Containers;

const OFFER: &str = r"
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: cards}
spec:
  driver: gpu.example.com
  nodeName: node-1
  pool: {name: node-1, generation: 1, resourceSliceCount: 1}
  devices: [{name: small, capacity: {memory: {value: 8Gi}}}, {name: large, capacity: {memory: {value: 80Gi}}}]
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec: {selectors: [{cel: {expression: device.driver == 'gpu.example.com'}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: large}
spec:
  spec:
    devices:
      requests:
      - name: card
        exactly:
          deviceClassName: gpu
          selectors: [{cel: {expression: 'device.capacity[device.driver].memory.isGreaterThan(quantity(''40Gi''))'}}]
";

const POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  terminationGracePeriodSeconds: 1
  resourceClaims: [{name: gpu, resourceClaimTemplateName: large}]
  containers:
  - {name: with, image: 'kontiki.dev/demo:1', args: [sleep], resources: {claims: [{name: gpu}]}}
  - {name: without, image: 'kontiki.dev/demo:1', args: [sleep]}
";

/// Describes a device for each claim that it prepares, and notes which those are.
#[derive(Clone)]
struct Driver {
    node: PathBuf,
    prepared: Arc<Mutex<Vec<String>>>,
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let (r#type, name, supported_versions) = ("DRAPlugin".into(), "gpu.example.com".into(), vec!["v1.DRAPlugin".into()]);
        Ok(Response::new(PluginInfo { r#type, name, endpoint: String::new(), supported_versions }))
    }

    async fn notify_registration_status(&self, _: Request<RegistrationStatus>) -> Answer<RegistrationStatusResponse> {
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(&self, request: Request<NodePrepareResourcesRequest>) -> Answer<NodePrepareResourcesResponse> {
        let Claim { uid, name, .. } = request.into_inner().claims.remove(0);
        let edits = json!({"env": [format!("CARD={name}")], "deviceNodes": [{"path": "/dev/card", "hostPath": "/dev/null"}]});
        let spec = json!({"cdiVersion": "0.6.0", "kind": "gpu.example.com/card", "devices": [{"name": uid, "containerEdits": edits}]});
        std::fs::write(self.node.join(format!("cdi/{uid}.json")), spec.to_string()).unwrap();
        let devices = vec![Device { cdi_device_ids: vec![format!("gpu.example.com/card={uid}")], ..Device::default() }];
        self.prepared.lock().unwrap().push(name);
        Ok(Response::new(NodePrepareResourcesResponse {
            claims: [(uid, NodePrepareResourceResponse { devices, error: String::new() })].into(),
        }))
    }

    async fn node_unprepare_resources(&self, request: Request<NodeUnprepareResourcesRequest>) -> Answer<NodeUnprepareResourcesResponse> {
        let Claim { uid, name, .. } = request.into_inner().claims.remove(0);
        self.prepared.lock().unwrap().retain(|known| *known != name);
        Ok(Response::new(NodeUnprepareResourcesResponse { claims: [(uid, NodeUnprepareResourceResponse::default())].into() }))
    }
}

/// The driver runs until the answer is dropped.
fn start(driver: &Driver) -> tokio::runtime::Runtime {
    std::fs::create_dir(driver.node.join("cdi")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let socket = tokio::net::UnixListener::bind(driver.node.join("plugins_registry/gpu.sock")).unwrap();
        let server = tonic::transport::Server::builder().add_service(RegistrationServer::new(driver.clone()));
        let server = server.add_service(DraPluginServer::new(driver.clone()));
        tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::UnixListenerStream::new(socket)));
    });
    runtime
}

#[test]
fn a_device_goes_from_pod_to_pod() {
    let Some(c) = Containers::start(1) else { return };
    c.apply(OFFER);
    c.apply(&POD.replace("NAME", "first"));
    c.until("get events", "DRA driver gpu.example.com is not registered");
    let driver = Driver { node: c.0.file("node-1"), prepared: Arc::default() };
    let _running = start(&driver);
    c.until("exec first -c with -- /demo env", "CARD=first-gpu-");
    c.kubectl("exec first -c with -- /demo cat /dev/card");
    c.until("exec first -c without -- /demo hostname", "first");
    assert!(!c.kubectl("exec first -c without -- /demo env").contains("CARD"));
    assert_eq!(c.kubectl("get resourceclaims -o jsonpath={..results[*].device}"), "large");

    c.apply(&POD.replace("NAME", "second"));
    c.until("get events", "cannot allocate all claims");
    let why = run(
        Command::new(program()).args(["why", "pending", "second", "--kubeconfig"]).arg(c.0.file("kubeconfig")),
        Duration::from_secs(60),
    );
    assert!(why.out.contains("request card wants 1 of class gpu: 1 match, 0 free"), "{why:?}");
    // Its successor undoes what this agent has had prepared.
    run(Command::new("kill").args(["-9", &c.0.state()["nodes"][0]["pid"].to_string()]), Duration::from_secs(5)).expect_ok();
    c.kubectl("delete pod first");
    c.until("exec second -c with -- /demo env", "CARD=second-gpu-");
    assert!(driver.prepared.lock().unwrap().iter().all(|claim| claim.starts_with("second-")));
    c.kubectl("delete pod second");
    eventually("nothing is left", || c.kubectl("get resourceclaims -o name").is_empty() && driver.prepared.lock().unwrap().is_empty());
}
