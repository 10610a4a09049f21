//! Routes to the pods of other nodes, over the network that the nodes share.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::tool::run;

/// Marks our routes in the kernel's table, so that others' are left alone.
const ROUTE_PROTOCOL: &str = "76";

/// Range of pods and address of other nodes, by name.
pub(super) type Ways = BTreeMap<String, (String, String)>;

/// Pod range and address of a node, if both are known.
pub(super) fn way(node: &Value) -> Option<(String, String)> {
    let cidr = node["spec"]["podCIDR"].as_str()?;
    let addresses = node["status"]["addresses"].as_array()?;
    let internal = addresses.iter().find(|a| a["type"] == "InternalIP")?;
    Some((cidr.to_owned(), internal["address"].as_str()?.to_owned()))
}

/// Adds what is missing and removes what is too much. False if something was refused.
pub(super) async fn set(ways: &Ways) -> bool {
    let mut settled = true;
    for (name, (cidr, address)) in ways {
        if let Err(error) = run("ip", &["route", "replace", cidr, "via", address, "proto", ROUTE_PROTOCOL], "").await {
            tracing::warn!(node = %name, %error, "no route to the pods of a node");
            settled = false;
        }
    }
    let present = run("ip", &["-4", "route", "show", "proto", ROUTE_PROTOCOL], "").await.unwrap_or_default();
    for cidr in present.lines().filter_map(|line| line.split(' ').next()).filter(|c| !ways.values().any(|(cidr, _)| cidr == c)) {
        settled &= run("ip", &["route", "del", cidr, "proto", ROUTE_PROTOCOL], "").await.is_ok();
    }
    settled
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_way_needs_range_and_address() {
        let node = json!({"spec": {"podCIDR": "10.244.1.0/24"}, "status": {"addresses": [{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": "10.0.0.1"}]}});
        assert_eq!(way(&node), Some(("10.244.1.0/24".into(), "10.0.0.1".into())));
        assert_eq!(way(&json!({"spec": {}, "status": node["status"]})), None);
    }
}
