//! An admission webhook, parsed from a MutatingWebhookConfiguration or a
//! ValidatingWebhookConfiguration.

use kontiki_tree::Value;

use super::client_config::{ClientConfig, ClientConfigError};
use super::expression::MatchConditions;
use super::matching::MatchCriteria;
use super::review::SUPPORTED_REVIEW_VERSIONS;
use crate::json::{int_at, list_at, str_at};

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
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn webhook_fails_closed_by_default() {
        let webhook = Webhook::from_json(&json!({"clientConfig": {"url": "https://a"}}));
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
