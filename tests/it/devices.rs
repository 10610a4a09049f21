//! Tests dynamic resource allocation (DRA) with real containers: a driver publishes devices, pods
//! claim them, a released device goes to the next pod, and a taint evicts a pod.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use kontiki_proto::dra::*;
use kontiki_proto::plugin::registration_server::{Registration, RegistrationServer};
use kontiki_proto::plugin::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::eventually;
use parking_lot::Mutex;
use serde_json::json;
use tonic::{Request, Response, Status};

use crate::containers::CriCluster;

const DRA_MANIFESTS: &str = r"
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
spec: {extendedResourceName: example.com/gpu, selectors: [{cel: {expression: device.driver == 'gpu.example.com'}}]}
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

const POD_TEMPLATE: &str = r"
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

const QUOTA: &str = r"
apiVersion: v1
kind: ResourceQuota
metadata: {name: gpus}
spec:
  hard:
    requests.example.com/gpu: 2
    requests.deviceclass.resource.kubernetes.io/gpu: 2
    gpu.deviceclass.resource.k8s.io/devices: 1
";

const EXTENDED_RESOURCE_POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: train}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: explicit, image: 'kontiki.dev/demo:1', args: [sleep], resources: {limits: {example.com/gpu: 1}}}
  - {name: implicit, image: 'kontiki.dev/demo:1', args: [sleep], resources: {limits: {deviceclass.resource.kubernetes.io/gpu: 1}}}
  - {name: without, image: 'kontiki.dev/demo:1', args: [sleep]}
";

const TAINT_RULE: &str = r"
apiVersion: resource.k8s.io/v1
kind: DeviceTaintRule
metadata: {name: repair}
spec:
  deviceSelector: {driver: gpu.example.com, device: large}
  taint: {key: example.com/repair, effect: EFFECT}
";

