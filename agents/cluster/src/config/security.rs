//! The flags of `kontiki server` for authentication, CSR signing, flow control, auditing and
//! encryption at rest. Names and file formats are those of Kubernetes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Arg, ArgAction, ArgGroup, Args};
use kontiki_apiserver::{
    AdmissionSettings, AuditLogMode, AuditLogSettings, AuditSettings, AuditWebhookSettings,
    AuthorizationSettings, FlowControlSettings, KeyNames, OidcSettings, Scope, SecurityConfig,
    SecuritySettings, SigningSettings, TokenWebhookSettings,
};
use kontiki_base::format;
use kontiki_machinery::duration_flags::{parse_days, parse_duration_or_nanos};
use kontiki_store::config::{Pem, StoreConfig};

use super::authorization::{AuthorizationArgs, load_webhook_config};
use super::hardening::HardeningArgs;
use super::heading;
use crate::host::files::read_file;

const DEFAULT_OIDC_USERNAME_CLAIM: &str = "sub";
const DEFAULT_OIDC_SIGNING_ALG: &str = "RS256";

const ADMISSION_HEADING: &str = "Admission";
const CSR_HEADING: &str = "Certificate signing requests";
const FLOW_CONTROL_HEADING: &str = "API Priority and Fairness";
const AUDIT_HEADING: &str = "Audit log";
const ENCRYPTION_HEADING: &str = "Encryption at rest";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("audit_to").multiple(true).requires("audit_policy_file")))]
pub struct SecurityArgs {
    /// Treat requests without credentials as the user system:anonymous, who can read the health and
    /// version endpoints. If false, they get 401
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "BOOL",
        default_value_t = true,
        action = ArgAction::Set
    )]
    anonymous_auth: bool,

    /// AuthenticationConfiguration file with JWT issuers and the paths that allow anonymous access.
    /// Changes take effect without a restart
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "FILE",
        conflicts_with = "oidc_issuer_url"
    )]
    authentication_config: Option<PathBuf>,

    /// URL of the OpenID Connect (OIDC) issuer whose ID tokens are accepted
    #[arg(long, help_heading = heading::AUTHN, value_name = "URL", requires = "oidc_client_id")]
    oidc_issuer_url: Option<String>,

    /// Client ID that OIDC tokens must have as their audience
    #[arg(long, help_heading = heading::AUTHN, value_name = "ID", requires = "oidc_issuer_url")]
    oidc_client_id: Option<String>,

    /// CA bundle that verifies the OIDC issuer's TLS certificate [default: system roots]
    #[arg(long, help_heading = heading::AUTHN, value_name = "FILE", requires = "oidc_issuer_url")]
    oidc_ca_file: Option<PathBuf>,

    /// OIDC claim to use as the user name
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "CLAIM",
        requires = "oidc_issuer_url",
        default_value = DEFAULT_OIDC_USERNAME_CLAIM
    )]
    oidc_username_claim: String,

    /// Prefix for OIDC user names; `-` means no prefix [default: the issuer URL followed by #, or
    /// no prefix if the claim is email]
    #[arg(long, help_heading = heading::AUTHN, value_name = "TEXT", requires = "oidc_issuer_url")]
    oidc_username_prefix: Option<String>,

    /// OIDC claim to use as the user's groups
    #[arg(long, help_heading = heading::AUTHN, value_name = "CLAIM", requires = "oidc_issuer_url")]
    oidc_groups_claim: Option<String>,

    /// Prefix for OIDC group names. Without this flag, a token with a group that starts with
    /// system: is rejected
    #[arg(long, help_heading = heading::AUTHN, value_name = "TEXT", requires = "oidc_groups_claim")]
    oidc_groups_prefix: Option<String>,

    /// Claim that OIDC tokens must have, with its value. Can be repeated
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "CLAIM=VALUE",
        requires = "oidc_issuer_url",
        value_parser = parse_required_claim
    )]
    oidc_required_claim: Vec<(String, String)>,

    /// Comma-separated signing algorithms that are accepted for OIDC tokens
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "LIST",
        requires = "oidc_issuer_url",
        value_delimiter = ',',
        default_value = DEFAULT_OIDC_SIGNING_ALG
    )]
    oidc_signing_algs: Vec<String>,

    /// Kubeconfig of a webhook that receives a TokenReview for each token that no other
    /// authenticator recognizes
    #[arg(
        long = "authentication-token-webhook-config-file",
        help_heading = heading::AUTHN,
        value_name = "FILE"
    )]
    token_webhook: Option<PathBuf>,

    /// API version of the TokenReviews that are sent to the token webhook
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "VERSION",
        requires = "token_webhook",
        default_value = "v1beta1",
        value_parser = ["v1", "v1beta1"]
    )]
    authentication_token_webhook_version: String,

    /// How long the token webhook's responses are cached
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "DURATION",
        requires = "token_webhook",
        default_value = "2m",
        value_parser = parse_duration_or_nanos
    )]
    authentication_token_webhook_cache_ttl: Duration,

    /// Do not verify the serving certificates of nodes that run upstream's kubelet, which are often
    /// self-signed. Those of Kontiki's agents are always verified
    #[arg(
        long,
        help_heading = heading::AUTHN,
        value_name = "BOOL",
        default_value_t = false,
        action = ArgAction::Set
    )]
    pub(super) kubelet_insecure_tls: bool,

    #[command(flatten)]
    authorization: AuthorizationArgs,

    /// Admission plugins to run besides the default ones, such as AlwaysPullImages or
    /// EventRateLimit
    #[arg(long, help_heading = ADMISSION_HEADING, value_name = "LIST", value_delimiter = ',')]
    enable_admission_plugins: Vec<String>,

    /// AdmissionConfiguration file with the settings of PodSecurity, EventRateLimit and
    /// PodNodeSelector
    #[arg(long, help_heading = ADMISSION_HEADING, value_name = "FILE")]
    admission_control_config_file: Option<PathBuf>,

    #[command(flatten)]
    hardening: HardeningArgs,

    /// CA certificate that signs approved CertificateSigningRequests. It must be the same on all
    /// servers, and must not be a CA that the store trusts
    #[arg(
        long,
        help_heading = CSR_HEADING,
        value_name = "FILE",
        requires = "cluster_signing_key_file"
    )]
    cluster_signing_cert_file: Option<PathBuf>,

    /// Private key for --cluster-signing-cert-file
    #[arg(
        long,
        help_heading = CSR_HEADING,
        value_name = "FILE",
        requires = "cluster_signing_cert_file"
    )]
    cluster_signing_key_file: Option<PathBuf>,

    /// Maximum lifetime of the certificates that are issued for CertificateSigningRequests
    #[arg(
        long,
        help_heading = CSR_HEADING,
        value_name = "DURATION",
        requires = "cluster_signing_cert_file",
        default_value = "8760h",
        value_parser = parse_duration_or_nanos
    )]
    cluster_signing_duration: Duration,

    /// Enforce FlowSchemas and PriorityLevelConfigurations
    #[arg(
        long,
        help_heading = FLOW_CONTROL_HEADING,
        value_name = "BOOL",
        default_value_t = true,
        action = ArgAction::Set
    )]
    enable_priority_and_fairness: bool,

    /// Added to --max-mutating-requests-inflight to give the number of seats that this server's
    /// priority levels share
    #[arg(
        long,
        help_heading = FLOW_CONTROL_HEADING,
        value_name = "N",
        default_value_t = 400,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    max_requests_inflight: u32,

    /// Added to --max-requests-inflight to give the number of seats that this server's priority
    /// levels share
    #[arg(long, help_heading = FLOW_CONTROL_HEADING, value_name = "N", default_value_t = 200)]
    max_mutating_requests_inflight: u32,

    /// Audit policy file (audit.k8s.io/v1) that selects which requests are logged
    #[arg(long, help_heading = AUDIT_HEADING, value_name = "FILE", requires = "audit_to")]
    audit_policy_file: Option<PathBuf>,

    /// File to write audit events to, as JSON lines; `-` means standard output
    #[arg(long, help_heading = AUDIT_HEADING, value_name = "FILE", group = "audit_to")]
    audit_log_path: Option<PathBuf>,

    /// Whether a request waits up to 1s until its RequestReceived event is written. With
    /// blocking-strict, it fails if the event is not written
    #[arg(
        long,
        help_heading = AUDIT_HEADING,
        value_name = "MODE",
        requires = "audit_log_path",
        default_value = "blocking",
        value_parser = ["batch", "blocking", "blocking-strict"]
    )]
    audit_log_mode: String,

    /// Size at which the audit log is rotated. 0 disables rotation
    #[arg(
        long,
        help_heading = AUDIT_HEADING,
        value_name = "MIB",
        requires = "audit_log_path",
        default_value_t = 100
    )]
    audit_log_maxsize: u32,

    /// Maximum number of rotated audit logs to keep. 0 keeps all
    #[arg(
        long,
        help_heading = AUDIT_HEADING,
        value_name = "N",
        requires = "audit_log_path",
        default_value_t = 100
    )]
    audit_log_maxbackup: usize,

    /// Maximum age of rotated audit logs. Older ones are deleted at the next rotation. 0 disables
    /// the limit. A bare number is in days
    #[arg(
        long,
        help_heading = AUDIT_HEADING,
        value_name = "DURATION",
        requires = "audit_log_path",
        default_value = "366d",
        value_parser = parse_days
    )]
    audit_log_maxage: u16,

    /// Kubeconfig of a webhook that receives audit events in batches
    #[arg(long, help_heading = AUDIT_HEADING, value_name = "FILE", group = "audit_to")]
    audit_webhook_config_file: Option<PathBuf>,

    /// Maximum number of events in a batch for the audit webhook
    #[arg(
        long,
        help_heading = AUDIT_HEADING,
        value_name = "N",
        requires = "audit_webhook_config_file",
        default_value_t = 400
    )]
    audit_webhook_batch_max_size: usize,

    /// Maximum time to wait before an incomplete batch is sent to the audit webhook
    #[arg(
        long,
        help_heading = AUDIT_HEADING,
        value_name = "DURATION",
        requires = "audit_webhook_config_file",
        default_value = "5s",
        value_parser = parse_duration_or_nanos
    )]
    audit_webhook_batch_max_wait: Duration,

    /// EncryptionConfiguration file that selects the resources to encrypt and their keys. Changes
    /// take effect without a restart
    #[arg(long, help_heading = ENCRYPTION_HEADING, value_name = "FILE")]
    pub encryption_provider_config: Option<PathBuf>,

    /// In an installed cluster without a cluster key: encrypt the CA keys in the store like Secrets,
    /// and give them to no witness. Cannot be undone. Needs --encryption-provider-config
    #[arg(long, help_heading = ENCRYPTION_HEADING)]
    pub encrypt_ca_keys: bool,
}

