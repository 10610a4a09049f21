//! Authentication with externally issued tokens: OpenID Connect (OIDC), AuthenticationConfiguration
//! files, and the token webhook.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Method, Request, Response};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use kontiki_apiserver::{OidcSettings, RemoteSettings, SecuritySettings, TokenWebhookSettings};
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use parking_lot::Mutex;
use rcgen::KeyPair;

use crate::common::Server;
use crate::mock_server::{MockServer, json_response};

/// Returns the user info that a token authenticates as, or the HTTP status code if it is rejected.
async fn whoami(server: &Server, token: &str) -> Value {
    let headers = [
        ("content-type", "application/json"),
        ("authorization", &format!("Bearer {token}")),
    ];
    let (code, _, body) = server
        .send(
            Method::POST,
            "/apis/authentication.k8s.io/v1/selfsubjectreviews",
            &headers,
            "{}",
        )
        .await;
    if code == 201 {
        serde_json::from_slice::<Value>(&body).unwrap()["status"]["userInfo"].take()
    } else {
        json!(code)
    }
}

fn jwks(key: &KeyPair) -> Value {
    let (x, y) = key.public_key_raw()[1..].split_at(32);
    json!({
        "keys": [
            { "kty": "OKP" },
            {
                "kty": "EC",
                "crv": "P-256",
                "x": URL_SAFE_NO_PAD.encode(x),
                "y": URL_SAFE_NO_PAD.encode(y),
            },
        ],
    })
}

fn sign_jwt(key: &KeyPair, claims: &Value) -> String {
    kontiki_proto::jwt::encode(
        &Header::new(Algorithm::ES256),
        claims,
        &EncodingKey::from_ec_der(key.serialized_der()),
    )
    .unwrap()
}

/// Starts a mock OIDC provider that publishes `keys` as its JWKS.
async fn start_oidc_provider(keys: Arc<Mutex<Value>>) -> RemoteSettings {
    let handler = move |request: &Request<Bytes>| {
        let issuer = format!("https://{}", request.headers()["host"].to_str().unwrap());
        match request.uri().path() {
            "/.well-known/openid-configuration" => {
                json_response(&json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")}))
            }
            _ => json_response(&keys.lock()),
        }
    };
    MockServer::start(handler, Duration::ZERO)
        .await
        .remote_settings()
}

#[tokio::test]
async fn authentication_config_maps_claims_and_is_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let staff = start_oidc_provider(Arc::new(jwks(&key).into())).await;
    let robots = start_oidc_provider(Arc::new(jwks(&other_key).into())).await;
    let issuer = |remote: &RemoteSettings| {
        let ca_pem = String::from_utf8_lossy(&remote.tls.ca_pem);
        json!({
            "url": remote.url,
            "certificateAuthority": ca_pem,
            "audiences": ["a", "b"],
            "audienceMatchPolicy": "MatchAny",
        })
    };
    let mut file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthenticationConfiguration",
        "anonymous": { "enabled": true, "conditions": [{ "path": "/livez" }] },
        "jwt": [
            {
                "issuer": issuer(&staff),
                "claimValidationRules": [
                    { "claim": "hd", "requiredValue": "example.com" },
                    { "expression": "claims.?strong.orValue(true)" },
                ],
                "claimMappings": {
                    "username": { "expression": "claims.name + ':staff'" },
                    "groups": { "expression": "claims.roles.split(',')" },
                    "uid": { "claim": "sub" },
                    "extra": [
                        { "key": "example.com/hd", "valueExpression": "claims.hd" },
                        { "key": "example.com/none", "valueExpression": "''" },
                    ],
                },
                "userValidationRules": [{
                    "expression": "user.groups.all(group, !group.startsWith('system:'))",
                }],
            },
            {
                "issuer": issuer(&robots),
                "claimMappings": { "username": { "claim": "sub", "prefix": "robot:" } },
            },
        ],
    });
    let path = dir.path().join("logins");
    std::fs::write(&path, file.to_string()).unwrap();
    let server = Server::start_with_security(
        &LocalKv::new(),
        SecuritySettings {
            authentication: Some(path.clone()),
            ..SecuritySettings::default()
        },
    )
    .await;
    let valid_claims = json!({
        "iss": staff.url,
        "aud": "b",
        "exp": 1_u64 << 34,
        "sub": "7",
        "name": "jane",
        "roles": "devs,ops",
        "hd": "example.com",
    });
    let groups = ["devs", "ops", "system:authenticated"];
    let jane = json!({
        "username": "jane:staff",
        "uid": "7",
        "groups": groups,
        "extra": { "example.com/hd": ["example.com"] },
    });
    assert_eq!(whoami(&server, &sign_jwt(&key, &valid_claims)).await, jane);
    let invalid_claims = json!({
        "iss": robots.url,
        "aud": "c",
        "hd": "x",
        "strong": false,
        "name": 1,
        "sub": null,
        "roles": "system:masters",
    });
    for (claim, value) in invalid_claims.as_object().unwrap() {
        let mut claims = valid_claims.clone();
        claims[claim] = value.clone();
        assert_eq!(
            whoami(&server, &sign_jwt(&key, &claims)).await,
            401,
            "{claim}"
        );
    }
    let robot = sign_jwt(
        &other_key,
        &json!({"iss": robots.url, "aud": "a", "exp": 1_u64 << 34, "sub": "ci"}),
    );
    assert_eq!(whoami(&server, &robot).await["username"], "robot:ci");
    let get_anonymously = async |path| {
        server
            .send(Method::GET, path, &[("authorization", "")], "")
            .await
            .0
    };
    assert_eq!(
        [
            get_anonymously("/livez").await,
            get_anonymously("/version").await
        ],
        [200, 401]
    );

    file["jwt"].as_array_mut().unwrap().pop();
    std::fs::write(&path, file.to_string()).unwrap();
    eventually("tokens of the removed provider are rejected", async || {
        whoami(&server, &robot).await == 401
    })
    .await;
    assert_eq!(whoami(&server, &sign_jwt(&key, &valid_claims)).await, jane);
}

