//! Picks ports for members whose addresses must be known to their peers before they start.

// `kontiki-local` depends on nearly every crate, so these tests take only two of its files.
#[path = "../../../src/local/src/host/lock.rs"]
mod lock;
#[path = "../../../src/local/src/host/ports.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod reservations;

/// Returns `count` distinct unused ports.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    (0..count)
        .map(|_| reservations::free_address().expect("a free port").port())
        .collect()
}
