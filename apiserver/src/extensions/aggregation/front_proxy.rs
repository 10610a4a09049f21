//! Front proxy (request header) authentication to extension API servers.
//!
//! This server presents its client certificate. The `extension-apiserver-authentication` ConfigMap
//! in `kube-system` lists the CAs and common names that may assert a user's identity.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::authn::credentials;
use crate::certificates::signer::certificate_to_pem;
use crate::egress::tls::{ClientIdentity, ReloadableClientCert};

/// The CA bundles that the ConfigMap publishes, in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CaBundles {
    /// Verifies clients that call an extension server directly.
    clients: String,
    /// Verifies API servers, whose headers name the user.
    request_header: String,
}

impl CaBundles {
    /// The node CA of an installed cluster also signs CSRs, whose requester chooses the common
    /// name. With it in the request header bundle, an approved CSR in a server's name could assert
    /// any user. Where servers and nodes share a CA, that one signs no CSRs: the server refuses it
    /// as a signer.
    fn new(client_ca_pem: &[u8], node_ca_pem: &[u8]) -> Self {
        let certificates = |pem: &[u8]| {
            CertificateDer::pem_slice_iter(pem)
                .flatten()
                .collect::<Vec<_>>()
        };
        let node_cas = certificates(node_ca_pem);
        let server_cas: String = certificates(client_ca_pem)
            .iter()
            .filter(|ca| !node_cas.contains(ca))
            .map(|ca| certificate_to_pem(ca))
            .collect();
        let clients = String::from_utf8_lossy(client_ca_pem).into_owned();
        Self {
            request_header: if server_cas.is_empty() {
                clients.clone()
            } else {
                server_cas
            },
            clients,
        }
    }
}

/// This server's identity as a front proxy.
#[derive(Clone)]
pub(crate) struct FrontProxy {
    /// The certificate that it presents to extension API servers.
    pub(crate) client_cert: Arc<ReloadableClientCert>,
    pub(crate) bundles: watch::Sender<CaBundles>,
    /// The common name of that certificate.
    common_name: String,
}

impl FrontProxy {
    /// Creates the identity from the server's startup certificates. Returns `None` if the
    /// certificate does not identify a user.
    pub(crate) fn new(
        identity: &ClientIdentity,
        client_cert: &Arc<ReloadableClientCert>,
        client_ca_pem: &[u8],
    ) -> Option<Self> {
        let certificate = CertificateDer::from_pem_slice(&identity.cert_pem).ok()?;
        let common_name = credentials::user_from_certificate(&certificate)?.name;
        Some(Self {
            client_cert: client_cert.clone(),
            bundles: watch::Sender::new(CaBundles::new(client_ca_pem, &identity.ca_pem)),
            common_name,
        })
    }

    /// Publishes new CAs. `client_ca_pem` has all CAs that verify clients, and `node_ca_pem` those
    /// that verify nodes or sign CSRs.
    pub(crate) fn set_cas(&self, client_ca_pem: &[u8], node_ca_pem: &[u8]) {
        let bundles = CaBundles::new(client_ca_pem, node_ca_pem);
        self.bundles
            .send_if_modified(|current| std::mem::replace(current, bundles.clone()) != bundles);
    }

    /// Builds the ConfigMap's data. `existing_names` is the JSON list of allowed names, which is
    /// kept because it includes the other servers.
    pub(crate) fn config_map_data(&self, existing_names: &str) -> Value {
        let mut allowed_names: BTreeSet<String> =
            serde_json::from_str(existing_names).unwrap_or_default();
        allowed_names.insert(self.common_name.clone());
        let bundles = self.bundles.borrow();
        json!({
            "client-ca-file": bundles.clients,
            "requestheader-client-ca-file": bundles.request_header,
            "requestheader-allowed-names": json!(allowed_names).to_string(),
            "requestheader-username-headers": json!([super::proxy::USER_HEADER]).to_string(),
            "requestheader-uid-headers": json!([super::proxy::UID_HEADER]).to_string(),
            "requestheader-group-headers": json!([super::proxy::GROUP_HEADER]).to_string(),
            "requestheader-extra-headers-prefix":
                json!([super::proxy::EXTRA_HEADER_PREFIX]).to_string(),
        })
    }
}
