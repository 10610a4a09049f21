//! Picks ports for servers whose addresses must be known to their peers before they start.

// The tests do not link the crates that they test.
#[path = "../../src/local/src/host/ports.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod reservations;

/// Returns `count` distinct unused ports.
///
/// # Panics
/// Panics if there is no free port.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    (0..count)
        .map(|_| reservations::free_address().expect("a free port").port())
        .collect()
}
