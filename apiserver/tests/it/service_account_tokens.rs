//! ServiceAccount tokens: TokenRequest, TokenReview, bound objects, audiences, OIDC discovery, and
//! token Secrets.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use jsonwebtoken::jwk::JwkSet;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};

use crate::common::{BOB_TOKEN, Pki, Server, config};

const SERVICE_ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const PODS: &str = "/api/v1/namespaces/default/pods";
const ROBOT_TOKEN_PATH: &str = "/api/v1/namespaces/default/serviceaccounts/robot/token";
const TOKEN_REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Starts a server with the ServiceAccount `robot` and its pod `p` on the node `n1`. Also returns
/// the pod.
async fn start() -> (Server, Value) {
    let server = Server::start().await;
    let pod = create_account_and_pod(&server).await;
    (server, pod)
}

async fn create_account_and_pod(server: &Server) -> Value {
    assert_eq!(
        server
            .post(SERVICE_ACCOUNTS, &json!({"metadata": {"name": "robot"}}))
            .await
            .0,
        201
    );
    let spec = json!({
        "serviceAccountName": "robot",
        "nodeName": "n1",
        "containers": [{ "name": "c", "image": "i" }],
    });
    let (code, pod) = server
        .post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec}))
        .await;
    assert_eq!(code, 201, "{pod}");
    pod
}

fn bound_object_ref(pod: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]})
}

/// Requests a token for the ServiceAccount `robot`.
async fn request_token(server: &Server, spec: Value) -> String {
    let (code, response) = server.post(ROBOT_TOKEN_PATH, &json!({"spec": spec})).await;
    assert_eq!(
        (code, &response["kind"]),
        (201, &json!("TokenRequest")),
        "{response}"
    );
    response["status"]["token"].as_str().unwrap().to_owned()
}

/// Sends a request with a bearer token.
async fn send_with_token(server: &Server, token: &str, method: Method, path: &str) -> (u16, Value) {
    let authorization = format!("Bearer {token}");
    let headers = [
        ("authorization", authorization.as_str()),
        ("content-type", "application/json"),
    ];
    let body = if method == Method::GET { "" } else { "{}" };
    let (code, _, body) = server.send(method, path, &headers, body).await;
    (code, serde_json::from_slice(&body).unwrap())
}

/// Returns the user info that a token authenticates as, or the HTTP status code if it is rejected.
async fn whoami(server: &Server, token: &str) -> Result<Value, u16> {
    match send_with_token(
        server,
        token,
        Method::POST,
        "/apis/authentication.k8s.io/v1/selfsubjectreviews",
    )
    .await
    {
        (201, review) => Ok(review["status"]["userInfo"].clone()),
        (code, _) => Err(code),
    }
}

async fn review_token(server: &Server, token: &str, audiences: &[&str]) -> Value {
    let (code, review) = server
        .post(
            TOKEN_REVIEWS,
            &json!({"spec": {"token": token, "audiences": audiences}}),
        )
        .await;
    assert_eq!(code, 201, "{review}");
    review["status"].clone()
}

#[tokio::test]
async fn every_pod_has_its_token_mounted() {
    let (_server, pod) = start().await;
    let volume = &pod["spec"]["volumes"][0];
    let name = volume["name"].as_str().unwrap();
    assert!(name.starts_with("kube-api-access-"), "{pod}");
    assert_eq!(
        volume["projected"]["sources"][0]["serviceAccountToken"],
        json!({"expirationSeconds": 3607, "path": "token"})
    );
    let mount = json!([{
        "name": name,
        "readOnly": true,
        "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
    }]);
    assert_eq!(pod["spec"]["containers"][0]["volumeMounts"], mount);
}

#[tokio::test]
async fn bound_token_is_valid_only_while_its_pod_exists() {
    let (server, pod) = start().await;
    let token = request_token(
        &server,
        json!({"expirationSeconds": 3607, "boundObjectRef": bound_object_ref(&pod)}),
    )
    .await;
    let user = whoami(&server, &token).await.unwrap();
    assert_eq!(user["username"], "system:serviceaccount:default:robot");
    assert_eq!(
        user["groups"],
        json!([
            "system:serviceaccounts",
            "system:serviceaccounts:default",
            "system:authenticated"
        ])
    );
    let extra = |key: &str| user["extra"][format!("authentication.kubernetes.io/{key}")][0].clone();
    assert_eq!(
        (extra("pod-name"), extra("pod-uid"), extra("node-name")),
        (json!("p"), pod["metadata"]["uid"].clone(), json!("n1"))
    );
    let review_status = review_token(&server, &token, &[]).await;
    assert_eq!(
        review_status,
        json!({"authenticated": true, "user": user, "audiences": [ISSUER]})
    );

    let (code, deleted) = server
        .delete(&format!("{PODS}/p"), &json!({"gracePeriodSeconds": 0}))
        .await;
    assert_eq!(code, 200, "{deleted}");
    assert_token_rejected(&server, &token).await;
    let spec = pod["spec"].clone();
    assert_eq!(
        server
            .post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec}))
            .await
            .0,
        201
    );
    assert_eq!(
        whoami(&server, &token).await,
        Err(401),
        "the token is not valid for a new pod with the same name"
    );
    let error = review_token(&server, &token, &[]).await["error"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(
        error.contains("pod default/p was deleted or replaced"),
        "{error}"
    );
}

