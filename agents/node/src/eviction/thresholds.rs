//! Evaluates eviction thresholds over time, to derive the node's pressure conditions and the
//! thresholds to act on. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::env::MonoTime;

use super::policy::{EvictionPolicy, PressureCondition, Signal};
use super::stats::SignalObservations;

/// A threshold that has been crossed and requires an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MetThreshold {
    pub(crate) signal: Signal,
    pub(crate) soft: bool,
    pub(crate) threshold: i64,
    pub(crate) available: i64,
}

/// The threshold state that is kept between observations.
#[derive(Debug, Default)]
pub(crate) struct ThresholdTracker {
    /// When each threshold was first crossed, keyed by signal and whether the threshold is soft.
    first_observed_at: BTreeMap<(Signal, bool), MonoTime>,
    /// The thresholds that required an eviction at the last observation.
    active: Vec<MetThreshold>,
    /// When a threshold of each condition was last seen crossed.
    last_observed_at: BTreeMap<PressureCondition, MonoTime>,
}

impl ThresholdTracker {
    /// Records new observations and returns the thresholds that require an eviction, most urgent
    /// first.
    pub(crate) fn evaluate(
        &mut self,
        policy: &EvictionPolicy,
        observations: &SignalObservations,
        now: MonoTime,
    ) -> Vec<MetThreshold> {
        let previously_observed = std::mem::take(&mut self.first_observed_at);
        let previously_active = std::mem::take(&mut self.active);
        self.last_observed_at
            .retain(|_, at| now.since(*at) < policy.pressure_transition_period);
        for (&signal, observation) in observations {
            for (soft, thresholds) in [(false, &policy.hard), (true, &policy.soft)] {
                let Some(threshold) = thresholds
                    .0
                    .get(&signal)
                    .map(|amount| amount.resolve(observation.capacity))
                else {
                    continue;
                };
                let is_reclaiming = previously_active
                    .iter()
                    .any(|s| (s.signal, s.soft) == (signal, soft));
                let min_reclaim = policy
                    .minimum_reclaim
                    .0
                    .get(&signal)
                    .filter(|_| is_reclaiming)
                    .map_or(0, |amount| amount.resolve(observation.capacity));
                if observation.available >= threshold.saturating_add(min_reclaim) {
                    continue;
                }
                let since = previously_observed
                    .get(&(signal, soft))
                    .copied()
                    .unwrap_or(now);
                self.first_observed_at.insert((signal, soft), since);
                self.last_observed_at.insert(signal.condition(), now);
                if !soft
                    || policy
                        .soft_grace_period
                        .0
                        .get(&signal)
                        .is_none_or(|grace| now.since(since) >= grace.0)
                {
                    self.active.push(MetThreshold {
                        signal,
                        soft,
                        threshold,
                        available: observation.available,
                    });
                }
            }
        }
        self.active.clone()
    }

    /// Returns the node's current pressure conditions.
    pub(crate) fn conditions(&self) -> BTreeSet<PressureCondition> {
        self.last_observed_at.keys().copied().collect()
    }
}

/// Returns whether a hard or soft threshold of a disk is crossed.
pub(crate) fn is_disk_low(policy: &EvictionPolicy, observations: &SignalObservations) -> bool {
    let mut tracker = ThresholdTracker::default();
    tracker.evaluate(policy, observations, MonoTime::default());
    tracker
        .conditions()
        .contains(&PressureCondition::DiskPressure)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::eviction::stats::SignalObservation;

    #[test]
    fn soft_thresholds_wait_for_grace_period_and_conditions_for_transition_period() {
        let policy = EvictionPolicy {
            hard: "memory.available<100".parse().unwrap(),
            soft: "memory.available<30%".parse().unwrap(),
            soft_grace_period: "memory.available=30s".parse().unwrap(),
            minimum_reclaim: "memory.available=50".parse().unwrap(),
            pressure_transition_period: Duration::from_secs(60),
            max_pod_grace_seconds: 0,
        };
        let mut tracker = ThresholdTracker::default();
        // Columns: time in seconds, available amount, threshold to act on, whether the condition is
        // set.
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
            let observations = SignalObservations::from([(
                Signal::MemoryAvailable,
                SignalObservation {
                    available,
                    capacity: 1_000,
                },
            )]);
            let active = tracker.evaluate(
                &policy,
                &observations,
                MonoTime::default().plus(Duration::from_secs(second)),
            );
            assert_eq!(
                (
                    active.first().map(|s| s.threshold),
                    !tracker.conditions().is_empty()
                ),
                (threshold, pressure),
                "at {second} s"
            );
        }
    }
}
