//! Rules of certificate signing requests and of API services.

use std::collections::BTreeSet;

use base64::Engine as _;
use serde_json::Value;

use super::{OPEN, Rules, SelectableField};
use crate::field::{Errors, Path};
use crate::val::{copy, str_at};
use crate::validate::names::{self, NameRule};
use crate::validate::part::Part;

/// CertificateSigningRequests.
pub const SIGNING_REQUEST: Rules = Rules {
    validate: request,
    validate_update: |new, old, e| e.immutable(&Path::new("spec"), &new["spec"], &old["spec"]),
    prepare_update: |new, old| copy(new, old, &["spec"]),
    fields: SIGNING_FIELDS,
    ..OPEN
};

const SIGNING_FIELDS: &[SelectableField] = &[("spec.signerName", |c| str_at(c, &["spec", "signerName"]).into())];

/// APIServices.
pub const API_SERVICE: Rules = Rules { name: NameRule::PathSegment, validate: api_service, ..OPEN };

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// The shortest life that can be asked for.
const MIN_SECONDS: i64 = 600;

fn request(c: &Value, e: &mut Errors) {
    let spec = Part::of(c, "spec");
    let (pem, usages, signer, life) = (spec.get("request"), spec.get("usages"), spec.get("signerName"), spec.get("expirationSeconds"));
    if let Err(why) = is_request(pem.text()) {
        e.invalid(&pem.path, pem.v.clone(), why);
    }
    if usages.list().is_empty() {
        usages.required(e, "");
    }
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        usage.one_of_if_set(e, USAGES);
        if !seen.insert(usage.text()) {
            usage.duplicate(e);
        }
    }
    signer_name(&signer, e);
    if signer.text() == "kubernetes.io/legacy-unknown" {
        signer.invalid(e, "the legacy signerName is not allowed via this API version");
    }
    if life.int().is_some_and(|n| n < MIN_SECONDS) {
        life.invalid(e, format!("may not specify a duration less than {MIN_SECONDS} seconds (10 minutes)"));
    }
}

/// Whether base64 holds a request in PEM. What stands in it is the signer's to judge.
fn is_request(text: &str) -> Result<(), &'static str> {
    const TYPE: &str = "PEM block type must be CERTIFICATE REQUEST";
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).map_err(|_| TYPE)?;
    let pem = std::str::from_utf8(&bytes).map_err(|_| TYPE)?;
    let body = pem.split_once("-----BEGIN CERTIFICATE REQUEST-----").ok_or(TYPE)?.1;
    let body = body.split_once("-----END CERTIFICATE REQUEST-----").ok_or(TYPE)?.0;
    let body: String = body.chars().filter(|c| !c.is_whitespace()).collect();
    // Everything in DER begins with a sequence.
    let der = base64::engine::general_purpose::STANDARD.decode(body).map_err(|_| TYPE)?;
    if der.first() == Some(&0x30) { Ok(()) } else { Err("asn1: syntax error: sequence truncated") }
}

/// `example.com/name`.
fn signer_name(signer: &Part<'_>, e: &mut Errors) {
    if !signer.need(e) {
        return;
    }
    let parts: Vec<&str> = signer.text().split('/').collect();
    let [domain, path] = parts[..] else {
        return signer.invalid(e, "must be a fully qualified domain and path of the form 'example.com/signer-name'");
    };
    if names::dns1123_subdomain(domain).is_empty() && !domain.contains('.') {
        signer.invalid(e, "should be a domain with at least two segments separated by dots");
    }
    for part in [domain, path] {
        names::dns1123_subdomain(part).into_iter().for_each(|why| signer.invalid(e, format!("validating {part:?}: {why}")));
    }
}

fn api_service(s: &Value, e: &mut Errors) {
    let spec = Part::of(s, "spec");
    let (group, version) = (spec.get("group"), spec.get("version"));
    let (name, want) = (str_at(s, &["metadata", "name"]), format!("{}.{}", version.text(), group.text()));
    if name != want {
        let why = format!("must be `spec.version+\".\"+spec.group`: {want:?}");
        e.invalid(&Path::new("metadata.name"), name, why);
    }
    group.form(e, names::dns1123_subdomain);
    version.must(e, names::dns1035_label);
    for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let part = spec.get(field);
        if !part.int().is_some_and(|n| (1..=max).contains(&n)) {
            e.invalid(&part.path, part.int().unwrap_or(0), format!("must be positive and less than {max}"));
        }
    }
    let (service, bundle, skip) = (spec.get("service"), spec.get("caBundle"), spec.get("insecureSkipTLSVerify"));
    if !service.is_set() {
        for (part, name) in [(&bundle, "caBundle"), (&skip, "insecureSkipTLSVerify")] {
            if part.is_true() || !part.text().is_empty() {
                part.invalid(e, format!("local APIServices may not have {name}"));
            }
        }
        return;
    }
    for field in ["namespace", "name"] {
        service.get(field).need(e);
    }
    service.get("port").within(e, 1, 65535);
    if skip.is_true() && !bundle.text().is_empty() {
        skip.invalid(e, "may not be true if caBundle is present");
    }
}
