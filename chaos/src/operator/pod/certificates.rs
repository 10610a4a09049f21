//! Stands in for cert-manager, from which Kubebuilder's manifests request their webhooks'
//! certificates. It cannot run in a cluster whose pods are simulated.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::services::client_configs;
use crate::check::kube::str_at;
use crate::manifests::namespace_of;

const INJECT_FROM_CERTIFICATE: &str = "cert-manager.io/inject-ca-from";
const INJECT_FROM_SECRET: &str = "cert-manager.io/inject-ca-from-secret";

/// Replaces cert-manager's objects with a self-signed Secret for each Certificate, and sets the CA
/// bundles that refer to it.
pub(crate) fn issue(objects: &mut Vec<Value>) -> Result<()> {
    let is_request = |o: &mut Value| str_at(o, "/apiVersion").starts_with("cert-manager.io/");
    let requests: Vec<Value> = objects.extract_if(.., is_request).collect();
    for certificate in requests.iter().filter(|o| o["kind"] == "Certificate") {
        let secret = to_secret(certificate)
            .with_context(|| format!("cannot issue Certificate {}", key_of(certificate)))?;
        let wants_bundle = |object: &&mut Value| {
            let annotations = &object["metadata"]["annotations"];
            annotations[INJECT_FROM_CERTIFICATE] == key_of(certificate)
                || annotations[INJECT_FROM_SECRET] == key_of(&secret)
        };
        let configs = objects.iter_mut().filter(wants_bundle);
        for config in configs.flat_map(client_configs).filter(|c| c.is_object()) {
            config["caBundle"] = secret["data"]["ca.crt"].clone();
        }
        objects.push(secret);
    }
    Ok(())
}

fn key_of(object: &Value) -> String {
    let name = str_at(object, "/metadata/name");
    format!("{}/{name}", namespace_of(object))
}

fn to_secret(certificate: &Value) -> Result<Value> {
    let spec = &certificate["spec"];
    let names: Option<Vec<String>> = serde_json::from_value(spec["dnsNames"].clone())?;
    let issued = rcgen::generate_simple_self_signed(names.unwrap_or_default())?;
    let cert = STANDARD.encode(issued.cert.pem());
    let key = STANDARD.encode(issued.signing_key.serialize_pem());
    Ok(json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": spec["secretName"], "namespace": namespace_of(certificate)},
        "data": {"ca.crt": cert, "tls.crt": cert, "tls.key": key},
    }))
}
