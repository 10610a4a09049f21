//! Scheduled snapshots to a directory or an S3 bucket, with retention.

use std::time::Duration;

use anyhow::Result;
use kontiki_base::env::{Env, MonoTime, WallMs};
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::changes::remove_orphaned_logs;
use kontiki_store::snapshot::fetch::{RemoteStore, StopSignal};
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::name::{is_snapshot_name, snapshot_name};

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
    dir.create_dir()?;
    let mut next = env.now_mono();
    loop {
        let name = snapshot_name(env.now_wall())?;
        let destination = dir.join(&name);
        // Continue after a failure: a member that is down must not end the backups.
        match save_once(remote, &destination, env, stop.as_mut()).await {
            Ok(line) => {
                println!("{line}");
                if let Some(keep) = keep
                    && let Err(error) = prune(dir, &name, keep as usize).await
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

/// Returns whether no snapshot is within one interval of `now`. One from further in the future was
/// saved with a wrong clock, and is ignored.
pub(super) fn is_due(names: &[String], now: WallMs, interval: Duration) -> Result<bool> {
    let interval = i64::try_from(interval.as_millis())
        .unwrap_or(i64::MAX)
        .min(now.0);
    let from = snapshot_name(WallMs(now.0 - interval))?;
    let to = snapshot_name(WallMs(now.0 + interval))?;
    Ok(!names.iter().any(|name| from < *name && *name < to))
}

/// Returns when the next save is due. Intervals missed during a slow save are skipped, because
/// catching up would push out the older snapshots.
fn next_due(last: MonoTime, interval: Duration, now: MonoTime) -> MonoTime {
    last.plus(interval).max(now)
}

/// Deletes all but the `keep` newest snapshots in `dir` with their change logs, and never any other
/// file. `newest` is always kept regardless of its timestamp, because the clock may have been set
/// back.
pub(super) async fn prune(dir: &SnapshotLocation, newest: &str, keep: usize) -> Result<()> {
    let mut names = dir.list(is_snapshot_name).await?;
    names.retain(|name| name != newest);
    names.truncate((names.len() + 1).saturating_sub(keep));
    for name in names {
        let old = dir.join(&name);
        old.remove().await?;
        println!("removed {old}");
    }
    Ok(remove_orphaned_logs(dir).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_when_none_is_recent() {
        let names = [snapshot_name(WallMs(1_000_000)).unwrap()];
        for (second, due) in [
            (1_000, false),
            (1_059, false),
            (1_060, true),
            (990, false),
            (100, true),
        ] {
            assert_eq!(
                is_due(&names, WallMs(second * 1_000), Duration::from_secs(60)).unwrap(),
                due,
                "{second}"
            );
        }
    }

    #[test]
    fn intervals_missed_by_slow_save_are_skipped() {
        let at = |seconds| MonoTime(Duration::from_secs(seconds));
        for (now, next) in [(1, 60), (60, 60), (200, 200)] {
            assert_eq!(next_due(at(0), Duration::from_secs(60), at(now)), at(next));
        }
    }

    #[tokio::test]
    async fn prune_deletes_only_oldest_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let location = SnapshotLocation::Local(dir.path().to_owned());
        let day = 86_400_000;
        let others = [
            "snapshot-mine.db",
            "snapshot-1970-01-02T0000.db",
            "snapshot-19700102T000000Z.db.part",
            "else.db",
        ];
        let days: Vec<String> = (0..4)
            .map(|n| snapshot_name(WallMs(n * day)).unwrap())
            .collect();
        for name in others
            .iter()
            .copied()
            .chain(days.iter().map(String::as_str))
        {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        prune(&location, &days[3], 4).await.unwrap();
        assert_eq!(location.list(|_| true).await.unwrap().len(), 8);
        prune(&location, &days[3], 3).await.unwrap();
        assert_eq!(location.list(is_snapshot_name).await.unwrap(), days[1..]);
        prune(&location, &days[1], 2).await.unwrap();
        assert_eq!(
            location.list(is_snapshot_name).await.unwrap(),
            [days[1].as_str(), days[3].as_str()],
            "the clock was set back before the last save"
        );
        for other in others {
            assert!(dir.path().join(other).exists(), "{other}");
        }
    }
}