/// A DRA driver that writes a CDI spec for each claim that it prepares, and tracks the prepared
/// claims.
#[derive(Clone)]
struct DraDriver {
    node_dir: PathBuf,
    prepared: Arc<Mutex<Vec<String>>>,
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registration for DraDriver {
    async fn get_info(&self, _: Request<InfoRequest>) -> RpcResult<PluginInfo> {
        let r#type = "DRAPlugin".into();
        let name = "gpu.example.com".into();
        let supported_versions = vec!["v1.DRAPlugin".into()];
        Ok(Response::new(PluginInfo {
            r#type,
            name,
            endpoint: String::new(),
            supported_versions,
        }))
    }

    async fn notify_registration_status(
        &self,
        _: Request<RegistrationStatus>,
    ) -> RpcResult<RegistrationStatusResponse> {
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl DraPlugin for DraDriver {
    async fn node_prepare_resources(
        &self,
        request: Request<NodePrepareResourcesRequest>,
    ) -> RpcResult<NodePrepareResourcesResponse> {
        let Claim { uid, name, .. } = request.into_inner().claims.remove(0);
        let card = json!({
            "env": [format!("CARD={name}")],
            "deviceNodes": [{ "path": "/dev/card", "hostPath": "/dev/null" }],
        });
        // A real driver reads the requests from the claim.
        let edits = if name.contains("-extended-resources-") {
            [0, 1]
                .map(|n| {
                    (
                        Some(format!("container-{n}-request-0")),
                        json!({ "env": [format!("CARD{n}=yes")] }),
                    )
                })
                .into()
        } else {
            vec![(None, card)]
        };
        let mut cdi_devices = Vec::new();
        let mut devices = Vec::new();
        for (index, (request, edits)) in edits.into_iter().enumerate() {
            cdi_devices.push(json!({ "name": format!("{uid}-{index}"), "containerEdits": edits }));
            devices.push(Device {
                request_names: Vec::from_iter(request),
                cdi_device_ids: vec![format!("gpu.example.com/card={uid}-{index}")],
                ..Device::default()
            });
        }
        let spec = json!({
            "cdiVersion": "0.6.0",
            "kind": "gpu.example.com/card",
            "devices": cdi_devices,
        });
        std::fs::write(
            self.node_dir.join(format!("cdi/{uid}.json")),
            spec.to_string(),
        )
        .unwrap();
        self.prepared.lock().push(name);
        Ok(Response::new(NodePrepareResourcesResponse {
            claims: [(
                uid,
                NodePrepareResourceResponse {
                    devices,
                    error: String::new(),
                },
            )]
            .into(),
        }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<NodeUnprepareResourcesRequest>,
    ) -> RpcResult<NodeUnprepareResourcesResponse> {
        let Claim { uid, name, .. } = request.into_inner().claims.remove(0);
        self.prepared.lock().retain(|claim| *claim != name);
        Ok(Response::new(NodeUnprepareResourcesResponse {
            claims: [(uid, NodeUnprepareResourceResponse::default())].into(),
        }))
    }
}

/// Starts the driver. It runs until the returned runtime is dropped.
fn start_driver(driver: &DraDriver) -> tokio::runtime::Runtime {
    std::fs::create_dir(driver.node_dir.join("cdi")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let socket =
            tokio::net::UnixListener::bind(driver.node_dir.join("plugins_registry/gpu.sock"))
                .unwrap();
        let server = tonic::transport::Server::builder()
            .add_service(RegistrationServer::new(driver.clone()));
        let server = server.add_service(DraPluginServer::new(driver.clone()));
        tokio::spawn(
            server.serve_with_incoming(tokio_stream::wrappers::UnixListenerStream::new(socket)),
        );
    });
    runtime
}

#[test]
fn released_device_is_allocated_to_next_pod() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    cluster.apply(DRA_MANIFESTS);
    cluster.apply(&POD_TEMPLATE.replace("NAME", "first"));
    cluster.wait_for_output("get events", "DRA driver gpu.example.com is not registered");
    let driver = DraDriver {
        node_dir: cluster.0.file("node-1"),
        prepared: Arc::default(),
    };
    let _runtime = start_driver(&driver);
    cluster.wait_for_output("exec first -c with -- /demo env", "CARD=first-gpu-");
    cluster.kubectl("exec first -c with -- /demo cat /dev/card");
    cluster.wait_for_output("exec first -c without -- /demo hostname", "first");
    assert!(
        !cluster
            .kubectl("exec first -c without -- /demo env")
            .contains("CARD")
    );
    assert_eq!(
        cluster.kubectl("get resourceclaims -o jsonpath={..results[*].device}"),
        "large"
    );

    cluster.apply(&POD_TEMPLATE.replace("NAME", "second"));
    cluster.wait_for_output("get events", "cannot allocate all claims");
    let explanation = run(
        Command::new(kontiki_binary())
            .args(["why", "pending", "second", "--kubeconfig"])
            .arg(cluster.0.file("kubeconfig")),
        Duration::from_secs(60),
    );
    assert!(
        explanation
            .stdout
            .contains("request card wants 1 of class gpu: 1 match, 0 free"),
        "{explanation:?}"
    );
    // Kill the node agent. The restarted agent must unprepare the claims that this one prepared.
    run(
        Command::new("kill").args(["-9", &cluster.0.state()["nodes"][0]["pid"].to_string()]),
        TIMEOUT,
    )
    .expect_ok();
    cluster.kubectl("delete pod first");
    cluster.wait_for_output("exec second -c with -- /demo env", "CARD=second-gpu-");
    assert!(
        driver
            .prepared
            .lock()
            .iter()
            .all(|claim| claim.starts_with("second-"))
    );
    cluster.kubectl("delete pod second");
    eventually("all claims are deleted and unprepared", || {
        cluster.kubectl("get resourceclaims -o name").is_empty()
            && driver.prepared.lock().is_empty()
    });
}

#[test]
fn containers_get_extended_resources_until_a_taint_evicts_their_pod() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    let driver = DraDriver {
        node_dir: cluster.0.file("node-1"),
        prepared: Arc::default(),
    };
    let _runtime = start_driver(&driver);
    cluster.apply(DRA_MANIFESTS);
    let usage = "get quota gpus -o jsonpath={.status.used.*}";
    cluster.apply(QUOTA);
    cluster.wait_for_output(usage, "0 0 0");
    cluster.apply(EXTENDED_RESOURCE_POD);
    cluster.wait_for_output("get events", "exceeded quota: gpus");
    let reason = "get pod train -o jsonpath={.status.conditions[*].reason}";
    cluster.wait_for_output(reason, "SchedulerError");
    cluster.kubectl(
        r#"patch quota gpus -p {"spec":{"hard":{"gpu.deviceclass.resource.k8s.io/devices":2}}}"#,
    );
    for (container, expected) in [
        ("explicit", "CARD0=yes"),
        ("implicit", "CARD1=yes"),
        ("without", ""),
    ] {
        let command = format!("exec train -c {container} -- /demo env");
        cluster.wait_for_output(&command, "HOSTNAME=train");
        let env = cluster.kubectl(&command);
        let cards: String = env
            .lines()
            .filter(|line| line.starts_with("CARD"))
            .collect();
        assert_eq!(cards, expected, "{container}");
    }
    assert_eq!(cluster.kubectl(usage), "2 2 2");
    let claim_name =
        "get pod train -o jsonpath={.status.extendedResourceClaimStatus.resourceClaimName}";
    cluster.kubectl(r#"patch pod train --subresource=status --type=merge -p {"status":{"extendedResourceClaimStatus":null}}"#);
    let claim_name = cluster.kubectl(claim_name);
    assert!(driver.prepared.lock().contains(&claim_name));

    let condition = "get devicetaintrule repair -o jsonpath={.status.conditions[0].message}";
    cluster.apply(&TAINT_RULE.replace("EFFECT", "None"));
    cluster.wait_for_output(condition, "1 pod would be evicted in 1 namespace");
    cluster.apply(&TAINT_RULE.replace("EFFECT", "NoExecute"));
    cluster.wait_for_output("get events", "DeviceTaintManagerEviction");
    eventually("the pod and its claim are deleted and unprepared", || {
        cluster
            .kubectl("get pods,resourceclaims -o name")
            .is_empty()
            && driver.prepared.lock().is_empty()
    });
    cluster.wait_for_output(usage, "0 0 0");

    cluster.apply(&POD_TEMPLATE.replace("NAME", "next"));
    cluster.wait_for_output("get events", "1 with an untolerated taint");
    cluster.wait_for_output(condition, "1 pod evicted since starting the controller.");
    cluster.kubectl("delete devicetaintrule repair");
    cluster.wait_for_output("exec next -c with -- /demo env", "CARD=next-gpu-");
}
