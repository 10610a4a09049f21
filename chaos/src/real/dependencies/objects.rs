//! The API objects that register the run's dependencies, and requests that make a server use them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use kontiki_experiment::fault::Dependency;
use serde_json::{Value, json};

use super::Dependencies;
use super::settings::OIDC_CLIENT_ID;
use crate::check::kube::SECOND;
use crate::load::rest::{ClusterClient, Request};
use crate::load::rollouts::{
    OPTIONAL_WEBHOOK_NAMESPACE, REQUIRED_WEBHOOK_NAMESPACE, WEBHOOK_TIMEOUT, create_namespace,
};
use crate::real::net::CLIENTS_IP;

pub(super) const AGGREGATED_GROUP: &str = "aggregated.chaos.test";
const CONVERTED_GROUP: &str = "converted.chaos.test";

/// For how long a request is repeated while the cluster starts.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);

impl Dependencies {
    /// Creates the objects that register webhooks and aggregated APIs, and waits until a request
    /// that needs each dependency succeeds.
    ///
    /// # Errors
    /// Fails if a request keeps failing.
    pub(crate) async fn register(&self, api: &ClusterClient) -> Result<()> {
        for (which, mock) in &self.mocks {
            let client_config = || -> Result<Value> {
                let ca = BASE64_STANDARD.encode(std::fs::read(self.ca_file())?);
                Ok(json!({"url": mock.url, "caBundle": ca}))
            };
            let mut requests = match which {
                Dependency::AdmissionWebhook => {
                    create_namespace(api, REQUIRED_WEBHOOK_NAMESPACE).await?;
                    vec![admission_webhooks(&client_config()?)]
                }
                Dependency::ConversionWebhook => converted_resource(&client_config()?),
                Dependency::AggregatedApi => api_service(&mock.url)?,
                _ => Vec::new(),
            };
            requests.extend(self.request_that_needs(*which));
            for request in requests {
                let response = api.retry(&request, SETUP_TIMEOUT).await;
                response.with_context(|| format!("cannot set up {}", which.name()))?;
            }
        }
        Ok(())
    }

    /// Returns the requests that make a server use a dependency, or the names that it resolves.
    pub(crate) fn requests_that_need(&self, which: Dependency) -> Vec<Request> {
        let used: &[Dependency] = match which {
            Dependency::Dns => &Dependency::REACHED_BY_NAME,
            _ => &[which],
        };
        let request = |which: &Dependency| self.request_that_needs(*which);
        used.iter().filter_map(request).collect()
    }

    /// Returns a request that makes a server use a dependency, unless servers use it on their own.
    fn request_that_needs(&self, which: Dependency) -> Option<Request> {
        Some(match which {
            Dependency::AdmissionWebhook => {
                let pod = json!({
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "metadata": {"name": "dry-run"},
                    "spec": {"containers": [{"name": "main", "image": "kontiki.dev/demo:1"}]},
                });
                let pods = format!("/api/v1/namespaces/{REQUIRED_WEBHOOK_NAMESPACE}/pods");
                Request::create(format!("{pods}?dryRun=All"), &pod)
            }
            Dependency::ConversionWebhook => {
                // A read would be answered from the cache of converted objects.
                let version = format!("{CONVERTED_GROUP}/v2");
                let widget = json!({
                    "apiVersion": version,
                    "kind": "Widget",
                    "metadata": {"name": "dry-run"},
                });
                Request::create(format!("/apis/{version}/widgets?dryRun=All"), &widget)
            }
            Dependency::AggregatedApi => Request::get(format!("/apis/{AGGREGATED_GROUP}/v1")),
            Dependency::Oidc => review_of_unknown_key(&self.mocks.get(&which)?.url),
            Dependency::AuditLog | Dependency::AuditWebhook | Dependency::Otlp => {
                Request::get("/api/v1/namespaces/default/configmaps")
            }
            Dependency::Kms
            | Dependency::Stderr
            | Dependency::BackupDirectory
            | Dependency::BackupBucket
            | Dependency::Dns
            | Dependency::AutoscalerProvider => return None,
        })
    }
}

fn admission_webhooks(client_config: &Value) -> Request {
    let webhook = |namespace: &str, policy: &str| {
        json!({
            "name": format!("{namespace}.chaos.test"),
            "clientConfig": client_config,
            "rules": [{
                "operations": ["CREATE"],
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "resources": ["pods"],
            }],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "failurePolicy": policy,
            "timeoutSeconds": WEBHOOK_TIMEOUT / SECOND,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        })
    };
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "chaos"},
        "webhooks": [
            webhook(OPTIONAL_WEBHOOK_NAMESPACE, "Ignore"),
            webhook(REQUIRED_WEBHOOK_NAMESPACE, "Fail"),
        ],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    Request::create(path, &configuration)
}

/// Returns a CRD whose preferred version is not the stored one, and one object of it.
fn converted_resource(client_config: &Value) -> Vec<Request> {
    let version = |name: &str| {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        json!({"name": name, "served": true, "storage": name == "v1", "schema": schema})
    };
    let webhook = json!({"clientConfig": client_config, "conversionReviewVersions": ["v1"]});
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("widgets.{CONVERTED_GROUP}")},
        "spec": {
            "group": CONVERTED_GROUP,
            "scope": "Cluster",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [version("v1"), version("v2")],
            "conversion": {"strategy": "Webhook", "webhook": webhook},
        },
    });
    let widget = json!({
        "apiVersion": format!("{CONVERTED_GROUP}/v1"),
        "kind": "Widget",
        "metadata": {"name": "widget"},
    });
    vec![
        Request::create(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            &crd,
        ),
        Request::create(format!("/apis/{CONVERTED_GROUP}/v1/widgets"), &widget),
    ]
}

/// Returns an APIService, and a Service whose endpoint is the mock at `url`.
fn api_service(url: &str) -> Result<Vec<Request>> {
    let port = url.parse::<http::Uri>()?.port_u16();
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "aggregated"},
        "spec": {"ports": [{"name": "https", "port": 443}]},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "aggregated", "labels": {"kubernetes.io/service-name": "aggregated"}},
        "addressType": "IPv4",
        "ports": [{"name": "https", "port": port}],
        "endpoints": [{"addresses": [CLIENTS_IP], "conditions": {"ready": true}}],
    });
    let api_service = json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": format!("v1.{AGGREGATED_GROUP}")},
        "spec": {
            "group": AGGREGATED_GROUP,
            "version": "v1",
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
            "insecureSkipTLSVerify": true,
            "service": {"namespace": "default", "name": "aggregated"},
        },
    });
    Ok(vec![
        Request::create("/api/v1/namespaces/default/services", &service),
        Request::create(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            &slice,
        ),
        Request::create("/apis/apiregistration.k8s.io/v1/apiservices", &api_service),
    ])
}

/// Returns a TokenReview of an ID token with an unknown key, for which a server asks the issuer.
fn review_of_unknown_key(issuer: &str) -> Request {
    let parts = [
        json!({"alg": "RS256", "kid": "unknown"}),
        json!({"iss": issuer, "aud": OIDC_CLIENT_ID, "sub": "chaos"}),
        json!("no signature"),
    ];
    let token = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenReview",
        "spec": {"token": token.join(".")},
    });
    Request::create("/apis/authentication.k8s.io/v1/tokenreviews", &review)
}
