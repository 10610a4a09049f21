//! Response details that users see and that their tests compare: warnings, JSON field order, the
//! trailing newline, and managed fields.

use http::{HeaderMap, Method};
use kontiki_tree::{Value, json};

use crate::common::Server;

const APPS: &str = "/apis/apps/v1/namespaces/default";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const JSON: (&str, &str) = ("content-type", "application/json");

fn warnings(headers: &HeaderMap) -> Vec<String> {
    headers
        .get_all("warning")
        .iter()
        .map(|v| v.to_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn json_encoding_matches_kubernetes() {
    let server = Server::start().await;
    let prefix = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"a","namespace":"default","uid":""#;
    let object = json!({
        "data": { "k": "v" },
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": "a" },
    })
    .to_string();
    let (_, _, created) = server
        .send(Method::POST, CONFIG_MAPS, &[JSON], object)
        .await;
    let (_, _, fetched) = server
        .send(Method::GET, &format!("{CONFIG_MAPS}/a"), &[], "")
        .await;
    assert_eq!(created, fetched);
    assert!(
        fetched.starts_with(prefix.as_bytes()) && fetched.ends_with(b"\"data\":{\"k\":\"v\"}}\n"),
        "{fetched:?}"
    );
    let (_, _, list) = server.send(Method::GET, CONFIG_MAPS, &[], "").await;
    assert!(list.ends_with(b"}]}\n"), "{list:?}");
    // In every encoding, only the list has a `kind`; its items do not.
    for accept in [
        "application/json",
        "application/json;pretty=1",
        "application/yaml",
    ] {
        let (_, _, list) = server
            .send(Method::GET, CONFIG_MAPS, &[("accept", accept)], "")
            .await;
        let list: Value = yaml_serde::from_slice(&list).unwrap();
        assert_eq!(
            (&list["kind"], &list["items"][0]["kind"]),
            (&json!("ConfigMapList"), &Value::Null),
            "{accept}"
        );
        assert_eq!(list["items"][0]["metadata"]["name"], "a");
    }
    let (_, _, missing) = server
        .send(Method::GET, &format!("{CONFIG_MAPS}/b"), &[], "")
        .await;
    let expected = concat!(
        r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"configmaps \"b\" not found","#,
        r#""reason":"NotFound","details":{"name":"b","kind":"configmaps"},"code":404}"#,
        "\n"
    );
    assert_eq!(missing, expected);
}

#[tokio::test]
async fn disabled_field_is_dropped_with_a_warning() {
    let server = Server::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let lease = json!({
        "metadata": { "name": "l" },
        "spec": { "holderIdentity": "a", "strategy": "OldestEmulationVersion" },
    });
    let merge = ("content-type", "application/merge-patch+json");
    let expected = [
        "299 - \"spec.strategy: this field was dropped because the feature gate \
         CoordinatedLeaderElection is off\"",
    ];
    for (method, path, content_type) in [
        (Method::POST, leases.to_owned(), JSON),
        (Method::PATCH, format!("{leases}/l"), merge),
    ] {
        let (_, headers, response) = server
            .send(method.clone(), &path, &[content_type], lease.to_string())
            .await;
        let response: Value = serde_json::from_slice(&response).unwrap();
        assert_eq!(
            response["spec"],
            json!({"holderIdentity": "a"}),
            "{method}: {response}"
        );
        assert_eq!(warnings(&headers), expected, "{method}");
    }
}

#[tokio::test]
async fn unimplemented_field_causes_a_warning_on_every_write() {
    let server = Server::start().await;
    let drivers = "/apis/storage.k8s.io/v1/csidrivers";
    let spec = json!({"seLinuxMount": true});
    let object = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIDriver",
        "metadata": { "name": "w" },
        "spec": spec,
    });
    let expected = [
        "299 - \"spec.seLinuxMount: the node agent does not mount volumes with an SELinux context \
         option; the container runtime relabels their files\"",
    ];
    let object_path = format!("{drivers}/w");
    let apply = format!("{object_path}?fieldManager=m");
    let merge = ("content-type", "application/merge-patch+json");
    let (_, live) = server.post(drivers, &object).await;
    let writes = [
        (
            Method::POST,
            format!("{drivers}?dryRun=All"),
            JSON,
            json!({"metadata": {"generateName": "w-"}, "spec": spec}),
        ),
        (Method::PUT, object_path.clone(), JSON, live),
        (
            Method::PATCH,
            object_path.clone(),
            merge,
            json!({"metadata": {"labels": {"a": "b"}}}),
        ),
        (
            Method::PATCH,
            apply,
            ("content-type", "application/apply-patch+yaml"),
            object,
        ),
    ];
    for (method, path, content_type, body) in writes {
        let (code, headers, response) = server
            .send(method.clone(), &path, &[content_type], body.to_string())
            .await;
        assert!(code < 300, "{method} {path}: {response:?}");
        assert_eq!(warnings(&headers), expected, "{method} {path}");
    }
    let fenced = [merge, ("kontiki-fence-term", "1")];
    server.kv.set_leadership(kontiki_base::Term::new(1), true);
    let (code, headers, _) = server
        .send(
            Method::PATCH,
            &object_path,
            &fenced,
            r#"{"metadata":{"labels":{"a":"c"}}}"#,
        )
        .await;
    assert_eq!(
        (code, warnings(&headers)),
        (200, vec![]),
        "fenced writes come from controllers and get no warning"
    );
    let (_, headers, _) = server.send(Method::GET, &object_path, &[], "").await;
    assert_eq!(warnings(&headers), [""; 0]);
    let (_, headers, _) = server.send(Method::DELETE, &object_path, &[], "").await;
    assert_eq!(warnings(&headers), [""; 0]);
}

