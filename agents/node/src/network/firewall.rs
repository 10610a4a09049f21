//! Masquerades traffic that leaves the pod network (nftables), and allows pod traffic through an
//! existing iptables firewall.
//!
//! A packet must pass every netfilter table, so a rule in Kontiki's table cannot accept what
//! another table drops. Docker sets the policy of `FORWARD` to DROP, and other firewalls end the
//! chain with a catch-all reject rule. Either would block traffic between pods on different nodes.
//! The accept rules are therefore added to that same chain, after the administrator's more specific
//! rules.

use kontiki_base::env::Env;
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::cluster_network::cidr_of_family;
use kontiki_model::proxy::syntax;
use kontiki_model::proxy::syntax::Syntax;

use crate::host::command::{CommandError, iptables, run, run_if_installed, run_nft};
use crate::host::netfilter::Canary;

/// Kontiki's nftables table for masquerading.
const TABLE: &str = "kontiki-node";
/// Kontiki's iptables chain that accepts pod traffic.
const CHAIN: &str = "KONTIKI-FORWARD";

/// Applies all rules, and returns the chains that show whether they are still in place. Idempotent.
///
/// # Errors
/// Returns the error of the command that failed.
pub(super) async fn apply(
    pod_cidrs: &[IpNet],
    cluster_cidrs: &[IpNet],
) -> Result<Vec<Canary>, CommandError> {
    let mut canaries = Vec::new();
    for &pod_cidr in pod_cidrs {
        let family = IpFamily::of_cidr(pod_cidr);
        let cluster_cidr = cidr_of_family(cluster_cidrs, family).unwrap_or(pod_cidr);
        let ruleset = masquerade_ruleset(pod_cidr, cluster_cidr);
        run_nft(&syntax::replace_table(family, TABLE, &ruleset)).await?;
        allow_forwarding(cluster_cidr).await?;
        canaries.push(Canary {
            family,
            table: TABLE,
            chain: "post",
        });
    }
    Ok(canaries)
}

/// Completes when an iptables firewall drops the traffic of pods again.
pub(super) async fn wait_until_closed(env: &dyn Env, applied: &[Canary]) {
    let families: Vec<IpFamily> = applied.iter().map(|canary| canary.family).collect();
    let is_closed = |rules: &str| jump_position(rules).is_some();
    crate::host::iptables::wait_until_closed(env, &families, "FORWARD", is_closed).await;
}

/// Returns the nftables ruleset that masquerades traffic leaving the cluster CIDR, because outside
/// hosts have no route to pods.
fn masquerade_ruleset(cidr: IpNet, cluster_cidr: IpNet) -> String {
    let ip = Syntax::of(IpFamily::of_cidr(cidr)).ip;
    format!(
        "table {ip} {TABLE} {{
  chain post {{
    type nat hook postrouting priority srcnat; policy accept;
    {ip} saddr {cidr} {ip} daddr != {cluster_cidr} masquerade
  }}
}}
"
    )
}

/// Accepts pod traffic in the `FORWARD` chain, if the chain would otherwise drop it.
async fn allow_forwarding(cluster_cidr: IpNet) -> Result<(), CommandError> {
    let iptables = iptables(IpFamily::of_cidr(cluster_cidr));
    let rules = match run_if_installed(iptables, &["-w", "-S", "FORWARD"], "").await {
        Ok(Some(rules)) => rules,
        // If iptables is not installed, there is no iptables firewall to open.
        Ok(None) => return Ok(()),
        // The kernel may lack iptables, so this must not keep the node from setting its routes. The
        // rules are checked again periodically.
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot read the FORWARD chain; a firewall may drop the traffic of pods"
            );
            return Ok(());
        }
    };
    let Some(position) = jump_position(&rules) else {
        return Ok(());
    };
    let chain = format!(
        "*filter\n:{CHAIN} - [0:0]\n-A {CHAIN} -s {cluster_cidr} -j ACCEPT\n-A {CHAIN} -d \
         {cluster_cidr} -j ACCEPT\nCOMMIT\n"
    );
    run(&format!("{iptables}-restore"), &["-w", "--noflush"], &chain).await?;
    if run(iptables, &["-w", "-C", "FORWARD", "-j", CHAIN], "")
        .await
        .is_ok()
    {
        run(iptables, &["-w", "-D", "FORWARD", "-j", CHAIN], "").await?;
    }
    run(
        iptables,
        &["-w", "-I", "FORWARD", &position.to_string(), "-j", CHAIN],
        "",
    )
    .await
    .map(drop)
}

