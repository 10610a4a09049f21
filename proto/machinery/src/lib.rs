//! The value types and notations that all components share, like upstream's `apimachinery`.
//!
//! This crate has no I/O, clock or randomness, and imports no other Kontiki crate.
//!
//! - [`cidr`]: IP networks in CIDR notation.
//! - [`cron`]: the syntax of CronJob schedules.
//! - [`duration`]: Go's duration notation, such as `1h30m`.
//! - [`duration_flags`]: parsers for command-line flags that take a duration.
//! - [`hash`]: FNV-1a, for hashes that must never change.
//! - [`quantity`]: resource quantities, such as `100m` and `1.5Gi`.
//! - [`quota`]: what an object counts against a ResourceQuota.
//! - [`quote`]: Go's string quoting, for error messages that must equal upstream's.
//! - [`resource_list`]: quantities by resource name, and a pod's effective requests and limits.
//! - [`selector`]: parsing, matching and formatting of label selectors.
//! - [`splitmix`]: the seeded pseudorandom number generator.

pub mod cidr;
pub mod cron;
pub mod duration;
pub mod duration_flags;
pub mod hash;
pub mod quantity;
pub mod quota;
pub mod quote;
pub mod resource_list;
pub mod selector;
pub mod splitmix;
