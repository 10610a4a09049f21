//! Eviction signals, thresholds and image GC settings, in the syntax of the kubelet's flags.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use k8s_openapi::jiff::SignedDuration;
use kontiki_machinery::duration_flags;
use kontiki_model::quantity;

/// A node condition that reports resource pressure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the variants are Kubernetes' condition types")]
pub enum PressureCondition {
    MemoryPressure,
    DiskPressure,
    PIDPressure,
}

/// An eviction signal. Variants are ordered from most to least urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Bytes of memory.
    MemoryAvailable,
    /// Process IDs.
    PidAvailable,
    /// Bytes on the file system of the agent's data directory.
    NodeFsAvailable,
    /// Inodes on the file system of the agent's data directory.
    NodeFsInodesFree,
    /// Bytes on the file system that holds images and writable layers.
    ImageFsAvailable,
    /// Inodes on the file system that holds images and writable layers.
    ImageFsInodesFree,
}

/// Each signal's name in flags, resource name in messages, and node condition, in the order of
/// [`Signal`].
const SIGNALS: [(Signal, &str, &str, PressureCondition); 6] = [
    (
        Signal::MemoryAvailable,
        "memory.available",
        "memory",
        PressureCondition::MemoryPressure,
    ),
    (
        Signal::PidAvailable,
        "pid.available",
        "pids",
        PressureCondition::PIDPressure,
    ),
    (
        Signal::NodeFsAvailable,
        "nodefs.available",
        "ephemeral-storage",
        PressureCondition::DiskPressure,
    ),
    (
        Signal::NodeFsInodesFree,
        "nodefs.inodesFree",
        "inodes",
        PressureCondition::DiskPressure,
    ),
    (
        Signal::ImageFsAvailable,
        "imagefs.available",
        "ephemeral-storage",
        PressureCondition::DiskPressure,
    ),
    (
        Signal::ImageFsInodesFree,
        "imagefs.inodesFree",
        "inodes",
        PressureCondition::DiskPressure,
    ),
];

impl Signal {
    /// Returns the signal's name in flags.
    pub fn name(self) -> &'static str {
        SIGNALS[self as usize].1
    }

    pub(crate) fn resource(self) -> &'static str {
        SIGNALS[self as usize].2
    }

    pub(crate) fn condition(self) -> PressureCondition {
        SIGNALS[self as usize].3
    }
}

/// A quantity (`100Mi`) or a percentage of capacity (`10%`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThresholdValue {
    /// Bytes, or a count of inodes or PIDs.
    Absolute(i64),
    /// Thousandths of a percent.
    MilliPercent(i64),
}

/// 100%, in thousandths of a percent.
const HUNDRED_PERCENT: i64 = 100_000;

impl ThresholdValue {
    pub(crate) fn resolve(self, capacity: i64) -> i64 {
        match self {
            Self::Absolute(units) => units,
            // As in the kubelet, 100% disables the signal.
            Self::MilliPercent(HUNDRED_PERCENT) => 0,
            Self::MilliPercent(milli_percent) => i64::try_from(
                i128::from(capacity) * i128::from(milli_percent) / i128::from(HUNDRED_PERCENT),
            )
            .unwrap_or(capacity),
        }
    }
}

/// An invalid part of an eviction flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParsePolicyError {
    #[error(
        "invalid threshold {0:?}: expected a quantity such as 100Mi or a percentage from 0% to 100%"
    )]
    Threshold(String),
    #[error("invalid duration {0:?}: expected a value such as 30s or 1m30s")]
    Duration(String),
    #[error("invalid entry {0:?}: expected SIGNAL<VALUE or SIGNAL=VALUE")]
    Entry(String),
    #[error(
        "unknown eviction signal {0:?}: expected one of {known}",
        known = SIGNALS.map(|entry| entry.1).join(", ")
    )]
    Signal(String),
}

impl FromStr for ThresholdValue {
    type Err = ParsePolicyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let amount = match text.strip_suffix('%') {
            Some(percent) => quantity::parse_milli(percent)
                .filter(|milli_percent| (0..=HUNDRED_PERCENT).contains(milli_percent))
                .map(Self::MilliPercent),
            None => quantity::parse_units(text)
                .filter(|units| *units >= 0)
                .map(Self::Absolute),
        };
        amount.ok_or_else(|| ParsePolicyError::Threshold(text.to_owned()))
    }
}

