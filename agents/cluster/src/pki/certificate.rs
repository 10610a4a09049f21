//! Helpers for private keys, CSRs and leaf certificates.
//!
//! A key is generated on the machine that uses it and never changes, so a renewal atomically
//! replaces a single file.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use kontiki_base::env::Env as _;
use kontiki_proto::env::SystemEnv;
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DnType, DnValue, KeyPair, PublicKey,
    SanType,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use x509_parser::extensions::GeneralName;

use crate::host::files::{read_file, read_text, write_private};

/// Returns the wall-clock time in seconds since the epoch.
pub fn unix_now() -> i64 {
    SystemEnv::new().now_wall().0 / 1_000
}

/// Formats seconds since the epoch as an RFC 3339 timestamp.
pub fn format_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds)
        .map_or_else(|_| seconds.to_string(), |time| time.to_string())
}

/// Returns cryptographically secure random bytes.
pub fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| anyhow!("cannot read from the system's random number generator"))?;
    Ok(bytes)
}

/// Loads the private key in `path`, generating it first if the file does not exist.
pub(crate) fn load_or_generate_key(path: &Path) -> Result<KeyPair> {
    if !path.exists() {
        write_private(path, &KeyPair::generate()?.serialize_pem())?;
    }
    KeyPair::from_pem(&read_text(path)?)
        .with_context(|| format!("{} is not a valid private key", path.display()))
}

/// The fields of a PKCS #10 CSR that the cluster uses.
pub(crate) struct SigningRequest {
    pub(crate) name: String,
    pub(crate) address: Option<IpAddr>,
    pub(crate) key: PublicKey,
}

impl SigningRequest {
    pub(crate) fn encode(name: &str, address: Option<IpAddr>, key: &KeyPair) -> Result<String> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params
            .subject_alt_names
            .extend(address.map(SanType::IpAddress));
        Ok(params.serialize_request(key)?.pem()?)
    }

    /// Parses a CSR and verifies its signature. Any other requested attributes are ignored.
    pub(crate) fn parse(pem: &str) -> Result<Self> {
        let CertificateSigningRequestParams {
            params,
            public_key: key,
        } = CertificateSigningRequestParams::from_pem(pem)?;
        let Some(DnValue::Utf8String(name)) = params.distinguished_name.get(&DnType::CommonName)
        else {
            return Err(anyhow!("the CSR has no common name"));
        };
        let address = params.subject_alt_names.iter().find_map(|name| {
            if let SanType::IpAddress(ip) = name {
                Some(*ip)
            } else {
                None
            }
        });
        Ok(Self {
            name: name.clone(),
            address,
            key,
        })
    }
}

/// The groups, subject alternative names and expiry (in seconds since the epoch) of a certificate.
#[derive(Debug)]
pub struct Certificate {
    pub groups: Vec<String>,
    pub names: BTreeSet<String>,
    pub expires: i64,
    /// The `lifetime` with which a server has signed it: half of its validity period.
    pub(crate) lifetime: i64,
}

impl Certificate {
    /// Reads the first certificate in a file. Returns `None` if the file is missing or invalid.
    pub fn read(path: &Path) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(&read_file(path).ok()?).ok()?;
        let parsed = pem.parse_x509().ok()?;
        let name = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let ip = <[u8; 4]>::try_from(bytes)
                    .map(IpAddr::from)
                    .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                ip.ok().map(|ip| ip.to_string())
            }
            _ => None,
        };
        let names = parsed
            .subject_alternative_name()
            .ok()?
            .iter()
            .flat_map(|extension| &extension.value.general_names)
            .filter_map(name)
            .collect();
        let groups = parsed
            .subject()
            .iter_organization()
            .filter_map(|group| group.as_str().ok())
            .map(str::to_owned)
            .collect();
        let validity = parsed.validity();
        Some(Self {
            lifetime: (validity.not_after.timestamp() - validity.not_before.timestamp()) / 2,
            groups,
            names,
            expires: validity.not_after.timestamp(),
        })
    }

    /// Returns whether a third of the lifetime has passed, or the certificate was signed by a clock
    /// that was far ahead.
    pub(crate) fn needs_renewal(&self, now: i64, lifetime: i64) -> bool {
        !(lifetime * 2 / 3..=lifetime * 2).contains(&(self.expires - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_needs_renewal_after_a_third_or_a_clock_jump() {
        let certificate = Certificate {
            groups: Vec::new(),
            names: BTreeSet::new(),
            expires: 1_090,
            lifetime: 90,
        };
        for (now, due) in [
            (1_000, false),
            (1_030, false),
            (1_031, true),
            (9_000, true),
            (990, false),
            (0, true),
        ] {
            assert_eq!(certificate.needs_renewal(now, 90), due, "{now}");
        }
    }
}
