//! Caller identity and user impersonation, over REST and gRPC.

use http::Method;
use kontiki_proto::api;
use kontiki_tree::{Value, json};

use crate::common::{BOB_TOKEN, Server};
use crate::helpers::core_resource;

const SELF_SUBJECT_REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";

async fn whoami(server: &Server, headers: &[(&str, &str)]) -> (u16, Value) {
    let headers: Vec<_> = [("content-type", "application/json")]
        .iter()
        .chain(headers)
        .copied()
        .collect();
    let (code, _, body) = server
        .send(Method::POST, SELF_SUBJECT_REVIEWS, &headers, "{}")
        .await;
    let response: Value = serde_json::from_slice(&body).unwrap();
    (
        code,
        if code == 201 {
            response["status"]["userInfo"].clone()
        } else {
            response
        },
    )
}

#[tokio::test]
async fn only_an_administrator_can_impersonate_by_default() {
    let server = Server::start().await;
    let robot = [
        ("impersonate-user", "system:serviceaccount:ns:robot"),
        ("impersonate-uid", "7"),
        ("impersonate-extra-scope", "view"),
    ];
    let groups = [
        "system:serviceaccounts",
        "system:serviceaccounts:ns",
        "system:authenticated",
    ];
    let user_info = json!({
        "username": "system:serviceaccount:ns:robot",
        "uid": "7",
        "groups": groups,
        "extra": { "scope": ["view"] },
    });
    assert_eq!(whoami(&server, &robot).await, (201, user_info));
    let bob = format!("Bearer {BOB_TOKEN}");
    assert_eq!(
        whoami(
            &server,
            &[("authorization", &bob), ("impersonate-user", "admin")]
        )
        .await
        .0,
        403
    );
}

#[tokio::test]
async fn csr_records_the_requesting_user() {
    let server = Server::start().await;
    let csr = rcgen::CertificateParams::default()
        .serialize_request(&rcgen::KeyPair::generate().unwrap())
        .unwrap();
    let pem = base64::Engine::encode(
        &base64::engine::general_purpose::STANDARD,
        csr.pem().unwrap(),
    );
    let spec = json!({
        "request": pem,
        "signerName": "example.com/x",
        "usages": ["client auth"],
        "username": "system:admin",
        "groups": ["system:masters"],
    });
    let request = json!({"metadata": {"name": "r"}, "spec": spec}).to_string();
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let headers = [
        ("content-type", "application/json"),
        ("impersonate-user", "carol"),
        ("impersonate-group", "system:masters"),
        ("impersonate-uid", "9"),
    ];
    let (code, _, created) = server.send(Method::POST, path, &headers, request).await;
    let created: Value = serde_json::from_slice(&created).unwrap();
    assert_eq!(code, 201, "{created}");
    let expected = (
        &json!("carol"),
        &json!("9"),
        &json!(["system:masters", "system:authenticated"]),
    );
    assert_eq!(
        (
            &created["spec"]["username"],
            &created["spec"]["uid"],
            &created["spec"]["groups"]
        ),
        expected
    );
}

#[tokio::test]
async fn impersonation_applies_to_grpc() {
    let server = Server::start().await;
    let mut client = kontiki_proto::api::resources_client::ResourcesClient::new(
        server.grpc_channel(server.admin_identity()).await,
    );
    let resource = kontiki_proto::api::Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "secrets".into(),
    };
    let list = || {
        tonic::Request::new(kontiki_proto::api::ListRequest {
            resource: Some(resource.clone()),
            ..Default::default()
        })
    };
    assert!(client.list(list()).await.is_ok());
    let mut as_bob = list();
    as_bob
        .metadata_mut()
        .insert("impersonate-user", "bob".parse().unwrap());
    assert_eq!(
        client.list(as_bob).await.unwrap_err().code(),
        tonic::Code::PermissionDenied
    );
}

#[tokio::test]
async fn constrained_impersonation_allows_only_the_granted_actions() {
    let server = Server::start().await;
    server.grant_permission("carol", "*", "", "*", &[]).await;
    server
        .grant_permission(
            "bob",
            "impersonate:user-info",
            "authentication.k8s.io",
            "users",
            &["carol"],
        )
        .await;
    for verb in [
        "impersonate-on:user-info:list",
        "impersonate-on:user-info:create",
    ] {
        server
            .grant_permission("bob", verb, "", "configmaps", &[])
            .await;
    }
    let bob = format!("Bearer {BOB_TOKEN}");
    for (plural, user, code) in [
        ("configmaps", "carol", 200),
        ("secrets", "carol", 403),
        ("configmaps", "admin", 403),
    ] {
        let headers = [("authorization", bob.as_str()), ("impersonate-user", user)];
        assert_eq!(
            server
                .send(Method::GET, &format!("/api/v1/{plural}"), &headers, "")
                .await
                .0,
            code,
            "{plural} as {user}"
        );
    }

    let mut client = api::resources_client::ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("bob", &[])))
            .await,
    );
    let mut create_as_carol = async |plurals: &[&str]| {
        let write = |plural: &&str| {
            let object = Some(api::Object {
                raw: json!({"metadata": {"name": "new"}}).to_string().into(),
                ..Default::default()
            });
            let create = api::CreateRequest {
                resource: core_resource(plural),
                namespace: "default".into(),
                object,
                ..Default::default()
            };
            api::Write {
                write: Some(api::write::Write::Create(create)),
            }
        };
        let mut request = tonic::Request::new(api::TransactRequest {
            writes: plurals.iter().map(write).collect(),
            options: None,
        });
        request
            .metadata_mut()
            .insert("impersonate-user", "carol".parse().unwrap());
        client
            .transact(request)
            .await
            .err()
            .map(|status| status.code())
    };
    assert_eq!(
        create_as_carol(&["configmaps", "secrets"]).await,
        Some(tonic::Code::PermissionDenied),
        "every write is checked"
    );
    assert_eq!(create_as_carol(&["configmaps"]).await, None);
}
