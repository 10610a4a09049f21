//! Which pods may use an image that is already on the node (upstream's
//! `KubeletEnsureSecretPulledImages`, with its default policy `NeverVerifyPreloadedImages`).
//!
//! An image that the agent pulled with a pull secret has a record. A pod uses it without a pull
//! only if it has the same secret or the same credentials. An image without a record was preloaded,
//! pulled anonymously or pulled by an earlier version, and every pod may use it. An intent is
//! stored before each pull with secrets, so that a crash of the agent cannot leave a private image
//! without a record.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kontiki_proto::cri::{AuthConfig, Image};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};

use super::reference;
use crate::host::checkpoint;
use crate::runtime::PodRuntime;

/// Maximum number of secrets that are remembered for one repository of an image. Pods with an older
/// one pull again.
const MAX_SECRETS: usize = 100;

/// Identifies a pull secret and its credentials without storing the password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretFingerprint {
    /// Namespace, name and UID of the Secret.
    secret: String,
    /// SHA-256 of the credentials.
    hash: String,
}

impl SecretFingerprint {
    /// Identifies the credentials that a provider issues to a service account. They change with
    /// each request, so only the account counts.
    pub(super) fn of_service_account(account: &str) -> Self {
        let secret = format!("serviceaccount:{account}");
        Self {
            hash: format!("{:x}", Sha256::digest(&secret)),
            secret,
        }
    }

    pub(crate) fn new(secret: &Value, auth: &AuthConfig) -> Self {
        let [namespace, name, uid] = ["namespace", "name", "uid"]
            .map(|field| secret["metadata"][field].as_str().unwrap_or_default());
        let credentials =
            serde_json::json!([auth.username, auth.password, auth.identity_token]).to_string();
        Self {
            secret: format!("{namespace}/{name}/{uid}"),
            hash: format!("{:x}", Sha256::digest(credentials)),
        }
    }
}

/// How a pull ended.
pub(crate) enum PullOutcome {
    Failed,
    Anonymous,
    WithSecret(SecretFingerprint),
}

/// The ways in which an image has been pulled from one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RepositoryAccess {
    anonymous: bool,
    secrets: Vec<SecretFingerprint>,
}

impl RepositoryAccess {
    fn add(&mut self, fingerprint: &SecretFingerprint) {
        if !self.secrets.contains(fingerprint) {
            self.secrets.insert(0, fingerprint.clone());
            self.secrets.truncate(MAX_SECRETS);
        }
    }
}

/// Marks a pull with secrets that has started and whose result is not recorded yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PullIntent {
    /// The IDs of the node's unrestricted images, under any name. They stay unrestricted if the
    /// pull resolves to one of them.
    #[serde(default)]
    unrestricted: BTreeSet<String>,
    /// Number of pulls in progress. An intent that an earlier agent left has none.
    #[serde(skip)]
    active: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// By image ID, then by repository.
    images: BTreeMap<String, BTreeMap<String, RepositoryAccess>>,
    /// By normalized image name.
    intents: BTreeMap<String, PullIntent>,
}

impl State {
    /// Returns whether pods must prove their access to `image`, which they request as `name`.
    fn is_restricted(&self, name: &str, image: &Image) -> bool {
        let mut names = image
            .repo_tags
            .iter()
            .chain(&image.repo_digests)
            .map(String::as_str)
            .chain([name]);
        let is_being_pulled = |name: &str| {
            self.intents
                .get(&reference::normalize(name))
                .is_some_and(|i| !i.unrestricted.contains(&image.id))
        };
        self.images.contains_key(&image.id) || names.any(is_being_pulled)
    }

    /// Adds the intent to pull `name` with secrets. `present` lists all images on the node.
    fn begin(&mut self, name: &str, present: &[Image]) {
        let unrestricted = present
            .iter()
            .filter(|image| !self.is_restricted(name, image))
            .map(|image| image.id.clone())
            .collect();
        self.intents
            .entry(reference::normalize(name))
            .or_insert(PullIntent {
                unrestricted,
                active: 0,
            })
            .active += 1;
    }
}

/// The image pull records of a node.
pub(crate) struct PullRecords {
    /// `None` on a simulated node, which keeps them in memory.
    file: Option<PathBuf>,
    /// Loaded on first use.
    state: Mutex<Option<State>>,
}

impl PullRecords {
    /// Without a data directory, the records are kept in memory.
    pub(crate) fn new(data_dir: Option<&Path>) -> Self {
        Self {
            file: data_dir.map(|dir| dir.join("image-pulls.json")),
            state: Mutex::default(),
        }
    }

