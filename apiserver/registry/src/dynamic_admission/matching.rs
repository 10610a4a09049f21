//! Request matching for admission webhooks and policies: resource rules, namespace and object
//! selectors, and `matchPolicy: Equivalent`.

use std::sync::Arc;

use kontiki_tree::Value;

use crate::json::{list_at, str_at};
use crate::resource_type::ResourceType;
use crate::selector::LabelSelector;

/// The API group whose objects are never sent to webhooks or policies. Otherwise a bad
/// configuration could block the requests that repair it.
const EXEMPT_GROUP: &str = "admissionregistration.k8s.io";

/// The operation of an admission request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

impl Operation {
    /// Returns the spelling that rules and admission reviews use.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// Returns whether webhooks and admission policies can apply to this resource type.
pub fn is_subject_to_admission(resource_type: &ResourceType) -> bool {
    resource_type.group != EXEMPT_GROUP
}

/// The attributes of a request that rules and selectors are matched against.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionAttributes<'a> {
    pub operation: Operation,
    /// The requested resource type, followed by the other versions in which its objects are served.
    pub resource_types: &'a [Arc<ResourceType>],
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// The object's name. It may be empty if the name has not been generated yet.
    pub name: &'a str,
    /// The Namespace that contains the object, or the object itself if it is a Namespace. `None`
    /// for other cluster-scoped objects.
    pub namespace: Option<&'a Value>,
    /// The object from the request.
    pub object: Option<&'a Value>,
    /// The existing object.
    pub old_object: Option<&'a Value>,
}

#[derive(Clone, Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    resource_names: Vec<String>,
    scope: String,
}

