//! The `scale` subresource of custom resources, and server-side apply of a Scale.

use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;

pub(crate) const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const APPLY: &str = "application/apply-patch+yaml";

/// Starts a server with a CRD whose replicas are at `.spec.size`, and whose schema accepts
/// anything.
pub(crate) async fn start_with_widgets() -> Server {
    let server = Server::start().await;
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "schema": {
            "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
        },
        "subresources": {
            "status": {},
            "scale": { "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size" },
        },
    });
    let spec = json!({
        "group": "example.com",
        "scope": "Namespaced",
        "names": { "plural": "widgets", "kind": "Widget" },
        "versions": [version],
    });
    let crd = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
    let (code, response) = server
        .post(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            &crd,
        )
        .await;
    assert_eq!(code, 201, "{response}");
    eventually("widgets are served", async || {
        server.get(WIDGETS).await.0 == 200
    })
    .await;
    server
}

pub(crate) fn widget(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "example.com/v1",
        "kind": "Widget",
        "metadata": { "name": name },
        "spec": spec,
    })
}

fn scale(spec: Value) -> Value {
    json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": { "name": "a" },
        "spec": spec,
    })
}

/// Describes each managed fields entry that owns `spec.<field>` by its manager, operation, API
/// version and subresource.
fn field_owners(object: &Value, field: &str) -> Vec<String> {
    let entries = object["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter();
    let describe = |entry: &Value| {
        ["manager", "operation", "apiVersion", "subresource"]
            .map(|key| entry[key].as_str().unwrap_or("-"))
            .join(" ")
    };
    let mut owners: Vec<String> = entries
        .filter(|entry| entry["fieldsV1"]["f:spec"][format!("f:{field}")].is_object())
        .map(describe)
        .collect();
    owners.sort();
    owners
}

#[tokio::test]
async fn scale_of_a_custom_resource_without_replicas_can_be_set() {
    let server = start_with_widgets().await;
    for (name, content_type, query) in [
        ("a", APPLY, "?fieldManager=m"),
        ("b", "application/merge-patch+json", ""),
    ] {
        assert_eq!(server.post(WIDGETS, &widget(name, json!({}))).await.0, 201);
        let path = format!("{WIDGETS}/{name}/scale{query}");
        let (code, status) = server.patch(&path, content_type, &scale(json!({}))).await;
        assert_eq!(
            (code, status["message"].as_str()),
            (
                400,
                Some("the spec replicas field \".spec.size\" cannot be empty")
            )
        );
        let (code, response) = server
            .patch(&path, content_type, &scale(json!({"replicas": 0})))
            .await;
        assert_eq!(code, 200, "{response}");
        assert_eq!(
            server.get(&format!("{WIDGETS}/{name}")).await.1["spec"],
            json!({"size": 0})
        );
    }
    assert_eq!(
        field_owners(&server.get(&format!("{WIDGETS}/a")).await.1, "size"),
        ["m Apply example.com/v1 scale"]
    );
}

#[tokio::test]
async fn custom_resource_with_negative_replicas_is_rejected() {
    let server = start_with_widgets().await;
    let (code, status) = server
        .post(WIDGETS, &widget("a", json!({"size": -1})))
        .await;
    assert_eq!(
        (code, status["details"]["causes"][0]["field"].as_str()),
        (422, Some(".spec.size"))
    );
    assert_eq!(
        server
            .post(WIDGETS, &widget("a", json!({"size": 1})))
            .await
            .0,
        201
    );
    assert_eq!(
        server
            .merge_patch(&format!("{WIDGETS}/a"), &json!({"spec": {"size": -1}}))
            .await
            .0,
        422
    );
    assert_eq!(
        server
            .merge_patch(
                &format!("{WIDGETS}/a/status"),
                &json!({"status": {"size": -1}})
            )
            .await
            .0,
        422
    );
    assert_eq!(
        server
            .merge_patch(
                &format!("{WIDGETS}/a/scale"),
                &json!({"spec": {"replicas": -1}})
            )
            .await
            .0,
        422
    );
}

#[tokio::test]
async fn scale_apply_conflicts_with_the_owner_of_replicas() {
    let server = Server::start().await;
    let template = json!({
        "metadata": { "labels": { "a": "b" } },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let spec =
        json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "a" },
        "spec": spec,
    });
    let path = format!("{DEPLOYMENTS}/a");
    assert_eq!(
        server
            .patch(&format!("{path}?fieldManager=ci"), APPLY, &deployment)
            .await
            .0,
        201
    );
    let apply = async |query: &str, replicas: i32| {
        server
            .patch(
                &format!("{path}/scale?{query}"),
                APPLY,
                &scale(json!({"replicas": replicas})),
            )
            .await
    };

    assert_eq!(apply("", 1).await.0, 422, "an apply needs a field manager");
    assert_eq!(apply("fieldManager=hpa", 1).await.0, 200);
    assert_eq!(
        field_owners(&server.get(&path).await.1, "replicas"),
        ["ci Apply apps/v1 -", "hpa Apply apps/v1 scale"]
    );
    let (code, conflict) = apply("fieldManager=hpa", 3).await;
    assert_eq!(
        (code, conflict["message"].as_str()),
        (
            409,
            Some("Apply failed with 1 conflict: conflict with \"ci\": .spec.replicas")
        )
    );

    assert_eq!(
        apply("fieldManager=hpa&force=true", 3).await.1["spec"]["replicas"],
        3
    );
    let (_, scaled) = server.get(&path).await;
    assert_eq!(
        field_owners(&scaled, "replicas"),
        ["hpa Apply apps/v1 scale"]
    );
    assert_eq!(field_owners(&scaled, "selector"), ["ci Apply apps/v1 -"]);
    assert_eq!(
        server
            .patch(&format!("{path}?fieldManager=ci"), APPLY, &deployment)
            .await
            .0,
        409
    );
}

