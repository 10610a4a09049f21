//! The X.509 side of the `certificates.k8s.io` API, for its admission plugins and controllers. The
//! rules that need no parser are in `kontiki_registry`.
//!
//! - `pkcs10`: parses the certificate request in a CertificateSigningRequest (CSR).
//! - `signer`: the CA that issues the certificates for CSRs.
//! - `pod_certificate`: validates the request and the certificates in a PodCertificateRequest.
//! - `trust_bundle`: validates the certificates in a ClusterTrustBundle.

pub(crate) mod pkcs10;
pub(crate) mod pod_certificate;
pub(crate) mod signer;
pub(crate) mod trust_bundle;
