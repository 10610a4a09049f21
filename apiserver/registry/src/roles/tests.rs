//! Decisions beside a naive model, reasons to the letter, and what nobody may grant.

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn user(name: &str, groups: &[&str]) -> User {
    User { name: name.into(), groups: groups.iter().map(|g| (*g).to_string()).collect(), ..User::default() }
}

fn on<'a>(group: &'a str, resource: &'a str, subresource: &'a str, namespace: &'a str, name: &'a str) -> Target<'a> {
    Target::Resource { group, resource, subresource, namespace, name }
}

fn role(rules: Value) -> Value {
    json!({"rules": rules})
}

fn binding(kind: &str, role: &str, subjects: Value) -> Value {
    json!({"roleRef": {"apiGroup": GROUP, "kind": kind, "name": role}, "subjects": subjects})
}

/// Pods may be read by everybody in `team` everywhere, and changed by bob and a service account in `a`.
fn policy() -> Policy {
    let mut policy = Policy::default();
    let reads = role(json!([{"apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get", "list"]}]));
    policy.set(Kind::ClusterRole, "", "reader", Some(&reads));
    let team = binding("ClusterRole", "reader", json!([{"kind": "Group", "name": "team"}]));
    policy.set(Kind::ClusterRoleBinding, "", "readers", Some(&team));
    policy.set(Kind::Role, "a", "writer", Some(&role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["*"]}]))));
    let writers = json!([{"kind": "User", "name": "bob"}, {"kind": "ServiceAccount", "name": "robot"}]);
    policy.set(Kind::RoleBinding, "a", "writers", Some(&binding("Role", "writer", writers)));
    policy
}

#[test]
fn the_reason_names_the_binding() {
    let policy = policy();
    for (who, verb, target, reason) in [
        (
            user("x", &["team"]),
            "get",
            on("", "pods", "log", "b", "p"),
            "RBAC: allowed by ClusterRoleBinding \"readers\" of ClusterRole \"reader\" to Group \"team\"",
        ),
        (
            user("bob", &[]),
            "delete",
            on("", "pods", "", "a", "p"),
            "RBAC: allowed by RoleBinding \"writers/a\" of Role \"writer\" to User \"bob\"",
        ),
        (
            user("system:serviceaccount:a:robot", &[]),
            "create",
            on("", "pods", "", "a", ""),
            "RBAC: allowed by RoleBinding \"writers/a\" of Role \"writer\" to ServiceAccount \"robot/a\"",
        ),
    ] {
        assert_eq!(policy.authorize(&who, verb, target), (Decision::Allow, reason.into()), "{}", who.name);
    }
    for (who, verb, target) in [
        (user("bob", &[]), "delete", on("", "pods", "", "b", "p")),
        (user("bob", &[]), "delete", on("", "pods", "", "", "")),
        (user("bob", &[]), "create", on("", "pods", "exec", "a", "p")),
        (user("x", &["team"]), "delete", on("", "pods", "", "a", "p")),
        (user("x", &["team"]), "get", on("apps", "pods", "", "a", "p")),
        (user("team", &[]), "get", on("", "pods", "", "a", "p")),
    ] {
        assert_eq!(policy.authorize(&who, verb, target).0, Decision::Deny(String::new()), "{} {verb}", who.name);
    }
}

#[test]
fn a_missing_role_is_named_and_what_is_gone_no_longer_counts() {
    let mut policy = policy();
    policy.set(Kind::Role, "a", "writer", None);
    let denied = policy.authorize(&user("bob", &[]), "get", on("", "pods", "", "a", "p")).0;
    assert_eq!(denied, Decision::Deny("RBAC: role.rbac.authorization.k8s.io \"writer\" not found".into()));
    policy.set(Kind::RoleBinding, "a", "writers", None);
    assert_eq!(policy.authorize(&user("bob", &[]), "get", on("", "pods", "", "a", "p")).0, Decision::Deny(String::new()));
    assert!(policy.by_subject.keys().all(|(namespace, _)| namespace.is_empty()), "nothing is left behind");
}

