//! From readings over time to the node's conditions, and to the threshold to act on. Pure.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::env::Mono;

use super::gauge::Levels;
use super::policy::{Condition, Eviction, Signal};

/// A threshold that calls for an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    pub(crate) signal: Signal,
    pub(crate) soft: bool,
    pub(crate) threshold: i64,
    pub(crate) available: i64,
}

/// What is remembered between readings.
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    /// Since when each threshold has been passed, by signal and whether it is the soft one.
    since: BTreeMap<(Signal, bool), Mono>,
    /// Those that were to be acted on at the last reading.
    due: Vec<Shortage>,
    /// When each condition last had a cause.
    caused: BTreeMap<Condition, Mono>,
}

impl Alarm {
    /// Takes a reading; gives what is to be acted on, the most urgent first.
    pub(crate) fn read(&mut self, policy: &Eviction, levels: &Levels, now: Mono) -> Vec<Shortage> {
        let (before, acted) = (std::mem::take(&mut self.since), std::mem::take(&mut self.due));
        self.caused.retain(|_, at| now.since(*at) < policy.transition);
        for (&signal, level) in levels {
            for (soft, thresholds) in [(false, &policy.hard), (true, &policy.soft)] {
                let Some(threshold) = thresholds.0.get(&signal).map(|amount| amount.of(level.capacity)) else { continue };
                let begun = acted.iter().any(|s| (s.signal, s.soft) == (signal, soft));
                let more = policy.minimum_reclaim.0.get(&signal).filter(|_| begun).map_or(0, |amount| amount.of(level.capacity));
                if level.available >= threshold.saturating_add(more) {
                    continue;
                }
                let since = before.get(&(signal, soft)).copied().unwrap_or(now);
                self.since.insert((signal, soft), since);
                self.caused.insert(signal.condition(), now);
                if !soft || policy.soft_grace.0.get(&signal).is_none_or(|grace| now.since(since) >= grace.0) {
                    self.due.push(Shortage { signal, soft, threshold, available: level.available });
                }
            }
        }
        self.due.clone()
    }

    /// The conditions that hold.
    pub(crate) fn conditions(&self) -> BTreeSet<Condition> {
        self.caused.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::pressure::gauge::Level;

    #[test]
    fn thresholds_wait_for_their_grace_and_conditions_outlast_them() {
        let policy = Eviction {
            hard: "memory.available<100".parse().unwrap(),
            soft: "memory.available<30%".parse().unwrap(),
            soft_grace: "memory.available=30s".parse().unwrap(),
            minimum_reclaim: "memory.available=50".parse().unwrap(),
            transition: Duration::from_secs(60),
            max_pod_grace: 0,
        };
        let mut alarm = Alarm::default();
        // Second, what is left, the threshold to act on, the condition.
        for (second, available, threshold, pressure) in [
            (0, 300, None, false),
            (10, 299, None, true),
            (20, 310, None, true),
            (30, 200, None, true),
            (50, 200, None, true),
            (60, 200, Some(300), true),
            (70, 99, Some(100), true),
            (80, 340, Some(300), true),
            (90, 350, None, true),
            (140, 350, None, false),
        ] {
            let levels = Levels::from([(Signal::Memory, Level { available, capacity: 1_000 })]);
            let due = alarm.read(&policy, &levels, Mono::default().plus(Duration::from_secs(second)));
            assert_eq!((due.first().map(|s| s.threshold), !alarm.conditions().is_empty()), (threshold, pressure), "at {second} s");
        }
    }
}
