//! The records about the API's floating address.

use serde::{Deserialize, Serialize};

use super::Nanos;

/// The `member` of a status sample that was read through the floating address. No fault hits it.
pub const FLOATING_MEMBER: usize = u32::MAX as usize;

/// A period in which a server's machine had the floating address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerRecord {
    /// The index of the server. The one after the last stands for a copy of a server.
    pub member: usize,
    /// With real processes, the first and the last ARP request that the machine answered.
    pub from: Nanos,
    pub until: Nanos,
}

/// A linearizable read through the floating address, over a new connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptRecord {
    pub at: Nanos,
    pub returned_at: Nanos,
    pub succeeded: bool,
}
