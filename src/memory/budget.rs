//! The shares of a server's memory. What is not shared out is for the objects.

use std::str::FromStr;

use kontiki_apiserver::Allowance;
use kontiki_store::buffers::Buffers;

/// A fresh server with its smallest buffers full.
const LEAST: u64 = 128 << 20;
/// Recent changes that are kept however short memory is: a watch that keeps up needs no more.
const LAST_CHANGES: usize = 4 << 20;

/// Bytes that a server may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget(pub(super) u64);

/// How much of the budget is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    None,
    /// From 80 %: caches give back what they can do without.
    Short,
    /// From 95 %, with a fifth in objects: no object is created.
    Full,
}

impl Budget {
    pub(super) fn pressure(self, used: u64, objects: u64) -> Pressure {
        match used.saturating_mul(100) / self.0.max(1) {
            ..80 => Pressure::None,
            // Once they are deleted there is room for new ones, whatever the allocator has kept.
            95.. if objects > self.0 / 5 => Pressure::Full,
            _ => Pressure::Short,
        }
    }

    pub(super) fn store(self) -> Buffers {
        Buffers::sharing(self.0 / 16)
    }

    pub(super) fn api(self, pressure: Pressure) -> Allowance {
        let part = |of: u64| if pressure == Pressure::None { usize::try_from(self.0 / of).unwrap_or(usize::MAX) } else { 0 };
        // A body is held about ten times over on its way to the disk.
        Allowance { changes: part(32).max(LAST_CHANGES), bodies: part(128), full: pressure == Pressure::Full }
    }
}

impl FromStr for Budget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bytes = kontiki_control::quantity::units(text.trim().trim_end_matches('B')).ok_or("write it as 512Mi or 2Gi")?;
        u64::try_from(bytes)
            .ok()
            .filter(|bytes| *bytes >= LEAST)
            .map(Self)
            .ok_or_else(|| format!("a server needs {}Mi at least", LEAST >> 20))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_give_way_before_anything_is_refused() {
        let budget: Budget = "1000MiB".parse().unwrap();
        let [calm, short, full] = [799, 800, 950].map(|used| budget.api(budget.pressure(used << 20, 500 << 20)));
        assert!(short.changes < calm.changes && short.bodies < calm.bodies);
        assert_eq!([calm.full, short.full, full.full], [false, false, true]);
        assert_eq!(budget.pressure(990 << 20, 0), Pressure::Short);
        assert!(["512", "-1Gi", "much"].iter().all(|text| text.parse::<Budget>().is_err()));
    }
}
