//! A gRPC API client for an existing cluster, configured from a kubeconfig.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{
    CreateRequest, DeleteRequest, GetRequest, ListRequest, Object, ObjectRef, PatchRequest,
    PatchType, Resource, UpdateRequest,
};
use serde_json::{Value, json};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status};

/// A request that takes longer has an unknown outcome.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for a deleted namespace to disappear, including the grace period of its pods.
const NAMESPACE_DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// The HTTP/2 keep-alive interval. Also used as the keep-alive and connect timeout.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The API endpoints of an existing cluster, each with its URL.
#[derive(Clone, Debug)]
pub(crate) struct ExternalCluster {
    endpoints: Vec<(String, Endpoint)>,
}

/// Returns a resource in version `v1` of an API group.
pub(super) fn resource(group: &str, plural: &str) -> Option<Resource> {
    Some(Resource {
        group: group.into(),
        version: "v1".into(),
        resource: plural.into(),
    })
}

fn object_ref(plural: &str, namespace: &str, name: &str) -> Option<ObjectRef> {
    Some(ObjectRef {
        resource: resource("", plural),
        namespace: namespace.into(),
        name: name.into(),
        subresource: String::new(),
    })
}

fn encode_object(value: &Value) -> Result<Option<Object>, Status> {
    let raw = serde_json::to_vec(value).map_err(|e| Status::internal(e.to_string()))?;
    let text = |field: &str| value[field].as_str().unwrap_or_default().to_owned();
    Ok(Some(Object {
        api_version: text("apiVersion"),
        kind: text("kind"),
        raw: Bytes::from(raw),
        ..Object::default()
    }))
}

fn find_entry<'a>(config: &'a Value, list: &str, name: &Value) -> Result<&'a Value> {
    let found = config[list]
        .as_array()
        .into_iter()
        .flatten()
        .find(|item| &item["name"] == name);
    found.with_context(|| format!("the kubeconfig has no entry {name} in {list}"))
}

/// Reads a certificate or key that is either inline or in a file relative to the kubeconfig.
fn read_pem(section: &Value, field: &str, dir: &Path) -> Result<Vec<u8>> {
    if let Some(data) = section[format!("{field}-data")].as_str() {
        return base64::engine::general_purpose::STANDARD
            .decode(data)
            .with_context(|| format!("{field}-data is not base64"));
    }
    let path = section[field]
        .as_str()
        .with_context(|| format!("the kubeconfig has neither {field} nor {field}-data"))?;
    std::fs::read(dir.join(path)).with_context(|| format!("cannot read {path}"))
}

