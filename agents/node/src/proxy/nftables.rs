//! Keeps an nftables table in sync with its [`RuleSource`].

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::{Update, policies, rules, syntax};
use tokio::sync::{Notify, watch};

use crate::config::NodeConfig;
use crate::dns;
use crate::host::command::{CommandError, run_nft};
use crate::host::conntrack;
use crate::host::netfilter::{Canary, wait_for_flush};

/// Delay after a change, to batch updates: one write often changes several objects.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(5);
/// Delay before retrying after `nft` failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The latest error of each table that is out of date, keyed by the table's purpose, such as
/// `IPv4 Services`.
pub(crate) type RuleSyncErrors = watch::Sender<BTreeMap<String, String>>;

/// Generates the desired contents of an nftables table.
pub(super) trait RuleSource {
    fn family(&self) -> IpFamily;

    /// Returns the [`Notify`] that is signalled on every change.
    fn changed(&self) -> &Notify;

    /// Returns the `nft` commands to run: the whole table if `full_sync` is set, otherwise the
    /// changes since the last call. Returns `None` while the desired state is not known yet.
    fn next_update(&self, full_sync: bool) -> Option<Update>;

    /// Called after the kernel has accepted the last update.
    fn on_applied(&self) {}

    /// Returns the table and one of its chains, which is used to detect a flush. Returns `None` if
    /// no table is needed.
    fn canary_chain(&self) -> Option<(&'static str, &'static str)>;
}

/// Applies every change to the kernel. The first sync, and any sync after a failure, replaces the
/// whole table. Never returns.
pub(super) async fn run_sync_loop(
    config: &NodeConfig,
    source: &impl RuleSource,
    purpose: &'static str,
    sync_errors: &RuleSyncErrors,
) {
    let family = source.family();
    let purpose = format!("{family} {purpose}");
    let mut full_sync = true;
    let mut canary = None;
    loop {
        if let Some(update) = source.next_update(full_sync) {
            let chain = source.canary_chain();
            if let Err(error) = apply(family, &update).await {
                tracing::warn!(
                    node = %config.name,
                    %error,
                    "cannot apply nftables rules; keeping the current rules and retrying"
                );
                // The lines after the first quote the rule, which may be long.
                let message = error.to_string();
                let first_line = message.lines().next().unwrap_or_default();
                sync_errors.send_modify(|errors| {
                    drop(errors.insert(purpose.clone(), first_line.to_owned()))
                });
                full_sync = true;
                config.env.sleep(RETRY_DELAY).await;
                continue;
            }
            full_sync = false;
            sync_errors.send_if_modified(|errors| errors.remove(&purpose).is_some());
            source.on_applied();
            canary = chain.map(|(table, chain)| Canary {
                family,
                table,
                chain,
            });
        }
        tokio::select! {
            () = source.changed().notified() => config.env.sleep(DEBOUNCE_DELAY).await,
            () = wait_for_flush(config.env.as_ref(), canary.as_slice()) => {
                full_sync = true;
                canary = None;
            }
        }
    }
}

/// Deletes the tables left by a previous agent, which would interfere with an external proxy.
pub(super) async fn delete_tables(config: &NodeConfig) {
    let delete_both = |family| {
        [rules::TABLE, policies::TABLE].map(|table| syntax::delete_replaced_table(family, table))
    };
    let script: String = config
        .network
        .cluster
        .families()
        .into_iter()
        .flat_map(delete_both)
        .collect();
    while let Err(error) = run_nft(&script).await {
        tracing::warn!(
            node = %config.name,
            %error,
            "cannot delete the nftables rules of a previous agent; retrying"
        );
        config.env.sleep(RETRY_DELAY).await;
    }
}

/// Runs an update's `nft` commands, then deletes the conntrack entries that it made stale.
pub(super) async fn apply(family: IpFamily, update: &Update) -> Result<(), CommandError> {
    run_nft(&update.text).await?;
    if update.needs_conntrack_cleanup()
        && let Err(error) = conntrack::delete_udp_entries(family, |service_addr, endpoint| {
            endpoint.ip() != dns::listen_address(family).ip()
                && update.is_stale_flow(service_addr, endpoint)
        })
        .await
    {
        // The entries expire on their own once their client has been idle for two minutes.
        tracing::warn!(%error, "cannot delete the UDP conntrack entries of removed endpoints");
    }
    Ok(())
}
