//! Scheduled snapshots to a directory or an S3 bucket, with retention.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::env::{Env, MonoTime};
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::catalog::Catalog;
use kontiki_store::snapshot::changes::remove_orphaned_logs;
use kontiki_store::snapshot::fetch::{Quorum, RemoteStore, StopSignal};
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::name::snapshot_name;

use super::save::save_once;

/// Runs `snapshot save --every`: saves a snapshot immediately and then at every interval, until
/// `stop` completes.
pub async fn run(
    remote: &RemoteStore,
    dir: &SnapshotLocation,
    interval: Duration,
    keep: Option<u32>,
    env: &dyn Env,
    mut stop: StopSignal<'_>,
) -> Result<()> {
    if let SnapshotLocation::Local(dir) = dir {
        super::mount::ensure_mounted(dir)?;
    }
    dir.create_dir().await?;
    let catalog = Catalog::new(dir.clone());
    let mut next = env.now_mono();
    loop {
        let name = snapshot_name(env.now_wall())?;
        let destination = dir.join(&name);
        // Continue after a failure: a member that is down must not end the backups.
        match save_once(remote, Quorum::Required, &destination, env, stop.as_mut()).await {
            Ok(line) => {
                println!("{line}");
                if let Some(keep) = keep
                    && let Err(error) = prune(dir, &catalog, &name, keep as usize).await
                {
                    eprintln!(
                        "error: cannot delete old snapshots; retrying after the next save: \
                         {error:#}"
                    );
                }
            }
            Err(SnapshotError::Stopped) => return Err(SnapshotError::Stopped.into()),
            Err(error) => eprintln!("error: cannot save the snapshot {destination}: {error}"),
        }
        next = next_due(next, interval, env.now_mono());
        tokio::select! {
            () = env.sleep(next.since(env.now_mono())) => {}
            () = stop.as_mut() => return Ok(()),
        }
    }
}

/// Returns when the next save is due. Intervals missed during a slow save are skipped, because
/// catching up would push out the older snapshots.
fn next_due(last: MonoTime, interval: Duration, now: MonoTime) -> MonoTime {
    last.plus(interval).max(now)
}

/// Deletes the snapshots that `saved` replaces, with their change logs.
async fn prune(dir: &SnapshotLocation, catalog: &Catalog, saved: &str, keep: usize) -> Result<()> {
    let listing = catalog.list().await?;
    let saved = listing
        .get(saved)
        .with_context(|| format!("cannot read {saved} back"))?;
    for old in listing.replaced_by(saved, keep) {
        if catalog.remove(&old).await? {
            println!("removed {}", dir.join(&old.name));
        }
    }
    Ok(remove_orphaned_logs(dir).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_missed_by_slow_save_are_skipped() {
        let at = |seconds| MonoTime(Duration::from_secs(seconds));
        for (now, next) in [(1, 60), (60, 60), (200, 200)] {
            assert_eq!(next_due(at(0), Duration::from_secs(60), at(now)), at(next));
        }
    }
}
