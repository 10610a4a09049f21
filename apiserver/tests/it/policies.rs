//! Admission policies: what they refuse, tell and change.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use crate::common::{BOB, Server};
use crate::guarded::soon;

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

impl Server {
    async fn policy(&self, kind: &str, name: &str, spec: &Value) -> (u16, Value) {
        let api_version = "admissionregistration.k8s.io/v1";
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec});
        let plural =
            if kind.ends_with('y') { kind.to_lowercase().replace("policy", "policies") } else { format!("{}s", kind.to_lowercase()) };
        self.post(&format!("{GROUP}/{plural}"), &object).await
    }

    async fn in_force(&self, kind: &str, policy: &Value, binding: &Value) {
        let (code, answer) = self.policy(kind, "p", policy).await;
        assert_eq!(code, 201, "{answer}");
        let mut binding = binding.clone();
        binding["policyName"] = json!("p");
        let (code, answer) = self.policy(&format!("{kind}Binding"), "b", &binding).await;
        assert_eq!(code, 201, "{answer}");
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

fn maps() -> Value {
    let rule = json!({"operations": ["CREATE", "UPDATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    json!({"resourceRules": [rule]})
}

fn map(name: &str, size: u32) -> Value {
    json!({"metadata": {"name": name}, "data": {"size": size.to_string()}})
}

#[tokio::test]
async fn a_policy_refuses_by_its_parameters() {
    let server = Server::start().await;
    let check = json!({"expression": "variables.size <= int(params.data.max)", "messageExpression": "'at most ' + params.data.max + ' in ' + namespaceObject.metadata.name"});
    let policy = json!({
        "matchConstraints": maps(), "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "sized", "expression": "has(object.data.size)"}],
        "variables": [{"name": "size", "expression": "int(object.data.size)"}],
        "validations": [check, {"expression": "authorizer.group('').resource('nodes').check('delete').allowed() || variables.size < 2", "reason": "Forbidden"}],
    });
    let binding = json!({"paramRef": {"name": "limits", "parameterNotFoundAction": "Deny"}, "validationActions": ["Deny", "Audit"]});
    assert_eq!(server.post(MAPS, &json!({"metadata": {"name": "limits"}, "data": {"max": "3"}})).await.0, 201);
    server.in_force("ValidatingAdmissionPolicy", &policy, &binding).await;

    let lead = "configmaps \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: ";
    assert_eq!(server.post(MAPS, &map("a", 1)).await.0, 201);
    let (code, answer) = server.merge(&format!("{MAPS}/a"), &json!({"data": {"size": "5"}})).await;
    assert_eq!((code, &answer["reason"], &answer["message"]), (422, &json!("Invalid"), &json!(format!("{lead}at most 3 in default"))));
    assert_eq!(server.merge(&format!("{MAPS}/a"), &json!({"data": {"size": "3"}})).await.0, 200);

    // What the author may do besides is a part of the question.
    let role = json!({"metadata": {"name": "maps"}, "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}]});
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    assert_eq!(server.post(&format!("{rbac}/clusterroles"), &role).await.0, 201);
    let subject = json!({"kind": "User", "name": "bob", "apiGroup": "rbac.authorization.k8s.io"});
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "maps"});
    let grant = json!({"metadata": {"name": "bob"}, "roleRef": role, "subjects": [subject]});
    assert_eq!(server.post(&format!("{rbac}/clusterrolebindings"), &grant).await.0, 201);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let bob = format!("Bearer {BOB}");
    for (size, code) in [(1, 201), (2, 403)] {
        let headers = [("authorization", bob.as_str()), ("content-type", "application/json")];
        let (found, _, body) = server.send(Method::POST, MAPS, &headers, map(&format!("bob-{size}"), size).to_string()).await;
        assert_eq!(found, code, "{}", String::from_utf8_lossy(&body));
    }

    assert_eq!(server.delete(&format!("{MAPS}/limits"), &Value::Null).await.0, 200);
    let (code, answer) = server.merge(&format!("{MAPS}/a"), &json!({"data": {"size": "1"}})).await;
    assert_eq!(code, 422, "{answer}");
    assert!(answer["message"].as_str().unwrap().starts_with(&format!("{lead}failed to configure binding: no params found")), "{answer}");
}

#[tokio::test]
async fn a_policy_may_warn_and_one_that_cannot_be_read_is_refused() {
    let server = Server::start().await;
    let policy = json!({"matchConstraints": maps(), "validations": [{"expression": "object.metadata.name != 'odd'", "message": "is odd"}]});
    server.in_force("ValidatingAdmissionPolicy", &policy, &json!({"validationActions": ["Warn"]})).await;
    let (code, headers, _) = server.send(Method::POST, MAPS, &[("content-type", "application/json")], map("odd", 1).to_string()).await;
    let warning = headers["warning"].to_str().unwrap();
    assert_eq!((code, warning), (201, "299 - \"Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': is odd\""));

    for (expression, why) in [("object.", "ERROR: <input>:1:"), ("params.a == 1", "undeclared reference to 'params'")] {
        let wrong = json!({"matchConstraints": maps(), "validations": [{"expression": expression}]});
        let (code, answer) = server.policy("ValidatingAdmissionPolicy", "wrong", &wrong).await;
        let message = answer["message"].as_str().unwrap();
        assert!(code == 422 && message.contains("compilation failed: ") && message.contains(why), "{answer}");
    }
}

#[tokio::test]
async fn a_policy_changes_objects() {
    let server = Server::start().await;
    let apply = "Object{metadata: Object.metadata{annotations: {'size': object.data.size}}}";
    let patch = "[JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('a/b'), value: 'c'}]";
    let policy = json!({
        "matchConstraints": maps(), "reinvocationPolicy": "Never",
        "matchConditions": [{"name": "sized", "expression": "has(object.data.size)"}],
        "mutations": [
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": apply}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression": patch}},
        ],
    });
    server.in_force("MutatingAdmissionPolicy", &policy, &json!({})).await;
    // A key of a ConfigMap has no slash: what a policy makes of an object must be valid.
    assert_eq!(server.post(MAPS, &map("a", 7)).await.0, 422);
    let fine = json!([{"op": "replace", "path": "/spec/mutations/1/jsonPatch/expression", "value": patch.replace("a/b", "ab")}]);
    let path = format!("{GROUP}/mutatingadmissionpolicies/p");
    assert_eq!(server.patch(&path, "application/json-patch+json", &fine).await.0, 200);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let (code, made) = server.post(MAPS, &map("a", 7)).await;
    assert_eq!((code, &made["data"]["ab"], &made["metadata"]["annotations"]["size"]), (201, &json!("c"), &json!("7")), "{made}");
}

#[tokio::test]
async fn the_status_names_expressions_that_do_not_fit_until_they_are_mended() {
    let (server, path) = (Server::start().await, format!("{GROUP}/validatingadmissionpolicies/p"));
    let spec = |expression: &str| json!({"matchConstraints": maps(), "validations": [{"expression": expression}]});
    assert_eq!(server.policy("ValidatingAdmissionPolicy", "p", &spec("object.data.size < 5")).await.0, 201);
    let status = async || server.get(&path).await.1["status"].take();
    soon("a warning", async || status().await["typeChecking"]["expressionWarnings"][0]["fieldRef"] == "spec.validations[0].expression")
        .await;
    assert_eq!(server.merge(&path, &json!({"spec": spec("int(object.data.size) < 5")})).await.0, 200);
    soon("none", async || status().await == json!({"observedGeneration": 2, "typeChecking": {}})).await;
}
