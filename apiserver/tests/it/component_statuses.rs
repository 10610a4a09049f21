//! ComponentStatuses: three synthetic, read-only objects that must not expose any stored data.

use http::Method;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use tonic::Code;

use crate::common::Server;

const COMPONENT_STATUSES: &str = "/api/v1/componentstatuses";

#[tokio::test]
async fn component_statuses_are_three_read_only_objects() {
    let server = Server::start().await;
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hidden"}});
    assert_eq!(
        server
            .post("/api/v1/namespaces/default/secrets", &secret)
            .await
            .0,
        201
    );
    let (code, list) = server.get(COMPONENT_STATUSES).await;
    let names: Value = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|c| c["metadata"]["name"].clone())
        .collect();
    assert_eq!(
        (code, &list["kind"], names),
        (
            200,
            &json!("ComponentStatusList"),
            json!(["controller-manager", "etcd-0", "scheduler"])
        )
    );
    let (code, etcd) = server.get(&format!("{COMPONENT_STATUSES}/etcd-0")).await;
    assert_eq!(
        (code, &etcd["conditions"][0]["status"]),
        (200, &json!("True"))
    );
    assert_eq!(
        server.get(&format!("{COMPONENT_STATUSES}/nope")).await.0,
        404
    );
    let (_, selected) = server
        .get(&format!(
            "{COMPONENT_STATUSES}?fieldSelector=metadata.name%3Dscheduler"
        ))
        .await;
    assert_eq!(selected["items"].as_array().map(Vec::len), Some(1));

    for (method, path) in [
        (Method::DELETE, COMPONENT_STATUSES.to_owned()),
        (Method::DELETE, format!("{COMPONENT_STATUSES}/etcd-0")),
        (Method::POST, COMPONENT_STATUSES.to_owned()),
        (Method::PUT, format!("{COMPONENT_STATUSES}/etcd-0")),
        (Method::GET, format!("{COMPONENT_STATUSES}?watch=1")),
    ] {
        let (code, _, body) = server
            .send(
                method.clone(),
                &path,
                &[("content-type", "application/json")],
                "{}",
            )
            .await;
        assert_eq!(
            code,
            405,
            "{method} {path}: {}",
            String::from_utf8_lossy(&body)
        );
    }
}

#[tokio::test]
async fn grpc_serves_the_same_objects_and_verbs_as_rest() {
    let server = Server::start().await;
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let resource = |group: &str, plural: &str| {
        Some(api::Resource {
            group: group.into(),
            version: "v1".into(),
            resource: plural.into(),
        })
    };
    let list = |group: &str, plural: &str| api::ListRequest {
        resource: resource(group, plural),
        ..Default::default()
    };
    let mut stream = client
        .list(list("", "componentstatuses"))
        .await
        .unwrap()
        .into_inner();
    let mut count = 0;
    while let Some(response) = stream.message().await.unwrap() {
        count += response.items.len();
    }
    assert_eq!(count, 3);
    for (group, plural) in [
        ("", "bindings"),
        ("authentication.k8s.io", "tokenreviews"),
        ("authorization.k8s.io", "subjectaccessreviews"),
    ] {
        assert_eq!(
            client.list(list(group, plural)).await.unwrap_err().code(),
            Code::Unimplemented,
            "{plural}"
        );
    }
    let namespaces = api::DeleteCollectionRequest {
        list: Some(list("", "namespaces")),
        ..Default::default()
    };
    assert_eq!(
        client
            .delete_collection(namespaces)
            .await
            .unwrap_err()
            .code(),
        Code::Unimplemented,
        "REST does not support this verb either"
    );
    // Use a name that equals the storage key of another object, without the leading slash.
    let key = "registry/namespaces/default".to_owned();
    let name = api::ObjectRef {
        resource: resource("", "componentstatuses"),
        name: key,
        ..Default::default()
    };
    assert_eq!(
        client
            .get(api::GetRequest {
                r#ref: Some(name.clone()),
                revision: 0
            })
            .await
            .unwrap_err()
            .code(),
        Code::NotFound
    );
    let delete = api::DeleteRequest {
        r#ref: Some(name),
        ..Default::default()
    };
    assert_eq!(
        client.delete(delete).await.unwrap_err().code(),
        Code::Unimplemented
    );
    assert_eq!(server.get("/api/v1/namespaces/default").await.0, 200);
}