fn parse_required_claim(text: &str) -> Result<(String, String)> {
    text.split_once('=')
        .map(|(claim, value)| (claim.into(), value.into()))
        .context("expected CLAIM=VALUE")
}

/// Returns the CAs that the store's peer and client ports trust.
pub fn store_cas(store: &StoreConfig) -> Vec<Pem> {
    let client_ca = store
        .client_tls
        .as_ref()
        .and_then(|tls| tls.client_ca.as_ref());
    store
        .peer_tls
        .iter()
        .map(|tls| &tls.ca)
        .chain(client_ca)
        .cloned()
        .collect()
}

/// Corrects the help of these flags for [`SecurityArgs::load_standalone`].
pub(super) fn with_standalone_help(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "disable_admission_plugins" => arg
            .help("Admission plugins to turn off, such as ServiceAccount")
            .help_heading(ADMISSION_HEADING),
        "kubelet_insecure_tls"
        | "encrypt_ca_keys"
        | "cluster_signing_cert_file"
        | "cluster_signing_key_file"
        | "cluster_signing_duration" => arg.hide(true),
        _ => arg,
    }
}

impl SecurityArgs {
    /// Reads and validates all files that the flags refer to. The CSR signer must be neither `ca`
    /// nor a CA that the store trusts.
    pub async fn load(&self, ca: &Path, store: &StoreConfig) -> Result<SecurityConfig> {
        let signing = self.signing_settings(ca, &store_cas(store))?;
        self.open(self.settings(signing)?).await
    }

