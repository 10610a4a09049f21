//! The traffic of a kubelet and kube-proxy: a Lease, a watch on the node's pods, status patches,
//! and watches on Services and EndpointSlices.
//!
//! A real kubelet also watches every mounted object and writes Events. Leaving those out favors
//! the server.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use k8s_openapi::jiff::Timestamp;
use kontiki_client::kube::{KubeClient, Method, StatusError};
use kontiki_proto::node::PodStatus;
use serde_json::{Value, json};

use super::objects::SimulatedNode;
use super::pods::{NodePods, Pod};
use crate::kubernetes::encoding::Encoding::{self, Json, Protobuf};
use crate::kubernetes::encoding::{PartialObject, decode_event, decode_object};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);

#[derive(prost::Message)]
struct PodList {
    #[prost(message, required, tag = "1")]
    metadata: ListMeta,
    #[prost(message, repeated, tag = "2")]
    items: Vec<Pod>,
}

#[derive(prost::Message)]
struct ListMeta {
    #[prost(string, tag = "2")]
    resource_version: String,
}

pub(super) async fn run(node: &SimulatedNode, pods_only: bool) -> Result<()> {
    let created = Protobuf
        .send(
            &node.kube,
            Method::POST,
            "/api/v1/nodes",
            &node.node_object(),
        )
        .await?;
    let uid = decode_object::<PartialObject>(&created)?.metadata.uid;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node.name, "uid": uid});
    let lease = json!({
        "metadata": {"name": node.name, "ownerReferences": [owner]},
        "spec": lease_spec(node),
    });
    Protobuf
        .send(&node.kube, Method::POST, LEASES, &lease)
        .await?;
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
        match Protobuf
            .send(
                &node.kube,
                Method::PATCH,
                &path,
                &json!({"spec": lease_spec(node)}),
            )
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
    encoding: Encoding,
    buffer: BytesMut,
}

impl<'a> Body<'a> {
    async fn get(node: &'a SimulatedNode, path: &str, encoding: Encoding) -> Result<Self> {
        let response = encoding.request(&node.kube, Method::GET, path, &Value::Null);
        Ok(Self {
            node,
            response: response.await?,
            encoding,
            buffer: BytesMut::new(),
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

    async fn next_event(&mut self) -> Result<Bytes> {
        loop {
            if let Some(event) = self.encoding.split_event(&mut self.buffer) {
                return Ok(event);
            }
            if !self.read().await? {
                bail!("the server closed a watch");
            }
        }
    }
}

async fn watch_pods(node: &SimulatedNode, pods: &mut NodePods<'_>) -> Result<Infallible> {
    let path = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", node.name);
    let mut body = Body::get(node, &path, Protobuf).await?;
    while body.read().await? {}
    let list: PodList = decode_object(&body.buffer.freeze())?;
    pods.replace(list.items)?;
    let version = list.metadata.resource_version;
    let mut watch = Body::get(
        node,
        &format!("{path}&watch=1&resourceVersion={version}"),
        Protobuf,
    )
    .await?;
    loop {
        send_reports(&node.kube, pods).await?;
        let (event_type, pod) = decode_event::<Pod>(watch.next_event().await?)?;
        if event_type == "DELETED" {
            pods.remove(&pod.metadata.uid);
        } else {
            pods.upsert(pod)?;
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
    Protobuf
        .send(
            kube,
            Method::PATCH,
            &format!("{path}/status"),
            &json!({"status": status}),
        )
        .await?;
    if report.finished_deleting {
        Protobuf
            .send(
                kube,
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
    let encoding = if find_probes { Json } else { Protobuf };
    let mut watch = Body::get(node, &format!("{resource}?watch=1"), encoding).await?;
    if find_probes {
        loop {
            node.tracker
                .observe_endpoint_slice(&watch.next_event().await?);
        }
    }
    while watch.read().await? {
        watch.buffer.clear();
    }
    bail!("the server closed a watch")
}
