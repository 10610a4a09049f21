//! A webhook of a configuration, ready to be held against requests.

use serde_json::Value;

use super::expression::Conditions;
use super::matching::Constraints;
use super::place::Place;
use super::review::VERSIONS;
use crate::rbac::User;
use crate::row::Row;
use crate::val::{int_at, list_at, str_at};

/// How long an answer may take where a configuration does not say.
const SECONDS: u64 = 10;

/// A webhook.
#[derive(Debug)]
pub struct Webhook {
    /// Its name: `policy.example.com`.
    pub name: String,
    /// Where it answers, or why that cannot be said.
    pub place: Result<Place, String>,
    /// Whether a request fails with it.
    pub is_needed: bool,
    /// How long an answer may take.
    pub seconds: u64,
    /// It wants to see again what others have changed after it.
    pub looks_again: bool,
    /// It leaves traces even if nothing is stored.
    pub has_effects: bool,
    /// The version of reviews that it speaks; `None` if it is none that we do.
    pub review: Option<&'static str>,
    /// What decides more closely whether it is asked.
    pub conditions: Conditions,
    /// Which requests are meant.
    pub constraints: Constraints,
}

impl Webhook {
    /// The webhooks of a configuration, in their order.
    pub fn all(configuration: &Value) -> Vec<Self> {
        list_at(configuration, &["webhooks"]).iter().map(Self::of).collect()
    }

    fn of(webhook: &Value) -> Self {
        let mut spoken = list_at(webhook, &["admissionReviewVersions"]).iter().filter_map(Value::as_str);
        Self {
            name: str_at(webhook, &["name"]).into(),
            place: Place::of(&webhook["clientConfig"]),
            is_needed: webhook["failurePolicy"] != "Ignore",
            seconds: int_at(webhook, &["timeoutSeconds"]).and_then(|s| u64::try_from(s).ok()).unwrap_or(SECONDS),
            looks_again: webhook["reinvocationPolicy"] == "IfNeeded",
            has_effects: !matches!(str_at(webhook, &["sideEffects"]), "None" | "NoneOnDryRun"),
            review: spoken.find_map(|version| VERSIONS.iter().find(|known| **known == version)).copied(),
            conditions: Conditions::of(webhook),
            constraints: Constraints::of_webhook(webhook),
        }
    }

    /// Whether a write may pass while the webhook does not answer, although its failure policy is `Fail`. Without such writes, the webhook's own
    /// pods could never start again: they are the writes of nodes and of controllers (administrators whose write is `fenced` by a term) in the
    /// namespace of the webhook's Service, and to the objects that make a node and its volumes usable. Users are refused there too: controllers
    /// only carry out what was admitted before.
    pub fn lets_pass(&self, user: &User, fenced: bool, row: &Row, namespace: &str) -> bool {
        let Ok(Place { service: Some((own, _)), .. }) = &self.place else { return false };
        let is_control_plane = user.node().is_some() || fenced && user.in_group("system:masters");
        let starts_pods = match (row.group.as_str(), row.kind.as_str()) {
            ("", "Node") | ("storage.k8s.io", "CSINode" | "VolumeAttachment") => true,
            ("", "PersistentVolume") => user.node().is_some(),
            _ => namespace == own,
        };
        is_control_plane && starts_pods
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_webhook_that_is_down_does_not_keep_its_own_pods_down() {
        let behind = |client: Value| Webhook::all(&json!({"webhooks": [{"name": "w", "clientConfig": client}]})).remove(0);
        let hook = behind(json!({"service": {"namespace": "policy", "name": "s"}}));
        let user = |name: &str, group: &str| User { name: name.into(), groups: vec![group.into()], ..User::default() };
        let (admin, node, bob) = (user("admin", "system:masters"), user("system:node:a", "system:nodes"), user("bob", "devs"));
        let row = |plural: &str| crate::table::Registry::builtin().rows().find(|row| row.plural == plural).unwrap().clone();
        for (who, fenced, resource, namespace, passes) in [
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
            assert_eq!(hook.lets_pass(who, fenced, &row(resource), namespace), passes, "{} {fenced} {resource} {namespace}", who.name);
        }
        assert!(!behind(json!({"url": "https://a"})).lets_pass(&admin, true, &row("pods"), "policy"));
        assert_eq!((hook.seconds, hook.is_needed, hook.review), (10, true, None));
    }
}
