//! Outbound NAT for testbed nodes: the host forwards and masquerades the external traffic of nodes
//! and pods.
//!
//! Inbound connections are dropped. Packets to pod, Service or link-local addresses never leave the
//! host. IPv6 is not forwarded, because that can be enabled only for the whole host.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_cluster::host::file_lock;
use kontiki_machinery::cidr::IpFamily;
use nix::errno::Errno;

use super::exec::{TestbedError, output, with_path};
use super::plan::Plan;
use crate::host::routes::{self, HostRoute};

const DEVICE_SYSCTLS: &str = "/proc/sys/net/ipv4/conf";
const LINK_LOCAL: &str = "169.254.0.0/16";
/// Name suffix of the host interfaces that lead to testbeds.
const UPLINK_SUFFIX: &str = "-up";
/// Name suffix of the testbeds' nftables tables.
const TABLE_SUFFIX: &str = "-out";

fn table_name(plan: &Plan) -> String {
    format!("{}{TABLE_SUFFIX}", plan.prefix)
}

/// Returns the path of a device's IPv4 forwarding sysctl. Writing the sysctl of the pseudo-device
/// `all` overwrites the setting of every device.
fn forwarding_sysctl(device: &str) -> PathBuf {
    Path::new(DEVICE_SYSCTLS).join(device).join("forwarding")
}

/// Keeps a testbed that stops from switching forwarding off after another has found it on.
fn lock_forwarding() -> Result<File, TestbedError> {
    let locked = File::open(DEVICE_SYSCTLS)
        .and_then(|dir| file_lock::wait_for(|| dir.try_lock()).map(|()| dir));
    with_path(DEVICE_SYSCTLS, locked)
}

fn is_forwarding(device: &str) -> bool {
    std::fs::read_to_string(forwarding_sysctl(device)).is_ok_and(|text| text.trim() == "1")
}

/// Switches forwarding on or off for a device. Devices of containers and VPNs come and go, so one
/// that has disappeared is not an error.
fn set_forwarding(device: &str, enabled: bool) -> Result<(), TestbedError> {
    match std::fs::write(forwarding_sysctl(device), if enabled { "1" } else { "0" }) {
        Err(error)
            if error.kind() == ErrorKind::NotFound
                || error.raw_os_error() == Some(Errno::ENODEV as i32) =>
        {
            Ok(())
        }
        written => with_path(forwarding_sysctl(device), written),
    }
}

/// Returns the devices of these routes, except loopback and testbed uplinks.
fn external_devices(routes: Vec<HostRoute>) -> BTreeSet<String> {
    routes
        .into_iter()
        .flat_map(|route| route.devices)
        .filter(|device| device != "lo" && !device.ends_with(UPLINK_SUFFIX))
        .collect()
}

/// Enables outbound NAT, replacing any earlier rules of this testbed.
pub(super) fn enable(plan: &Plan) -> Result<(), TestbedError> {
    for node in &plan.nodes {
        super::network::set_default_routes(plan, node)?;
    }
    let devices = external_devices(routes::list().map_err(TestbedError::Routes)?);
    let _lock = lock_forwarding()?;
    nft(&render_ruleset(plan, &devices, is_forwarding("all")))?;
    // Enable forwarding only on these devices. The host-wide setting belongs to the host's
    // administrator.
    for device in devices
        .iter()
        .chain([&plan.uplink])
        .filter(|device| !is_forwarding(device))
    {
        set_forwarding(device, true)?;
    }
    super::firewall::allow_forwarding(plan)
}

/// Returns whether the testbed's nftables table exists. Returns false without `nft`, or without the
/// privileges to use it.
pub(super) fn is_enabled(plan: &Plan) -> bool {
    nft(&format!("list table ip {}", table_name(plan))).is_ok()
}

/// Disables outbound NAT. Succeeds if it is not enabled.
pub(super) fn disable(plan: &Plan) -> Result<(), TestbedError> {
    let table = table_name(plan);
    nft(&format!("table ip {table}\ndelete table ip {table}\n"))?;
    let _lock = lock_forwarding()?;
    // Other clusters on this host may still need forwarding.
    let tables = output(Command::new("nft").args(["list", "tables", "ip"]))?;
    let in_use_by_others = tables
        .lines()
        .any(|line| line.starts_with("table ip kt") && line.ends_with(TABLE_SUFFIX));
    if !in_use_by_others && !is_forwarding("all") {
        for device in external_devices(routes::list().map_err(TestbedError::Routes)?) {
            set_forwarding(&device, false)?;
        }
    }
    Ok(())
}

fn render_ruleset(plan: &Plan, devices: &BTreeSet<String>, is_router: bool) -> String {
    let table = table_name(plan);
    let uplink = &plan.uplink;
    let network = plan.host_address;
    let cluster_ranges: String = plan
        .network
        .all_cidrs()
        .filter(|cidr| IpFamily::of_cidr(*cidr) == IpFamily::V4)
        .map(|cidr| format!("{cidr}, "))
        .collect();
    let names: Vec<String> = devices
        .iter()
        .map(|device| format!("\"{device}\""))
        .collect();
    let names = names.join(", ");
    // A host that was not a router must not start forwarding between its external devices.
    let transit_rule = if is_router || names.is_empty() {
        String::new()
    } else {
        format!("    iifname {{ {names} }} oifname {{ {names} }} drop\n")
    };
    format!(
        "table ip {table}
delete table ip {table}
table ip {table} {{
  chain forward {{
    type filter hook forward priority filter; policy accept;
    iifname \"{uplink}\" ip daddr {{ {cluster_ranges}{LINK_LOCAL} }} reject with icmp type admin-prohibited
    iifname != \"{uplink}\" oifname \"{uplink}\" ct state new drop
{transit_rule}  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    ip saddr {network}/24 oifname != \"{uplink}\" masquerade
  }}
}}
"
    )
}

/// Applies a ruleset. It is passed as one argument, and so applied as one transaction.
fn nft(text: &str) -> Result<(), TestbedError> {
    output(Command::new("nft").arg(text)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ruleset_does_not_turn_host_into_router() {
        let routes = vec![
            HostRoute::new("0.0.0.0/0", "eth0"),
            HostRoute::new("10.240.7.0/24", "kt010203-up"),
            HostRoute::new("192.0.2.0/24", "eth0"),
        ];
        let devices = external_devices(routes);
        assert_eq!(devices, BTreeSet::from(["eth0".to_owned()]));
        let plan = Plan::new(Path::new("/tmp/kontiki-out"), 1, &[]).unwrap();
        let transit_rule = "iifname { \"eth0\" } oifname { \"eth0\" } drop";
        for is_router in [false, true] {
            assert_eq!(
                render_ruleset(&plan, &devices, is_router).contains(transit_rule),
                !is_router
            );
        }
    }

    #[test]
    fn forwarding_of_a_device_that_has_disappeared_is_not_an_error() {
        set_forwarding("kt-no-device", false).unwrap();
    }
}
