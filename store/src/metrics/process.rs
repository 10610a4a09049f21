//! The standard Prometheus `process_*` metrics, read from `/proc`.

use procfs::process::{LimitValue, Process};
use procfs::{CurrentSI as _, KernelStats, WithCurrentSystemInfo as _};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// Appends the process metrics to `out`, omitting any that cannot be read.
pub fn write_metrics(out: &mut String) {
    let stat = Process::myself().and_then(|process| process.stat()).ok();
    let resident = stat.as_ref().map(|stat| stat.rss_bytes().get());
    let mapped = stat.as_ref().map(|stat| stat.vsize);
    let open_fds = std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|fds| fds.count() as u64);
    let limits = Process::myself().and_then(|process| process.limits());
    let max_fds = match limits.map(|limits| limits.max_open_files.soft_limit) {
        Ok(LimitValue::Value(limit)) => Some(limit),
        _ => None,
    };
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
    if let Some(stat) = stat {
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        if let Ok(kernel) = KernelStats::current() {
            registry.register(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds",
                ConstGauge::new(kernel.btime as f64 + seconds(stat.starttime)),
            );
        }
        registry.register(
            "process_cpu_seconds",
            "Total user and system CPU time spent in seconds",
            ConstCounter::new(seconds(stat.utime + stat.stime)),
        );
    }
    // Writing to a string does not fail.
    let _ = encode_registry(out, &registry);
}

#[cfg(test)]
mod tests {
    use super::*;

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
