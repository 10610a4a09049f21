//! The dynamic admission dispatcher: runs the mutating and validating policies and webhooks for one
//! request, including reinvocation.

use super::config::AdmissionConfig;
use super::error::PluginError;
use super::security::check_node_delete;
use super::state::AdmissionChain;
use crate::error::Result;
use crate::memory::objects;
use crate::request::options::WriteOptions;
use crate::storage::Target;
use crate::storage::scale;
use crate::storage::scale::ScalePaths;
use crate::storage::versions::to_served_version;
use crate::storage::versions::to_storage_version;
use futures::future::join_all;
use kontiki_registry::authz::User;
use kontiki_registry::decode;
use kontiki_registry::decode::FieldValidation;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::delete::Propagation;
use kontiki_registry::dynamic_admission::matching::AdmissionAttributes;
use kontiki_registry::dynamic_admission::matching::Operation;
use kontiki_registry::dynamic_admission::review::ReviewRequest;
use kontiki_registry::json::str_at;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::normalize_and_prune;
use kontiki_tree::Value;
use kontiki_tree::json;
use std::borrow::Cow;
use std::sync::Arc;

/// Name of the `scale` subresource.
const SCALE: &str = "scale";

/// One request, with the policies and webhooks that may match it.
pub(crate) struct AdmissionDispatcher<'a> {
    pub(super) chain: &'a AdmissionChain,
    pub(super) config: Arc<AdmissionConfig>,
    pub(super) user: &'a User,
    pub(super) target: &'a Target,
    /// The requested resource type, followed by the other versions in which its objects are served.
    pub(super) versions: Vec<Arc<ResourceType>>,
    pub(super) subresource: &'a str,
    operation: Operation,
    /// The Namespace object that contains the object; `None` for a cluster-scoped resource.
    namespace: Option<Value>,
    pub(super) options: &'a WriteOptions,
    /// The `options` field of the AdmissionReview.
    review_options: Value,
}

/// The request, converted to the version that a policy or webhook matches (upstream's
/// `VersionedAttributes`).
pub(super) struct VersionedRequest<'v> {
    /// Index into the dispatcher's `versions`.
    pub(super) version: usize,
    /// The AdmissionRequest without `object` and `oldObject`.
    pub(super) request: Value,
    pub(super) object: Option<Cow<'v, Value>>,
    pub(super) old: Option<Cow<'v, Value>>,
}

/// Builds the `CreateOptions` or `UpdateOptions` for an AdmissionReview.
fn write_options_json(operation: Operation, options: &WriteOptions) -> Value {
    let kind = if operation == Operation::Create {
        "CreateOptions"
    } else {
        "UpdateOptions"
    };
    let mut encoded = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
    if !options.manager.is_empty() {
        encoded["fieldManager"] = json!(options.manager);
    }
    if options.dry_run {
        encoded["dryRun"] = json!(["All"]);
    }
    encoded
}

/// Builds the `DeleteOptions` for an AdmissionReview.
fn delete_options_json(delete_options: &DeleteOptions) -> Value {
    let mut encoded = json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"});
    if let Some(seconds) = delete_options.grace_period_seconds {
        encoded["gracePeriodSeconds"] = json!(seconds);
    }
    if let Some(policy) = delete_options.propagation {
        encoded["propagationPolicy"] = json!(match policy {
            Propagation::Orphan => "Orphan",
            Propagation::Background => "Background",
            Propagation::Foreground => "Foreground",
        });
    }
    for (field, value) in [
        ("uid", &delete_options.uid),
        ("resourceVersion", &delete_options.resource_version),
    ] {
        if let Some(value) = value {
            encoded["preconditions"][field] = json!(value);
        }
    }
    encoded
}

impl AdmissionChain {
    /// Returns the dispatcher for a write, or `None` if no policy or webhook can match it.
    pub(crate) async fn admission_dispatcher<'a>(
        &'a self,
        user: &'a User,
        target: &'a Target,
        subresource: &'a str,
        operation: Operation,
        options: &'a WriteOptions,
    ) -> Result<Option<AdmissionDispatcher<'a>>> {
        let resource_type = &target.resource_type;
        let Some(config) = self
            .dynamic
            .config_for(&*self.env, resource_type, options)
            .await?
        else {
            return Ok(None);
        };
        let registry = self.storage.registry();
        let others = registry.resource_types().filter(|other| {
            other.key_prefix == resource_type.key_prefix && other.gvk() != resource_type.gvk()
        });
        let versions: Vec<Arc<ResourceType>> = std::iter::once(resource_type)
            .chain(others)
            .cloned()
            .collect();
        if !config.may_match(&AdmissionAttributes {
            operation,
            resource_types: &versions,
            subresource,
            name: &target.name,
            namespace: None,
            object: None,
            old_object: None,
        }) {
            return Ok(None);
        }
        let namespace = if resource_type.namespaced {
            let target = Target::new(
                &self.storage.builtin_type("", "v1", "namespaces"),
                "",
                &target.namespace,
            );
            let namespace = match options.pending.get(&target) {
                Some(namespace) => namespace,
                None => self.storage.read_for_write(&target).await?.value,
            };
            // A namespace that no longer exists is treated as having no labels.
            Some(namespace.unwrap_or_default())
        } else {
            None
        };
        let review_options = write_options_json(operation, options);
        Ok(Some(AdmissionDispatcher {
            chain: self,
            config,
            user,
            target,
            versions,
            subresource,
            operation,
            namespace,
            options,
            review_options,
        }))
    }

    /// Runs the node restriction check and dynamic admission for a delete.
    pub(crate) async fn run_delete_admission(
        &self,
        user: &User,
        target: &Target,
        old: &Value,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<()> {
        check_node_delete(user, target, old)?;
        let Some(mut dispatcher) = self
            .admission_dispatcher(user, target, "", Operation::Delete, options)
            .await?
        else {
            return Ok(());
        };
        dispatcher.review_options = delete_options_json(delete_options);
        dispatcher.run_without_mutation(None, Some(old)).await
    }
}