#[test]
fn rules_match_as_in_kubernetes() {
    let rule = |rule: Value| Rule::all(&json!({"rules": [rule]})).remove(0);
    let scale = rule(json!({"apiGroups": ["*"], "resources": ["*/scale"], "verbs": ["update"]}));
    assert!(scale.allows("update", on("apps", "deployments", "scale", "a", "d")));
    assert!(!scale.allows("update", on("apps", "deployments", "", "a", "d")));
    let named = rule(json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["s"], "verbs": ["*"]}));
    assert!(named.allows("get", on("", "secrets", "", "a", "s")) && !named.allows("create", on("", "secrets", "", "a", "")));
    let paths = rule(json!({"nonResourceURLs": ["/healthz/*", "/version"], "verbs": ["get"]}));
    for (path, yes) in [("/healthz/etcd", true), ("/healthz", false), ("/version", true), ("/version/", false)] {
        assert_eq!(paths.allows("get", Target::Path(path)), yes, "{path}");
    }
}

/// What bob may write into namespace `a`; `no` is what the refusal says.
#[test]
fn nobody_grants_what_they_do_not_have() {
    let policy = policy();
    let bob = user("bob", &["system:authenticated"]);
    let nobody = |_: &str, _: Target<'_>| Decision::Deny(String::new());
    let write = |kind, new: &Value, old| check(&policy, &bob, Grant { kind, namespace: "a", name: "new", new, old }, &nobody);
    let pods = role(json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "delete"]}]));
    assert_eq!(write(Kind::Role, &pods, None), Ok(()));
    let more = role(json!([{"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get", "list"]}]));
    let refused = "user \"bob\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not currently held:\n\
                   {APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\" \"list\"]}";
    assert_eq!(write(Kind::Role, &more, None), Err(Refusal::Forbidden(refused.into())));
    assert_eq!(write(Kind::Role, &more, Some(&more)), Ok(()), "deletion may take a finalizer away");
    let mut labelled = more.clone();
    labelled["metadata"] = json!({"labels": {"collected": "true"}});
    assert!(write(Kind::Role, &labelled, Some(&more)).is_err(), "a label can make it part of another role");
    assert_eq!(write(Kind::RoleBinding, &binding("Role", "writer", json!([])), None), Ok(()));
    assert!(matches!(write(Kind::RoleBinding, &binding("ClusterRole", "none", json!([])), None), Err(Refusal::NoRole(_))));
    let may_bind = |verb: &str, _: Target<'_>| if verb == "bind" { Decision::Allow } else { Decision::Deny(String::new()) };
    let grant = Grant { kind: Kind::RoleBinding, namespace: "a", name: "b", new: &binding("ClusterRole", "reader", json!([])), old: None };
    assert!(check(&policy, &bob, grant, &nobody).is_err());
    assert_eq!(check(&policy, &bob, grant, &may_bind), Ok(()));
    let many: Vec<String> = (0..400).map(|n| format!("r{n}")).collect();
    let huge = role(json!([{"apiGroups": many, "resources": many, "verbs": ["get"]}]));
    assert!(matches!(write(Kind::Role, &huge, None), Err(Refusal::Forbidden(text)) if text.contains("split the role")));
}

