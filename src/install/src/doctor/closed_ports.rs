//! Finds the cluster's ports that an iptables firewall, such as ufw, keeps closed. Who may reach
//! them is the administrator's decision, so Kontiki does not open them.

use std::net::SocketAddr;
use std::process::Command;

use kontiki_machinery::cidr::IpFamily;

use super::report::{Check, Finding};
use kontiki_cluster::config::network::join_list;

/// Checks the TCP listeners that other machines and pods must reach.
pub(super) fn check(family: IpFamily, listeners: &[SocketAddr]) -> Option<Finding> {
    let iptables = match family {
        IpFamily::V4 => "iptables",
        IpFamily::V6 => "ip6tables",
    };
    // A server needs neither iptables nor root, and without them there are no rules to judge.
    let output = Command::new(iptables)
        .args(["-w", "5", "-S"])
        .output()
        .ok()?;
    check_rules(
        iptables,
        &String::from_utf8_lossy(&output.stdout),
        listeners,
    )
}

fn check_rules(iptables: &str, rules: &str, listeners: &[SocketAddr]) -> Option<Finding> {
    let denies = ["-P INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"]
        .iter()
        .any(|rule| rules.contains(rule));
    let closed: Vec<u16> = listeners
        .iter()
        .filter(|address| !address.ip().is_loopback())
        .map(SocketAddr::port)
        .filter(|port| !rules.lines().any(|rule| accepts(rule, *port)))
        .collect();
    if !denies || closed.is_empty() {
        return None;
    }
    let ports = join_list(closed);
    let command = if rules.contains("-A INPUT -j ufw") {
        format!("ufw allow {ports}/tcp")
    } else {
        format!("{iptables} -I INPUT -p tcp -m multiport --dports {ports} -j ACCEPT")
    };
    // Rules that name addresses or interfaces may admit the cluster, so this is not certain.
    Some(Check::Firewall.warning(
        format!("no firewall rule opens {ports}/TCP, so pods and other machines may not connect"),
        format!("admit the cluster's machines and pods, or admit everyone with:\n{command}"),
    ))
}

/// Returns whether a rule, as printed by `iptables -S`, accepts a TCP port by its number.
fn accepts(rule: &str, port: u16) -> bool {
    let includes_port = |range: &str| {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        first.parse().is_ok_and(|first: u16| first <= port)
            && last.parse().is_ok_and(|last: u16| port <= last)
    };
    let mut words = rule
        .split(' ')
        .skip_while(|word| !word.starts_with("--dport"));
    rule.contains(" -p tcp ")
        && rule.ends_with(" -j ACCEPT")
        && words
            .nth(1)
            .is_some_and(|list| list.split(',').any(includes_port))
}
