//! A signer of pod certificates. All keys are Ed25519, whose signatures need no randomness, so a
//! run stays reproducible.

use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::env::WallMs;
use kontiki_client::api::{Scope, key_of};
use kontiki_client::{ApiError, Client};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};

/// The name under which pods request certificates from this signer.
pub const SIGNER_NAME: &str = "sim.kontiki.dev/pods";

/// The shortest lifetime and the earliest renewal that the API allows.
const LIFETIME_SECONDS: i64 = 3_600;
const REFRESH_AFTER_SECONDS: i64 = 600;

/// An Ed25519 key in PKCS #8 whose seed is all zeros.
const CA_KEY: &str = "MC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Issues a certificate for each PodCertificateRequest that has no answer.
///
/// # Errors
/// Fails if a request to the API fails.
///
/// # Panics
/// Panics if the API server has stored a request that cannot be signed.
pub async fn sign_pending(client: &Client) -> Result<(), ApiError> {
    let kind = Kind::PodCertificateRequest;
    let (_, requests) = client.list(kind, &Scope::default()).await?;
    for request in requests {
        let request: Value = request.parse()?;
        if request["status"]["certificateChain"].is_null() {
            let status = issue(&request).expect("a stored request should be valid");
            let patch = json!({ "status": status });
            client
                .patch(kind, &key_of(&request), "status", PatchType::Merge, &patch)
                .await?;
        }
    }
    Ok(())
}

/// Returns the status of an issued request. The certificate is valid from the request's creation.
fn issue(request: &Value) -> anyhow::Result<Value> {
    let created = serde_json::from_value(request["metadata"]["creationTimestamp"].clone())?;
    let start = meta::millis(&created) / 1_000;
    let x509_time = |offset: i64| {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs((start + offset).cast_unsigned())
    };
    let api_time = |offset: i64| meta::time(WallMs((start + offset) * 1_000));
    let stub = request["spec"]["stubPKCS10Request"].as_str();
    let stub = STANDARD.decode(stub.context("no stubPKCS10Request")?)?;
    let mut leaf = CertificateSigningRequestParams::from_der(&stub.into())?;
    leaf.params.not_before = x509_time(0);
    leaf.params.not_after = x509_time(LIFETIME_SECONDS);
    let ca_key = KeyPair::try_from(STANDARD.decode(CA_KEY)?)?;
    let certificate = leaf.signed_by(&Issuer::new(CertificateParams::default(), ca_key))?;
    Ok(json!({
        "conditions": [{
            "type": "Issued",
            "status": "True",
            "reason": "Signed",
            "lastTransitionTime": api_time(0),
        }],
        "certificateChain": certificate.pem(),
        "notBefore": api_time(0),
        "beginRefreshAt": api_time(REFRESH_AFTER_SECONDS),
        "notAfter": api_time(LIFETIME_SECONDS),
    }))
}
