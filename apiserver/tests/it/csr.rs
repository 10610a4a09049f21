//! CertificateSigningRequests (CSRs): creation, approval, signing, and authentication with the
//! issued certificate.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use kontiki_apiserver::{SecurityConfig, SecuritySettings, SigningSettings};
use kontiki_mvcc::LocalKv;
use kontiki_registry::csr::{API_CLIENT_SIGNER, GROUP, KUBELET_CLIENT_SIGNER};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

use crate::common::Server;
use crate::mock_server::MockServer;

const CSRS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

fn signer_settings(is_store_ca: bool) -> SecuritySettings {
    let mut params = CertificateParams::default();
    let key = KeyPair::generate().unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let cert_pem = params.self_signed(&key).unwrap().pem().into_bytes();
    let store_ca_pem = if is_store_ca {
        cert_pem.clone()
    } else {
        Vec::new()
    };
    let signing = SigningSettings {
        cert_pem,
        key_pem: key.serialize_pem().into(),
        duration: Duration::from_secs(86_400),
        store_ca_pem,
    };
    SecuritySettings {
        signing: Some(signing),
        ..SecuritySettings::default()
    }
}

/// Returns a CSR for a user with up to two groups, and its private key. The CSR requests a CA
/// certificate, which the signer must not issue.
fn new_csr(name: &str, signer: &str, user: &str, groups: &[&str]) -> (Value, String) {
    let mut params = CertificateParams::default();
    let key = KeyPair::generate().unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, user);
    for (kind, group) in [
        DnType::OrganizationName,
        DnType::CustomDnType(vec![2, 5, 4, 10]),
    ]
    .into_iter()
    .zip(groups)
    {
        params.distinguished_name.push(kind, *group);
    }
    let pem = STANDARD.encode(params.serialize_request(&key).unwrap().pem().unwrap());
    let spec = json!({
        "request": pem,
        "signerName": signer,
        "usages": ["client auth"],
        "expirationSeconds": 3_600,
    });
    (
        json!({"metadata": {"name": name}, "spec": spec}),
        key.serialize_pem(),
    )
}

fn condition_patch(condition_type: &str) -> Value {
    json!({"status": {"conditions": [{"type": condition_type, "status": "True"}]}})
}

async fn csr_status(server: &Server, name: &str) -> Value {
    server.get(&format!("{CSRS}/{name}")).await.1["status"].take()
}

#[tokio::test]
async fn approved_csr_yields_a_certificate_with_all_groups() {
    let server = Server::start_with_security(&LocalKv::new(), signer_settings(false)).await;
    assert_eq!(
        server
            .post(
                CSRS,
                &new_csr(
                    "root",
                    API_CLIENT_SIGNER,
                    "jane",
                    &["devs", "system:masters"]
                )
                .0
            )
            .await
            .0,
        403
    );
    let (csr, key) = new_csr("jane", API_CLIENT_SIGNER, "jane", &["devs", "ops"]);
    server.must_create(CSRS, csr).await;
    let approval_path = format!("{CSRS}/jane/approval");
    let status_path = format!("{CSRS}/jane/status");
    server
        .grant_permission("bob", "patch", GROUP, "*", &[])
        .await;
    assert_eq!(
        server
            .send_as(
                "bob",
                Method::PATCH,
                &approval_path,
                condition_patch("Approved")
            )
            .await
            .0,
        403
    );
    assert_eq!(
        server
            .merge_patch(&status_path, &condition_patch("Approved"))
            .await
            .0,
        422,
        "approval through the status subresource must fail"
    );
    server
        .grant_permission("bob", "approve", GROUP, "signers", &["kubernetes.io/*"])
        .await;
    assert_eq!(
        server
            .send_as(
                "bob",
                Method::PATCH,
                &status_path,
                condition_patch("Failed")
            )
            .await
            .0,
        403,
        "an approver must not be able to act as the signer"
    );
    assert_eq!(
        server
            .send_as(
                "bob",
                Method::PATCH,
                &approval_path,
                condition_patch("Approved")
            )
            .await
            .0,
        200
    );
    eventually("the certificate is issued", async || {
        csr_status(&server, "jane").await["certificate"].is_string()
    })
    .await;
    assert_eq!(
        server
            .merge_patch(&approval_path, &condition_patch("Denied"))
            .await
            .0,
        422
    );
    assert_eq!(
        server
            .merge_patch(&status_path, &json!({"status": {"certificate": "eA=="}}))
            .await
            .0,
        422
    );

    let issued = String::from_utf8(
        STANDARD
            .decode(
                csr_status(&server, "jane").await["certificate"]
                    .as_str()
                    .unwrap(),
            )
            .unwrap(),
    )
    .unwrap();
    let der = pem::parse(&issued).unwrap();
    let (_, parsed) = x509_parser::parse_x509_certificate(der.contents()).unwrap();
    assert_eq!(
        (
            parsed.is_ca(),
            parsed.validity().not_after.timestamp() - parsed.validity().not_before.timestamp()
        ),
        (false, 3_900)
    );
    let whoami =
        Request::post("https://localhost/apis/authentication.k8s.io/v1/selfsubjectreviews")
            .header("content-type", "application/json");
    let response = server
        .send_streaming(whoami.body("{}".into()).unwrap(), Some((issued, key)))
        .await
        .into_body()
        .collect()
        .await
        .unwrap()
        .to_bytes();
    let response: Value = serde_json::from_slice(&response).unwrap();
    assert_eq!(
        response["status"]["userInfo"],
        json!({"username": "jane", "groups": ["devs", "ops", "system:authenticated"]})
    );
}

