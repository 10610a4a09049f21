//! The kernel settings that the kubelet and kube-proxy apply, and on which workloads rely.
//!
//! Limits are only raised, and other settings are changed only if they have the kernel's default,
//! so that the administrator's choices stay in effect.

use std::io;
use std::path::Path;

use super::{blocking, command};

const SYSCTL_DIR: &str = "/proc/sys";
const CONNTRACK_MAX: &str = "net/netfilter/nf_conntrack_max";

#[derive(Clone, Copy)]
enum Change {
    AtLeast(u64),
    /// Replaces the first value with the second.
    Replace(u64, u64),
}

/// Applies the settings, including those of conntrack if `runs_proxy`. Failures are logged, because
/// most pods run without the settings.
pub async fn tune_kernel(runs_proxy: bool) {
    let dir = Path::new(SYSCTL_DIR);
    // The sysctls of conntrack appear with its module.
    if runs_proxy
        && blocking::run(move || owns_kernel(dir) && !dir.join(CONNTRACK_MAX).exists()).await
        && let Err(error) = command::run("modprobe", &["nf_conntrack"], "").await
    {
        tracing::warn!(%error, "cannot load the kernel module nf_conntrack");
    }
    blocking::run(move || tune_sysctls(dir, runs_proxy)).await;
}

/// Returns whether this is the initial network namespace, the only one that can write the sysctl
/// below. A node in any other namespace shares the kernel with a host that is not its own.
fn owns_kernel(dir: &Path) -> bool {
    std::fs::metadata(dir.join("net/core/netdev_max_backlog"))
        .is_ok_and(|file| !file.permissions().readonly())
}

fn tune_sysctls(dir: &Path, runs_proxy: bool) {
    let set = |name: &str, change| {
        if let Err(error) = change_sysctl(&dir.join(name), change) {
            tracing::warn!(%error, name, "cannot change a kernel setting");
        }
    };
    if runs_proxy {
        let timeout = |state| format!("net/netfilter/nf_conntrack_tcp_timeout_{state}");
        set(&timeout("close_wait"), Change::Replace(60, 3_600));
        set(&timeout("established"), Change::Replace(432_000, 86_400));
    }
    if !owns_kernel(dir) {
        return;
    }
    set("vm/overcommit_memory", Change::Replace(0, 1));
    // Each container has a session keyring.
    set("kernel/keys/root_maxkeys", Change::AtLeast(1_000_000));
    set("kernel/keys/root_maxbytes", Change::AtLeast(25_000_000));
    if runs_proxy {
        let entries = (online_cpus() * 32_768).clamp(131_072, 1_048_576);
        set(CONNTRACK_MAX, Change::AtLeast(entries));
        set(
            "net/netfilter/nf_conntrack_buckets",
            Change::AtLeast(entries / 4),
        );
    }
}

/// Counts the machine's CPUs, whatever the agent's own affinity is.
fn online_cpus() -> u64 {
    let count = nix::unistd::sysconf(nix::unistd::SysconfVar::_NPROCESSORS_ONLN);
    count
        .ok()
        .flatten()
        .and_then(|n| n.try_into().ok())
        .unwrap_or(1)
}

fn change_sysctl(path: &Path, change: Change) -> io::Result<()> {
    let text = std::fs::read_to_string(path)?;
    let current: u64 = text.trim().parse().map_err(io::Error::other)?;
    let value = match change {
        Change::AtLeast(value) if current < value => value,
        Change::Replace(default, value) if current == default => value,
        _ => return Ok(()),
    };
    std::fs::write(path, value.to_string())?;
    tracing::info!(path = %path.display(), from = current, to = value, "changed a kernel setting");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn global_settings_change_only_on_a_machine_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, value: &str| {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, value).unwrap();
        };
        let names = [
            "vm/overcommit_memory",
            "net/netfilter/nf_conntrack_tcp_timeout_close_wait",
            CONNTRACK_MAX,
        ];
        let tuned = |values: [&str; 3], runs_proxy| {
            for (name, value) in names.into_iter().zip(values) {
                write(name, value);
            }
            tune_sysctls(dir.path(), runs_proxy);
            names.map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap())
        };
        let defaults = ["0", "60", "65536"];
        assert_eq!(tuned(defaults, true), ["0", "3600", "65536"]);
        write("net/core/netdev_max_backlog", "1000");
        assert_eq!(tuned(defaults, false), ["1", "60", "65536"]);
        assert!(tuned(defaults, true)[2].parse::<u64>().unwrap() >= 131_072);
        let chosen = ["2", "10", "2000000"];
        assert_eq!(tuned(chosen, true), chosen);
    }

    #[test]
    fn node_in_a_network_namespace_does_not_own_the_kernel() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        assert!(!owns_kernel(Path::new(SYSCTL_DIR)));
    }
}
