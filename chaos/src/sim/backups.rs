//! Backups in the simulation: every member runs a server's scheduled backups to one shared
//! directory, which has outages, and the run ends by restoring random moments from it. The
//! `restore` check compares the results with the recorded changes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::env::{Env, WallMs};
use kontiki_proto::store::Vitals;
use kontiki_store::raft::VitalsHandler;
use kontiki_store::service::Service;
use kontiki_store::snapshot::changes::{Replayed, RestorePoint, replay};
use kontiki_store::snapshot::export::SnapshotSource;
use kontiki_store::snapshot::file::{self, SnapshotFile};
use kontiki_store::snapshot::header::Label;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::name::{format_second, is_snapshot_name};
use kontiki_store::snapshot::scheduled::{BackupOptions, Backups, FailureKind};
use kontiki_store::snapshot::{SnapshotError, entries};
use parking_lot::{Mutex, MutexGuard};

use super::refusals::{Conditions, MAX_CLOCK_ERROR_MS, Reason, Responsive};
use super::runtime::rng::RngStream;
use super::runtime::rt::{sim_to_wall_time, wall_to_sim_time};
use super::runtime::trace::{NodeId, Trace};
use crate::check::format_time;
use crate::history::{Change, Nanos};

const NANOS_PER_SECOND: i64 = 1_000_000_000;
const SHARED_DIR: &str = "backups";
/// The backups of another cluster, to which the members are also told to back up.
const FOREIGN_DIR: &str = "foreign-backups";
const FOREIGN_SNAPSHOT: &str = "snapshot-20250101T000000Z.db";
/// A regular file. A member's mount points to it during an outage, so that every access fails.
const OUTAGE_FILE: &str = "outage";
const KEEP: usize = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A member that needs longer for a linearizable read does not count as responsive.
const PROBE_TIMEOUT: Duration = Duration::from_millis(150);
/// How many random seconds one run restores.
const RESTORES: usize = 40;
/// How much of the end of a healthy cluster's writes a restore may lose.
const MAX_LOSS: Nanos = 2_000_000_000;
/// Servers accept a clock that differs this much from their own.
const TOLERATED_SKEW_MS: u64 = 5_000;
/// How precisely a member with a wrong clock learns the time from the others.
const CORRECTION_ERROR_MS: u64 = 2_000;

/// The backups of one run.
pub struct SimBackups {
    seed: u64,
    scratch: PathBuf,
    trace: Arc<Trace>,
    observed: Mutex<Observed>,
}

#[derive(Default)]
struct Observed {
    /// How far each member's clock was last seen to be off.
    offsets_ms: BTreeMap<NodeId, i64>,
    /// How far the times in the backups may be off.
    slack_ms: u64,
    /// Whether most voters agreed on a wrong time, which nothing in the cluster can notice.
    was_majority_wrong: bool,
    conditions: Conditions,
    violations: Vec<String>,
}

/// What the simulator knows about a finished run.
pub struct Recorded {
    /// All changes, in revision order.
    pub changes: Vec<Change>,
    /// When each revision was first applied by any member.
    pub first_applied: Vec<(Nanos, i64)>,
    pub end: Nanos,
}

/// The result of the `restore` check.
#[derive(Debug, Default)]
pub struct Restores {
    /// Restores that succeeded, and were compared with the recorded changes.
    pub compared: usize,
    /// Restores that were right to fail.
    pub refused: BTreeMap<Reason, usize>,
    /// The errors of those restores.
    pub messages: Vec<String>,
    /// How often the backup directory was unavailable.
    pub outages: u32,
    pub violations: Vec<String>,
}

impl SimBackups {
    pub fn new(seed: u64, scratch: PathBuf, trace: Arc<Trace>) -> Self {
        Self {
            seed,
            scratch,
            trace,
            observed: Mutex::default(),
        }
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock()
    }

    /// The symbolic link through which a member reaches the shared directory.
    fn mount(&self, node: NodeId) -> PathBuf {
        self.scratch.join(format!("backup-mount-{node}"))
    }

