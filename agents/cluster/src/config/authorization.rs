//! The flags of `kontiki server` for authorization. They are those of kube-apiserver.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use kontiki_apiserver::{AuthorizationSettings, AuthorizationWebhookSettings, RemoteSettings};
use kontiki_machinery::duration_flags::parse_duration_or_nanos;

use crate::client::webhook_config::WebhookConfig;

const HEADING: &str = "Authorization";

#[derive(Debug, Args)]
pub(super) struct AuthorizationArgs {
    /// AuthorizationConfiguration file with the authorizers and their order. Changes take effect
    /// without a restart
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "FILE",
        conflicts_with_all = ["authorization_mode", "authorization_webhook_config_file"]
    )]
    pub(super) authorization_config: Option<PathBuf>,

    /// Authorizers to ask, in order: Node, RBAC, Webhook, AlwaysAllow or AlwaysDeny
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "Node,RBAC"
    )]
    authorization_mode: Vec<String>,

    /// Kubeconfig of the webhook that receives SubjectAccessReviews in the mode Webhook
    #[arg(long, help_heading = HEADING, value_name = "FILE")]
    authorization_webhook_config_file: Option<PathBuf>,

    /// API version of the SubjectAccessReviews that are sent to that webhook
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "VERSION",
        requires = "authorization_webhook_config_file",
        conflicts_with = "authorization_config",
        default_value = "v1beta1",
        value_parser = ["v1", "v1beta1"]
    )]
    authorization_webhook_version: String,

    /// How long a response that allows a request is cached
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "DURATION",
        requires = "authorization_webhook_config_file",
        conflicts_with = "authorization_config",
        default_value = "5m",
        value_parser = parse_duration_or_nanos
    )]
    authorization_webhook_cache_authorized_ttl: Duration,

    /// How long any other response is cached
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "DURATION",
        requires = "authorization_webhook_config_file",
        conflicts_with = "authorization_config",
        default_value = "30s",
        value_parser = parse_duration_or_nanos
    )]
    authorization_webhook_cache_unauthorized_ttl: Duration,
}

pub(super) fn load_webhook_config(kubeconfig: &Path) -> Result<RemoteSettings> {
    let files = [kubeconfig.to_owned()];
    let config = WebhookConfig::read(&files)?;
    if let Some(user) = config.missing_user() {
        tracing::warn!(
            kubeconfig = %kubeconfig.display(),
            user,
            "a webhook is called without credentials: add its user to the kubeconfig"
        );
    }
    let settings = config
        .settings()
        .with_context(|| format!("{} is not a valid webhook kubeconfig", kubeconfig.display()))?;
    let reload = move || {
        let settings = WebhookConfig::read(&files).and_then(|config| config.settings());
        settings.map_err(|e| format!("{}: {e:#}", files[0].display()).into())
    };
    Ok(RemoteSettings {
        reload: Some(Arc::new(reload)),
        ..settings
    })
}

impl AuthorizationArgs {
    pub(super) fn settings(&self) -> Result<AuthorizationSettings> {
        if let Some(file) = &self.authorization_config {
            let load = |path: &Path| load_webhook_config(path).map_err(|e| format!("{e:#}").into());
            return Ok(AuthorizationSettings::File(file.clone(), Arc::new(load)));
        }
        let kubeconfig = self.authorization_webhook_config_file.as_deref();
        let webhook = kubeconfig
            .map(load_webhook_config)
            .transpose()?
            .map(|remote| {
                Box::new(AuthorizationWebhookSettings {
                    remote,
                    version: self.authorization_webhook_version.clone(),
                    authorized_ttl: self.authorization_webhook_cache_authorized_ttl,
                    unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl,
                })
            });
        Ok(AuthorizationSettings::Modes(
            self.authorization_mode.clone(),
            webhook,
        ))
    }

    /// Returns a value that should be the same on all servers.
    pub(super) fn summary(&self) -> String {
        match self.authorization_config {
            Some(_) => "from --authorization-config".into(),
            None => self.authorization_mode.join(","),
        }
    }
}
