//! The traffic of a kubelet and kube-proxy: a Lease, a watch on the node's pods, status patches,
//! and watches on Services and EndpointSlices.
//!
//! A real kubelet also watches every mounted object and writes Events. Leaving those out favors
//! the server.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use k8s_openapi::jiff::Timestamp;
use kontiki_client::kube::{KubeClient, Method, StatusError, error_for_status};
use kontiki_proto::node::PodStatus;
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::SimulatedNode;
use super::pods::{NodePods, Pod};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

#[derive(Deserialize)]
struct PodList {
    metadata: Value,
    items: Vec<Pod>,
}

#[derive(Deserialize)]
struct PodEvent {
    #[serde(rename = "type")]
    kind: String,
    object: Pod,
}

pub(super) async fn run(node: &SimulatedNode, pods_only: bool) -> Result<()> {
    let created = node
        .kube
        .send(Method::POST, "/api/v1/nodes", &node.node_object())
        .await?;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node.name, "uid": created["metadata"]["uid"]});
    let lease = json!({
        "metadata": {"name": node.name, "ownerReferences": [owner]},
        "spec": lease_spec(node),
    });
    node.kube.send(Method::POST, LEASES, &lease).await?;
    node.tracker.nodes.add(1);
    let pods = async {
        let mut pods = NodePods::new(node);
        loop {
            let Err(error) = watch_pods(node, &mut pods).await;
            node.back_off(&error).await;
        }
    };
    let proxy = async {
        if !pods_only {
            let slices = "/apis/discovery.k8s.io/v1/endpointslices";
            tokio::join!(
                follow(node, "/api/v1/services", false),
                follow(node, slices, node.observes_endpoints())
            );
        }
    };
    tokio::join!(renew_lease(node), pods, proxy).0
}

fn lease_spec(node: &SimulatedNode) -> Value {
    let now = format!("{:.6}", Timestamp::now());
    json!({"holderIdentity": node.name, "leaseDurationSeconds": 40, "renewTime": now})
}

async fn renew_lease(node: &SimulatedNode) -> Result<()> {
    let path = format!("{LEASES}/{}", node.name);
    tokio::time::sleep(node.offset_in(LEASE_RENEW_INTERVAL)).await;
    loop {
        match node
            .kube
            .send(Method::PATCH, &path, &json!({"spec": lease_spec(node)}))
            .await
        {
            Ok(_) => tokio::time::sleep(LEASE_RENEW_INTERVAL).await,
            Err(error) => node.back_off(&error).await,
        }
    }
}

/// The body of a response, counted as received bytes.
struct Body<'a> {
    node: &'a SimulatedNode,
    response: reqwest::Response,
    buffer: Vec<u8>,
}

impl<'a> Body<'a> {
    async fn get(node: &'a SimulatedNode, path: &str, accept: &str) -> Result<Self> {
        let response = node.kube.request(Method::GET, path, accept, &Value::Null);
        Ok(Self {
            node,
            response: error_for_status(response.await?).await?,
            buffer: Vec::new(),
        })
    }

    /// Appends the next chunk to the buffer. Returns false at the end of the body.
    async fn read(&mut self) -> Result<bool> {
        let Some(chunk) = self.response.chunk().await? else {
            return Ok(false);
        };
        self.node.tracker.received_bytes.add(chunk.len());
        self.buffer.extend_from_slice(&chunk);
        Ok(true)
    }

    async fn next_line(&mut self) -> Result<Vec<u8>> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.buffer) {
                return Ok(self.buffer.drain(..=end).collect());
            }
            if !self.read().await? {
                bail!("the server closed a watch");
            }
        }
    }
}

async fn watch_pods(node: &SimulatedNode, pods: &mut NodePods<'_>) -> Result<Infallible> {
    let path = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", node.name);
    let mut body = Body::get(node, &path, JSON).await?;
    while body.read().await? {}
    let list: PodList = serde_json::from_slice(&body.buffer)?;
    pods.replace(list.items)?;
    let version = list.metadata["resourceVersion"]
        .as_str()
        .unwrap_or_default();
    let mut watch = Body::get(
        node,
        &format!("{path}&watch=1&resourceVersion={version}"),
        JSON,
    )
    .await?;
    loop {
        send_reports(&node.kube, pods).await?;
        let event: PodEvent = serde_json::from_slice(&watch.next_line().await?)?;
        if event.kind == "DELETED" {
            pods.remove(&event.object.metadata.uid);
        } else {
            pods.upsert(event.object)?;
        }
    }
}

async fn send_reports(kube: &KubeClient, pods: &mut NodePods<'_>) -> Result<()> {
    let mut outcome = Ok(());
    for report in pods.take_reports() {
        match send_report(kube, &report).await {
            Ok(()) => pods.acknowledge(&report),
            Err(error) if matches!(error.downcast_ref(), Some(StatusError { code: 404, .. })) => {}
            Err(error) => {
                pods.retry(report);
                outcome = Err(error);
            }
        }
    }
    outcome
}

async fn send_report(kube: &KubeClient, report: &PodStatus) -> Result<()> {
    let path = format!(
        "/api/v1/namespaces/{}/pods/{}",
        report.namespace, report.name
    );
    let status: Value = serde_json::from_slice(&report.status_json)?;
    kube.send(
        Method::PATCH,
        &format!("{path}/status"),
        &json!({"status": status}),
    )
    .await?;
    if report.finished_deleting {
        kube.send(
            Method::DELETE,
            &format!("{path}?gracePeriodSeconds=0"),
            &Value::Null,
        )
        .await?;
    }
    Ok(())
}

/// Watches a resource forever. Events are discarded, unless they are searched for probe endpoints.
async fn follow(node: &SimulatedNode, resource: &str, find_probes: bool) {
    loop {
        let Err(error) = follow_once(node, resource, find_probes).await;
        node.back_off(&error).await;
    }
}

async fn follow_once(
    node: &SimulatedNode,
    resource: &str,
    find_probes: bool,
) -> Result<Infallible> {
    let accept = if find_probes { JSON } else { PROTOBUF };
    let mut watch = Body::get(node, &format!("{resource}?watch=1"), accept).await?;
    if find_probes {
        loop {
            node.tracker
                .observe_endpoint_slice(&watch.next_line().await?);
        }
    }
    while watch.read().await? {
        watch.buffer.clear();
    }
    bail!("the server closed a watch")
}