#[tokio::test]
async fn review_cannot_be_requested_as_a_table() {
    let server = Server::start().await;
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review =
        json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}).to_string();
    for (accept, expected) in [
        ("application/json;as=Table;v=v1;g=meta.k8s.io", 406),
        ("application/json", 201),
    ] {
        let (code, _, response) = server
            .send(
                Method::POST,
                reviews,
                &[JSON, ("accept", accept)],
                review.clone(),
            )
            .await;
        assert_eq!(code, expected, "{response:?}");
    }
}

/// Returns the `fieldsV1` of each managed fields entry of an object.
fn managed_field_sets(object: &Value) -> Value {
    object["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter()
        .map(|m| m["fieldsV1"].clone())
        .collect()
}

#[tokio::test]
async fn creator_does_not_own_fields_added_by_the_server() {
    let server = Server::start().await;
    let template =
        json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let job = json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": "j" },
        "spec": { "template": template },
    });
    let path = "/apis/batch/v1/namespaces/default/jobs";
    let (code, created) = server
        .post(
            &format!("{path}?fieldManager=kubectl-client-side-apply"),
            &job,
        )
        .await;
    assert_eq!(code, 201, "{created}");
    assert!(created["spec"]["selector"]["matchLabels"].is_object());
    let fields = managed_field_sets(&created);
    assert_eq!(fields[0]["f:spec"]["f:selector"], Value::Null, "{fields}");
    assert_eq!(
        fields[0]["f:spec"]["f:template"]["f:metadata"],
        Value::Null,
        "{fields}"
    );
    assert!(
        fields[0]["f:spec"]["f:template"]["f:spec"]["f:containers"].is_object(),
        "{fields}"
    );

    // Transfer the fields to the Apply manager, as kubectl does on the first server-side apply of
    // such an object.
    let entry = json!({
        "manager": "kubectl",
        "operation": "Apply",
        "apiVersion": "batch/v1",
        "fieldsType": "FieldsV1",
        "fieldsV1": fields[0],
    });
    let (code, _) = server
        .merge_patch(
            &format!("{path}/j"),
            &json!({"metadata": {"managedFields": [entry]}}),
        )
        .await;
    assert_eq!(code, 200);
    for _ in 0..2 {
        let (code, applied) = server
            .patch(
                &format!("{path}/j?fieldManager=kubectl"),
                "application/apply-patch+yaml",
                &job,
            )
            .await;
        assert_eq!(code, 200, "{applied}");
        assert_eq!(applied["spec"]["selector"], created["spec"]["selector"]);
    }
}