    /// Takes a member's backups. Never returns.
    pub async fn run_member(self: Arc<Self>, node: NodeId, store: Arc<Service>) {
        let clock = ClockVitals(store.env.clone());
        store.membership.set_vitals_handler(Arc::new(clock));
        if let Err(error) = write_foreign_snapshot(&self.scratch.join(FOREIGN_DIR), &store) {
            self.observed().violations.push(format!("{error:#}"));
        }
        let backups_to = |dir, ships_changes, seconds| {
            let options = BackupOptions {
                interval: Duration::from_secs(seconds),
                keep: KEEP,
                ships_changes,
                is_default_dir: false,
                usable_bytes: |_| Ok(i64::MAX),
            };
            Backups::new(store.clone(), SnapshotLocation::Local(dir), options)
        };
        let shared = backups_to(self.mount(node), true, 10);
        let foreign = backups_to(self.scratch.join(FOREIGN_DIR), false, 3_600);
        let observe = async {
            loop {
                self.observe_clock(node, &store);
                self.observe_status(node, &shared);
                self.probe(node, &store).await;
                store.env.sleep(POLL_INTERVAL).await;
            }
        };
        tokio::join!(biased; observe, shared.run(), foreign.run());
    }

    async fn probe(&self, node: NodeId, store: &Service) {
        let read = tokio::time::timeout(PROBE_TIMEOUT, store.reader.read_barrier()).await;
        let now = self.trace.now();
        let mut voters = store.membership.members();
        voters.retain(|member| !member.learner);
        let own_id = store.status.borrow().id;
        let mut observed = self.observed();
        let member = Responsive {
            node,
            voters: voters.len(),
            has_right_clock: observed.offsets_ms[&node].unsigned_abs() <= MAX_CLOCK_ERROR_MS,
        };
        let conditions = &mut observed.conditions;
        conditions.record_compaction(store.hub.revisions().compact.get(), now);
        if matches!(read, Ok(Ok(()))) && voters.iter().any(|voter| voter.id == own_id) {
            conditions.record_probe(member, now);
        }
    }

    fn observe_clock(&self, node: NodeId, store: &Service) {
        let env: &dyn Env = &*store.env;
        let offset = env.now_wall().0 - sim_to_wall_time(self.trace.now()) / 1_000_000;
        let mut observed = self.observed();
        observed.offsets_ms.insert(node, offset);
        if offset.unsigned_abs() <= TOLERATED_SKEW_MS + CORRECTION_ERROR_MS {
            let slack_ms = if offset == 0 {
                0
            } else {
                offset.unsigned_abs() + CORRECTION_ERROR_MS
            };
            observed.slack_ms = observed.slack_ms.max(slack_ms);
            observed.conditions.has_accepted_wrong_time |=
                offset.unsigned_abs() > MAX_CLOCK_ERROR_MS;
            return;
        }
        observed.slack_ms = observed.slack_ms.max(CORRECTION_ERROR_MS);
        let members = store.membership.members();
        let voters = members.iter().filter(|member| !member.learner).count();
        let agrees = |other: &&i64| other.abs_diff(offset) <= 2 * TOLERATED_SKEW_MS;
        observed.was_majority_wrong |=
            observed.offsets_ms.values().filter(agrees).count() > voters / 2;
        observed.conditions.has_accepted_wrong_time |= observed.was_majority_wrong;
    }

    /// Nothing damages the shared directory, and no other cluster writes to it.
    fn observe_status(&self, node: NodeId, backups: &Backups) {
        let is_false = |kind| matches!(kind, FailureKind::Verification | FailureKind::OtherCluster);
        let mut observed = self.observed();
        if let Some(failure) = backups.status().failure
            && is_false(failure.kind)
            && observed.violations.is_empty()
        {
            observed
                .violations
                .push(format!("m{node} reports: {}", failure.cause));
        }
    }

    /// Sets up the directories, and causes outages for `fault_time`. Call it before the members
    /// start, and run the returned future beside them.
    ///
    /// # Errors
    /// Fails if the scratch directory cannot be written.
    pub fn start(
        self: Arc<Self>,
        hosts: Vec<NodeId>,
        fault_time: Duration,
    ) -> Result<impl Future<Output = ()>> {
        std::fs::create_dir(self.scratch.join(SHARED_DIR))?;
        std::fs::write(self.scratch.join(OUTAGE_FILE), "")?;
        hosts
            .iter()
            .try_for_each(|node| symlink(SHARED_DIR, self.mount(*node)))?;
        Ok(async move {
            let outages = self.cause_outages(&hosts, fault_time);
            if let Err(error) = tokio::try_join!(biased; outages, self.poll_snapshots()) {
                self.observed().violations.push(format!("{error:#}"));
            }
        })
    }

