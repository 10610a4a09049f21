//! Exponential back-off. This crate is published by itself, so it does not use `kontiki-base`'s.

use std::time::Duration;

/// Returns `initial`, doubled for each of the earlier failures, and at most `max`.
pub(crate) fn delay(initial: Duration, max: Duration, earlier_failures: u32) -> Duration {
    initial
        .saturating_mul(2u32.saturating_pow(earlier_failures))
        .min(max)
}
