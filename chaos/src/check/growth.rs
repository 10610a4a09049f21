//! The check `no-growth`: in the second half of a run, no machine's memory, file descriptors,
//! threads or disk use still grow.
//!
//! Healthy curves are not flat. They have peaks under faults, saw teeth from compactions, and a step
//! when a server becomes the leader. The check therefore compares *floors*, the tenth percentiles of
//! parts of a curve, and disregards one step.
//!
//! A restart frees what a process has leaked, so each incarnation is judged by itself, after its
//! warm-up. The check passes only if it could judge most of the second half of every curve, and if
//! every certificate was renewed in that time.

use std::collections::{BTreeMap, BTreeSet};

use super::kube::SECOND;
use super::{Outcome, Tally, Violation, format_time};
use crate::history::{History, Nanos, Resource, UsageSample};

pub const NAME: &str = "no-growth";

/// For how long a new process may fill its caches.
const WARM_UP: Nanos = 5 * 60 * SECOND;

/// In a shorter time, a leak cannot be told from one tooth of a saw.
const MIN_PERIOD: Nanos = 10 * 60 * SECOND;

const MIN_SAMPLES_PER_QUARTER: usize = 10;

const MIB: u64 = 1 << 20;

const COMPLETE: &str = "second half with enough samples of every usage series";
const RENEWED: &str = "second half in which every certificate was renewed";

/// One measured value.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    pub at: Nanos,
    pub incarnation: u32,
    pub value: u64,
}

/// Returns the curve of each resource and machine. It is empty if every measurement failed.
pub fn curves(history: &History) -> BTreeMap<(Resource, &str), Vec<Point>> {
    let mut curves: BTreeMap<_, Vec<Point>> = BTreeMap::new();
    for sample in &history.usage {
        for (resource, value) in &sample.used {
            let curve = curves.entry((*resource, &*sample.machine)).or_default();
            curve.extend(value.map(|value| Point {
                at: sample.at,
                incarnation: sample.incarnation,
                value,
            }));
        }
    }
    curves
}

/// Returns the start and the end of the second half of the sampled time.
pub fn second_half(history: &History) -> Option<(Nanos, Nanos)> {
    let start = history.usage.first()?.at;
    let end = history.usage.last()?.at;
    Some((start.midpoint(end), end))
}

/// Runs the check `no-growth`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let Some((from, until)) = second_half(history) else {
        return tally.finish(NAME, &["samples"]);
    };
    tally.add("samples", history.usage.len());
    let curves = curves(history);
    let is_sampled = |server: &String| curves.contains_key(&(Resource::Memory, server));
    let mut is_complete = history.header.members.iter().all(is_sampled);
    for ((resource, machine), curve) in &curves {
        let judged = check_curve(*resource, machine, curve, from, &mut tally);
        let is_covered = judged * 2 > until - from;
        tally.count(if is_covered {
            "usage series"
        } else {
            "usage series with too few samples or too many restarts"
        });
        is_complete &= is_covered;
    }
    tally.add(COMPLETE, is_complete.into());
    count_renewals(&history.usage, from, &mut tally);
    tally.finish(NAME, &[COMPLETE, RENEWED])
}

/// Checks a curve from the time `from` on. Returns the length of the time that it could judge.
fn check_curve(
    resource: Resource,
    machine: &str,
    curve: &[Point],
    from: Nanos,
    tally: &mut Tally,
) -> Nanos {
    let is_continuous =
        |a: &Point, b: &Point| !resource.belongs_to_process() || a.incarnation == b.incarnation;
    let mut judged = 0;
    for points in curve.chunk_by(is_continuous) {
        let start = from.max(points[0].at + WARM_UP);
        let points = &points[points.partition_point(|point| point.at < start)..];
        let Some(trend) = Trend::of(points) else {
            continue;
        };
        judged += trend.until - trend.from;
        if trend.rise() > tolerance(resource, trend.quarters[0]) {
            let floors = trend.quarters.map(|floor| format_amount(resource, floor));
            let detail = format!(
                "the {} of {machine} kept growing from {} to {}; the floors of the four quarters \
                 of that time are {}",
                resource.label(),
                format_time(trend.from),
                format_time(trend.until),
                floors.join(", ")
            );
            tally.fail(Violation::new(NAME, detail).at(trend.from).at(trend.until));
        }
    }
    judged
}

