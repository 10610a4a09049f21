//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: denials, warnings, mutations and type
//! checking.

use http::Method;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{BOB_TOKEN, Server};

const ADMISSION_API: &str = "/apis/admissionregistration.k8s.io/v1";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

impl Server {
    async fn post_policy_object(&self, kind: &str, name: &str, spec: &Value) -> (u16, Value) {
        let api_version = "admissionregistration.k8s.io/v1";
        let object = json!({
            "apiVersion": api_version,
            "kind": kind,
            "metadata": { "name": name },
            "spec": spec,
        });
        let plural = if kind.ends_with('y') {
            kind.to_lowercase().replace("policy", "policies")
        } else {
            format!("{}s", kind.to_lowercase())
        };
        self.post(&format!("{ADMISSION_API}/{plural}"), &object)
            .await
    }

    /// Creates the policy `p` and its binding `b`, and waits for them to take effect.
    async fn install_policy(&self, kind: &str, policy: &Value, binding: &Value) {
        let (code, response) = self.post_policy_object(kind, "p", policy).await;
        assert_eq!(code, 201, "{response}");
        let mut binding = binding.clone();
        binding["policyName"] = json!("p");
        let (code, response) = self
            .post_policy_object(&format!("{kind}Binding"), "b", &binding)
            .await;
        assert_eq!(code, 201, "{response}");
        self.activity.wait_until_idle().await;
    }
}

fn match_config_maps() -> Value {
    let rule = json!({
        "operations": ["CREATE", "UPDATE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": ["configmaps"],
    });
    json!({"resourceRules": [rule]})
}

fn config_map(name: &str, size: u32) -> Value {
    json!({"metadata": {"name": name}, "data": {"size": size.to_string()}})
}

#[tokio::test]
async fn validating_policy_denies_based_on_params() {
    let server = Server::start().await;
    let validation = json!({
        "expression": "variables.size <= int(params.data.max)",
        "messageExpression": "'at most ' + params.data.max + ' in ' + \
            namespaceObject.metadata.name",
    });
    let policy = json!({
        "matchConstraints": match_config_maps(),
        "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
        "matchConditions": [{ "name": "sized", "expression": "has(object.data.size)" }],
        "variables": [{ "name": "size", "expression": "int(object.data.size)" }],
        "validations": [
            validation,
            {
                "expression": "authorizer.group('').resource('nodes').check('delete').allowed() \
                    || variables.size < 2",
                "reason": "Forbidden",
            },
        ],
    });
    let binding = json!({
        "paramRef": { "name": "limits", "parameterNotFoundAction": "Deny" },
        "validationActions": ["Deny", "Audit"],
    });
    assert_eq!(
        server
            .post(
                CONFIG_MAPS,
                &json!({"metadata": {"name": "limits"}, "data": {"max": "3"}})
            )
            .await
            .0,
        201
    );
    server
        .install_policy("ValidatingAdmissionPolicy", &policy, &binding)
        .await;

    let prefix = "configmaps \"a\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' \
        denied request: ";
    assert_eq!(server.post(CONFIG_MAPS, &config_map("a", 1)).await.0, 201);
    let (code, response) = server
        .merge_patch(&format!("{CONFIG_MAPS}/a"), &json!({"data": {"size": "5"}}))
        .await;
    assert_eq!(
        (code, &response["reason"], &response["message"]),
        (
            422,
            &json!("Invalid"),
            &json!(format!("{prefix}at most 3 in default"))
        )
    );
    assert_eq!(
        server
            .merge_patch(&format!("{CONFIG_MAPS}/a"), &json!({"data": {"size": "3"}}))
            .await
            .0,
        200
    );

    // The second validation checks the requesting user's other permissions through `authorizer`.
    let role = json!({
        "metadata": { "name": "maps" },
        "rules": [{ "apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"] }],
    });
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    assert_eq!(
        server.post(&format!("{rbac}/clusterroles"), &role).await.0,
        201
    );
    let subject = json!({"kind": "User", "name": "bob", "apiGroup": "rbac.authorization.k8s.io"});
    let role =
        json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "maps"});
    let role_binding = json!({"metadata": {"name": "bob"}, "roleRef": role, "subjects": [subject]});
    assert_eq!(
        server
            .post(&format!("{rbac}/clusterrolebindings"), &role_binding)
            .await
            .0,
        201
    );
    server.activity.wait_until_idle().await;
    let bob = format!("Bearer {BOB_TOKEN}");
    for (size, code) in [(1, 201), (2, 403)] {
        let headers = [
            ("authorization", bob.as_str()),
            ("content-type", "application/json"),
        ];
        let (actual_code, _, body) = server
            .send(
                Method::POST,
                CONFIG_MAPS,
                &headers,
                config_map(&format!("bob-{size}"), size).to_string(),
            )
            .await;
        assert_eq!(actual_code, code, "{}", String::from_utf8_lossy(&body));
    }

    assert_eq!(
        server
            .delete(&format!("{CONFIG_MAPS}/limits"), &Value::Null)
            .await
            .0,
        200
    );
    let (code, response) = server
        .merge_patch(&format!("{CONFIG_MAPS}/a"), &json!({"data": {"size": "1"}}))
        .await;
    assert_eq!(code, 422, "{response}");
    assert!(
        response["message"].as_str().unwrap().starts_with(&format!(
            "{prefix}failed to configure binding: no params found"
        )),
        "{response}"
    );
}

