//! Certificate profiles: the subject, key usages and validity of CA and leaf certificates.
//!
//! As in Kubernetes, a client certificate's common name is the user, and its organizations are the
//! groups.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use kontiki_control::cluster_network::ClusterNetwork;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    SanType,
};

/// The group that bypasses authorization.
pub const MASTERS_GROUP: &str = "system:masters";
/// The group of the witnesses that have no CA keys. No role is bound to it.
pub(crate) const WITNESSES_GROUP: &str = "kontiki:witnesses";
/// Followed by the name of such a witness.
pub(crate) const WITNESS_USER_PREFIX: &str = "kontiki-witness:";

/// Returns the subject alternative names of every API server: loopback, and the names and address
/// of the `kubernetes` Service.
pub fn server_names(network: &ClusterNetwork) -> impl Iterator<Item = String> + use<> {
    let fixed = [
        "localhost",
        "127.0.0.1",
        "::1",
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
    ];
    fixed.map(String::from).into_iter().chain([
        network.kubernetes_ip().to_string(),
        format!("kubernetes.default.svc.{}", network.domain),
    ])
}

/// The identity in a certificate.
#[derive(Clone, Debug)]
pub struct Subject {
    /// Common name: the user.
    pub user: String,
    /// Organizations: the groups.
    pub groups: Vec<String>,
    /// DNS names and IP addresses for the subject alternative names. Empty for a client-only
    /// certificate.
    pub names: Vec<String>,
}

pub(crate) fn ca_params() -> Result<CertificateParams> {
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::CrlSign,
    ];
    params
        .distinguished_name
        .push(DnType::CommonName, "kontiki-ca");
    params.not_before = rcgen::date_time_ymd(2024, 1, 1);
    params.not_after = rcgen::date_time_ymd(2054, 1, 1);
    Ok(params)
}

pub(crate) fn leaf_params(subject: &Subject) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params
        .distinguished_name
        .push(DnType::CommonName, subject.user.as_str());
    // rcgen keeps only one organization per certificate. `CaSet::sign` adds the others.
    for group in &subject.groups {
        params
            .distinguished_name
            .push(DnType::OrganizationName, group.as_str());
    }
    for name in &subject.names {
        params.subject_alt_names.push(match name.parse::<IpAddr>() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => SanType::DnsName(
                name.as_str()
                    .try_into()
                    .with_context(|| format!("{name:?} is not a valid DNS name"))?,
            ),
        });
    }
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !subject.names.is_empty() {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.not_before = rcgen::date_time_ymd(2024, 1, 1);
    params.not_after = rcgen::date_time_ymd(2054, 1, 1);
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