/// Returns whether a mutating policy or webhook must run. Each runs once, and again if it requests
/// reinvocation and the object has changed since. `last_invoked` is the change count after its last
/// run.
fn should_invoke(reinvoke: bool, last_invoked: Option<usize>, change_count: usize) -> bool {
    last_invoked.is_none_or(|last_invoked| reinvoke && last_invoked < change_count)
}

/// The mutating phase of one request. Tracks which policies and webhooks have seen which state of
/// the object.
pub(crate) struct MutationPhase<'a> {
    dispatcher: &'a AdmissionDispatcher<'a>,
    /// How many times the object has been changed.
    change_count: usize,
    /// For each policy, then each webhook: the value of `change_count` after it last ran.
    last_invoked: Vec<Option<usize>>,
}

impl MutationPhase<'_> {
    /// Runs the mutating policies and then the mutating webhooks, one at a time. Returns whether
    /// they changed the object.
    pub(crate) async fn run_round(
        &mut self,
        object: &mut Value,
        old: Option<&Value>,
    ) -> Result<bool> {
        let dispatcher = self.dispatcher;
        let before = self.change_count;
        let (policy_states, webhook_states) = self
            .last_invoked
            .split_at_mut(dispatcher.config.mutating_policies.len());
        for (bound_policy, last_invoked) in dispatcher
            .config
            .mutating_policies
            .iter()
            .zip(policy_states)
        {
            if should_invoke(
                bound_policy.policy.reinvoke_if_needed,
                *last_invoked,
                self.change_count,
            ) {
                self.change_count += usize::from(
                    dispatcher
                        .run_mutating_policy(bound_policy, object, old)
                        .await?,
                );
                *last_invoked = Some(self.change_count);
            }
        }
        for (webhook, last_invoked) in dispatcher
            .config
            .mutating_webhooks
            .iter()
            .zip(webhook_states)
        {
            if should_invoke(webhook.reinvoke_if_needed, *last_invoked, self.change_count) {
                self.change_count += usize::from(
                    dispatcher
                        .run_mutating_webhook(webhook, object, old)
                        .await?,
                );
                *last_invoked = Some(self.change_count);
            }
        }
        Ok(self.change_count > before)
    }

    /// Records that a built-in plugin has changed the object since the last round.
    pub(crate) fn record_change(&mut self) {
        self.change_count += 1;
    }
}