/// Asserts that the token is rejected as soon as the server's caches have seen a deletion.
async fn assert_token_rejected(server: &Server, token: &str) {
    server.activity.wait_until_idle().await;
    assert_eq!(whoami(server, token).await, Err(401));
}

#[tokio::test]
async fn token_is_invalid_after_its_service_account_is_deleted() {
    let (server, _) = start().await;
    let token = request_token(&server, json!({})).await;
    assert!(whoami(&server, &token).await.is_ok());
    assert_eq!(
        server
            .delete(&format!("{SERVICE_ACCOUNTS}/robot"), &Value::Null)
            .await
            .0,
        200
    );
    assert_token_rejected(&server, &token).await;
    assert_eq!(
        server
            .post(SERVICE_ACCOUNTS, &json!({"metadata": {"name": "robot"}}))
            .await
            .0,
        201
    );
    assert_eq!(whoami(&server, &token).await, Err(401));
}

#[tokio::test]
async fn token_is_valid_only_for_its_audiences() {
    let (server, _) = start().await;
    let token = request_token(&server, json!({"audiences": ["vault", "bank"]})).await;
    assert_eq!(whoami(&server, &token).await, Err(401));
    let review_status = review_token(&server, &token, &["bank", "other"]).await;
    assert_eq!(
        (&review_status["authenticated"], &review_status["audiences"]),
        (&json!(true), &json!(["bank"]))
    );
    let error = format!(
        "[invalid bearer token, token audiences [\"vault\" \"bank\"] is invalid for the target \
         audiences [\"{ISSUER}\"]]"
    );
    assert_eq!(
        review_token(&server, &token, &[]).await,
        json!({"user": {}, "error": error})
    );
    // A static token is valid only for the API server's own audience.
    assert_eq!(
        review_token(&server, BOB_TOKEN, &[]).await["user"]["username"],
        "bob"
    );
    for (token, audience) in [(BOB_TOKEN, "vault"), ("junk", ISSUER), ("a.b.c", ISSUER)] {
        assert_eq!(
            review_token(&server, token, &[audience]).await,
            json!({"user": {}, "error": "invalid bearer token"})
        );
    }
}

#[tokio::test]
async fn token_request_must_match_the_service_account_uid() {
    let (server, _) = start().await;
    let (_, account) = server
        .post(SERVICE_ACCOUNTS, &json!({"metadata": {"name": "other"}}))
        .await;
    let path = ROBOT_TOKEN_PATH.replace("robot", "other");
    for (uid, expected) in [
        (account["metadata"]["uid"].clone(), 201),
        (json!("another"), 409),
    ] {
        let (code, response) = server
            .post(&path, &json!({"metadata": {"uid": uid}, "spec": {}}))
            .await;
        assert_eq!(code, expected, "{response}");
    }
}

#[tokio::test]
async fn server_with_a_wrong_clock_issues_no_tokens() {
    let (server, _) = start().await;
    for (is_wrong, code) in [(true, 503), (false, 201)] {
        server.handle.set_wrong_clock(is_wrong);
        let response = server.post(ROBOT_TOKEN_PATH, &json!({"spec": {}})).await;
        assert_eq!(response.0, code, "{}", response.1);
    }
}

