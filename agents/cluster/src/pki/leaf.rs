//! The files of a machine's leaf certificates.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kontiki_proto::client::ClientTls;
use rcgen::PublicKeyData as _;

use super::ca::CaKind;
use super::certificate::load_or_generate_key;
use crate::host::files::read_file;

/// The paths of a PEM certificate and its private key.
#[derive(Clone, Debug)]
pub struct CertFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// One of a machine's leaf certificates: the stem of its file names, and the CA that signs it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LeafCert(&'static str, CaKind);

impl LeafCert {
    /// The machine's identity for the Kubernetes API.
    pub const API: Self = Self("tls", CaKind::Api);
    /// The client certificate for root on a server.
    pub const ADMIN: Self = Self("admin", CaKind::Api);
    pub const STORE: Self = Self("store", CaKind::Store);
    pub(crate) const PEER: Self = Self("peer", CaKind::Peer);

    /// The certificates of a server.
    pub const ALL: [Self; 4] = [Self::API, Self::PEER, Self::STORE, Self::ADMIN];
    /// The certificates of a witness that has no CA keys.
    pub(crate) const WITNESS: [Self; 3] = [Self::API, Self::PEER, Self::STORE];

    /// Returns the ID of the key in `dir`. If there is no key, this generates one and deletes the
    /// certificate of the lost key.
    pub(crate) fn key_id(self, dir: &Path) -> Result<String> {
        if !self.files(dir).key.exists() {
            self.discard_key(dir)?;
        }
        let key = load_or_generate_key(&self.files(dir).key)?;
        Ok(kontiki_proto::revocation::key_id(
            &key.subject_public_key_info(),
        ))
    }

    /// Deletes the certificate and its key in `dir`, so that the next certificate gets a new key.
    pub fn discard_key(self, dir: &Path) -> Result<()> {
        let CertFiles { cert, key } = self.files(dir);
        for file in [cert, key].iter().filter(|file| file.exists()) {
            std::fs::remove_file(file)
                .with_context(|| format!("cannot remove {}", file.display()))?;
        }
        Ok(())
    }

    /// Returns the CA that signs this certificate.
    pub(crate) fn issuer(self) -> CaKind {
        self.1
    }

    pub fn files(self, dir: &Path) -> CertFiles {
        CertFiles {
            cert: dir.join(format!("{}.crt", self.0)),
            key: dir.join(format!("{}.key", self.0)),
        }
    }

    pub fn ca_file(self, dir: &Path) -> PathBuf {
        dir.join(self.1.cert_file())
    }

    /// Reads the certificate, its key and the CA bundle as a client's TLS configuration.
    pub fn client_tls(self, dir: &Path) -> Result<ClientTls> {
        let CertFiles { cert, key } = self.files(dir);
        Ok(ClientTls {
            ca_pem: read_file(&self.ca_file(dir))?,
            identity: Some((read_file(&cert)?, read_file(&key)?)),
        })
    }
}
