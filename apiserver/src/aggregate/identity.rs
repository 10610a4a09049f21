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

/// Who this server is to others.
#[derive(Clone)]
pub(crate) struct Front {
    /// What it shows.
    pub(crate) identity: Arc<OwnCertificate>,
    /// Authorities of client certificates.
    clients: watch::Sender<String>,
    /// The name on its own.
    name: String,
}

impl Front {
    /// From the certificates that the server was started with; `None` if its own names nobody.
    pub(crate) fn of(identity: &ClientIdentity, own: &Arc<OwnCertificate>, client_ca_pem: &[u8]) -> Option<Self> {
        let certificate = CertificateDer::from_pem_slice(&identity.cert_pem).ok()?;
        let name = auth::from_certificate(&certificate)?.name;
        Some(Self { identity: own.clone(), clients: watch::Sender::new(String::from_utf8_lossy(client_ca_pem).into_owned()), name })
    }

    /// These are the authorities of client certificates from now on.
    pub(crate) fn believe(&self, client_ca_pem: &[u8]) {
        let now = String::from_utf8_lossy(client_ca_pem);
        self.clients.send_if_modified(|known| std::mem::replace(known, now.to_string()) != now);
    }

    /// What the ConfigMap says. `names`: those of other servers, which stay.
    fn data(&self, names: &str) -> Value {
        let mut all: BTreeSet<String> = serde_json::from_str(names).unwrap_or_default();
        all.insert(self.name.clone());
        json!({
            "client-ca-file": *self.clients.borrow(),
            "requestheader-client-ca-file": *self.clients.borrow(),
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
    let mut clients = front.clients.subscribe();
    clients.mark_changed();
    while clients.changed().await.is_ok() {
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
