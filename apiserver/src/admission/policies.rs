//! Runs ValidatingAdmissionPolicies and MutatingAdmissionPolicies: resolves their parameters and
//! applies the Deny, Warn and Audit actions.

use super::config::BoundPolicy;
use super::dispatcher::AdmissionDispatcher;
use super::dispatcher::VersionedRequest;
use super::error::PluginError;
use crate::audit::context;
use crate::authz::Checks;
use crate::error::Result;
use crate::storage::Target;
use crate::storage::list::ListRequest;
use crate::storage::list::Selection;
use crate::storage::versions::to_served_version;
use crate::util::env::EnvExt as _;
use kontiki_registry::authz::Target as AuthzTarget;
use kontiki_registry::authz::User;
use kontiki_registry::cel::Val;
use kontiki_registry::cel::authorizer::AuthorizeFn;
use kontiki_registry::cel::authorizer::Authorizer;
use kontiki_registry::cel::authorizer::ResourceCheck;
use kontiki_registry::dynamic_admission::policy;
use kontiki_registry::dynamic_admission::policy::Binding;
use kontiki_registry::dynamic_admission::policy::ParamRef;
use kontiki_registry::dynamic_admission::policy::Policy;
use kontiki_registry::dynamic_admission::policy::PolicyInput;
use kontiki_registry::dynamic_admission::policy::ValidationResult;
use kontiki_registry::dynamic_admission::policy::Violation;
use kontiki_registry::patch::FieldWriter;
use kontiki_registry::selector::LabelSelector;
use kontiki_tree::Value;
use std::sync::Arc;

