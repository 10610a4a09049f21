//! Finds nftables firewalls that drop the traffic of pods. The agent cannot open them: a packet
//! must pass every table, and their owners replace them on each reload.

use anyhow::{Context as _, Result};
use kontiki_control::proxy::syntax::Syntax;
use kontiki_machinery::cidr::{IpFamily, IpNet};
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

    fn drops_by_default(&self) -> bool {
        // The agent opens the chains of iptables itself.
        let is_iptables =
            self.table == "filter" && ["FORWARD", "INPUT"].contains(&self.name.as_str());
        self.policy == "drop" && ["forward", "input"].contains(&self.hook.as_str()) && !is_iptables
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
    for chain in chains.iter().filter(|chain| chain.drops_by_default()) {
        let Chain {
            family,
            table,
            name,
            ..
        } = chain;
        let rules = run("nft", &["list", "chain", family, table, name], "").await?;
        let cidrs = unmentioned(cluster_cidrs, &rules).filter(|cidr| chain.filters(*cidr));
        add(
            format!("the nftables chain {family} {table} {name} has the policy drop"),
            cidrs.flat_map(|cidr| chain.accept_commands(cidr)).collect(),
        );
    }
    Ok(found)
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
    async fn drop_policy_is_found_until_its_commands_have_been_run() {
        let firewall = "table inet fw {\n chain pass { type filter hook forward priority 0; policy drop; }\n}\n";
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err()
            || run("nft", &["-f", "-"], firewall).await.is_err()
        {
            return kontiki_skip::skip("needs root and the nft command");
        }
        let cidrs = ["10.42.0.0/16", "fd00:42::/56"].map(|cidr| cidr.parse().unwrap());
        let found = find_blocking_firewalls(&cidrs).await.unwrap();
        assert_eq!(found.len(), 1);
        assert!(found[0].description.contains("inet fw pass"), "{found:?}");
        run("sh", &["-ec", &found[0].commands.join("\n")], "")
            .await
            .unwrap();
        assert_eq!(find_blocking_firewalls(&cidrs).await.unwrap(), []);
    }
}
