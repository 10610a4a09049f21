//! The clock, the random choices and the trace of a run.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use kontiki_experiment::fault::FaultKind;

use crate::sim::runtime::rng::RngStream;

pub(super) const TICK: Duration = Duration::from_millis(500);

/// Something that disturbs an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disturbance {
    /// Of a server, an agent or a supervisor.
    Crash,
    PowerLoss,
    Partition,
    /// The files of an upgrade cannot be written or removed. The store is not affected.
    DiskFull,
    LeaderChange,
    LostRequest,
    LostWrite,
    /// The write is applied, but its caller gets an error.
    LostResponse,
    LateWrite,
    BrokenRelease,
    KilledCommand,
    SecondCommand,
    Cancel,
    Rollback,
    Finalize,
}

/// Each kind with its name, and its probability in parts per million at each opportunity.
const RATES: [(Disturbance, &str, u32); 15] = [
    (Disturbance::Crash, FaultKind::Crash.name(), 3_000),
    (Disturbance::PowerLoss, FaultKind::PowerLoss.name(), 1_000),
    (Disturbance::Partition, FaultKind::Partition.name(), 1_000),
    (Disturbance::DiskFull, FaultKind::DiskFull.name(), 1_000),
    (Disturbance::LeaderChange, "leader-change", 20_000),
    (Disturbance::LostRequest, "lost-request", 20_000),
    (Disturbance::LostWrite, "lost-write", 30_000),
    (
        Disturbance::LostResponse,
        FaultKind::LostResponse.name(),
        30_000,
    ),
    (Disturbance::LateWrite, "late-write", 30_000),
    (Disturbance::BrokenRelease, "broken-release", 400_000),
    (Disturbance::KilledCommand, "killed-command", 10_000),
    (Disturbance::SecondCommand, "second-command", 50_000),
    (Disturbance::Cancel, "cancel", 10_000),
    (Disturbance::Rollback, "rollback", 400_000),
    (Disturbance::Finalize, "finalize", 50_000),
];

pub(super) struct Faults {
    pub(super) now: Duration,
    pub(super) rng: RngStream,
    /// A seed enables about half of the kinds. With all of them, few upgrades would get far.
    enabled: BTreeMap<Disturbance, (&'static str, u32)>,
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) trace: Vec<String>,
}

impl Faults {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = RngStream::new(seed, "upgrade", 0);
        let enabled = RATES.into_iter().filter(|_| rng.below(2) == 0);
        Self {
            now: Duration::ZERO,
            enabled: enabled
                .map(|(kind, name, rate)| (kind, (name, rate)))
                .collect(),
            rng,
            counts: RATES.into_iter().map(|(_, name, _)| (name, 0)).collect(),
            trace: Vec::new(),
        }
    }

    pub(super) fn end(&mut self) {
        self.enabled.clear();
        self.log("faults", "have ended");
    }

    /// Decides whether `kind` hits `target` now. If so, the caller must make it happen.
    pub(super) fn hits(&mut self, kind: Disturbance, target: &str) -> bool {
        self.hits_more(kind, target, 1)
    }

    /// Like [`Self::hits`], with `factor` times the usual probability.
    pub(super) fn hits_more(&mut self, kind: Disturbance, target: &str, factor: u32) -> bool {
        let Some(&(name, rate)) = self.enabled.get(&kind) else {
            return false;
        };
        let is_hit = self.rng.chance(rate * factor);
        if is_hit {
            *self.counts.entry(name).or_default() += 1;
            self.log(target, format_args!("FAULT {name}"));
        }
        is_hit
    }

    /// Returns a time from `min` to `max` seconds from now.
    pub(super) fn after(&mut self, min: u64, max: u64) -> Duration {
        self.now + Duration::from_secs(self.rng.between(min, max))
    }

    /// Decides whether a process misses this tick, which varies the order of the processes.
    pub(super) fn is_slow(&mut self) -> bool {
        self.rng.below(10) == 0
    }

    pub(super) fn log(&mut self, actor: &str, event: impl Display) {
        let seconds = self.now.as_secs_f64();
        self.trace
            .push(format!("{seconds:7.1} s  {actor}: {event}"));
    }
}
