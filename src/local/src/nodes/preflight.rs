//! Checks that the host has everything that testbed nodes need.

use std::path::{Path, PathBuf};

/// A requirement that the host does not meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Requirement {
    pub(crate) name: String,
    /// How to install or enable it.
    pub(crate) remedy: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.0.iter().map(|n| format!("missing {}: {}", n.name, n.remedy)).collect::<Vec<_>>().join("\n"))]
pub struct MissingRequirements(pub(crate) Vec<Requirement>);

/// Each required binary with the Debian package that provides it.
const REQUIRED_BINARIES: &[(&str, &str)] = &[
    ("ip", "iproute2"),
    ("nsenter", "util-linux"),
    ("unshare", "util-linux"),
    ("setsid", "util-linux"),
    ("mount", "mount"),
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
    ("nft", "nftables"),
    ("iptables", "iptables"),
];

/// CNI plugins that the agents' network configuration uses.
const CNI_PLUGINS: &[&str] = &["ptp", "host-local", "loopback", "portmap", "bandwidth"];

/// Where distributions put CNI plugins.
const CNI_PLUGIN_DIRS: &[&str] = &["/usr/lib/cni", "/opt/cni/bin", "/usr/libexec/cni"];

/// Directories that should be in root's `PATH`, but often are not in containers.
const FALLBACK_BINARY_DIRS: &[&str] = &[
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];

/// Searches `PATH` and the fallback directories for a binary.
pub(super) fn find_binary(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(FALLBACK_BINARY_DIRS.iter().map(PathBuf::from));
    dirs.map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Returns the first directory that has all required CNI plugins.
pub(super) fn find_cni_plugins() -> Option<&'static Path> {
    CNI_PLUGIN_DIRS
        .iter()
        .map(Path::new)
        .find(|dir| CNI_PLUGINS.iter().all(|p| dir.join(p).is_file()))
}

/// Checks that testbed nodes can be created on this host.
///
/// # Errors
/// All unmet requirements, each with its remedy.
pub fn preflight() -> Result<(), MissingRequirements> {
    let mut missing = Vec::new();
    if !nix::unistd::geteuid().is_root() {
        missing.push(Requirement {
            name: "root privileges".into(),
            remedy: "namespaces, mounts and cgroups require them; run with sudo, or use simulated \
                 nodes"
                .into(),
        });
    }
    for (binary, package) in REQUIRED_BINARIES {
        if find_binary(binary).is_none() {
            missing.push(Requirement {
                name: format!("the {binary} binary"),
                remedy: format!("apt-get install {package}"),
            });
        }
    }
    if find_cni_plugins().is_none() {
        let name = format!("CNI plugins ({})", CNI_PLUGINS.join(", "));
        missing.push(Requirement {
            name,
            remedy: "apt-get install containernetworking-plugins".into(),
        });
    }
    if super::cgroup::unified_mount().is_none() {
        missing.push(Requirement {
            name: "a cgroup2 hierarchy".into(),
            remedy: "mount -t cgroup2 none /sys/fs/cgroup/unified".into(),
        });
    }
    if missing.is_empty() {
        Ok(())
    } else {
        Err(MissingRequirements(missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_requirement_includes_remedy() {
        let missing = MissingRequirements(vec![Requirement {
            name: "the x binary".into(),
            remedy: "apt-get install x".into(),
        }]);
        assert_eq!(
            missing.to_string(),
            "missing the x binary: apt-get install x"
        );
        assert!(find_binary("sh").is_some() && find_binary("no-such-program").is_none());
    }
}