impl AdmissionDispatcher<'_> {
    /// Evaluates CEL expressions with the `authorizer` variable.
    pub(super) async fn with_authorizer<T>(&self, evaluate: impl Fn(Val<'_>) -> T) -> Result<T> {
        let work = |checks: &Checks<'_>| {
            let authorize = |user: &User, verb: &str, target: AuthzTarget<'_>| {
                checks.allows(user, verb, target)
            };
            evaluate(self.cel_authorizer(&authorize))
        };
        Checks::new(&self.chain.authorizer).run(work).await
    }

    /// Returns the CEL `authorizer` variable for the requesting user.
    fn cel_authorizer<'v>(&self, authorize: AuthorizeFn<'v>) -> Val<'v> {
        let resource_type = &self.target.resource_type;
        let request = ResourceCheck {
            group: resource_type.group.clone(),
            resource: resource_type.plural.clone(),
            subresource: self.subresource.into(),
            namespace: self.target.namespace.clone(),
            name: self.target.name.clone(),
        };
        Val::Authorizer(Arc::new(Authorizer::new(authorize, self.user, request)))
    }

    async fn with_policy_input<T>(
        &self,
        request: &VersionedRequest<'_>,
        params: Option<&Value>,
        evaluate: impl Fn(&PolicyInput<'_>) -> T,
    ) -> Result<T> {
        self.with_authorizer(|authorizer| {
            evaluate(&PolicyInput {
                object: request.object.as_deref(),
                old_object: request.old.as_deref(),
                request: &request.request,
                params,
                namespace: self.namespace(),
                authorizer,
            })
        })
        .await
    }

    /// Applies a mutating policy for each matching binding and parameter object. Returns whether
    /// the object changed.
    pub(super) async fn run_mutating_policy(
        &self,
        bound_policy: &BoundPolicy,
        object: &mut Value,
        old: Option<&Value>,
    ) -> Result<bool> {
        let policy = &bound_policy.policy;
        let mut modified = false;
        for binding in &bound_policy.bindings {
            let attributes = self.match_attributes(Some(&*object), old);
            let (Some(version), Some(_)) = (
                policy.match_criteria.matching_version(&attributes),
                binding.match_criteria.matching_version(&attributes),
            ) else {
                continue;
            };
            let params = match self.resolve_params(policy, binding).await {
                Ok(params) => params,
                Err(error) => {
                    self.apply_failure_policy(
                        policy,
                        binding,
                        self.match_attributes(Some(&*object), old).name,
                        &error.to_string(),
                    )?;
                    continue;
                }
            };
            for params in params {
                let mutated = match self
                    .evaluate_mutations(policy, version, params.as_ref(), object, old)
                    .await
                {
                    Ok(mutated) => mutated,
                    Err(error) => {
                        self.apply_failure_policy(
                            policy,
                            binding,
                            self.match_attributes(Some(&*object), old).name,
                            &error.to_string(),
                        )?;
                        continue;
                    }
                };
                modified |= mutated != *object;
                *object = mutated;
            }
        }
        Ok(modified)
    }

    /// Returns the object after the policy's mutations.
    async fn evaluate_mutations(
        &self,
        policy: &Policy,
        version: usize,
        params: Option<&Value>,
        object: &Value,
        old: Option<&Value>,
    ) -> std::result::Result<Value, PluginError> {
        let request = self
            .versioned_request(self.match_attributes(Some(object), old), version)
            .await?;
        let gvk = self.versions[version].gvk();
        let now = self.chain.env.now_rfc3339();
        let custom = self.chain.storage.custom_resource(&self.versions[version]);
        let writer = FieldWriter::new(&gvk, &policy.name, "", &now);
        let writer = custom
            .as_ref()
            .map_or(writer, |custom| writer.with_schema(custom.schema.root()));
        let mutated = self
            .with_policy_input(&request, params, |input| policy.mutate(input, &writer))
            .await?;
        match mutated.map_err(PluginError::other)? {
            Some(mutated) => self.decode_mutated(mutated, version, object).await,
            None => Ok(object.clone()),
        }
    }

    /// Handles an error in a policy: rejects the request unless the `failurePolicy` is `Ignore`.
    fn apply_failure_policy(
        &self,
        policy: &Policy,
        binding: &Binding,
        name: &str,
        error: &str,
    ) -> Result<()> {
        if policy.fails_closed {
            return Err(policy::denial_status(
                &self.target.resource_type,
                name,
                policy,
                binding,
                &Violation::from_error(error),
            ));
        }
        tracing::warn!(
            policy = %policy.name,
            binding = %binding.name,
            error,
            "admission policy failed; skipping it because its failurePolicy is Ignore"
        );
        Ok(())
    }

    /// Evaluates all validating policies. The error names the first policy that denies the request.
    pub(super) async fn run_validating_policies(
        &self,
        object: Option<&Value>,
        old: Option<&Value>,
    ) -> Result<()> {
        let mut verdict = Ok(());
        for BoundPolicy { policy, bindings } in &self.config.validating_policies {
            let attributes = self.match_attributes(object, old);
            let Some(version) = policy.match_criteria.matching_version(&attributes) else {
                continue;
            };
            let request = self.versioned_request(attributes, version).await?;
            for binding in bindings.iter().filter(|binding| {
                binding
                    .match_criteria
                    .matching_version(&attributes)
                    .is_some()
            }) {
                match self.resolve_params(policy, binding).await {
                    Ok(param_objects) => {
                        for params in param_objects {
                            let results = self
                                .with_policy_input(&request, params.as_ref(), |input| {
                                    policy.validate(input)
                                })
                                .await?;
                            verdict = verdict.and(self.apply_validation_actions(
                                policy,
                                binding,
                                attributes.name,
                                results,
                            ));
                        }
                    }
                    Err(error) => {
                        verdict = verdict.and(self.apply_failure_policy(
                            policy,
                            binding,
                            attributes.name,
                            &format!("failed to configure binding: {error}"),
                        ))
                    }
                }
            }
        }
        verdict
    }

    fn apply_validation_actions(
        &self,
        policy: &Policy,
        binding: &Binding,
        name: &str,
        results: ValidationResult,
    ) -> Result<()> {
        for (key, value) in &results.audit_annotations {
            context::annotate(&format!("{}/{key}", policy.name), value);
            tracing::info!(
                policy = %policy.name,
                key,
                value,
                object = name,
                "admission policy added an audit annotation"
            );
        }
        for Violation { message, .. } in &results.violations {
            if binding.warns {
                let text = format!(
                    "Validation failed for {} '{}' with binding '{}': {message}",
                    policy.kind, policy.name, binding.name
                );
                self.options.warnings.add(&[text]);
            }
            if binding.audits {
                let failure = kontiki_tree::json!({
                    "message": message,
                    "policy": policy.name,
                    "binding": binding.name,
                });
                context::append_annotation(
                    "validation.policy.admission.k8s.io/validation_failure",
                    failure,
                );
                let resource = self.target.resource_type.group_resource();
                let user = &self.user.name;
                tracing::warn!(
                    policy = %policy.name,
                    binding = %binding.name,
                    resource,
                    object = name,
                    user,
                    "admission policy validation failed: {message}"
                );
            }
        }
        match results.violations.first() {
            Some(finding) if binding.denies => Err(policy::denial_status(
                &self.target.resource_type,
                name,
                policy,
                binding,
                finding,
            )),
            _ => Ok(()),
        }
    }

    /// Returns the parameter objects that a binding selects. The policy is evaluated once for each.
    /// Without a `paramKind` or a `paramRef`, the result is a single `None`.
    async fn resolve_params(
        &self,
        policy: &Policy,
        binding: &Binding,
    ) -> std::result::Result<Vec<Option<Value>>, PluginError> {
        let (Some(gvk), Some(param_ref)) = (&policy.param_kind, &binding.param_ref) else {
            return Ok(vec![None]);
        };
        let resource_type = self
            .chain
            .storage
            .registry()
            .kind(gvk)
            .ok_or_else(|| PluginError::UnknownParamKind(gvk.clone()))?;
        let ParamRef {
            name,
            namespace,
            selector,
            deny_if_not_found: required,
        } = param_ref;
        let namespace: &str = match (resource_type.namespaced, namespace.is_empty()) {
            (true, false) => namespace,
            (true, true) if !self.target.namespace.is_empty() => &self.target.namespace,
            (true, true) => {
                return Err(PluginError::NamespacedParamRef);
            }
            (false, true) => "",
            (false, false) => {
                return Err(PluginError::ClusterScopedParamKind);
            }
        };

        let objects: Vec<Value> = if name.is_empty() {
            let labels = LabelSelector::from_object(selector)?;
            let selection = Selection {
                labels,
                ..Selection::all(&resource_type, namespace)
            };
            let request = ListRequest {
                selection,
                revision: None,
                version_match: None,
                limit: 0,
                continue_token: None,
            };
            let page = Box::pin(self.chain.storage.list_page(&request)).await?;
            Box::pin(
                self.chain
                    .converter
                    .convert_objects(&resource_type, page.items),
            )
            .await?
            .iter()
            .map(|object| to_served_version(&resource_type, object.value()))
            .collect()
        } else {
            let target = Target::new(&resource_type, namespace, name);
            let current = self.chain.storage.read_for_write(&target).await?;
            // The cache may not have a parameter object that was just created.
            let current = if current.value.is_none() && !current.is_fresh {
                self.chain.storage.read_fresh(&target).await?
            } else {
                current
            };
            let current = self
                .chain
                .converter
                .convert_live(&resource_type, current)
                .await?;
            current.value.into_iter().collect()
        };
        if objects.is_empty() && *required {
            return Err(PluginError::ParamsNotFound);
        }
        Ok(objects.into_iter().map(Some).collect())
    }
}
