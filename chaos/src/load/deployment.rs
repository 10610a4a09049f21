//! Deployment workload on simulated nodes: created before the faults, disrupted by pod deletions
//! during them, and checked for availability afterwards.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{DeleteOptions, Scope};
use kontiki_client::{ApiConfig, Client, transport};
use kontiki_control::Kind;
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};
use tonic::transport::Channel;

const DEPLOYMENT_NAME: &str = "chaos";

/// Manages the workload's Deployment.
#[derive(Clone, Debug)]
pub struct DeploymentWorkload {
    client: Client,
    namespace: String,
    replicas: u32,
}

pub(crate) fn workload_manifest(kind: &str, name: &str, namespace: &str, replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": { "name": name, "namespace": namespace },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": { "app": name } },
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{ "name": "main", "image": "kontiki.dev/demo:1" }],
                },
            },
        },
    })
}

pub(super) fn service_manifest(name: &str, namespace: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name, "namespace": namespace },
        "spec": {
            "selector": { "app": name },
            "ports": [{ "port": 80, "targetPort": 8080 }],
        },
    })
}

impl DeploymentWorkload {
    /// Creates the Deployment and a Service that selects its pods.
    ///
    /// # Errors
    /// Fails if the API server rejects a request or does not respond.
    pub async fn create(channel: Channel, namespace: &str, replicas: u32) -> Result<Self> {
        let config =
            ApiConfig::with_channels(vec![("kubernetes".into(), transport::boxed(channel))]);
        let client = Client::new(&config, Arc::new(SystemEnv::new()))?;
        Self::create_with(client.without_retries(), namespace, replicas).await
    }

    /// Like [`Self::create`], with an existing client.
    pub(crate) async fn create_with(
        client: Client,
        namespace: &str,
        replicas: u32,
    ) -> Result<Self> {
        let pods = Self {
            client,
            namespace: namespace.to_owned(),
            replicas,
        };
        let deployment = workload_manifest("Deployment", DEPLOYMENT_NAME, namespace, replicas);
        let service = service_manifest(DEPLOYMENT_NAME, namespace);
        pods.create_object(Kind::Service, &service).await?;
        pods.create_object(Kind::Deployment, &deployment).await?;
        Ok(pods)
    }

    /// Creates a StatefulSet with three replicas and fenced failover.
    ///
    /// # Errors
    /// Fails if the API server rejects the request or does not respond.
    pub async fn create_fenced_stateful_set(&self) -> Result<()> {
        let mut set = workload_manifest("StatefulSet", "fenced", &self.namespace, 3);
        set["spec"]["podManagementPolicy"] = json!("Parallel");
        set["spec"]["template"]["metadata"]["annotations"][kontiki_control::failover::ANNOTATION] =
            json!("10");
        self.create_object(Kind::StatefulSet, &set).await
    }

    async fn create_object(&self, kind: Kind, object: &Value) -> Result<()> {
        match self.client.create(kind, object).await {
            // An earlier attempt created the object, but its response was lost or a later step
            // failed.
            Err(error) if error.code == Code::AlreadyExists => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }

    /// Returns `status.readyReplicas` of the Deployment.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub async fn ready_replicas(&self) -> Result<u32> {
        let key = ObjectKey::new(&self.namespace, DEPLOYMENT_NAME);
        let deployment: Value = self.client.get(Kind::Deployment, &key).await?.parse()?;
        Ok(deployment["status"]["readyReplicas"]
            .as_u64()
            .and_then(|n| u32::try_from(n).ok())
            .unwrap_or(0))
    }

    /// Lists the names of the Deployment's pods that are Ready and not being deleted.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub async fn ready_pods(&self) -> Result<Vec<String>> {
        Ok(self
            .ready_pods_with_nodes()
            .await?
            .into_iter()
            .map(|(name, _)| name)
            .collect())
    }

    /// Lists the names of the Deployment's pods on `node` that are Ready and not being deleted.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub async fn ready_pods_on_node(&self, node: &str) -> Result<Vec<String>> {
        Ok(self
            .ready_pods_with_nodes()
            .await?
            .into_iter()
            .filter(|(_, pod_node)| pod_node == node)
            .map(|(name, _)| name)
            .collect())
    }

    async fn ready_pods_with_nodes(&self) -> Result<Vec<(String, String)>> {
        let scope = Scope {
            namespace: self.namespace.clone(),
            label_selector: format!("app={DEPLOYMENT_NAME}"),
            ..Scope::default()
        };
        let mut pods = Vec::new();
        for item in self.client.list(Kind::Pod, &scope).await?.1 {
            let pod: Value = item.parse()?;
            let ready = pod["status"]["conditions"].as_array();
            let ready = ready.is_some_and(|conditions| {
                conditions
                    .iter()
                    .any(|c| c["type"] == "Ready" && c["status"] == "True")
            });
            if ready && pod["metadata"]["deletionTimestamp"].is_null() {
                let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
                pods.push((
                    text(&pod["metadata"]["name"]),
                    text(&pod["spec"]["nodeName"]),
                ));
            }
        }
        Ok(pods)
    }

    /// Deletes up to `count` ready pods, so that the controllers have to replace them. Failed
    /// deletions are not retried. Returns the number of deleted pods.
    pub async fn delete_pods(&self, count: usize) -> usize {
        let Ok(names) = self.ready_pods().await else {
            return 0;
        };
        let mut deleted = 0;
        for name in names.iter().take(count) {
            let key = ObjectKey::new(&self.namespace, name);
            let options = DeleteOptions::default();
            deleted += usize::from(self.client.delete(Kind::Pod, &key, &options).await.is_ok());
        }
        deleted
    }

    /// Waits until all replicas are ready, and returns how long that took.
    ///
    /// # Errors
    /// Fails if the replicas are not ready within `timeout`.
    pub async fn wait_until_available(&self, env: &dyn Env, timeout: Duration) -> Result<Duration> {
        let start = env.now_mono();
        loop {
            let last_state = match (self.ready_replicas().await, self.ready_pods().await) {
                (Ok(ready), Ok(ready_pods))
                    if ready == self.replicas && ready_pods.len() == self.replicas as usize =>
                {
                    return Ok(env.now_mono().since(start));
                }
                (Ok(ready), Ok(ready_pods)) => format!(
                    "readyReplicas is {ready} and {} pods are Ready",
                    ready_pods.len()
                ),
                (Err(e), _) | (_, Err(e)) => format!("{e:#}"),
            };
            if env.now_mono().since(start) > timeout {
                bail!(
                    "the Deployment is not fully available after {} s: {last_state} (desired \
                     replicas: {})",
                    timeout.as_secs(),
                    self.replicas
                );
            }
            env.sleep(Duration::from_millis(100)).await;
        }
    }
}
