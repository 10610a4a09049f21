//! Makes the tests that start whole clusters run one at a time under `cargo test`. nextest gives
//! each test its own process, and limits them with a test group in `.config/nextest.toml`.

use parking_lot::{Mutex, MutexGuard};

static TURN: Mutex<()> = Mutex::new(());

thread_local! {
    /// The test harness runs each test on its own thread, so this lasts until the test ends.
    static HELD_TURN: MutexGuard<'static, ()> = TURN.lock();
}

/// Waits until no other test has the turn, and keeps it until this test ends. A test may call this
/// repeatedly.
///
/// [`Cluster`](crate::Cluster) and [`Machine`](crate::machine::Machine) call it. A test that starts a
/// cluster in another way calls it first.
pub fn take_turn() {
    // A test's thread is named `MODULE::TEST`. A thread that it spawns must not wait for it.
    let thread = std::thread::current();
    if thread.name().is_some_and(|name| name.contains("::")) {
        HELD_TURN.with(|_| {});
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn turn_is_reentrant_and_lasts_until_the_test_ends() {
        let test = thread::Builder::new().name("some::test".into()).spawn(|| {
            take_turn();
            take_turn();
            thread::spawn(take_turn).join().unwrap();
            assert!(TURN.is_locked());
        });
        test.unwrap().join().unwrap();
        assert!(!TURN.is_locked());
    }
}
