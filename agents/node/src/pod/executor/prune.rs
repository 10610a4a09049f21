//! Removes dead containers and sandboxes, and the files that containers leave on the node.

use std::io;
use std::path::Path;

use super::error::{StepError, step_error};
use super::work::PodWork;
use crate::context::NodeContext;
use crate::host::blocking;
use crate::host::paths::pod_dir;
use crate::logs::log_directory;
use crate::pod_spec::{containers, init_containers};

impl NodeContext {
    pub(super) async fn prune(
        &self,
        work: &PodWork,
        containers: Vec<String>,
        sandboxes: Vec<String>,
    ) -> Result<(), StepError> {
        for id in containers {
            self.runtime
                .remove_container(&id)
                .await
                .map_err(|e| step_error("FailedPrune", e))?;
        }
        for id in sandboxes {
            self.runtime
                .stop_sandbox(&id)
                .await
                .map_err(|e| step_error("FailedPrune", e))?;
            self.runtime
                .remove_sandbox(&id)
                .await
                .map_err(|e| step_error("FailedPrune", e))?;
        }
        if self.runtime.needs_volumes() {
            self.remove_old_instance_files(work).await?;
        }
        Ok(())
    }

    /// Deletes the logs and termination messages of all but the last two instances of each
    /// container, including those that an earlier removal has left behind.
    async fn remove_old_instance_files(&self, work: &PodWork) -> Result<(), StepError> {
        let parents = [
            log_directory(&self.log_dir, &work.pod),
            pod_dir(&self.root_dir, work.uid()).join("containers"),
        ];
        let all = init_containers(&work.pod)
            .iter()
            .chain(containers(&work.pod));
        for latest in all.filter_map(|c| work.observed.latest(&c.name)) {
            let previous = latest.attempt.saturating_sub(1);
            for parent in &parents {
                let dir = parent.join(&latest.name);
                let context = format!("cannot delete old files in {}", dir.display());
                blocking::run_unless_simulated(self.runtime.is_simulated(), move || {
                    remove_files_before(&dir, previous)
                })
                .await
                .map_err(|e| step_error("FailedPrune", format!("{context}: {e}")))?;
            }
        }
        Ok(())
    }
}

/// Deletes the files named `N` or `N.*` whose `N` is less than `attempt`.
fn remove_files_before(dir: &Path, attempt: u32) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.split('.').next()?.parse::<u32>().ok());
        if number.is_some_and(|number| number < attempt) {
            std::fs::remove_file(dir.join(name))?;
        }
    }
    Ok(())
}
