//! Records the kubelet's Kubernetes events, such as `Pulled`, `Started`, `Killing` and `BackOff`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::events::Recorder;
use kontiki_model::plan::{EventType, Regarding};
use kontiki_model::{Kind, meta};

use crate::pod_spec::ephemeral::ephemeral_containers;
use crate::pod_spec::init_containers;

/// Queues events for a background task and never blocks.
pub struct NodeEventRecorder(Recorder);

impl NodeEventRecorder {
    /// Spawns the task that writes events to the API. The task ends when the recorder is dropped.
    pub fn start(client: Client, env: &Arc<dyn Env>, node: &str) -> Self {
        let (recorder, writer) =
            Recorder::with_host(node.to_owned(), client, Arc::clone(env), Default::default());
        env.spawn("node events", Box::pin(writer));
        Self(recorder)
    }

    /// Records a warning about the node.
    pub fn warn_node(&self, node: &str, reason: &str, message: &str) {
        self.record_node_event(node, EventType::Warning, reason, message);
    }

    /// Records an event about the node. The UID is set to the node's name, because
    /// `kubectl describe` looks for node events that way.
    pub fn record_node_event(
        &self,
        node: &str,
        event_type: EventType,
        reason: &str,
        message: &str,
    ) {
        let regarding = Regarding {
            kind: Kind::Node,
            key: ObjectKey::new("", node),
            uid: Uid(node.to_owned()),
        };
        self.0
            .record("kubelet", regarding, event_type, reason, message.to_owned());
    }

    /// Records a normal event about any object.
    pub fn inform(&self, regarding: Regarding, reason: &str, message: &str) {
        self.0.record(
            "kubelet",
            regarding,
            EventType::Normal,
            reason,
            message.to_owned(),
        );
    }

    /// Records a warning about any object.
    pub fn warn(&self, kind: Kind, key: ObjectKey, uid: Uid, reason: &str, message: &str) {
        self.0.record(
            "kubelet",
            Regarding { kind, key, uid },
            EventType::Warning,
            reason,
            message.to_owned(),
        );
    }

    /// Records an event about a pod or one of its containers. `severity` is `"Normal"` or
    /// `"Warning"`.
    pub fn record_pod_event(
        &self,
        pod: &Pod,
        container: Option<&str>,
        severity: &str,
        reason: &str,
        message: &str,
    ) {
        let key = meta::key(&pod.metadata);
        if key.name.is_empty() {
            return;
        }
        let regarding = Regarding {
            kind: Kind::Pod,
            key,
            uid: Uid(pod.metadata.uid.clone().unwrap_or_default()),
        };
        let field_path = container
            .map(|name| format!("spec.{}{{{name}}}", container_list_field(pod, name)))
            .unwrap_or_default();
        let event_type = if severity == "Warning" {
            EventType::Warning
        } else {
            EventType::Normal
        };
        self.0.record_with_field_path(
            "kubelet",
            regarding,
            field_path,
            event_type,
            reason,
            message.to_owned(),
        );
    }
}

/// Returns the name of the pod spec field that lists `container`.
fn container_list_field(pod: &Pod, container: &str) -> &'static str {
    if init_containers(pod).iter().any(|c| c.name == container) {
        "initContainers"
    } else if ephemeral_containers(pod)
        .iter()
        .any(|c| c.name == container)
    {
        "ephemeralContainers"
    } else {
        "containers"
    }
}
