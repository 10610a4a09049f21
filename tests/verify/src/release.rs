//! The state of one commit's release: a file for each step that has passed, and the artifacts.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

pub(crate) struct Release {
    repo: PathBuf,
    commit: String,
    dir: PathBuf,
}

impl Release {
    /// Opens the release of the commit that is checked out.
    pub(crate) fn open(repo: &Path, target_dir: &Path) -> io::Result<Self> {
        let commit = git(repo, &["rev-parse", "HEAD"])?;
        let dir = target_dir.join("releases").join(&commit);
        fs::create_dir_all(dir.join("passed"))?;
        Ok(Self {
            repo: repo.to_owned(),
            commit,
            dir,
        })
    }

    pub(crate) fn artifacts(&self) -> PathBuf {
        self.dir.join("artifacts")
    }

    /// Fails unless the working tree is exactly the release's commit.
    pub(crate) fn ensure_clean(&self) -> io::Result<()> {
        let changes = git(
            &self.repo,
            &["status", "--porcelain", "--untracked-files=normal"],
        )?;
        if !changes.is_empty() {
            return Err(io::Error::other(format!(
                "a release needs a clean working tree; commit or remove these changes:\n{changes}"
            )));
        }
        if git(&self.repo, &["rev-parse", "HEAD"])? != self.commit {
            return Err(io::Error::other(format!(
                "HEAD has moved during the release; check out {} to resume it",
                self.commit
            )));
        }
        Ok(())
    }

    /// Returns the skip log of a step if the step has passed.
    pub(crate) fn passed(&self, step: &str) -> io::Result<Option<String>> {
        let path = self.record_path(step);
        path.try_exists()?
            .then(|| fs::read_to_string(path))
            .transpose()
    }

    pub(crate) fn record_pass(&self, step: &str, skip_log: &str) -> io::Result<()> {
        self.ensure_clean()?;
        fs::write(self.record_path(step), skip_log)
    }

    pub(crate) fn remove_record(&self, step: &str) -> io::Result<()> {
        match fs::remove_file(self.record_path(step)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn record_path(&self, step: &str) -> PathBuf {
        self.dir.join("passed").join(step)
    }
}

fn git(repo: &Path, args: &[&str]) -> io::Result<String> {
    let failed =
        |cause: String| io::Error::other(format!("`git {}` failed: {cause}", args.join(" ")));
    let output = Command::new("git")
        .current_dir(repo)
        .args(args)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }
    Ok(String::from_utf8_lossy(&output.stdout)
        .trim_end()
        .to_owned())
}
