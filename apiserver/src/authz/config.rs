//! The authorizers and their order, from kube-apiserver's flags or from an
//! `AuthorizationConfiguration`.
//!
//! The file is reloaded when it changes. If it is invalid, the previous authorizers stay in use.

use std::collections::BTreeSet;
use std::mem::{Discriminant, discriminant};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::problem::Problem;
use kontiki_registry::dynamic_admission::expression::MatchConditions;
use kontiki_tree::json;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Deserializer, Serialize};

use super::request::Opinion;
use super::webhook::{self, Webhook, WebhookOptions};
use crate::egress::remote::{RemoteClient, RemoteSettings};
use crate::error::ConfigError;
use crate::util::config_file::{self, ReloadedFile};

/// How often the file is checked for changes, and a failing webhook is probed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const DEFAULT_UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);

/// Reads a webhook's address and credentials from a kubeconfig file.
pub type KubeconfigLoader =
    Arc<dyn Fn(&Path) -> Result<RemoteSettings, axum::BoxError> + Send + Sync>;

/// Which authorizers a server asks.
pub enum AuthorizationSettings {
    /// The names of `--authorization-mode`, and the settings for the mode `Webhook`.
    Modes(Vec<String>, Option<Box<AuthorizationWebhookSettings>>),
    /// The path of an `AuthorizationConfiguration`.
    File(PathBuf, KubeconfigLoader),
}

/// The values of the `--authorization-webhook-*` flags.
pub struct AuthorizationWebhookSettings {
    pub remote: RemoteSettings,
    /// The SubjectAccessReview version to send: `v1` or `v1beta1`.
    pub version: String,
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthorizationConfiguration {
    authorizers: Vec<AuthorizerEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthorizerEntry {
    r#type: String,
    name: String,
    webhook: Option<WebhookEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct WebhookEntry {
    #[serde(rename = "authorizedTTL", default, deserialize_with = "duration")]
    authorized_ttl: Duration,
    #[serde(rename = "unauthorizedTTL", default, deserialize_with = "duration")]
    unauthorized_ttl: Duration,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    #[serde(deserialize_with = "duration")]
    timeout: Duration,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: Option<String>,
    failure_policy: FailurePolicy,
    connection_info: ConnectionInfo,
    #[serde(default)]
    match_conditions: Vec<MatchCondition>,
}

#[derive(Deserialize)]
enum FailurePolicy {
    NoOpinion,
    Deny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, tag = "type", content = "kubeConfigFile")]
enum ConnectionInfo {
    KubeConfigFile(PathBuf),
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    kontiki_machinery::duration::parse_unsigned(&text).map_err(serde::de::Error::custom)
}

const fn ttl(is_cached: Option<bool>, configured: Duration, default: Duration) -> Duration {
    match is_cached {
        Some(false) => Duration::ZERO,
        _ if configured.is_zero() => default,
        _ => configured,
    }
}

impl WebhookEntry {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.timeout.is_zero() || self.timeout > MAX_TIMEOUT {
            return Err(ConfigError::invalid(
                "timeout must be above 0 and at most 30s",
            ));
        }
        if !matches!(&*self.subject_access_review_version, "v1" | "v1beta1") {
            return Err(ConfigError::invalid(
                "subjectAccessReviewVersion must be v1 or v1beta1",
            ));
        }
        let version = self
            .match_condition_subject_access_review_version
            .as_deref();
        if !self.match_conditions.is_empty() && version != Some("v1") {
            return Err(ConfigError::invalid(
                "matchConditionSubjectAccessReviewVersion must be v1",
            ));
        }
        for condition in &self.match_conditions {
            webhook::check_condition(&condition.expression)
                .map_err(|error| ConfigError::within("matchConditions", error))?;
        }
        Ok(())
    }

    async fn open(self, name: &str, load: KubeconfigLoader) -> Result<Webhook, ConfigError> {
        self.validate()?;
        let options = WebhookOptions {
            name: name.into(),
            version: self.subject_access_review_version,
            authorized_ttl: ttl(
                self.cache_authorized_requests,
                self.authorized_ttl,
                DEFAULT_AUTHORIZED_TTL,
            ),
            unauthorized_ttl: ttl(
                self.cache_unauthorized_requests,
                self.unauthorized_ttl,
                DEFAULT_UNAUTHORIZED_TTL,
            ),
            timeout: self.timeout,
            on_failure: match self.failure_policy {
                FailurePolicy::NoOpinion => Opinion::None,
                FailurePolicy::Deny => Opinion::Deny,
            },
            conditions: MatchConditions::from_spec(
                &json!({"matchConditions": serde_json::json!(self.match_conditions)}),
            ),
        };
        let ConnectionInfo::KubeConfigFile(path) = self.connection_info;
        if path.is_relative() {
            return Err(ConfigError::within(
                "kubeConfigFile",
                "must be an absolute path",
            ));
        }
        let loading = tokio::task::spawn_blocking(move || load(&path));
        let remote = tokio::time::timeout(MAX_TIMEOUT, loading)
            .await
            .map_err(|error| ConfigError::within("kubeConfigFile", error))?
            .map_err(ConfigError::invalid)?
            .map_err(ConfigError::invalid)?;
        Ok(Webhook::new(options, RemoteClient::open(remote).await?))
    }
}

impl AuthorizationWebhookSettings {
    async fn open(self) -> Result<Webhook, ConfigError> {
        let options = WebhookOptions {
            name: "default".into(),
            version: self.version,
            authorized_ttl: self.authorized_ttl,
            unauthorized_ttl: self.unauthorized_ttl,
            timeout: MAX_TIMEOUT,
            on_failure: Opinion::None,
            conditions: MatchConditions::default(),
        };
        Ok(Webhook::new(
            options,
            RemoteClient::open(self.remote).await?,
        ))
    }
}

/// One authorizer.
pub(super) enum Mode {
    Node,
    Rbac,
    AlwaysAllow,
    /// Has no opinion, as in Kubernetes.
    AlwaysDeny,
    Webhook(Box<Webhook>),
}

impl Mode {
    fn new(name: &str, webhook: Option<Webhook>) -> Result<Self, ConfigError> {
        match (name, webhook) {
            ("Node", None) => Ok(Self::Node),
            ("RBAC", None) => Ok(Self::Rbac),
            ("AlwaysAllow", None) => Ok(Self::AlwaysAllow),
            ("AlwaysDeny", None) => Ok(Self::AlwaysDeny),
            ("Webhook", Some(webhook)) => Ok(Self::Webhook(webhook.into())),
            ("Webhook", None) | (_, Some(_)) => Err(ConfigError::invalid(WEBHOOK_MISMATCH)),
            _ => Err(ConfigError::Invalid(format!(
                "{name:?} is not one of Node, RBAC, Webhook, AlwaysAllow and AlwaysDeny"
            ))),
        }
    }

