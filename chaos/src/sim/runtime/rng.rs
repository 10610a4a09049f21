//! Independent random streams, one per consumer.
//!
//! Removing one fault therefore does not change the random choices of everything else, which is
//! what makes shrinking work. Stream names must not change, because recorded seeds depend on them.

use kontiki_machinery::hash::Fnv64;
use kontiki_machinery::splitmix::SplitMix64;

/// A deterministic stream of random numbers.
#[derive(Clone, Debug)]
pub struct RngStream(SplitMix64);

impl RngStream {
    /// Creates the stream identified by `name` and `n` for a seed.
    pub fn new(seed: u64, name: &str, n: u64) -> Self {
        // The FNV-1a hash of the name, number and seed selects the stream.
        let key = Fnv64::new()
            .chain(name)
            .chain(n.to_le_bytes())
            .chain(seed.to_le_bytes())
            .finish();
        let mut stream = Self(SplitMix64(key));
        stream.next();
        stream
    }

    /// Returns 64 random bits.
    #[allow(clippy::should_implement_trait, reason = "the stream is infinite")]
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0.below(n)
    }

    /// Returns a number from `min` to `max`, inclusive.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max.saturating_sub(min) + 1)
    }

    /// Returns `true` with the given probability in parts per million.
    pub fn chance(&mut self, per_million: u32) -> bool {
        per_million > 0 && self.below(1_000_000) < u64::from(per_million)
    }

    /// Returns a random element. `items` must not be empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[usize::try_from(self.below(items.len() as u64)).unwrap_or(0)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_independent_and_stable() {
        let first = |seed, name: &str, n| RngStream::new(seed, name, n).next();
        let all = [
            first(1, "a", 0),
            first(2, "a", 0),
            first(1, "b", 0),
            first(1, "a", 1),
        ];
        let distinct: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(distinct.len(), all.len());
        assert_eq!(
            RngStream::new(7, "nemesis", 3).next(),
            RngStream::new(7, "nemesis", 3).next()
        );
        assert_eq!(
            first(1, "link", 2),
            GOLDEN,
            "the generator changed, which invalidates every recorded seed"
        );
    }

    const GOLDEN: u64 = 0x29e3_e478_f43d_bfd9;

    #[test]
    fn values_stay_within_bounds() {
        let mut stream = RngStream::new(1, "x", 0);
        for _ in 0..1_000 {
            assert!((3..=5).contains(&stream.between(3, 5)));
            assert_eq!(stream.below(0), 0);
            assert!(!stream.chance(0) && stream.chance(1_000_000));
        }
    }
}
