//! Samples of the resources that servers and nodes use, for the check `no-growth`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Nanos;

/// Something that a leak makes grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    /// Bytes of resident memory, without mapped files.
    Memory,
    FileDescriptors,
    Threads,
    /// Bytes in the data directory, without the WAL.
    Disk,
    /// Bytes in the WAL's directory. Its large segments would hide a leak in other files.
    Wal,
}

impl Resource {
    /// Returns whether a restart of the process frees the resource.
    pub const fn belongs_to_process(self) -> bool {
        matches!(self, Self::Memory | Self::FileDescriptors | Self::Threads)
    }

    pub const fn is_in_bytes(self) -> bool {
        matches!(self, Self::Memory | Self::Disk | Self::Wal)
    }

    pub const fn label(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::FileDescriptors => "file descriptors",
            Self::Threads => "threads",
            Self::Disk => "disk use",
            Self::Wal => "WAL size",
        }
    }
}

/// What one machine used at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageSample {
    pub at: Nanos,
    /// The name of a server or node, or `backups` for the backup location.
    pub machine: String,
    /// A counter that increases each time the machine's process starts.
    pub incarnation: u32,
    /// The amount of each resource that the machine has, or `None` if it could not be measured.
    pub used: BTreeMap<Resource, Option<u64>>,
    /// When the machine's certificate expires, in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expiry: Option<i64>,
}