    async fn state(&self) -> anyhow::Result<MappedMutexGuard<'_, State>> {
        let mut state = self.state.lock().await;
        if let Some(file) = self.file.as_ref().filter(|_| state.is_none()) {
            *state = checkpoint::load(file).await.with_context(|| {
                format!("cannot read the image pull records in {}", file.display())
            })?;
        }
        Ok(MutexGuard::map(state, Option::get_or_insert_default))
    }

    /// Replaces the state once the new one is on disk.
    async fn commit(&self, state: &mut State, next: State) -> anyhow::Result<()> {
        if let Some(file) = self.file.as_ref().filter(|_| *state != next) {
            checkpoint::save(file, &next)
                .await
                .context("cannot write the image pull records")?;
        }
        *state = next;
        Ok(())
    }

    /// Returns whether a pod with these credentials may use a present image without pulling it.
    pub(crate) async fn allows(
        &self,
        name: &str,
        image: &Image,
        fingerprints: &[SecretFingerprint],
    ) -> anyhow::Result<bool> {
        let mut state = self.state().await?;
        if !state.is_restricted(name, image) {
            return Ok(true);
        }
        let repository = reference::repository(name);
        let Some(access) = state
            .images
            .get(&image.id)
            .and_then(|record| record.get(&repository))
        else {
            return Ok(false);
        };
        if access.anonymous
            || fingerprints
                .iter()
                .any(|fingerprint| access.secrets.contains(fingerprint))
        {
            return Ok(true);
        }
        let is_known = |fingerprint: &&SecretFingerprint| {
            access
                .secrets
                .iter()
                .any(|known| known.secret == fingerprint.secret || known.hash == fingerprint.hash)
        };
        let Some(fingerprint) = fingerprints.iter().find(is_known) else {
            return Ok(false);
        };
        // The secret was rotated, or copied to another namespace. Record it, so that copies of its
        // current value are accepted from now on.
        let mut next = state.clone();
        next.images
            .entry(image.id.clone())
            .or_default()
            .entry(repository)
            .or_default()
            .add(fingerprint);
        if let Err(error) = self.commit(&mut state, next).await {
            tracing::warn!(
                image = name,
                error = format!("{error:#}"),
                "cannot add a matching pull secret to the image's pull record"
            );
        }
        Ok(true)
    }

    /// Stores the intent to pull an image with secrets.
    pub(crate) async fn begin(&self, runtime: &dyn PodRuntime, name: &str) -> anyhow::Result<()> {
        let mut state = self.state().await?;
        let present = runtime.list_images().await?;
        let mut next = state.clone();
        next.begin(name, &present);
        self.commit(&mut state, next).await
    }

    /// Records the result of a pull. `has_intent` says whether [`Self::begin`] was called for it.
    /// Even a failed pull can leave the image on the node.
    ///
    /// # Errors
    /// Fails if the runtime or the disk fails. The intent then remains and keeps the image
    /// restricted.
    pub(crate) async fn finish(
        &self,
        runtime: &dyn PodRuntime,
        name: &str,
        has_intent: bool,
        outcome: &PullOutcome,
    ) -> anyhow::Result<()> {
        let mut state = self.state().await?;
        let key = reference::normalize(name);
        if let Some(intent) = state.intents.get_mut(&key).filter(|_| has_intent) {
            intent.active = intent.active.saturating_sub(1);
        }
        if state.images.is_empty() && state.intents.is_empty() {
            return Ok(());
        }
        let mut next = state.clone();
        let present = runtime.image_status(name).await?;
        if let Some(image) = present.as_ref().filter(|image| {
            matches!(outcome, PullOutcome::Anonymous) && !state.is_restricted(name, image)
        }) {
            // Pulls with secrets that are in progress may resolve to the same image.
            for intent in next.intents.values_mut().filter(|intent| intent.active > 0) {
                intent.unrestricted.insert(image.id.clone());
            }
        }
        if let Some(image) = present.filter(|image| state.is_restricted(name, image)) {
            if !next.images.contains_key(&image.id) {
                let images = runtime.list_images().await?;
                next.images
                    .retain(|id, _| images.iter().any(|image| image.id == *id));
            }
            let record = next.images.entry(image.id).or_default();
            match outcome {
                PullOutcome::Failed => {}
                PullOutcome::Anonymous => {
                    record
                        .entry(reference::repository(name))
                        .or_default()
                        .anonymous = true
                }
                PullOutcome::WithSecret(fingerprint) => record
                    .entry(reference::repository(name))
                    .or_default()
                    .add(fingerprint),
            }
        }
        next.intents
            .retain(|other, intent| *other != key || intent.active > 0);
        self.commit(&mut state, next).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use kontiki_proto::env::SystemEnv;
    use serde_json::json;

    use super::*;
    use crate::runtime::hollow::{HollowOptions, HollowRuntime};

    const NAME: &str = "registry.example.com/app:1";

    fn fingerprint(namespace: &str, password: &str) -> SecretFingerprint {
        let auth = AuthConfig {
            username: "user".into(),
            password: password.into(),
            ..AuthConfig::default()
        };
        SecretFingerprint::new(
            &json!({"metadata": {"namespace": namespace, "name": "pull", "uid": namespace}}),
            &auth,
        )
    }

    struct Fixture {
        runtime: HollowRuntime,
        dir: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            let options = HollowOptions {
                pull_delay: Duration::ZERO,
                ..HollowOptions::default()
            };
            Self {
                runtime: HollowRuntime::new(Arc::new(SystemEnv::new()), options),
                dir: tempfile::tempdir().unwrap(),
            }
        }

        /// Opens the records as a restarted agent would.
        fn records(&self) -> PullRecords {
            PullRecords {
                file: Some(self.dir.path().join("records.json")),
                state: Mutex::default(),
            }
        }

        async fn pull_with_secret(&self, outcome: Option<PullOutcome>) {
            let records = self.records();
            records.begin(&self.runtime, NAME).await.unwrap();
            self.runtime.pull_image(NAME, None, None).await.unwrap();
            if let Some(outcome) = outcome {
                records
                    .finish(&self.runtime, NAME, true, &outcome)
                    .await
                    .unwrap();
            }
        }

        async fn allows(&self, name: &str, fingerprints: &[SecretFingerprint]) -> bool {
            self.records()
                .allows(
                    name,
                    &self.runtime.image_status(NAME).await.unwrap().unwrap(),
                    fingerprints,
                )
                .await
                .unwrap()
        }
    }

    #[tokio::test]
    async fn private_image_needs_the_same_secret_or_credentials() {
        let fixture = Fixture::new();
        fixture
            .pull_with_secret(Some(PullOutcome::WithSecret(fingerprint("a", "first"))))
            .await;
        assert!(
            !fixture.allows(NAME, &[]).await
                && !fixture.allows(NAME, &[fingerprint("b", "other")]).await
        );
        assert!(
            fixture.allows(NAME, &[fingerprint("c", "first")]).await,
            "a copy of the secret"
        );
        assert!(
            fixture.allows(NAME, &[fingerprint("a", "rotated")]).await
                && fixture.allows(NAME, &[fingerprint("d", "rotated")]).await
        );
        assert!(
            !std::fs::read_to_string(fixture.dir.path().join("records.json"))
                .unwrap()
                .contains("first")
        );
        fixture
            .records()
            .finish(&fixture.runtime, NAME, false, &PullOutcome::Anonymous)
            .await
            .unwrap();
        assert!(
            fixture.allows(NAME, &[]).await,
            "the image turned out to be public"
        );
    }

    #[tokio::test]
    async fn preloaded_image_stays_usable_by_every_pod() {
        let fixture = Fixture::new();
        fixture.runtime.pull_image(NAME, None, None).await.unwrap();
        assert!(fixture.allows(NAME, &[]).await);
        fixture
            .pull_with_secret(Some(PullOutcome::WithSecret(fingerprint("a", "first"))))
            .await;
        assert!(fixture.allows(NAME, &[]).await);
    }

    #[tokio::test]
    async fn crash_during_a_pull_leaves_the_image_restricted() {
        let fixture = Fixture::new();
        fixture.pull_with_secret(None).await;
        assert!(!fixture.allows(NAME, &[]).await && !fixture.allows("sha256:0123", &[]).await);
        fixture
            .records()
            .finish(&fixture.runtime, NAME, false, &PullOutcome::Failed)
            .await
            .unwrap();
        assert!(
            !fixture.allows(NAME, &[]).await,
            "a failed pull does not clear the restriction"
        );
    }

    #[test]
    fn preloaded_image_stays_unrestricted_when_it_is_pulled_with_a_secret_under_another_name() {
        let mut image = Image {
            id: "sha256:1".into(),
            repo_tags: vec!["public:1".into()],
            ..Image::default()
        };
        let mut state = State::default();
        state.begin(NAME, std::slice::from_ref(&image));
        image.repo_tags.push(NAME.into());
        assert!(!state.is_restricted("public:1", &image) && !state.is_restricted(NAME, &image));
        assert!(state.is_restricted(
            NAME,
            &Image {
                id: "sha256:2".into(),
                ..image
            }
        ));
    }

    #[tokio::test]
    async fn anonymous_pull_exempts_its_image_from_pulls_in_progress() {
        let fixture = Fixture::new();
        let records = fixture.records();
        records.begin(&fixture.runtime, NAME).await.unwrap();
        fixture
            .runtime
            .pull_image("public:1", None, None)
            .await
            .unwrap();
        records
            .finish(&fixture.runtime, "public:1", false, &PullOutcome::Anonymous)
            .await
            .unwrap();
        let mut image = fixture
            .runtime
            .image_status("public:1")
            .await
            .unwrap()
            .unwrap();
        image.repo_tags.push(NAME.into());
        assert!(records.allows("public:1", &image, &[]).await.unwrap());
    }
}