/// Returns by how much a floor may rise in half of the judged time.
const fn tolerance(resource: Resource, floor: u64) -> u64 {
    match resource {
        Resource::Memory => 2 * MIB + floor / 50,
        Resource::FileDescriptors => 4,
        Resource::Threads => 2,
        Resource::Disk => MIB + floor / 20,
        // One segment.
        Resource::Wal => 65 * MIB,
    }
}

fn format_amount(resource: Resource, amount: u64) -> String {
    if resource.is_in_bytes() {
        format!("{:.1} MiB", amount as f64 / MIB as f64)
    } else {
        amount.to_string()
    }
}

/// The floors of the parts of a period.
struct Trend {
    from: Nanos,
    until: Nanos,
    halves: [u64; 2],
    quarters: [u64; 4],
}

impl Trend {
    /// Returns `None` if the points cover too short a time, or have a large gap.
    fn of(points: &[Point]) -> Option<Self> {
        let from = points.first()?.at;
        let until = points.last()?.at;
        if until - from < MIN_PERIOD {
            return None;
        }
        let mut quarters: [Vec<u64>; 4] = Default::default();
        for point in points {
            let index = (point.at - from) * 4 / (until - from + 1);
            quarters[usize::try_from(index).ok()?].push(point.value);
        }
        let is_dense = |values: &Vec<u64>| values.len() >= MIN_SAMPLES_PER_QUARTER;
        quarters.iter().all(is_dense).then(|| Self {
            from,
            until,
            halves: [&quarters[..2], &quarters[2..]].map(|half| floor(half.concat())),
            quarters: quarters.clone().map(floor),
        })
    }

    /// Returns the smaller of two estimates of the growth in half of the period. A saw tooth does
    /// not affect the first, and a single step does not affect the second.
    fn rise(&self) -> u64 {
        let between_halves = self.halves[1].saturating_sub(self.halves[0]);
        let steps = self.quarters.windows(2).map(|q| q[1].saturating_sub(q[0]));
        let largest_step = steps.max().unwrap_or(0);
        let without_step = self.quarters[3].saturating_sub(self.quarters[0] + largest_step);
        between_halves.min(without_step)
    }
}

fn floor(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values[values.len() / 10]
}

