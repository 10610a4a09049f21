//! Tests of the `podCertificate` and `clusterTrustBundle` sources of projected volumes.

use std::os::unix::fs::MetadataExt as _;

use kontiki_base::env::WallMs;
use kontiki_model::meta;
use serde_json::{Value, json};

use super::{Fixture, PodCertificates};
use crate::volumes::trust_bundle::encode_pem;

const HOUR: i64 = 3_600;

/// Returns a PEM block with this content. The agent does not parse certificates.
fn certificate(content: &str) -> String {
    String::from_utf8(encode_pem("CERTIFICATE", [content.into()])).unwrap()
}

fn condition(condition_type: &str) -> Value {
    json!([{"type": condition_type, "status": "True", "reason": "Policy", "message": "no"}])
}

/// Returns the status of a certificate that is valid for two hours from `start`, and should be
/// refreshed after one.
fn issued(content: &str, start: i64) -> Value {
    let time = |seconds: i64| meta::rfc3339(WallMs(seconds * 1_000));
    json!({
        "conditions": condition("Issued"),
        "certificateChain": format!("a comment\n{}", certificate(content)),
        "beginRefreshAt": time(start + HOUR),
        "notAfter": time(start + 2 * HOUR),
    })
}

impl Fixture {
    async fn with_pod_certificate(first_status: Value) -> Self {
        let source = json!({
            "signerName": "example.com/s",
            "keyType": "ED25519",
            "maxExpirationSeconds": 2 * HOUR,
            "credentialBundlePath": "bundle",
            "keyPath": "key",
            "certificateChainPath": "chain",
        });
        let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": source}]}});
        let mut fixture = Self::new(json!([volume])).await;
        fixture.pod.spec.as_mut().unwrap().node_name = Some("n".into());
        fixture.put_object("nodes//n", json!({"metadata": {"uid": "node-uid"}}));
        fixture.put_object(
            "serviceaccounts/d/default",
            json!({"metadata": {"uid": "sa-uid"}}),
        );
        fixture.answer_with(first_status);
        fixture
    }

    fn answer_with(&self, status: Value) {
        self.server.state().certificate_status = status;
    }

    fn request_count(&self) -> usize {
        self.server.state().certificate_requests
    }

    fn warning_reasons(&self) -> Vec<String> {
        let warnings = self.certificates.take_warnings("u");
        warnings.into_iter().map(|(reason, _)| reason).collect()
    }
}

#[tokio::test]
async fn certificate_is_refreshed_with_a_new_key_when_the_signer_says() {
    let fixture = Fixture::with_pod_certificate(issued("first", 0)).await;
    fixture.prepare().await;
    let request = fixture.server.state().objects["podcertificaterequests/d/req-1"].clone();
    assert_eq!(request["spec"]["maxExpirationSeconds"], 2 * HOUR);
    let first_key = fixture.read("v/key");
    assert_eq!(fixture.read("v/chain"), certificate("first"));
    assert_eq!(
        fixture.read("v/bundle"),
        first_key.clone() + &certificate("first")
    );

    fixture.answer_with(issued("second", HOUR));
    fixture.refresh_after(3_500).await;
    assert_eq!(fixture.request_count(), 1);
    fixture.refresh_after(500).await;
    assert_eq!(fixture.read("v/chain"), certificate("second"));
    assert_ne!(fixture.read("v/key"), first_key);
    assert_eq!(fixture.warning_reasons(), [""; 0]);
    fixture.remove().await;
}

#[tokio::test]
async fn slow_signer_is_reported_and_a_deleted_request_is_repeated() {
    let fixture = Fixture::with_pod_certificate(issued("first", 0)).await;
    fixture.prepare().await;
    fixture.answer_with(json!({}));
    fixture.refresh_after(4_600).await;
    fixture.refresh_after(60).await;
    assert_eq!(fixture.warning_reasons(), ["CertificateOverdueForRefresh"]);
    fixture.refresh_after(3_000).await;
    assert_eq!(fixture.warning_reasons(), ["CertificateExpired"]);
    assert_eq!(fixture.read("v/chain"), certificate("first"));
    assert_eq!(fixture.request_count(), 2);

    fixture
        .server
        .state()
        .objects
        .remove("podcertificaterequests/d/req-2");
    fixture.answer_with(issued("second", 2 * HOUR));
    fixture.refresh_after(60).await;
    fixture.refresh_after(60).await;
    assert_eq!(fixture.read("v/chain"), certificate("second"));
    fixture.remove().await;
}