    /// Like [`Self::load`], for an API server that replaces kube-apiserver.
    pub(super) async fn load_standalone(&self, scope: Scope) -> Result<SecurityConfig> {
        ensure!(
            self.cluster_signing_cert_file.is_none(),
            "--cluster-signing-cert-file is not supported here: kube-apiserver has no such flag"
        );
        ensure!(
            !self.kubelet_insecure_tls,
            "--kubelet-insecure-tls is not supported here: this server connects to no kubelet"
        );
        ensure!(
            !self.encrypt_ca_keys,
            "--encrypt-ca-keys is not supported here: this server has no CAs"
        );
        let mut settings = self.settings(None)?;
        settings.admission.disabled = self.hardening.disabled_default_plugins();
        settings.scope = scope;
        // envtest passes only RBAC, which gives nodes no permissions.
        if let Some(AuthorizationSettings::Modes(modes, _)) = &mut settings.authorization
            && scope.is_cluster()
            && !modes.iter().any(|mode| mode.trim() == "Node")
        {
            modes.insert(0, "Node".into());
        }
        self.open(settings).await
    }

    /// Validates the files that the flags refer to, except a CSR signer in `pki_dir`, which the
    /// installation writes itself.
    pub(super) async fn check_files(&self, pki_dir: &Path) -> Result<()> {
        let is_generated = self
            .cluster_signing_cert_file
            .as_ref()
            .is_some_and(|cert| cert.starts_with(pki_dir));
        let signing = if is_generated {
            None
        } else {
            self.read_signer(&[])?
        };
        self.open(self.settings(signing)?).await.map(drop)
    }

