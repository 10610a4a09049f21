//! Lets the traffic of testbed nodes through the host's iptables firewall, such as ufw or Docker's.
//! A packet must pass every table, so the testbed's own nftables table cannot do that.

use std::process::Command;

use kontiki_machinery::cidr::IpFamily;

use super::exec::{TestbedError, output};
use super::plan::Plan;

fn iptables(family: IpFamily, args: &str) -> Result<String, TestbedError> {
    let program = match family {
        IpFamily::V4 => "iptables",
        IpFamily::V6 => "ip6tables",
    };
    output(Command::new(program).arg("-w").args(args.split(' ')))
}

/// Returns the rules of a chain. A host on which iptables does not work has none.
fn list(family: IpFamily, chain: &str) -> String {
    iptables(family, &format!("-S {chain}"))
        .inspect_err(|error| tracing::debug!(%error, chain, "cannot read an iptables chain"))
        .unwrap_or_default()
}

/// Inserts the rules that the chain lacks, if it denies by default.
fn accept(family: IpFamily, chain: &str, matches: &[String]) -> Result<(), TestbedError> {
    let rules = list(family, chain);
    let denies = ["DROP", "-j DROP", "-j REJECT"]
        .iter()
        .any(|verdict| rules.contains(&format!("{chain} {verdict}")));
    for selector in matches {
        let rule = format!("{chain} {selector} -j ACCEPT");
        if denies && iptables(family, &format!("-C {rule}")).is_err() {
            iptables(family, &format!("-I {rule}"))?;
        }
    }
    Ok(())
}

/// Lets nodes reach the host's address on their network, where the servers listen.
pub(super) fn allow_input(plan: &Plan) -> Result<(), TestbedError> {
    plan.network.families().into_iter().try_for_each(|family| {
        let selector = format!("-d {} -i {}", plan.host_ip(family), plan.uplink);
        accept(family, "INPUT", &[selector])
    })
}

/// Lets nodes open connections to other machines.
pub(super) fn allow_forwarding(plan: &Plan) -> Result<(), TestbedError> {
    let uplink = &plan.uplink;
    let matches = [
        format!("-i {uplink}"),
        format!("-o {uplink} -m conntrack --ctstate RELATED,ESTABLISHED"),
    ];
    accept(IpFamily::V4, "FORWARD", &matches)
}

/// Removes the testbed's rules. They are found by the uplink's name, because a plan for cleaning up
/// may have other addresses.
pub(super) fn remove_rules(plan: &Plan) -> Result<(), TestbedError> {
    let uplink = format!(" {} ", plan.uplink);
    for (family, chain) in [
        (IpFamily::V4, "FORWARD"),
        (IpFamily::V4, "INPUT"),
        (IpFamily::V6, "INPUT"),
    ] {
        let rules = list(family, chain);
        for rule in rules.lines().filter_map(|line| line.strip_prefix("-A ")) {
            if rule.contains(&uplink) && rule.ends_with("-j ACCEPT") {
                iptables(family, &format!("-D {rule}"))?;
            }
        }
    }
    Ok(())
}