impl ExternalCluster {
    /// Loads one endpoint for each context in a kubeconfig that has the same user as the current
    /// context.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a kubeconfig with client certificates.
    pub(crate) fn from_kubeconfig(path: &Path) -> Result<Self> {
        let text = kontiki_proto::settings_file::read(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let config: Value = kontiki_proto::settings_file::parse_yaml(&text)
            .map(Option::unwrap_or_default)
            .with_context(|| format!("{} is not YAML", path.display()))?;
        let dir = path.parent().unwrap_or(Path::new("."));
        let current = &find_entry(&config, "contexts", &config["current-context"])?["context"];
        let user = &find_entry(&config, "users", &current["user"])?["user"];
        let identity = Identity::from_pem(
            read_pem(user, "client-certificate", dir)?,
            read_pem(user, "client-key", dir)?,
        );
        let mut endpoints = Vec::new();
        let contexts: Vec<&Value> = config["contexts"]
            .as_array()
            .into_iter()
            .flatten()
            .collect();
        for context in contexts
            .iter()
            .filter(|c| c["context"]["user"] == current["user"])
        {
            let cluster =
                &find_entry(&config, "clusters", &context["context"]["cluster"])?["cluster"];
            let url = cluster["server"]
                .as_str()
                .context("a cluster in the kubeconfig has no server")?;
            let tls = ClientTlsConfig::new()
                .ca_certificate(Certificate::from_pem(read_pem(
                    cluster,
                    "certificate-authority",
                    dir,
                )?))
                .identity(identity.clone());
            let endpoint = Endpoint::from_shared(url.to_owned())?
                .connect_timeout(PING_INTERVAL)
                .timeout(REQUEST_TIMEOUT)
                .tcp_nodelay(true);
            let endpoint = endpoint
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .keep_alive_while_idle(true);
            endpoints.push((url.to_owned(), endpoint.tls_config(tls)?));
        }
        if endpoints.is_empty() {
            bail!("{} contains no cluster", path.display());
        }
        Ok(Self { endpoints })
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.endpoints.iter().map(|(url, _)| url.clone()).collect()
    }

    /// Returns a channel that balances requests across all endpoints.
    ///
    /// # Errors
    /// Currently never fails. The `Result` is reserved for endpoint errors.
    pub(crate) fn balanced_channel(&self) -> Result<Channel> {
        Ok(Channel::balance_list(
            self.endpoints.iter().map(|(_, e)| e.clone()),
        ))
    }

    /// Returns a lazily connected client for one endpoint. The index wraps around.
    pub(super) fn endpoint_client(&self, index: usize) -> ResourcesClient<Channel> {
        ResourcesClient::new(
            self.endpoints[index % self.endpoints.len()]
                .1
                .connect_lazy(),
        )
    }

    fn client(&self) -> Result<ResourcesClient<Channel>> {
        Ok(ResourcesClient::new(self.balanced_channel()?))
    }

    /// Returns the names of all nodes.
    ///
    /// # Errors
    /// Fails if no endpoint responds.
    pub(crate) async fn node_names(&self) -> Result<Vec<String>> {
        let list = ListRequest {
            resource: resource("", "nodes"),
            ..ListRequest::default()
        };
        let mut stream = self.client()?.list(list).await?.into_inner();
        let mut names = Vec::new();
        while let Some(page) = stream.message().await? {
            for item in page.items {
                let node: Value = serde_json::from_slice(&item.raw)?;
                names.extend(node["metadata"]["name"].as_str().map(str::to_owned));
            }
        }
        Ok(names)
    }

    /// Creates a namespace.
    ///
    /// # Errors
    /// Fails if no endpoint responds or the request is rejected.
    pub(crate) async fn create_namespace(&self, name: &str) -> Result<()> {
        let namespace =
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        let request = CreateRequest {
            resource: resource("", "namespaces"),
            object: encode_object(&namespace)?,
            ..CreateRequest::default()
        };
        self.client()?
            .create(request)
            .await
            .with_context(|| format!("cannot create the namespace {name}"))?;
        Ok(())
    }

    /// Deletes a namespace with all its objects and waits until it is gone. Succeeds if the
    /// namespace does not exist.
    ///
    /// # Errors
    /// Fails if no endpoint responds or the namespace is not removed in time.
    pub(crate) async fn delete_namespace(&self, name: &str, env: &dyn Env) -> Result<()> {
        let request = DeleteRequest {
            r#ref: object_ref("namespaces", "", name),
            ..DeleteRequest::default()
        };
        match self.client()?.delete(request).await {
            Ok(_) => {}
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            Err(status) => return Err(status.into()),
        }
        let started_at = env.now_mono();
        while env.now_mono().since(started_at) < NAMESPACE_DELETE_TIMEOUT {
            let request = GetRequest {
                r#ref: object_ref("namespaces", "", name),
                revision: 0,
            };
            if self
                .client()?
                .get(request)
                .await
                .is_err_and(|status| status.code() == Code::NotFound)
            {
                return Ok(());
            }
            env.sleep(Duration::from_millis(200)).await;
        }
        bail!(
            "namespace {name} still exists {} s after it was deleted",
            NAMESPACE_DELETE_TIMEOUT.as_secs()
        )
    }

    /// Cordons or uncordons a node.
    ///
    /// # Errors
    /// Fails if no endpoint responds.
    pub(crate) async fn set_unschedulable(&self, node: &str, unschedulable: bool) -> Result<()> {
        let patch = json!({ "spec": { "unschedulable": unschedulable } });
        let request = PatchRequest {
            r#ref: object_ref("nodes", "", node),
            r#type: PatchType::MergePatch.into(),
            patch: Bytes::from(serde_json::to_vec(&patch)?),
            options: None,
        };
        self.client()?.patch(request).await?;
        Ok(())
    }

    /// Returns whether a node is cordoned, and whether it is Ready.
    ///
    /// # Errors
    /// Fails if no endpoint responds.
    pub(super) async fn node_state(&self, node: &str) -> Result<(bool, bool)> {
        let response = self
            .client()?
            .get(GetRequest {
                r#ref: object_ref("nodes", "", node),
                revision: 0,
            })
            .await?
            .into_inner();
        let value: Value = serde_json::from_slice(&response.raw)?;
        let ready = value["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|c| c["type"] == "Ready" && c["status"] == "True");
        Ok((value["spec"]["unschedulable"] == true, ready))
    }

    /// Evicts one of the harness's pods. A PDB may legitimately reject the eviction.
    ///
    /// # Errors
    /// Fails if the eviction is rejected or no endpoint responds.
    pub(super) async fn evict(&self, namespace: &str, pod: &str) -> Result<(), Status> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": pod, "namespace": namespace },
        });
        let request = CreateRequest {
            resource: resource("", "pods"),
            namespace: namespace.into(),
            object: encode_object(&eviction)?,
            subresource: "eviction".into(),
            name: pod.into(),
            ..CreateRequest::default()
        };
        self.client()
            .map_err(|e| Status::unavailable(e.to_string()))?
            .create(request)
            .await
            .map(drop)
    }

    /// Returns the store's current revision, taken from a list in `namespace`.
    ///
    /// # Errors
    /// Fails if no endpoint responds.
    pub(super) async fn current_revision(&self, namespace: &str) -> Result<i64> {
        let list = ListRequest {
            resource: resource("", "configmaps"),
            namespace: namespace.into(),
            ..ListRequest::default()
        };
        let mut stream = self.client()?.list(list).await?.into_inner();
        Ok(stream
            .message()
            .await?
            .context("the list response has no page")?
            .revision)
    }
}

