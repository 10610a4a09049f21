//! Tests RBAC decisions against a naive model, their exact reasons, and privilege escalation
//! prevention.

use kontiki_tree::json;
use proptest::prelude::*;

use super::*;

fn user(name: &str, groups: &[&str]) -> User {
    User {
        name: name.into(),
        groups: groups.iter().map(|g| (*g).to_string()).collect(),
        ..User::default()
    }
}

fn resource_target<'a>(
    group: &'a str,
    resource: &'a str,
    subresource: &'a str,
    namespace: &'a str,
    name: &'a str,
) -> Target<'a> {
    Target::Resource {
        group,
        resource,
        subresource,
        namespace,
        name,
    }
}

fn role(rules: Value) -> Value {
    json!({"rules": rules})
}

fn binding(kind: &str, role: &str, subjects: Value) -> Value {
    json!({"roleRef": {"apiGroup": GROUP, "kind": kind, "name": role}, "subjects": subjects})
}

/// Returns a policy in which the group `team` may read pods in all namespaces, and bob and a
/// ServiceAccount may modify pods in namespace `a`.
fn policy() -> Policy {
    let mut policy = Policy::default();
    let reads = role(
        json!([{"apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get", "list"]}]),
    );
    policy.update(Kind::ClusterRole, "", "reader", Some(&reads));
    let team = binding(
        "ClusterRole",
        "reader",
        json!([{"kind": "Group", "name": "team"}]),
    );
    policy.update(Kind::ClusterRoleBinding, "", "readers", Some(&team));
    policy.update(
        Kind::Role,
        "a",
        "writer",
        Some(&role(
            json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["*"]}]),
        )),
    );
    let writers =
        json!([{"kind": "User", "name": "bob"}, {"kind": "ServiceAccount", "name": "robot"}]);
    policy.update(
        Kind::RoleBinding,
        "a",
        "writers",
        Some(&binding("Role", "writer", writers)),
    );
    policy
}

#[test]
fn allow_reason_names_the_binding() {
    let policy = policy();
    for (requester, verb, target, reason) in [
        (
            user("x", &["team"]),
            "get",
            resource_target("", "pods", "log", "b", "p"),
            "RBAC: allowed by ClusterRoleBinding \"readers\" of ClusterRole \"reader\" to Group \
             \"team\"",
        ),
        (
            user("bob", &[]),
            "delete",
            resource_target("", "pods", "", "a", "p"),
            "RBAC: allowed by RoleBinding \"writers/a\" of Role \"writer\" to User \"bob\"",
        ),
        (
            user("system:serviceaccount:a:robot", &[]),
            "create",
            resource_target("", "pods", "", "a", ""),
            "RBAC: allowed by RoleBinding \"writers/a\" of Role \"writer\" to ServiceAccount \
             \"robot/a\"",
        ),
    ] {
        assert_eq!(
            policy.authorize(&requester, verb, target),
            (Decision::Allow, reason.into()),
            "{}",
            requester.name
        );
    }
    for (requester, verb, target) in [
        (
            user("bob", &[]),
            "delete",
            resource_target("", "pods", "", "b", "p"),
        ),
        (
            user("bob", &[]),
            "delete",
            resource_target("", "pods", "", "", ""),
        ),
        (
            user("bob", &[]),
            "create",
            resource_target("", "pods", "exec", "a", "p"),
        ),
        (
            user("x", &["team"]),
            "delete",
            resource_target("", "pods", "", "a", "p"),
        ),
        (
            user("x", &["team"]),
            "get",
            resource_target("apps", "pods", "", "a", "p"),
        ),
        (
            user("team", &[]),
            "get",
            resource_target("", "pods", "", "a", "p"),
        ),
    ] {
        assert_eq!(
            policy.authorize(&requester, verb, target).0,
            Decision::Deny(String::new()),
            "{} {verb}",
            requester.name
        );
    }
}

#[test]
fn missing_role_is_reported_and_deleted_binding_is_removed() {
    let mut policy = policy();
    policy.update(Kind::Role, "a", "writer", None);
    let denied = policy
        .authorize(
            &user("bob", &[]),
            "get",
            resource_target("", "pods", "", "a", "p"),
        )
        .0;
    assert_eq!(
        denied,
        Decision::Deny("RBAC: role.rbac.authorization.k8s.io \"writer\" not found".into())
    );
    policy.update(Kind::RoleBinding, "a", "writers", None);
    assert_eq!(
        policy
            .authorize(
                &user("bob", &[]),
                "get",
                resource_target("", "pods", "", "a", "p")
            )
            .0,
        Decision::Deny(String::new())
    );
    assert!(
        policy
            .by_subject
            .keys()
            .all(|(namespace, _)| namespace.is_empty()),
        "the index has no entries for the deleted binding"
    );
}