    fn settings(&self, signing: Option<SigningSettings>) -> Result<SecuritySettings> {
        let token_webhook = self
            .token_webhook
            .as_deref()
            .map(load_webhook_config)
            .transpose()?
            .map(|remote| TokenWebhookSettings {
                remote,
                version: self.authentication_token_webhook_version.clone(),
                ttl: self.authentication_token_webhook_cache_ttl,
            });
        let seats =
            u64::from(self.max_requests_inflight) + u64::from(self.max_mutating_requests_inflight);
        Ok(SecuritySettings {
            reject_anonymous: !self.anonymous_auth,
            oidc: self.oidc_settings()?,
            authentication: self.authentication_config.clone(),
            token_webhook,
            authorization: Some(self.authorization.settings()?),
            admission: AdmissionSettings {
                plugins: self.enable_admission_plugins.clone(),
                config_file: self.admission_control_config_file.clone(),
                disabled: Vec::new(),
            },
            signing,
            flow_control: FlowControlSettings {
                enabled: self.enable_priority_and_fairness,
                seats,
            },
            audit: self.audit_settings()?,
            kubelet_insecure_tls: self.kubelet_insecure_tls,
            scope: Scope::Member,
            tls12_suites: self.hardening.tls12_suites()?,
            encryption: self.encryption_provider_config.clone(),
        })
    }

    async fn open(&self, settings: SecuritySettings) -> Result<SecurityConfig> {
        self.hardening.check(&settings.admission)?;
        let config = SecurityConfig::open(settings).await?;
        ensure!(
            !self.encrypt_ca_keys || !config.ca_key_cipher().writes_plaintext(),
            "--encrypt-ca-keys needs an --encryption-provider-config that encrypts secrets: make \
             a key their first provider"
        );
        if self.encrypt_ca_keys {
            config.ca_key_cipher().reject_plaintext_reloads();
        }
        Ok(config)
    }

    /// Turns off the CSR signer, whose key a witness may not have.
    pub(crate) fn disable_signer(&mut self) {
        self.cluster_signing_cert_file = None;
        self.cluster_signing_key_file = None;
    }

    /// Returns the data format that a server with these flags writes.
    pub fn required_format(&self) -> u32 {
        if self.encrypt_ca_keys {
            format::ENCRYPTED_CA_KEYS_FORMAT
        } else if self.encryption_provider_config.is_some() {
            format::ENCRYPTION_FORMAT
        } else {
            format::INITIAL_FORMAT
        }
    }

    /// Returns the name and value of each flag that should be the same on all servers. The path of a
    /// file may differ, so only its presence counts.
    pub(crate) fn shared_settings(&self) -> Vec<(&'static str, String)> {
        let presence = |file: &Option<PathBuf>| if file.is_some() { "set" } else { "none" }.into();
        let issuer = self.oidc_issuer_url.as_deref().unwrap_or("none");
        let mut plugins = self.enable_admission_plugins.clone();
        plugins.sort();
        let text = |value: &Option<String>| value.as_deref().unwrap_or("none").to_owned();
        let claims = self.oidc_required_claim.iter();
        let mut claims = Vec::from_iter(claims.map(|(claim, value)| format!("{claim}={value}")));
        claims.sort();
        let mut settings = vec![
            (
                "--admission-control-config-file",
                presence(&self.admission_control_config_file),
            ),
            (
                "--enable-admission-plugins",
                format!("[{}]", plugins.join(",")),
            ),
            ("--anonymous-auth", self.anonymous_auth.to_string()),
            ("--audit-policy-file", presence(&self.audit_policy_file)),
            (
                "--authentication-config",
                presence(&self.authentication_config),
            ),
            (
                "--authentication-token-webhook-config-file",
                presence(&self.token_webhook),
            ),
            ("--authorization-mode", self.authorization.summary()),
            ("--oidc-issuer-url", issuer.into()),
            ("--tls-min-version", self.hardening.tls_min_version.clone()),
        ];
        if self.audit_log_path.is_some() {
            settings.push(("--audit-log-mode", self.audit_log_mode.clone()));
        }
        if self.oidc_issuer_url.is_some() {
            settings.extend([
                ("--oidc-client-id", text(&self.oidc_client_id)),
                ("--oidc-username-claim", self.oidc_username_claim.clone()),
                ("--oidc-username-prefix", text(&self.oidc_username_prefix)),
                ("--oidc-groups-claim", text(&self.oidc_groups_claim)),
                ("--oidc-groups-prefix", text(&self.oidc_groups_prefix)),
                ("--oidc-required-claim", format!("[{}]", claims.join(","))),
            ]);
        }
        settings
    }

