//! Named invariants, and the macros that assert them.
//!
//! Use [`require!`](crate::require) only where going on would corrupt data, and
//! [`check!`](crate::check) elsewhere. Both are evaluated in every build, so a condition may cost
//! no more than the operation that it guards. Invalid input and I/O failures are errors, and must
//! never reach an assertion.
//!
//! A violation is counted, and then goes to the first of these that applies:
//!
//! 1. The simulator's observer ([`observe_thread`]), which fails the run. The code goes on, so no
//!    `catch_unwind` can hide the violation, and the checkers still see its consequences.
//! 2. The binary's handler ([`set_handler`]), which logs it, and aborts if it is fatal.
//! 3. A panic, as in tests.

use std::cell::RefCell;
use std::fmt;
use std::panic::Location;
use std::sync::OnceLock;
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
    /// Entries are applied in order and without gaps, and the applied index never goes backwards.
    AppliedForward = "applied-forward";
    /// The WAL purges only entries whose effects the storage engine has flushed.
    PurgeBehindFlush = "purge-behind-flush";
    /// A key that is marked dirty during its reconcile is reconciled again.
    DirtyIsRerun = "dirty-is-rerun";
    /// A controller writes only in the Raft term in which it was started.
    FencedWrites = "fenced-writes";
    /// The watch cache never serves an older version of an object than it has served before.
    CacheForward = "cache-forward";
    /// A write is newer than the version of the key that it replaces.
    KeyForward = "key-forward";
    /// The Raft log has no gaps, and its terms never decrease.
    LogInOrder = "log-in-order";
    /// The term of a member's vote never decreases.
    VoteForward = "vote-forward";
    /// A committed entry is never truncated.
    CommittedStays = "committed-stays";
    /// A WAL record lies inside its segment, at the location that readers know.
    WalLayout = "wal-layout";
    /// A proposal is applied only in the term for which it was made.
    ProposalInTerm = "proposal-in-term";
    /// A lease does not expire before its deadline, and takes only its own keys with it.
    LeaseHonored = "lease-honored";
    /// A snapshot or a change log holds the changes of exactly the revisions that it names.
    SnapshotRevisions = "snapshot-revisions";
    /// The indexes and counters of a cache agree with its objects.
    CacheIndexed = "cache-indexed";
    /// Every waiting item of a queue is in the lane or under the timer that will release it.
    QueueIndexed = "queue-indexed";
    /// The checksums and reference counts of the node feed agree with its records.
    FeedAccounting = "feed-accounting";
    /// The scheduler counts each pod once, and a node's totals are the sums over its pods.
    NodeAccounting = "node-accounting";
    /// A pod is assumed on its node before it is bound, and a PV is assumed for a reserved pod.
    AssumedPods = "assumed-pods";
}

/// A failed assertion.
#[derive(Debug)]
pub struct Violation<'a> {
    pub invariant: Invariant,
    /// Whether going on would corrupt data.
    pub is_fatal: bool,
    /// How often this process has violated the invariant, including this time.
    pub count: u64,
    pub location: &'static Location<'static>,
    pub detail: fmt::Arguments<'a>,
}

impl fmt::Display for Violation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.invariant.id();
        write!(f, "invariant {id} violated at {}: ", self.location)?;
        f.write_fmt(self.detail)
    }
}

type Observer = Box<dyn Fn(&Violation<'_>)>;

static HANDLER: OnceLock<fn(&Violation<'_>)> = OnceLock::new();

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Sets the handler of this process, unless it has one. The handler must end the process if a
/// violation is fatal.
pub fn set_handler(handler: fn(&Violation<'_>)) {
    HANDLER.get_or_init(|| handler);
}

/// Passes all later violations on this thread to `observer`, and enables audits on it.
pub fn observe_thread(observer: impl Fn(&Violation<'_>) + 'static) {
    OBSERVER.set(Some(Box::new(observer)));
}

/// Returns whether to run audits: checks of a whole structure, which are too slow for production.
/// An audit must have no side effects, or it would change the run of a seed.
pub fn is_auditing() -> bool {
    OBSERVER.with_borrow(Option::is_some)
}

#[doc(hidden)]
#[cold]
#[track_caller]
pub fn report(invariant: Invariant, is_fatal: bool, detail: fmt::Arguments<'_>) {
    let violation = Violation {
        invariant,
        is_fatal,
        count: VIOLATIONS[invariant as usize].fetch_add(1, Ordering::Relaxed) + 1,
        location: Location::caller(),
        detail,
    };
    OBSERVER.with_borrow(|observer| match (observer, HANDLER.get()) {
        (Some(observer), _) => observer(&violation),
        (None, Some(handler)) => handler(&violation),
        (None, None) => panic!("{violation}"),
    });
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

/// Asserts an invariant. In production a violation is logged and counted, and the code goes on.
///
/// The arguments are the [`Invariant`], the condition, and a message as for `format!`.
#[macro_export]
macro_rules! check {
    ($invariant:expr, $condition:expr, $($detail:tt)+) => {
        if !$condition {
            $crate::invariant::report($invariant, false, format_args!($($detail)+));
        }
    };
}

/// Like [`check!`](crate::check), but in production a violation aborts the process.
#[macro_export]
macro_rules! require {
    ($invariant:expr, $condition:expr, $($detail:tt)+) => {
        if !$condition {
            $crate::invariant::report($invariant, true, format_args!($($detail)+));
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
