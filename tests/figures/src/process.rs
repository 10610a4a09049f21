//! Commands that have a deadline, and clusters that do not outlive this process.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// The deadline of commands that measure nothing themselves.
pub(crate) const SHORT_TIMEOUT: &str = "5m";

/// Parses a path argument. Commands run in other directories, so it is made absolute.
pub(crate) fn existing_path(text: &str) -> std::io::Result<PathBuf> {
    std::fs::canonicalize(text)
}

/// Returns a command that is terminated after `timeout`, and then has a minute to clean up.
pub(crate) fn command(binary: &Path, timeout: &str) -> Command {
    let mut command = Command::new("timeout");
    // In the foreground, the command also receives Ctrl-C.
    command.args(["--foreground", "--verbose", "--kill-after=1m", timeout]);
    command.arg(binary).stderr(Stdio::inherit());
    command
}

/// Returns the standard output of a command, which must succeed.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().context("cannot run `timeout`")?;
    ensure!(output.status.success(), "{command:?}: {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the version of an upstream binary, without the name that precedes it.
pub(crate) fn version(binary: &Path) -> Result<String> {
    let text = output(command(binary, SHORT_TIMEOUT).arg("--version"))?;
    let mut lines = text
        .trim_start_matches(|c: char| !c.is_ascii_digit())
        .lines();
    let version = lines.next().map(str::to_owned);
    version.with_context(|| format!("{} prints no version", binary.display()))
}

/// A new cluster of `kontiki up`. Dropping it deletes it, and it stops if this process is killed.
pub(crate) struct Cluster<'a> {
    binary: &'a Path,
    pub(crate) dir: PathBuf,
}

impl<'a> Cluster<'a> {
    /// `up` is a command line such as `up --detach`.
    pub(crate) fn start(binary: &'a Path, up: &str) -> Result<Self> {
        // Only `down` may delete the directory, because it contains mounts.
        let dir = tempfile::tempdir()?.keep();
        let cluster = Self { binary, dir };
        cluster.run(&format!("{up} --while-process {}", std::process::id()))?;
        Ok(cluster)
    }

    fn run(&self, line: &str) -> Result<String> {
        let mut command = command(self.binary, SHORT_TIMEOUT);
        output(
            command
                .args(line.split(' '))
                .arg("--data-dir")
                .arg(&self.dir),
        )
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.run("down --purge") {
            eprintln!("cannot delete the cluster: {error:#}");
        }
    }
}

/// Writes a shell script that stands in for a binary.
#[cfg(test)]
pub(crate) fn fake(dir: &Path, name: &str, script: &str) -> PathBuf {
    // If this process opened the file, another test's child could inherit it and cause ETXTBSY.
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
    let path = dir.join(name);
    output(
        Command::new("sh")
            .args(["-c", write])
            .arg(&path)
            .arg(script),
    )
    .unwrap();
    path
}