#[test]
fn rules_match_as_in_kubernetes() {
    let rule = |rule: Value| PolicyRule::from_role(&json!({"rules": [rule]})).remove(0);
    let scale = rule(json!({"apiGroups": ["*"], "resources": ["*/scale"], "verbs": ["update"]}));
    assert!(scale.allows(
        "update",
        resource_target("apps", "deployments", "scale", "a", "d")
    ));
    assert!(!scale.allows(
        "update",
        resource_target("apps", "deployments", "", "a", "d")
    ));
    let named = rule(json!({
        "apiGroups": [""],
        "resources": ["secrets"],
        "resourceNames": ["s"],
        "verbs": ["*"],
    }));
    assert!(
        named.allows("get", resource_target("", "secrets", "", "a", "s"))
            && !named.allows("create", resource_target("", "secrets", "", "a", ""))
    );
    let paths = rule(json!({"nonResourceURLs": ["/healthz/*", "/version"], "verbs": ["get"]}));
    for (path, expected) in [
        ("/healthz/etcd", true),
        ("/healthz", false),
        ("/version", true),
        ("/version/", false),
    ] {
        assert_eq!(paths.allows("get", Target::Path(path)), expected, "{path}");
    }
}

/// Checks which roles and bindings bob may write in namespace `a`.
#[test]
fn escalation_check_rejects_permissions_not_held() {
    let policy = policy();
    let bob = user("bob", &["system:authenticated"]);
    let deny_all = |_: &str, _: Target<'_>| Decision::Deny(String::new());
    let write = |kind, new: &Value, old| {
        check_escalation(
            &policy,
            &bob,
            Grant {
                kind,
                namespace: "a",
                name: "new",
                new,
                old,
            },
            &deny_all,
        )
    };
    let pods =
        role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "delete"]}]));
    assert_eq!(write(Kind::Role, &pods, None), Ok(()));
    let escalating = role(
        json!([{"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get", "list"]}]),
    );
    let message = "user \"bob\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC \
        permissions not currently held:\n\
        {APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\" \"list\"]}";
    assert_eq!(
        write(Kind::Role, &escalating, None),
        Err(EscalationError::Forbidden(message.into()))
    );
    assert_eq!(
        write(Kind::Role, &escalating, Some(&escalating)),
        Ok(()),
        "an update that grants nothing new, such as a finalizer removal, is allowed"
    );
    let mut labelled = escalating.clone();
    labelled["metadata"] = json!({"labels": {"collected": "true"}});
    assert!(
        write(Kind::Role, &labelled, Some(&escalating)).is_err(),
        "a label can aggregate the role into another one"
    );
    assert_eq!(
        write(
            Kind::RoleBinding,
            &binding("Role", "writer", json!([])),
            None
        ),
        Ok(())
    );
    assert!(matches!(
        write(
            Kind::RoleBinding,
            &binding("ClusterRole", "none", json!([])),
            None
        ),
        Err(EscalationError::RoleNotFound(_))
    ));
    let may_bind = |verb: &str, _: Target<'_>| {
        if verb == "bind" {
            Decision::Allow
        } else {
            Decision::Deny(String::new())
        }
    };
    let grant = Grant {
        kind: Kind::RoleBinding,
        namespace: "a",
        name: "b",
        new: &binding("ClusterRole", "reader", json!([])),
        old: None,
    };
    assert!(check_escalation(&policy, &bob, grant, &deny_all).is_err());
    assert_eq!(check_escalation(&policy, &bob, grant, &may_bind), Ok(()));
    let many: Vec<String> = (0..400).map(|n| format!("r{n}")).collect();
    let huge = role(json!([{"apiGroups": many, "resources": many, "verbs": ["get"]}]));
    assert!(matches!(
        write(Kind::Role, &huge, None),
        Err(EscalationError::Forbidden(text)) if text.contains("split the role")
    ));
}

