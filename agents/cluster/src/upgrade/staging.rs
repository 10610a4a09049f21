//! Unpacks a new binary beside the installed one, and asks it what it is.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_base::format::MAX_SUPPORTED_FORMAT;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::installation::Installation;
use super::release::checksums::OWN_VERSION;
use crate::host::paths::CONFIG_PATH;

/// The path of the binary in a release's archive.
const BINARY_IN_ARCHIVE: &str = "bin/kontiki";
/// An upgrade leaves this much free on a disk, which the store or the pods may share.
const RESERVED_BYTES: u64 = 256 << 20;
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The output of `kontiki upgrade inspect`. Every version must keep these keys.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Inspection {
    pub version: String,
    /// The newest data format that the binary reads.
    pub max_format: u32,
}

impl Inspection {
    pub fn of_this_binary() -> Self {
        Self {
            version: OWN_VERSION.into(),
            max_format: MAX_SUPPORTED_FORMAT,
        }
    }

    /// Fails unless the binary is `version`, and reads the cluster's data format.
    pub(crate) fn check(&self, version: &str, format: u32) -> Result<()> {
        ensure!(
            self.version == version,
            "the archive of version {version} contains version {}",
            self.version
        );
        ensure!(
            format <= self.max_format,
            "the cluster's data has format {format}, but version {version} reads only up to format \
             {}. A format cannot be lowered: use a newer release, or restore an earlier backup",
            self.max_format
        );
        Ok(())
    }
}

/// Fails unless `bytes` can be written to `dir` without filling its disk.
pub(crate) fn check_free_space(dir: &Path, bytes: u64) -> Result<()> {
    let disk = nix::sys::statvfs::statvfs(dir)
        .with_context(|| format!("cannot measure the free space in {}", dir.display()))?;
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    let needed = bytes.saturating_add(RESERVED_BYTES);
    ensure!(
        free >= needed,
        "the disk is too full: {} has {} MiB free, and needs {} MiB",
        dir.display(),
        free >> 20,
        needed.div_ceil(1 << 20)
    );
    Ok(())
}

fn unpack(archive: &Path, target: &Path) -> Result<()> {
    let compressed = BufReader::with_capacity(1 << 20, File::open(archive)?);
    let mut archive = tar::Archive::new(flate2::bufread::GzDecoder::new(compressed));
    for entry in archive.entries()? {
        let entry = entry?;
        if entry.path()? != Path::new(BINARY_IN_ARCHIVE) {
            continue;
        }
        check_free_space(&target.with_file_name(""), entry.size())?;
        let mut file = File::create_new(target)?;
        io::copy(&mut BufReader::with_capacity(1 << 20, entry), &mut file)?;
        // A server's umask would keep other users from running the binary.
        file.set_permissions(fs::Permissions::from_mode(0o755))?;
        return Ok(file.sync_all()?);
    }
    bail!("the archive has no {BINARY_IN_ARCHIVE}")
}

/// A child that another thread forked while the binary was being written has it open for writing,
/// until that child runs its own program. The kernel does not run the binary until then.
async fn output_when_not_busy(command: &mut Command) -> io::Result<Output> {
    loop {
        match command.output().await {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                tokio::time::sleep(BUSY_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// The binary fails if it could not start with the configuration file.
async fn inspect(binary: &Path, config: &Path) -> Result<Inspection> {
    let mut command = Command::new(binary);
    command.args(["upgrade", "inspect"]).arg(config);
    command.kill_on_drop(true);
    let output = tokio::time::timeout(INSPECT_TIMEOUT, output_when_not_busy(&mut command))
        .await
        .ok()
        .with_context(|| format!("it has not responded within {INSPECT_TIMEOUT:?}"))??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "it has failed ({}) {}",
        output.status,
        stderr.lines().next().unwrap_or_default()
    );
    serde_json::from_slice(&output.stdout).context("it has not reported its version")
}

/// Unpacks the binary of an archive, and runs it. The caller must have verified the archive.
pub(crate) async fn stage(installation: &Installation, archive: &Path) -> Result<Inspection> {
    let staged = installation.staged();
    let paths = [archive.to_owned(), staged.clone()];
    tokio::task::spawn_blocking(move || unpack(&paths[0], &paths[1]))
        .await?
        .with_context(|| format!("cannot unpack the new binary as {}", staged.display()))?;
    let config = installation.prefix.join(CONFIG_PATH);
    let inspection = inspect(&staged, &config).await;
    inspection.context("cannot use the new binary")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn stage_script(name: &str, script: &str) -> Result<Inspection> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("archive");
        let gzip = flate2::write::GzEncoder::new(File::create(&path)?, flate2::Compression::fast());
        let mut archive = tar::Builder::new(gzip);
        let script = format!("#!/bin/sh\n{script}\n");
        let mut header = tar::Header::new_gnu();
        header.set_size(script.len() as u64);
        archive.append_data(&mut header, name, script.as_bytes())?;
        archive.into_inner()?.finish()?;
        let installation = Installation {
            prefix: dir.path().into(),
            binary: dir.path().join("kontiki"),
        };
        stage(&installation, &path).await
    }

    #[tokio::test]
    async fn binary_is_run_when_its_last_writer_has_closed_it() {
        let dir = tempfile::tempdir().unwrap();
        let binary = dir.path().join("kontiki");
        let script = "#!/bin/sh\necho '{\"version\": \"1.0.0\", \"maxFormat\": 2}'";
        fs::write(&binary, script).unwrap();
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
        let writer = File::options().append(true).open(&binary).unwrap();

        let mut inspection = Box::pin(inspect(&binary, dir.path()));
        assert!(futures::poll!(&mut inspection).is_pending());
        drop(writer);
        assert_eq!(inspection.await.unwrap().version, "1.0.0");
    }

    #[tokio::test]
    async fn binary_must_run_have_its_version_and_read_the_format() {
        let reports = r#"echo '{"version": "1.0.0", "maxFormat": 2, "later": 1}'"#;
        let inspection = stage_script(BINARY_IN_ARCHIVE, reports).await.unwrap();
        inspection.check("1.0.0", 2).unwrap();
        for (result, expected) in [
            (inspection.check("1.0.0", 3), "reads only up to format 2"),
            (inspection.check("1.0.1", 1), "contains version 1.0.0"),
            (
                stage_script("kontiki", reports).await.map(drop),
                "has no bin/kontiki",
            ),
            (
                stage_script(BINARY_IN_ARCHIVE, "kill -9 $$")
                    .await
                    .map(drop),
                "SIGKILL",
            ),
            (check_free_space(Path::new("/"), u64::MAX), "too full"),
        ] {
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
