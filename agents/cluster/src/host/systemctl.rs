//! Runs `systemctl`, and quotes paths for unit files.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Returns the command's standard output.
pub(crate) fn systemctl_output(args: &[&str]) -> Result<String> {
    let output = Command::new("systemctl")
        .arg("--no-ask-password")
        .args(args)
        .output()
        .context("cannot run systemctl")?;
    ensure!(
        output.status.success(),
        "systemctl {}: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub fn systemctl(args: &[&str]) -> Result<()> {
    systemctl_output(args).map(drop)
}

/// Enables and loads the unit in `file`, which is under the installation's `prefix`.
pub fn enable(prefix: &Path, file: &Path) -> Result<()> {
    // With a prefix other than `/`, the unit is outside systemd's search path and must be enabled
    // by its path.
    let name = file.file_name().filter(|_| prefix.parent().is_none());
    systemctl(&[
        "enable",
        &name.unwrap_or(file.as_os_str()).to_string_lossy(),
    ])?;
    systemctl(&["daemon-reload"])
}

/// Escapes `%` in a path, which systemd would read as the start of a specifier.
pub fn escape_specifiers(path: &Path) -> String {
    path.display().to_string().replace('%', "%%")
}

/// Escapes and quotes a path as one argument of `ExecStart`.
pub fn quote_arg(path: &Path) -> String {
    format!(
        "\"{}\"",
        escape_specifiers(path)
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
    )
}
