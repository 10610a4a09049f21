//! The operations on an existing cluster, which is found through a kubeconfig.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{DeleteOptions, Scope, key_of};
use kontiki_client::connector::Connector;
use kontiki_client::{ApiConfig, ApiError, Client, kubeconfig};
use kontiki_control::Kind;
use kontiki_control::plan::PatchType;
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use crate::check::kube::is_condition_true;
use crate::check::kube::node_lifecycle::is_suspected;

/// A request that takes longer has an unknown outcome.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for a deleted namespace to disappear, including the grace period of its pods.
const NAMESPACE_DELETE_TIMEOUT: Duration = Duration::from_secs(60);

const UNCORDON_TIMEOUT: Duration = Duration::from_secs(60);
const UNCORDON_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The HTTP/2 keep-alive interval. Also used as the keep-alive and connect timeout.
const PING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct ExternalCluster {
    /// Fails over between the servers, and retries.
    pub(super) client: Client,
    /// A client of each server that sends a request only once, as a recorded history requires.
    pub(super) servers: Vec<Client>,
}

fn with_timeouts(endpoint: Endpoint) -> Endpoint {
    endpoint
        .connect_timeout(PING_INTERVAL)
        .timeout(REQUEST_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL)
        .keep_alive_while_idle(true)
}

/// `kontiki login` and `kontiki up` point their context at a proxy on loopback, and add an entry
/// for each server behind it.
fn starts_with_proxy(urls: &[String]) -> bool {
    matches!(urls, [first, _, ..] if first.starts_with("https://127.0.0.1:"))
}

impl ExternalCluster {
    /// Uses all servers of the current context's cluster.
    pub(crate) async fn from_kubeconfig(path: &Path, env: Arc<dyn Env>) -> Result<Self> {
        let context = kubeconfig::load(&[path.into()])?.context(None)?;
        let proxies = usize::from(starts_with_proxy(&context.servers));
        let connector = Arc::new(Connector::new(context)?);
        let channels = connector.channels(with_timeouts).await?;
        let client_of = |channels| Client::new(&ApiConfig::with_channels(channels), env.clone());
        let mut servers = Vec::new();
        for channel in &channels[proxies..] {
            servers.push(client_of(vec![channel.clone()])?.without_retries());
        }
        let client = client_of(channels)?;
        Ok(Self { client, servers })
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.servers
            .iter()
            .map(Client::current_server_url)
            .collect()
    }

    pub(crate) async fn node_names(&self) -> Result<Vec<String>> {
        let (_, nodes) = self.client.list(Kind::Node, &Scope::default()).await?;
        nodes
            .iter()
            .map(|node| Ok(key_of(&node.parse()?).name))
            .collect()
    }

    pub(crate) async fn create_namespace(&self, name: &str) -> Result<()> {
        let namespace =
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        self.client
            .create_once(Kind::Namespace, &namespace, name)
            .await?;
        Ok(())
    }

    /// Deletes a namespace with all its objects and waits until it is gone. Succeeds if the
    /// namespace does not exist.
    pub(crate) async fn delete_namespace(&self, name: &str) -> Result<()> {
        let key = ObjectKey::new("", name);
        let options = DeleteOptions::default();
        match self.client.delete(Kind::Namespace, &key, &options).await {
            Err(error) if error.code != Code::NotFound => return Err(error.into()),
            _ => {}
        }
        let env = self.client.env();
        let started_at = env.now_mono();
        while env.now_mono().since(started_at) < NAMESPACE_DELETE_TIMEOUT {
            let namespace = self.client.get(Kind::Namespace, &key).await;
            if namespace.is_err_and(|error| error.code == Code::NotFound) {
                return Ok(());
            }
            env.sleep(Duration::from_millis(200)).await;
        }
        bail!(
            "namespace {name} still exists {} s after it was deleted",
            NAMESPACE_DELETE_TIMEOUT.as_secs()
        )
    }

    pub(super) async fn cordon(&self, node: &str) -> Result<()> {
        Ok(self.set_unschedulable(node, true).await?)
    }

