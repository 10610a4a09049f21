//! Reads resource usage from `/proc`: CPU time, memory and bytes written. Also finds the process
//! that listens on a port.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::stat::makedev;
use nix::time::ClockId;
use nix::unistd::Pid;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process, all_processes};
use procfs::{CurrentSI as _, KernelStats, WithCurrentSystemInfo as _};

/// The sector size in `/proc/diskstats`, regardless of the disk's own sector size.
const SECTOR_BYTES: u64 = 512;

/// The combined resource usage of a set of processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProcessUsage {
    /// CPU time of all threads since they started, in microseconds.
    pub(crate) cpu_us: u64,
    /// Bytes that the processes caused to be written to disk, as the kernel accounts for them.
    pub(crate) written_bytes: u64,
    /// Current resident memory.
    pub(crate) resident_bytes: u64,
}

impl ProcessUsage {
    /// Sums the usage of `pids`. A process that has exited counts as 0.
    pub(crate) fn read(pids: &BTreeSet<u32>) -> Self {
        let mut sum = Self::default();
        for pid in pids {
            let Ok(process) = Process::new(pid.cast_signed()) else {
                continue;
            };
            sum.cpu_us += cpu_us(*pid).unwrap_or(0);
            sum.written_bytes += process.io().map_or(0, |io| io.write_bytes);
            sum.resident_bytes += process.stat().map_or(0, |stat| stat.rss_bytes().get());
        }
        sum
    }
}

/// Reads a process's CPU clock. The ticks in `/proc/PID/stat` are too coarse for a short workload.
fn cpu_us(pid: u32) -> Option<u64> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into().ok()?)).ok()?;
    let time = Duration::from(clock.now().ok()?);
    time.as_micros().try_into().ok()
}

/// The resource usage of the whole host since boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostUsage {
    /// Time during which the CPUs were busy, in microseconds.
    pub(crate) busy_us: u64,
    /// Bytes that all processes wrote to the measured disk.
    pub(crate) disk_written_bytes: u64,
}

impl HostUsage {
    /// Reads the current counters, for the disk that holds `dir`.
    pub(crate) fn read(dir: &Path) -> Self {
        Self {
            busy_us: busy_us().unwrap_or(0),
            disk_written_bytes: sectors_written(dir).unwrap_or(0) * SECTOR_BYTES,
        }
    }
}

/// Returns all CPU time except idle and iowait.
fn busy_us() -> Option<u64> {
    let cpu = KernelStats::current().ok()?.total;
    let ticks = cpu.user + cpu.nice + cpu.system + cpu.irq? + cpu.softirq? + cpu.steal?;
    Some(ticks * (1_000_000 / procfs::ticks_per_second()))
}

fn sectors_written(dir: &Path) -> Option<u64> {
    let device = fs::metadata(dir).ok()?.dev();
    let mut disks = procfs::diskstats().ok()?.into_iter();
    let disk = disks.find(|disk| makedev(disk.major as u64, disk.minor as u64) == device)?;
    Some(disk.sectors_written)
}

/// Returns the local process that listens on the port of `addr`, or `None` if there is none or it
/// is not visible to this user.
pub(crate) fn listening_pid(addr: SocketAddr) -> Option<u32> {
    let tables = [procfs::net::tcp(), procfs::net::tcp6()];
    let inodes: Vec<u64> = tables
        .into_iter()
        .flatten()
        .flatten()
        .filter(|s| s.state == TcpState::Listen && s.local_address.port() == addr.port())
        .map(|socket| socket.inode)
        .collect();
    let owner = all_processes().ok()?.flatten().find(|process| {
        let mut fds = process.fd().into_iter().flatten().flatten();
        fds.any(|fd| matches!(fd.target, FDTarget::Socket(inode) if inodes.contains(&inode)))
    })?;
    Some(owner.pid.cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_finer_than_a_tick() {
        let pids = BTreeSet::from([std::process::id()]);
        assert!((0..10).any(|_| !ProcessUsage::read(&pids).cpu_us.is_multiple_of(10_000)));
    }

    #[test]
    fn listening_pid_finds_own_process() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let pid = std::process::id();
        assert_eq!(listening_pid(socket.local_addr().unwrap()), Some(pid));
        assert!(ProcessUsage::read(&BTreeSet::from([pid])).resident_bytes > 1 << 16);
        assert!(HostUsage::read(Path::new("/proc/self")).busy_us > 0);
    }
}
