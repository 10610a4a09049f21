//! Where and how often a server saves its backups, and a check that it can.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_base::env::Env as _;
use kontiki_proto::env::SystemEnv;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::catalog::Catalog;
use kontiki_store::snapshot::location::SnapshotLocation;

use super::mount::BackupDir;
use super::s3::S3Args;
use crate::host::environment::read_env_file;

/// Longer than the retries of an S3 request, so that a refusal is reported with its cause.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a server's scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSettings {
    /// A directory or an `s3://` URL.
    pub location: PathBuf,
    /// Whether the location is the default directory, which shares its disk with the store.
    pub is_default: bool,
    /// The location again, if it is a directory that the operator chose.
    pub chosen_dir: Option<BackupDir>,
    pub interval: Duration,
    /// Maximum number of snapshots at the location.
    pub keep: u32,
    /// Whether each snapshot gets a change log.
    pub ships_changes: bool,
}

/// Checks that a server could save backups: lists the location, and writes and deletes a small
/// file there. Leaves nothing behind.
///
/// `env_file` is the `server.env` of an installed server, which sees only those variables. Without
/// it, the variables of this process are used.
pub async fn check_target(settings: &BackupSettings, env_file: Option<&Path>) -> Result<()> {
    let check = async {
        let dir = locate(settings, env_file)?;
        let name = format!("write-test-{:016x}", SystemEnv::new().random_u64());
        let probe = async {
            if let Some(chosen) = settings.chosen_dir.clone() {
                // Unlike `spawn_blocking`, a thread that hangs does not keep the process alive.
                let (sender, checked) = tokio::sync::oneshot::channel();
                std::thread::spawn(move || sender.send(chosen.check()));
                checked.await??;
            }
            anyhow::Ok(dir.probe(&name).await?)
        };
        let probed = tokio::time::timeout(PROBE_TIMEOUT, probe).await;
        anyhow::Ok(probed.map_err(|_| SnapshotError::Timeout(PROBE_TIMEOUT))??)
    };
    check.await.with_context(|| {
        format!(
            "cannot save backups to {} (fix it, choose another --backup-to, or turn backups off \
             with --backups=false)",
            settings.location.display()
        )
    })
}

/// Checks that a new cluster could use the location. Its servers would refuse to add to the backups
/// of another cluster, and the operator has probably forgotten `--restore`.
pub async fn check_unused(settings: &BackupSettings, env_file: &Path) -> Result<()> {
    let location = settings.location.display();
    let dir = locate(settings, Some(env_file))?;
    let listed = tokio::time::timeout(PROBE_TIMEOUT, Catalog::new(dir).list()).await;
    let listing = match listed.unwrap_or(Err(SnapshotError::Timeout(PROBE_TIMEOUT))) {
        Err(SnapshotError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
            return Ok(());
        }
        listed => listed.with_context(|| format!("cannot list the backups in {location}"))?,
    };
    match listing.snapshots.last() {
        Some(snapshot) => bail!(
            "cannot create a cluster: {location} has the backups of another one, such as {}. To \
             bring that cluster back, add `--restore {location} --at latest`. For a new cluster, \
             choose another --backup-to, or move those backups away",
            snapshot.name
        ),
        None => Ok(()),
    }
}

fn locate(settings: &BackupSettings, env_file: Option<&Path>) -> Result<SnapshotLocation> {
    let s3 = S3Args::default();
    let Some(path) = env_file else {
        return Ok(s3.location(&settings.location)?);
    };
    let location = s3.location_with(&settings.location, read_env_file(path)?);
    location.with_context(|| {
        format!(
            "the service reads its AWS_* variables only from {}",
            path.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn check_target_leaves_nothing_and_names_unusable_directory() {
        let dir = tempfile::tempdir().unwrap();
        let check = async |location: &str| {
            let settings = BackupSettings {
                location: dir.path().join(location),
                is_default: false,
                chosen_dir: None,
                interval: Duration::from_secs(1),
                keep: 1,
                ships_changes: true,
            };
            check_target(&settings, None).await
        };
        check("new/backups").await.unwrap();
        check(".").await.unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        std::fs::write(dir.path().join("file"), "").unwrap();
        let message = format!("{:#}", check("file/backups").await.unwrap_err());
        assert!(message.contains("file/backups (fix it"), "{message}");
    }

    #[tokio::test]
    async fn directory_that_does_not_exist_is_unused() {
        let dir = tempfile::tempdir().unwrap();
        let settings = BackupSettings {
            location: dir.path().join("new/backups"),
            is_default: false,
            chosen_dir: None,
            interval: Duration::from_secs(1),
            keep: 1,
            ships_changes: true,
        };
        let env_file = dir.path().join("server.env");
        check_unused(&settings, &env_file).await.unwrap();

        std::fs::write(dir.path().join("new"), "").unwrap();
        let error = check_unused(&settings, &env_file).await.unwrap_err();
        assert!(error.to_string().starts_with("cannot list the backups"));
    }

    #[tokio::test]
    async fn an_installed_server_needs_its_credentials_in_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let settings = BackupSettings {
            location: "s3://bucket".into(),
            is_default: false,
            chosen_dir: None,
            interval: Duration::from_secs(1),
            keep: 1,
            ships_changes: true,
        };
        let checked = check_target(&settings, Some(&dir.path().join("server.env"))).await;
        let message = format!("{:#}", checked.unwrap_err());
        assert!(
            message.contains("server.env") && message.contains("no credentials"),
            "{message}"
        );
    }
}
