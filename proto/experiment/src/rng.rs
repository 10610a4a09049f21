//! Deterministic random number streams for plans, each derived only from a seed and a name.
//!
//! Every use has its own stream, so removing one fault from a plan does not change the others.
//! Shrinking relies on that.

use std::time::Duration;

use kontiki_machinery::hash::fnv64;
use kontiki_machinery::splitmix::SplitMix64;

/// A deterministic stream of random numbers.
#[derive(Clone, Debug)]
pub struct PlanRng(SplitMix64);

impl PlanRng {
    /// Creates the stream called `name` for `seed`.
    pub fn new(seed: u64, name: &str) -> Self {
        // Hash the name with FNV-1a, and XOR the hash with the generator's first output for the
        // seed.
        let hash = fnv64(name.as_bytes());
        Self(SplitMix64(SplitMix64(seed).next_u64() ^ hash))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0. The bias is below 2^-32 for bounds
    /// below 2^32.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.below(bound) }
    }

    /// Returns a duration in `min..=max`, with microsecond resolution.
    pub fn between(&mut self, min: Duration, max: Duration) -> Duration {
        let width = u64::try_from(max.saturating_sub(min).as_micros()).unwrap_or(u64::MAX - 1);
        min + Duration::from_micros(self.below(width.saturating_add(1)))
    }

    /// Returns true with the given probability (0 to 1).
    pub fn chance(&mut self, probability: f64) -> bool {
        // An f64 represents 53 bits exactly.
        ((self.next_u64() >> 11) as f64) < probability * (1_u64 << 53) as f64
    }

    /// Returns a random element, or `None` if `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(usize::try_from(self.below(items.len() as u64)).unwrap_or(0))
    }

    /// Returns `count` distinct elements in random order, or all elements if there are fewer.
    pub fn choose<T: Clone>(&mut self, items: &[T], count: usize) -> Vec<T> {
        let mut remaining = items.to_vec();
        let mut chosen = Vec::new();
        while chosen.len() < count && !remaining.is_empty() {
            chosen.push(
                remaining
                    .swap_remove(usize::try_from(self.below(remaining.len() as u64)).unwrap_or(0)),
            );
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_stable_and_independent() {
        assert_ne!(
            PlanRng::new(1, "a").next_u64(),
            PlanRng::new(1, "b").next_u64()
        );
        assert_ne!(
            PlanRng::new(1, "a").next_u64(),
            PlanRng::new(2, "a").next_u64()
        );
        assert_eq!(
            PlanRng::new(7, "net").next_u64(),
            PlanRng::new(7, "net").next_u64()
        );
    }

    #[test]
    fn draws_stay_in_bounds() {
        let mut rng = PlanRng::new(5, "t");
        assert_eq!((rng.below(0), rng.below(1)), (0, 0));
        let hits = (0..10_000).filter(|_| rng.chance(0.2)).count();
        assert!((1_800..2_200).contains(&hits), "{hits}");
        assert!(!rng.chance(0.0) && rng.chance(1.0));
        let mut chosen = rng.choose(&[1, 2, 3], 2);
        chosen.sort_unstable();
        chosen.dedup();
        assert_eq!(chosen.len(), 2);
        assert_eq!(rng.choose(&[1, 2], 9).len(), 2);
        assert_eq!(rng.pick::<u8>(&[]), None);
    }
}
