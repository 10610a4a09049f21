//! Image credential providers: programs that return registry credentials for the machine's own
//! identity or a pod's, such as `ecr-credential-provider`. They speak the kubelet's protocol.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;
use kontiki_machinery::duration;
use kontiki_proto::cri::AuthConfig;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::sync::Mutex;

use super::provider_token::{CacheType, PodIdentity, TokenAttributes};
use super::pull_records::SecretFingerprint;
use super::reference;
use super::registry_auth::{matches_image, matching_credentials};
use crate::api::object_cache::ObjectCache;
use crate::host::ttl_cache::TtlCache;
use crate::pod_spec::spec;

const EXEC_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
const MAX_CACHE_ENTRIES: usize = 1_024;

/// Credentials, and the service account that they were issued to, if the pod has one.
pub(super) type AccountCredentials = (AuthConfig, Option<SecretFingerprint>);

/// One entry of a `CredentialProviderConfig`.
#[derive(Clone)]
pub struct CredentialProviderConfig {
    pub program: PathBuf,
    pub args: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// Patterns of the images for which the provider is asked, such as `*.dkr.ecr.*.amazonaws.com`.
    pub match_images: Vec<String>,
    /// The version of requests and responses.
    pub api_version: String,
    /// Applies to a response without `cacheDuration`.
    pub default_cache_duration: Duration,
    /// If set, the provider receives a token of the pod's service account.
    pub token_attributes: Option<TokenAttributes>,
}

/// Omits the arguments and the environment, which may hold secrets.
impl std::fmt::Debug for CredentialProviderConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CredentialProviderConfig")
            .field("program", &self.program)
            .finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    kind: String,
    cache_key_type: String,
    cache_duration: Option<String>,
    /// Credentials by image pattern.
    #[serde(default)]
    auth: Value,
}

pub(super) struct CredentialProvider {
    config: CredentialProviderConfig,
    /// The `auth` of responses, by repository, by registry, or under the empty key for all images.
    /// The first part of the key is the [`PodIdentity::cache_scope`].
    cache: TtlCache<(Option<String>, String), Arc<Value>>,
    /// Held while the program runs without a token, so that pods that start together share one
    /// response.
    exec_lock: Mutex<()>,
    timeout: Duration,
}

