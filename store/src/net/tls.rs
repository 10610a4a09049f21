//! TLS configuration for the listeners and peer connections, with certificate hot reload.
//!
//! The files are checked on every new connection and reloaded if one has changed. Existing
//! connections are not affected. If the files are invalid (for example, a certificate was written
//! before its key), a warning is logged once and the previous configuration stays in use until they
//! are valid.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kontiki_proto::trust::Trusted;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

use crate::error::StoreError;

/// A source of PEM data.
#[derive(Clone, PartialEq, Eq)]
pub enum Pem {
    /// Fixed PEM bytes.
    Inline(Vec<u8>),
    /// A file, which is reloaded when it changes.
    File(PathBuf),
}

impl From<Vec<u8>> for Pem {
    fn from(pem: Vec<u8>) -> Self {
        Self::Inline(pem)
    }
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Inline(pem) => write!(f, "{} bytes of PEM", pem.len()),
            Self::File(path) => write!(f, "{}", path.display()),
        }
    }
}

impl Pem {
    fn read(&self, label: &str) -> Result<Vec<u8>, StoreError> {
        match self {
            Self::Inline(pem) => Ok(pem.clone()),
            Self::File(path) => kontiki_proto::settings_file::read_pem(path)
                .map_err(|e| StoreError::Tls(format!("{label}: {}: {e}", path.display()))),
        }
    }

    fn path(&self) -> Option<&Path> {
        match self {
            Self::Inline(_) => None,
            Self::File(path) => Some(path),
        }
    }
}

/// The TLS versions that a listener accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersions {
    /// TLS 1.2 and 1.3.
    #[default]
    Tls12AndUp,
    Tls13Only,
}

impl TlsVersions {
    fn protocol_versions(self) -> &'static [&'static SupportedProtocolVersion] {
        static TLS12_AND_TLS13: &[&SupportedProtocolVersion] =
            &[&rustls::version::TLS13, &rustls::version::TLS12];
        static TLS13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
        match self {
            Self::Tls12AndUp => TLS12_AND_TLS13,
            Self::Tls13Only => TLS13_ONLY,
        }
    }
}

/// TLS settings for a listener.
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// The server certificate and its intermediate chain.
    pub cert: Pem,
    /// The private key for `cert`.
    pub key: Pem,
    /// If set, clients must present a certificate issued by one of these CAs.
    pub client_ca: Option<Pem>,
    /// If set, those certificates must have this organization.
    pub client_group: Option<&'static str>,
    pub versions: TlsVersions,
    /// Allowed cipher suites by IANA name; empty means all secure suites. TLS 1.3 suites are always
    /// enabled.
    pub ciphers: Vec<String>,
}

impl TlsOptions {
    /// Returns default settings with the given certificate and key.
    pub fn new(cert: impl Into<Pem>, key: impl Into<Pem>) -> Self {
        Self {
            cert: cert.into(),
            key: key.into(),
            client_ca: None,
            client_group: None,
            versions: TlsVersions::default(),
            ciphers: Vec::new(),
        }
    }

    /// Requires clients to present a certificate issued by a CA in `ca_bundle`.
    #[must_use]
    pub fn with_client_ca(self, ca_bundle: impl Into<Pem>) -> Self {
        Self {
            client_ca: Some(ca_bundle.into()),
            ..self
        }
    }

    fn files(&self) -> Vec<PathBuf> {
        let pems = [Some(&self.cert), Some(&self.key), self.client_ca.as_ref()];
        pems.into_iter()
            .flatten()
            .filter_map(Pem::path)
            .map(Path::to_path_buf)
            .collect()
    }
}

/// Certificates for mutual TLS between members.
#[derive(Clone, Debug)]
pub struct PeerTls {
    /// The CA that signed every member's certificate.
    pub ca: Pem,
    /// This member's certificate.
    pub cert: Pem,
    /// The private key for `cert`.
    pub key: Pem,
    /// The organization that marks a member's certificate, if `ca` also signs others.
    pub group: Option<&'static str>,
    /// Whether the address of a connecting peer must match its certificate.
    pub checks_address: bool,
}

impl PeerTls {
    /// Returns the TLS settings for the peer listener.
    pub fn server_options(&self) -> TlsOptions {
        TlsOptions {
            client_ca: Some(self.ca.clone()),
            client_group: self.group,
            ..TlsOptions::new(self.cert.clone(), self.key.clone())
        }
    }

    fn files(&self) -> Vec<PathBuf> {
        [&self.cert, &self.key, &self.ca]
            .into_iter()
            .filter_map(Pem::path)
            .map(Path::to_path_buf)
            .collect()
    }
}

/// A file's modification time, size and inode, which reveal a change even behind a symlink. `None`
/// if they cannot be read.
type FileStamp = Option<(SystemTime, u64, u64)>;

fn file_stamp(path: &Path) -> FileStamp {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
}

struct Loaded<T> {
    value: Arc<T>,
    /// The files' stamps at the last load attempt, whether or not it succeeded.
    stamps: Vec<FileStamp>,
}

