//! Performs one step of a scenario, as the cluster's administrator.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use kontiki_client::Client;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;

use super::process::{CommandEnv, ProcessGroup, read_log};
use super::samples::{self, Change};
use super::scenario::{Action, Step};
use crate::manifests::{self, OnRetry};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The scenario is at fault, not the operator.
#[derive(Debug, thiserror::Error)]
#[error("the command was repeated because a webhook was down, so it must be idempotent")]
pub(super) struct NotRepeatable;

/// A webhook can deny a valid change while the restarted operator fills its cache.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ExpectedChangeRefused(String);

/// How far a step has come.
#[derive(Default)]
pub(super) struct Progress {
    /// Whether only the step's `until` remains.
    pub(super) has_acted: bool,
    /// What to report if the step's time ends now.
    pub(super) obstacle: Option<String>,
    /// What a `change` has changed.
    pub(super) changes: Vec<String>,
}

fn set_obstacle(progress: &watch::Sender<Progress>, text: String) {
    progress.send_modify(|progress| progress.obstacle = Some(text));
}

#[derive(Clone)]
pub(super) struct StepRunner {
    pub(super) client: Client,
    /// The directory in which commands run.
    pub(super) dir: PathBuf,
    pub(super) env: CommandEnv,
    /// The file for the output of the current command.
    pub(super) log: PathBuf,
    /// The changes of the run without faults, as [`Progress`] describes them.
    pub(super) expected_changes: Vec<String>,
}

impl StepRunner {
    /// Performs the action of a step, and waits for its `until`. The operator's start has no step.
    /// The caller enforces the deadline.
    pub(super) async fn perform(
        &self,
        step: Option<&Step>,
        progress: &watch::Sender<Progress>,
    ) -> Result<()> {
        if let Some(step) = step {
            self.perform_action(step, progress).await?;
        }
        progress.send_modify(|progress| progress.has_acted = true);
        if let Some(step) = step {
            self.wait_for_until(step, progress).await;
        }
        Ok(())
    }

