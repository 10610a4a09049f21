//! Front proxy (request header) authentication to extension API servers.
//!
//! This server presents its client certificate or, in a migrated cluster, one from the old front
//! proxy CA. The `extension-apiserver-authentication` ConfigMap in `kube-system` lists the CAs and
//! common names that may assert a user's identity.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_tree::{Value, json};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::sync::watch;

use crate::authn::credentials;
use crate::certificates::signer::certificate_to_pem;
use crate::egress::tls::{ClientIdentity, ReloadableClientCert};
use crate::error::StartError;

/// The name that kubeadm allows. It is safe only with a front proxy CA, because the API CA can issue
/// a login of that name.
const KUBEADM_PROXY_NAME: &str = "front-proxy-client";

/// The CA bundles that the ConfigMap publishes, in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CaBundles {
    /// Verifies clients that call an extension server directly.
    clients: String,
    /// Verifies API servers, whose headers name the user.
    request_header: String,
    /// The common name of the certificate that this server presents.
    common_name: String,
}

impl CaBundles {
    /// The node CA of an installed cluster also signs CSRs, whose requester chooses the common
    /// name. With it in the request header bundle, an approved CSR in a server's name could assert
    /// any user. Where servers and nodes share a CA, that one signs no CSRs: the server refuses it
    /// as a signer.
    fn new(client_ca_pem: &[u8], node_ca_pem: &[u8], common_name: String) -> Self {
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
            common_name,
        }
    }
}

/// This server's identity as a front proxy.
#[derive(Clone)]
pub(crate) struct FrontProxy {
    /// The server's own client certificate, which it presents to nodes.
    pub(crate) client_cert: Arc<ReloadableClientCert>,
    /// The certificate that it presents to extension API servers.
    pub(crate) proxy_cert: Arc<ReloadableClientCert>,
    pub(crate) bundles: watch::Sender<CaBundles>,
}

/// Returns what to publish, or `None` if the certificate does not identify a user. `own.ca_pem` has
/// the CAs that verify nodes or sign CSRs, and `dedicated.ca_pem` is the front proxy CA.
fn bundles(
    own: &ClientIdentity,
    dedicated: Option<&ClientIdentity>,
    client_ca_pem: &[u8],
) -> Option<CaBundles> {
    let certificate = CertificateDer::from_pem_slice(&dedicated.unwrap_or(own).cert_pem).ok()?;
    let common_name = credentials::user_from_certificate(&certificate)?.name;
    let mut bundles = CaBundles::new(client_ca_pem, &own.ca_pem, common_name);
    if let Some(dedicated) = dedicated {
        bundles.request_header = String::from_utf8_lossy(&dedicated.ca_pem).into_owned();
    }
    Some(bundles)
}

impl FrontProxy {
    /// Creates the identity from the server's startup certificates. Returns `None` if the
    /// certificate does not identify a user.
    pub(crate) fn new(
        own: &ClientIdentity,
        dedicated: Option<&ClientIdentity>,
        client_cert: &Arc<ReloadableClientCert>,
        client_ca_pem: &[u8],
    ) -> Result<Option<Self>, StartError> {
        let proxy_cert = ReloadableClientCert::new(dedicated.unwrap_or(own))?;
        Ok(bundles(own, dedicated, client_ca_pem).map(|bundles| Self {
            client_cert: client_cert.clone(),
            proxy_cert,
            bundles: watch::Sender::new(bundles),
        }))
    }

    /// Switches to new certificates, and publishes their CAs.
    pub(crate) fn reload(
        &self,
        own: &ClientIdentity,
        dedicated: Option<&ClientIdentity>,
        client_ca_pem: &[u8],
    ) -> Result<(), StartError> {
        let presented = dedicated.unwrap_or(own);
        self.client_cert.reload(&own.cert_pem, &own.key_pem)?;
        self.proxy_cert
            .reload(&presented.cert_pem, &presented.key_pem)?;
        if let Some(new) = bundles(own, dedicated, client_ca_pem) {
            self.bundles
                .send_if_modified(|current| std::mem::replace(current, new.clone()) != new);
        }
        Ok(())
    }

    /// Builds the ConfigMap's data. `existing_names` is the JSON list of allowed names, which is
    /// kept because it includes the other servers.
    pub(crate) fn config_map_data(&self, existing_names: &str) -> Value {
        let mut allowed_names: BTreeSet<String> =
            serde_json::from_str(existing_names).unwrap_or_default();
        let bundles = self.bundles.borrow();
        allowed_names.remove(KUBEADM_PROXY_NAME);
        allowed_names.insert(bundles.common_name.clone());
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
