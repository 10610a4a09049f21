//! Has a table of the kernel as it should be.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_control::proxy::{Update, policies, rules};
use tokio::sync::{Notify, watch};

use super::flows;
use crate::NodeConfig;
use crate::tool::run;

/// Wait after a change: one write often changes several objects.
const GATHER: Duration = Duration::from_millis(5);
/// Pause after the rules were refused.
const RETRY: Duration = Duration::from_secs(5);
/// The table is looked for this often: firewalls that are started anew flush it.
const LOOK: Duration = Duration::from_secs(60);

/// Why the kernel does not have the latest rules, by what they are for.
pub(crate) type Refusals = watch::Sender<BTreeMap<&'static str, String>>;

/// Who says what a table must be.
pub(super) trait Author {
    /// Notified of every change.
    fn changed(&self) -> &Notify;

    /// What `nft` must be told: everything, or what has changed since the last time. `None`: it is not known yet.
    fn update(&self, whole: bool) -> Option<Update>;

    /// The kernel has the last update.
    fn done(&self) {}

    /// The table and one of its chains, if there must be a table.
    fn chain(&self) -> Option<(&'static str, &'static str)>;
}

/// Tells the kernel of every change, for ever. The first time, and after something went wrong, the whole table is replaced, in one step.
pub(super) async fn keep(config: &NodeConfig, author: &impl Author, what: &'static str, refusals: &Refusals) {
    let mut whole = true;
    loop {
        if let Some(update) = author.update(whole) {
            if let Err(error) = apply(&update).await {
                tracing::warn!(node = %config.name, %error, "packet rules cannot be set: the node goes on with those that it has");
                // The lines after the first quote the rule, which may be long.
                refusals.send_modify(|all| drop(all.insert(what, error.lines().next().unwrap_or_default().to_owned())));
                whole = true;
                config.env.sleep(RETRY).await;
                continue;
            }
            whole = false;
            refusals.send_if_modified(|all| all.remove(what).is_some());
            author.done();
        }
        tokio::select! {
            () = author.changed().notified() => config.env.sleep(GATHER).await,
            () = config.env.sleep(LOOK) => whole = is_lost(author).await,
        }
    }
}

/// Takes away what an earlier agent left: it would stand in the way of whoever does the work now.
pub(super) async fn remove(config: &NodeConfig) {
    let text: String = [rules::TABLE, policies::TABLE].map(|table| format!("table ip {table}\ndelete table ip {table}\n")).concat();
    while let Err(error) = run("nft", &["-f", "-"], &text).await {
        tracing::warn!(node = %config.name, %error, "packet rules of an earlier agent may still be there");
        config.env.sleep(RETRY).await;
    }
}

/// Carries out an update.
pub(super) async fn apply(update: &Update) -> Result<(), String> {
    if !update.text.is_empty() {
        run("nft", &["-f", "-"], &update.text).await?;
    }
    if update.has_flows()
        && let Err(error) = flows::forget(|door, endpoint| update.ends(door, endpoint)).await
    {
        // They end by themselves when their client rests for two minutes.
        tracing::warn!(%error, "UDP flows to endpoints that are gone cannot be ended");
    }
    Ok(())
}

async fn is_lost(author: &impl Author) -> bool {
    match author.chain() {
        Some((table, chain)) => run("nft", &["--terse", "list", "chain", "ip", table, chain], "").await.is_err(),
        None => false,
    }
}
