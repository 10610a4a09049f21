//! How servers of other APIs know that it is this server which speaks: it shows its certificate, and a ConfigMap in `kube-system` says which names on a
//! certificate of which authority may speak for others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_registry::val::str_at;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::auth;
use crate::bootstrap::{options, server_user};
use crate::certificates::authority::pem_of;
use crate::config::ClientIdentity;
use crate::core::Core;
use crate::error::Result;
use crate::tls::OwnCertificate;
use crate::verbs::Target;
use crate::verbs::create::NewObject;
use crate::verbs::update::Update;

/// The ConfigMap that such servers read when they start.
const NAME: &str = "extension-apiserver-authentication";
/// Wait before a failed attempt is repeated: on a fresh cluster the namespace is not there yet.
const RETRY: Duration = Duration::from_millis(100);

/// The CA bundles that the ConfigMap publishes, in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Bundles {
    /// Verifies clients that call an extension server directly.
    clients: String,
    /// Verifies API servers, whose headers name the user.
    request_header: String,
}

impl Bundles {
    /// The node CA of an installed cluster also signs CSRs, whose requester chooses the common name. With it in the request header bundle,
    /// an approved CSR in a server's name could assert any user. Where servers and nodes share a CA, that one signs no CSRs: the server
    /// refuses it as a signer.
    fn new(client_ca_pem: &[u8], node_ca_pem: &[u8]) -> Self {
        let certificates = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).flatten().collect::<Vec<_>>();
        let of_nodes = certificates(node_ca_pem);
        let of_servers: String = certificates(client_ca_pem).iter().filter(|ca| !of_nodes.contains(ca)).map(|ca| pem_of(ca)).collect();
        let clients = String::from_utf8_lossy(client_ca_pem).into_owned();
        Self { request_header: if of_servers.is_empty() { clients.clone() } else { of_servers }, clients }
    }
}

/// Who this server is to others.
#[derive(Clone)]
pub(crate) struct Front {
    /// What it shows.
    pub(crate) identity: Arc<OwnCertificate>,
    bundles: watch::Sender<Bundles>,
    /// The name on its own.
    name: String,
}

impl Front {
    /// From the certificates that the server was started with; `None` if its own names nobody.
    pub(crate) fn of(identity: &ClientIdentity, own: &Arc<OwnCertificate>, client_ca_pem: &[u8]) -> Option<Self> {
        let certificate = CertificateDer::from_pem_slice(&identity.cert_pem).ok()?;
        let name = auth::from_certificate(&certificate)?.name;
        Some(Self { identity: own.clone(), bundles: watch::Sender::new(Bundles::new(client_ca_pem, &identity.ca_pem)), name })
    }

    /// Publishes new CAs. `client_ca_pem`: all that verify clients; `node_ca_pem`: those that verify nodes or sign CSRs.
    pub(crate) fn set_cas(&self, client_ca_pem: &[u8], node_ca_pem: &[u8]) {
        let bundles = Bundles::new(client_ca_pem, node_ca_pem);
        self.bundles.send_if_modified(|known| std::mem::replace(known, bundles.clone()) != bundles);
    }

    /// What the ConfigMap says. `names`: those of other servers, which stay.
    fn data(&self, names: &str) -> Value {
        let mut all: BTreeSet<String> = serde_json::from_str(names).unwrap_or_default();
        all.insert(self.name.clone());
        let bundles = self.bundles.borrow();
        json!({
            "client-ca-file": bundles.clients,
            "requestheader-client-ca-file": bundles.request_header,
            "requestheader-allowed-names": json!(all).to_string(),
            "requestheader-username-headers": json!([super::pass::USER]).to_string(),
            "requestheader-uid-headers": json!([super::pass::UID]).to_string(),
            "requestheader-group-headers": json!([super::pass::GROUP]).to_string(),
            "requestheader-extra-headers-prefix": json!([super::pass::EXTRA]).to_string(),
        })
    }
}

/// Writes the ConfigMap, and again when the authorities have changed.
pub(crate) async fn publish(core: Arc<Core>) {
    let Some(front) = core.apis.front() else { return };
    let mut bundles = front.bundles.subscribe();
    bundles.mark_changed();
    while bundles.changed().await.is_ok() {
        while let Err(status) = write(&core, front).await {
            tracing::debug!(%status, "other servers cannot know this one yet");
            core.env.sleep(RETRY).await;
        }
    }
}

async fn write(core: &Arc<Core>, front: &Front) -> Result<()> {
    let target = Target::of(&core.builtin("", "v1", "configmaps"), "kube-system", NAME);
    let there = core.read_fresh(&target).await?.value;
    let names = |live: &Value| str_at(live, &["data", "requestheader-allowed-names"]).to_owned();
    let Some(live) = there else {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME, "namespace": "kube-system"}, "data": front.data("")});
        let new = NewObject { target: Target { name: String::new(), ..target }, body: object, applied: false };
        // If another server was faster, this one's name is added at the next attempt.
        return core.create(&server_user(), &new, &options()).await.map(|_| ());
    };
    if live["data"] == front.data(&names(&live)) {
        return Ok(());
    }
    let update = Update::own(target, |live| {
        let mut new = live.clone();
        new["data"] = front.data(&names(live));
        Ok(new)
    });
    core.update(&server_user(), &update, &options()).await.map(|_| ())
}