#[tokio::test]
async fn denial_is_final() {
    let fixture = Fixture::with_pod_certificate(json!({"conditions": condition("Denied")})).await;
    for _ in 0..2 {
        let error = fixture.try_prepare().await.unwrap_err().to_string();
        assert!(error.contains(r#"was denied, reason="Policy""#), "{error}");
    }
    assert_eq!(fixture.request_count(), 1);
    assert_eq!(fixture.warning_reasons(), ["Denied"]);
    fixture.remove().await;
}

#[tokio::test]
async fn restarted_agent_keeps_the_files_until_a_new_certificate_is_issued() {
    let mut fixture = Fixture::with_pod_certificate(issued("first", 0)).await;
    fixture.prepare().await;
    let bundle = fixture.read("v/bundle");
    fixture.certificates = PodCertificates::default();
    fixture.answer_with(json!({}));
    fixture.prepare().await;
    assert_eq!(fixture.read("v/bundle"), bundle);
    fixture.refresh_after(700).await;
    assert_eq!(fixture.warning_reasons(), ["CertificateOverdueForRefresh"]);

    let key = "podcertificaterequests/d/req-2";
    fixture.server.state().objects.get_mut(key).unwrap()["status"] = issued("second", 0);
    fixture.refresh_after(60).await;
    assert_eq!(fixture.read("v/chain"), certificate("second"));
    fixture.remove().await;
}

#[tokio::test]
async fn restarted_agent_reports_the_expiry_of_a_mounted_certificate() {
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(1970, 1, 2);
    let leaf = params
        .self_signed(&rcgen::KeyPair::generate().unwrap())
        .unwrap();
    let mut status = issued("", 0);
    status["certificateChain"] = json!(leaf.pem());
    let mut fixture = Fixture::with_pod_certificate(status).await;
    fixture.prepare().await;
    fixture.certificates = PodCertificates::default();
    fixture.answer_with(json!({}));
    fixture.refresh_after(86_401).await;
    assert_eq!(fixture.warning_reasons(), ["CertificateExpired"]);
    fixture.remove().await;
}

#[tokio::test]
async fn pod_can_mount_more_than_a_hundred_trust_bundles() {
    let volume = |index: usize| {
        let source = json!({"clusterTrustBundle": {"name": format!("b{index}"), "path": "ca"}});
        json!({"name": format!("v{index}"), "projected": {"sources": [source]}})
    };
    let fixture = Fixture::new((0..110).map(volume).collect()).await;
    let content = |index: usize| certificate(&index.to_string());
    for index in 0..110 {
        let bundle = json!({"spec": {"trustBundle": content(index)}});
        fixture.put_object(&format!("clustertrustbundles//b{index}"), bundle);
    }
    fixture.prepare().await;
    for index in 0..110 {
        assert_eq!(fixture.read(&format!("v{index}/ca")), content(index));
    }
    fixture.remove().await;
}

/// Returns the content of the file for a source, or the error.
async fn project_bundles(mut source: Value) -> Result<String, String> {
    source["path"] = json!("ca");
    let projected = json!({"defaultMode": 0o440, "sources": [{"clusterTrustBundle": source}]});
    let fixture = Fixture::new(json!([{"name": "v", "projected": projected}])).await;
    for (name, contents) in [("old", ["b", "a"]), ("new", ["c", "b"])] {
        let bundle = json!({
            "metadata": {"name": name, "uid": name, "labels": {"age": name}},
            "spec": {"trustBundle": contents.map(certificate).join("a comment\n")},
        });
        fixture.put_object(&format!("clustertrustbundles//{name}"), bundle.clone());
        fixture
            .server
            .state()
            .log
            .push(("clustertrustbundles", bundle, false));
    }
    let result = fixture.try_prepare().await.map(|()| {
        let mode = std::fs::metadata(fixture.volume("v/ca")).unwrap().mode();
        assert_eq!(mode & 0o777, 0o440);
        fixture.read("v/ca")
    });
    fixture.remove().await;
    result.map_err(|error| error.to_string())
}

#[tokio::test]
async fn trust_bundles_are_selected_and_merged() {
    let by_label = |age: &str, optional: bool| {
        let selector = json!({"matchLabels": {"age": age}});
        json!({"signerName": "example.com/s", "labelSelector": selector, "optional": optional})
    };
    for (source, expected) in [
        (json!({"name": "old"}), Some("ab")),
        (json!({"name": "absent"}), None),
        (json!({"name": "absent", "optional": true}), Some("")),
        (
            json!({"signerName": "example.com/s", "labelSelector": {}}),
            Some("abc"),
        ),
        (json!({"signerName": "example.com/s"}), None),
        (
            json!({"signerName": "example.com/s", "optional": true}),
            Some(""),
        ),
        (by_label("new", false), Some("bc")),
        (by_label("absent", false), None),
        (by_label("absent", true), Some("")),
    ] {
        let to_pem = |letters: &str| {
            letters
                .chars()
                .map(|c| certificate(&c.to_string()))
                .collect()
        };
        let result = project_bundles(source.clone()).await;
        assert_eq!(
            result.clone().ok(),
            expected.map(to_pem),
            "{source}: {result:?}"
        );
    }
}