type LoadFn<T> = Box<dyn Fn() -> Result<T, StoreError> + Send + Sync>;

/// A value that is loaded from files and reloaded when they change.
pub(crate) struct Reloading<T> {
    files: Vec<PathBuf>,
    load: LoadFn<T>,
    loaded: Mutex<Loaded<T>>,
}

impl<T> std::fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloading")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl<T> Reloading<T> {
    fn new(files: Vec<PathBuf>, load: LoadFn<T>) -> Result<Arc<Self>, StoreError> {
        let stamps = files.iter().map(|file| file_stamp(file)).collect();
        let value = Arc::new(load()?);
        Ok(Arc::new(Self {
            files,
            load,
            loaded: Mutex::new(Loaded { value, stamps }),
        }))
    }

    /// Reloads the files if they have changed, and returns the most recent valid value.
    pub(crate) fn current(&self) -> Arc<T> {
        let mut loaded = self.loaded.lock();
        let stamps: Vec<FileStamp> = self.files.iter().map(|file| file_stamp(file)).collect();
        if stamps != loaded.stamps {
            loaded.stamps = stamps;
            match (self.load)() {
                Ok(value) => {
                    tracing::info!(
                        files = ?self.files,
                        "reloaded TLS certificates; new connections will use them"
                    );
                    loaded.value = Arc::new(value);
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot reload TLS certificates; keeping the previous ones"
                    )
                }
            }
        }
        Arc::clone(&loaded.value)
    }

    /// Reloads the files unconditionally.
    ///
    /// # Errors
    /// Returns [`StoreError::Tls`] if the files are unusable. The previous value stays in use.
    pub(crate) fn reload(&self) -> Result<(), StoreError> {
        let value = Arc::new((self.load)()?);
        let mut loaded = self.loaded.lock();
        loaded.stamps = self.files.iter().map(|file| file_stamp(file)).collect();
        loaded.value = value;
        Ok(())
    }
}

/// The TLS configuration of a listener.
pub(crate) type ServerTls = Reloading<ServerConfig>;

/// The TLS configuration for outgoing peer connections.
pub(crate) type PeerClientTls = Reloading<ClientConfig>;

/// Loads the TLS configuration of a listener that offers the given ALPN protocols.
pub(crate) fn load_server_tls(
    options: &TlsOptions,
    alpn: &'static [&'static [u8]],
) -> Result<Arc<ServerTls>, StoreError> {
    let options = options.clone();
    Reloading::new(
        options.files(),
        Box::new(move || server_config(&options, alpn)),
    )
}

/// Loads the TLS configuration for outgoing peer connections.
pub(crate) fn load_peer_client_tls(tls: &PeerTls) -> Result<Arc<PeerClientTls>, StoreError> {
    let tls = tls.clone();
    Reloading::new(tls.files(), Box::new(move || client_config(&tls)))
}

fn tls_error(label: &'static str) -> impl Fn(String) -> StoreError {
    move |reason| StoreError::Tls(format!("{label}: {reason}"))
}

fn load_certs(pem: &Pem, label: &'static str) -> Result<Vec<CertificateDer<'static>>, StoreError> {
    let pem = pem.read(label)?;
    let certs = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|e| tls_error(label)(e.to_string()))?;
    if certs.is_empty() {
        Err(tls_error(label)("no certificate found in PEM data".into()))
    } else {
        Ok(certs)
    }
}

fn load_key(pem: &Pem) -> Result<PrivateKeyDer<'static>, StoreError> {
    PrivateKeyDer::from_pem_slice(&pem.read("key")?).map_err(|e| tls_error("key")(e.to_string()))
}

/// Loads a CA bundle for verifying certificates.
fn load_ca(pem: &Pem, provider: Arc<CryptoProvider>) -> Result<Trusted, StoreError> {
    const LABEL: &str = "trusted CA";
    Trusted::from_pem(&pem.read(LABEL)?, provider).map_err(|e| tls_error(LABEL)(e.to_string()))
}

/// Returns the common name of a certificate's subject, if it has one.
pub(crate) fn common_name(cert: &CertificateDer<'_>) -> Option<String> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert).ok()?;
    let name = cert.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.to_owned())
}

/// Returns a cipher suite's name as IANA and Go spell it.
fn iana_name(suite: &rustls::SupportedCipherSuite) -> String {
    let name = format!("{:?}", suite.suite());
    name.replace("TLS13_", "TLS_")
}

/// Returns the names of the supported cipher suites.
pub fn cipher_suites() -> Vec<String> {
    rustls::crypto::ring::ALL_CIPHER_SUITES
        .iter()
        .map(iana_name)
        .collect()
}

/// Strips `_SHA256` from the two ChaCha20-Poly1305 suites, for which Go also has the shorter name.
fn canonical_suite_name(name: &str) -> &str {
    name.strip_suffix("_SHA256")
        .filter(|rest| rest.ends_with("_POLY1305"))
        .unwrap_or(name)
}

