//! The security configuration that an administrator sets at startup: authentication, the CSR
//! signer, flow control, audit logging and encryption at rest.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::SupportedCipherSuite;
use tokio::sync::watch;

use super::scope::Scope;
use super::tls::{ServingTls, TlsConfig, serving_config};
use crate::admission::settings::{AdmissionSettings, Plugins};
use crate::audit::backend::{AuditBackend, AuditSettings};
use crate::authn::config::Authenticators;
use crate::authn::oidc::provider::OidcSettings;
use crate::authn::service_account::signing_keys::KeySet;
use crate::authn::webhook::{TokenWebhook, TokenWebhookSettings};
use crate::authz::config::{AuthorizationSettings, Modes};
use crate::certificates::signer::{CsrSigner, ReloadableSigner, SigningSettings};
use crate::egress::tls::ClientIdentity;
use crate::error::{ConfigError, StartError};
use crate::faults::seeded::SeededFaults;
use crate::filters::flow_control::controller::{FlowControlSettings, FlowController};
use crate::storage::encryption::ca_keys::CaKeyCipher;
use crate::storage::encryption::keyring::Keyring;
use crate::storage::encryption::providers::KeyNames;

/// Security settings. By default only flow control is enabled.
#[derive(Default)]
pub struct SecuritySettings {
    /// Rejects requests without credentials with 401, including those for the health and version
    /// endpoints.
    pub reject_anonymous: bool,
    /// An OIDC provider whose tokens are accepted.
    pub oidc: Option<OidcSettings>,
    /// Path of an `AuthenticationConfiguration` file. Takes precedence over `oidc`.
    pub authentication: Option<PathBuf>,
    /// Webhook that reviews the tokens that no other authenticator recognizes.
    pub token_webhook: Option<TokenWebhookSettings>,
    /// Defaults to the authorizers Node and RBAC.
    pub authorization: Option<AuthorizationSettings>,
    pub admission: AdmissionSettings,
    /// The CA that signs CSRs.
    pub signing: Option<SigningSettings>,
    /// API Priority and Fairness.
    pub flow_control: FlowControlSettings,
    pub audit: Option<AuditSettings>,
    /// Path of an `EncryptionConfiguration` file.
    pub encryption: Option<PathBuf>,
    /// Does not verify the serving certificates of nodes that upstream's kubelet runs.
    pub kubelet_insecure_tls: bool,
    /// Restricts the cipher suites of TLS 1.2. An empty list leaves only TLS 1.3.
    pub tls12_suites: Option<Vec<SupportedCipherSuite>>,
    pub scope: Scope,
}

/// The security components of one server, built from [`SecuritySettings`] after their files were
/// read and validated.
#[derive(Default)]
pub struct SecurityConfig {
    pub(super) reject_anonymous: bool,
    /// Prefix of the paths whose handlers check their own credentials.
    pub(super) exempt_prefix: Option<&'static str>,
    pub(super) authenticators: Arc<Authenticators>,
    pub(super) token_webhook: Option<Arc<TokenWebhook>>,
    pub(super) authorizers: Arc<Modes>,
    pub(super) admission_plugins: Arc<Plugins>,
    pub(super) signer: Arc<ReloadableSigner>,
    pub(super) flow_controller: Arc<FlowController>,
    pub(super) audit: Option<Arc<AuditBackend>>,
    pub(super) keyring: Arc<Keyring>,
    pub(super) kubelet_insecure_tls: bool,
    tls12_suites: Option<Vec<SupportedCipherSuite>>,
    pub(super) front_proxy: watch::Sender<Option<ClientIdentity>>,
    /// The keys whose client certificates are refused.
    pub revoked_keys: kontiki_proto::revocation::RevokedKeys,
    /// Whether chaos experiments can be created, and can inject faults into requests.
    pub enable_experiments: bool,
    /// The faults of a test suite. They hit only clients outside the server's process.
    pub seeded_faults: Option<Arc<SeededFaults>>,
    /// Whether the store is a copy of another cluster's. The server then skips admission webhooks,
    /// and connects to no address that the objects name, other than those of local nodes.
    pub is_sandbox: bool,
    pub(super) scope: Scope,
    pub(super) token_keys: Option<Arc<KeySet>>,
}

