//! What people read in answers, and what their tests compare: warnings, the order of members, the end of the line.

use http::{HeaderMap, Method};
use serde_json::{Value, json};

use crate::common::Server;

const APPS: &str = "/apis/apps/v1/namespaces/default";
const CM: &str = "/api/v1/namespaces/default/configmaps";
const JSON: (&str, &str) = ("content-type", "application/json");

fn warnings(headers: &HeaderMap) -> Vec<String> {
    headers.get_all("warning").iter().map(|v| v.to_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn json_is_written_as_kubernetes_writes_it() {
    let s = Server::start().await;
    let begins = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"a","namespace":"default","uid":""#;
    let object = json!({"data": {"k": "v"}, "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}).to_string();
    let (_, _, made) = s.send(Method::POST, CM, &[JSON], object).await;
    let (_, _, read) = s.send(Method::GET, &format!("{CM}/a"), &[], "").await;
    assert_eq!(made, read);
    assert!(read.starts_with(begins.as_bytes()) && read.ends_with(b"\"data\":{\"k\":\"v\"}}\n"), "{read:?}");
    let (_, _, list) = s.send(Method::GET, CM, &[], "").await;
    assert!(list.ends_with(b"}]}\n"), "{list:?}");
    // The items leave their type to the list, however it is written.
    for accept in ["application/json", "application/json;pretty=1", "application/yaml"] {
        let (_, _, list) = s.send(Method::GET, CM, &[("accept", accept)], "").await;
        let list: Value = serde_yaml_ng::from_slice(&list).unwrap();
        assert_eq!((&list["kind"], &list["items"][0]["kind"]), (&json!("ConfigMapList"), &Value::Null), "{accept}");
        assert_eq!(list["items"][0]["metadata"]["name"], "a");
    }
    let (_, _, missing) = s.send(Method::GET, &format!("{CM}/b"), &[], "").await;
    let expected = concat!(
        r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"configmaps \"b\" not found","#,
        r#""reason":"NotFound","details":{"name":"b","kind":"configmaps"},"code":404}"#,
        "\n"
    );
    assert_eq!(missing, expected);
}

#[tokio::test]
async fn disabled_field_is_dropped_with_a_warning() {
    let s = Server::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let lease = json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "a", "strategy": "OldestEmulationVersion"}});
    let merge = ("content-type", "application/merge-patch+json");
    let expected = ["299 - \"spec.strategy: this field was dropped because the feature gate CoordinatedLeaderElection is off\""];
    for (method, path, content) in [(Method::POST, leases.to_owned(), JSON), (Method::PATCH, format!("{leases}/l"), merge)] {
        let (_, headers, answer) = s.send(method.clone(), &path, &[content], lease.to_string()).await;
        let answer: Value = serde_json::from_slice(&answer).unwrap();
        assert_eq!(answer["spec"], json!({"holderIdentity": "a"}), "{method}: {answer}");
        assert_eq!(warnings(&headers), expected, "{method}");
    }
}

#[tokio::test]
async fn what_has_no_effect_yet_is_said_with_every_write() {
    let s = Server::start().await;
    let classes = "/apis/resource.k8s.io/v1/deviceclasses";
    let spec = json!({"extendedResourceName": "example.com/gpu"});
    let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass", "metadata": {"name": "w"}, "spec": spec});
    let expected = ["299 - \"pods get these devices by claims alone, not as an extended resource\""];
    let one = format!("{classes}/w");
    let (apply, merge) = (format!("{one}?fieldManager=m"), ("content-type", "application/merge-patch+json"));
    let (_, live) = s.post(classes, &object).await;
    let writes = [
        (Method::POST, format!("{classes}?dryRun=All"), JSON, json!({"metadata": {"generateName": "w-"}, "spec": spec})),
        (Method::PUT, one.clone(), JSON, live),
        (Method::PATCH, one.clone(), merge, json!({"metadata": {"labels": {"a": "b"}}})),
        (Method::PATCH, apply, ("content-type", "application/apply-patch+yaml"), object),
    ];
    for (method, path, content, body) in writes {
        let (code, headers, answer) = s.send(method.clone(), &path, &[content], body.to_string()).await;
        assert!(code < 300, "{method} {path}: {answer:?}");
        assert_eq!(warnings(&headers), expected, "{method} {path}");
    }
    let fenced = [merge, ("kontiki-fence-term", "1")];
    s.kv.set_leadership(kontiki_base::Term::new(1), true);
    let (code, headers, _) = s.send(Method::PATCH, &one, &fenced, r#"{"metadata":{"labels":{"a":"c"}}}"#).await;
    assert_eq!((code, warnings(&headers)), (200, vec![]), "controllers know");
    let (_, headers, _) = s.send(Method::GET, &one, &[], "").await;
    assert_eq!(warnings(&headers), [""; 0]);
    let (_, headers, _) = s.send(Method::DELETE, &one, &[], "").await;
    assert_eq!(warnings(&headers), [""; 0]);
}

#[tokio::test]
async fn a_review_is_no_table() {
    let s = Server::start().await;
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}).to_string();
    for (accept, expected) in [("application/json;as=Table;v=v1;g=meta.k8s.io", 406), ("application/json", 201)] {
        let (code, _, answer) = s.send(Method::POST, reviews, &[JSON, ("accept", accept)], review.clone()).await;
        assert_eq!(code, expected, "{answer:?}");
    }
}

