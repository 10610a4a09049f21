//! Benchmark statistics: a latency histogram, medians and ranges over repeated runs, and a fast
//! random number generator.

use std::fmt;

/// Number of significant bits kept of each latency, so values are accurate to 1/64.
const PRECISION_BITS: u32 = 6;

/// Total number of buckets: one for each value below 64 ns, then 64 for each power of two.
const BUCKETS: usize = (64 - PRECISION_BITS as usize + 1) << PRECISION_BITS;

/// A log-linear histogram of latencies in nanoseconds. It covers 1 ns to centuries with 1.6 %
/// accuracy in 30 KiB.
#[derive(Clone)]
pub(crate) struct Histogram {
    buckets: Vec<u64>,
    count: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self {
            buckets: vec![0; BUCKETS],
            count: 0,
        }
    }
}

impl fmt::Debug for Histogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Histogram({} values)", self.count)
    }
}

const fn bucket_index(value: u64) -> usize {
    let octave = (64 - value.leading_zeros()).saturating_sub(PRECISION_BITS + 1);
    ((octave as usize) << PRECISION_BITS) + (value >> octave) as usize
}

/// Returns the largest value that falls into a bucket.
const fn bucket_upper_bound(bucket: usize) -> u64 {
    let octave = (bucket >> PRECISION_BITS).saturating_sub(1);
    let first = ((bucket - (octave << PRECISION_BITS)) as u64) << octave;
    first + ((1 << octave) - 1)
}

impl Histogram {
    pub(crate) fn record(&mut self, nanos: u64) {
        self.buckets[bucket_index(nanos)] += 1;
        self.count += 1;
    }

    pub(crate) fn record_duration(&mut self, duration: std::time::Duration) {
        self.record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds all values of another histogram.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.buckets
            .iter_mut()
            .zip(&other.buckets)
            .for_each(|(count, other_count)| *count += other_count);
        self.count += other.count;
    }

    /// Returns the value in nanoseconds that `fraction` of all values do not exceed, or 0 if the
    /// histogram is empty.
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the rank is below 2^52"
    )]
    pub(crate) fn quantile(&self, fraction: f64) -> u64 {
        let rank = ((self.count as f64) * fraction).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (bucket, count) in self.buckets.iter().enumerate() {
            seen += count;
            if seen >= rank {
                return bucket_upper_bound(bucket);
            }
        }
        0
    }
}

/// The median and range of a metric over several runs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Summary {
    /// For an even number of values, the mean of the two middle ones.
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Summary {
    /// Summarizes the finite values. Returns `None` if there are none.
    pub(crate) fn from_values(mut values: Vec<f64>) -> Option<Self> {
        values.retain(|value| value.is_finite());
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;
        let middle = values.len() / 2;
        let median = if values.len() % 2 == 1 {
            values[middle]
        } else {
            f64::midpoint(values[middle - 1], values[middle])
        };
        Some(Self { median, min, max })
    }
}

/// Returns the ratio of the medians, or `None` if either is missing or the baseline is not
/// positive.
pub(crate) fn ratio(measured: Option<Summary>, baseline: Option<Summary>) -> Option<f64> {
    let measured = measured?.median;
    let baseline = baseline?.median;
    (baseline > 0.0).then(|| measured / baseline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_are_accurate_to_one_in_64() {
        let mut last = 0;
        for value in (0..5_000)
            .chain(
                (5..64).flat_map(|bit| [(1 << bit) - 1, 1 << bit, (1 << bit) + (1 << (bit - 2))]),
            )
            .chain([u64::MAX])
        {
            let end = bucket_upper_bound(bucket_index(value));
            assert!(
                end >= value && end - value <= value / 64,
                "{value} in a bucket that ends at {end}"
            );
            if value >= last {
                assert!(bucket_index(value) >= bucket_index(last), "{value}");
                last = value;
            }
        }
        assert_eq!(bucket_index(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn histogram_quantiles_use_nearest_rank() {
        let mut histogram = Histogram::default();
        assert_eq!((histogram.quantile(0.5), histogram.count), (0, 0));
        let mut other = Histogram::default();
        (1..=50).for_each(|n| histogram.record(n));
        (51..=100).for_each(|n| other.record(n));
        histogram.merge(&other);
        for (fraction, value) in [(0.0, 1), (0.01, 1), (0.5, 50), (0.63, 63)] {
            assert_eq!(histogram.quantile(fraction), value, "{fraction}");
        }
        assert_eq!(histogram.count, 100);
        assert!((99..=100).contains(&histogram.quantile(0.99)) && histogram.quantile(1.0) >= 100);
    }

    #[test]
    fn summary_computes_median_and_range() {
        assert_eq!(Summary::from_values(vec![]), None);
        assert_eq!(Summary::from_values(vec![f64::NAN]), None);
        assert_eq!(
            Summary::from_values(vec![3.0, 1.0, 2.0]),
            Some(Summary {
                median: 2.0,
                min: 1.0,
                max: 3.0
            })
        );
        assert_eq!(
            Summary::from_values(vec![4.0, 1.0]),
            Some(Summary {
                median: 2.5,
                min: 1.0,
                max: 4.0
            })
        );
        let single = |value| Summary::from_values(vec![value]);
        assert_eq!(ratio(single(3.0), single(2.0)), Some(1.5));
        assert_eq!(
            (ratio(single(3.0), single(0.0)), ratio(None, single(1.0))),
            (None, None)
        );
    }
}
