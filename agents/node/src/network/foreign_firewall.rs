//! Finds nftables firewalls that drop the traffic of pods. The agent cannot open them: a packet
//! must pass every table, and their owners replace them on each reload.

use anyhow::{Context as _, Result};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::proxy::syntax::Syntax;
use serde::Deserialize;

use crate::host::command::run;

/// A firewall that probably drops the traffic of pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingFirewall {
    pub description: String,
    /// The commands that let the traffic through.
    pub commands: Vec<String>,
}

#[derive(Deserialize)]
struct Listing {
    nftables: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    chain: Option<Chain>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Chain {
    family: String,
    table: String,
    name: String,
    hook: String,
    policy: String,
}

impl Chain {
    fn filters(&self, cidr: IpNet) -> bool {
        ["inet", Syntax::of(IpFamily::of_cidr(cidr)).ip].contains(&self.family.as_str())
    }

    fn sees_pod_traffic(&self) -> bool {
        // The agent opens the chains of iptables itself, and firewalld has its own commands.
        let is_iptables =
            self.table == "filter" && ["FORWARD", "INPUT"].contains(&self.name.as_str());
        let is_foreign =
            !is_iptables && self.table != "firewalld" && !self.table.starts_with("kontiki-");
        is_foreign && ["forward", "input"].contains(&self.hook.as_str())
    }

    fn accept_commands(&self, cidr: IpNet) -> Vec<String> {
        let Self {
            family,
            table,
            name,
            ..
        } = self;
        let ip = Syntax::of(IpFamily::of_cidr(cidr)).ip;
        let fields: &[&str] = if self.hook == "forward" {
            &["saddr", "daddr"]
        } else {
            &["saddr"]
        };
        let command =
            |field| format!("nft insert rule {family} {table} {name} {ip} {field} {cidr} accept");
        fields.iter().map(command).collect()
    }
}

/// Returns the firewalls that drop packets by default and have no rule for one of `cluster_cidrs`.
///
/// # Errors
/// Fails if the ruleset cannot be read.
pub async fn find_blocking_firewalls(cluster_cidrs: &[IpNet]) -> Result<Vec<BlockingFirewall>> {
    let listing = run("nft", &["--json", "list", "chains"], "").await?;
    let listing: Listing =
        serde_json::from_str(&listing).context("cannot parse the output of nft")?;
    let chains: Vec<Chain> = listing
        .nftables
        .into_iter()
        .filter_map(|entry| entry.chain)
        .collect();
    let mut found = Vec::new();
    let mut add = |description: String, commands: Vec<String>| {
        if !commands.is_empty() {
            found.push(BlockingFirewall {
                description,
                commands,
            });
        }
    };
    if chains.iter().any(|chain| chain.table == "firewalld") {
        let rules = run("nft", &["list", "table", "inet", "firewalld"], "").await?;
        let command = |cidr| {
            format!(
                "firewall-cmd --permanent --zone=trusted --add-source={cidr} && firewall-cmd --reload"
            )
        };
        let commands = unmentioned(cluster_cidrs, &rules).map(command).collect();
        add(
            "firewalld does not trust the pod network".to_owned(),
            commands,
        );
    }
    for chain in chains.iter().filter(|chain| chain.sees_pod_traffic()) {
        let Chain {
            family,
            table,
            name,
            ..
        } = chain;
        let rules = run("nft", &["list", "chain", family, table, name], "").await?;
        let reason = if chain.policy == "drop" {
            "has the policy drop"
        } else if rules.lines().any(denies_everything) {
            "has a rule that drops or rejects all packets"
        } else {
            continue;
        };
        let cidrs = unmentioned(cluster_cidrs, &rules).filter(|cidr| chain.filters(*cidr));
        add(
            format!("the nftables chain {family} {table} {name} {reason}"),
            cidrs.flat_map(|cidr| chain.accept_commands(cidr)).collect(),
        );
    }
    Ok(found)
}

/// Returns whether a rule, as printed by `nft list`, has no condition and drops or rejects.
fn denies_everything(rule: &str) -> bool {
    let words: Vec<&str> = rule
        .split_whitespace()
        .take_while(|word| *word != "comment")
        .collect();
    // These statements do not select packets.
    let is_unconditional = words
        .first()
        .is_some_and(|word| ["counter", "log", "drop", "reject"].contains(word));
    is_unconditional && words.iter().any(|word| ["drop", "reject"].contains(word))
}

fn unmentioned<'a>(cidrs: &'a [IpNet], rules: &'a str) -> impl Iterator<Item = IpNet> + 'a {
    cidrs
        .iter()
        .copied()
        .filter(|cidr| !rules.contains(&cidr.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn chains_that_drop_are_found_until_their_commands_have_been_run() {
        let firewall = "table inet fw {\n chain pass { type filter hook forward priority 0; policy drop; }\n\
            chain last { type filter hook input priority 0; ct state established accept; counter reject; }\n\
            chain open { type filter hook input priority 0; tcp dport 23 drop; }\n}\n";
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err()
            || run("nft", &["-f", "-"], firewall).await.is_err()
        {
            return kontiki_skip::skip("needs root and the nft command");
        }
        let cidrs = ["10.42.0.0/16", "fd00:42::/56"].map(|cidr| cidr.parse().unwrap());
        let found = find_blocking_firewalls(&cidrs).await.unwrap();
        assert_eq!(found.len(), 2);
        assert!(found[0].description.contains("inet fw pass"), "{found:?}");
        assert!(found[1].description.contains("inet fw last"), "{found:?}");
        for firewall in found {
            run("sh", &["-ec", &firewall.commands.join("\n")], "")
                .await
                .unwrap();
        }
        assert_eq!(find_blocking_firewalls(&cidrs).await.unwrap(), []);
    }
}