impl AdmissionDispatcher<'_> {
    /// Omits `options` from the AdmissionReview, for a request that has none.
    pub(crate) fn without_options(self) -> Self {
        Self {
            review_options: Value::Null,
            ..self
        }
    }

    pub(crate) fn start_mutation(&self) -> MutationPhase<'_> {
        MutationPhase {
            dispatcher: self,
            change_count: 0,
            last_invoked: vec![
                None;
                self.config.mutating_policies.len()
                    + self.config.mutating_webhooks.len()
            ],
        }
    }

    /// Runs the whole mutating phase, for requests that no built-in plugin changes between the two
    /// rounds.
    pub(crate) async fn mutate(&self, object: &mut Value, old: Option<&Value>) -> Result<()> {
        let mut mutation = self.start_mutation();
        if mutation.run_round(object, old).await? {
            mutation.run_round(object, old).await?;
        }
        Ok(())
    }

    /// Runs the validating policies, and then all validating webhooks concurrently.
    pub(crate) async fn validate(&self, object: Option<&Value>, old: Option<&Value>) -> Result<()> {
        self.run_validating_policies(object, old).await?;
        join_all(
            self.config
                .validating_webhooks
                .iter()
                .map(|webhook| self.run_validating_webhook(webhook, object, old)),
        )
        .await
        .into_iter()
        .collect()
    }

    /// Runs the mutating webhooks and then validation for an operation that cannot be mutated: a
    /// delete or a connect.
    pub(crate) async fn run_without_mutation(
        &self,
        object: Option<&Value>,
        old: Option<&Value>,
    ) -> Result<()> {
        for webhook in &self.config.mutating_webhooks {
            self.run_validating_webhook(webhook, object, old).await?;
        }
        self.validate(object, old).await
    }

    fn targets_namespace(&self) -> bool {
        self.target.resource_type.group.is_empty() && self.target.resource_type.kind == "Namespace"
    }

    /// Returns the attributes that match rules are evaluated against.
    pub(super) fn match_attributes<'v>(
        &'v self,
        object: Option<&'v Value>,
        old: Option<&'v Value>,
    ) -> AdmissionAttributes<'v> {
        // For a create, the name comes from the object.
        let name = if self.target.name.is_empty() {
            object.map_or("", |object| str_at(object, &["metadata", "name"]))
        } else {
            &self.target.name
        };
        AdmissionAttributes {
            operation: self.operation,
            resource_types: &self.versions,
            subresource: self.subresource,
            name,
            namespace: if self.targets_namespace() {
                object.or(old)
            } else {
                self.namespace.as_ref()
            },
            object,
            old_object: old,
        }
    }

    /// Converts the request to the resource version at index `version`.
    pub(super) async fn versioned_request<'v>(
        &'v self,
        attributes: AdmissionAttributes<'v>,
        version: usize,
    ) -> Result<VersionedRequest<'v>> {
        let namespace = if self.targets_namespace() {
            attributes.name
        } else {
            &self.target.namespace
        };
        let request = ReviewRequest {
            attributes,
            user: self.user,
            namespace,
            dry_run: self.options.dry_run,
            options: &self.review_options,
        }
        .to_json(version);
        let object = self.object_for_review(attributes.object, version).await?;
        let old = self
            .object_for_review(attributes.old_object, version)
            .await?;
        Ok(VersionedRequest {
            version,
            request,
            object,
            old,
        })
    }

    /// Converts an object to the version at index `version`, or to a Scale for the `scale`
    /// subresource.
    async fn object_for_review<'v>(
        &self,
        object: Option<&'v Value>,
        version: usize,
    ) -> Result<Option<Cow<'v, Value>>> {
        Ok(match object {
            None => None,
            Some(object) if self.subresource == SCALE => Some(Cow::Owned(scale::for_admission(
                &ScalePaths::for_resource(&self.chain.storage, &self.target.resource_type),
                object,
            ))),
            Some(object) if version == 0 => Some(Cow::Borrowed(object)),
            Some(object) => Some(Cow::Owned(self.convert_version(object, 0, version).await?)),
        })
    }

    /// Returns the Namespace object that contains the object.
    pub(super) fn namespace(&self) -> Option<&Value> {
        self.namespace.as_ref()
    }

    /// Converts an object between two served versions, given by index.
    async fn convert_version(&self, value: &Value, from: usize, to: usize) -> Result<Value> {
        let from = &self.versions[from];
        let to = &self.versions[to];
        if to.has_conversion_webhook {
            return self
                .chain
                .converter
                .convert_to_served(to, value.clone())
                .await;
        }
        Ok(to_served_version(
            to,
            to_storage_version(from, value.clone()),
        ))
    }

    /// Converts the output of a mutating policy or webhook back to the request's version, and
    /// prunes unknown fields. `object` is the state before the mutation.
    pub(super) async fn decode_mutated(
        &self,
        mut mutated: Value,
        version: usize,
        object: &Value,
    ) -> std::result::Result<Value, PluginError> {
        let resource_type = &self.versions[version];
        if let Some(subresource) = resource_type
            .subresource(self.subresource)
            .filter(|subresource| subresource.gvk != resource_type.gvk())
        {
            normalize_and_prune(&subresource.gvk, &mut mutated).map_err(PluginError::other)?;
            if self.subresource != SCALE {
                return Ok(mutated);
            }
            let paths = ScalePaths::for_resource(&self.chain.storage, &self.target.resource_type);
            return scale::set_replicas(&paths, Some(object), &mutated, &self.target.name)
                .map_err(PluginError::from);
        }
        let mut decoded = decode::decode_patched(
            resource_type,
            &Value::Null,
            mutated.clone(),
            || mutated.to_string(),
            &[],
            FieldValidation::Ignore,
        )?;
        if let Some(schema) = &resource_type.custom_schema {
            objects::prune_and_default(schema, &mut decoded.object).await?;
        }
        if version == 0 {
            Ok(decoded.object)
        } else {
            self.convert_version(&decoded.object, version, 0)
                .await
                .map_err(PluginError::from)
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn reinvocation_happens_only_after_a_change() {
        // Columns: reinvoke, last_invoked, change_count, expected.
        for (reinvoke, last_invoked, change_count, expected) in [
            (false, None, 0, true),
            (false, Some(0), 3, false),
            (true, Some(1), 1, false),
            (true, Some(1), 2, true),
        ] {
            assert_eq!(
                super::should_invoke(reinvoke, last_invoked, change_count),
                expected,
                "{reinvoke} {last_invoked:?} {change_count}"
            );
        }
    }
}
