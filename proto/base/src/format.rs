//! Formats of stored data. A cluster has one, which only rises, and only when every member reads the next.
//!
//! | format | since version | what is new |
//! |---|---|---|
//! | 1 | 0.1.0 | |
//! | 2 | 0.2.0 | objects may be encrypted at rest |

/// That of a cluster which has never raised it, and of a member which does not say what it reads.
pub const FIRST: u32 = 1;
/// What encryption at rest needs.
pub const ENCRYPTED: u32 = 2;
/// The last one that this program reads.
pub const KNOWN: u32 = ENCRYPTED;

/// Where the store has the cluster's format, as a decimal number.
pub const KEY: &str = "/kontiki/format";
