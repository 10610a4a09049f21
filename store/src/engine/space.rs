//! Limits on a member's use of its disk: the backend quota and the free space reserve.

use std::path::PathBuf;
use std::sync::Arc;

/// etcd's default quota of 2 GiB (`DefaultQuotaBytes` in `server/storage/quota.go`).
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// A disk with less free space than this counts as full. It covers two WAL segments and one engine
/// flush.
pub const DISK_RESERVE_BYTES: u64 = 256 << 20;

/// Reports the free space on the disk that holds a member's data.
pub trait FreeSpace: Send + Sync + 'static {
    /// Returns the number of bytes that can still be written.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn free_bytes(&self) -> std::io::Result<u64>;
}

/// Reports the free space of the file system that contains a directory.
pub struct FsFreeSpace(pub PathBuf);

impl FreeSpace for FsFreeSpace {
    fn free_bytes(&self) -> std::io::Result<u64> {
        let stats = nix::sys::statvfs::statvfs(&self.0).map_err(std::io::Error::from)?;
        Ok(stats.blocks_available() * stats.fragment_size())
    }
}

/// A disk that never fills up, for simulations that must not depend on the host.
pub(crate) struct UnlimitedSpace;

impl FreeSpace for UnlimitedSpace {
    fn free_bytes(&self) -> std::io::Result<u64> {
        Ok(u64::MAX)
    }
}

/// A measurement of a member's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskState {
    pub(crate) free_bytes: u64,
    /// Free bytes above the reserve.
    pub(crate) spare_bytes: u64,
    /// The free bytes at which a member that is short of space recovers.
    pub(crate) wanted_bytes: u64,
    pub(crate) is_below_reserve: bool,
    /// Whether less than half of the reserve is left.
    pub(crate) is_nearly_full: bool,
    /// Whether the member cannot store the leader's entries or its snapshot for lack of space.
    pub(crate) is_blocked: bool,
}

/// A disk that has not been measured counts as having space.
impl Default for DiskState {
    fn default() -> Self {
        Self {
            free_bytes: u64::MAX,
            spare_bytes: u64::MAX,
            wanted_bytes: 0,
            is_below_reserve: false,
            is_nearly_full: false,
            is_blocked: false,
        }
    }
}

impl DiskState {
    pub(crate) const fn is_short(self) -> bool {
        self.is_below_reserve || self.is_blocked
    }

    /// Returns the state after a new measurement. A member recovers only with a quarter more than
    /// the reserve, so that the state does not flap.
    pub(crate) fn update(self, free_bytes: u64, reserve: u64) -> Self {
        let wanted_bytes = reserve.saturating_add(reserve / 4);
        let threshold = if self.is_below_reserve {
            wanted_bytes
        } else {
            reserve
        };
        Self {
            free_bytes,
            spare_bytes: free_bytes.saturating_sub(reserve),
            wanted_bytes,
            is_below_reserve: free_bytes < threshold,
            is_nearly_full: free_bytes < reserve / 2,
            ..self
        }
    }
}

/// The quota and disk reserve of a member.
pub struct SpaceLimits {
    /// Maximum size of the store in bytes; `None` means that only the disk limits it.
    pub quota: Option<u64>,
    /// Free bytes that the disk must have. Writes stop unless a quorum of the voters has them.
    pub reserve: u64,
    pub disk: Arc<dyn FreeSpace>,
}

impl SpaceLimits {
    /// Interprets etcd's `--quota-backend-bytes`: 0 means the default, and a negative value means
    /// no quota.
    pub fn quota_from_flag(flag: i64) -> Option<u64> {
        match flag {
            0 => Some(DEFAULT_QUOTA_BYTES),
            _ => u64::try_from(flag).ok(),
        }
    }

    /// Returns whether `bytes` can be written without using the reserve. Returns true if the free
    /// space is unknown.
    pub(crate) fn has_space_for(&self, bytes: u64) -> bool {
        self.disk.free_bytes().unwrap_or(u64::MAX) >= bytes.saturating_add(self.reserve)
    }
}
