//! Asks the API server, as an experiment's author, to allow what the experiment does outside the API.
//!
//! Only servers may place leases and run probes on nodes. Before they do, the author sends the API
//! request with the same effect, so that policies, webhooks and the audit log apply.

use kontiki_base::Code;
use kontiki_client::api::WEBHOOK_REQUEST_TIMEOUT;
use kontiki_client::rest::{Method, Request};
use kontiki_client::{ApiError, Client};
use kontiki_experiment::lease::ProbeAction;
use kontiki_experiment::status::PodRef;
use serde_json::{Value, json};

/// Returns whether authorization or admission has rejected a request. By default, a policy does so
/// with 422, and a webhook with 400.
pub(super) fn is_denial(error: &ApiError) -> bool {
    matches!(
        error.code,
        Code::Forbidden | Code::Invalid | Code::BadRequest
    )
}

/// Returns whether the author is authorized for these `resourceAttributes`.
pub(super) async fn is_allowed(author: &Client, attributes: Value) -> Result<bool, ApiError> {
    let spec = json!({ "resourceAttributes": attributes });
    let review = author.create_review("authorization.k8s.io", "SelfSubjectAccessReview", spec);
    Ok(review.await?.parse::<Value>()?["status"]["allowed"] == true)
}

/// A fault can take a pod out of service, so it must pass a dry run of the pod's deletion.
pub(super) async fn admit_fault(author: &Client, pod: &PodRef) -> Result<(), ApiError> {
    let options = json!({ "dryRun": ["All"], "preconditions": { "uid": pod.uid } });
    let request = Request::new(Method::DELETE, pod_path(pod, "?dryRun=All"), options);
    admit(
        author,
        format!("delete pod {} (dry run)", pod.name),
        &request,
    )
    .await
}

/// A probe must pass as `pods/exec` or, if it connects to the pod, as `pods/portforward`.
pub(super) async fn admit_probe(
    author: &Client,
    pod: &PodRef,
    action: &ProbeAction,
) -> Result<(), ApiError> {
    let suffix = match action {
        ProbeAction::Exec { container, command } => {
            let mut query = form_urlencoded::Serializer::new(String::new());
            query.extend_pairs(container.iter().map(|name| ("container", name)));
            query.extend_pairs(command.iter().map(|argument| ("command", argument)));
            format!("/exec?{}&stdout=true&stderr=true", query.finish())
        }
        ProbeAction::Http { port, .. }
        | ProbeAction::Tcp { port }
        | ProbeAction::Grpc { port, .. } => {
            format!("/portforward?ports={port}")
        }
    };
    let request = Request::new(Method::POST, pod_path(pod, &suffix), Value::Null);
    admit(author, format!("connect to pod {}", pod.name), &request).await
}

fn pod_path(pod: &PodRef, suffix: &str) -> String {
    format!(
        "/api/v1/namespaces/{}/pods/{}{suffix}",
        pod.namespace, pod.name
    )
}

async fn admit(author: &Client, op: String, request: &Request) -> Result<(), ApiError> {
    let response = author.send(request, WEBHOOK_REQUEST_TIMEOUT).await?;
    let code = match response.status {
        200..300 => return Ok(()),
        400 | 403 | 422 => Code::Forbidden,
        _ => Code::Unavailable,
    };
    Err(ApiError::new(op, code, response.message()))
}
