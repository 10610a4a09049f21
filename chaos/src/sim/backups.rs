//! Backups in the simulation: every member ships its changes to one shared directory, and the run
//! ends by restoring from it. The `restore` check compares the results with the recorded changes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::env::{Env, WallMs};
use kontiki_store::simulated::Member;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::changes::{RestorePoint, Shipper, replay};
use kontiki_store::snapshot::entries;
use kontiki_store::snapshot::export::SnapshotSource;
use kontiki_store::snapshot::file::SnapshotFile;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::name::{format_second, snapshot_name};

use super::runtime::rt::{sim_to_wall_time, wall_to_sim_time};
use crate::history::{Change, Nanos};

const NANOS_PER_SECOND: i64 = 1_000_000_000;
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most seconds that one run restores. They are spread over the run.
const MAX_RESTORES: i64 = 40;
/// How much of the end of a healthy cluster's writes a restore may lose.
const MAX_LOSS: Nanos = 2_000_000_000;

fn backup_dir(scratch: &Path) -> PathBuf {
    scratch.join("backups")
}

/// Ships a member's changes, and saves a snapshot whenever a new log must begin. Never returns.
pub async fn ship(member: Arc<Member>, env: Arc<dyn Env>, scratch: PathBuf) {
    let dir = backup_dir(&scratch);
    let location = SnapshotLocation::Local(dir.clone());
    let shipper = Shipper::new(member.service().clone(), location, Box::new(|| true));
    let save_snapshots = async {
        loop {
            env.sleep(SNAPSHOT_POLL_INTERVAL).await;
            if !shipper.status().needs_snapshot {
                continue;
            }
            let revision = shipper.revision();
            match save_snapshot(&member, &dir, env.now_wall()) {
                Ok(name) => shipper.begin_log(&name, revision),
                // Another member has saved one in the same second, for example.
                Err(error) => tracing::debug!("cannot save a snapshot: {error:#}"),
            }
        }
    };
    tokio::join!(shipper.run(), save_snapshots);
}

fn save_snapshot(member: &Member, dir: &Path, now: WallMs) -> Result<String> {
    let source = SnapshotSource {
        view: member.service().views.view(),
        members: member.service().raft_status().members,
    };
    let mut contents = Vec::new();
    source.write(source.layout()?, |chunk| contents.write_all(&chunk))?;
    let name = snapshot_name(now)?;
    std::fs::create_dir_all(dir)?;
    File::create_new(dir.join(&name))?.write_all(&contents)?;
    Ok(name)
}

/// What the simulator knows about a finished run.
pub struct Recorded {
    /// All changes, in revision order.
    pub changes: Vec<Change>,
    /// When each revision was first applied by any member.
    pub first_applied: Vec<(Nanos, i64)>,
    pub end: Nanos,
    /// Whether every member's clock was right throughout. Backups have the members' times.
    pub has_true_clocks: bool,
}

/// The result of the `restore` check.
#[derive(Debug, Default)]
pub struct Restores {
    pub count: usize,
    pub violations: Vec<String>,
}

/// Restores seconds of the run, and its latest state.
///
/// # Errors
/// Fails if the host cannot start a thread.
pub fn check(scratch: &Path, recorded: &Recorded) -> Result<Restores> {
    // A replay blocks, which the simulation's runtime does not allow.
    let restore_all = || {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).build()?;
        Ok(runtime.block_on(check_points(scratch, recorded)))
    };
    let joined = std::thread::scope(|scope| scope.spawn(restore_all).join());
    joined.ok().context("a restore panicked")?
}

async fn check_points(scratch: &Path, recorded: &Recorded) -> Restores {
    let [first, last] = [0, recorded.end].map(|at| sim_to_wall_time(at) / NANOS_PER_SECOND);
    let step = usize::try_from((last - first) / MAX_RESTORES + 1).unwrap_or(1);
    let seconds = (first..last).step_by(step).map(RestorePoint::Second);
    let mut restores = Restores::default();
    for point in seconds.chain([RestorePoint::Latest]) {
        match check_point(scratch, recorded, point).await {
            Ok(is_restored) => restores.count += usize::from(is_restored),
            Err(error) => restores.violations.push(format!("{point:?}: {error:#}")),
        }
    }
    restores
}

/// Returns false if the restore was refused, as it must be for a second without a quorum.
async fn check_point(scratch: &Path, recorded: &Recorded, point: RestorePoint) -> Result<bool> {
    let location = SnapshotLocation::Local(backup_dir(scratch));
    let now = WallMs(sim_to_wall_time(recorded.end) / 1_000_000);
    let is_latest = point == RestorePoint::Latest;
    let must_succeed = is_latest && recorded.has_true_clocks;
    let destination = scratch.join("restored.db");
    let replayed = match replay(&location, point, destination, now, &|_| ()).await {
        Err(SnapshotError::Refused(_) | SnapshotError::Io { .. }) if !must_succeed => {
            return Ok(false);
        }
        outcome => outcome?,
    };
    let revision = replayed.revision.get();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let restored = entries::read(&SnapshotFile::open(replayed.file.path())?)?;
    let restored = restored.iter().map(|(key, e)| (text(key), text(&e.value)));
    compare(&restored.collect(), &recorded.changes, revision)?;
    if recorded.has_true_clocks {
        let [begins, ends] = [replayed.second, replayed.second + 1].map(|second| {
            let at = wall_to_sim_time(second * NANOS_PER_SECOND);
            recorded.revision_before(at)
        });
        let earliest = if is_latest {
            recorded.revision_before(recorded.end.saturating_sub(MAX_LOSS))
        } else {
            begins
        };
        ensure!(
            (earliest..=ends).contains(&revision),
            "{} was restored as revision {revision}, but needs one from {earliest} to {ends}",
            format_second(replayed.second)
        );
    }
    Ok(true)
}

impl Recorded {
    /// Returns the last revision that any member had applied before `at`. An empty store has 1.
    fn revision_before(&self, at: Nanos) -> i64 {
        let earlier = self.first_applied.iter().filter(|(time, _)| *time < at);
        earlier.map(|(_, revision)| *revision).max().unwrap_or(1)
    }
}

fn compare(restored: &BTreeMap<String, String>, changes: &[Change], revision: i64) -> Result<()> {
    let mut expected = BTreeMap::new();
    for change in changes.iter().take_while(|c| c.revision <= revision) {
        expected.insert(&change.key, change.value.as_ref());
    }
    for key in restored.keys().chain(expected.keys().copied()) {
        let expected = expected.get(key).copied().flatten();
        let found = restored.get(key);
        ensure!(
            found == expected,
            "at revision {revision}, {key:?} was {expected:?}, but is restored as {found:?}"
        );
    }
    Ok(())
}
