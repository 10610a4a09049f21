//! Signing requests, from the question to a client that logs in with the answer.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use kontiki_apiserver::{GuardSettings, Guards, SigningSettings};
use kontiki_mvcc::LocalKv;
use kontiki_registry::signing::{CLIENT, GROUP, NODE_CLIENT};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use crate::common::Server;
use crate::guarded::soon;

const ALL: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

fn signer(store_trusts_it: bool) -> GuardSettings {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let cert_pem = params.self_signed(&key).unwrap().pem().into_bytes();
    let store_ca_pem = if store_trusts_it { cert_pem.clone() } else { Vec::new() };
    let signing = SigningSettings { cert_pem, key_pem: key.serialize_pem().into(), duration: Duration::from_secs(86_400), store_ca_pem };
    GuardSettings { signing: Some(signing), ..GuardSettings::default() }
}

/// A request for a user with one group or two, and its key. It wishes to be an authority.
fn request(name: &str, signer: &str, user: &str, groups: &[&str]) -> (Value, String) {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, user);
    for (kind, group) in [DnType::OrganizationName, DnType::CustomDnType(vec![2, 5, 4, 10])].into_iter().zip(groups) {
        params.distinguished_name.push(kind, *group);
    }
    let pem = STANDARD.encode(params.serialize_request(&key).unwrap().pem().unwrap());
    let spec = json!({"request": pem, "signerName": signer, "usages": ["client auth"], "expirationSeconds": 3_600});
    (json!({"metadata": {"name": name}, "spec": spec}), key.serialize_pem())
}

fn says(kind: &str) -> Value {
    json!({"status": {"conditions": [{"type": kind, "status": "True"}]}})
}

async fn status(s: &Server, name: &str) -> Value {
    s.get(&format!("{ALL}/{name}")).await.1["status"].take()
}

#[tokio::test]
async fn who_is_approved_by_somebody_who_may_logs_in_with_all_groups() {
    let s = Server::guarded(&LocalKv::new(), signer(false)).await;
    assert_eq!(s.post(ALL, &request("root", CLIENT, "jane", &["devs", "system:masters"]).0).await.0, 403);
    let (asked, key) = request("jane", CLIENT, "jane", &["devs", "ops"]);
    s.must(ALL, asked).await;
    let (approval, through_status) = (format!("{ALL}/jane/approval"), format!("{ALL}/jane/status"));
    s.entitle("bob", "patch", GROUP, "*", &[]).await;
    assert_eq!(s.by("bob", Method::PATCH, &approval, says("Approved")).await.0, 403);
    assert_eq!(s.merge(&through_status, &says("Approved")).await.0, 422, "a signer does not approve");
    s.entitle("bob", "approve", GROUP, "signers", &["kubernetes.io/*"]).await;
    assert_eq!(s.by("bob", Method::PATCH, &through_status, says("Failed")).await.0, 403, "an approver does not sign");
    assert_eq!(s.by("bob", Method::PATCH, &approval, says("Approved")).await.0, 200);
    soon("it is issued", async || status(&s, "jane").await["certificate"].is_string()).await;
    assert_eq!(s.merge(&approval, &says("Denied")).await.0, 422);
    assert_eq!(s.merge(&through_status, &json!({"status": {"certificate": "eA=="}})).await.0, 422);

    let issued = String::from_utf8(STANDARD.decode(status(&s, "jane").await["certificate"].as_str().unwrap()).unwrap()).unwrap();
    let der = pem::parse(&issued).unwrap();
    let (_, parsed) = x509_parser::parse_x509_certificate(der.contents()).unwrap();
    assert_eq!((parsed.is_ca(), parsed.validity().not_after.timestamp() - parsed.validity().not_before.timestamp()), (false, 3_900));
    let who =
        Request::post("https://localhost/apis/authentication.k8s.io/v1/selfsubjectreviews").header("content-type", "application/json");
    let answer = s.open(who.body("{}".into()).unwrap(), Some((issued, key))).await.into_body().collect().await.unwrap().to_bytes();
    let answer: Value = serde_json::from_slice(&answer).unwrap();
    assert_eq!(answer["status"]["userInfo"], json!({"username": "jane", "groups": ["devs", "ops", "system:authenticated"]}));
}

#[tokio::test]
async fn a_node_renews_its_own_certificate_and_old_requests_go() {
    let (s, node) = (Server::guarded(&LocalKv::new(), signer(false)).await, "system:node:n1");
    s.entitle(node, "create", GROUP, "certificatesigningrequests/selfnodeclient", &[]).await;
    for (name, user, group, code) in
        [("another", "system:node:n2", "system:nodes", 403), ("greedy", node, "system:masters", 201), ("own", node, "system:nodes", 201)]
    {
        assert_eq!(s.by(node, Method::POST, ALL, request(name, NODE_CLIENT, user, &[group]).0).await.0, code, "{name}");
    }
    soon("its own is issued", async || status(&s, "own").await["certificate"].is_string()).await;
    assert_eq!(status(&s, "greedy").await, json!({}));
    assert_eq!(s.merge(&format!("{ALL}/greedy/approval"), &says("Approved")).await.0, 200);
    soon("the signer refuses it", async || status(&s, "greedy").await["conditions"][1]["type"] == "Failed").await;

    let old = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "old", "creationTimestamp": "2020-01-01T00:00:00Z"}});
    let put = kontiki_base::kv::PutReq {
        key: "/registry/certificatesigningrequests/old".into(),
        value: old.to_string().into(),
        ..Default::default()
    };
    let before = s.kv.revisions().revision;
    s.kv.apply(&kontiki_mvcc::Command::Put(put)).unwrap().reply.unwrap();
    let mut changes = s.watch(&format!("{ALL}?watch=1&resourceVersion={before}")).await;
    assert_eq!([changes.event().await.0, changes.event().await.0], ["ADDED", "DELETED"]);
}

#[tokio::test]
async fn the_authority_of_the_store_is_no_signer() {
    assert!(Guards::open(signer(true)).await.err().unwrap().to_string().contains("the store trusts it"));
}

#[tokio::test]
async fn status_certificate_must_be_x509_in_pem() {
    let s = Server::start().await;
    s.must(ALL, request("jane", "example.com/signer", "jane", &[]).0).await;
    let (certificate, key) = s.pki.issue("jane", &[]);
    for (text, code) in [
        ("no PEM".to_owned(), 422),
        (pem::encode(&pem::Pem::new("CERTIFICATE", *b"no DER")), 422),
        (format!("{certificate}{key}"), 422),
        (certificate.replacen("-----\n", "-----\nName: value\n\n", 1), 422),
        (format!("before\n{certificate}between\n{}after", s.pki.ca_pem()), 200),
    ] {
        let (answered, answer) = s.merge(&format!("{ALL}/jane/status"), &json!({"status": {"certificate": STANDARD.encode(&text)}})).await;
        assert_eq!(answered, code, "{text}: {answer}");
    }
}