/// Reads a ConfigMap with a single-object list, because a list reports the revision of the read.
/// Returns that revision, and the value and mod revision if the ConfigMap exists.
pub(super) async fn read_config_map(
    client: &mut ResourcesClient<Channel>,
    namespace: &str,
    name: &str,
) -> Result<(i64, Option<(String, i64)>), Status> {
    let list = ListRequest {
        resource: resource("", "configmaps"),
        namespace: namespace.into(),
        field_selector: format!("metadata.name={name}"),
        ..ListRequest::default()
    };
    let mut stream = client.list(list).await?.into_inner();
    let mut revision = 0;
    let mut found = None;
    // The first page may be empty and carry only the list's revision.
    while let Some(page) = stream.message().await? {
        revision = revision.max(page.revision);
        found = page
            .items
            .first()
            .map(|item| (config_map_value(&item.raw), item.revision))
            .or(found);
    }
    Ok((revision, found))
}

/// Writes a ConfigMap and returns its new revision. If `expect` is given, the ConfigMap must be at
/// that revision, where 0 means that it must not exist.
pub(super) async fn write_config_map(
    client: &mut ResourcesClient<Channel>,
    namespace: &str,
    name: &str,
    value: &str,
    expect: Option<i64>,
) -> Result<i64, Status> {
    let mut config_map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": namespace },
        "data": { "value": value },
    });
    if expect == Some(0) {
        let request = CreateRequest {
            resource: resource("", "configmaps"),
            namespace: namespace.into(),
            object: encode_object(&config_map)?,
            ..CreateRequest::default()
        };
        return Ok(client.create(request).await?.into_inner().revision);
    }
    if let Some(expected_revision) = expect {
        config_map["metadata"]["resourceVersion"] = json!(expected_revision.to_string());
    }
    let request = UpdateRequest {
        r#ref: object_ref("configmaps", namespace, name),
        object: encode_object(&config_map)?,
        options: None,
    };
    Ok(client.update(request).await?.into_inner().revision)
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
    fn kubeconfig_without_client_certificate_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        let config = json!({
            "current-context": "c",
            "contexts": [{ "name": "c", "context": { "cluster": "k", "user": "u" } }],
            "clusters": [{ "name": "k", "cluster": { "server": "https://127.0.0.1:1" } }],
            "users": [{ "name": "u", "user": { "token": "t" } }],
        });
        std::fs::write(&path, config.to_string()).unwrap();
        let error = format!("{:#}", ExternalCluster::from_kubeconfig(&path).unwrap_err());
        assert!(error.contains("client-certificate"), "{error}");
        std::fs::write(&path, "{}").unwrap();
        assert!(
            format!("{:#}", ExternalCluster::from_kubeconfig(&path).unwrap_err())
                .contains("contexts")
        );
    }
}
