//! The guards that an administrator sets up when a server starts: their settings, and what is made of them.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};

use crate::audit::sink::{Audit, AuditSettings};
use crate::certificates::authority::{Authority, SigningSettings};
use crate::config::TlsConfig;
use crate::encryption::keyring::Keyring;
use crate::error::StartError;
use crate::fairness::gate::{FairnessSettings, Gate};
use crate::tokens::logins::Logins;
use crate::tokens::oidc::OidcSettings;
use crate::tokens::webhook::{TokenWebhook, TokenWebhookSettings};

/// What the guards are to do. By default requests are treated fairly, and nothing else is on.
#[derive(Default)]
pub struct GuardSettings {
    /// Requests without credentials are answered with 401, those for health and version, too.
    pub refuse_anonymous: bool,
    /// An identity provider whose tokens count.
    pub oidc: Option<OidcSettings>,
    /// The file of an `AuthenticationConfiguration`, in the place of `oidc`.
    pub authentication: Option<PathBuf>,
    /// Who is asked about tokens that nobody else knows.
    pub token_webhook: Option<TokenWebhookSettings>,
    /// The authority that answers certificate signing requests.
    pub signing: Option<SigningSettings>,
    /// Priority and fairness.
    pub fairness: FairnessSettings,
    /// The audit log.
    pub audit: Option<AuditSettings>,
    /// The file of an `EncryptionConfiguration`.
    pub encryption: Option<PathBuf>,
}

/// The guards of one server, with their files read and checked.
#[derive(Default)]
pub struct Guards {
    refuse_anonymous: bool,
    /// How the paths begin whose handlers ask for credentials of their own.
    open: Option<&'static str>,
    pub(crate) logins: Arc<Logins>,
    pub(crate) token_webhook: Option<TokenWebhook>,
    signer: RwLock<Option<Arc<Authority>>>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) audit: Option<Arc<Audit>>,
    pub(crate) keyring: Arc<Keyring>,
}

impl Guards {
    /// Reads and opens what the settings name. No other server is called yet.
    ///
    /// # Errors
    /// A file or a setting cannot be used.
    pub async fn open(settings: GuardSettings) -> Result<Self, StartError> {
        let bad = |what| move |why| StartError::Setting { what, why };
        let mut guards = Self {
            refuse_anonymous: settings.refuse_anonymous,
            gate: Arc::new(Gate::new(settings.fairness)),
            keyring: Arc::new(Keyring::open(settings.encryption).map_err(bad("encryption at rest"))?),
            ..Self::default()
        };
        settings.signing.map(|signing| guards.sign_with(signing)).transpose()?;
        if let Some(file) = settings.authentication {
            guards.logins = Arc::new(Logins::of_file(file).await.map_err(bad("authentication"))?);
        } else if let Some(oidc) = settings.oidc {
            guards.logins = Arc::new(Logins::of_flags(oidc).await.map_err(bad("OpenID Connect"))?);
        }
        if let Some(webhook) = settings.token_webhook {
            guards.token_webhook = Some(TokenWebhook::open(webhook).await.map_err(bad("the token webhook"))?);
        }
        if let Some(audit) = settings.audit {
            guards.audit = Some(Arc::new(Audit::open(audit).await.map_err(bad("the audit log"))?));
        }
        Ok(guards)
    }

    /// Lets requests without credentials reach the paths that begin so, whatever the settings say: their handlers ask for others.
    pub fn keep_open(&mut self, prefix: &'static str) {
        self.open = Some(prefix);
    }

    /// Whether a request for this path needs no credentials.
    pub(crate) fn is_open(&self, path: &str) -> bool {
        self.open.is_some_and(|prefix| path.starts_with(prefix)) || !self.refuse_anonymous && self.logins.rules().is_open(path)
    }

    /// The authority that answers certificate signing requests.
    pub(crate) fn signer(&self) -> Option<Arc<Authority>> {
        self.signer.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn sign_with(&self, settings: SigningSettings) -> Result<(), StartError> {
        let signer = Authority::open(settings).map_err(|why| StartError::Setting { what: "the signer of certificates", why })?;
        *self.signer.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(signer));
        Ok(())
    }

    /// These authorities, and the signer.
    pub(crate) fn and_signer(&self, ca_pem: &[u8]) -> Vec<u8> {
        [ca_pem, b"\n", self.signer().as_deref().map_or(&[], Authority::pem)].concat()
    }

    /// The certificates of the API's port: it is the only one that believes the signer's clients.
    pub(crate) fn port(&self, tls: &TlsConfig) -> TlsConfig {
        TlsConfig { client_ca_pem: self.and_signer(&tls.client_ca_pem), ..tls.clone() }
    }

    /// Appends what they count to the text of `/metrics`.
    pub(crate) fn describe(&self, out: &mut String) -> std::fmt::Result {
        let mut registry = prometheus_client::registry::Registry::default();
        self.gate.register(&mut registry);
        self.keyring.register(&mut registry);
        if let Some(audit) = &self.audit {
            audit.register(&mut registry);
        }
        prometheus_client::encoding::text::encode_registry(out, &registry)
    }
}
