//! Claims to devices (dynamic resource allocation). The scheduler gives them their devices.
//!
//! | file | what it does |
//! |---|---|
//! | `provide.rs` | pods get claims from templates |
//! | `release.rs` | pods that are done give their claims back, and claims their devices |
//! | `words.rs` | what pods and claims say of each other |

pub mod provide;
pub mod release;
pub mod words;

use super::controller::Controller;

/// The controllers of this room.
pub const TABLE: &[&Controller] = &[&provide::CONTROLLER, &release::CONTROLLER];
