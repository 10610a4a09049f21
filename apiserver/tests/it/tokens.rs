//! Tokens of service accounts: who gets one, what it opens, when it counts no more, and how others verify it.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use jsonwebtoken::{Algorithm, DecodingKey, Validation, jwk::JwkSet};
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};

use crate::common::{BOB, Pki, Server, config};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const PODS: &str = "/api/v1/namespaces/default/pods";
const ROBOT: &str = "/api/v1/namespaces/default/serviceaccounts/robot/token";
const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// A server with the account `robot` and a pod of it, `p` on the node `n1`. Gives the pod.
async fn start() -> (Server, Value) {
    let server = Server::start().await;
    let pod = prepare(&server).await;
    (server, pod)
}

async fn prepare(server: &Server) -> Value {
    assert_eq!(server.post(ACCOUNTS, &json!({"metadata": {"name": "robot"}})).await.0, 201);
    let spec = json!({"serviceAccountName": "robot", "nodeName": "n1", "containers": [{"name": "c", "image": "i"}]});
    let (code, pod) = server.post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec})).await;
    assert_eq!(code, 201, "{pod}");
    pod
}

fn bound_to(pod: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]})
}

/// A token for `robot`.
async fn token(server: &Server, spec: Value) -> String {
    let (code, answer) = server.post(ROBOT, &json!({"spec": spec})).await;
    assert_eq!((code, &answer["kind"]), (201, &json!("TokenRequest")), "{answer}");
    answer["status"]["token"].as_str().unwrap().to_owned()
}

/// What a request with a token is answered.
async fn with(server: &Server, token: &str, method: Method, path: &str) -> (u16, Value) {
    let authorization = format!("Bearer {token}");
    let headers = [("authorization", authorization.as_str()), ("content-type", "application/json")];
    let body = if method == Method::GET { "" } else { "{}" };
    let (code, _, body) = server.send(method, path, &headers, body).await;
    (code, serde_json::from_slice(&body).unwrap())
}

/// Whom the API takes a token for; the code, if for nobody.
async fn who(server: &Server, token: &str) -> Result<Value, u16> {
    match with(server, token, Method::POST, "/apis/authentication.k8s.io/v1/selfsubjectreviews").await {
        (201, review) => Ok(review["status"]["userInfo"].clone()),
        (code, _) => Err(code),
    }
}

async fn review(server: &Server, token: &str, audiences: &[&str]) -> Value {
    let (code, review) = server.post(REVIEWS, &json!({"spec": {"token": token, "audiences": audiences}})).await;
    assert_eq!(code, 201, "{review}");
    review["status"].clone()
}

#[tokio::test]
async fn every_pod_has_its_token_mounted() {
    let (_server, pod) = start().await;
    let volume = &pod["spec"]["volumes"][0];
    let name = volume["name"].as_str().unwrap();
    assert!(name.starts_with("kube-api-access-"), "{pod}");
    assert_eq!(volume["projected"]["sources"][0]["serviceAccountToken"], json!({"expirationSeconds": 3607, "path": "token"}));
    let mount = json!([{"name": name, "readOnly": true, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]);
    assert_eq!(pod["spec"]["containers"][0]["volumeMounts"], mount);
}

#[tokio::test]
async fn a_token_counts_as_long_as_its_pod() {
    let (server, pod) = start().await;
    let token = token(&server, json!({"expirationSeconds": 3607, "boundObjectRef": bound_to(&pod)})).await;
    let user = who(&server, &token).await.unwrap();
    assert_eq!(user["username"], "system:serviceaccount:default:robot");
    assert_eq!(user["groups"], json!(["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"]));
    let extra = |what: &str| user["extra"][format!("authentication.kubernetes.io/{what}")][0].clone();
    assert_eq!((extra("pod-name"), extra("pod-uid"), extra("node-name")), (json!("p"), pod["metadata"]["uid"].clone(), json!("n1")));
    let known = review(&server, &token, &[]).await;
    assert_eq!(known, json!({"authenticated": true, "user": user, "audiences": [ISSUER]}));

    let (code, gone) = server.delete(&format!("{PODS}/p"), &json!({"gracePeriodSeconds": 0})).await;
    assert_eq!(code, 200, "{gone}");
    refused(&server, &token).await;
    let spec = pod["spec"].clone();
    assert_eq!(server.post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec})).await.0, 201);
    assert_eq!(who(&server, &token).await, Err(401), "another pod of that name is not meant");
    let why = review(&server, &token, &[]).await["error"].as_str().unwrap().to_owned();
    assert!(why.contains("its pod default/p is gone, or another one"), "{why}");
}