/// Returns the supported cipher suite that has this name.
pub fn find_cipher_suite(name: &str) -> Option<rustls::SupportedCipherSuite> {
    let mut supported = rustls::crypto::ring::ALL_CIPHER_SUITES.iter().copied();
    supported.find(|suite| canonical_suite_name(&iana_name(suite)) == canonical_suite_name(name))
}

fn crypto_provider(ciphers: &[String]) -> Result<Arc<CryptoProvider>, StoreError> {
    let find = |name: &String| {
        find_cipher_suite(name).ok_or_else(|| {
            StoreError::Tls(format!(
                "cipher suite {name:?} is unknown or insecure; supported suites: {}",
                cipher_suites().join(", ")
            ))
        })
    };
    let requested = ciphers.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let mut provider = rustls::crypto::ring::default_provider();
    if !requested.is_empty() {
        provider
            .cipher_suites
            .retain(|suite| suite.tls13().is_some() || requested.contains(suite));
    }
    Ok(Arc::new(provider))
}

fn server_config(options: &TlsOptions, alpn: &[&[u8]]) -> Result<ServerConfig, StoreError> {
    let certs = load_certs(&options.cert, "certificate")?;
    let key = load_key(&options.key)?;
    let provider = crypto_provider(&options.ciphers)?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(options.versions.protocol_versions())
        .map_err(|e| tls_error("protocol")(e.to_string()))?;
    let builder = match &options.client_ca {
        None => builder.with_no_client_auth(),
        Some(pem) => {
            let trusted = load_ca(pem, provider)?.with_group(options.client_group);
            let verifier = trusted.clients(true);
            builder.with_client_cert_verifier(
                verifier.map_err(|e| tls_error("trusted CA")(e.to_string()))?,
            )
        }
    };
    let mut config = builder
        .with_single_cert(certs, key)
        .map_err(|e| tls_error("certificate and key")(e.to_string()))?;
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

fn client_config(tls: &PeerTls) -> Result<ClientConfig, StoreError> {
    let certs = load_certs(&tls.cert, "peer certificate")?;
    let key = load_key(&tls.key)?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = load_ca(&tls.ca, Arc::clone(&provider))?
        .with_group(tls.group)
        .servers()
        .map_err(|e| tls_error("trusted CA")(e.to_string()))?;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| tls_error("protocol")(e.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(certs, key)
        .map_err(|e| tls_error("peer certificate and key")(e.to_string()))?;
    config.alpn_protocols = vec![crate::net::ALPN.to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn self_signed_cert() -> (Vec<u8>, Vec<u8>) {
        let key = KeyPair::generate().unwrap();
        let cert = CertificateParams::new(vec!["localhost".into()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        (cert.pem().into_bytes(), key.serialize_pem().into_bytes())
    }

    #[test]
    fn certificates_reload_and_invalid_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let cert_file = dir.path().join("cert");
        let key_file = dir.path().join("key");
        let write = |(cert, key): &(Vec<u8>, Vec<u8>)| {
            std::fs::write(&cert_file, cert).unwrap();
            std::fs::write(&key_file, key).unwrap();
        };
        write(&self_signed_cert());
        let tls = load_server_tls(
            &TlsOptions::new(Pem::File(cert_file.clone()), Pem::File(key_file.clone())),
            &[b"h2"],
        )
        .unwrap();
        let first = tls.current();
        assert!(Arc::ptr_eq(&first, &tls.current()), "nothing has changed");
        let second = self_signed_cert();
        std::fs::write(&cert_file, &second.0).unwrap();
        std::fs::write(dir.path().join("moved"), &second.0).unwrap();
        std::fs::rename(dir.path().join("moved"), &cert_file).unwrap();
        assert!(
            Arc::ptr_eq(&first, &tls.current()),
            "a new certificate with the old key cannot be used"
        );
        assert!(tls.reload().is_err());
        std::fs::write(dir.path().join("moved"), &second.1).unwrap();
        std::fs::rename(dir.path().join("moved"), &key_file).unwrap();
        let reloaded = tls.current();
        assert!(
            !Arc::ptr_eq(&first, &reloaded),
            "certificate and key match again"
        );
        std::fs::remove_file(&cert_file).unwrap();
        assert!(
            Arc::ptr_eq(&reloaded, &tls.current()),
            "deleted files are ignored"
        );
    }

    #[test]
    fn cipher_suites_are_chosen_by_name() {
        let suites = cipher_suites();
        assert!(
            suites.contains(&"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()),
            "{suites:?}"
        );
        let restricted = crypto_provider(&[
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".into(),
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305".into(),
        ])
        .unwrap();
        assert_eq!(
            restricted
                .cipher_suites
                .iter()
                .filter(|s| s.tls13().is_none())
                .count(),
            2
        );
        assert!(
            crypto_provider(&["TLS_RSA_WITH_RC4_128_SHA".into()])
                .unwrap_err()
                .to_string()
                .contains("unknown or insecure")
        );
    }
}