/// Counts how often each process got a certificate with a later expiry, from the time `from` on.
fn count_renewals(samples: &[UsageSample], from: Nanos, tally: &mut Tally) {
    let mut expiries: BTreeMap<&str, BTreeSet<i64>> = BTreeMap::new();
    let is_process = |sample: &&UsageSample| sample.used.contains_key(&Resource::Memory);
    for sample in samples.iter().filter(|s| s.at >= from).filter(is_process) {
        let seen = expiries.entry(&sample.machine).or_default();
        seen.extend(sample.certificate_expiry);
    }
    let renewals = || expiries.values().map(|seen| seen.len().saturating_sub(1));
    tally.add("certificate renewals", renewals().sum());
    tally.add(RENEWED, renewals().min().is_some_and(|n| n > 0).into());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::kube::tests::passed;

    const HOUR: u64 = 3_600;
    const BASE: u64 = 100 * MIB;

    /// Returns the history of one server, whose incarnation and usage at each second `curve` gives.
    fn run(seconds: u64, resource: Resource, curve: impl Fn(u64) -> (u64, u64)) -> History {
        let sample = |second: u64| {
            let (incarnation, value) = curve(second);
            UsageSample {
                at: second * SECOND,
                machine: "a".into(),
                incarnation: incarnation.try_into().unwrap(),
                used: [(Resource::Memory, Some(BASE)), (resource, Some(value))].into(),
                certificate_expiry: Some((second / 100).cast_signed()),
            }
        };
        let mut history = History {
            usage: (0..seconds).step_by(5).map(sample).collect(),
            ..History::default()
        };
        history.header.members = vec!["a".into()];
        history
    }

    fn memory_passes(curve: impl Fn(u64) -> u64) -> Option<bool> {
        let history = run(2 * HOUR, Resource::Memory, |t| (1, BASE + curve(t)));
        passed(check(&history))
    }

    /// 20 MiB per hour.
    fn leak(second: u64) -> u64 {
        second * 20 * MIB / HOUR
    }

    fn saw(second: u64, period: u64) -> u64 {
        second % period * 40 * MIB / period
    }

    #[test]
    fn only_growth_in_the_second_half_fails() {
        assert_eq!(memory_passes(|_| 0), Some(true));
        assert_eq!(memory_passes(|t| 10 * leak(t.min(HOUR))), Some(true));
        assert_eq!(memory_passes(leak), Some(false));
        assert_eq!(memory_passes(|t| leak(t / 600 * 600)), Some(false));
    }

    #[test]
    fn saw_teeth_neither_fail_nor_hide_a_leak() {
        for period in [60, 290, 450, 900, 1_300, 1_800] {
            for phase in (0..period).step_by(37) {
                let passes = memory_passes(|t| saw(t + phase, period));
                assert_eq!(passes, Some(true), "{period} {phase}");
            }
        }
        for period in [60, 290, 450] {
            assert_eq!(memory_passes(|t| saw(t, period) + leak(t)), Some(false));
        }
    }

    #[test]
    fn peaks_and_one_step_neither_fail_nor_hide_a_leak() {
        for at in (HOUR..2 * HOUR).step_by(200) {
            let step = |t| u64::from(t > at) * 50 * MIB;
            let peak = |t| u64::from((at..at + 300).contains(&t)) * 500 * MIB;
            assert_eq!(memory_passes(|t| step(t) + peak(t)), Some(true), "{at}");
            assert_eq!(memory_passes(|t| step(t) + leak(t)), Some(false), "{at}");
            assert_eq!(memory_passes(|t| peak(t) + leak(t)), Some(false), "{at}");
        }
    }

    #[test]
    fn leak_does_not_hide_behind_restarts() {
        let passes = |uptime: u64, curve: fn(u64) -> u64| {
            let restarting = |t| (t / uptime, 50 + curve(t % uptime));
            passed(check(&run(2 * HOUR, Resource::FileDescriptors, restarting)))
        };
        assert_eq!(passes(1_800, |t| t / 60), Some(false));
        assert_eq!(passes(1_800, |t| t.min(240)), Some(true));
        assert_eq!(passes(600, |t| t / 60), None);
        let disk = run(2 * HOUR, Resource::Disk, |t| (t / 1_800, leak(t) / 4));
        assert_eq!(passed(check(&disk)), Some(false));
    }

    #[test]
    fn too_little_evidence_does_not_pass() {
        let passes = |change: fn(&mut History)| {
            let mut history = run(2 * HOUR, Resource::Threads, |_| (1, 10));
            change(&mut history);
            passed(check(&history))
        };
        assert_eq!(passes(|_| {}), Some(true));
        assert_eq!(passes(|h| h.usage.clear()), None);
        assert_eq!(passes(|h| h.usage.truncate(200)), None);
        assert_eq!(passes(|h| drop(h.usage.drain(850..1_200))), None);
        assert_eq!(passes(|h| h.header.members.push("b".into())), None);
        let unmeasured = |h: &mut History| _ = h.usage[0].used.insert(Resource::Disk, None);
        assert_eq!(passes(unmeasured), None);
        let never_renewed = |h: &mut History| {
            for sample in &mut h.usage {
                sample.certificate_expiry = Some(1);
            }
        };
        assert_eq!(passes(never_renewed), None);
    }
}
