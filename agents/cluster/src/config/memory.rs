//! The value of a server's `--memory`.

use anyhow::{Context as _, Result};
use kontiki_machinery::quantity;

/// Enough for a new server with its smallest buffers full.
const MIN_BUDGET_BYTES: u64 = 128 << 20;

/// Parses a memory budget into bytes.
pub(super) fn parse_budget(text: &str) -> Result<u64> {
    let bytes = quantity::parse_units(text.trim().trim_end_matches('B'))
        .context("expected a size such as 512Mi or 2Gi")?;
    u64::try_from(bytes)
        .ok()
        .filter(|bytes| *bytes >= MIN_BUDGET_BYTES)
        .with_context(|| format!("a server needs at least {}Mi", MIN_BUDGET_BYTES >> 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_a_size_above_the_minimum() {
        assert_eq!(parse_budget("1000MiB").unwrap(), 1000 << 20);
        for text in ["512", "-1Gi", "much"] {
            assert!(parse_budget(text).is_err(), "{text}");
        }
    }
}
