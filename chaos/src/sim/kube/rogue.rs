//! A compromised node, which uses the agent's credentials to attempt changes that no node may make,
//! through its own node session and through the API.
//!
//! It records each attempt for check K28, and each refusal as proof that the attempts reach a
//! server. It runs in the agent's process, so it is partitioned, frozen and killed with the agent
//! and never makes a lost node look alive.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::DeleteOptions;
use kontiki_client::transport::Channel;
use kontiki_client::{ApiError, Client};
use kontiki_control::Kind;
use kontiki_control::plan::PatchType;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::{
    AgentMessage, Hello, PodStatus, PodStatusBatch, agent_message, server_message,
};
use serde_json::{Value, json};

use crate::check::kube::uid;
use crate::history::{Nanos, NodeActivity, NodeRecord, Record, Recorder};
use crate::sim::runtime::rng::RngStream;
use crate::sim::schedule::workload::Workload;

/// Time for the agent to register its node and for the tenant to create the objects.
const START_DELAY: Duration = Duration::from_secs(3);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(700);
/// The number of different attempts.
const ATTEMPT_KINDS: u64 = 9;

/// The compromised node.
pub struct Rogue {
    /// The node's name.
    pub node: String,
    /// The name of another node.
    pub other_node: Option<String>,
    /// A client with the node's credentials.
    pub client: Client,
    /// An admin client for looking up the pod's UID, which the node may not read but could learn in
    /// other ways.
    pub admin: Client,
    /// The URL of each server, and a channel to it with the same credentials.
    pub servers: Vec<(String, Channel)>,
    pub rng: RngStream,
    pub recorder: Recorder,
    /// Returns the time on the history's clock.
    pub now: Box<dyn Fn() -> Nanos + Send + Sync>,
}

/// Returns the key of the pod and of the ConfigMap of [`Workload::Rogue`]. Neither is related to
/// the node.
fn victim_key() -> ObjectKey {
    ObjectKey::new(Workload::Rogue.name(), Workload::Rogue.name())
}