#[tokio::test]
async fn scale_update_is_recorded_with_its_subresource_in_managed_fields() {
    let server = Server::start().await;
    let template = json!({
        "metadata": { "labels": { "app": "d" } },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let deployment = json!({
        "metadata": { "name": "d" },
        "spec": { "selector": { "matchLabels": { "app": "d" } }, "template": template },
    });
    assert_eq!(
        server
            .post(&format!("{APPS}/deployments"), &deployment)
            .await
            .0,
        201
    );
    let scaled = server
        .merge_patch(
            &format!("{APPS}/deployments/d/scale?fieldManager=hand"),
            &json!({"spec": {"replicas": 3}}),
        )
        .await;
    assert_eq!(scaled.0, 200, "{}", scaled.1);
    let (_, updated) = server.get(&format!("{APPS}/deployments/d")).await;
    let entry = updated["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter()
        .find(|m| m["manager"] == "hand")
        .unwrap();
    assert_eq!(
        (&entry["subresource"], &entry["fieldsV1"]),
        (&json!("scale"), &json!({"f:spec": {"f:replicas": {}}}))
    );
    assert_eq!(updated["metadata"]["generation"], 2);
}

#[tokio::test]
async fn warnings_are_returned_for_subresources_and_failed_writes() {
    let server = Server::start().await;
    let template = json!({
        "metadata": { "labels": { "a": "b" } },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let spec =
        json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    assert_eq!(
        server
            .post(
                &format!("{APPS}/deployments"),
                &json!({"metadata": {"name": "d"}, "spec": spec})
            )
            .await
            .0,
        201
    );
    let merge = ("content-type", "application/merge-patch+json");
    let scale = format!("{APPS}/deployments/d/scale");
    for (path, replicas, expected) in [
        (&scale, 2, 200),
        (&scale, -1, 422),
        (&format!("{APPS}/deployments/d"), -1, 422),
    ] {
        let patch = json!({"spec": {"replicas": replicas, "nope": 1}}).to_string();
        let (code, headers, _) = server.send(Method::PATCH, path, &[merge], patch).await;
        assert_eq!(
            (code, warnings(&headers)),
            (
                expected,
                vec!["299 - \"unknown field \\\"spec.nope\\\"\"".to_owned()]
            ),
            "{path}"
        );
    }
}

#[tokio::test]
async fn unknown_fields_of_a_subresource_cause_a_warning_or_an_error() {
    let server = Server::start().await;
    server
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(
        server.post("/api/v1/namespaces/default/pods", &pod).await.0,
        201
    );
    let spec = json!({
        "replicas": 1,
        "selector": { "matchLabels": { "a": "b" } },
        "template": { "metadata": { "labels": { "a": "b" } }, "spec": pod["spec"] },
    });
    assert_eq!(
        server
            .post(
                &format!("{APPS}/replicasets"),
                &json!({"metadata": {"name": "r"}, "spec": spec})
            )
            .await
            .0,
        201
    );
    let binding =
        json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}, "nope": 1});
    let writes = [
        (
            Method::PUT,
            format!("{APPS}/replicasets/r/scale"),
            json!({"metadata": {"name": "r"}, "spec": {"replicas": 2}, "nope": 1}),
            200,
        ),
        (
            Method::POST,
            "/api/v1/namespaces/default/pods/p/binding".to_owned(),
            binding,
            201,
        ),
        (
            Method::POST,
            "/api/v1/namespaces/default/pods/p/eviction".to_owned(),
            json!({"metadata": {"name": "p"}, "nope": 1}),
            201,
        ),
    ];
    for (method, path, body, success_code) in writes {
        let (code, _, status) = server
            .send(
                method.clone(),
                &format!("{path}?fieldValidation=Strict"),
                &[JSON],
                body.to_string(),
            )
            .await;
        let status: Value = serde_json::from_slice(&status).unwrap();
        let message = status["message"].as_str().unwrap();
        assert!(
            code == 400 && message.ends_with("strict decoding error: unknown field \"nope\""),
            "{path}: {code} {message}"
        );
        let (code, headers, _) = server.send(method, &path, &[JSON], body.to_string()).await;
        assert_eq!(
            (code, warnings(&headers)),
            (
                success_code,
                vec!["299 - \"unknown field \\\"nope\\\"\"".to_owned()]
            ),
            "{path}"
        );
    }
}
