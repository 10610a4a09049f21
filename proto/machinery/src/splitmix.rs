//! SplitMix64 (Steele, Lea, Flood, "Fast splittable pseudorandom number generators", 2014).
//!
//! Recorded seeds, generated names and the hashes that store members compare all depend on these
//! outputs, so they must never change. They are predictable, and unfit for secrets.

/// 2^64 divided by the golden ratio, which is the generator's increment.
pub const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// A pseudorandom number generator. The field is its state, and any value is a valid seed.
#[derive(Clone, Debug)]
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    pub const fn next_u64(&mut self) -> u64 {
        mix(self.advance())
    }

    /// Returns the upper 53 bits of the next output before its final XOR-shift.
    pub const fn next_u53(&mut self) -> u64 {
        multiply_rounds(self.advance()) >> 11
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0. The bias is below `bound` / 2^64.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64().checked_rem(bound).unwrap_or(0)
    }

    const fn advance(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN_GAMMA);
        self.0
    }
}

/// The generator's finalizer, which spreads every bit of `value` over the result.
pub const fn mix(value: u64) -> u64 {
    let z = multiply_rounds(value);
    z ^ (z >> 31)
}

const fn multiply_rounds(value: u64) -> u64 {
    let z = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_equal_the_published_ones() {
        let mut rng = SplitMix64(0);
        assert_eq!(rng.next_u64(), 0xe220_a839_7b1d_cdaf);
        assert_eq!(rng.next_u64(), 0x6e78_9e6a_a1b9_65f4);
    }
}
