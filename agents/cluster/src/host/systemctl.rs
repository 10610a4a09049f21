//! Runs `systemctl`.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

pub(crate) fn systemctl(args: &[&str]) -> Result<()> {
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
    Ok(())
}
