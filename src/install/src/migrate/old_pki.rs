//! Reads the CAs and service account keys from the PKI directory of a kubeadm or k3s server.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::PublicKeyData as _;

use kontiki_cluster::pki::ca::{CaKeyPair, FrontProxyCa};
use kontiki_cluster::pki::certificate::{Certificate, format_time, unix_now};
use kontiki_cluster::pki::foreign_key;
use kontiki_cluster::pki::key_files::{read_blocks, read_public_keys};

/// The file names of one distribution. A CA is a stem to which `.crt` and `.key` are appended.
pub(super) struct Layout {
    pub(super) distribution: &'static str,
    /// The usual directory, relative to the installation prefix.
    default_dir: &'static str,
    server_ca: &'static str,
    /// The CA of clients, if it is not `server_ca`.
    client_ca: Option<&'static str>,
    front_proxy_ca: &'static str,
    /// The common name that aggregated API servers expect of the API server.
    front_proxy_user: &'static str,
    token_keys: &'static str,
    serving_cert: &'static str,
}

pub(super) const K3S: &str = "k3s";

const LAYOUTS: [Layout; 2] = [
    Layout {
        distribution: "kubeadm",
        default_dir: "etc/kubernetes/pki",
        server_ca: "ca",
        client_ca: None,
        front_proxy_ca: "front-proxy-ca",
        front_proxy_user: "front-proxy-client",
        token_keys: "sa.pub",
        serving_cert: "apiserver.crt",
    },
    Layout {
        distribution: K3S,
        default_dir: "var/lib/rancher/k3s/server/tls",
        server_ca: "server-ca",
        client_ca: Some("client-ca"),
        front_proxy_ca: "request-header-ca",
        front_proxy_user: "system:auth-proxy",
        token_keys: "service.key",
        serving_cert: "serving-kube-apiserver.crt",
    },
];

/// The keys of the old control plane that clients depend on.
pub(super) struct OldPki {
    pub(super) dir: PathBuf,
    pub(super) layout: &'static Layout,
    pub(super) server_ca: CaKeyPair,
    pub(super) client_ca: Option<CaKeyPair>,
    pub(super) front_proxy: FrontProxyCa,
    /// Each is a `SubjectPublicKeyInfo` in DER.
    pub(super) token_keys: Vec<Vec<u8>>,
    /// The names and addresses in the old API server's certificate.
    pub(super) server_names: BTreeSet<String>,
}

impl OldPki {
    /// Reads `dir`, or else the first usual directory under `prefix` that holds a CA.
    pub(super) fn read(dir: Option<&Path>, prefix: &Path) -> Result<Self> {
        let candidates = LAYOUTS.iter().map(|layout| {
            let dir = dir.map_or_else(|| prefix.join(layout.default_dir), Path::to_owned);
            (dir.join(format!("{}.crt", layout.server_ca)), dir, layout)
        });
        let Some((_, dir, layout)) = candidates.clone().find(|(ca, ..)| ca.exists()) else {
            let tried: Vec<_> = candidates
                .map(|(ca, ..)| ca.display().to_string())
                .collect();
            bail!(
                "cannot find the old cluster's CA at {}: copy the PKI directory of one of its \
                 servers, and name it with --restore-pki",
                tried.join(" or ")
            );
        };
        let serving_cert = dir.join(layout.serving_cert);
        Ok(Self {
            server_ca: read_ca(&dir, layout.server_ca)?,
            client_ca: layout
                .client_ca
                .map(|stem| read_ca(&dir, stem))
                .transpose()?,
            front_proxy: FrontProxyCa {
                ca: read_ca(&dir, layout.front_proxy_ca)?,
                user: layout.front_proxy_user.into(),
            },
            token_keys: read_public_keys(&dir.join(layout.token_keys))?,
            server_names: Certificate::read(&serving_cert)
                .with_context(|| format!("cannot read the certificate {}", serving_cert.display()))?
                .names,
            dir,
            layout,
        })
    }

    /// Returns whether a CA bundle contains the CA of the API server.
    pub(super) fn is_trusted_by(&self, bundle: &str) -> bool {
        let blocks = pem::parse_many(bundle).unwrap_or_default();
        blocks
            .iter()
            .any(|block| encode(block) == self.server_ca.cert)
    }
}

fn encode(block: &Pem) -> String {
    pem::encode_config(block, EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Reads a CA's key, and the certificate for that key. The certificate file may be a bundle.
fn read_ca(dir: &Path, stem: &str) -> Result<CaKeyPair> {
    let key_file = dir.join(format!("{stem}.key"));
    let cert_file = dir.join(format!("{stem}.crt"));
    let key = foreign_key::parse(&read_blocks(&key_file, "PRIVATE KEY")?[0])
        .with_context(|| format!("cannot use {}", key_file.display()))?;
    for block in read_blocks(&cert_file, "CERTIFICATE")? {
        let (_, cert) = x509_parser::parse_x509_certificate(block.contents())
            .with_context(|| format!("cannot parse {}", cert_file.display()))?;
        if !cert.is_ca() || *cert.public_key().subject_public_key.data != *key.der_bytes() {
            continue;
        }
        let expires = cert.validity().not_after.timestamp();
        ensure!(
            expires > unix_now(),
            "{} expired at {}: renew it in the old cluster first",
            cert_file.display(),
            format_time(expires)
        );
        let ca = CaKeyPair {
            cert: encode(&block),
            key: key.serialize_pem(),
        };
        ca.check_signing()
            .with_context(|| format!("cannot issue certificates with {}", cert_file.display()))?;
        return Ok(ca);
    }
    bail!(
        "{} contains no CA certificate for the key in {}",
        cert_file.display(),
        key_file.display()
    )
}
