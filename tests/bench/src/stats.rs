//! Benchmark statistics: a latency histogram, medians and ranges over repeated runs, and a fast
//! random number generator.

/// A histogram of latencies in nanoseconds. It covers 1 ns to centuries with 1 % accuracy.
#[derive(Clone, Debug)]
pub(crate) struct Histogram(hdrhistogram::Histogram<u64>);

impl Default for Histogram {
    fn default() -> Self {
        Self(hdrhistogram::Histogram::new_with_max(u64::MAX, 2).expect("the bounds are valid"))
    }
}

impl Histogram {
    pub(crate) fn record(&mut self, nanos: u64) {
        self.0.saturating_record(nanos);
    }

    pub(crate) fn record_duration(&mut self, duration: std::time::Duration) {
        self.record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds all values of another histogram.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.0 += &other.0;
    }

    /// Returns the value in nanoseconds that `fraction` of all values do not exceed, or 0 if the
    /// histogram is empty.
    pub(crate) fn quantile(&self, fraction: f64) -> u64 {
        self.0.value_at_quantile(fraction)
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
    fn histogram_quantiles_use_nearest_rank() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), 0);
        let mut other = Histogram::default();
        (1..=50).for_each(|n| histogram.record(n));
        (51..=100).for_each(|n| other.record(n));
        histogram.merge(&other);
        for (fraction, value) in [(0.0, 1), (0.01, 1), (0.5, 50), (0.63, 63)] {
            assert_eq!(histogram.quantile(fraction), value, "{fraction}");
        }
        histogram.record(u64::MAX);
        assert!(histogram.quantile(1.0) > u64::MAX / 100 * 99);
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
