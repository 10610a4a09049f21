//! The standard Prometheus `process_*` metrics, read from `/proc`.

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// Clock ticks per second in `/proc` (Linux's `USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Appends the process metrics to `out`, omitting any that cannot be read.
pub fn write_metrics(out: &mut String) {
    let status = read_or_empty("/proc/self/status");
    let resident = parse_status_bytes(&status, "VmRSS:");
    let mapped = parse_status_bytes(&status, "VmSize:");
    let open_fds = std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|fds| fds.count() as u64);
    let max_fds = parse_max_fds(&read_or_empty("/proc/self/limits"));
    let mut registry = Registry::default();
    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory size in bytes",
            resident,
        ),
        (
            "process_virtual_memory_bytes",
            "Virtual memory size in bytes",
            mapped,
        ),
        (
            "process_open_fds",
            "Number of open file descriptors",
            open_fds,
        ),
        (
            "process_max_fds",
            "Maximum number of open file descriptors",
            max_fds,
        ),
        (
            "os_fd_used",
            "The number of used file descriptors",
            open_fds,
        ),
        ("os_fd_limit", "The file descriptor limit", max_fds),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }
    if let Some((cpu, start)) = parse_process_times(&read_or_empty("/proc/self/stat")) {
        if let Some(boot) = parse_boot_time(&read_or_empty("/proc/stat")) {
            registry.register(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds",
                ConstGauge::new(boot + start),
            );
        }
        registry.register(
            "process_cpu_seconds",
            "Total user and system CPU time spent in seconds",
            ConstCounter::new(cpu),
        );
    }
    // Writing to a string does not fail.
    let _ = encode_registry(out, &registry);
}

fn read_or_empty(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn parse_status_bytes(status: &str, field: &str) -> Option<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(field))?;
    rest.split_whitespace()
        .next()?
        .parse::<u64>()
        .ok()
        .map(|kb| kb * 1024)
}

fn parse_max_fds(limits: &str) -> Option<u64> {
    let rest = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Parses the CPU time and the start time since boot, both in seconds, from `/proc/self/stat`. The
/// command name in that file may contain spaces and parentheses.
fn parse_process_times(stat: &str) -> Option<(f64, f64)> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index)?.parse::<f64>().ok();
    Some((
        (ticks(11)? + ticks(12)?) / TICKS_PER_SECOND,
        ticks(19)? / TICKS_PER_SECOND,
    ))
}

fn parse_boot_time(stat: &str) -> Option<f64> {
    stat.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .trim()
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        assert_eq!(
            parse_status_bytes("Name:\tx\nVmRSS:\t  12 kB\n", "VmRSS:"),
            Some(12_288)
        );
        assert_eq!(
            parse_max_fds(
                "Max open files            1024                 4096                 files\n"
            ),
            Some(1024)
        );
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 1 0 900 1 1";
        assert_eq!(parse_process_times(stat), Some((2.0, 9.0)));
        assert_eq!(parse_process_times("nonsense"), None);
        assert_eq!(parse_boot_time("cpu 1\nbtime 1000\n"), Some(1000.0));
    }

    #[test]
    fn process_metrics_have_plausible_values() {
        let mut text = String::new();
        write_metrics(&mut text);
        let value = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
                .unwrap()
        };
        assert!(value("process_resident_memory_bytes ") > 1e6 && value("process_open_fds ") > 2.0);
        assert!(
            value("process_start_time_seconds ") > 1e9
                && value("process_cpu_seconds_total ") >= 0.0
        );
    }
}
