//! Finds the latest state that the backups have of a cluster that is restored to an earlier one. It
//! says whose access was revoked, and which keys were replaced, in between.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_base::Revision;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::catalog::Catalog;
use kontiki_store::snapshot::changes::RestorePoint;
use kontiki_store::snapshot::entries::Entries;
use kontiki_store::snapshot::location::SnapshotLocation;

use kontiki_cluster::backup::restore::RestoreSource;
use kontiki_cluster::lifecycle::removals::SYSTEM_NAMESPACE_KEY;

const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// The store keeps the number that identifies a cluster's backups here.
const IDENTITY_KEY: &[u8] = b"/kontiki/backup-identity";
/// The prefixes of the keys that are read from the later state.
const NEEDED: [&str; 4] = [
    "/kontiki/",
    "/registry/cakeys/",
    "/registry/tokenkeys/",
    SYSTEM_NAMESPACE_KEY,
];

fn cluster_of(state: &Entries) -> Option<u64> {
    let identity: serde_json::Value =
        serde_json::from_slice(&state.get(IDENTITY_KEY)?.value).ok()?;
    identity["cluster"].as_u64()
}

/// Returns where a later state can be: beside the backup that is `restored`, and where the new server
/// saves its `own` backups.
pub(super) fn locations(
    restored: SnapshotLocation,
    at: Option<RestorePoint>,
    own: Option<SnapshotLocation>,
) -> Vec<SnapshotLocation> {
    let dir = match restored.split_snapshot() {
        Some((dir, _)) => Some(dir),
        None => at.map(|_| restored.clone()),
    };
    let name = |dir: &SnapshotLocation| dir.to_string().trim_end_matches('/').to_owned();
    let other = own.filter(|own| Some(name(own)) != dir.as_ref().map(name));
    let has_later = dir.is_some() && at != Some(RestorePoint::Latest);
    Vec::from_iter(has_later.then_some(restored).into_iter().chain(other))
}

/// Fails with `error`, which keeps revocations from being read, unless the operator `accepts` that.
pub(super) fn fail_unless(accepts: bool, error: anyhow::Error) -> Result<()> {
    anyhow::ensure!(
        accepts,
        "{error:#}. Nothing was written. To restore anyway, add --ignore-preflight-errors backup, \
         and then repeat the removals and rotations"
    );
    eprintln!("warning: {error:#}");
    Ok(())
}

/// Returns the latest state at `location`, which is a directory of backups or a snapshot in one.
async fn read_latest(
    location: &SnapshotLocation,
    download: &Path,
    accepts_loss: bool,
) -> Result<Option<RestoreSource>> {
    let dir = location.split_snapshot().map(|(dir, _)| dir);
    let dir = dir.unwrap_or_else(|| location.clone());
    let catalog = Catalog::new(dir.clone());
    let listed = tokio::time::timeout(LIST_TIMEOUT, catalog.list()).await;
    let listing = match listed.unwrap_or(Err(SnapshotError::Timeout(LIST_TIMEOUT))) {
        Err(SnapshotError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
            return Ok(None);
        }
        listed => listed?,
    };
    let newest = listing.snapshots.last();
    let latest = match newest {
        Some(_) => Some(RestoreSource::latest(location, download.into()).await),
        None => None,
    };
    let bridged = latest.iter().flatten().flat_map(|(_, names)| names);
    if let Some((name, cause)) = listing.unreadable.last_key_value()
        && newest.is_none_or(|newest| newest.name < *name)
        && !bridged.collect::<Vec<_>>().contains(&name)
    {
        anyhow::ensure!(accepts_loss, "{name}: {cause}");
        eprintln!("warning: what {name} has revoked is valid again: {cause}");
    }
    let Some((newest, latest)) = newest.zip(latest) else {
        return Ok(None);
    };
    match latest {
        Ok((latest, _)) => Ok(Some(latest)),
        Err(error) if !accepts_loss => match error.downcast_ref() {
            // That message advises an earlier time, which does not help here.
            Some(SnapshotError::Refused(_)) => {
                bail!("a file is damaged, as `--at latest` explains")
            }
            _ => Err(error),
        },
        Err(error) => {
            eprintln!(
                "warning: machines and logins that were removed after {} regain their access, \
                 because the latest state cannot be read: {error:#}",
                newest.name
            );
            let snapshot = dir.join(&newest.name);
            let fetched = RestoreSource::fetch(&snapshot, None, download.into(), false);
            fetched.await.map(Some)
        }
    }
}

/// Returns the cluster's own records from the latest state at any of `locations`, if that is later
/// than `restored`, which has the revision `revision`.
///
/// Fails if a later backup cannot be read, unless the operator `accepts_loss` of its revocations.
pub(super) async fn find(
    locations: &[SnapshotLocation],
    restored: &Entries,
    mut revision: Revision,
    download: &Path,
    accepts_loss: bool,
) -> Result<Option<Entries>> {
    let Some(cluster) = cluster_of(restored) else {
        return Ok(None);
    };
    let mut found = None;
    for location in locations {
        let read = async {
            match read_latest(location, download, accepts_loss).await? {
                Some(latest) => anyhow::Ok(Some((latest.revision()?, latest.entries()?))),
                None => Ok(None),
            }
        };
        match Box::pin(read).await {
            Ok(Some((later, mut state)))
                if later > revision && cluster_of(&state) == Some(cluster) =>
            {
                state.retain(|key, _| NEEDED.iter().any(|it| key.starts_with(it.as_bytes())));
                revision = later;
                found = Some(state);
            }
            Ok(_) => {}
            Err(error) => {
                let error = error.context(format!(
                    "machines and logins that were removed after the backup would regain their \
                     access, because the later backups at {location} cannot be read"
                ));
                fail_unless(accepts_loss, error)?;
            }
        }
    }
    Ok(found)
}