    pub(super) async fn perform_action(
        &self,
        step: &Step,
        progress: &watch::Sender<Progress>,
    ) -> Result<()> {
        // A fault takes the operator's webhooks down with it, and a user would try again.
        while let Err(error) = self.act(&step.action, progress).await {
            // Only the cause counts, because the context quotes the user's command.
            if !manifests::is_webhook_failure(&error.root_cause().to_string())
                && !error.is::<ExpectedChangeRefused>()
            {
                let is_repeated = progress.borrow().obstacle.is_some();
                return Err(match step.action {
                    Action::Run(_) if is_repeated => error.context(NotRepeatable),
                    _ => error,
                });
            }
            set_obstacle(progress, format!("{error:#}"));
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns when the step's `until` succeeds, or at once if it has none.
    pub(super) async fn wait_for_until(&self, step: &Step, progress: &watch::Sender<Progress>) {
        let Some(until) = &step.until else { return };
        set_obstacle(progress, format!("its `until` did not finish: `{until}`"));
        while let Err(error) = self.run_shell(until).await {
            set_obstacle(progress, format!("its `until` never succeeded: {error:#}"));
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn act(&self, action: &Action, progress: &watch::Sender<Progress>) -> Result<()> {
        let on_retry =
            |cause| set_obstacle(progress, format!("it did not finish in time: {cause}"));
        match action {
            Action::Apply(objects) => manifests::apply_with(&self.client, objects, &on_retry).await,
            Action::Delete(objects) => {
                manifests::delete_with(&self.client, objects, &on_retry).await
            }
            Action::Run(command) => self.run_shell(command).await,
            Action::Change(objects) => {
                let done = progress.borrow().changes.len();
                for object in &objects[done..] {
                    let change = self.change(object, &on_retry).await?;
                    progress.send_modify(|progress| progress.changes.push(change));
                }
                Ok(())
            }
        }
    }

    /// Applies the first change that the API server accepts, and describes it. If the run without
    /// faults has changed this object, only its change is tried.
    async fn change(&self, object: &Value, on_retry: OnRetry<'_>) -> Result<String> {
        let name = manifests::describe(object);
        let describe = |change: &Change| format!("{name}: {}", change.description);
        let is_expected = |change: &Change| self.expected_changes.contains(&describe(change));
        let mut changes = samples::changes(object);
        let has_expected = changes.iter().any(is_expected);
        changes.retain(|change| !has_expected || is_expected(change));
        let mut refusal = String::new();
        for change in changes {
            let response = manifests::try_apply(&self.client, &change.object, on_retry).await?;
            if response.is_success() {
                return Ok(describe(&change));
            }
            refusal = response.message();
        }
        let message = format!("cannot change {name}: {refusal}");
        if has_expected {
            bail!(ExpectedChangeRefused(message));
        }
        bail!(message)
    }

    async fn run_shell(&self, command: &str) -> Result<()> {
        std::fs::write(&self.log, "")?;
        let words = ["sh", "-c", command];
        let status = ProcessGroup::spawn(&words, &self.dir, &self.env, &self.log)?
            .wait()
            .await?;
        if status.success() {
            return Ok(());
        }
        let output = read_log(&self.log);
        // The last line, unless another is about a webhook.
        let lines = output.trim().lines();
        let cause = lines.max_by_key(|line| manifests::is_webhook_failure(line));
        let cause = cause.unwrap_or("no output");
        Err(anyhow!("{cause}").context(format!("`{}` failed ({status})", command.trim())))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::http::StatusCode;
    use axum::{Router, routing};
    use serde_json::json;

    use super::*;
    use crate::manifests::tests::client_of;

    async fn runner_in(dir: &Path, server: Router) -> StepRunner {
        StepRunner {
            client: client_of(server).await,
            dir: dir.to_owned(),
            env: CommandEnv {
                kubeconfig: dir.join("kubeconfig"),
                run_dir: dir.to_owned(),
            },
            log: dir.join("log"),
            expected_changes: Vec::new(),
        }
    }

    #[tokio::test]
    async fn change_of_the_run_without_faults_is_repeated_until_it_is_accepted() {
        let discovery = json!({"resources": [{"kind": "Widget", "name": "widgets"}]}).to_string();
        let has_denied = Arc::new(AtomicBool::new(false));
        let deny_once = move || async move {
            if has_denied.swap(true, Ordering::Relaxed) {
                (StatusCode::OK, "{}")
            } else {
                (StatusCode::FORBIDDEN, "{}")
            }
        };
        let server = Router::new()
            .route("/api/v1", routing::get(move || async move { discovery }))
            .fallback(deny_once);
        let dir = tempfile::tempdir().unwrap();
        let mut runner = runner_in(dir.path(), server).await;
        runner.expected_changes = vec!["Widget w: spec.size = 1".to_owned()];
        let widget = json!({
            "apiVersion": "v1",
            "kind": "Widget",
            "metadata": {"name": "w"},
            "spec": {"size": 2},
        });
        let step = Step {
            label: String::new(),
            action: Action::Change(vec![widget]),
            until: None,
        };
        let progress = watch::Sender::default();
        let action = runner.perform_action(&step, &progress);
        Box::pin(action).await.unwrap();
        assert_eq!(progress.borrow().changes, runner.expected_changes);
    }

    #[tokio::test]
    async fn scenario_is_blamed_only_if_a_repeated_command_fails() {
        let dir = tempfile::tempdir().unwrap();
        let runner = runner_in(dir.path(), Router::new()).await;
        for (command, is_blamed) in [
            ("false", false),
            (
                "mkdir once && echo failed calling webhook; echo end; false",
                true,
            ),
        ] {
            let step = Step {
                label: String::new(),
                action: Action::Run(command.to_owned()),
                until: None,
            };
            let progress = watch::Sender::default();
            let error = Box::pin(runner.perform(Some(&step), &progress))
                .await
                .unwrap_err();
            assert_eq!(error.is::<NotRepeatable>(), is_blamed, "{error:#}");
        }
    }

    #[tokio::test]
    async fn command_finds_the_kubeconfig_of_the_run_in_its_home_directory() {
        let dir = tempfile::tempdir().unwrap();
        let runner = runner_in(dir.path(), Router::new()).await;
        std::fs::write(&runner.env.kubeconfig, "of the run").unwrap();
        let command = "grep 'of the run' ~/.kube/config";
        runner.run_shell(command).await.unwrap();
    }
}