    async fn cause_outages(&self, hosts: &[NodeId], fault_time: Duration) -> Result<()> {
        let mut rng = RngStream::new(self.seed, "backup outages", 0);
        let mut remaining = fault_time;
        loop {
            let [up, down] = [20_000, 15_000].map(|ms| Duration::from_millis(rng.between(500, ms)));
            let Some(rest) = remaining.checked_sub(up + down) else {
                return Ok(());
            };
            remaining = rest;
            let is_total = rng.chance(500_000);
            let nodes: Vec<_> = hosts
                .iter()
                .copied()
                .filter(|_| is_total || rng.chance(500_000))
                .collect();
            for (pause, target) in [(up, OUTAGE_FILE), (down, SHARED_DIR)] {
                tokio::time::sleep(pause).await;
                for mount in nodes.iter().map(|node| self.mount(*node)) {
                    std::fs::remove_file(&mount)?;
                    symlink(target, mount)?;
                }
            }
            if !nodes.is_empty() {
                let ended = self.trace.now();
                let outage = ended - u64::try_from(down.as_nanos())?..ended;
                self.observed().conditions.outages.push(outage);
            }
        }
    }

    async fn poll_snapshots(&self) -> Result<()> {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.observe_snapshots()?;
        }
    }

    /// Fails if a snapshot was deleted while one with a lower revision is kept.
    fn observe_snapshots(&self) -> Result<()> {
        let dir = self.scratch.join(SHARED_DIR);
        let names = file_names(&dir)?;
        let conditions = &mut self.observed().conditions;
        let known = &mut conditions.snapshots;
        // Above this limit, newer duplicates are deleted before older snapshots.
        let is_crowded = known.len().max(names.len()) >= 2 * KEEP;
        let deleted = known.extract_if(.., |name, _| !names.contains(name));
        let deleted: Vec<_> = deleted.collect();
        let revisions = deleted.iter().map(|(_, revision)| *revision);
        conditions.deleted_snapshots.extend(revisions);
        let deleted = deleted.into_iter().max_by_key(|(_, revision)| *revision);
        let oldest = known.iter().min_by_key(|(_, revision)| **revision);
        if let Some(((deleted, revision), (kept, lower))) = deleted.zip(oldest) {
            ensure!(
                is_crowded || revision <= *lower,
                "{deleted} with revision {revision} was deleted, but {kept} with {lower} was kept"
            );
        }
        for name in names.into_iter().filter(|name| is_snapshot_name(name)) {
            if let Entry::Vacant(entry) = known.entry(name) {
                let status = file::status(&SnapshotFile::open(&dir.join(entry.key()))?, &|_| ())?;
                entry.insert(status.revision.max(status.compact).get());
            }
        }
        Ok(())
    }

    /// Restores random seconds of the run, and its latest state.
    ///
    /// # Errors
    /// Fails if the host cannot start a thread or read the scratch directory.
    pub fn check(&self, recorded: &Recorded) -> Result<Restores> {
        // A snapshot may have expired since the last poll.
        if let Err(error) = self.observe_snapshots() {
            self.observed().violations.push(format!("{error:#}"));
        }
        // A replay blocks, which the simulation's runtime does not allow.
        let restore_all = || -> Result<Restores> {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            let runtime = runtime.worker_threads(1).build()?;
            Ok(runtime.block_on(self.check_points(recorded)))
        };
        let joined = std::thread::scope(|scope| scope.spawn(restore_all).join());
        let mut restores = joined.ok().context("a restore panicked")??;
        let foreign = file_names(&self.scratch.join(FOREIGN_DIR))?;
        if foreign != [FOREIGN_SNAPSHOT] {
            let detail = format!("the backups of another cluster were changed to {foreign:?}");
            restores.violations.push(detail);
        }
        let mut observed = self.observed();
        restores.outages = u32::try_from(observed.conditions.outages.len())?;
        restores.violations.append(&mut observed.violations);
        Ok(restores)
    }

    async fn check_points(&self, recorded: &Recorded) -> Restores {
        let mut rng = RngStream::new(self.seed, "restores", 0);
        let moments = std::iter::repeat_with(|| sim_to_wall_time(rng.below(recorded.end)));
        let seconds = moments.map(|at| RestorePoint::Second(at / NANOS_PER_SECOND));
        let location = SnapshotLocation::Local(self.scratch.join(SHARED_DIR));
        let now = WallMs(sim_to_wall_time(recorded.end) / 1_000_000);
        let mut restores = Restores::default();
        for point in seconds.take(RESTORES).chain([RestorePoint::Latest]) {
            let destination = self.scratch.join("restored.db");
            let replayed = Box::pin(replay(&location, point, destination, now, &|_| ())).await;
            let checked = match (replayed, point) {
                (Err(SnapshotError::Refused(error)), RestorePoint::Second(second)) => {
                    self.check_refusal(second, &error, recorded, &mut restores);
                    continue;
                }
                (Err(error), _) => Err(error.into()),
                (Ok(replayed), _) => self.check_restore(point, &replayed, recorded),
            };
            match checked {
                Ok(()) => restores.compared += 1,
                Err(error) => restores.violations.push(format!("{point:?}: {error:#}")),
            }
        }
        restores
    }

    fn check_refusal(
        &self,
        second: i64,
        error: &str,
        recorded: &Recorded,
        restores: &mut Restores,
    ) {
        let begins = wall_to_sim_time(second * NANOS_PER_SECOND);
        let conditions = &self.observed().conditions;
        let time = format!("{} ({})", format_second(second), format_time(begins));
        match conditions.reason(begins, |at| recorded.revision_before(at)) {
            Some(reason) => {
                *restores.refused.entry(reason).or_default() += 1;
                let message = format!("{time} is refused ({reason:?}): {error}");
                restores.messages.push(message);
            }
            None => {
                let detail = format!("{time} is refused needlessly: {error}");
                restores.violations.push(detail);
            }
        }
    }

    fn check_restore(
        &self,
        point: RestorePoint,
        replayed: &Replayed,
        recorded: &Recorded,
    ) -> Result<()> {
        let revision = replayed.revision.get();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let restored = entries::read(&SnapshotFile::open(replayed.file.path())?)?;
        let restored = restored.iter().map(|(key, e)| (text(key), text(&e.value)));
        compare(&restored.collect(), &recorded.changes, revision)?;
        if point == RestorePoint::Latest {
            let shipped = recorded.revision_before(recorded.end.saturating_sub(MAX_LOSS));
            ensure!(
                revision >= shipped,
                "it has revision {revision}, and lacks {shipped}"
            );
        }
        let observed = self.observed();
        if let Some(second) = replayed.second.filter(|_| !observed.was_majority_wrong) {
            let slack = observed.slack_ms.cast_signed() * 1_000_000;
            let begins = second * NANOS_PER_SECOND;
            let [earliest, latest] = [begins - slack, begins + NANOS_PER_SECOND + slack]
                .map(|at| recorded.revision_before(wall_to_sim_time(at)));
            ensure!(
                (earliest..=latest).contains(&revision),
                "{} was restored as revision {revision}, but needs one from {earliest} to {latest}",
                format_second(second)
            );
        }
        Ok(())
    }
}

/// Creates `dir` with a snapshot that has the label of another cluster, unless it exists.
fn write_foreign_snapshot(dir: &Path, store: &Service) -> Result<()> {
    if dir.exists() {
        return Ok(());
    }
    let source = SnapshotSource {
        view: store.views.view(),
        members: Vec::new(),
        label: Some(Label::default()),
    };
    std::fs::create_dir(dir)?;
    let mut file = std::fs::File::create(dir.join(FOREIGN_SNAPSHOT))?;
    Ok(source.write(source.layout()?, |chunk| file.write_all(&chunk))?)
}

fn file_names(dir: &Path) -> Result<Vec<String>> {
    let name = |entry: std::io::Result<std::fs::DirEntry>| {
        Ok(entry?.file_name().to_string_lossy().into_owned())
    };
    std::fs::read_dir(dir)?.map(name).collect()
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

/// Reports a member's clock, which backups compare with those of the other members.
struct ClockVitals(Arc<dyn Env>);

impl VitalsHandler for ClockVitals {
    fn local(&self) -> Option<Vitals> {
        Some(Vitals {
            now_ms: self.0.now_wall().0,
            ..Vitals::default()
        })
    }

    fn receive(&self, _: Vitals) {}
}