#[tokio::test]
async fn oidc_token_is_accepted_only_with_valid_claims_and_signature() {
    let [key, next_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let keys = Arc::new(Mutex::new(jwks(&key)));
    let provider = start_oidc_provider(keys.clone()).await;
    let oidc = OidcSettings {
        issuer: provider.url.clone(),
        client_id: "kontiki".into(),
        ca_pem: provider.tls.ca_pem,
        username_claim: "email".into(),
        username_prefix: None,
        groups_claim: Some("teams".into()),
        groups_prefix: Some("oidc:".into()),
        required_claims: vec![("hd".into(), "example.com".into())],
        algorithms: vec!["ES256".into()],
    };
    let server = Server::start_with_security(
        &LocalKv::new(),
        SecuritySettings {
            oidc: Some(oidc),
            ..SecuritySettings::default()
        },
    )
    .await;
    let valid_claims = json!({
        "iss": provider.url,
        "aud": ["x", "kontiki"],
        "exp": 1_u64 << 34,
        "email": "jane@example.com",
        "teams": "devs",
        "hd": "example.com",
    });
    let jane =
        json!({"username": "jane@example.com", "groups": ["oidc:devs", "system:authenticated"]});
    assert_eq!(whoami(&server, &sign_jwt(&key, &valid_claims)).await, jane);
    let invalid_claims = json!({
        "iss": "https://127.0.0.1",
        "aud": "x",
        "exp": 1,
        "nbf": 1_u64 << 33,
        "email": "",
        "email_verified": false,
        "hd": null,
        "teams": [1],
    });
    for (claim, value) in invalid_claims.as_object().unwrap() {
        let mut claims = valid_claims.clone();
        claims[claim] = value.clone();
        assert_eq!(
            whoami(&server, &sign_jwt(&key, &claims)).await,
            401,
            "{claim}"
        );
    }
    for (claim, value) in [
        ("nbf", json!("tomorrow")),
        ("nbf", json!([1])),
        ("nbf", json!((1_u64 << 33).to_string())),
        ("iat", json!(true)),
    ] {
        let mut claims = valid_claims.clone();
        claims[claim] = value;
        assert_eq!(
            whoami(&server, &sign_jwt(&key, &claims)).await,
            401,
            "{claims}"
        );
    }
    let hmac_with_public_key = kontiki_proto::jwt::encode(
        &Header::new(Algorithm::HS256),
        &valid_claims,
        &EncodingKey::from_secret(key.public_key_raw()).unwrap(),
    )
    .unwrap();
    assert_eq!(
        [
            whoami(&server, &hmac_with_public_key).await,
            whoami(&server, &sign_jwt(&next_key, &valid_claims)).await
        ],
        [401, 401]
    );
    *keys.lock() = jwks(&next_key);
    eventually("the provider's new key is accepted", async || {
        whoami(&server, &sign_jwt(&next_key, &valid_claims)).await == jane
    })
    .await;
    assert_eq!(whoami(&server, &sign_jwt(&key, &valid_claims)).await, 401);
}

#[tokio::test]
async fn token_webhook_results_are_cached() {
    let handler = |request: &Request<Bytes>| {
        let review = serde_json::from_slice::<Value>(request.body()).unwrap();
        let user = json!({"username": "jane", "uid": "7"});
        match review["spec"]["token"].as_str().unwrap() {
            "good" => json_response(&json!({"status": {"authenticated": true, "user": user}})),
            "elsewhere" => json_response(
                &json!({"status": {"authenticated": true, "user": user, "audiences": ["vault"]}}),
            ),
            "bad" => json_response(&json!({"status": {"authenticated": false, "user": user}})),
            _ => Response::builder().status(500).body(Bytes::new()).unwrap(),
        }
    };
    let webhook = MockServer::start(handler, Duration::ZERO).await;
    let token_webhook = Some(TokenWebhookSettings {
        remote: webhook.remote_settings(),
        version: "v1".into(),
        ttl: Duration::from_secs(3_600),
    });
    let server = Server::start_with_security(
        &LocalKv::new(),
        SecuritySettings {
            token_webhook,
            reject_anonymous: true,
            ..SecuritySettings::default()
        },
    )
    .await;
    let jane = json!({"username": "jane", "uid": "7", "groups": ["system:authenticated"]});
    for (token, expected, calls) in [
        ("good", jane, 1),
        ("bad", json!(401), 1),
        ("elsewhere", json!(401), 1),
        ("breaks", json!(503), 2),
    ] {
        assert_eq!(
            [&whoami(&server, token).await, &whoami(&server, token).await],
            [&expected; 2]
        );
        assert_eq!(webhook.take_requests().len(), calls, "{token}");
    }
    assert_eq!(
        server
            .send(Method::GET, "/version", &[("authorization", "")], "")
            .await
            .0,
        401
    );
}

#[tokio::test]
async fn token_webhook_is_verified_for_its_tls_server_name() {
    let review = json!({"status": {"authenticated": true, "user": {"username": "jane"}}});
    let webhook = MockServer::start(move |_| json_response(&review), Duration::ZERO).await;
    for (name, is_accepted) in [("outside.default.svc", true), ("other.invalid", false)] {
        let mut remote = webhook.remote_settings();
        remote.dial.server_name = Some(name.try_into().unwrap());
        let token_webhook = Some(TokenWebhookSettings {
            remote,
            version: "v1".into(),
            ttl: Duration::ZERO,
        });
        let settings = SecuritySettings {
            token_webhook,
            ..SecuritySettings::default()
        };
        let server = Server::start_with_security(&LocalKv::new(), settings).await;
        assert_eq!(
            whoami(&server, "t").await["username"] == "jane",
            is_accepted,
            "{name}"
        );
    }
}
