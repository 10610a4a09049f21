//! Performs one step of a scenario, as the cluster's administrator.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_client::Client;
use tokio::sync::watch;
use tokio::time::sleep;

use super::process::{CommandEnv, ProcessGroup, read_log};
use super::scenario::{Action, Step};
use crate::manifests;

const UNTIL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(super) struct StepRunner {
    pub(super) client: Client,
    /// The directory in which commands run.
    pub(super) dir: PathBuf,
    pub(super) env: CommandEnv,
    /// The file for the output of the current command.
    pub(super) log: PathBuf,
}

impl StepRunner {
    /// Performs the action of a step, and waits for its `until`. The operator's start has no step.
    /// The caller enforces the deadline, and then finds in `timeout_message` what has not finished.
    pub(super) async fn perform(
        &self,
        step: Option<&Step>,
        timeout_message: &watch::Sender<String>,
    ) -> Result<()> {
        let Some(step) = step else {
            return Ok(());
        };
        match &step.action {
            Action::Apply(objects) => manifests::apply(&self.client, objects).await?,
            Action::Delete(objects) => manifests::delete(&self.client, objects).await?,
            Action::Run(command) => self.run_shell(command).await?,
        }
        let Some(until) = &step.until else {
            return Ok(());
        };
        timeout_message.send_replace(format!("its `until` did not finish: `{until}`"));
        while let Err(error) = self.run_shell(until).await {
            timeout_message.send_replace(format!("its `until` never succeeded: {error:#}"));
            sleep(UNTIL_INTERVAL).await;
        }
        Ok(())
    }

    async fn run_shell(&self, command: &str) -> Result<()> {
        std::fs::write(&self.log, "")?;
        let words = ["sh", "-c", command];
        let status = ProcessGroup::spawn(&words, &self.dir, &self.env, &self.log)?
            .wait()
            .await?;
        let output = read_log(&self.log);
        let last_line = output.trim().lines().next_back().unwrap_or("no output");
        ensure!(
            status.success(),
            "`{}` failed ({status}): {last_line}",
            command.trim()
        );
        Ok(())
    }
}
