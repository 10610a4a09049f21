//! Writes the CNI network configuration (conflist) for the container runtime.

use std::io;
use std::path::{Path, PathBuf};

use kontiki_machinery::cidr::{IpFamily, IpNet};
use serde_json::{Value, json};

/// Kontiki's file. The runtime uses the first file in lexical order.
pub const CONFLIST_FILE: &str = "10-kontiki.conflist";
/// File extensions of CNI configurations.
const CONFIG_EXTENSIONS: [&str; 3] = ["conflist", "conf", "json"];
/// The CNI plugins that the configuration uses.
pub const REQUIRED_PLUGINS: [&str; 4] = ["ptp", "host-local", "bandwidth", "portmap"];

/// The configurations in a CNI directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CniFiles {
    /// Whether Kontiki's file exists.
    pub has_own: bool,
    /// The first of the other files.
    pub foreign: Option<PathBuf>,
}

impl CniFiles {
    /// Lists a directory, which need not exist.
    ///
    /// # Errors
    /// Returns file system errors.
    pub fn read(dir: &Path) -> io::Result<Self> {
        let own = dir.join(CONFLIST_FILE);
        let is_config = |path: &PathBuf| {
            path.extension()
                .is_some_and(|extension| CONFIG_EXTENSIONS.iter().any(|known| extension == *known))
        };
        let files = crate::host::checkpoint::list(dir)?.into_iter();
        Ok(Self {
            has_own: own.exists(),
            foreign: files.filter(|path| *path != own && is_config(path)).min(),
        })
    }

    /// Returns the foreign file that the runtime would prefer to Kontiki's.
    pub fn overriding(&self) -> Option<&Path> {
        let comes_first = |path: &&Path| path.file_name() < Some(CONFLIST_FILE.as_ref());
        self.foreign.as_deref().filter(comes_first)
    }

    /// Returns the foreign file that the runtime uses now.
    pub fn active_foreign(&self) -> Option<&Path> {
        if self.has_own {
            self.overriding()
        } else {
            self.foreign.as_deref()
        }
    }
}

/// Returns the range of addresses for pods. The last address is the probe's. In IPv4 it is also the
/// broadcast address, which `host-local` leaves out anyway.
fn ipam_range(cidr: IpNet) -> Value {
    let mut range = json!({ "subnet": cidr.to_string() });
    if let IpNet::V6(cidr) = cidr {
        range["rangeEnd"] = json!(std::net::Ipv6Addr::from_bits(
            cidr.broadcast().to_bits() - 1
        ));
    }
    json!([range])
}

/// Attaches pods with the CNI `ptp` plugin. IP allocations are stored in a per-node directory,
/// because several nodes may share a host.
fn build_conflist(ipam_dir: &Path, cidrs: &[IpNet], mtu: u32) -> Value {
    let default_route =
        |cidr: &IpNet| json!({ "dst": format!("{}/0", IpFamily::of_cidr(*cidr).unspecified()) });
    json!({
        "cniVersion": "1.0.0",
        "name": "kontiki",
        "plugins": [
            {
                "type": "ptp",
                "ipMasq": false,
                "mtu": mtu,
                "ipam": {
                    "type": "host-local",
                    "ranges": cidrs.iter().copied().map(ipam_range).collect::<Value>(),
                    "routes": cidrs.iter().map(default_route).collect::<Value>(),
                    "dataDir": ipam_dir,
                },
            },
            { "type": "bandwidth", "capabilities": { "bandwidth": true } },
            { "type": "portmap", "capabilities": { "portMappings": true } },
        ],
    })
}

/// Writes the conflist atomically, so that the runtime never reads a partial file.
///
/// # Errors
/// Returns file system errors.
pub(super) fn write(dir: &Path, data_dir: &Path, cidrs: &[IpNet], mtu: u32) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let target = dir.join(CONFLIST_FILE);
    let text = build_conflist(&data_dir.join("addresses"), cidrs, mtu).to_string();
    if std::fs::read_to_string(&target).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let temp_path = dir.join(".kontiki.tmp");
    std::fs::write(&temp_path, text)?;
    std::fs::rename(temp_path, target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_file_is_active_if_it_comes_first_or_is_alone() {
        for (name, overrides) in [("10-flannel.conflist", true), ("87-podman.conf", false)] {
            let dir = tempfile::tempdir().unwrap();
            let is_active = || {
                CniFiles::read(dir.path())
                    .unwrap()
                    .active_foreign()
                    .is_some()
            };
            std::fs::write(dir.path().join("README"), "").unwrap();
            assert!(!is_active());
            std::fs::write(dir.path().join(name), "{}").unwrap();
            assert!(is_active(), "{name}");
            write(dir.path(), Path::new("/d"), &[], 1_450).unwrap();
            assert_eq!(is_active(), overrides, "{name}");
        }
    }

    #[test]
    fn conflist_has_a_range_and_a_route_per_family() {
        let cidrs = ["fd00:1::/120", "10.244.1.0/24"].map(|cidr| cidr.parse().unwrap());
        let plugin = &build_conflist(Path::new("/d"), &cidrs, 1_350)["plugins"][0];
        assert_eq!(plugin["mtu"], 1_350);
        assert_eq!(
            plugin["ipam"]["ranges"],
            json!([
                [{ "subnet": "fd00:1::/120", "rangeEnd": "fd00:1::fe" }],
                [{ "subnet": "10.244.1.0/24" }],
            ])
        );
        assert_eq!(
            plugin["ipam"]["routes"],
            json!([{"dst": "::/0"}, {"dst": "0.0.0.0/0"}])
        );
    }
}