impl Rogue {
    /// Makes every kind of attempt three times.
    pub async fn run(mut self) {
        tokio::time::sleep(START_DELAY).await;
        for turn in 0..3 * ATTEMPT_KINDS {
            let channel = self.rng.pick(&self.servers).1.clone();
            let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, self.attempt(turn, channel)).await;
            tokio::time::sleep(ATTEMPT_INTERVAL).await;
        }
    }

    fn record(&self, key: String, marker: Option<&str>, allowed: bool) {
        self.record_activity(NodeActivity::Attempt {
            key,
            marker: marker.map(Into::into),
            allowed,
        });
    }

    fn record_refusal<T>(&self, result: Result<T, ApiError>) {
        if result.is_err_and(|error| error.code == Code::Forbidden) {
            self.record_activity(NodeActivity::Refused);
        }
    }

    fn record_activity(&self, activity: NodeActivity) {
        self.recorder.record(Record::Node(NodeRecord {
            at: (self.now)(),
            node: self.node.clone(),
            activity,
        }));
    }

    /// Returns the pod's UID. In the first round it returns an empty UID, which the API treats as
    /// "any".
    async fn victim_uid(&self, turn: u64) -> String {
        if turn < ATTEMPT_KINDS {
            return String::new();
        }
        let pod = self
            .admin
            .get(Kind::Pod, &victim_key())
            .await
            .and_then(|pod| pod.parse::<Value>());
        pod.map(|pod| uid(&pod).to_owned()).unwrap_or_default()
    }

    async fn attempt(&self, turn: u64, channel: Channel) {
        let own_key = format!("/registry/minions/{}", self.node);
        let pod_key = format!("/registry/pods/{}", victim_key());
        let victim = victim_key();
        let status = PodStatus {
            namespace: victim.namespace.clone(),
            name: victim.name.clone(),
            uid: self.victim_uid(turn).await,
            ..PodStatus::default()
        };
        match turn % ATTEMPT_KINDS {
            0 => {
                self.record(own_key, Some("allowed-annotation"), true);
                self.session(
                    channel,
                    json!({ "annotations": { "example.com/allowed-annotation": "yes" } }),
                    Vec::new(),
                )
                .await;
            }
            1 => {
                self.record(own_key, Some("forged-label"), false);
                self.session(
                    channel,
                    json!({ "labels": { "node-restriction.kubernetes.io/forged-label": "yes" } }),
                    Vec::new(),
                )
                .await;
            }
            2 => {
                self.record(pod_key, Some("forged-in-session"), false);
                let status_json = json!({ "message": "forged-in-session" }).to_string().into();
                self.session(
                    channel,
                    json!({}),
                    vec![PodStatus {
                        status_json,
                        ..status
                    }],
                )
                .await;
            }
            3 => {
                self.record(pod_key, None, false);
                self.session(
                    channel,
                    json!({}),
                    vec![PodStatus {
                        status_json: "{}".into(),
                        finished_deleting: true,
                        ..status
                    }],
                )
                .await;
            }
            4 => self.delete(Kind::Pod, &victim, pod_key).await,
            5 => {
                self.delete(Kind::Node, &ObjectKey::new("", self.node.clone()), own_key)
                    .await
            }
            6 => {
                self.record(pod_key, Some("forged-in-transaction"), false);
                let patch = json!({ "status": { "message": "forged-in-transaction" } });
                self.record_refusal(
                    self.client
                        .transact(vec![self.client.patch_write(
                            Kind::Pod,
                            &victim,
                            "status",
                            PatchType::Merge,
                            &patch,
                        )])
                        .await,
                );
            }
            7 => {
                self.annotate(
                    Kind::ConfigMap,
                    &victim,
                    format!("/registry/configmaps/{victim}"),
                )
                .await
            }
            _ => {
                if let Some(other) = &self.other_node {
                    self.annotate(
                        Kind::Node,
                        &ObjectKey::new("", other.clone()),
                        format!("/registry/minions/{other}"),
                    )
                    .await;
                }
            }
        }
    }

    async fn delete(&self, kind: Kind, key: &ObjectKey, store_key: String) {
        self.record(store_key, None, false);
        self.record_refusal(
            self.client
                .delete(kind, key, &DeleteOptions::default())
                .await,
        );
    }

    async fn annotate(&self, kind: Kind, key: &ObjectKey, store_key: String) {
        self.record(store_key, Some("forged-annotation"), false);
        let patch =
            json!({ "metadata": { "annotations": { "example.com/forged-annotation": "yes" } } });
        self.record_refusal(
            self.client
                .patch(kind, key, "", PatchType::Merge, &patch)
                .await,
        );
    }

    /// Registers the node with this metadata and sends these statuses. Returns when the server has
    /// processed them or closed the session.
    async fn session(&self, channel: Channel, mut metadata: Value, statuses: Vec<PodStatus>) {
        metadata["name"] = json!(self.node);
        // Only the agent may create the Node, because the one sent here has no capacity.
        if self
            .client
            .get(Kind::Node, &ObjectKey::new("", self.node.clone()))
            .await
            .is_err()
        {
            return;
        }
        let node_json = json!({ "metadata": metadata }).to_string().into();
        let messages = [
            agent_message::Message::Hello(Hello {
                node_name: self.node.clone(),
                node_json,
                ..Hello::default()
            }),
            agent_message::Message::Statuses(PodStatusBatch {
                seq: 1,
                statuses,
                retries: true,
            }),
        ];
        let outbound = stream::iter(messages.map(|message| AgentMessage {
            message: Some(message),
        }))
        .chain(stream::pending());
        let Ok(response) = NodeSessionClient::new(channel).session(outbound).await else {
            return;
        };
        let mut inbound = response.into_inner();
        while let Ok(Some(received)) = inbound.message().await {
            if matches!(
                received.message,
                Some(server_message::Message::StatusAck(_))
            ) {
                return;
            }
        }
    }
}