    /// Returns the flags whose files must have the same contents on all servers.
    pub(super) fn policy_files(&self) -> [(&'static str, &Option<PathBuf>); 4] {
        [
            (
                "--admission-control-config-file",
                &self.admission_control_config_file,
            ),
            ("--audit-policy-file", &self.audit_policy_file),
            ("--authentication-config", &self.authentication_config),
            (
                "--authorization-config",
                &self.authorization.authorization_config,
            ),
        ]
    }

    /// Reads the names of the encryption keys.
    pub async fn key_names(&self) -> Result<KeyNames> {
        let settings = SecuritySettings {
            encryption: self.encryption_provider_config.clone(),
            ..SecuritySettings::default()
        };
        Ok(SecurityConfig::open(settings).await?.key_names())
    }

    fn has_oidc_options(&self) -> bool {
        self.oidc_client_id.is_some()
            || self.oidc_ca_file.is_some()
            || self.oidc_username_claim != DEFAULT_OIDC_USERNAME_CLAIM
            || self.oidc_username_prefix.is_some()
            || self.oidc_groups_claim.is_some()
            || !self.oidc_required_claim.is_empty()
            || self.oidc_signing_algs != [DEFAULT_OIDC_SIGNING_ALG]
    }

    fn oidc_settings(&self) -> Result<Option<OidcSettings>> {
        let Some((issuer, client_id)) = self
            .oidc_issuer_url
            .clone()
            .zip(self.oidc_client_id.clone())
        else {
            anyhow::ensure!(
                !self.has_oidc_options(),
                "the --oidc-* flags cannot be combined with --authentication-config: move their \
                 settings into that file"
            );
            return Ok(None);
        };
        Ok(Some(OidcSettings {
            issuer,
            client_id,
            ca_pem: self
                .oidc_ca_file
                .as_deref()
                .map(read_file)
                .transpose()?
                .unwrap_or_default(),
            username_claim: self.oidc_username_claim.clone(),
            username_prefix: self.oidc_username_prefix.clone(),
            groups_claim: self.oidc_groups_claim.clone(),
            groups_prefix: self.oidc_groups_prefix.clone(),
            required_claims: self.oidc_required_claim.clone(),
            algorithms: self.oidc_signing_algs.clone(),
        }))
    }

    /// Reads the current files of the CSR signer. `store` is the result of [`store_cas`].
    pub fn signing_settings(&self, ca: &Path, store: &[Pem]) -> Result<Option<SigningSettings>> {
        self.read_signer(&[&[Pem::File(ca.into())], store].concat())
    }

    /// Reads the files of the CSR signer, which must be none of `forbidden_cas`.
    fn read_signer(&self, forbidden_cas: &[Pem]) -> Result<Option<SigningSettings>> {
        let (Some(cert), Some(key)) = (
            &self.cluster_signing_cert_file,
            &self.cluster_signing_key_file,
        ) else {
            return Ok(None);
        };
        let mut trusted = Vec::new();
        for store_ca in forbidden_cas {
            trusted.push(match store_ca {
                Pem::File(path) => read_file(path)?,
                Pem::Inline(text) => text.clone(),
            });
        }
        let duration = self.cluster_signing_duration;
        Ok(Some(SigningSettings {
            cert_pem: read_file(cert)?,
            key_pem: read_file(key)?,
            duration,
            store_ca_pem: trusted.join(&b'\n'),
        }))
    }

    fn audit_settings(&self) -> Result<Option<AuditSettings>> {
        let log = self.audit_log_path.clone().map(|path| AuditLogSettings {
            path,
            max_bytes: u64::from(self.audit_log_maxsize) << 20,
            max_backups: self.audit_log_maxbackup,
            max_days: self.audit_log_maxage,
            mode: match self.audit_log_mode.as_str() {
                "batch" => AuditLogMode::Batch,
                "blocking-strict" => AuditLogMode::BlockingStrict,
                _ => AuditLogMode::Blocking,
            },
        });
        let webhook = self
            .audit_webhook_config_file
            .as_deref()
            .map(load_webhook_config)
            .transpose()?
            .map(|remote| AuditWebhookSettings {
                remote,
                max_size: self.audit_webhook_batch_max_size,
                max_wait: self.audit_webhook_batch_max_wait,
            });
        Ok(self.audit_policy_file.clone().map(|policy| AuditSettings {
            policy,
            log,
            webhook,
        }))
    }
}