#[tokio::test]
async fn node_renews_its_own_certificate_and_old_csrs_are_deleted() {
    let server = Server::start_with_security(&LocalKv::new(), signer_settings(false)).await;
    let node = "system:node:n1";
    server
        .grant_permission(
            node,
            "create",
            GROUP,
            "certificatesigningrequests/selfnodeclient",
            &[],
        )
        .await;
    for (name, user, group, code) in [
        ("another", "system:node:n2", "system:nodes", 403),
        ("greedy", node, "system:masters", 201),
        ("own", node, "system:nodes", 201),
    ] {
        assert_eq!(
            server
                .send_as(
                    node,
                    Method::POST,
                    CSRS,
                    new_csr(name, KUBELET_CLIENT_SIGNER, user, &[group]).0
                )
                .await
                .0,
            code,
            "{name}"
        );
    }
    eventually("the node's own certificate is issued", async || {
        csr_status(&server, "own").await["certificate"].is_string()
    })
    .await;
    assert_eq!(csr_status(&server, "greedy").await, json!({}));
    assert_eq!(
        server
            .merge_patch(
                &format!("{CSRS}/greedy/approval"),
                &condition_patch("Approved")
            )
            .await
            .0,
        200
    );
    eventually("the signer marks the CSR as failed", async || {
        csr_status(&server, "greedy").await["conditions"][1]["type"] == "Failed"
    })
    .await;

    let old = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": { "name": "old", "creationTimestamp": "2020-01-01T00:00:00Z" },
    });
    let before = server.kv.revisions().revision;
    server.put_in_store("/registry/certificatesigningrequests/old", &old);
    let mut watch = server
        .watch(&format!("{CSRS}?watch=1&resourceVersion={before}"))
        .await;
    assert_eq!(
        [watch.next_event().await.0, watch.next_event().await.0],
        ["ADDED", "DELETED"]
    );
}

#[tokio::test]
async fn store_ca_is_rejected_as_csr_signer() {
    assert!(
        SecurityConfig::open(signer_settings(true))
            .await
            .err()
            .unwrap()
            .to_string()
            .contains("the store trusts this CA")
    );
}

#[tokio::test]
async fn status_certificate_must_be_x509_in_pem() {
    let server = Server::start().await;
    server
        .must_create(CSRS, new_csr("jane", "example.com/signer", "jane", &[]).0)
        .await;
    let (certificate, key) = server.pki.issue("jane", &[]);
    for (text, code) in [
        ("no PEM".to_owned(), 422),
        (pem::encode(&pem::Pem::new("CERTIFICATE", *b"no DER")), 422),
        (format!("{certificate}{key}"), 422),
        (
            certificate.replacen("-----\n", "-----\nName: value\n\n", 1),
            422,
        ),
        (
            format!("before\n{certificate}between\n{}after", server.pki.ca_pem()),
            200,
        ),
    ] {
        let (actual_code, response) = server
            .merge_patch(
                &format!("{CSRS}/jane/status"),
                &json!({"status": {"certificate": STANDARD.encode(&text)}}),
            )
            .await;
        assert_eq!(actual_code, code, "{text}: {response}");
    }
}

#[tokio::test]
async fn webhook_can_refuse_automatic_approval_and_signing() {
    let server = Server::start_with_security(&LocalKv::new(), signer_settings(false)).await;
    let node = "system:node:n1";
    let permission = "certificatesigningrequests/selfnodeclient";
    server
        .grant_permission(node, "create", GROUP, permission, &[])
        .await;
    let backend = MockServer::start_webhook(
        |request| json!({"allowed": request["name"] != request["subResource"]}),
    )
    .await;
    let webhook = json!({
        "name": "w.test.io",
        "clientConfig": backend.client_config("/"),
        "rules": [{
            "operations": ["UPDATE"],
            "apiGroups": [GROUP],
            "apiVersions": ["v1"],
            "resources": ["certificatesigningrequests/*"],
        }],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    });
    server
        .register_webhooks("ValidatingWebhookConfiguration", "w", &[webhook])
        .await;
    // The controller takes them in this order.
    for name in ["approval", "status", "z"] {
        let (request, _) = new_csr(name, KUBELET_CLIENT_SIGNER, node, &["system:nodes"]);
        assert_eq!(
            server.send_as(node, Method::POST, CSRS, request).await.0,
            201
        );
    }
    eventually("the last certificate is issued", async || {
        csr_status(&server, "z").await["certificate"].is_string()
    })
    .await;
    assert_eq!(csr_status(&server, "approval").await, json!({}));
    assert!(csr_status(&server, "status").await["certificate"].is_null());
}
