//! The runtime's configuration of pod networks.

use std::io;
use std::path::Path;

use serde_json::{Value, json};

/// The file that the runtime reads; first in the order of names.
const CONFLIST: &str = "10-kontiki.conflist";
/// How the names of such files end.
const ENDINGS: [&str; 3] = ["conflist", "conf", "json"];

/// Pods are connected by CNI's `ptp` plugin. Addresses are remembered in a directory of this node's own: several nodes may share a machine.
fn conflist(addresses: &Path, cidr: &str) -> Value {
    json!({"cniVersion": "1.0.0", "name": "kontiki", "plugins": [
        {"type": "ptp", "ipMasq": false, "mtu": 1500, "ipam": {
            "type": "host-local", "ranges": [[{"subnet": cidr}]], "routes": [{"dst": "0.0.0.0/0"}], "dataDir": addresses,
        }},
        {"type": "bandwidth", "capabilities": {"bandwidth": true}},
        {"type": "portmap", "capabilities": {"portMappings": true}},
    ]})
}

/// Writes the file by a rename: the runtime must not read half of it. If somebody else configures the network, that is respected.
///
/// # Errors
/// Of the file system.
pub(super) fn write(dir: &Path, data_dir: &Path, cidr: &str) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let target = dir.join(CONFLIST);
    let is_network = |path: &Path| path.extension().is_some_and(|end| ENDINGS.iter().any(|known| end == *known));
    let others = crate::note::list(dir)?.iter().any(|path| *path != target && is_network(path));
    if others && !target.exists() {
        return Ok(());
    }
    let text = conflist(&data_dir.join("addresses"), cidr).to_string();
    if std::fs::read_to_string(&target).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let fresh = dir.join(".kontiki.tmp");
    std::fs::write(&fresh, text)?;
    std::fs::rename(fresh, target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_ours_unless_somebody_else_has_one() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let subnet = |cidr: &str| {
            write(dir, Path::new("/d"), cidr).unwrap();
            let text = std::fs::read_to_string(dir.join(CONFLIST)).ok()?;
            let value: Value = serde_json::from_str(&text).unwrap();
            value["plugins"][0]["ipam"]["ranges"][0][0]["subnet"].as_str().map(str::to_owned)
        };
        std::fs::write(dir.join("README"), "").unwrap();
        assert_eq!(subnet("10.244.1.0/24").as_deref(), Some("10.244.1.0/24"));
        for theirs in ["05-other.conflist", "05-other.conf", "05-other.json"] {
            std::fs::write(dir.join(theirs), "{}").unwrap();
            assert_eq!(subnet("10.244.2.0/24").as_deref(), Some("10.244.2.0/24"), "{theirs}: ours was there first");
            std::fs::remove_file(dir.join(CONFLIST)).unwrap();
            assert_eq!(subnet("10.244.2.0/24"), None, "{theirs}");
            std::fs::remove_file(dir.join(theirs)).unwrap();
            subnet("10.244.1.0/24");
        }
    }
}