    /// Uncordons a node, and keeps trying for a while, because nothing else reverts a cordon.
    /// Succeeds if the node does not exist.
    pub(super) async fn uncordon(&self, node: &str) -> Result<()> {
        let env = self.client.env();
        let started_at = env.now_mono();
        loop {
            match self.set_unschedulable(node, false).await {
                Err(error) if error.code != Code::NotFound => {
                    if env.now_mono().since(started_at) >= UNCORDON_TIMEOUT {
                        bail!("cannot uncordon node {node}: {error}; run: kubectl uncordon {node}");
                    }
                }
                _ => return Ok(()),
            }
            env.sleep(UNCORDON_RETRY_DELAY).await;
        }
    }

    async fn set_unschedulable(&self, node: &str, unschedulable: bool) -> Result<(), ApiError> {
        let patch = json!({ "spec": { "unschedulable": unschedulable } });
        let key = ObjectKey::new("", node);
        self.client
            .patch(Kind::Node, &key, "", PatchType::Merge, &patch)
            .await?;
        Ok(())
    }

    /// Returns whether a node is cordoned, and whether it is Ready and not suspected.
    pub(super) async fn node_state(&self, node: &str) -> Result<(bool, bool)> {
        let key = ObjectKey::new("", node);
        let value: Value = self.client.get(Kind::Node, &key).await?.parse()?;
        let ready = is_condition_true(&value, "Ready") && !is_suspected(&value);
        Ok((value["spec"]["unschedulable"] == true, ready))
    }

    /// Evicts one of the harness's pods. A PDB may legitimately reject the eviction.
    pub(super) async fn evict(&self, namespace: &str, pod: &str) -> Result<(), ApiError> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": pod, "namespace": namespace },
        });
        let key = ObjectKey::new(namespace, pod);
        let client = self.client.without_retries();
        client
            .create_subresource(Kind::Pod, &key, "eviction", &eviction)
            .await?;
        Ok(())
    }

    /// Returns the store's current revision, taken from a list in `namespace`.
    pub(super) async fn current_revision(&self, namespace: &str) -> Result<i64> {
        let (revision, _) = self.client.list(Kind::ConfigMap, &scope(namespace)).await?;
        Ok(revision.get())
    }
}

pub(super) fn scope(namespace: &str) -> Scope {
    Scope {
        namespace: namespace.into(),
        ..Scope::default()
    }
}

/// Reads a ConfigMap with a single-object list, because a list reports the revision of the read.
/// Returns that revision, and the value and mod revision if the ConfigMap exists.
pub(super) async fn read_config_map(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<(i64, Option<(String, i64)>), ApiError> {
    let scope = Scope {
        field_selector: format!("metadata.name={name}"),
        ..scope(namespace)
    };
    let (revision, items) = client.list(Kind::ConfigMap, &scope).await?;
    let found = items
        .first()
        .map(|item| (config_map_value(&item.raw), item.revision.get()));
    Ok((revision.get(), found))
}

/// Writes a ConfigMap and returns its new revision. It must be at the revision `expect`, where 0
/// means that it must not exist.
pub(super) async fn write_config_map(
    client: &Client,
    namespace: &str,
    name: &str,
    value: &str,
    expect: i64,
) -> Result<i64, ApiError> {
    let mut config_map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": namespace },
        "data": { "value": value },
    });
    let written = if expect == 0 {
        client.create(Kind::ConfigMap, &config_map).await?
    } else {
        config_map["metadata"]["resourceVersion"] = json!(expect.to_string());
        client.update(Kind::ConfigMap, "", &config_map).await?
    };
    Ok(written.revision.get())
}

/// Extracts `data.value` from one of the harness's ConfigMaps.
pub(super) fn config_map_value(raw: &[u8]) -> String {
    let config_map: Value = serde_json::from_slice(raw).unwrap_or_default();
    config_map["data"]["value"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_proxy_is_not_counted_as_a_server() {
        let urls = ["https://127.0.0.1:20000", "https://a", "https://b"].map(String::from);
        assert!(starts_with_proxy(&urls[..2]));
        assert!(!starts_with_proxy(&urls[..1]));
        assert!(!starts_with_proxy(&urls[1..]));
    }
}
