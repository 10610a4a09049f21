//! Resources that are evaluated but not stored: access reviews, TokenReview, and the `bindings`
//! resource.

use kontiki_registry::authz::User;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json;
use kontiki_registry::rbac::PolicyRule;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::selector::review::{field_text, label_text};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::state::Subresources;
use crate::authn::TokenError;
use crate::authz::{AccessDetails, AccessRequest, Opinion};
use crate::error::Result;

impl Subresources {
    /// Evaluates a review and returns its status.
    pub(crate) async fn review(
        &self,
        user: &User,
        namespace: &str,
        resource_type: &ResourceType,
        object: &Value,
    ) -> Result<Value> {
        let spec = &object["spec"];
        Ok(match resource_type.kind.as_str() {
            "SelfSubjectAccessReview" => self.review_access(user, spec).await,
            "SubjectAccessReview" => self.review_access(&subject_user(spec), spec).await,
            "LocalSubjectAccessReview" => {
                check_local_namespace(namespace, object)?;
                self.review_access(&subject_user(spec), spec).await
            }
            "SelfSubjectReview" => json!({"userInfo": user.to_json()}),
            "SelfSubjectRulesReview" => self.review_rules(user, json::str_at(spec, &["namespace"])),
            "TokenReview" => self.review_token(spec).await?,
            kind => return Err(Status::unimplemented(&format!("creation of {kind}"))),
        })
    }

    async fn review_access(&self, user: &User, spec: &Value) -> Value {
        let resource = &spec["resourceAttributes"];
        let details = AccessDetails {
            version: json::str_at(resource, &["version"]),
            labels: &label_text(&resource["labelSelector"]),
            fields: &field_text(&resource["fieldSelector"]),
        };
        let request = AccessRequest::from_review(user, spec).with(details);
        let verdict = self.authorizer.authorize(request).await;
        let mut status = json!({"allowed": verdict.opinion == Opinion::Allow});
        if verdict.opinion == Opinion::Deny {
            status["denied"] = json!(true);
        }
        if !verdict.reason.is_empty() {
            status["reason"] = json!(verdict.reason);
        }
        if let Some(error) = verdict.error {
            status["evaluationError"] = json!(error);
        }
        status
    }

    /// Lists what the user may do in a namespace, through RBAC and through the built-in rules.
    fn review_rules(&self, user: &User, namespace: &str) -> Value {
        let (mut rules, mut errors) = self.authorizer.rules_for(user, namespace);
        if user.node_name().is_some() {
            errors.push("node authorizer does not support user rule resolution".into());
        }
        if self.authorizer.modes.has_webhook() {
            errors.push("webhook authorizer does not support user rule resolution".into());
        }
        if user.in_group("system:masters") {
            rules.push(PolicyRule::all_resources());
            rules.push(PolicyRule::all_non_resource_urls());
        }
        let (paths, resources): (Vec<PolicyRule>, Vec<PolicyRule>) = rules
            .into_iter()
            .partition(|rule| rule.resources.is_empty());
        let to_json_list =
            |rules: Vec<PolicyRule>| rules.iter().map(PolicyRule::to_json).collect::<Vec<_>>();
        let mut status = json!({
            "resourceRules": to_json_list(resources),
            "nonResourceRules": to_json_list(paths),
            "incomplete": !errors.is_empty(),
        });
        if !errors.is_empty() {
            status["evaluationError"] = json!(errors.join(", "));
        }
        status
    }

    /// Evaluates a TokenReview. The audiences default to those of this API server.
    async fn review_token(&self, spec: &Value) -> Result<Value> {
        let token = json::str_at(spec, &["token"]);
        if token.is_empty() {
            return Err(Status::bad_request(
                "token is required for TokenReview in authentication",
            ));
        }
        let api_audiences = self.issuer.audiences();
        let requested: Vec<String> = json::list_at(spec, &["audiences"])
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();
        let requested = if requested.is_empty() {
            api_audiences.to_vec()
        } else {
            requested
        };
        let unauthenticated = |error: &str| json!({"user": {}, "error": error});
        if let Some(user) = self.authenticator.static_tokens.user(token) {
            // A static token has no audiences and is valid only for this API server.
            let audiences: Vec<&String> = api_audiences
                .iter()
                .filter(|audience| requested.contains(audience))
                .collect();
            let authenticated =
                json!({"authenticated": true, "user": user.to_json(), "audiences": audiences});
            return Ok(if audiences.is_empty() {
                unauthenticated("invalid bearer token")
            } else {
                authenticated
            });
        }
        match self
            .authenticator
            .authenticate_token(token, &requested)
            .await
        {
            Ok((user, audiences)) => {
                Ok(json!({"authenticated": true, "user": user.to_json(), "audiences": audiences}))
            }
            Err(TokenError::Unrecognized) => Ok(unauthenticated("invalid bearer token")),
            Err(TokenError::Invalid(error)) => {
                Ok(unauthenticated(&format!("[invalid bearer token, {error}]")))
            }
            Err(TokenError::Unavailable(status)) => Err(status),
        }
    }
}

/// Returns the user whose access a SubjectAccessReview checks.
fn subject_user(spec: &Value) -> User {
    let strings = |list: &Value| {
        list.as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
    let extra = spec["extra"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, values)| (key.to_string(), strings(values)))
        .collect();
    User {
        name: text("user"),
        groups: strings(&spec["groups"]),
        uid: text("uid"),
        extra,
    }
}

fn check_local_namespace(namespace: &str, object: &Value) -> Result<()> {
    let requested = object["spec"]["resourceAttributes"]["namespace"]
        .as_str()
        .unwrap_or_default();
    if requested == namespace {
        return Ok(());
    }
    let mut errors = Errors::default();
    errors.invalid(
        &Path::new("spec.resourceAttributes.namespace"),
        requested,
        "must match metadata.namespace",
    );
    Err(Status::invalid_kind(
        "authorization.k8s.io",
        "",
        "",
        &errors,
    ))
}