#[tokio::test]
async fn invalid_token_requests_are_rejected() {
    let (server, pod) = start().await;
    server
        .post(SERVICE_ACCOUNTS, &json!({"metadata": {"name": "other"}}))
        .await;
    let mut wrong_uid = bound_object_ref(&pod);
    wrong_uid["uid"] = json!("another");
    let cases = [
        (
            ROBOT_TOKEN_PATH,
            json!({"spec": {"expirationSeconds": 599}}),
            422,
            "may not specify a duration less than 10 minutes",
        ),
        (
            ROBOT_TOKEN_PATH,
            json!({"metadata": {"name": "x"}, "spec": {}}),
            422,
            "must match the service account name if specified",
        ),
        (
            ROBOT_TOKEN_PATH,
            json!({"spec": {"boundObjectRef": wrong_uid}}),
            409,
            "does not match the UID in record",
        ),
        (
            ROBOT_TOKEN_PATH,
            json!({"spec": {"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "q"}}}),
            404,
            "pods \"q\" not found",
        ),
        (
            ROBOT_TOKEN_PATH,
            json!({
                "spec": {
                    "boundObjectRef": { "kind": "Job", "apiVersion": "batch/v1", "name": "j" },
                },
            }),
            400,
            "batch/v1, Kind=Job",
        ),
        (
            &ROBOT_TOKEN_PATH.replace("robot", "other"),
            json!({"spec": {"boundObjectRef": bound_object_ref(&pod)}}),
            400,
            "different serviceaccount name",
        ),
        (
            &ROBOT_TOKEN_PATH.replace("robot", "none"),
            json!({"spec": {}}),
            404,
            "serviceaccounts \"none\" not found",
        ),
    ];
    for (path, request, code, expected) in cases {
        let (actual_code, response) = server.post(path, &request).await;
        assert!(
            actual_code == code
                && response["message"]
                    .as_str()
                    .is_some_and(|text| text.contains(expected)),
            "{request}: {response}"
        );
    }
    let empty_token = json!({"spec": {"token": ""}});
    assert_eq!(server.post(TOKEN_REVIEWS, &empty_token).await.0, 400);
}

#[tokio::test]
async fn node_gets_tokens_only_for_its_own_pods() {
    let (server, pod) = start().await;
    let request_as_node = async |node: &str, spec: Value| {
        let user = format!("system:node:{node}");
        let headers = [
            ("content-type", "application/json"),
            ("impersonate-user", user.as_str()),
            ("impersonate-group", "system:nodes"),
        ];
        server
            .send(
                Method::POST,
                ROBOT_TOKEN_PATH,
                &headers,
                json!({"spec": spec}).to_string(),
            )
            .await
            .0
    };
    assert_eq!(
        request_as_node("n1", json!({"boundObjectRef": bound_object_ref(&pod)})).await,
        201
    );
    assert_eq!(
        request_as_node("n2", json!({"boundObjectRef": bound_object_ref(&pod)})).await,
        403
    );
    assert_eq!(request_as_node("n1", json!({})).await, 403);
    let foreign_audience =
        json!({"audiences": ["vault"], "boundObjectRef": bound_object_ref(&pod)});
    assert_eq!(
        request_as_node("n1", foreign_audience).await,
        403,
        "no volume of the pod requests a token for this audience"
    );
}

#[tokio::test]
async fn token_can_be_verified_through_oidc_discovery() {
    let (server, pod) = start().await;
    let vault_token = request_token(
        &server,
        json!({"audiences": ["vault"], "boundObjectRef": bound_object_ref(&pod)}),
    )
    .await;
    let api_token = request_token(&server, json!({})).await;
    let configuration = "/.well-known/openid-configuration";
    let keys = "/openid/v1/jwks";
    assert_eq!(
        send_with_token(&server, BOB_TOKEN, Method::GET, keys)
            .await
            .0,
        403
    );
    let discovery = send_with_token(&server, &api_token, Method::GET, configuration).await;
    assert_eq!(
        (
            discovery.0,
            &discovery.1["issuer"],
            &discovery.1["jwks_uri"]
        ),
        (200, &json!(ISSUER), &json!(format!("{ISSUER}{keys}")))
    );
    let (_, jwks) = send_with_token(&server, &api_token, Method::GET, keys).await;
    let jwks: JwkSet = kontiki_tree::from_value(jwks).unwrap();
    let header = jsonwebtoken::decode_header(&vault_token).unwrap();
    let key = DecodingKey::from_jwk(jwks.find(&header.kid.unwrap()).unwrap()).unwrap();
    let mut validation = Validation::new(Algorithm::ES256);
    validation.set_audience(&["vault"]);
    validation.set_issuer(&[ISSUER]);
    let claims = kontiki_proto::jwt::decode::<Value>(&vault_token, &key, &validation)
        .unwrap()
        .claims;
    assert_eq!(
        claims["kubernetes.io"]["pod"],
        json!({"name": "p", "uid": pod["metadata"]["uid"]})
    );
}

#[tokio::test]
async fn token_is_valid_on_every_server() {
    let (first, _) = start().await;
    let pki = Pki::new();
    let kv = first.kv.clone();
    let configuration = config(&pki, &kv);
    let second = Server::start_with(pki, kv, configuration).await;
    let token = request_token(&first, json!({})).await;
    assert_eq!(
        whoami(&second, &token).await.unwrap(),
        whoami(&first, &token).await.unwrap()
    );
    let (payload, signature) = token.rsplit_once('.').unwrap();
    let forged = format!("{payload}.{}", signature.chars().rev().collect::<String>());
    assert_eq!(whoami(&second, &forged).await, Err(401));
    // The signing keys are not exposed as API objects.
    for path in ["/api/v1/tokenkeys", "/apis/tokenkeys"] {
        assert_eq!(first.get(path).await.0, 404);
    }
}

#[tokio::test]
async fn token_request_and_review_work_over_grpc() {
    let (server, pod) = start().await;
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": { "boundObjectRef": bound_object_ref(&pod) },
    });
    let request = api::CreateRequest {
        resource: Some(api::Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "serviceaccounts".into(),
        }),
        namespace: "default".into(),
        name: "robot".into(),
        subresource: "token".into(),
        object: Some(api::Object {
            raw: request.to_string().into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let response = client.create(request).await.unwrap().into_inner();
    let response: Value = serde_json::from_slice(&response.raw).unwrap();
    let token = response["status"]["token"].as_str().unwrap();
    assert!(whoami(&server, token).await.is_ok(), "{response}");
    // Agents can also review a token that a client presented to them.
    let request = api::CreateRequest {
        resource: Some(api::Resource {
            group: "authentication.k8s.io".into(),
            version: "v1".into(),
            resource: "tokenreviews".into(),
        }),
        object: Some(api::Object {
            raw: json!({"spec": {"token": token}}).to_string().into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let response: Value =
        serde_json::from_slice(&client.create(request).await.unwrap().into_inner().raw).unwrap();
    assert_eq!(
        response["status"]["user"]["username"],
        "system:serviceaccount:default:robot"
    );
}

#[tokio::test]
async fn token_secret_is_populated_and_deleted_with_its_service_account() {
    let (server, _) = start().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let root_ca = json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "pem"}});
    assert_eq!(
        server
            .post("/api/v1/namespaces/default/configmaps", &root_ca)
            .await
            .0,
        201
    );
    let secret = |name: &str, account: &str| {
        let annotations = json!({"kubernetes.io/service-account.name": account});
        json!({
            "metadata": { "name": name, "annotations": annotations },
            "type": "kubernetes.io/service-account-token",
        })
    };
    assert_eq!(
        server.post(secrets, &secret("lasting", "robot")).await.0,
        201
    );
    let populated = server
        .wait_for_object(&format!("{secrets}/lasting"), |code, secret| {
            code == 200 && secret["data"]["token"].is_string()
        })
        .await;
    let text = |key: &str| {
        String::from_utf8(
            STANDARD
                .decode(populated["data"][key].as_str().unwrap())
                .unwrap(),
        )
        .unwrap()
    };
    assert_eq!(
        (text("namespace"), text("ca.crt")),
        ("default".into(), "pem".into())
    );
    let token = text("token");
    assert_eq!(
        whoami(&server, &token).await.unwrap()["username"],
        "system:serviceaccount:default:robot"
    );
    // A token Secret is deleted if its ServiceAccount does not exist or is deleted.
    server.post(secrets, &secret("stray", "nobody")).await;
    server
        .wait_for_object(&format!("{secrets}/stray"), |code, _| code == 404)
        .await;
    server
        .delete(&format!("{SERVICE_ACCOUNTS}/robot"), &Value::Null)
        .await;
    server
        .wait_for_object(&format!("{secrets}/lasting"), |code, _| code == 404)
        .await;
    assert_eq!(whoami(&server, &token).await, Err(401));
}

#[tokio::test]
async fn node_bound_token_is_valid_only_while_its_node_exists() {
    let (server, _) = start().await;
    let node = server
        .must_create("/api/v1/nodes", json!({"metadata": {"name": "n2"}}))
        .await;
    let reference = json!({"apiVersion": "v1", "kind": "Node", "name": "n2"});
    let token = request_token(&server, json!({"boundObjectRef": reference})).await;
    let user = whoami(&server, &token).await.unwrap();
    assert_eq!(
        user["extra"]["authentication.kubernetes.io/node-uid"][0],
        node["metadata"]["uid"]
    );
    assert_eq!(server.delete("/api/v1/nodes/n2", &json!({})).await.0, 200);
    assert_token_rejected(&server, &token).await;
}
