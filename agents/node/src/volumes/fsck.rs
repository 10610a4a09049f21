//! Checks and repairs the file system of a device before it is mounted.

use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::fcntl::OFlag;
use tokio::process::Command;

use crate::host::blocking;

/// A full check of a large disk takes long, and starts over if it is interrupted.
const TIMEOUT: Duration = Duration::from_secs(6 * 3_600);
const EXIT_ERRORS_REMAIN: i32 = 4;

/// The kernel refuses an exclusive open of a device that is mounted in any namespace.
fn is_in_use(device: &Path) -> io::Result<bool> {
    let mut options = std::fs::File::options();
    match options
        .read(true)
        .custom_flags(OFlag::O_EXCL.bits())
        .open(device)
    {
        Err(e) if e.kind() == io::ErrorKind::ResourceBusy => Ok(true),
        result => result.map(|_| false),
    }
}

/// Makes the repairs that need no administrator, and fails if errors remain. Like the kubelet, it
/// accepts a device for which `fsck` is missing or does not work.
pub(super) async fn repair(device: &Path) -> anyhow::Result<()> {
    let name = device.display().to_string();
    if blocking::probe_volume(device, is_in_use)
        .await
        .context(name.clone())?
    {
        return Ok(());
    }
    let mut command = Command::new("fsck");
    command
        .arg("-a")
        .arg(device)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let result = tokio::time::timeout(TIMEOUT, command.output()).await;
    match result.with_context(|| format!("fsck of {name}"))? {
        Ok(output) if output.status.success() => {}
        Ok(output) => {
            let bytes = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&bytes);
            tracing::warn!(device = name, status = %output.status, "fsck: {text}");
            if output.status.code() == Some(EXIT_ERRORS_REMAIN) {
                bail!("fsck cannot repair {name} automatically: run it on the node");
            }
        }
        Err(error) => tracing::warn!(device = name, %error, "cannot run fsck; mounting anyway"),
    }
    Ok(())
}
