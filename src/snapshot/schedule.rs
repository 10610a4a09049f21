//! Saving again and again into a directory or a bucket, and removing what is too old.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::env::{Env, Mono, WallMs};
use kontiki_proto::env::SystemEnv;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::fetch::{Remote, Stop};
use kontiki_store::snapshot::place::Place;

const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".db";
/// What stands between them, 0 for any digit.
const TIME: &str = "00000000T000000Z";

/// How often a server looks whether a backup is due.
const LOOK: Duration = Duration::from_secs(60);

/// Saves at every interval, the first at once, until it is to stop.
pub(super) async fn run(remote: &Remote, dir: &Place, every: Duration, keep: Option<u32>, env: &dyn Env, mut stop: Stop<'_>) -> Result<()> {
    dir.make_dir()?;
    let mut next = env.now_mono();
    loop {
        let name = name_at(env.now_wall())?;
        let to = dir.join(&name);
        // One that fails is followed by others: a member that is down must not end the backups.
        match super::save_once(remote, &to, env, stop.as_mut()).await {
            Ok(line) => {
                println!("{line}");
                if let Some(keep) = keep
                    && let Err(error) = clean_up(dir, &name, keep as usize).await
                {
                    eprintln!("error: old snapshots remain, until the next is there: {error:#}");
                }
            }
            Err(SnapshotError::Stopped) => return Err(SnapshotError::Stopped.into()),
            Err(error) => eprintln!("error: no snapshot at {to}: {error}"),
        }
        next = following(next, every, env.now_mono());
        tokio::select! {
            () = env.sleep(next.since(env.now_mono())) => {}
            () = stop.as_mut() => return Ok(()),
        }
    }
}

/// The backups of a server, for ever. What is there says when one is due: restarts push no old ones out, and servers can share a bucket.
pub(crate) async fn keep(remote: impl Fn() -> Result<Remote>, dir: &Place, every: Duration, keep: u32) {
    let env = SystemEnv::new();
    let attempt = async || {
        dir.make_dir()?;
        let names = dir.names(is_ours).await?;
        let now = env.now_wall();
        if is_due(&names, now, every)? {
            let name = name_at(now)?;
            let said = super::save_once(&remote()?, &dir.join(&name), &env, std::pin::pin!(std::future::pending())).await?;
            tracing::info!("{said}");
            clean_up(dir, &name, keep as usize).await?;
        }
        anyhow::Ok(())
    };
    loop {
        if let Err(error) = attempt().await {
            tracing::error!("the backup to {dir} failed: {error:#}");
        }
        env.sleep(kontiki_client::api::jittered(LOOK.min(every / 4), env.random_u64())).await;
    }
}

/// Whether no snapshot is within an interval of now. One from the far future is of a clock that was wrong.
fn is_due(names: &[String], now: WallMs, every: Duration) -> Result<bool> {
    let every = i64::try_from(every.as_millis()).unwrap_or(i64::MAX).min(now.0);
    let (from, to) = (name_at(WallMs(now.0 - every))?, name_at(WallMs(now.0 + every))?);
    Ok(!names.iter().any(|name| from < *name && *name < to))
}

/// When the next save is due. Those that a slow one has missed are left out: made up for at once, they would push the older snapshots out.
fn following(last: Mono, every: Duration, now: Mono) -> Mono {
    last.plus(every).max(now)
}

/// The name of a snapshot, such that names sort by time.
fn name_at(now: WallMs) -> Result<String> {
    let time = jiff::Timestamp::from_millisecond(now.0).context("the clock is out of range")?;
    Ok(format!("{PREFIX}{}{SUFFIX}", time.strftime("%Y%m%dT%H%M%SZ")))
}

/// Whether [`name_at`] gives such names.
fn is_ours(name: &str) -> bool {
    let time = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX));
    let fits = |(seen, wanted): (u8, u8)| if wanted == b'0' { seen.is_ascii_digit() } else { seen == wanted };
    time.is_some_and(|time| time.len() == TIME.len() && time.bytes().zip(TIME.bytes()).all(fits))
}

/// Removes all snapshots of a directory but the newest, and nothing else, whatever else is there. `fresh` is the newest, whatever its name
/// says: clocks are set back.
async fn clean_up(dir: &Place, fresh: &str, keep: usize) -> Result<()> {
    let mut found = dir.names(is_ours).await?;
    found.retain(|name| name != fresh);
    found.truncate((found.len() + 1).saturating_sub(keep));
    for name in found {
        let old = dir.join(&name);
        old.remove().await?;
        println!("removed {old}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_when_none_is_recent() {
        let names = [name_at(WallMs(1_000_000)).unwrap()];
        for (second, due) in [(1_000, false), (1_059, false), (1_060, true), (990, false), (100, true)] {
            assert_eq!(is_due(&names, WallMs(second * 1_000), Duration::from_secs(60)).unwrap(), due, "{second}");
        }
    }

    #[test]
    fn what_a_slow_save_has_missed_is_not_made_up_for() {
        let at = |seconds| Mono(Duration::from_secs(seconds));
        for (now, next) in [(1, 60), (60, 60), (200, 200)] {
            assert_eq!(following(at(0), Duration::from_secs(60), at(now)), at(next));
        }
    }

    #[tokio::test]
    async fn names_are_times_and_the_oldest_go() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::Local(dir.path().to_owned());
        let day = 86_400_000;
        let others = ["snapshot-mine.db", "snapshot-1970-01-02T0000.db", "snapshot-19700102T000000Z.db.part", "else.db"];
        let days: Vec<String> = (0..4).map(|n| name_at(WallMs(n * day)).unwrap()).collect();
        for name in others.iter().copied().chain(days.iter().map(String::as_str)) {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        clean_up(&place, &days[3], 4).await.unwrap();
        assert_eq!(place.names(|_| true).await.unwrap().len(), 8);
        clean_up(&place, &days[3], 3).await.unwrap();
        assert_eq!(place.names(is_ours).await.unwrap(), days[1..]);
        clean_up(&place, &days[1], 2).await.unwrap();
        assert_eq!(place.names(is_ours).await.unwrap(), [days[1].as_str(), days[3].as_str()], "the clock was set back before the last");
        for other in others {
            assert!(dir.path().join(other).exists(), "{other}");
        }
    }
}
