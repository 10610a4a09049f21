//! Validates the PKCS #10 request and the issued certificates of a PodCertificateRequest, with
//! kube-apiserver's messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json::{int_at, str_at};
use kontiki_registry::time;
use kontiki_registry::validation::signer::MIN_CERTIFICATE_SECONDS;
use kontiki_tree::Value;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ECDSA_WITH_SHA256,
    OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ECDSA_WITH_SHA512, OID_SIG_ED25519,
};
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::{
    FromDer as _, GeneralName, SubjectPublicKeyInfo, X509Certificate, X509CertificationRequest,
};
use x509_parser::public_key::PublicKey;

const MAX_REQUEST_BYTES: usize = 10 * 1024;
/// How far the start of a certificate's validity may be from this server's clock.
const MAX_CLOCK_SKEW_SECONDS: i64 = 5 * 60;
/// The shortest time between `beginRefreshAt` and either end of the certificate's validity.
const REFRESH_MARGIN_SECONDS: i64 = 10 * 60;
const NOT_PKCS10: &str = "must be a valid PKCS#10 CSR";

/// Checks that `spec.stubPKCS10Request` has a key of a supported type, and is signed with it.
pub(crate) fn validate_stub_request(request: &Value, errors: &mut Errors) {
    let path = Path::new("spec.stubPKCS10Request");
    let der = stub_der(request);
    if der.len() > MAX_REQUEST_BYTES {
        errors.too_long(&path, MAX_REQUEST_BYTES);
    } else if let Err(detail) = check_stub(&der) {
        errors.invalid(&path, "<value omitted>", detail);
    }
}

/// Returns the DER of the stub request. It is empty, and so invalid, if it is not base64.
fn stub_der(request: &Value) -> Vec<u8> {
    let encoded = str_at(request, &["spec", "stubPKCS10Request"]);
    STANDARD.decode(encoded).unwrap_or_default()
}

fn parse_stub(der: &[u8]) -> Result<X509CertificationRequest<'_>, &'static str> {
    match X509CertificationRequest::from_der(der) {
        Ok(([], stub)) => Ok(stub),
        _ => Err(NOT_PKCS10),
    }
}

fn check_stub(der: &[u8]) -> Result<(), &'static str> {
    let stub = parse_stub(der)?;
    let key = &stub.certification_request_info.subject_pki;
    let curve = key.algorithm.parameters().and_then(|any| any.as_oid().ok());
    let is_signed = match key.parsed() {
        Ok(PublicKey::EC(_)) if curve == Some(OID_NIST_EC_P521) => is_signed_with_p521(&stub),
        Ok(PublicKey::EC(_)) if curve != Some(OID_EC_P256) && curve != Some(OID_NIST_EC_P384) => {
            return Err("elliptic public keys must use curve P256, P384, or P521");
        }
        Ok(PublicKey::EC(_)) if stub.signature_algorithm.algorithm == OID_SIG_ECDSA_WITH_SHA512 => {
            return Err("a P256 or P384 key must sign with SHA-256 or SHA-384");
        }
        Ok(PublicKey::RSA(rsa)) if ![3072, 4096].contains(&rsa.key_size()) => {
            return Err("RSA keys must have modulus size 3072 or 4096");
        }
        Ok(PublicKey::EC(_) | PublicKey::RSA(_)) => stub.verify_signature().is_ok(),
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => stub.verify_signature().is_ok(),
        _ => return Err("unknown public key type; supported types are Ed25519, ECDSA, and RSA"),
    };
    if is_signed {
        Ok(())
    } else {
        Err("invalid signature")
    }
}

/// Verifies an ECDSA signature on the curve P-521, which ring, and so x509-parser, lacks.
fn is_signed_with_p521(stub: &X509CertificationRequest<'_>) -> bool {
    let algorithms = [
        (OID_SIG_ECDSA_WITH_SHA256, &digest::SHA256),
        (OID_SIG_ECDSA_WITH_SHA384, &digest::SHA384),
        (OID_SIG_ECDSA_WITH_SHA512, &digest::SHA512),
    ];
    let signed_with = &stub.signature_algorithm.algorithm;
    let Some((_, algorithm)) = algorithms.iter().find(|(oid, _)| oid == signed_with) else {
        return false;
    };
    let info = &stub.certification_request_info;
    // The library refuses a short hash. Leading zeros do not change its value.
    let mut hash = vec![0; digest::SHA512_OUTPUT_LEN - algorithm.output_len()];
    hash.extend(digest::digest(algorithm, info.raw).as_ref());
    let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(&info.subject_pki.subject_public_key.data);
    let signature = p521::ecdsa::Signature::from_der(&stub.signature_value.data);
    let (Ok(key), Ok(signature)) = (key, signature) else {
        return false;
    };
    key.verify_prehash(&hash, &signature).is_ok()
}

