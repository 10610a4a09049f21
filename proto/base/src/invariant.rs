//! Named runtime invariants. The chaos checkers report the same names.
//!
//! The pure crates check invariants with a plain `assert!`, because a replica that is about to
//! diverge must stop. Crates that do I/O use [`check!`](crate::check), which panics in debug builds
//! and tests. In release builds it counts the violation and continues.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! invariants {
    ($($(#[$doc:meta])* $name:ident = $id:literal;)*) => {
        /// An invariant of the system.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(usize)]
        pub enum Invariant { $($(#[$doc])* $name,)* }

        impl Invariant {
            /// All invariants.
            pub const ALL: &'static [Invariant] = &[$(Invariant::$name,)*];

            /// Returns the stable short name that reports and metrics use.
            pub const fn id(self) -> &'static str {
                match self { $(Invariant::$name => $id,)* }
            }
        }

        static VIOLATIONS: [AtomicU64; Invariant::ALL.len()] =
            [const { AtomicU64::new(0) }; Invariant::ALL.len()];
    };
}

invariants! {
    /// Only `mvcc::apply` creates revisions, and each command creates at most one.
    OneRevisionPerCommand = "one-revision-per-command";
    /// A watch delivers every event in order, or ends with an error that gives the reason.
    WatchInOrder = "watch-in-order";
    /// No write is acknowledged before a quorum has fsynced it.
    AckedIsSynced = "acked-is-synced";
    /// The applied index never goes backwards.
    AppliedForward = "applied-forward";
    /// The WAL purges only entries whose effects the storage engine has flushed.
    PurgeBehindFlush = "purge-behind-flush";
    /// A key that is marked dirty during its reconcile is reconciled again.
    DirtyIsRerun = "dirty-is-rerun";
    /// A controller writes only in the Raft term in which it was started.
    FencedWrites = "fenced-writes";
    /// The watch cache never serves an older version of an object than it has served before.
    CacheForward = "cache-forward";
}

/// Counts an invariant violation, and panics in debug builds. Call it through
/// [`check!`](crate::check).
pub fn record_violation(invariant: Invariant, detail: std::fmt::Arguments<'_>) {
    VIOLATIONS[invariant as usize].fetch_add(1, Ordering::Relaxed);
    if cfg!(debug_assertions) {
        panic!("invariant {} broken: {detail}", invariant.id());
    }
}

/// Returns how often each invariant has been violated in this process.
pub fn violation_counts() -> impl Iterator<Item = (Invariant, u64)> {
    Invariant::ALL.iter().map(|invariant| {
        (
            *invariant,
            VIOLATIONS[*invariant as usize].load(Ordering::Relaxed),
        )
    })
}

/// Checks an invariant. A violation is counted, and panics only in debug builds.
///
/// Example: `check!(Invariant::WatchInOrder, event.rev >= next, "event={} next={}", event.rev,
/// next)`.
#[macro_export]
macro_rules! check {
    ($inv:expr, $cond:expr, $($detail:tt)+) => {
        if !$cond {
            $crate::invariant::record_violation($inv, format_args!($($detail)+));
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "watch-in-order")]
    fn violated_invariant_panics_in_tests() {
        check!(Invariant::WatchInOrder, 1 > 2, "event={} next={}", 1, 2);
    }
}
