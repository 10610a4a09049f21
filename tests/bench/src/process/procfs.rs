//! Reads resource usage from `/proc`: CPU time, memory and bytes written. Also finds the process
//! that listens on a port.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use nix::time::ClockId;
use nix::unistd::Pid;

/// The unit of CPU time in `/proc`. The kernel ABI fixes it, regardless of the kernel's own tick
/// rate.
const TICK_US: u64 = 10_000;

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
            let read =
                |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            sum.cpu_us += cpu_us(*pid).unwrap_or(0);
            sum.written_bytes += parse_field(&read("io"), "write_bytes:").unwrap_or(0);
            sum.resident_bytes += parse_field(&read("status"), "VmRSS:").unwrap_or(0) * 1024;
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

fn parse_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line[name.len()..].split_whitespace().next()?.parse().ok()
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
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let disk_written_bytes = device_of(dir)
            .and_then(|device| parse_sectors_written(&read("/proc/diskstats"), device))
            .unwrap_or(0)
            * SECTOR_BYTES;
        Self {
            busy_us: parse_busy_us(&read("/proc/stat")).unwrap_or(0),
            disk_written_bytes,
        }
    }
}

/// Parses the busy time from `/proc/stat`: everything except idle and iowait.
fn parse_busy_us(stat: &str) -> Option<u64> {
    let fields: Vec<u64> = stat
        .lines()
        .next()?
        .split_whitespace()
        .skip(1)
        .filter_map(|n| n.parse().ok())
        .collect();
    let [user, nice, system, _, _, irq, softirq, steal, ..] = fields[..] else {
        return None;
    };
    Some((user + nice + system + irq + softirq + steal) * TICK_US)
}

fn device_of(dir: &Path) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt as _;
    let device = fs::metadata(dir).ok()?.dev();
    Some((nix::sys::stat::major(device), nix::sys::stat::minor(device)))
}

fn parse_sectors_written(diskstats: &str, (major, minor): (u64, u64)) -> Option<u64> {
    diskstats.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        if (number(0)?, number(1)?) == (major, minor) {
            number(9)
        } else {
            None
        }
    })
}

/// Returns the local process that listens on the port of `addr`, or `None` if there is none or it
/// is not visible to this user.
pub(crate) fn listening_pid(addr: SocketAddr) -> Option<u32> {
    let inodes: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .filter_map(|path| fs::read_to_string(path).ok())
        .flat_map(|table| listening_inodes(&table, addr.port()))
        .map(|inode| format!("socket:[{inode}]"))
        .collect();
    let pids = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.into_iter().find(|pid| {
        let fds = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        fds.filter_map(|fd| fs::read_link(fd.path()).ok())
            .any(|link| {
                inodes
                    .iter()
                    .any(|inode| link.as_os_str() == inode.as_str())
            })
    })
}

/// Returns the inodes of the sockets that listen on `port`, from a table in `/proc/net`.
fn listening_inodes(table: &str, port: u16) -> Vec<u64> {
    const LISTEN: &str = "0A";
    let inode = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let local = fields.get(1)?.rsplit_once(':')?.1;
        let is_match = u16::from_str_radix(local, 16).ok()? == port && *fields.get(3)? == LISTEN;
        if is_match {
            fields.get(9)?.parse().ok()
        } else {
            None
        }
    };
    table.lines().skip(1).filter_map(inode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_finer_than_a_tick() {
        let pids = BTreeSet::from([std::process::id()]);
        assert!((0..10).any(|_| !ProcessUsage::read(&pids).cpu_us.is_multiple_of(TICK_US)));
    }

    #[test]
    fn proc_files_are_parsed() {
        assert_eq!(
            parse_busy_us("cpu  10 1 5 100 7 2 3 4 0 0\ncpu0 1"),
            Some(250_000)
        );
        assert_eq!(
            parse_field("rchar: 5\nwrite_bytes: 4096\n", "write_bytes:"),
            Some(4096)
        );
        assert_eq!(parse_field("VmRSS:\t  12 kB\n", "VmRSS:"), Some(12));
        let disks = " 254 0 vda 1 2 3 4 5 6 70 8 9\n 254 1 vda1 1 2 3 4 5 6 71 8 9\n";
        assert_eq!(
            (
                parse_sectors_written(disks, (254, 1)),
                parse_sectors_written(disks, (7, 0))
            ),
            (Some(71), None)
        );
        let tcp = "  sl  local\n   0: 0100007F:094B 00000000:0000 0A 00000000:00000000 \
                   00:00000000 00000000     0        0 4242 1 0\n   1: 0100007F:094B \
                   0100007F:1000 01 00000000:00000000 00:00000000 00000000     0        0 4243 1 \
                   0\n";
        assert_eq!(
            (listening_inodes(tcp, 2379), listening_inodes(tcp, 2380)),
            (vec![4242], vec![])
        );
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