async fn read_limited(pipe: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

impl CredentialProvider {
    pub(super) fn new(config: CredentialProviderConfig) -> Self {
        Self {
            config,
            cache: TtlCache::new(MAX_CACHE_ENTRIES),
            exec_lock: Mutex::new(()),
            timeout: EXEC_TIMEOUT,
        }
    }

    fn serves(&self, image: &str) -> bool {
        let repository = reference::repository(image);
        let mut patterns = self.config.match_images.iter();
        patterns.any(|pattern| matches_image(pattern, &repository))
    }

    /// Returns the credentials for `image`, most specific first, unless the provider takes tokens.
    pub(super) async fn credentials(
        &self,
        image: &str,
        env: &dyn Env,
    ) -> anyhow::Result<Vec<AuthConfig>> {
        if self.config.token_attributes.is_some() || !self.serves(image) {
            return Ok(Vec::new());
        }
        self.provide(image, None, env).await
    }

    /// Returns the credentials for `image` if the provider takes tokens and applies to the pod.
    pub(super) async fn credentials_for_pod(
        &self,
        image: &str,
        pod: &Pod,
        objects: &ObjectCache,
    ) -> anyhow::Result<Vec<AccountCredentials>> {
        let attributes = self.config.token_attributes.as_ref();
        let Some(attributes) = attributes.filter(|_| self.serves(image)) else {
            return Ok(Vec::new());
        };
        let identity = match spec(pod).service_account_name.as_deref() {
            None | Some("") => None,
            Some(name) => attributes.identify(pod, name, objects).await?,
        };
        if identity.is_none() && attributes.require_service_account {
            return Ok(Vec::new());
        }
        let provided = self
            .provide(image, identity.as_ref(), objects.env())
            .await?;
        let proof = identity.map(|i| SecretFingerprint::of_service_account(&i.account));
        Ok(provided
            .into_iter()
            .map(|auth| (auth, proof.clone()))
            .collect())
    }

    async fn provide(
        &self,
        image: &str,
        identity: Option<&PodIdentity>,
        env: &dyn Env,
    ) -> anyhow::Result<Vec<AuthConfig>> {
        let auth = self
            .auth_for(&reference::repository(image), identity, env)
            .await
            .with_context(|| format!("credential provider {}", self.config.program.display()))?;
        Ok(matching_credentials(std::slice::from_ref(&auth), image))
    }

    async fn auth_for(
        &self,
        repository: &str,
        identity: Option<&PodIdentity>,
        env: &dyn Env,
    ) -> anyhow::Result<Arc<Value>> {
        let scoped = |key: &str| (identity.map(PodIdentity::cache_scope), key.to_owned());
        let (registry, _) = reference::split_registry(repository);
        let cached = || {
            [repository, registry, ""]
                .into_iter()
                .find_map(|key| self.cache.get(&scoped(key), env.now_mono()))
        };
        if let Some(auth) = cached() {
            return Ok(auth);
        }
        // The wait for the lock counts too, so that pods do not time out one after the other.
        let mut timeout = env.sleep(self.timeout);
        let lock = OptionFuture::from(identity.is_none().then(|| self.exec_lock.lock()));
        let _guard = tokio::select! {
            guard = lock => guard,
            () = &mut timeout => bail!("no response within {:?}", self.timeout),
        };
        if let Some(auth) = cached() {
            return Ok(auth);
        }
        let output = tokio::select! {
            output = self.exec(repository, identity) => output?,
            () = timeout => bail!("no response within {:?}", self.timeout),
        };
        // The parser's message could quote a password.
        let response: Response = serde_json::from_slice(&output)
            .map_err(|_| anyhow!("the output is not a CredentialProviderResponse"))?;
        ensure!(
            response.kind == "CredentialProviderResponse"
                && response.api_version == self.config.api_version,
            "expected a CredentialProviderResponse of {}, but got {} of {}",
            self.config.api_version,
            response.kind,
            response.api_version
        );
        // The token expires with its pod, so it must not be cached for other pods.
        if let Some(identity) = identity.filter(|i| i.cache_type != CacheType::Token) {
            let mut entries = response.auth.as_object().into_iter().flatten();
            ensure!(
                entries.all(|(_, entry)| entry["password"] != identity.token),
                "the password is the service account token, which needs cacheType: Token"
            );
        }
        let key = match response.cache_key_type.as_str() {
            "Image" => repository,
            "Registry" => registry,
            "Global" => "",
            other => bail!("invalid cacheKeyType {other:?}: expected Image, Registry or Global"),
        };
        let ttl = match &response.cache_duration {
            Some(text) => duration::parse_unsigned(text).context("invalid cacheDuration")?,
            None => self.config.default_cache_duration,
        };
        let auth = Arc::new(response.auth);
        self.cache
            .insert(scoped(key), Arc::clone(&auth), env.now_mono().plus(ttl));
        Ok(auth)
    }

    async fn exec(
        &self,
        repository: &str,
        identity: Option<&PodIdentity>,
    ) -> anyhow::Result<Vec<u8>> {
        let mut request = json!({
            "apiVersion": self.config.api_version,
            "kind": "CredentialProviderRequest",
            "image": repository,
        });
        if let Some(identity) = identity {
            request["serviceAccountToken"] = json!(identity.token);
            request["serviceAccountAnnotations"] = json!(identity.annotations);
        }
        let mut child = Command::new(&self.config.program)
            .args(&self.config.args)
            .envs(&self.config.env)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // A program that does not read its input is judged by its output.
            let _ = stdin.write_all(format!("{request}\n").as_bytes()).await;
        }
        let (stdout, stderr) = tokio::try_join!(
            read_limited(child.stdout.take()),
            read_limited(child.stderr.take())
        )?;
        let status = child.wait().await?;
        ensure!(
            status.success(),
            "{status}: {}",
            String::from_utf8_lossy(&stderr).trim()
        );
        Ok(stdout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::clock::TestClock;

    const VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

    fn provider(script: &str, log: &std::path::Path) -> CredentialProvider {
        CredentialProvider::new(CredentialProviderConfig {
            program: "/bin/sh".into(),
            args: vec!["-c".into(), script.into()],
            env: [("LOG".to_owned(), log.display().to_string())].into(),
            match_images: vec!["*.example.com".into()],
            api_version: VERSION.into(),
            default_cache_duration: Duration::from_secs(100),
            token_attributes: None,
        })
    }

    #[tokio::test]
    async fn responses_are_cached_by_their_key_type_until_they_expire() {
        let images = [
            "a.example.com/x:1",
            "a.example.com/x:2",
            "a.example.com/y",
            "b.example.com/x",
        ];
        for (key_type, duration, runs) in [
            ("Image", None, 3),
            ("Registry", None, 2),
            ("Global", Some("1m"), 1),
            ("Global", Some("0s"), 4),
        ] {
            let log = tempfile::NamedTempFile::new().unwrap();
            let response = json!({
                "apiVersion": VERSION,
                "kind": "CredentialProviderResponse",
                "cacheKeyType": key_type,
                "cacheDuration": duration,
                "auth": {"*.example.com": {"username": "u", "password": "p"}},
            });
            let provider = provider(&format!("cat >> $LOG; echo '{response}'"), log.path());
            let env = TestClock::default();
            let requests = || std::fs::read_to_string(log.path()).unwrap();
            for image in images {
                let credentials = provider.credentials(image, &env).await.unwrap();
                assert_eq!(credentials[0].password, "p");
            }
            assert_eq!(provider.credentials("nginx", &env).await.unwrap(), []);
            assert_eq!(requests().lines().count(), runs, "{key_type} {duration:?}");
            assert!(requests().contains(r#""image":"a.example.com/x""#));
            env.advance(Duration::from_secs(101));
            provider.credentials(images[0], &env).await.unwrap();
            assert_eq!(requests().lines().count(), runs + 1, "{key_type}");
        }
    }

    #[tokio::test]
    async fn failure_names_the_provider_and_quotes_no_output() {
        for (script, message) in [
            (
                "echo no role >&2; exit 3",
                "/bin/sh: exit status: 3: no role",
            ),
            (r#"echo '"hunter2"'"#, "is not a CredentialProviderResponse"),
        ] {
            let provider = provider(script, "/dev/null".as_ref());
            let result = provider
                .credentials("a.example.com/x", &TestClock::default())
                .await;
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.ends_with(message), "{error}");
        }
    }

    #[tokio::test]
    async fn a_pod_that_waits_for_another_pods_request_times_out_too() {
        let provider = CredentialProvider {
            timeout: Duration::from_millis(10),
            ..provider("true", "/dev/null".as_ref())
        };
        let _other_request = provider.exec_lock.lock().await;
        let env = TestClock::default();
        let waiting = provider.credentials("a.example.com/x", &env);
        let result = tokio::time::timeout(Duration::from_secs(60), waiting)
            .await
            .unwrap();
        assert!(format!("{:#}", result.unwrap_err()).contains("no response"));
    }

    #[tokio::test]
    async fn token_that_serves_as_password_is_not_shared_between_pods() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let response = json!({
            "apiVersion": VERSION,
            "kind": "CredentialProviderResponse",
            "cacheKeyType": "Global",
            "auth": {"*.example.com": {"username": "u", "password": "first"}},
        });
        let provider = provider(&format!("cat >> $LOG; echo '{response}'"), log.path());
        let env = TestClock::default();
        for (cache_type, token, runs) in [
            (CacheType::ServiceAccount, "first", 1),
            (CacheType::Token, "first", 2),
            (CacheType::Token, "first", 2),
            (CacheType::Token, "second", 3),
        ] {
            let identity = PodIdentity {
                account: "d/a/1".into(),
                token: token.into(),
                annotations: BTreeMap::new(),
                cache_type,
            };
            let result = provider.provide("a.example.com/x", Some(&identity), &env);
            assert_eq!(result.await.is_ok(), cache_type == CacheType::Token);
            let requests = std::fs::read_to_string(log.path()).unwrap();
            assert_eq!(requests.lines().count(), runs);
        }
    }
}