/// The reference model: scans every binding and evaluates every rule directly.
fn naive_authorize(
    bindings: &[(String, Value)],
    roles: &[(String, Value)],
    requester: &User,
    verb: &str,
    request_namespace: &str,
    resource: &str,
    name: &str,
) -> bool {
    let contains_any = |list: &Value, values: &[&str]| {
        list.as_array()
            .unwrap()
            .iter()
            .any(|item| values.iter().any(|value| item == value))
    };
    bindings
        .iter()
        .filter(|(namespace, _)| namespace.is_empty() || namespace == request_namespace)
        .any(|(namespace, binding)| {
            let bound = binding["subjects"]
                .as_array()
                .unwrap()
                .iter()
                .any(|subject| match subject["kind"].as_str().unwrap() {
                    "User" => subject["name"] == requester.name.as_str(),
                    _ => requester
                        .groups
                        .iter()
                        .any(|group| subject["name"] == group.as_str()),
                });
            let is_cluster_role = binding["roleRef"]["kind"] == "ClusterRole";
            let role_namespace = if is_cluster_role { "" } else { namespace };
            bound
                && roles
                    .iter()
                    .filter(|(scope, role)| {
                        scope == role_namespace && role["name"] == binding["roleRef"]["name"]
                    })
                    .any(|(_, role)| {
                        role["rules"].as_array().unwrap().iter().any(|rule| {
                            contains_any(&rule["verbs"], &[verb, "*"])
                                && contains_any(&rule["apiGroups"], &["", "*"])
                                && contains_any(&rule["resources"], &[resource, "*"])
                                && (rule["resourceNames"] == json!([])
                                    || contains_any(&rule["resourceNames"], &[name]))
                        })
                    })
        })
}

prop_compose! {
    fn arb_rule()(
        verb in 0..4usize,
        group in 0..3usize,
        resource in 0..3usize,
        named in prop::bool::weighted(0.2)
    ) -> Value {
        let names: &[&str] = if named { &["n0"] } else { &[] };
        let verb = ["get", "list", "delete", "*"][verb];
        let group = ["", "apps", "*"][group];
        let resource = ["pods", "secrets", "*"][resource];
        json!({
            "verbs": [verb],
            "apiGroups": [group],
            "resources": [resource],
            "resourceNames": names,
        })
    }
}

// Each case makes 30 decisions, so `PROPTEST_CASES=33334` makes a million.
proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(7),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]
    #[test]
    fn decisions_agree_with_a_naive_model(
        roles in prop::collection::vec(
            (
                0..3usize,
                0..3usize,
                prop::collection::vec(arb_rule(), 0..3),
            ),
            0..8,
        ),
        bindings in prop::collection::vec(
            (
                0..3usize,
                0..3usize,
                any::<bool>(),
                prop::collection::vec((any::<bool>(), 0..3usize), 0..3),
            ),
            0..8,
        ),
        requests in prop::collection::vec(
            (
                0..3usize,
                0..3usize,
                0..3usize,
                1..3usize,
                0..2usize,
                0..2usize,
            ),
            30,
        ),
    ) {
        const NAMESPACES: [&str; 3] = ["", "a", "b"];
        let mut policy = Policy::default();
        let mut known: BTreeMap<(String, String), Value> = BTreeMap::new();
        for (namespace, name, rules) in roles {
            let namespace = NAMESPACES[namespace].to_owned();
            let name = format!("r{name}");
            let object = json!({"name": name, "rules": rules});
            policy.update(
                if namespace.is_empty() {
                    Kind::ClusterRole
                } else {
                    Kind::Role
                },
                &namespace,
                &name,
                Some(&object),
            );
            known.insert((namespace, name), object);
        }
        let roles: Vec<_> = known
            .into_iter()
            .map(|((namespace, _), object)| (namespace, object))
            .collect();
        let mut bound: BTreeMap<(String, String), Value> = BTreeMap::new();
        for (namespace, name, is_cluster_role, subjects) in bindings {
            let namespace = NAMESPACES[namespace].to_owned();
            let subjects: Vec<Value> = subjects
                .iter()
                .map(|(group, n)| {
                    json!({
                        "kind": if *group { "Group" } else { "User" },
                        "name": format!("u{n}"),
                    })
                })
                .collect();
            let kind = if is_cluster_role || namespace.is_empty() {
                "ClusterRole"
            } else {
                "Role"
            };
            let object = binding(kind, &format!("r{name}"), json!(subjects));
            let key = (namespace.clone(), format!("b{}", name % 2));
            policy.update(
                if namespace.is_empty() {
                    Kind::ClusterRoleBinding
                } else {
                    Kind::RoleBinding
                },
                &namespace,
                &key.1,
                Some(&object),
            );
            bound.insert(key, object);
        }
        let bound: Vec<_> = bound
            .into_iter()
            .map(|((namespace, _), object)| (namespace, object))
            .collect();
        for (name, group, verb, namespace, resource, object) in requests {
            let requester = user(&format!("u{name}"), &[&format!("u{group}")]);
            let verb = ["get", "list", "delete"][verb];
            let resource = ["pods", "secrets"][resource];
            let object = ["n0", "n1"][object];
            let decision = policy
                .authorize(
                    &requester,
                    verb,
                    resource_target("", resource, "", NAMESPACES[namespace], object),
                )
                .0
                == Decision::Allow;
            prop_assert_eq!(
                decision,
                naive_authorize(
                    &bound,
                    &roles,
                    &requester,
                    verb,
                    NAMESPACES[namespace],
                    resource,
                    object
                )
            );
        }
    }
}
