//! A simulated node that only sends heartbeats: over a node session to a Kontiki server, or as
//! Lease renewals to any other server.

use anyhow::{Context as _, Result};
use futures::SinkExt as _;
use futures::channel::mpsc;
use kontiki_client::kube::{KubeClient, Method};
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{AgentMessage, Heartbeat, Hello, ServerMessage};
use serde_json::{Value, json};

use super::encoding::Encoding;
use super::servers::is_kontiki;

pub(super) struct HeartbeatNode<'a> {
    kube: &'a KubeClient,
    /// The API path of the Node or the Lease.
    path: String,
    session: Option<(mpsc::Sender<AgentMessage>, tonic::Streaming<ServerMessage>)>,
    sequence: u64,
}

impl<'a> HeartbeatNode<'a> {
    /// Registers the node, and waits until its first heartbeat is acknowledged.
    pub(super) async fn register(
        kube: &'a KubeClient,
        namespace: &str,
        number: u16,
    ) -> Result<Self> {
        let name = format!("{namespace}-{number}");
        let mut node = Self {
            kube,
            path: format!("/api/v1/nodes/{name}"),
            session: None,
            sequence: 0,
        };
        if is_kontiki(kube).await? {
            // The node has no capacity and is tainted, so no pod is scheduled onto it.
            let object = json!({
                "metadata": { "name": name },
                "spec": { "taints": [{ "key": "kontiki.dev/bench", "effect": "NoSchedule" }] },
            });
            let hello = Hello {
                node_name: name,
                boot: 1,
                node_json: object.to_string().into(),
                ..Hello::default()
            };
            let (mut sender, messages) = mpsc::channel(1);
            sender
                .send(AgentMessage {
                    message: Some(Up::Hello(hello)),
                })
                .await?;
            let (channel, request) = kube.grpc(messages).await?;
            node.session = Some((
                sender,
                NodeSessionClient::new(channel)
                    .session(request)
                    .await?
                    .into_inner(),
            ));
        } else {
            let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
            kube.send(Method::POST, &leases, &json!({"metadata": {"name": name}}))
                .await?;
            node.path = format!("{leases}/{name}");
        }
        node.send_heartbeat().await.map(|()| node)
    }

    /// Sends a heartbeat and waits for the acknowledgement.
    pub(super) async fn send_heartbeat(&mut self) -> Result<()> {
        self.sequence += 1;
        let Some((sender, receiver)) = &mut self.session else {
            return Encoding::Protobuf
                .send(
                    self.kube,
                    Method::PATCH,
                    &self.path,
                    &json!({"spec": {"leaseTransitions": self.sequence}}),
                )
                .await
                .map(drop);
        };
        sender
            .send(AgentMessage {
                message: Some(Up::Heartbeat(Heartbeat {
                    seq: self.sequence,
                    ..Heartbeat::default()
                })),
            })
            .await?;
        while !matches!(
            receiver
                .message()
                .await?
                .context("the server closed a node session")?
                .message,
            Some(Down::Ack(_))
        ) {}
        Ok(())
    }

    pub(super) async fn close(self) -> Result<()> {
        drop(self.session);
        self.kube
            .send(Method::DELETE, &self.path, &Value::Null)
            .await
            .map(drop)
    }
}
