//! The default RBAC roles and bindings of a new cluster (upstream's `bootstrappolicy`), from
//! `data/schema.txt`.

use kontiki_tree::{Value, json};

use super::{GROUP, Kind, PolicyRule};
use crate::schema::source::{self, Entry};

/// A default role or binding.
#[derive(Clone, Debug)]
pub struct BootstrapObject {
    pub kind: Kind,
    /// Empty for cluster-scoped objects.
    pub namespace: &'static str,
    pub name: &'static str,
    pub object: Value,
}

/// Returns all default objects. Roles come before the bindings that refer to them.
pub fn bootstrap_objects() -> Vec<BootstrapObject> {
    let mut objects = Vec::new();
    for (keyword, kind) in [
        ("ClusterRole", Kind::ClusterRole),
        ("Role", Kind::Role),
        ("ClusterRoleBinding", Kind::ClusterRoleBinding),
        ("RoleBinding", Kind::RoleBinding),
    ] {
        objects.extend(source::entries(keyword).map(|entry| parse_object(kind, entry)));
    }
    objects
}

fn parse_object(kind: Kind, entry: &Entry) -> BootstrapObject {
    let (namespace, name) = entry.split_name('/');
    let mut object = json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": entry.keyword,
        "metadata": {
            "name": name,
            "annotations": {"rbac.authorization.kubernetes.io/autoupdate": "true"},
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
        },
    });
    if !namespace.is_empty() {
        object["metadata"]["namespace"] = json!(namespace);
    }
    for label in entry.list("labels") {
        let (key, value) = label.split_once('=').expect("a label is KEY=VALUE");
        object["metadata"]["labels"][key] = json!(value);
    }
    if let Some(rule) = entry.json("aggregationRule") {
        object["aggregationRule"] = rule;
    }
    if let Some(role) = entry.get("roleRef") {
        let (kind, name) = role.split_once('/').expect("a roleRef is KIND/NAME");
        object["roleRef"] = json!({"apiGroup": GROUP, "kind": kind, "name": name});
        object["subjects"] = entry.children.iter().map(parse_subject).collect();
    } else {
        object["rules"] = entry.children.iter().map(parse_rule).collect();
    }
    BootstrapObject {
        kind,
        namespace,
        name,
        object,
    }
}

fn parse_rule(entry: &Entry) -> Value {
    let mut rule = PolicyRule {
        verbs: entry.name.split(',').map(String::from).collect(),
        api_groups: entry.list("apiGroups"),
        resources: entry.list("resources"),
        resource_names: entry.list("resourceNames"),
        non_resource_urls: entry.list("nonResourceURLs"),
    };
    // The schema writes `core` for the group whose name is empty.
    for group in rule.api_groups.iter_mut().filter(|group| *group == "core") {
        group.clear();
    }
    rule.to_json()
}

fn parse_subject(entry: &Entry) -> Value {
    if entry.keyword == "ServiceAccount" {
        let (namespace, name) = entry.split_name('/');
        json!({"kind": entry.keyword, "name": name, "namespace": namespace})
    } else {
        json!({"apiGroup": GROUP, "kind": entry.keyword, "name": entry.name})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_policy_is_parsed() {
        let all = bootstrap_objects();
        assert!(
            all.iter().all(|d| !d.name.contains("service-ca")),
            "only OpenShift has this role"
        );
        let get = |kind: Kind, name: &str| {
            all.iter()
                .find(|d| d.kind == kind && d.name == name)
                .unwrap()
                .object
                .clone()
        };
        let admin = get(Kind::ClusterRole, "admin");
        assert_eq!(
            admin["aggregationRule"]["clusterRoleSelectors"][0]["matchLabels"]["rbac.authorization.k8s.io/aggregate-to-admin"],
            "true"
        );
        let all_rules = json!([
            { "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] },
            { "nonResourceURLs": ["*"], "verbs": ["*"] },
        ]);
        assert_eq!(get(Kind::ClusterRole, "cluster-admin")["rules"], all_rules);
        let signer = &get(Kind::Role, "system:controller:bootstrap-signer")["rules"][1];
        assert_eq!(
            *signer,
            json!({
                "apiGroups": [""],
                "resources": ["configmaps"],
                "resourceNames": ["cluster-info"],
                "verbs": ["update"],
            })
        );
        let dns = get(Kind::ClusterRoleBinding, "system:kube-dns");
        assert_eq!(
            dns["subjects"],
            json!([{"kind": "ServiceAccount", "name": "kube-dns", "namespace": "kube-system"}])
        );
        for default in &all {
            let rules = default.object["rules"].as_array().into_iter().flatten();
            assert!(
                rules
                    .clone()
                    .all(|rule| rule["resources"].is_array() != rule["nonResourceURLs"].is_array()),
                "{}",
                default.object
            );
            if matches!(default.kind, Kind::ClusterRoleBinding | Kind::RoleBinding) {
                assert!(
                    !default.object["roleRef"]["name"]
                        .as_str()
                        .unwrap()
                        .is_empty(),
                    "{}",
                    default.object
                );
            }
        }
    }
}
