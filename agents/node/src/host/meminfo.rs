//! The host's memory counters, from `/proc/meminfo`.
//!
//! `procfs::Meminfo` fails unless the file has `Slab`, `Committed_AS` and other lines that
//! sandboxed kernels such as gVisor omit.

/// The counters at one moment.
pub struct Meminfo(pub(crate) String);

impl Meminfo {
    /// Has no counters if the file cannot be read.
    pub fn read() -> Self {
        Self(std::fs::read_to_string("/proc/meminfo").unwrap_or_default())
    }

    /// Returns a counter, such as `MemTotal`.
    pub fn bytes(&self, name: &str) -> Option<u64> {
        let mut lines = self.0.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        let kib: u64 = value.split_whitespace().next()?.parse().ok()?;
        Some(kib.saturating_mul(1_024))
    }
}
