//! Tests that apply the Service and NetworkPolicy rules to the kernel and send real traffic.

mod net;
mod policies;
mod services;
mod updates;