#[tokio::test]
async fn admission_sees_the_scale_of_a_custom_resource_without_replicas() {
    let server = start_with_widgets().await;
    assert_eq!(server.post(WIDGETS, &widget("a", json!({}))).await.0, 201);
    let group = "/apis/admissionregistration.k8s.io/v1";
    let rule = json!({
        "apiGroups": ["example.com"],
        "apiVersions": ["*"],
        "operations": ["UPDATE"],
        "resources": ["widgets/scale"],
    });
    let spec = json!({
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": "object.spec.replicas < 5" }],
    });
    assert_eq!(
        server
            .post(
                &format!("{group}/validatingadmissionpolicies"),
                &json!({"metadata": {"name": "p"}, "spec": spec})
            )
            .await
            .0,
        201
    );
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    assert_eq!(
        server
            .post(
                &format!("{group}/validatingadmissionpolicybindings"),
                &binding
            )
            .await
            .0,
        201
    );
    let resize = async |replicas: i32| {
        server
            .merge_patch(
                &format!("{WIDGETS}/a/scale?dryRun=All"),
                &json!({"spec": {"replicas": replicas}}),
            )
            .await
            .0
    };
    eventually("the policy is enforced", async || resize(5).await == 422).await;
    assert_eq!(resize(4).await, 200);
}

#[tokio::test]
async fn scale_is_applied_over_grpc() {
    use kontiki_proto::api::resources_client::ResourcesClient;
    use kontiki_proto::api::{self};
    let server = start_with_widgets().await;
    server
        .must_create(WIDGETS, widget("a", json!({"size": 1})))
        .await;
    let resource = Some(api::Resource {
        group: "example.com".into(),
        version: "v1".into(),
        resource: "widgets".into(),
    });
    let request = api::ApplyRequest {
        r#ref: Some(api::ObjectRef {
            resource,
            namespace: "default".into(),
            name: "a".into(),
            subresource: "scale".into(),
        }),
        object: Some(api::Object {
            raw: scale(json!({"replicas": 3})).to_string().into(),
            ..Default::default()
        }),
        field_manager: "scaler".into(),
        force: true,
        options: None,
    };
    let applied = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await)
        .apply(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(applied.kind, "Scale");
    assert_eq!(
        server.get(&format!("{WIDGETS}/a")).await.1["spec"]["size"],
        3
    );
}
