//! PodCertificateRequests: who may request and sign, and what a signer may issue.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use kontiki_registry::time;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use rcgen::{CertificateParams, KeyPair};

use crate::common::Server;
use crate::helpers::assert_rejected;

const GROUP: &str = "certificates.k8s.io";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
const SIGNER: &str = "example.com/s";
const N1: &str = "system:node:n1";
const HOUR: i64 = 3_600;

/// Returns a valid spec for a pod on `node`, with made-up UIDs.
pub(crate) fn request_spec(key: &KeyPair, node: &str) -> Value {
    let stub = CertificateParams::default().serialize_request(key).unwrap();
    json!({
        "signerName": SIGNER,
        "podName": "p",
        "podUID": "1",
        "serviceAccountName": "default",
        "serviceAccountUID": "2",
        "nodeName": node,
        "nodeUID": "3",
        "stubPKCS10Request": STANDARD.encode(stub.der()),
    })
}

fn request(name: &str, mut spec: Value, changes: &Value) -> Value {
    for (field, value) in changes.as_object().unwrap() {
        spec[field] = value.clone();
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

fn conditions(condition_type: &str) -> Value {
    let time = "2026-01-01T00:00:00Z";
    json!([{"type": condition_type, "status": "True", "reason": "Test", "lastTransitionTime": time}])
}

/// Returns a status patch with a certificate for `key`. `start` is relative to now.
fn issue(key: &KeyPair, start: i64, lifetime: i64) -> Value {
    let not_before = jiff::Timestamp::now().as_second() + start;
    let at = |seconds: i64| {
        rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(seconds.cast_unsigned())
    };
    let mut params = CertificateParams::default();
    params.not_before = at(not_before);
    params.not_after = at(not_before + lifetime);
    json!({"status": {
        "conditions": conditions("Issued"),
        "certificateChain": params.self_signed(key).unwrap().pem(),
        "notBefore": time::format(not_before),
        "beginRefreshAt": time::format(not_before + lifetime / 2),
        "notAfter": time::format(not_before + lifetime),
    }})
}

#[tokio::test]
async fn request_must_prove_possession_of_its_key() {
    let server = Server::start().await;
    let spec = request_spec(&KeyPair::generate().unwrap(), "n1");
    let mut forged = STANDARD
        .decode(spec["stubPKCS10Request"].as_str().unwrap())
        .unwrap();
    *forged.last_mut().unwrap() ^= 1;
    for (changes, expected) in [
        (
            json!({"stubPKCS10Request": STANDARD.encode(forged)}),
            "invalid signature",
        ),
        (
            json!({"stubPKCS10Request": "AAAA"}),
            "must be a valid PKCS#10 CSR",
        ),
        (json!({"stubPKCS10Request": "A".repeat(16_000)}), "Too long"),
        (
            json!({"maxExpirationSeconds": 3_599}),
            "must be in the range [3600, 7862400]",
        ),
        (
            json!({"maxExpirationSeconds": 86_401, "signerName": "kubernetes.io/s"}),
            "[3600, 86400]",
        ),
        (
            json!({"unverifiedUserAnnotations": {"plain": ""}}),
            "must be a domain-prefixed key",
        ),
        (json!({"podUID": ""}), "spec.podUID"),
    ] {
        let response = server
            .post(REQUESTS, &request("r", spec.clone(), &changes))
            .await;
        assert_rejected(response, 422, expected);
    }
    let created = server
        .must_create(REQUESTS, request("r", spec, &json!({})))
        .await;
    assert_eq!(created["spec"]["maxExpirationSeconds"], 24 * HOUR);
    let patch = json!({"spec": {"podName": "other"}});
    assert_rejected(
        server.merge_patch(&format!("{REQUESTS}/r"), &patch).await,
        422,
        "immutable",
    );
}

#[tokio::test]
async fn only_the_signer_answers_once_with_a_matching_certificate() {
    let server = Server::start().await;
    let key = KeyPair::generate().unwrap();
    server
        .must_create(REQUESTS, request("r", request_spec(&key, "n1"), &json!({})))
        .await;
    let path = format!("{REQUESTS}/r/status");
    let answer = async |patch| server.send_as("signer", Method::PATCH, &path, patch).await;
    server
        .grant_permission(
            "signer",
            "patch",
            GROUP,
            "podcertificaterequests/status",
            &[],
        )
        .await;
    let denial = json!({"status": {"conditions": conditions("Denied")}});
    assert_rejected(
        answer(denial.clone()).await,
        422,
        "is not permitted to \"sign\"",
    );
    server
        .grant_permission("signer", "sign", GROUP, "signers", &[SIGNER])
        .await;

    let valid = issue(&key, -60, HOUR);
    let with = |field: &str, value: &Value| {
        let mut patch = valid.clone();
        patch["status"][field] = value.clone();
        patch
    };
    let times = &valid["status"];
    for (patch, expected) in [
        (
            issue(&KeyPair::generate().unwrap(), 0, HOUR),
            "not issued to the requested public key",
        ),
        (issue(&key, -600, HOUR), "within 5 minutes"),
        (issue(&key, 0, HOUR - 1), "lifetime must be >= 1 hour"),
        (
            issue(&key, 0, 25 * HOUR),
            "must be <= spec.maxExpirationSeconds (86400)",
        ),
        (
            with("notAfter", &times["beginRefreshAt"]),
            "must be set to the NotAfter time",
        ),
        (
            with("beginRefreshAt", &times["notBefore"]),
            "at least 10 minutes after",
        ),
        (
            with("beginRefreshAt", &times["notAfter"]),
            "at least 10 minutes before",
        ),
        (
            with("beginRefreshAt", &Value::Null),
            "status.beginRefreshAt: Required value",
        ),
        (
            with("certificateChain", &json!("")),
            "at least one certificate",
        ),
        (
            with("conditions", &conditions("Denied")),
            "non-condition status fields must be empty",
        ),
        (
            with("conditions", &conditions("Approved")),
            "Unsupported value",
        ),
        (
            with("conditions", &Value::Null),
            "status is immutable unless transitioning",
        ),
    ] {
        assert_rejected(answer(patch).await, 422, expected);
    }
    let (code, issued) = answer(valid.clone()).await;
    assert_eq!(code, 200, "{issued}");
    assert_rejected(
        answer(denial).await,
        422,
        "immutable after PodCertificateRequest is issued",
    );
}

#[tokio::test]
async fn pod_is_rejected_if_its_certificate_lifetime_is_out_of_range() {
    let server = Server::start().await;
    for (seconds, bound) in [(3_599, ">= 3600"), (7_862_401, "<= 7862400")] {
        let source = json!({"signerName": SIGNER, "keyType": "ED25519", "keyPath": "key", "maxExpirationSeconds": seconds});
        let template = json!({"metadata": {"name": "t"}, "template": {"spec": {
            "containers": [{"name": "c", "image": "i"}],
            "volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}],
        }}});
        let response = server
            .post("/api/v1/namespaces/default/podtemplates", &template)
            .await;
        assert_rejected(
            response,
            422,
            &format!("if provided, maxExpirationSeconds must be {bound}"),
        );
    }
}

/// Creates the node `n1` and a pod on it, and returns a request spec that names them.
async fn create_pod_on_node(server: &Server) -> Value {
    let named = |name: &str| json!({"metadata": {"name": name}});
    let node = server.must_create("/api/v1/nodes", named("n1")).await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = server.must_create(accounts, named("default")).await;
    let source = json!({"signerName": SIGNER, "keyType": "ED25519", "keyPath": "key"});
    let pod = json!({"metadata": {"name": "p"}, "spec": {
        "nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}],
    }});
    let pod = server
        .must_create("/api/v1/namespaces/default/pods", pod)
        .await;
    let mut spec = request_spec(&KeyPair::generate().unwrap(), "n1");
    for (field, object) in [
        ("nodeUID", node),
        ("serviceAccountUID", account),
        ("podUID", pod),
    ] {
        spec[field] = object["metadata"]["uid"].clone();
    }
    spec
}

#[tokio::test]
async fn node_requests_certificates_only_for_its_own_pods() {
    let server = Server::start().await;
    let spec = create_pod_on_node(&server).await;
    let other_node = server
        .must_create("/api/v1/nodes", json!({"metadata": {"name": "n2"}}))
        .await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let admin = server
        .must_create(accounts, json!({"metadata": {"name": "admin"}}))
        .await;
    let create = async |user, name, changes: &Value| {
        server
            .send_as(
                user,
                Method::POST,
                REQUESTS,
                request(name, spec.clone(), changes),
            )
            .await
    };
    let other_signer = json!({"signerName": "example.com/other"});
    let as_n2 = json!({"nodeName": "n2", "nodeUID": other_node["metadata"]["uid"]});
    let as_admin =
        json!({"serviceAccountName": "admin", "serviceAccountUID": admin["metadata"]["uid"]});
    for (user, changes, expected) in [
        (
            "system:node:n2",
            &json!({}),
            "which is not the requesting node",
        ),
        ("system:node:n2", &as_n2, "is not running on node"),
        (N1, &json!({"nodeUID": "x"}), "there is no node"),
        (N1, &json!({"podUID": "x"}), "there is no pod"),
        (
            N1,
            &json!({"serviceAccountUID": "x"}),
            "there is no service account",
        ),
        (N1, &as_admin, "does not use the service account"),
        (N1, &other_signer, "has no podCertificate volume source"),
    ] {
        assert_rejected(create(user, "r", changes).await, 403, expected);
    }
    assert_eq!(create(N1, "r", &json!({})).await.0, 201);
    let verb = "request-podcertificate-signer";
    server
        .grant_permission(N1, verb, GROUP, "signers", &["example.com/other"])
        .await;
    assert_eq!(create(N1, "other", &other_signer).await.0, 201);

    for (user, suffix, expected) in [
        (N1, "/r", 200),
        (N1, "/absent", 404),
        (N1, "?fieldSelector=spec.nodeName%3Dn1", 200),
        (N1, "?fieldSelector=spec.nodeName!%3Dn1", 403),
        (N1, "", 403),
        (N1, "/r/status", 403),
        ("system:node:n2", "/r", 403),
        ("system:node:n2", "?fieldSelector=spec.nodeName%3Dn1", 403),
    ] {
        let path = format!("{REQUESTS}{suffix}");
        let (code, body) = server.send_as(user, Method::GET, &path, Value::Null).await;
        assert_eq!(code, expected, "{user} {suffix}: {body}");
    }
}

#[tokio::test]
async fn old_requests_are_deleted() {
    let first = Server::start().await;
    let spec = request_spec(&KeyPair::generate().unwrap(), "n1");
    let mut old = first
        .must_create(REQUESTS, request("new", spec, &json!({})))
        .await;
    old["metadata"] = json!({
        "name": "old",
        "namespace": "default",
        "uid": "old",
        "creationTimestamp": time::format(jiff::Timestamp::now().as_second() - 16 * 60),
    });
    first.put_in_store("/registry/podcertificaterequests/default/old", &old);

    // A server cleans up when it starts, and then once a minute.
    let second =
        Server::start_with_security(&first.kv, kontiki_apiserver::SecuritySettings::default())
            .await;
    eventually("the old request is deleted", async || {
        second.get(&format!("{REQUESTS}/old")).await.0 == 404
    })
    .await;
    assert_eq!(second.get(&format!("{REQUESTS}/new")).await.0, 200);
}