/// A duration flag value, such as `1m30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period(pub Duration);

impl FromStr for Period {
    type Err = ParsePolicyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // The flags also accept jiff's notations, such as `1 minute` and `PT30S`.
        let with_jiff = |_| text.parse::<SignedDuration>().and_then(Duration::try_from);
        duration_flags::parse_duration(text)
            .or_else(with_jiff)
            .map(Self)
            .map_err(|_| ParsePolicyError::Duration(text.to_owned()))
    }
}

/// One value per signal, parsed from `SIGNAL<VALUE,…` or `SIGNAL=VALUE,…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BySignal<T>(pub BTreeMap<Signal, T>);

impl<T> Default for BySignal<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: FromStr<Err = ParsePolicyError>> FromStr for BySignal<T> {
    type Err = ParsePolicyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse_pair = |part: &str| {
            let (name, value) = part
                .split_once(['<', '='])
                .ok_or_else(|| ParsePolicyError::Entry(part.to_owned()))?;
            let entry = SIGNALS.iter().find(|entry| entry.1 == name.trim());
            let entry = entry.ok_or_else(|| ParsePolicyError::Signal(name.to_owned()))?;
            Ok((entry.0, value.trim().parse()?))
        };
        text.split(',')
            .filter(|part| !part.trim().is_empty())
            .map(parse_pair)
            .collect::<Result<_, Self::Err>>()
            .map(Self)
    }
}

/// The thresholds for node-pressure eviction. The default has none, so no pod is evicted.
#[derive(Clone, Debug, Default)]
pub struct EvictionPolicy {
    /// Below a hard threshold, a pod gets only the minimum grace period.
    pub hard: BySignal<ThresholdValue>,
    /// Below a soft threshold, a pod is evicted once the threshold's grace period has passed.
    pub soft: BySignal<ThresholdValue>,
    /// How long each soft threshold must stay crossed before an eviction.
    pub soft_grace_period: BySignal<Period>,
    /// The maximum termination grace period in a soft eviction. If negative, the pod's own grace
    /// period applies.
    pub max_pod_grace_seconds: i64,
    /// Once evictions have begun, they continue until this much more than the threshold is
    /// available.
    pub minimum_reclaim: BySignal<ThresholdValue>,
    /// How long a pressure condition stays set after its threshold was last crossed.
    pub pressure_transition_period: Duration,
}

/// The thresholds for garbage collection of unused images.
#[derive(Clone, Copy, Debug)]
pub struct ImageGcPolicy {
    /// Garbage collection starts at this disk usage.
    pub high_threshold_percent: u8,
    /// Garbage collection frees space down to this disk usage.
    pub low_threshold_percent: u8,
    /// An image that was first detected within this time is never removed. One that was used within
    /// it is removed only under disk pressure.
    pub minimum_age: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_flags_parse_in_kubelet_syntax() {
        assert!(
            SIGNALS
                .iter()
                .enumerate()
                .all(|(index, entry)| entry.0 as usize == index)
        );
        let parsed: BySignal<ThresholdValue> =
            "memory.available<1Ki, nodefs.available<2.5%,imagefs.available<100%"
                .parse()
                .unwrap();
        assert_eq!(
            parsed
                .0
                .values()
                .map(|amount| amount.resolve(1_000))
                .collect::<Vec<_>>(),
            [1_024, 25, 0]
        );
        assert_eq!("".parse(), Ok(BySignal::<ThresholdValue>::default()));
        assert_eq!("1m30s".parse(), Ok(Period(Duration::from_secs(90))));
        assert_eq!("1 minute".parse(), Ok(Period(Duration::from_secs(60))));
        assert!("-1s".parse::<Period>().is_err());
        for bad in [
            "memory<1Gi",
            "memory.available>1Gi",
            "memory.available<101%",
            "memory.available<-1",
            "memory.available<lots",
        ] {
            assert!(bad.parse::<BySignal<ThresholdValue>>().is_err(), "{bad}");
        }
    }
}