/// The cache of the server hears of a deletion a moment later.
async fn refused(server: &Server, token: &str) {
    for _ in 0..200 {
        if who(server, token).await == Err(401) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the token still counts");
}

#[tokio::test]
async fn a_token_ends_with_its_account() {
    let (server, _) = start().await;
    let token = token(&server, json!({})).await;
    assert!(who(&server, &token).await.is_ok());
    assert_eq!(server.delete(&format!("{ACCOUNTS}/robot"), &Value::Null).await.0, 200);
    refused(&server, &token).await;
    assert_eq!(server.post(ACCOUNTS, &json!({"metadata": {"name": "robot"}})).await.0, 201);
    assert_eq!(who(&server, &token).await, Err(401));
}

#[tokio::test]
async fn a_token_is_for_its_audiences() {
    let (server, _) = start().await;
    let token = token(&server, json!({"audiences": ["vault", "bank"]})).await;
    assert_eq!(who(&server, &token).await, Err(401));
    let known = review(&server, &token, &["bank", "other"]).await;
    assert_eq!((&known["authenticated"], &known["audiences"]), (&json!(true), &json!(["bank"])));
    let why = format!("[invalid bearer token, token audiences [\"vault\" \"bank\"] is invalid for the target audiences [\"{ISSUER}\"]]");
    assert_eq!(review(&server, &token, &[]).await, json!({"user": {}, "error": why}));
    // A token from a file is good for this API alone.
    assert_eq!(review(&server, BOB, &[]).await["user"]["username"], "bob");
    for (token, audience) in [(BOB, "vault"), ("junk", ISSUER), ("a.b.c", ISSUER)] {
        assert_eq!(review(&server, token, &[audience]).await, json!({"user": {}, "error": "invalid bearer token"}));
    }
}

#[tokio::test]
async fn token_request_must_match_the_service_account_uid() {
    let (server, _) = start().await;
    let (_, account) = server.post(ACCOUNTS, &json!({"metadata": {"name": "other"}})).await;
    let path = ROBOT.replace("robot", "other");
    for (uid, expected) in [(account["metadata"]["uid"].clone(), 201), (json!("another"), 409)] {
        let (code, answer) = server.post(&path, &json!({"metadata": {"uid": uid}, "spec": {}})).await;
        assert_eq!(code, expected, "{answer}");
    }
}

#[tokio::test]
async fn wishes_that_cannot_be_met_are_refused() {
    let (server, pod) = start().await;
    server.post(ACCOUNTS, &json!({"metadata": {"name": "other"}})).await;
    let mut stranger = bound_to(&pod);
    stranger["uid"] = json!("another");
    let table = [
        (ROBOT, json!({"spec": {"expirationSeconds": 599}}), 422, "may not specify a duration less than 10 minutes"),
        (ROBOT, json!({"metadata": {"name": "x"}, "spec": {}}), 422, "must match the service account name if specified"),
        (ROBOT, json!({"spec": {"boundObjectRef": stranger}}), 409, "does not match the UID in record"),
        (ROBOT, json!({"spec": {"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "q"}}}), 404, "pods \"q\" not found"),
        (ROBOT, json!({"spec": {"boundObjectRef": {"kind": "Job", "apiVersion": "batch/v1", "name": "j"}}}), 400, "batch/v1, Kind=Job"),
        (&ROBOT.replace("robot", "other"), json!({"spec": {"boundObjectRef": bound_to(&pod)}}), 400, "different serviceaccount name"),
        (&ROBOT.replace("robot", "none"), json!({"spec": {}}), 404, "serviceaccounts \"none\" not found"),
    ];
    for (path, request, code, why) in table {
        let (got, answer) = server.post(path, &request).await;
        assert!(got == code && answer["message"].as_str().is_some_and(|text| text.contains(why)), "{request}: {answer}");
    }
    let none = json!({"spec": {"token": ""}});
    assert_eq!(server.post(REVIEWS, &none).await.0, 400);
}

#[tokio::test]
async fn a_node_gets_tokens_for_its_own_pods() {
    let (server, pod) = start().await;
    let ask = async |node: &str, spec: Value| {
        let user = format!("system:node:{node}");
        let headers = [("content-type", "application/json"), ("impersonate-user", user.as_str()), ("impersonate-group", "system:nodes")];
        server.send(Method::POST, ROBOT, &headers, json!({"spec": spec}).to_string()).await.0
    };
    assert_eq!(ask("n1", json!({"boundObjectRef": bound_to(&pod)})).await, 201);
    assert_eq!(ask("n2", json!({"boundObjectRef": bound_to(&pod)})).await, 403);
    assert_eq!(ask("n1", json!({})).await, 403);
    let strange = json!({"audiences": ["vault"], "boundObjectRef": bound_to(&pod)});
    assert_eq!(ask("n1", strange).await, 403, "no volume of the pod has a token for it");
}

#[tokio::test]
async fn others_verify_tokens_by_the_documents() {
    let (server, pod) = start().await;
    let mine = token(&server, json!({"audiences": ["vault"], "boundObjectRef": bound_to(&pod)})).await;
    let own = token(&server, json!({})).await;
    let (configuration, keys) = ("/.well-known/openid-configuration", "/openid/v1/jwks");
    assert_eq!(with(&server, BOB, Method::GET, keys).await.0, 403);
    let mut found = (0, Value::Null);
    for _ in 0..200 {
        // The role that lets accounts in takes effect when the index has seen it.
        found = with(&server, &own, Method::GET, configuration).await;
        if found.0 == 200 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!((found.0, &found.1["issuer"], &found.1["jwks_uri"]), (200, &json!(ISSUER), &json!(format!("{ISSUER}{keys}"))));
    let (_, set) = with(&server, &own, Method::GET, keys).await;
    let set: JwkSet = serde_json::from_value(set).unwrap();
    let header = jsonwebtoken::decode_header(&mine).unwrap();
    let key = DecodingKey::from_jwk(set.find(&header.kid.unwrap()).unwrap()).unwrap();
    let mut expected = Validation::new(Algorithm::ES256);
    expected.set_audience(&["vault"]);
    expected.set_issuer(&[ISSUER]);
    let claims = jsonwebtoken::decode::<Value>(&mine, &key, &expected).unwrap().claims;
    assert_eq!(claims["kubernetes.io"]["pod"], json!({"name": "p", "uid": pod["metadata"]["uid"]}));
}

#[tokio::test]
async fn every_server_knows_the_tokens_of_the_others() {
    let (one, _) = start().await;
    let (pki, kv) = (Pki::new(), one.kv.clone());
    let configuration = config(&pki, &kv);
    let two = Server::start_with(pki, kv, configuration).await;
    let token = token(&one, json!({})).await;
    assert_eq!(who(&two, &token).await.unwrap(), who(&one, &token).await.unwrap());
    let (payload, signature) = token.rsplit_once('.').unwrap();
    let forged = format!("{payload}.{}", signature.chars().rev().collect::<String>());
    assert_eq!(who(&two, &forged).await, Err(401));
    // The keys are no object of the API.
    for path in ["/api/v1/tokenkeys", "/apis/tokenkeys"] {
        assert_eq!(one.get(path).await.0, 404);
    }
}

#[tokio::test]
async fn agents_ask_at_the_other_door() {
    let (server, pod) = start().await;
    let mut client = ResourcesClient::new(server.channel(server.admin()).await);
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"boundObjectRef": bound_to(&pod)}});
    let request = api::CreateRequest {
        resource: Some(api::Resource { group: String::new(), version: "v1".into(), resource: "serviceaccounts".into() }),
        namespace: "default".into(),
        name: "robot".into(),
        subresource: "token".into(),
        object: Some(api::Object { raw: request.to_string().into(), ..Default::default() }),
        ..Default::default()
    };
    let answer = client.create(request).await.unwrap().into_inner();
    let answer: Value = serde_json::from_slice(&answer.raw).unwrap();
    let token = answer["status"]["token"].as_str().unwrap();
    assert!(who(&server, token).await.is_ok(), "{answer}");
    // So can they ask whose a token is that was shown to them.
    let request = api::CreateRequest {
        resource: Some(api::Resource { group: "authentication.k8s.io".into(), version: "v1".into(), resource: "tokenreviews".into() }),
        object: Some(api::Object { raw: json!({"spec": {"token": token}}).to_string().into(), ..Default::default() }),
        ..Default::default()
    };
    let answer: Value = serde_json::from_slice(&client.create(request).await.unwrap().into_inner().raw).unwrap();
    assert_eq!(answer["status"]["user"]["username"], "system:serviceaccount:default:robot");
}

#[tokio::test]
async fn a_secret_holds_a_token_as_long_as_its_account_is_there() {
    let (server, _) = start().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let authority = json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "pem"}});
    assert_eq!(server.post("/api/v1/namespaces/default/configmaps", &authority).await.0, 201);
    let secret = |name: &str, account: &str| {
        let annotations = json!({"kubernetes.io/service-account.name": account});
        json!({"metadata": {"name": name, "annotations": annotations}, "type": "kubernetes.io/service-account-token"})
    };
    assert_eq!(server.post(secrets, &secret("lasting", "robot")).await.0, 201);
    let filled = until(&server, &format!("{secrets}/lasting"), |code, secret| code == 200 && secret["data"]["token"].is_string()).await;
    let text = |key: &str| String::from_utf8(STANDARD.decode(filled["data"][key].as_str().unwrap()).unwrap()).unwrap();
    assert_eq!((text("namespace"), text("ca.crt")), ("default".into(), "pem".into()));
    let token = text("token");
    assert_eq!(who(&server, &token).await.unwrap()["username"], "system:serviceaccount:default:robot");
    // One for nobody goes, and so do all when their account does.
    server.post(secrets, &secret("stray", "nobody")).await;
    until(&server, &format!("{secrets}/stray"), |code, _| code == 404).await;
    server.delete(&format!("{ACCOUNTS}/robot"), &Value::Null).await;
    until(&server, &format!("{secrets}/lasting"), |code, _| code == 404).await;
    assert_eq!(who(&server, &token).await, Err(401));
}

/// Waits until an object is as it should be, and gives it.
async fn until(server: &Server, path: &str, is: impl Fn(u16, &Value) -> bool) -> Value {
    for _ in 0..400 {
        let (code, object) = server.get(path).await;
        if is(code, &object) {
            return object;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("{path} is not what it should be: {:?}", server.get(path).await);
}
