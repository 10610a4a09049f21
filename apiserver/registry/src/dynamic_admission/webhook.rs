//! An admission webhook, parsed from a MutatingWebhookConfiguration or a
//! ValidatingWebhookConfiguration.

use kontiki_tree::Value;

use super::client_config::{ClientConfig, ClientConfigError};
use super::expression::MatchConditions;
use super::matching::MatchCriteria;
use super::review::SUPPORTED_REVIEW_VERSIONS;
use crate::authz::User;
use crate::json::{int_at, list_at, str_at};
use crate::resource_type::ResourceType;

/// The call timeout of a webhook that does not set `timeoutSeconds`.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// One entry in the `webhooks` list of a configuration.
#[derive(Debug)]
pub struct Webhook {
    /// The webhook's name, such as `policy.example.com`.
    pub name: String,
    /// The parsed `clientConfig`, or its parse error.
    pub client_config: Result<ClientConfig, ClientConfigError>,
    /// True for `failurePolicy: Fail`: a failed call fails the request.
    pub fails_closed: bool,
    pub timeout_seconds: u64,
    /// True for `reinvocationPolicy: IfNeeded`: the webhook is called again if a later admission
    /// plugin changes the object.
    pub reinvoke_if_needed: bool,
    /// Whether a call may have side effects even in a dry run.
    pub has_side_effects: bool,
    /// The first of its `admissionReviewVersions` that the server supports, if any.
    pub review_version: Option<&'static str>,
    pub match_conditions: MatchConditions,
    /// The webhook's rules and selectors.
    pub match_criteria: MatchCriteria,
}

impl Webhook {
    /// Parses the webhooks of a configuration, in order.
    pub fn from_configuration(configuration: &Value) -> Vec<Self> {
        list_at(configuration, &["webhooks"])
            .iter()
            .map(Self::from_json)
            .collect()
    }

    fn from_json(webhook: &Value) -> Self {
        let mut offered = list_at(webhook, &["admissionReviewVersions"])
            .iter()
            .filter_map(Value::as_str);
        Self {
            name: str_at(webhook, &["name"]).into(),
            client_config: ClientConfig::parse(&webhook["clientConfig"]),
            fails_closed: webhook["failurePolicy"] != "Ignore",
            timeout_seconds: int_at(webhook, &["timeoutSeconds"])
                .and_then(|s| u64::try_from(s).ok())
                .unwrap_or(DEFAULT_TIMEOUT_SECONDS),
            reinvoke_if_needed: webhook["reinvocationPolicy"] == "IfNeeded",
            has_side_effects: !matches!(str_at(webhook, &["sideEffects"]), "None" | "NoneOnDryRun"),
            review_version: offered
                .find_map(|version| {
                    SUPPORTED_REVIEW_VERSIONS
                        .iter()
                        .find(|supported| **supported == version)
                })
                .copied(),
            match_conditions: MatchConditions::from_spec(webhook),
            match_criteria: MatchCriteria::from_webhook(webhook),
        }
    }

    /// Returns whether a write is admitted while the webhook is unavailable, even though its
    /// failure policy is `Fail`.
    ///
    /// Without this exception, the webhook's own pods could never start again. It covers writes by
    /// nodes and by controllers (administrators whose write is `fenced` by a leader term), either
    /// in the namespace of the webhook's Service or to the objects that make a node and its volumes
    /// usable. Writes by users are still rejected there, because controllers only carry out what
    /// was admitted earlier.
    pub fn may_bypass_when_unavailable(
        &self,
        user: &User,
        fenced: bool,
        resource_type: &ResourceType,
        namespace: &str,
    ) -> bool {
        let Ok(ClientConfig {
            service: Some((service_namespace, _)),
            ..
        }) = &self.client_config
        else {
            return false;
        };
        let is_control_plane =
            user.node_name().is_some() || fenced && user.in_group("system:masters");
        let is_needed_to_start_pods =
            match (resource_type.group.as_str(), resource_type.kind.as_str()) {
                ("", "Node") | ("storage.k8s.io", "CSINode" | "VolumeAttachment") => true,
                ("", "PersistentVolume") => user.node_name().is_some(),
                _ => namespace == service_namespace,
            };
        is_control_plane && is_needed_to_start_pods
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn unavailable_webhook_does_not_block_its_own_pods() {
        let webhook_with = |client_config: Value| {
            Webhook::from_configuration(
                &json!({"webhooks": [{"name": "w", "clientConfig": client_config}]}),
            )
            .remove(0)
        };
        let webhook = webhook_with(json!({"service": {"namespace": "policy", "name": "s"}}));
        let user = |name: &str, group: &str| User {
            name: name.into(),
            groups: vec![group.into()],
            ..User::default()
        };
        let admin = user("admin", "system:masters");
        let node = user("system:node:a", "system:nodes");
        let bob = user("bob", "devs");
        let resource_type = |plural: &str| {
            crate::resource_table::Registry::builtin()
                .resource_types()
                .find(|resource_type| resource_type.plural == plural)
                .unwrap()
                .clone()
        };
        for (requester, fenced, resource, namespace, expected) in [
            (&admin, true, "pods", "policy", true),
            (&admin, true, "nodes", "", true),
            (&admin, true, "persistentvolumes", "", false),
            (&admin, true, "namespaces", "", false),
            (&admin, true, "pods", "other", false),
            (&admin, false, "pods", "policy", false),
            (&node, false, "pods", "policy", true),
            (&node, false, "persistentvolumes", "", true),
            (&admin, true, "volumeattachments", "", true),
            (&admin, false, "volumeattachments", "", false),
            (&bob, true, "pods", "policy", false),
        ] {
            assert_eq!(
                webhook.may_bypass_when_unavailable(
                    requester,
                    fenced,
                    &resource_type(resource),
                    namespace
                ),
                expected,
                "{} {fenced} {resource} {namespace}",
                requester.name
            );
        }
        assert!(
            !webhook_with(json!({"url": "https://a"})).may_bypass_when_unavailable(
                &admin,
                true,
                &resource_type("pods"),
                "policy"
            )
        );
        assert_eq!(
            (
                webhook.timeout_seconds,
                webhook.fails_closed,
                webhook.review_version
            ),
            (10, true, None)
        );
    }
}
