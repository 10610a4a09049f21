//! A histogram whose buckets grow by a twentieth, and whose samples count half as much after each day.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(super) const DAY_MS: i64 = 86_400_000;
const RATIO: f64 = 1.05;
/// The last bucket ends at 100,000 times the first: 1,000 cores, a terabyte.
const BUCKETS: u8 = 175;
/// A bucket with less than this share of the heaviest is forgotten.
const EPSILON: f32 = 1e-4;

/// Values are in units of the first bucket's width.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Histogram {
    weights: BTreeMap<u8, f32>,
    /// When a sample had the weight 1.
    at: i64,
}

fn start(bucket: i32) -> f64 {
    (RATIO.powi(bucket) - 1.0) / (RATIO - 1.0)
}

impl Histogram {
    pub(super) fn add(&mut self, value: f64, now_ms: i64) {
        let days = now_ms.saturating_sub(self.at) as f64 / DAY_MS as f64;
        if days.abs() >= 1.0 {
            // A clock that has gone back makes nothing heavier.
            self.weights.values_mut().for_each(|weight| *weight *= (-days.max(0.0)).exp2() as f32);
            let least = self.weights.values().fold(1.0, |most: f32, weight| most.max(*weight)) * EPSILON;
            self.weights.retain(|_, weight| *weight >= least);
            self.at = now_ms;
        }
        let bucket = (value * (RATIO - 1.0) + 1.0).log(RATIO) as u8;
        *self.weights.entry(bucket.min(BUCKETS - 1)).or_default() += ((now_ms - self.at) as f64 / DAY_MS as f64).exp2() as f32;
    }

    /// The end of the bucket up to which this share of the weight lies; zero without samples.
    pub(super) fn quantile(&self, share: f64) -> f64 {
        let mut left = share * self.weights.values().map(|weight| f64::from(*weight)).sum::<f64>();
        let reached = self.weights.iter().find(|(_, weight)| {
            left -= f64::from(**weight);
            left <= 0.0
        });
        reached.map_or(0.0, |(bucket, _)| start(i32::from(*bucket) + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_a_twentieth_wide_and_old_samples_fade() {
        let (mut all, now) = (Histogram::default(), 20_000 * DAY_MS);
        assert_eq!(all.quantile(0.9), 0.0);
        (1..=100).for_each(|value| all.add(f64::from(value) * 10.0, now));
        assert!((900.0..=946.0).contains(&all.quantile(0.9)) && (500.0..=526.0).contains(&all.quantile(0.5)), "{all:?}");
        // After three days the hundred weigh 12.5.
        (0..12).for_each(|_| all.add(0.5, now + 3 * DAY_MS));
        assert!(all.quantile(0.48) < 1.01 && all.quantile(0.5) > 10.0, "{all:?}");
        all.add(f64::MAX, now + 400 * DAY_MS);
        assert_eq!(all.weights.keys().collect::<Vec<_>>(), [&(BUCKETS - 1)]);
    }
}