/// Returns the 1-based position in `FORWARD`, as printed by `iptables -S`, at which to insert the
/// jump to [`CHAIN`]: before the first catch-all DROP or REJECT rule, or at the end if the policy
/// is DROP. Returns `None` if the jump is already early enough or is not needed.
fn jump_position(rules: &str) -> Option<usize> {
    let mut count = 0;
    let mut jump_index = None;
    let mut first_deny = None;
    for rule in rules
        .lines()
        .filter_map(|line| line.strip_prefix("-A FORWARD "))
    {
        if rule == format!("-j {CHAIN}") {
            jump_index = Some(count);
            continue;
        }
        let denies_all = rule
            .strip_prefix("-j ")
            .is_some_and(|target| matches!(target.split(' ').next(), Some("DROP" | "REJECT")));
        if denies_all && first_deny.is_none() {
            first_deny = Some(count);
        }
        count += 1;
    }
    let policy = rules
        .lines()
        .any(|line| line == "-P FORWARD DROP")
        .then_some(count);
    let wanted = first_deny.or(policy)?;
    (jump_index.is_none_or(|index| index > wanted)).then_some(wanted + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_is_inserted_before_the_first_catch_all_deny() {
        let jump_rule = format!("-A FORWARD -j {CHAIN}\n");
        let table = [
            ("-P FORWARD ACCEPT\n".to_owned(), None),
            (
                "-P FORWARD ACCEPT\n-A FORWARD -i eth1 -j DROP\n".to_owned(),
                None,
            ),
            ("-P FORWARD DROP\n".to_owned(), Some(1)),
            (
                "-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n-A FORWARD -j DOCKER-FORWARD\n"
                    .to_owned(),
                Some(3),
            ),
            (
                "-P FORWARD ACCEPT\n-A FORWARD -i eth1 -j DROP\n-A FORWARD -j REJECT \
                 --reject-with icmp-host-prohibited\n"
                    .to_owned(),
                Some(2),
            ),
            (
                format!("-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n{jump_rule}"),
                None,
            ),
            (
                format!("-P FORWARD DROP\n{jump_rule}-A FORWARD -j DOCKER-USER\n"),
                None,
            ),
            (
                format!("-P FORWARD ACCEPT\n-A FORWARD -j REJECT\n{jump_rule}"),
                Some(1),
            ),
        ];
        for (rules, expected) in table {
            assert_eq!(jump_position(&rules), expected, "{rules}");
        }
    }

    /// Runs in a new network namespace, which is destroyed with the test's thread.
    #[tokio::test]
    async fn apply_allows_pod_traffic_in_a_drop_policy_firewall() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err()
            || run("iptables", &["-w", "-P", "FORWARD", "DROP"], "")
                .await
                .is_err()
        {
            kontiki_skip::skip(
                "creating a network namespace with a firewall requires root and iptables",
            );
            return;
        }
        run(
            "iptables",
            &["-w", "-A", "FORWARD", "-i", "lo", "-j", "DROP"],
            "",
        )
        .await
        .unwrap();
        for _ in 0..2 {
            apply(
                &["10.244.1.0/24".parse().unwrap()],
                &["10.244.0.0/16".parse().unwrap()],
            )
            .await
            .unwrap();
            let rules = run("iptables", &["-w", "-S"], "").await.unwrap();
            let forward: Vec<&str> = rules
                .lines()
                .filter(|line| line.starts_with("-A"))
                .collect();
            assert_eq!(
                forward,
                [
                    "-A FORWARD -i lo -j DROP",
                    "-A FORWARD -j KONTIKI-FORWARD",
                    "-A KONTIKI-FORWARD -s 10.244.0.0/16 -j ACCEPT",
                    "-A KONTIKI-FORWARD -d 10.244.0.0/16 -j ACCEPT",
                ]
            );
        }
        assert!(
            run("nft", &["list", "table", "ip", TABLE], "")
                .await
                .unwrap()
                .contains("masquerade")
        );
    }
}
