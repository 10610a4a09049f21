//! Shared test helpers: starting a server with security settings, impersonated requests, and RBAC
//! grants.

use base64::Engine as _;
use http::Method;
use kontiki_apiserver::{ApiConfig, RemoteSettings, SecurityConfig, SecuritySettings};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{Pki, Server, config};
use crate::mock_server::MockServer;

pub(crate) const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Returns the gRPC identifier of a resource in the core API group.
pub(crate) fn core_resource(plural: &str) -> Option<api::Resource> {
    Some(api::Resource {
        group: String::new(),
        version: "v1".into(),
        resource: plural.into(),
    })
}

impl MockServer {
    pub(crate) fn remote_settings(&self) -> RemoteSettings {
        let tls = ClientTls {
            ca_pem: base64::engine::general_purpose::STANDARD
                .decode(self.ca_bundle())
                .unwrap(),
            identity: None,
        };
        RemoteSettings {
            url: self.client_config("")["url"].as_str().unwrap().into(),
            tls,
            dial: DialOptions::default(),
            token: None,
            reload: None,
        }
    }
}

impl Server {
    pub(crate) async fn start_with_security(kv: &LocalKv, settings: SecuritySettings) -> Self {
        let pki = Pki::new();
        let config = ApiConfig {
            security: SecurityConfig::open(settings).await.unwrap(),
            ..config(&pki, kv)
        };
        Self::start_with(pki, kv.clone(), config).await
    }

    /// Creates an object, asserts that the request succeeded, and returns the created object.
    pub(crate) async fn must_create(&self, path: &str, object: Value) -> Value {
        let (code, created) = self.post(path, &object).await;
        assert_eq!(code, 201, "{created}");
        created
    }

    /// Writes an object directly to the store, for a state that the API cannot produce.
    pub(crate) fn put_in_store(&self, key: &str, object: &Value) {
        let put = kontiki_base::kv::PutReq {
            key: key.to_owned().into(),
            value: object.to_string().into(),
            ..Default::default()
        };
        self.kv
            .apply(&kontiki_mvcc::Command::Put(put))
            .unwrap()
            .reply
            .unwrap();
    }

    /// Sends a request that impersonates `user`. A user named `system:node:*` is also put in the
    /// group `system:nodes`. PATCH uses a merge patch.
    pub(crate) async fn send_as(
        &self,
        user: &str,
        method: Method,
        path: &str,
        body: Value,
    ) -> (u16, Value) {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let group = if user.starts_with("system:node:") {
            "system:nodes"
        } else {
            ""
        };
        let headers = [
            ("content-type", content_type),
            ("impersonate-user", user),
            ("impersonate-group", group),
        ];
        let (code, _, bytes) = self
            .send(
                method,
                path,
                &headers,
                if body.is_null() {
                    String::new()
                } else {
                    body.to_string()
                },
            )
            .await;
        (code, serde_json::from_slice(&bytes).unwrap_or_default())
    }

    /// Grants `user` a verb on a resource (`resource` or `resource/subresource`) in all namespaces,
    /// and waits until the grant takes effect.
    pub(crate) async fn grant_permission(
        &self,
        user: &str,
        verb: &str,
        group: &str,
        resource_path: &str,
        names: &[&str],
    ) {
        let rules = json!([{
            "verbs": [verb],
            "apiGroups": [group],
            "resources": [resource_path],
            "resourceNames": names,
        }]);
        let role = self
            .must_create(
                "/apis/rbac.authorization.k8s.io/v1/clusterroles",
                json!({"metadata": {"generateName": "r"}, "rules": rules}),
            )
            .await;
        let name = &role["metadata"]["name"];
        let binding = json!({
            "metadata": { "name": name },
            "roleRef": { "kind": "ClusterRole", "name": name },
            "subjects": [{ "kind": "User", "name": user }],
        });
        self.must_create(
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
            binding,
        )
        .await;
        let (resource, subresource) = resource_path.split_once('/').unwrap_or((resource_path, ""));
        let attributes = json!({
            "verb": verb,
            "group": group,
            "resource": resource,
            "subresource": subresource,
            "name": names.first(),
        });
        let review = json!({"spec": {"user": user, "resourceAttributes": attributes}});
        eventually(resource_path, async || {
            self.post(
                "/apis/authorization.k8s.io/v1/subjectaccessreviews",
                &review,
            )
            .await
            .1["status"]["allowed"]
                == true
        })
        .await;
    }

    /// Waits until `/metrics` contains this line.
    pub(crate) async fn wait_for_metric(&self, line: &str) {
        eventually(line, async || {
            self.get("/metrics")
                .await
                .1
                .as_str()
                .unwrap()
                .lines()
                .any(|actual| actual == line)
        })
        .await;
    }
}

/// Asserts that a response has this code, and a message that contains `text`.
#[track_caller]
pub(crate) fn assert_rejected((code, status): (u16, Value), expected_code: u16, text: &str) {
    let message = status["message"].as_str().unwrap_or_default();
    assert!(
        code == expected_code && message.contains(text),
        "expected {expected_code} with {text:?}, got {status}"
    );
}
