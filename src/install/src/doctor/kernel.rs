//! Checks the kernel features, cgroups and clock of a machine.

use std::path::Path;
use std::process::Command;

use kontiki_machinery::cidr::IpFamily;

use super::report::{Check, Finding};
use kontiki_cluster::pki::certificate::unix_now;

/// The first version whose nftables has concatenated ranges, which the Service rules use.
const MIN_KERNEL: (u32, u32) = (5, 6);
const REQUIRED_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// With more skew, `kontiki status` reports a problem.
const MAX_SKEW_SECS: i64 = 5;
/// With more skew, new certificates and tokens are rejected as not yet valid.
const FATAL_SKEW_SECS: i64 = 60;
const SYNC_CLOCK: &str = "run on every machine: timedatectl set-ntp true";

fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns whether the kernel has the module built in, loaded or installed, or `None` if its list
/// of modules is not available, as in a container.
fn has_module(release: &str, name: &str) -> Option<bool> {
    if Path::new("/sys/module").join(name).exists() {
        return Some(true);
    }
    let read = |list| std::fs::read_to_string(format!("/lib/modules/{release}/{list}")).ok();
    let lists = read("modules.dep")? + &read("modules.builtin")?;
    Some(lists.contains(&format!("/{name}.ko")))
}

/// Checks what a node needs for the network of its pods.
pub(super) fn check_kernel(families: &[IpFamily], may_use_vxlan: bool) -> Vec<Finding> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let release = release.trim();
    let mut findings = Vec::new();
    if kernel_version(release).is_none_or(|version| version < MIN_KERNEL) {
        findings.push(Check::Kernel.warning(
            format!("Linux {release} may lack nftables features that Services need"),
            "upgrade to Linux 5.6 or later, unless the distribution has backported them",
        ));
    }
    match Command::new("nft").args(["list", "tables"]).output() {
        Ok(output) if output.status.success() => {}
        Ok(output) => findings.push(Check::Kernel.problem(
            format!(
                    "nftables does not work: {}",
                    String::from_utf8_lossy(&output.stderr)
                        .lines()
                        .next()
                        .unwrap_or_default()
                ),
            "run this command as root, on a kernel that has the module nf_tables",
        )),
        Err(error) => findings.push(Check::Kernel.problem(
            format!("cannot run nft: {error}"),
            "install the package nftables",
        )),
    }
    if may_use_vxlan && has_module(release, "vxlan") == Some(false) {
        findings.push(Check::Kernel.warning(
            "the kernel has no VXLAN, so pods cannot reach nodes in other subnets",
            "install the package with the kernel's extra modules",
        ));
    }
    let is_ipv6_enabled = || {
        let disabled = std::fs::read_to_string("/proc/sys/net/ipv6/conf/default/disable_ipv6");
        disabled.is_ok_and(|value| value.trim() == "0")
    };
    if families.contains(&IpFamily::V6) && !is_ipv6_enabled() {
        findings.push(Check::Kernel.problem(
            "IPv6 is disabled",
            "set the sysctls net.ipv6.conf.all.disable_ipv6 and net.ipv6.conf.default.disable_ipv6 \
             to 0, and remove ipv6.disable from the kernel's command line",
        ));
    }
    Check::Kernel.unless(findings, format!("Linux {release}, with nftables"))
}

/// Checks the cgroup hierarchy that is mounted on `root`.
pub(super) fn check_cgroups(root: &Path) -> Vec<Finding> {
    let unified = std::fs::read_to_string(root.join("cgroup.controllers")).ok();
    let is_missing = |name: &&str| match &unified {
        Some(controllers) => !controllers.split_whitespace().any(|c| c == *name),
        None => !root.join(name).is_dir(),
    };
    let missing = |name| {
        Check::Cgroups.problem(
            format!("the cgroup controller {name} is not available in {}", root.display()),
            format!("add cgroup_enable={name} to the kernel's command line and reboot; in a container, delegate the controller to it"),
        )
    };
    let findings = REQUIRED_CONTROLLERS
        .into_iter()
        .filter(is_missing)
        .map(missing);
    let version = if unified.is_some() { 2 } else { 1 };
    Check::Cgroups.unless(findings.collect(), format!("cgroup v{version}"))
}

/// Checks the clock. `cluster_now` is a server's time, in seconds since the epoch.
pub(super) fn check_clock(cluster_now: Option<i64>) -> Finding {
    if let Some(skew) = cluster_now
        .map(|now| unix_now() - now)
        .filter(|s| s.abs() > MAX_SKEW_SECS)
    {
        let message = format!("the clock differs by {skew:+} s from the server's");
        return if skew.abs() > FATAL_SKEW_SECS {
            Check::Clock.problem(message, SYNC_CLOCK)
        } else {
            Check::Clock.warning(message, SYNC_CLOCK)
        };
    }
    let synchronized = Command::new("timedatectl")
        .args(["show", "--value", "--property=NTPSynchronized"])
        .output();
    match synchronized
        .as_ref()
        .map(|output| output.stdout.trim_ascii())
    {
        Ok(b"yes") => Check::Clock.ok("synchronized"),
        Ok(b"no") => Check::Clock.warning("the clock is not synchronized", SYNC_CLOCK),
        _ if cluster_now.is_some() => Check::Clock.ok("agrees with the server's"),
        _ => Check::Clock.warning(
            "cannot tell whether the clock is synchronized, because timedatectl does not answer",
            "make sure that an NTP client runs on this machine or its host",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Severity;
    use super::*;

    #[test]
    fn missing_cgroup_controller_is_named() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(
            root.path().join("cgroup.controllers"),
            "cpuset cpu io pids\n",
        )
        .unwrap();
        let findings = check_cgroups(root.path());
        assert_eq!(findings.len(), 1);
        assert!(
            findings[0].remedy.contains("cgroup_enable=memory"),
            "{findings:?}"
        );
    }

    #[test]
    fn clock_skew_is_a_warning_and_then_a_problem() {
        let severity = |skew: i64| check_clock(Some(unix_now() + skew)).severity;
        assert_eq!(
            [severity(30), severity(-600)],
            [Severity::Warning, Severity::Problem]
        );
    }
}