/// The field of `status` that is invalid, and why.
type StatusError = (&'static str, String);

fn chain_error(detail: impl Into<String>) -> StatusError {
    ("certificateChain", detail.into())
}

/// Checks that the status of an issued request has a certificate for the requested key, and times
/// that agree with it. `now` is in seconds since the epoch.
pub(crate) fn validate_issued(request: &Value, now: i64, errors: &mut Errors) {
    if let Err((field, detail)) = check_issued(request, now) {
        let value = kontiki_registry::field::excerpt(&request["status"][field]);
        errors.invalid(&Path::new("status").child(field), value, detail);
    }
}

fn check_issued(request: &Value, now: i64) -> Result<(), StatusError> {
    let blocks = pem::parse_many(str_at(request, &["status", "certificateChain"]))
        .map_err(|error| chain_error(format!("is not valid PEM: {error}")))?;
    let mut chain = Vec::new();
    for block in &blocks {
        if block.tag() != "CERTIFICATE" {
            return Err(chain_error(
                "issued certificate chain must consist entirely of CERTIFICATE PEM blocks",
            ));
        }
        let role = if chain.is_empty() {
            "leaf"
        } else {
            "intermediate"
        };
        match parse_x509_certificate(block.contents()) {
            Ok(([], certificate)) => chain.push(certificate),
            _ => {
                return Err(chain_error(format!(
                    "{role} certificate does not parse as valid X.509"
                )));
            }
        }
    }
    let leaf = chain.first().ok_or_else(|| {
        chain_error("issued certificate chain must contain at least one certificate")
    })?;
    check_names(leaf).map_err(chain_error)?;
    let der = stub_der(request);
    let stub = parse_stub(&der).map_err(chain_error)?;
    if !is_same_key(
        &stub.certification_request_info.subject_pki,
        leaf.public_key(),
    ) {
        return Err(chain_error(
            "leaf certificate was not issued to the requested public key",
        ));
    }
    check_times(request, leaf, now)
}

fn is_same_key(a: &SubjectPublicKeyInfo<'_>, b: &SubjectPublicKeyInfo<'_>) -> bool {
    a.algorithm.algorithm == b.algorithm.algorithm && a.subject_public_key == b.subject_public_key
}

fn check_names(leaf: &X509Certificate<'_>) -> Result<(), &'static str> {
    let extension = leaf
        .subject_alternative_name()
        .map_err(|_| "leaf certificate does not parse as valid X.509")?;
    for name in extension
        .iter()
        .flat_map(|names| &names.value.general_names)
    {
        return Err(match *name {
            GeneralName::DNSName("") => "leaf certificate should not contain empty DNSName",
            GeneralName::DNSName(name) if name.contains("..") => {
                "leaf certificate's DNSName should not contain '..'"
            }
            GeneralName::DNSName(name) if name.starts_with('.') || name.ends_with('.') => {
                "leaf certificate's DNSName should not start or end with '.'"
            }
            GeneralName::RFC822Name(address) if !is_email_address(address) => {
                "leaf certificate should not contain invalid EmailAddress"
            }
            _ => continue,
        });
    }
    Ok(())
}

fn is_email_address(address: &str) -> bool {
    address
        .rsplit_once('@')
        .is_some_and(|(local, domain)| !local.is_empty() && !domain.is_empty())
}

fn check_times(request: &Value, leaf: &X509Certificate<'_>, now: i64) -> Result<(), StatusError> {
    let status_time = |field| time::parse(str_at(request, &["status", field])).unwrap_or(0);
    let not_before = leaf.validity().not_before.timestamp();
    let not_after = leaf.validity().not_after.timestamp();
    let refresh_at = status_time("beginRefreshAt");
    let max_seconds = int_at(request, &["spec", "maxExpirationSeconds"]).unwrap_or(0);
    let too_long =
        format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max_seconds})");
    let rules = [
        (
            status_time("notBefore") == not_before,
            "notBefore",
            "must be set to the NotBefore time encoded in the leaf certificate",
        ),
        (
            (not_before - now).abs() < MAX_CLOCK_SKEW_SECONDS,
            "notBefore",
            "must be set to within 5 minutes of kube-apiserver's current time",
        ),
        (
            status_time("notAfter") == not_after,
            "notAfter",
            "must be set to the NotAfter time encoded in the leaf certificate",
        ),
        (
            not_after - not_before >= MIN_CERTIFICATE_SECONDS,
            "certificateChain",
            "leaf certificate lifetime must be >= 1 hour",
        ),
        (
            not_after - not_before <= max_seconds,
            "certificateChain",
            &too_long,
        ),
        (
            refresh_at >= not_before + REFRESH_MARGIN_SECONDS,
            "beginRefreshAt",
            "must be at least 10 minutes after status.notBefore",
        ),
        (
            refresh_at <= not_after - REFRESH_MARGIN_SECONDS,
            "beginRefreshAt",
            "must be at least 10 minutes before status.notAfter",
        ),
    ];
    match rules.into_iter().find(|(holds, ..)| !holds) {
        Some((_, field, detail)) => Err((field, detail.into())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From `openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-521 -sha256`.
    const P521_WITH_SHA256: &str = "\
        MIIBQjCBpQIBADAAMIGbMBAGByqGSM49AgEGBSuBBAAjA4GGAAQBmT80C65/UNRFbN3WHLkZNClwLYfAKN9QT6gO\
        lLchr9Z/BzvkVeOaJRIrg4pLsSSFKNj+z4FrPOsbVAC2A4jlwWkBx7k8DB+H+lSo6Mr3G8X21HgoqyKCWLmgv4ol\
        G1mC3uZncxHfyadebzu1t9AD0MHmZWX91F6fKWGd0Aq9JQ19gVWgADAKBggqhkjOPQQDAgOBiwAwgYcCQgFRwa+u\
        pwpG3SAscr3JD8uR+tS/NytJzixx7cXSc0JiEMP6ubPYgEoVTUNlVU7+lCOzpbVXGgF/ZNP79yVq0sNt+QJBOHfB\
        RF8+Hhb3rKCyWP/5ihsmdY3u6ROrhGL7J6VTTbZQDRurOP+1cUh7MQnUIxqKjBh9soXNcyrhXcblRsQi5Wg=";

    #[test]
    fn p521_signature_is_verified_with_the_digest_that_it_names() {
        let mut der = STANDARD.decode(P521_WITH_SHA256).unwrap();
        assert_eq!(check_stub(&der), Ok(()));
        *der.last_mut().unwrap() ^= 1;
        assert_eq!(check_stub(&der), Err("invalid signature"));
    }
}
