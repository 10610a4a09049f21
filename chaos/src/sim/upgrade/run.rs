//! One simulated run: upgrades under faults, and then an upgrade that must succeed.

use std::time::Duration;

use anyhow::Result;
use kontiki_proto::machine::Upgrade;
use kontiki_proto::machine::upgrade::State;

use super::check::Checker;
use super::cluster::Cluster;
use super::faults::TICK;
use super::machine::Machine;
use super::operator::{self, Operator};
use super::processes::{step_supervisor, step_updater};
use super::releases::{NEW, OLD, Releases};
use crate::check::Violation;
use crate::sim::seed_runs::SeedOutcome;

/// Longer than any fault, and than the back-off of an updater after it.
const RECOVERY_TIME: Duration = Duration::from_secs(130);
/// Enough for a turn that stalls, and for the turns of all other machines.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(900);

/// Why a run ends early.
enum Stop {
    Violation(Box<Violation>),
    Error(anyhow::Error),
}

struct Run<'a> {
    releases: &'a Releases,
    cluster: Cluster,
    operator: Operator<'a>,
    checker: Checker,
}

impl Run<'_> {
    fn state(&self) -> Option<State> {
        self.cluster.upgrade.as_ref().map(Upgrade::state)
    }

    fn tick(&mut self) -> Result<(), Stop> {
        let cluster = &mut self.cluster;
        cluster.faults.now += TICK;
        cluster.tick();
        cluster.coordinate().map_err(Stop::Error)?;
        for machine in 0..cluster.machines.len() {
            for service in 0..cluster.machines[machine].services.len() {
                step_updater(cluster, (machine, service), &self.releases.public_key);
            }
            step_supervisor(&mut cluster.machines[machine], &mut cluster.faults);
        }
        self.operator.step_commands(cluster);
        let machines = Vec::from_iter(cluster.machines.iter().map(Machine::state));
        let completed = cluster
            .upgrade
            .as_ref()
            .filter(|it| it.state() == State::Complete);
        let completed = completed.map(|upgrade| upgrade.version.as_str());
        let checked =
            self.checker
                .observe(cluster.faults.now, &machines, cluster.format, completed);
        checked.map_err(Stop::Violation)
    }

    fn require(&self, holds: bool, what: &str) -> Result<(), Stop> {
        let violation = || Violation::new("upgrade-ends", format!("after the faults, {what}"));
        holds
            .then_some(())
            .ok_or_else(|| Stop::Violation(Box::new(violation())))
    }

    /// Waits at least `minimum`, and until no upgrade runs and every machine has settled.
    fn settle(&mut self, minimum: Duration) -> Result<(), Stop> {
        let started = self.cluster.faults.now;
        loop {
            self.tick()?;
            let elapsed = self.cluster.faults.now - started;
            if elapsed >= minimum
                && self.operator.is_idle()
                && self.state() != Some(State::Running)
                && self.cluster.machines.iter().all(Machine::is_settled)
            {
                return Ok(());
            }
            let is_in_time = elapsed < UPGRADE_TIMEOUT;
            self.require(
                is_in_time,
                "the upgrade has neither finished nor been rolled back",
            )?;
        }
    }

    fn run(&mut self, fault_time: Duration) -> Result<(), Stop> {
        while self.cluster.faults.now < fault_time {
            self.operator.act(&mut self.cluster).map_err(Stop::Error)?;
            self.tick()?;
        }
        self.cluster.faults.end();
        // The servers must not need the command.
        self.operator.interrupt_commands();
        self.settle(RECOVERY_TIME)?;

        if self.state() == Some(State::Uploading) {
            operator::cancel(&mut self.cluster);
        }
        let goes_back =
            self.cluster.format <= OLD.max_format && self.cluster.faults.rng.below(3) == 0;
        let target = if goes_back { OLD } else { NEW };
        self.operator
            .apply(&mut self.cluster, target)
            .map_err(Stop::Error)?;
        self.settle(Duration::ZERO)?;
        let is_complete = self.state() == Some(State::Complete)
            && self
                .cluster
                .machines
                .iter()
                .all(|it| it.installed == target);
        self.require(is_complete, "a new upgrade has not completed")?;

        operator::finalize(&mut self.cluster);
        self.tick()?;
        let is_final = self.cluster.format >= target.max_format;
        self.require(is_final, "a complete upgrade cannot be made final")
    }
}

/// Runs one seed, with faults for `fault_time`.
///
/// # Errors
/// Fails if the simulation cannot continue.
pub fn run(releases: &Releases, seed: u64, fault_time: Duration) -> Result<SeedOutcome> {
    let mut run = Run {
        releases,
        cluster: Cluster::new(seed),
        operator: Operator::new(releases),
        checker: Checker::default(),
    };
    let violation = match run.run(fault_time) {
        Ok(()) => None,
        Err(Stop::Violation(violation)) => Some(*violation),
        Err(Stop::Error(error)) => return Err(error.context(format!("seed {seed}"))),
    };
    let faults = run.cluster.faults;
    Ok(SeedOutcome {
        violation,
        faults: faults.counts,
        simulated: faults.now,
        trace: faults.trace,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const FAULT_TIME: Duration = Duration::from_secs(300);

    #[test]
    fn upgrades_keep_their_rules_under_every_kind_of_fault() {
        let releases = Releases::sign().unwrap();
        let mut faults = BTreeMap::new();
        for seed in 0..100 {
            let outcome = run(&releases, seed, FAULT_TIME).unwrap();
            let trace = &outcome.trace;
            assert_eq!(
                outcome.violation,
                None,
                "seed {seed}:\n{}",
                trace.join("\n")
            );
            for (kind, count) in outcome.faults {
                *faults.entry(kind).or_insert(0) += count;
            }
        }
        assert!(faults.values().all(|count| *count > 0), "{faults:?}");
    }

    #[test]
    fn seed_determines_the_run() {
        let [first, second] =
            [(); 2].map(|()| run(&Releases::sign().unwrap(), 1, FAULT_TIME).unwrap());
        assert_eq!(first, second);
    }
}