/// The naive model: every binding is looked at, every rule by its definition.
fn naive(bindings: &[(String, Value)], roles: &[(String, Value)], who: &User, verb: &str, place: &str, resource: &str, name: &str) -> bool {
    let any = |list: &Value, words: &[&str]| list.as_array().unwrap().iter().any(|item| words.iter().any(|word| item == word));
    bindings.iter().filter(|(namespace, _)| namespace.is_empty() || namespace == place).any(|(namespace, binding)| {
        let bound = binding["subjects"].as_array().unwrap().iter().any(|subject| match subject["kind"].as_str().unwrap() {
            "User" => subject["name"] == who.name.as_str(),
            _ => who.groups.iter().any(|group| subject["name"] == group.as_str()),
        });
        let cluster = binding["roleRef"]["kind"] == "ClusterRole";
        let home = if cluster { "" } else { namespace };
        bound
            && roles.iter().filter(|(at, role)| at == home && role["name"] == binding["roleRef"]["name"]).any(|(_, role)| {
                role["rules"].as_array().unwrap().iter().any(|rule| {
                    any(&rule["verbs"], &[verb, "*"])
                        && any(&rule["apiGroups"], &["", "*"])
                        && any(&rule["resources"], &[resource, "*"])
                        && (rule["resourceNames"] == json!([]) || any(&rule["resourceNames"], &[name]))
                })
            })
    })
}

prop_compose! {
    fn rule_of()(verb in 0..4usize, group in 0..3usize, resource in 0..3usize, named in prop::bool::weighted(0.2)) -> Value {
        let names: &[&str] = if named { &["n0"] } else { &[] };
        let (verb, group) = (["get", "list", "delete", "*"][verb], ["", "apps", "*"][group]);
        let resource = ["pods", "secrets", "*"][resource];
        json!({"verbs": [verb], "apiGroups": [group], "resources": [resource], "resourceNames": names})
    }
}

// 30 decisions in each case: `PROPTEST_CASES=33334` makes a million.
proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(7), failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn decisions_agree_with_a_naive_model(
        roles in prop::collection::vec((0..3usize, 0..3usize, prop::collection::vec(rule_of(), 0..3)), 0..8),
        bindings in prop::collection::vec((0..3usize, 0..3usize, any::<bool>(), prop::collection::vec((any::<bool>(), 0..3usize), 0..3)), 0..8),
        asked in prop::collection::vec((0..3usize, 0..3usize, 0..3usize, 1..3usize, 0..2usize, 0..2usize), 30),
    ) {
        const PLACES: [&str; 3] = ["", "a", "b"];
        let mut policy = Policy::default();
        let mut known: BTreeMap<(String, String), Value> = BTreeMap::new();
        for (place, name, rules) in roles {
            let (place, name) = (PLACES[place].to_owned(), format!("r{name}"));
            let object = json!({"name": name, "rules": rules});
            policy.set(if place.is_empty() { Kind::ClusterRole } else { Kind::Role }, &place, &name, Some(&object));
            known.insert((place, name), object);
        }
        let roles: Vec<_> = known.into_iter().map(|((place, _), object)| (place, object)).collect();
        let mut bound: BTreeMap<(String, String), Value> = BTreeMap::new();
        for (place, name, cluster, subjects) in bindings {
            let place = PLACES[place].to_owned();
            let subjects: Vec<Value> = subjects.iter().map(|(group, n)| json!({"kind": if *group { "Group" } else { "User" }, "name": format!("u{n}")})).collect();
            let kind = if cluster || place.is_empty() { "ClusterRole" } else { "Role" };
            let object = binding(kind, &format!("r{name}"), json!(subjects));
            let key = (place.clone(), format!("b{}", name % 2));
            policy.set(if place.is_empty() { Kind::ClusterRoleBinding } else { Kind::RoleBinding }, &place, &key.1, Some(&object));
            bound.insert(key, object);
        }
        let bound: Vec<_> = bound.into_iter().map(|((place, _), object)| (place, object)).collect();
        for (name, group, verb, place, resource, object) in asked {
            let who = user(&format!("u{name}"), &[&format!("u{group}")]);
            let (verb, resource, object) = (["get", "list", "delete"][verb], ["pods", "secrets"][resource], ["n0", "n1"][object]);
            let decision = policy.authorize(&who, verb, on("", resource, "", PLACES[place], object)).0 == Decision::Allow;
            prop_assert_eq!(decision, naive(&bound, &roles, &who, verb, PLACES[place], resource, object));
        }
    }
}
