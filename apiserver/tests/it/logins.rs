//! Tokens that others have issued: an OpenID Connect provider, and a webhook.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Method, Request, Response};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use kontiki_apiserver::{GuardSettings, OidcSettings, RemoteSettings, TokenWebhookSettings};
use kontiki_mvcc::LocalKv;
use rcgen::KeyPair;
use serde_json::{Value, json};

use crate::common::Server;
use crate::guarded::soon;
use crate::outside::{Outside, reply};

/// The user of a token, or the code of the refusal.
async fn who(s: &Server, token: &str) -> Value {
    let headers = [("content-type", "application/json"), ("authorization", &format!("Bearer {token}"))];
    let (code, _, answer) = s.send(Method::POST, "/apis/authentication.k8s.io/v1/selfsubjectreviews", &headers, "{}").await;
    if code == 201 { serde_json::from_slice::<Value>(&answer).unwrap()["status"]["userInfo"].take() } else { json!(code) }
}

fn published(key: &KeyPair) -> Value {
    let (x, y) = key.public_key_raw()[1..].split_at(32);
    json!({"keys": [{"kty": "OKP"}, {"kty": "EC", "crv": "P-256", "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)}]})
}

fn signed(key: &KeyPair, claims: &Value) -> String {
    jsonwebtoken::encode(&Header::new(Algorithm::ES256), claims, &EncodingKey::from_ec_der(key.serialized_der())).unwrap()
}

/// An identity provider that publishes these keys.
async fn provider(shown: Arc<Mutex<Value>>) -> RemoteSettings {
    let answer = move |request: &Request<Bytes>| {
        let issuer = format!("https://{}", request.headers()["host"].to_str().unwrap());
        match request.uri().path() {
            "/.well-known/openid-configuration" => reply(&json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")})),
            _ => reply(&shown.lock().unwrap()),
        }
    };
    Outside::start(answer, Duration::ZERO).await.remote()
}

#[tokio::test]
async fn a_file_names_providers_and_maps_their_claims_and_may_change() {
    let (dir, [key, other_key]) = (tempfile::tempdir().unwrap(), [(); 2].map(|()| KeyPair::generate().unwrap()));
    let (staff, robots) = (provider(Arc::new(published(&key).into())).await, provider(Arc::new(published(&other_key).into())).await);
    let issuer = |of: &RemoteSettings| {
        let authority = String::from_utf8_lossy(&of.tls.ca_pem);
        json!({"url": of.url, "certificateAuthority": authority, "audiences": ["a", "b"], "audienceMatchPolicy": "MatchAny"})
    };
    let mut file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]},
        "jwt": [{
            "issuer": issuer(&staff),
            "claimValidationRules": [{"claim": "hd", "requiredValue": "example.com"}, {"expression": "claims.?strong.orValue(true)"}],
            "claimMappings": {
                "username": {"expression": "claims.name + ':staff'"},
                "groups": {"expression": "claims.roles.split(',')"},
                "uid": {"claim": "sub"},
                "extra": [{"key": "example.com/hd", "valueExpression": "claims.hd"}, {"key": "example.com/none", "valueExpression": "''"}],
            },
            "userValidationRules": [{"expression": "user.groups.all(group, !group.startsWith('system:'))"}],
        }, {"issuer": issuer(&robots), "claimMappings": {"username": {"claim": "sub", "prefix": "robot:"}}}],
    });
    let path = dir.path().join("logins");
    std::fs::write(&path, file.to_string()).unwrap();
    let s = Server::guarded(&LocalKv::new(), GuardSettings { authentication: Some(path.clone()), ..GuardSettings::default() }).await;
    let good =
        json!({"iss": staff.url, "aud": "b", "exp": 1_u64 << 34, "sub": "7", "name": "jane", "roles": "devs,ops", "hd": "example.com"});
    let groups = ["devs", "ops", "system:authenticated"];
    let jane = json!({"username": "jane:staff", "uid": "7", "groups": groups, "extra": {"example.com/hd": ["example.com"]}});
    assert_eq!(who(&s, &signed(&key, &good)).await, jane);
    let wrong = json!({"iss": robots.url, "aud": "c", "hd": "x", "strong": false, "name": 1, "sub": null, "roles": "system:masters"});
    for (claim, value) in wrong.as_object().unwrap() {
        let mut claims = good.clone();
        claims[claim] = value.clone();
        assert_eq!(who(&s, &signed(&key, &claims)).await, 401, "{claim}");
    }
    let robot = signed(&other_key, &json!({"iss": robots.url, "aud": "a", "exp": 1_u64 << 34, "sub": "ci"}));
    assert_eq!(who(&s, &robot).await["username"], "robot:ci");
    let nobody = async |path| s.send(Method::GET, path, &[("authorization", "")], "").await.0;
    assert_eq!([nobody("/livez").await, nobody("/version").await], [200, 401]);

    file["jwt"].as_array_mut().unwrap().pop();
    std::fs::write(&path, file.to_string()).unwrap();
    soon("a provider that was taken out does not count", async || who(&s, &robot).await == 401).await;
    assert_eq!(who(&s, &signed(&key, &good)).await, jane);
}

#[tokio::test]
async fn an_id_token_counts_if_all_of_it_is_right() {
    let [key, next] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let keys = Arc::new(Mutex::new(published(&key)));
    let provider = provider(keys.clone()).await;
    let oidc = OidcSettings {
        issuer: provider.url.clone(),
        client_id: "kontiki".into(),
        ca_pem: provider.tls.ca_pem,
        username_claim: "email".into(),
        username_prefix: None,
        groups_claim: Some("teams".into()),
        groups_prefix: "oidc:".into(),
        required_claims: vec![("hd".into(), "example.com".into())],
        algorithms: vec!["ES256".into()],
    };
    let s = Server::guarded(&LocalKv::new(), GuardSettings { oidc: Some(oidc), ..GuardSettings::default() }).await;
    let good = json!({"iss": provider.url, "aud": ["x", "kontiki"], "exp": 1_u64 << 34, "email": "jane@example.com", "teams": "devs", "hd": "example.com"});
    let jane = json!({"username": "jane@example.com", "groups": ["oidc:devs", "system:authenticated"]});
    assert_eq!(who(&s, &signed(&key, &good)).await, jane);
    let wrong = json!({"iss": "https://127.0.0.1", "aud": "x", "exp": 1, "nbf": 1_u64 << 33, "email": "", "email_verified": false, "hd": null, "teams": [1]});
    for (claim, value) in wrong.as_object().unwrap() {
        let mut claims = good.clone();
        claims[claim] = value.clone();
        assert_eq!(who(&s, &signed(&key, &claims)).await, 401, "{claim}");
    }
    for (claim, value) in [("nbf", json!("tomorrow")), ("nbf", json!([1])), ("nbf", json!((1_u64 << 33).to_string())), ("iat", json!(true))]
    {
        let mut claims = good.clone();
        claims[claim] = value;
        assert_eq!(who(&s, &signed(&key, &claims)).await, 401, "{claims}");
    }
    let by_public_key =
        jsonwebtoken::encode(&Header::new(Algorithm::HS256), &good, &EncodingKey::from_secret(key.public_key_raw())).unwrap();
    assert_eq!([who(&s, &by_public_key).await, who(&s, &signed(&next, &good)).await], [401, 401]);
    *keys.lock().unwrap() = published(&next);
    soon("the provider's new key counts", async || who(&s, &signed(&next, &good)).await == jane).await;
    assert_eq!(who(&s, &signed(&key, &good)).await, 401);
}

#[tokio::test]
async fn a_webhook_is_asked_once_about_each_token() {
    let answer = |request: &Request<Bytes>| {
        let (review, user) = (serde_json::from_slice::<Value>(request.body()).unwrap(), json!({"username": "jane", "uid": "7"}));
        match review["spec"]["token"].as_str().unwrap() {
            "good" => reply(&json!({"status": {"authenticated": true, "user": user}})),
            "elsewhere" => reply(&json!({"status": {"authenticated": true, "user": user, "audiences": ["vault"]}})),
            "bad" => reply(&json!({"status": {"authenticated": false, "user": user}})),
            _ => Response::builder().status(500).body(Bytes::new()).unwrap(),
        }
    };
    let webhook = Outside::start(answer, Duration::ZERO).await;
    let token_webhook = Some(TokenWebhookSettings { remote: webhook.remote(), version: "v1".into(), ttl: Duration::from_secs(3_600) });
    let s = Server::guarded(&LocalKv::new(), GuardSettings { token_webhook, refuse_anonymous: true, ..GuardSettings::default() }).await;
    let jane = json!({"username": "jane", "uid": "7", "groups": ["system:authenticated"]});
    for (token, expected, calls) in [("good", jane, 1), ("bad", json!(401), 1), ("elsewhere", json!(401), 1), ("breaks", json!(503), 2)] {
        assert_eq!([&who(&s, token).await, &who(&s, token).await], [&expected; 2]);
        assert_eq!(webhook.asked().len(), calls, "{token}");
    }
    assert_eq!(s.send(Method::GET, "/version", &[("authorization", "")], "").await.0, 401);
}