impl SecurityConfig {
    /// Reads and opens the files that the settings refer to. Does not contact any other server.
    ///
    /// # Errors
    /// Fails if a file or setting is invalid.
    pub async fn open(settings: SecuritySettings) -> Result<Self, StartError> {
        let mut config = Self {
            reject_anonymous: settings.reject_anonymous,
            kubelet_insecure_tls: settings.kubelet_insecure_tls,
            tls12_suites: settings.tls12_suites,
            scope: settings.scope,
            flow_controller: Arc::new(FlowController::new(settings.flow_control)),
            keyring: Arc::new(
                Keyring::open(settings.encryption).map_err(setting_error("encryption at rest"))?,
            ),
            admission_plugins: Arc::new(
                Plugins::open(&settings.admission).map_err(setting_error("admission"))?,
            ),
            ..Self::default()
        };
        settings
            .signing
            .map(|signing| config.set_signer(signing))
            .transpose()?;
        if let Some(file) = settings.authentication {
            config.authenticators = Arc::new(
                Authenticators::from_file(file)
                    .await
                    .map_err(setting_error("authentication"))?,
            );
        } else if let Some(oidc) = settings.oidc {
            config.authenticators = Arc::new(
                Authenticators::from_flags(oidc)
                    .await
                    .map_err(setting_error("OpenID Connect"))?,
            );
        }
        if let Some(webhook) = settings.token_webhook {
            config.token_webhook = Some(Arc::new(
                TokenWebhook::open(webhook)
                    .await
                    .map_err(setting_error("the token webhook"))?,
            ));
        }
        if let Some(authorization) = settings.authorization {
            let modes = Modes::open(authorization).await;
            config.authorizers = Arc::new(modes.map_err(setting_error("authorization"))?);
        }
        if settings.scope.is_cluster() {
            let checked = config.authorizers.check_serves_nodes();
            checked.map_err(setting_error("authorization"))?;
        }
        if let Some(audit) = settings.audit {
            config.audit = Some(Arc::new(
                AuditBackend::open(audit)
                    .await
                    .map_err(setting_error("the audit log"))?,
            ));
        }
        Ok(config)
    }

    /// Returns the names of the current encryption keys.
    pub fn key_names(&self) -> KeyNames {
        self.keyring.key_names()
    }

    /// Returns the cipher for the CA keys, which follows reloads of the configuration.
    pub fn ca_key_cipher(&self) -> CaKeyCipher {
        CaKeyCipher(self.keyring.clone())
    }

    /// Allows anonymous requests to the paths with this prefix, regardless of the settings. Their
    /// handlers must check credentials of their own.
    pub fn exempt_from_authn(&mut self, prefix: &'static str) {
        self.exempt_prefix = Some(prefix);
    }

    /// Sets the certificate for aggregated API servers, with the CA that issued it. Without one,
    /// the server presents its own. It takes effect when certificates are next loaded.
    pub fn set_front_proxy(&self, identity: Option<ClientIdentity>) {
        self.front_proxy.send_replace(identity);
    }

    /// Uses these keys for service account tokens, instead of the rotating ones in the store. Each
    /// public key is a `SubjectPublicKeyInfo` in DER.
    ///
    /// # Errors
    /// Fails if the type of a key is not supported.
    pub fn set_token_keys(
        &mut self,
        signing_key_pem: &str,
        public_keys: &[Vec<u8>],
    ) -> Result<(), StartError> {
        let keys = KeySet::fixed(signing_key_pem, public_keys).map_err(ConfigError::invalid);
        let keys = keys.map_err(setting_error("the service account keys"))?;
        self.token_keys = Some(Arc::new(keys));
        Ok(())
    }

    pub(super) fn set_signer(&self, settings: SigningSettings) -> Result<(), StartError> {
        let signer = CsrSigner::open(settings).map_err(setting_error("the CSR signer"))?;
        self.signer.set(signer);
        Ok(())
    }

    /// Returns the CA bundle `ca_pem` with the CSR signer's certificate appended.
    pub(super) fn with_signer_ca(&self, ca_pem: &[u8]) -> Vec<u8> {
        [
            ca_pem,
            b"\n",
            self.signer.current().as_deref().map_or(&[], CsrSigner::pem),
        ]
        .concat()
    }

    /// Returns the TLS configuration of the API listener, which is the only listener that trusts
    /// client certificates from the CSR signer.
    pub(super) fn serving_tls(&self, tls: &TlsConfig) -> Result<ServingTls, StartError> {
        let tls = TlsConfig {
            client_ca_pem: self.with_signer_ca(&tls.client_ca_pem),
            ..tls.clone()
        };
        serving_config(&tls, self.tls12_suites.as_deref())
    }

    /// Appends the flow control, authorization, encryption and audit metrics to the `/metrics` text.
    pub(super) fn encode_metrics(&self, out: &mut String) -> std::fmt::Result {
        let mut registry = prometheus_client::registry::Registry::default();
        self.flow_controller.register_metrics(&mut registry);
        self.authorizers.register_metrics(&mut registry);
        self.keyring.register_metrics(&mut registry);
        if let Some(audit) = &self.audit {
            audit.register_metrics(&mut registry);
        }
        prometheus_client::encoding::text::encode_registry(out, &registry)
    }
}

fn setting_error(component: &'static str) -> impl FnOnce(ConfigError) -> StartError {
    move |error| StartError::Setting {
        component,
        reason: error.to_string(),
    }
}