#[tokio::test]
async fn policy_can_warn_and_invalid_expressions_are_rejected() {
    let server = Server::start().await;
    let policy = json!({
        "matchConstraints": match_config_maps(),
        "validations": [{ "expression": "object.metadata.name != 'odd'", "message": "is odd" }],
    });
    server
        .install_policy(
            "ValidatingAdmissionPolicy",
            &policy,
            &json!({"validationActions": ["Warn"]}),
        )
        .await;
    let (code, headers, _) = server
        .send(
            Method::POST,
            CONFIG_MAPS,
            &[("content-type", "application/json")],
            config_map("odd", 1).to_string(),
        )
        .await;
    let warning = headers["warning"].to_str().unwrap();
    assert_eq!(
        (code, warning),
        (
            201,
            "299 - \"Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': is \
             odd\""
        )
    );

    for (expression, expected) in [
        ("object.", "ERROR: <input>:1:"),
        ("params.a == 1", "undeclared reference to 'params'"),
    ] {
        let invalid = json!({
            "matchConstraints": match_config_maps(),
            "validations": [{ "expression": expression }],
        });
        let (code, response) = server
            .post_policy_object("ValidatingAdmissionPolicy", "wrong", &invalid)
            .await;
        let message = response["message"].as_str().unwrap();
        assert!(
            code == 422 && message.contains("compilation failed: ") && message.contains(expected),
            "{response}"
        );
    }
}

#[tokio::test]
async fn mutating_policy_modifies_objects() {
    let server = Server::start().await;
    let apply = "Object{metadata: Object.metadata{annotations: {'size': object.data.size}}}";
    let patch = "[JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('a/b'), value: 'c'}]";
    let policy = json!({
        "matchConstraints": match_config_maps(), "reinvocationPolicy": "Never",
        "matchConditions": [{"name": "sized", "expression": "has(object.data.size)"}],
        "mutations": [
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": apply}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression": patch}},
        ],
    });
    server
        .install_policy("MutatingAdmissionPolicy", &policy, &json!({}))
        .await;
    // The mutated object must pass validation, and a ConfigMap key cannot contain a slash.
    assert_eq!(server.post(CONFIG_MAPS, &config_map("a", 7)).await.0, 422);
    let fix = json!([{
        "op": "replace",
        "path": "/spec/mutations/1/jsonPatch/expression",
        "value": patch.replace("a/b", "ab"),
    }]);
    let path = format!("{ADMISSION_API}/mutatingadmissionpolicies/p");
    assert_eq!(
        server
            .patch(&path, "application/json-patch+json", &fix)
            .await
            .0,
        200
    );
    server.activity.wait_until_idle().await;
    let (code, created) = server.post(CONFIG_MAPS, &config_map("a", 7)).await;
    assert_eq!(
        (
            code,
            &created["data"]["ab"],
            &created["metadata"]["annotations"]["size"]
        ),
        (201, &json!("c"), &json!("7")),
        "{created}"
    );
}

#[tokio::test]
async fn policy_status_reports_type_errors_until_they_are_fixed() {
    let server = Server::start().await;
    let path = format!("{ADMISSION_API}/validatingadmissionpolicies/p");
    let spec = |expression: &str| {
        json!({
            "matchConstraints": match_config_maps(),
            "validations": [{ "expression": expression }],
        })
    };
    assert_eq!(
        server
            .post_policy_object(
                "ValidatingAdmissionPolicy",
                "p",
                &spec("object.data.size < 5")
            )
            .await
            .0,
        201
    );
    let status = async || server.get(&path).await.1["status"].take();
    eventually("the status has a type-checking warning", async || {
        status().await["typeChecking"]["expressionWarnings"][0]["fieldRef"]
            == "spec.validations[0].expression"
    })
    .await;
    assert_eq!(
        server
            .merge_patch(&path, &json!({"spec": spec("int(object.data.size) < 5")}))
            .await
            .0,
        200
    );
    eventually("the status has no warnings", async || {
        status().await == json!({"observedGeneration": 2, "typeChecking": {}})
    })
    .await;
}
