//! The authorities of an installed cluster. Every server has all of them, so it signs its own certificates without asking anybody.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rcgen::{DnType, Issuer, KeyPair, PublicKeyData};

use super::certificate::{private_dir, random, text};
use crate::pki::{Subject, ca_params, leaf_params, write_private};

/// Whom an authority vouches for. A port believes those alone that have business there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ca {
    /// API servers, and people.
    Api,
    /// Nodes.
    Node,
    /// The store's members among themselves.
    Peer,
    /// The store's client port and its clients.
    Store,
}

const ALL: [Ca; 4] = [Ca::Api, Ca::Node, Ca::Peer, Ca::Store];

impl Ca {
    fn name(self) -> &'static str {
        match self {
            Self::Api => "ca",
            Self::Node => "node-ca",
            Self::Peer => "peer-ca",
            Self::Store => "store-ca",
        }
    }

    /// The file of its certificate.
    pub(crate) fn cert(self) -> String {
        format!("{}.crt", self.name())
    }

    /// The file of its key.
    pub(crate) fn key(self) -> String {
        format!("{}.key", self.name())
    }
}

/// Certificates and keys of all authorities in PEM, by the names of their files.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Authorities(BTreeMap<String, String>);

impl Authorities {
    /// Those of a new cluster.
    pub(crate) fn generate() -> Result<Self> {
        ALL.into_iter().try_fold(Self(BTreeMap::new()), Self::with_new)
    }

    /// The same, but for one that nobody has known.
    pub(crate) fn with_new(mut self, ca: Ca) -> Result<Self> {
        let (key, mut params) = (KeyPair::generate()?, ca_params()?);
        params.distinguished_name.push(DnType::CommonName, format!("kontiki-{}", ca.name()));
        self.0.extend([(ca.cert(), params.self_signed(&key)?.pem()), (ca.key(), key.serialize_pem())]);
        Ok(self)
    }

    fn gather(mut file: impl FnMut(&str) -> Result<String>) -> Result<Self> {
        let names = ALL.into_iter().flat_map(|ca| [ca.cert(), ca.key()]);
        let all = Self(names.map(|name| file(&name).map(|pem| (name, pem))).collect::<Result<_>>()?);
        ALL.into_iter().try_for_each(|ca| all.issuer(ca).map(drop))?;
        Ok(all)
    }

    /// From what [`Self::files`] gave elsewhere.
    pub(crate) fn from_files(mut files: BTreeMap<String, String>) -> Result<Self> {
        Self::gather(|name| files.remove(name).with_context(|| format!("{name} is missing among the authorities")))
    }

    pub(crate) fn read(dir: &Path) -> Result<Self> {
        Self::gather(|name| text(&dir.join(name)))
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        private_dir(dir)?;
        self.0.iter().try_for_each(|(name, pem)| write_private(&dir.join(name), pem))
    }

    pub(crate) fn files(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    pub(crate) fn cert(&self, ca: Ca) -> &str {
        &self.0[&ca.cert()]
    }

    pub(super) fn key(&self, ca: Ca) -> Result<KeyPair> {
        KeyPair::from_pem(&self.0[&ca.key()]).with_context(|| format!("{} is not a key", ca.key()))
    }

    fn issuer(&self, ca: Ca) -> Result<Issuer<'static, KeyPair>> {
        Issuer::from_ca_cert_pem(self.cert(ca), self.key(ca)?).with_context(|| format!("{} is not a certificate authority", ca.cert()))
    }

    /// A certificate for `lifetime` seconds from `now`, and as many before: a machine whose clock is behind believes it, too.
    pub(crate) fn sign(&self, ca: Ca, subject: &Subject, key: &impl PublicKeyData, now: i64, lifetime: i64) -> Result<String> {
        let mut params = leaf_params(subject)?;
        let at = |seconds: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs());
        (params.not_before, params.not_after) = (at(now - lifetime), at(now + lifetime));
        // By default it is made of the key, which stays.
        params.serial_number = Some(random::<16>()?.to_vec().into());
        Ok(params.signed_by(key, &self.issuer(ca)?)?.pem())
    }
}