fn string_list(object: &Value, field: &str) -> Vec<String> {
    list_at(object, &[field])
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

fn contains_or_wildcard(list: &[String], value: &str) -> bool {
    list.iter().any(|entry| entry == "*" || entry == value)
}

impl Rule {
    fn from_json(rule: &Value) -> Self {
        let [operations, groups, versions, resources, resource_names] = [
            "operations",
            "apiGroups",
            "apiVersions",
            "resources",
            "resourceNames",
        ]
        .map(|field| string_list(rule, field));
        Self {
            operations,
            groups,
            versions,
            resources,
            resource_names,
            scope: str_at(rule, &["scope"]).into(),
        }
    }

    fn matches(
        &self,
        attributes: &AdmissionAttributes<'_>,
        resource_type: &ResourceType,
        check_names: bool,
    ) -> bool {
        let scope_matches = match self.scope.as_str() {
            "Namespaced" => resource_type.namespaced,
            "Cluster" => !resource_type.namespaced,
            _ => true,
        };
        scope_matches
            && contains_or_wildcard(&self.operations, attributes.operation.as_str())
            && contains_or_wildcard(&self.groups, &resource_type.group)
            && contains_or_wildcard(&self.versions, &resource_type.version)
            && (!check_names
                || self.resource_names.is_empty()
                || self
                    .resource_names
                    .iter()
                    .any(|name| name == attributes.name))
            && self.resources.iter().any(|resource| {
                resource_pattern_matches(resource, &resource_type.plural, attributes.subresource)
            })
    }
}

/// Returns whether a pattern such as `pods`, `pods/log`, `pods/*`, `*/log` or `*/*` matches. A lone
/// `*` matches every resource, but no subresource.
fn resource_pattern_matches(pattern: &str, plural: &str, subresource: &str) -> bool {
    let (resource, subresource_pattern) = pattern.split_once('/').unwrap_or((pattern, ""));
    (resource == "*" || resource == plural)
        && (subresource_pattern == subresource || subresource_pattern == "*")
}

/// The rules and selectors that decide which requests a webhook, a policy or a binding applies to.
#[derive(Clone, Debug, Default)]
pub struct MatchCriteria {
    rules: Vec<Rule>,
    exclude_rules: Vec<Rule>,
    /// True for a binding without `resourceRules`, which matches every resource that is not
    /// excluded.
    matches_all_resources: bool,
    match_equivalent: bool,
    namespace_selector: LabelSelector,
    object_selector: LabelSelector,
}

impl MatchCriteria {
    /// Parses the rules and selectors of a webhook.
    pub fn from_webhook(webhook: &Value) -> Self {
        Self::parse(webhook, "rules")
    }

    /// Parses the `matchConstraints` of a policy.
    pub fn from_policy(constraints: &Value) -> Self {
        Self::parse(constraints, "resourceRules")
    }

    /// Parses the `matchResources` of a binding. A binding only narrows its policy, so one without
    /// rules matches every resource.
    pub fn from_binding(constraints: &Value) -> Self {
        let criteria = Self::parse(constraints, "resourceRules");
        Self {
            matches_all_resources: criteria.rules.is_empty(),
            ..criteria
        }
    }

    fn parse(spec: &Value, rules_field: &str) -> Self {
        let parse_rules = |field: &str| {
            list_at(spec, &[field])
                .iter()
                .map(Rule::from_json)
                .collect()
        };
        // An absent selector matches everything. Validation has already rejected invalid selectors.
        let selector = |field: &str| match &spec[field] {
            Value::Null => LabelSelector::default(),
            selector => LabelSelector::from_object(selector).unwrap_or_default(),
        };
        Self {
            rules: parse_rules(rules_field),
            exclude_rules: parse_rules("excludeResourceRules"),
            matches_all_resources: false,
            match_equivalent: spec["matchPolicy"] != "Exact",
            namespace_selector: selector("namespaceSelector"),
            object_selector: selector("objectSelector"),
        }
    }

    /// Returns whether any request for this resource type can match. This is a cheap pre-filter
    /// with false positives.
    pub fn may_match_resource(&self, resource_type: &ResourceType) -> bool {
        let plural = |resource: &String| {
            let plural = resource.split('/').next().unwrap_or_default();
            plural == "*" || plural == resource_type.plural
        };
        let rule_matches = |rule: &Rule| {
            (self.match_equivalent || contains_or_wildcard(&rule.groups, &resource_type.group))
                && rule.resources.iter().any(plural)
        };
        self.matches_all_resources || self.rules.iter().any(rule_matches)
    }

    /// Returns whether the request can match, without considering the object, its name or its
    /// namespace.
    pub fn may_match(&self, attributes: &AdmissionAttributes<'_>) -> bool {
        self.match_rules(attributes, false).is_some()
    }

    /// Returns the index of the first version that the rules match. `resourceNames` and exclude
    /// rules apply only if `check_names` is true.
    fn match_rules(
        &self,
        attributes: &AdmissionAttributes<'_>,
        check_names: bool,
    ) -> Option<usize> {
        let resource_types = if self.match_equivalent {
            attributes.resource_types
        } else {
            attributes.resource_types.get(..1).unwrap_or_default()
        };
        let first_match = |rules: &[Rule], check_names| {
            resource_types.iter().position(|resource_type| {
                rules
                    .iter()
                    .any(|rule| rule.matches(attributes, resource_type, check_names))
            })
        };
        if check_names && first_match(&self.exclude_rules, true).is_some() {
            return None;
        }
        if self.matches_all_resources {
            Some(0)
        } else {
            first_match(&self.rules, check_names)
        }
    }

    /// Returns the version in which the request matches, as an index into
    /// [`AdmissionAttributes::resource_types`], or `None` if it does not match.
    pub fn matching_version(&self, attributes: &AdmissionAttributes<'_>) -> Option<usize> {
        let version_index = self.match_rules(attributes, true)?;
        let namespace_matches = self.namespace_selector.is_everything()
            || attributes
                .namespace
                .is_none_or(|namespace| self.namespace_selector.matches(namespace));
        let object_matches = self.object_selector.is_everything()
            || [attributes.object, attributes.old_object]
                .into_iter()
                .flatten()
                .any(|object| self.object_selector.matches(object));
        (namespace_matches && object_matches).then_some(version_index)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::resource_table::Registry;

    fn create_attributes<'a>(
        resource_types: &'a [Arc<ResourceType>],
        subresource: &'a str,
    ) -> AdmissionAttributes<'a> {
        AdmissionAttributes {
            operation: Operation::Create,
            resource_types,
            subresource,
            name: "a",
            namespace: None,
            object: None,
            old_object: None,
        }
    }

    fn rule(groups: &str, versions: &str, resources: &str) -> Value {
        json!({
            "operations": ["CREATE"],
            "apiGroups": [groups],
            "apiVersions": [versions],
            "resources": [resources],
            "scope": "*",
        })
    }

    #[test]
    fn resource_patterns_match_resources_and_subresources() {
        //  pattern      pods   pods/log  nodes
        for (pattern, pods, log, nodes) in [
            ("pods", true, false, false),
            ("pods/log", false, true, false),
            ("pods/*", true, true, false),
            ("*", true, false, true),
            ("*/*", true, true, true),
            ("*/log", false, true, false),
        ] {
            let found =
                [("pods", ""), ("pods", "log"), ("nodes", "")].map(|(plural, subresource)| {
                    resource_pattern_matches(pattern, plural, subresource)
                });
            assert_eq!(found, [pods, log, nodes], "{pattern}");
        }
    }

    #[test]
    fn equivalent_version_matches_unless_match_policy_is_exact() {
        let registry = Registry::builtin();
        let hpa_versions = ["v1", "v2"].map(|v| {
            registry
                .resource("autoscaling", v, "horizontalpodautoscalers")
                .unwrap()
        });
        let webhook_with = |policy: &str| {
            json!({
                "rules": [rule("autoscaling", "v2", "*")],
                "matchPolicy": policy,
            })
        };
        assert_eq!(
            MatchCriteria::from_webhook(&webhook_with("Equivalent"))
                .matching_version(&create_attributes(&hpa_versions, "")),
            Some(1)
        );
        assert_eq!(
            MatchCriteria::from_webhook(&webhook_with("Exact"))
                .matching_version(&create_attributes(&hpa_versions, "")),
            None
        );
        assert_eq!(
            MatchCriteria::from_webhook(&webhook_with("Equivalent"))
                .matching_version(&create_attributes(&hpa_versions, "status")),
            None
        );
        assert!(
            MatchCriteria::from_webhook(&webhook_with("Exact"))
                .may_match_resource(&hpa_versions[0])
        );
        let pods = registry.resource("", "v1", "pods").unwrap();
        assert!(
            !MatchCriteria::from_webhook(&json!({"rules": [rule("*", "*", "nodes")]}))
                .may_match_resource(&pods)
        );
    }

    #[test]
    fn selectors_match_namespace_and_new_or_old_object() {
        let pods = [Registry::builtin().resource("", "v1", "pods").unwrap()];
        let select = |label: &str| json!({"matchLabels": {"l": label}});
        let webhook = json!({
            "rules": [rule("", "*", "pods")],
            "namespaceSelector": select("n"),
            "objectSelector": select("o"),
        });
        let webhook = MatchCriteria::from_webhook(&webhook);
        let labeled = |label: &str| json!({"metadata": {"labels": {"l": label}}});
        let selected_namespace = labeled("n");
        let selected_object = labeled("o");
        let unselected = labeled("x");
        let is_match = |namespace, object, old_object| {
            webhook
                .matching_version(&AdmissionAttributes {
                    namespace,
                    object,
                    old_object,
                    ..create_attributes(&pods, "")
                })
                .is_some()
        };
        assert!(is_match(
            Some(&selected_namespace),
            Some(&selected_object),
            None
        ));
        assert!(
            is_match(
                Some(&selected_namespace),
                Some(&unselected),
                Some(&selected_object)
            ),
            "the object selector also matches the old object"
        );
        assert!(
            !is_match(Some(&unselected), Some(&selected_object), None)
                && !is_match(Some(&selected_namespace), Some(&unselected), None)
        );
    }

    #[test]
    fn exclude_rules_take_precedence_and_empty_binding_matches_all() {
        let pods = [Registry::builtin().resource("", "v1", "pods").unwrap()];
        let all_but_pods = json!({
            "resourceRules": [rule("*", "*", "*")],
            "excludeResourceRules": [rule("", "v1", "pods")],
        });
        assert_eq!(
            MatchCriteria::from_policy(&all_but_pods)
                .matching_version(&create_attributes(&pods, "")),
            None
        );
        assert_eq!(
            MatchCriteria::from_binding(&Value::Null)
                .matching_version(&create_attributes(&pods, "")),
            Some(0)
        );
        assert_eq!(
            MatchCriteria::from_policy(&Value::Null)
                .matching_version(&create_attributes(&pods, "")),
            None
        );
        let with_resource_name = |name: &str| {
            json!({
                "resourceRules": [{
                    "operations": ["*"],
                    "apiGroups": ["*"],
                    "apiVersions": ["*"],
                    "resources": ["*"],
                    "resourceNames": [name],
                }],
            })
        };
        assert!(
            MatchCriteria::from_policy(&with_resource_name("a"))
                .matching_version(&create_attributes(&pods, ""))
                .is_some()
        );
        assert!(
            MatchCriteria::from_policy(&with_resource_name("b"))
                .matching_version(&create_attributes(&pods, ""))
                .is_none()
        );
    }
}
