//! Signals and thresholds, as the kubelet's flags spell them.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use k8s_openapi::jiff::SignedDuration;
use kontiki_control::quantity;

/// A condition of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "Kubernetes' own words")]
pub enum Condition {
    MemoryPressure,
    DiskPressure,
    PIDPressure,
}

/// Something that can run short, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Bytes of memory.
    Memory,
    /// Process ids.
    Pids,
    /// Bytes of the disk with the agent's data.
    NodeBytes,
    /// Its inodes.
    NodeInodes,
    /// Bytes of the disk with images and what containers write over them.
    ImageBytes,
    /// Its inodes.
    ImageInodes,
}

/// In the order of [`Signal`]: its name in flags, its resource in messages, its condition.
const SIGNALS: [(Signal, &str, &str, Condition); 6] = [
    (Signal::Memory, "memory.available", "memory", Condition::MemoryPressure),
    (Signal::Pids, "pid.available", "pids", Condition::PIDPressure),
    (Signal::NodeBytes, "nodefs.available", "ephemeral-storage", Condition::DiskPressure),
    (Signal::NodeInodes, "nodefs.inodesFree", "inodes", Condition::DiskPressure),
    (Signal::ImageBytes, "imagefs.available", "ephemeral-storage", Condition::DiskPressure),
    (Signal::ImageInodes, "imagefs.inodesFree", "inodes", Condition::DiskPressure),
];

impl Signal {
    /// Its name in flags.
    pub fn name(self) -> &'static str {
        SIGNALS[self as usize].1
    }

    pub(crate) fn resource(self) -> &'static str {
        SIGNALS[self as usize].2
    }

    pub(crate) fn condition(self) -> Condition {
        SIGNALS[self as usize].3
    }
}

/// `100Mi` or `10%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Amount {
    /// Bytes or pieces.
    Units(i64),
    /// Thousandths of a percent.
    Share(i64),
}

/// 100%, as a share.
const WHOLE: i64 = 100_000;

impl Amount {
    pub(crate) fn of(self, capacity: i64) -> i64 {
        match self {
            Self::Units(units) => units,
            // As with the kubelet, this switches a signal off.
            Self::Share(WHOLE) => 0,
            Self::Share(share) => i64::try_from(i128::from(capacity) * i128::from(share) / i128::from(WHOLE)).unwrap_or(capacity),
        }
    }
}

impl FromStr for Amount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let amount = match text.strip_suffix('%') {
            Some(percent) => quantity::milli(percent).filter(|share| (0..=WHOLE).contains(share)).map(Self::Share),
            None => quantity::units(text).filter(|units| *units >= 0).map(Self::Units),
        };
        amount.ok_or_else(|| format!("{text:?} is neither a quantity such as 100Mi nor a share from 0% to 100%"))
    }
}

/// `1m30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period(pub Duration);

impl FromStr for Period {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let signed = if text == "0" { Ok(SignedDuration::ZERO) } else { text.parse() };
        signed.and_then(Duration::try_from).map(Self).map_err(|_| format!("{text:?} is no time such as 30s or 1m30s"))
    }
}

/// `SIGNAL<VALUE,…` or `SIGNAL=VALUE,…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BySignal<T>(pub BTreeMap<Signal, T>);

impl<T> Default for BySignal<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: FromStr<Err = String>> FromStr for BySignal<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pair = |part: &str| {
            let (name, value) = part.split_once(['<', '=']).ok_or_else(|| format!("{part:?} is not SIGNAL<VALUE or SIGNAL=VALUE"))?;
            let row = SIGNALS.iter().find(|row| row.1 == name.trim());
            let row = row.ok_or_else(|| format!("{name:?} is none of {}", SIGNALS.map(|row| row.1).join(", ")))?;
            Ok((row.0, value.trim().parse()?))
        };
        text.split(',').filter(|part| !part.trim().is_empty()).map(pair).collect::<Result<_, String>>().map(Self)
    }
}

/// When pods are evicted. By default never.
#[derive(Clone, Debug, Default)]
pub struct Eviction {
    /// Below these a pod is killed at once.
    pub hard: BySignal<Amount>,
    /// Below these a pod is ended when it has lasted…
    pub soft: BySignal<Amount>,
    /// …this long.
    pub soft_grace: BySignal<Period>,
    /// The pod then gets at most so many seconds; negative: as many as it asks for.
    pub max_pod_grace: i64,
    /// Once begun, evictions go on until so much more than the threshold is free.
    pub minimum_reclaim: BySignal<Amount>,
    /// A condition stays this long after its cause.
    pub transition: Duration,
}

/// When images that nobody uses are removed.
#[derive(Clone, Copy, Debug)]
pub struct ImageCollection {
    /// From so many percent of the disk on…
    pub high: u8,
    /// …until so many.
    pub low: u8,
    /// Never one that was used within this time.
    pub minimum_age: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_as_the_kubelet_spells_them() {
        assert!(SIGNALS.iter().enumerate().all(|(at, row)| row.0 as usize == at));
        let read: BySignal<Amount> = "memory.available<1Ki, nodefs.available<2.5%,imagefs.available<100%".parse().unwrap();
        assert_eq!(read.0.values().map(|amount| amount.of(1_000)).collect::<Vec<_>>(), [1_024, 25, 0]);
        assert_eq!("".parse(), Ok(BySignal::<Amount>::default()));
        assert_eq!("1m30s".parse(), Ok(Period(Duration::from_secs(90))));
        assert!("-1s".parse::<Period>().is_err());
        for bad in ["memory<1Gi", "memory.available>1Gi", "memory.available<101%", "memory.available<-1", "memory.available<lots"] {
            assert!(bad.parse::<BySignal<Amount>>().is_err(), "{bad}");
        }
    }
}