/// The field sets of a new object, by manager.
fn owned(object: &Value) -> Value {
    object["metadata"]["managedFields"].as_array().unwrap().iter().map(|m| m["fieldsV1"].clone()).collect()
}

#[tokio::test]
async fn whoever_creates_owns_what_it_said_and_not_what_the_server_added() {
    let s = Server::start().await;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}, "spec": {"template": template}});
    let path = "/apis/batch/v1/namespaces/default/jobs";
    let (code, made) = s.post(&format!("{path}?fieldManager=kubectl-client-side-apply"), &job).await;
    assert_eq!(code, 201, "{made}");
    assert!(made["spec"]["selector"]["matchLabels"].is_object());
    let fields = owned(&made);
    assert_eq!(fields[0]["f:spec"]["f:selector"], Value::Null, "{fields}");
    assert_eq!(fields[0]["f:spec"]["f:template"]["f:metadata"], Value::Null, "{fields}");
    assert!(fields[0]["f:spec"]["f:template"]["f:spec"]["f:containers"].is_object(), "{fields}");

    // What kubectl does when such an object is applied by the server for the first time: the fields change hands.
    let entry =
        json!({"manager": "kubectl", "operation": "Apply", "apiVersion": "batch/v1", "fieldsType": "FieldsV1", "fieldsV1": fields[0]});
    let (code, _) = s.merge(&format!("{path}/j"), &json!({"metadata": {"managedFields": [entry]}})).await;
    assert_eq!(code, 200);
    for _ in 0..2 {
        let (code, applied) = s.patch(&format!("{path}/j?fieldManager=kubectl"), "application/apply-patch+yaml", &job).await;
        assert_eq!(code, 200, "{applied}");
        assert_eq!(applied["spec"]["selector"], made["spec"]["selector"]);
    }
}

#[tokio::test]
async fn a_scale_is_recorded_under_its_own_name() {
    let s = Server::start().await;
    let template = json!({"metadata": {"labels": {"app": "d"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let d = json!({"metadata": {"name": "d"}, "spec": {"selector": {"matchLabels": {"app": "d"}}, "template": template}});
    assert_eq!(s.post(&format!("{APPS}/deployments"), &d).await.0, 201);
    let scaled = s.merge(&format!("{APPS}/deployments/d/scale?fieldManager=hand"), &json!({"spec": {"replicas": 3}})).await;
    assert_eq!(scaled.0, 200, "{}", scaled.1);
    let (_, now) = s.get(&format!("{APPS}/deployments/d")).await;
    let entry = now["metadata"]["managedFields"].as_array().unwrap().iter().find(|m| m["manager"] == "hand").unwrap();
    assert_eq!((&entry["subresource"], &entry["fieldsV1"]), (&json!("scale"), &json!({"f:spec": {"f:replicas": {}}})));
    assert_eq!(now["metadata"]["generation"], 2);
}

#[tokio::test]
async fn a_warning_comes_back_whatever_is_written_and_whatever_becomes_of_it() {
    let s = Server::start().await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    assert_eq!(s.post(&format!("{APPS}/deployments"), &json!({"metadata": {"name": "d"}, "spec": spec})).await.0, 201);
    let merge = ("content-type", "application/merge-patch+json");
    let scale = format!("{APPS}/deployments/d/scale");
    for (path, replicas, expected) in [(&scale, 2, 200), (&scale, -1, 422), (&format!("{APPS}/deployments/d"), -1, 422)] {
        let patch = json!({"spec": {"replicas": replicas, "nope": 1}}).to_string();
        let (code, headers, _) = s.send(Method::PATCH, path, &[merge], patch).await;
        assert_eq!((code, warnings(&headers)), (expected, vec!["299 - \"unknown field \\\"spec.nope\\\"\"".to_owned()]), "{path}");
    }
}

#[tokio::test]
async fn unknown_fields_of_a_subresource_are_told_or_refused() {
    let s = Server::start().await;
    s.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(s.post("/api/v1/namespaces/default/pods", &pod).await.0, 201);
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod["spec"]}});
    assert_eq!(s.post(&format!("{APPS}/replicasets"), &json!({"metadata": {"name": "r"}, "spec": spec})).await.0, 201);
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}, "nope": 1});
    let writes = [
        (Method::PUT, format!("{APPS}/replicasets/r/scale"), json!({"metadata": {"name": "r"}, "spec": {"replicas": 2}, "nope": 1}), 200),
        (Method::POST, "/api/v1/namespaces/default/pods/p/binding".to_owned(), binding, 201),
        (Method::POST, "/api/v1/namespaces/default/pods/p/eviction".to_owned(), json!({"metadata": {"name": "p"}, "nope": 1}), 201),
    ];
    for (method, path, body, fine) in writes {
        let (code, _, refused) = s.send(method.clone(), &format!("{path}?fieldValidation=Strict"), &[JSON], body.to_string()).await;
        let refused: Value = serde_json::from_slice(&refused).unwrap();
        let why = refused["message"].as_str().unwrap();
        assert!(code == 400 && why.ends_with("strict decoding error: unknown field \"nope\""), "{path}: {code} {why}");
        let (code, headers, _) = s.send(method, &path, &[JSON], body.to_string()).await;
        assert_eq!((code, warnings(&headers)), (fine, vec!["299 - \"unknown field \\\"nope\\\"\"".to_owned()]), "{path}");
    }
}
