//! Reads the kubeconfig of a webhook, in which the context, the CA and the user are optional.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use kontiki_apiserver::RemoteSettings;
use kontiki_client::kubeconfig;
use kontiki_proto::client::ClientTls;

pub(crate) struct WebhookConfig(kubeconfig::Kubeconfig);

impl WebhookConfig {
    pub(crate) fn read(files: &[PathBuf]) -> Result<Self> {
        kubeconfig::load(files).map(Self)
    }

    /// Returns the name of the current `cluster` or `user`. Without a current context, the unnamed
    /// entries apply, as in client-go.
    fn name_of(&self, kind: &str) -> Result<&str> {
        let Some(context) = &self.0.current_context else {
            ensure!(
                self.0.contains("cluster", ""),
                "the kubeconfig has no current-context"
            );
            return Ok("");
        };
        let context = self.0.find("context", context)?;
        Ok(context.text(kind).unwrap_or_default())
    }

    pub(crate) fn settings(&self) -> Result<RemoteSettings> {
        let cluster = self.0.find("cluster", self.name_of("cluster")?)?;
        let mut settings = RemoteSettings {
            url: cluster.server()?.to_owned(),
            tls: ClientTls {
                ca_pem: cluster.pem("certificate-authority")?.unwrap_or_default(),
                identity: None,
            },
            dial: kubeconfig::dial_options(cluster)?,
            token: None,
            reload: None,
        };
        let user = self.name_of("user")?;
        if self.0.contains("user", user) {
            let user = self.0.find("user", user)?;
            user.reject_fields(&["exec"])
                .context("a webhook's user needs a token or a client certificate")?;
            settings.tls.identity = user.identity()?;
            settings.token = user.token()?;
        }
        Ok(settings)
    }

    /// Returns the user that the current context names, if there is no such entry.
    pub(crate) fn missing_user(&self) -> Option<&str> {
        let name = self.name_of("user").ok();
        name.filter(|name| !name.is_empty() && !self.0.contains("user", name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(config: &Value) -> WebhookConfig {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, config.to_string()).unwrap();
        WebhookConfig::read(&[file.path().into()]).unwrap()
    }

    #[test]
    fn webhook_without_a_context_uses_the_unnamed_entries() {
        let file = json!({
            "clusters": [{"cluster": {"server": "https://hook"}}],
            "users": [{"user": {"token": "t"}}],
        });
        let remote = read(&file).settings().unwrap();
        assert_eq!(remote.url, "https://hook");
        assert_eq!(remote.token.as_deref(), Some("t"));
    }

    #[test]
    fn webhook_may_lack_its_user_but_not_half_of_it() {
        let config = |users: Value| {
            let file = json!({
                "current-context": "a",
                "contexts": [{"name": "a", "context": {"user": "u"}}],
                "clusters": [{"cluster": {"server": "https://hook"}}],
                "users": users,
            });
            read(&file)
        };
        assert_eq!(config(json!([])).settings().unwrap().token, None);
        assert_eq!(config(json!([])).missing_user(), Some("u"));
        assert_eq!(config(json!([{"name": "u"}])).missing_user(), None);
        let without_key = json!([{"name": "u", "user": {"client-certificate-data": "Q0E="}}]);
        let error = config(without_key).settings().map(drop).unwrap_err();
        assert!(error.to_string().contains("no client-key"), "{error}");
    }
}