    fn webhook(&self) -> Option<&Webhook> {
        match self {
            Self::Webhook(webhook) => Some(webhook),
            _ => None,
        }
    }
}

const WEBHOOK_MISMATCH: &str = "the authorizer Webhook and its configuration \
    (`webhook`, or --authorization-webhook-config-file) require each other";

async fn from_flags(
    names: &[String],
    webhook: Option<Box<AuthorizationWebhookSettings>>,
) -> Result<Arc<[Mode]>, ConfigError> {
    let mut webhook = match webhook {
        Some(settings) => Some(settings.open().await?),
        None => None,
    };
    let to_mode = |name: &String| Mode::new(name, webhook.take_if(|_| name == "Webhook"));
    let modes = names.iter().map(to_mode).collect::<Result<_, _>>()?;
    if webhook.is_some() {
        return Err(ConfigError::invalid(WEBHOOK_MISMATCH));
    }
    Ok(modes)
}

async fn from_text(text: &str, load: &KubeconfigLoader) -> Result<Arc<[Mode]>, ConfigError> {
    let AuthorizationConfiguration { authorizers } = config_file::from_document(
        config_file::to_document(text)?,
        &config_file::API_SERVER_VERSIONS,
        "AuthorizationConfiguration",
    )?;
    let mut names = BTreeSet::new();
    let mut modes = Vec::new();
    for AuthorizerEntry {
        r#type,
        name,
        webhook,
    } in authorizers
    {
        let within = |error| ConfigError::Invalid(format!("authorizer {name:?}: {error}"));
        // The name is the value of a metric's label.
        let is_plain = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if name.is_empty() || !is_plain || !names.insert(name.clone()) {
            return Err(within(ConfigError::invalid(
                "needs a name of its own, of letters, digits, `-`, `.` and `_`",
            )));
        }
        let webhook = match webhook {
            Some(entry) => Some(entry.open(&name, load.clone()).await.map_err(within)?),
            None => None,
        };
        modes.push(Mode::new(&r#type, webhook).map_err(within)?);
    }
    Ok(modes.into())
}

fn built_in_types(chain: &[Mode]) -> Vec<Discriminant<Mode>> {
    let built_in = chain.iter().filter(|mode| mode.webhook().is_none());
    built_in.map(discriminant).collect()
}

/// A file that is only partly written can be valid, and would lock users out if it lacked RBAC.
fn require_types(chain: &[Mode], required: &[Discriminant<Mode>]) -> Result<(), ConfigError> {
    let present = built_in_types(chain);
    if required.iter().all(|mode| present.contains(mode)) {
        return Ok(());
    }
    Err(ConfigError::invalid(
        "removing an authorizer other than a webhook needs a restart",
    ))
}

/// The current authorizers.
pub(crate) struct Modes {
    chain: RwLock<Arc<[Mode]>>,
    /// With its text at startup.
    file: Option<(ReloadedFile, String, KubeconfigLoader)>,
}

impl Default for Modes {
    fn default() -> Self {
        Self {
            chain: RwLock::new([Mode::Node, Mode::Rbac].into()),
            file: None,
        }
    }
}

impl Modes {
    pub(crate) async fn open(settings: AuthorizationSettings) -> Result<Self, ConfigError> {
        let (chain, file) = match settings {
            AuthorizationSettings::Modes(names, webhook) => {
                (from_flags(&names, webhook).await?, None)
            }
            AuthorizationSettings::File(path, load) => {
                let text = config_file::read(&path)?;
                let chain = from_text(&text, &load).await?;
                (chain, Some((ReloadedFile::new(path), text, load)))
            }
        };
        Ok(Self {
            chain: chain.into(),
            file,
        })
    }

    /// Fails unless node agents can be authorized. A reload cannot change that.
    pub(crate) fn check_serves_nodes(&self) -> Result<(), ConfigError> {
        let serves_nodes = |mode: &Mode| matches!(mode, Mode::Node | Mode::AlwaysAllow);
        if self.current().iter().any(serves_nodes) {
            return Ok(());
        }
        Err(ConfigError::invalid(
            "node agents need the authorizer Node: add it",
        ))
    }

    pub(super) fn current(&self) -> Arc<[Mode]> {
        self.chain.read().clone()
    }

    pub(crate) fn has_webhook(&self) -> bool {
        self.current().iter().any(|mode| mode.webhook().is_some())
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let chain = self.current();
        let of_webhooks = chain.iter().filter_map(|mode| mode.webhook()?.problem());
        let of_file = self.file.iter().filter_map(|(file, ..)| file.problem());
        of_webhooks.chain(of_file).collect()
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let evaluations = Family::<[(&str, String); 2], Counter>::default();
        for webhook in self.current().iter().filter_map(Mode::webhook) {
            for (result, count) in webhook.review_counts() {
                let labels = [("name", webhook.name().into()), ("result", result.into())];
                evaluations.get_or_create(&labels).inc_by(count);
            }
        }
        registry.register(
            "apiserver_authorization_webhook_evaluations",
            "Number of reviews sent to each authorization webhook, by result",
            evaluations,
        );
    }

    /// Reloads the file and probes failing webhooks, until the server stops.
    pub(crate) async fn run(self: Arc<Self>, env: Arc<dyn Env>) {
        tokio::join!(self.watch_file(&*env), self.probe_webhooks(&*env));
    }

    async fn probe_webhooks(&self, env: &dyn Env) {
        while self.file.is_some() || self.has_webhook() {
            env.sleep(CHECK_INTERVAL).await;
            for mode in self.current().iter() {
                if let Mode::Webhook(webhook) = mode {
                    webhook.probe_if_failing(env).await;
                }
            }
        }
    }

    async fn watch_file(&self, env: &dyn Env) {
        let Some((file, initial_text, load)) = &self.file else {
            return;
        };
        let mut in_use = initial_text.clone();
        let required = built_in_types(&self.current());
        loop {
            env.sleep(CHECK_INTERVAL).await;
            let reload = async {
                let text = file.read().await?;
                if text != in_use {
                    let chain = from_text(&text, load).await?;
                    require_types(&chain, &required)?;
                    *self.chain.write() = chain;
                    in_use = text;
                    tracing::info!("reloaded the authorization configuration");
                }
                Ok::<_, ConfigError>(())
            };
            let failure = reload.await.err().map(|error| error.to_string());
            if failure.is_some() && failure != file.health.failure() {
                tracing::error!(
                    error = failure,
                    "cannot reload the authorization configuration; keeping the previous one"
                );
            }
            file.health.set_failure(failure);
        }
    }
}
