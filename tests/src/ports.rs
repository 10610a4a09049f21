//! Picks ports for servers whose addresses must be known to their peers before they start.

use kontiki_local::host::ports::free_address;

/// Returns `count` distinct unused ports.
///
/// # Panics
/// Panics if there is no free port.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count)
        .map(|_| free_address().expect("a free port").port())
        .collect()
}
