//! Counts the instructions of a running process with Valgrind's Callgrind.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

/// The files of one process under Callgrind.
pub(crate) struct Callgrind {
    dir: TempDir,
    dumps: u32,
}

impl Callgrind {
    pub(crate) fn new() -> Result<Self> {
        Command::new("valgrind")
            .arg("--version")
            .output()
            .context("cannot run valgrind: install it, and put it in PATH")?;
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        Ok(Self { dir, dumps: 0 })
    }

    fn flag(&self, name: &str, file: &str) -> OsString {
        let mut flag = OsString::from(format!("--{name}="));
        flag.push(self.dir.path().join(file));
        flag
    }

    /// Returns the command that runs `binary`. It counts nothing until [`Self::start`].
    pub(crate) fn command(&self, binary: &Path) -> Vec<OsString> {
        // Without fair scheduling, a busy thread starves the others.
        let valgrind = "valgrind --quiet --tool=callgrind --instr-atstart=no --fair-sched=yes";
        let mut words: Vec<OsString> = valgrind.split(' ').map(Into::into).collect();
        words.push(self.flag("callgrind-out-file", "profile"));
        words.push(self.flag("vgdb-prefix", "vgdb"));
        words.push(binary.into());
        words
    }

    pub(crate) async fn start(&self) -> Result<()> {
        self.send("instrumentation on").await
    }

    /// Returns the instructions of all threads since the last call.
    pub(crate) async fn take_count(&mut self) -> Result<u64> {
        self.send("dump").await?;
        self.dumps += 1;
        let path: PathBuf = self.dir.path().join(format!("profile.{}", self.dumps));
        let profile = std::fs::read(&path).context("Callgrind wrote no profile")?;
        parse_total(&String::from_utf8_lossy(&profile)).context("Callgrind's profile has no total")
    }

    async fn send(&self, monitor_command: &str) -> Result<()> {
        let mut command = Command::new("timeout");
        command
            .args(["120", "vgdb"])
            .arg(self.flag("vgdb-prefix", "vgdb"));
        command.args(monitor_command.split(' '));
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        let output = output.context("cannot run vgdb")?;
        ensure!(
            output.status.success(),
            "`vgdb {monitor_command}` failed with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }
}

fn parse_total(profile: &str) -> Option<u64> {
    let total = profile
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("totals:"))?;
    total.split_whitespace().next()?.parse().ok()
}
