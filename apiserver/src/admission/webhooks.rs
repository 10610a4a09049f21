//! Calls admission webhooks: evaluates match conditions, sends the AdmissionReview, and applies the
//! `failurePolicy`.

use super::dispatcher::AdmissionDispatcher;
use super::dispatcher::VersionedRequest;
use super::error::PluginError;
use crate::audit::context;
use crate::egress::webhook_health::admission_webhook_name;
use crate::error::Result;
use crate::request::latency_tracker::Wait;
use crate::util::env::EnvExt as _;
use kontiki_registry::dynamic_admission::expression;
use kontiki_registry::dynamic_admission::review;
use kontiki_registry::dynamic_admission::review::AdmissionResponse;
use kontiki_registry::dynamic_admission::webhook::Webhook;
use kontiki_registry::patch;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

impl AdmissionDispatcher<'_> {
    /// Calls a mutating webhook and applies its patch. Returns whether the object changed.
    pub(super) async fn run_mutating_webhook(
        &self,
        hook: &Webhook,
        object: &mut Value,
        old: Option<&Value>,
    ) -> Result<bool> {
        let Some(request) = self.match_webhook(hook, Some(&*object), old).await? else {
            return Ok(false);
        };
        let Some(json_patch) = self
            .invoke_webhook(hook, &request)
            .await?
            .and_then(|response| response.patch)
        else {
            return Ok(false);
        };
        let patch_error = |error: PluginError| {
            Status::internal(&format!(
                "failed to apply the patch of admission webhook {:?}: {error}",
                hook.name
            ))
        };
        let patched = patch::json(request.object.as_deref().unwrap_or(object), &json_patch)
            .map_err(|e| patch_error(PluginError::other(e)))?;
        let mutated = self
            .decode_mutated(patched, request.version, object)
            .await
            .map_err(patch_error)?;
        let modified = mutated != *object;
        *object = mutated;
        Ok(modified)
    }

    /// Calls a webhook that may only allow or deny the request. A patch in its response is an
    /// error.
    pub(super) async fn run_validating_webhook(
        &self,
        hook: &Webhook,
        object: Option<&Value>,
        old: Option<&Value>,
    ) -> Result<()> {
        let Some(request) = self.match_webhook(hook, object, old).await? else {
            return Ok(());
        };
        if self
            .invoke_webhook(hook, &request)
            .await?
            .is_some_and(|response| response.patch.is_some())
        {
            let reason =
                "attempted to modify the object, which is not supported for this operation";
            return Err(Status::internal(&format!(
                "admission webhook {:?} {reason}",
                hook.name
            )));
        }
        Ok(())
    }

    /// Returns the request in the version that the webhook matches, or `None` if its rules or match
    /// conditions exclude the request.
    async fn match_webhook<'v>(
        &'v self,
        hook: &Webhook,
        object: Option<&'v Value>,
        old: Option<&'v Value>,
    ) -> Result<Option<VersionedRequest<'v>>> {
        let attributes = self.match_attributes(object, old);
        let Some(version) = hook.match_criteria.matching_version(&attributes) else {
            return Ok(None);
        };
        let request = self.versioned_request(attributes, version).await?;
        if hook.match_conditions.is_empty() {
            return Ok(Some(request));
        }
        let matched = self
            .with_authorizer(|authorizer| {
                hook.match_conditions.evaluate(&[
                    (
                        "object",
                        expression::to_cel_value(request.object.as_deref()),
                    ),
                    (
                        "oldObject",
                        expression::to_cel_value(request.old.as_deref()),
                    ),
                    ("request", expression::to_cel_value(Some(&request.request))),
                    ("authorizer", authorizer),
                ])
            })
            .await?;
        match matched {
            Ok(true) => Ok(Some(request)),
            Ok(false) => Ok(None),
            Err(error) if hook.fails_closed => Err(Status::forbidden(
                &self.target.resource_type,
                attributes.name,
                &format!("admission webhook {:?}: {error}", hook.name),
            )),
            Err(error) => {
                tracing::warn!(
                    webhook = %hook.name,
                    %error,
                    "cannot evaluate the webhook's match conditions; skipping it because its \
                     failurePolicy is Ignore"
                );
                Ok(None)
            }
        }
    }

    /// Calls a webhook and handles its verdict. Returns `None` if the call fails and the request
    /// may proceed anyway.
    async fn invoke_webhook(
        &self,
        hook: &Webhook,
        request: &VersionedRequest<'_>,
    ) -> Result<Option<AdmissionResponse>> {
        if self.options.dry_run && hook.has_side_effects {
            return Err(Status::bad_request(format!(
                "admission webhook {:?} does not support dry run",
                hook.name
            )));
        }
        let call = std::pin::pin!(self.send_review(hook, request));
        let response = match &hook.client_config {
            Ok(endpoint) => {
                let name = admission_webhook_name(&hook.name, endpoint);
                let health = &self.chain.egress.webhook_health;
                health.observe(name, &*self.chain.env, call).await
            }
            Err(_) => call.await,
        };
        match response {
            Ok(response) => {
                self.options.warnings.add(&response.warnings);
                for (key, value) in &response.audit_annotations {
                    context::annotate(&format!("{}/{key}", hook.name), value);
                    tracing::info!(
                        webhook = %hook.name,
                        key,
                        value,
                        object = %self.target.name,
                        "admission webhook added an audit annotation"
                    );
                }
                if response.allowed {
                    Ok(Some(response))
                } else {
                    Err(review::denial_status(&hook.name, &response.status))
                }
            }
            Err(error) => {
                let message = format!("failed calling webhook {:?}: {error}", hook.name);
                if hook.fails_closed {
                    return Err(Status {
                        is_failed_webhook_call: true,
                        ..Status::internal(&message)
                    });
                }
                let resource = self.target.resource_type.group_resource();
                let name = &self.target.name;
                tracing::warn!(
                    resource,
                    name,
                    "admitting the request without this webhook: {message}"
                );
                Ok(None)
            }
        }
    }

    async fn send_review(
        &self,
        hook: &Webhook,
        request: &VersionedRequest<'_>,
    ) -> std::result::Result<AdmissionResponse, PluginError> {
        let endpoint = hook.client_config.as_ref().map_err(PluginError::other)?;
        let review_version = hook
            .review_version
            .ok_or(PluginError::UnsupportedReviewVersion)?;
        let uid = self.chain.env.random_uid();
        let review_request = review::build_request(
            review_version,
            &uid,
            request.request.clone(),
            request.object.as_deref(),
            request.old.as_deref(),
        );
        let _wait = Wait::begin(&*self.chain.env);
        let body = self
            .chain
            .egress
            .call_webhook(endpoint, hook.timeout_seconds, &review_request)
            .await
            .map_err(PluginError::Call)?;
        review::parse_response(review_version, &uid, &body).map_err(PluginError::other)
    }
}
