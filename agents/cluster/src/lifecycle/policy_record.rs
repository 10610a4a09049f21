//! Keeps a description of the servers' access policy in the store. A backup lacks the settings
//! themselves, so a restore could otherwise drop them unnoticed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::records::{POLICY_KEY, Records};
use crate::config::policy::{Policy, PolicyValues};

const SYNC_INTERVAL: Duration = Duration::from_secs(5);

async fn publish(records: &Records, policy: &Policy) -> Result<()> {
    // With one writer, servers that differ do not take turns.
    if records.0.raft_status().leader_term().is_some() {
        let values = policy.read().await?;
        records.put_if_changed(POLICY_KEY, &values).await?;
    }
    Ok(())
}

/// Updates the record if this server is the leader.
pub async fn sync(records: &Records, policy: &Policy) {
    if let Err(error) = publish(records, policy).await {
        tracing::warn!("cannot record the access policy for backups; retrying: {error:#}");
    }
}

/// Keeps the record current, forever.
pub async fn run(records: &Records, policy: &Policy) {
    loop {
        tokio::time::sleep(SYNC_INTERVAL).await;
        sync(records, policy).await;
    }
}

/// Fails if `policy` differs from the `record` in a backup.
pub async fn check_restore(record: &[u8], policy: &Policy) -> Result<()> {
    let recorded: PolicyValues = serde_json::from_slice(record)
        .with_context(|| format!("the value of {POLICY_KEY} in the snapshot is invalid"))?;
    let own = policy.read().await?;
    let differences = recorded.iter().filter_map(|(name, theirs)| {
        let ours = own.get(name).map_or("none", String::as_str);
        (ours != theirs.as_str())
            .then(|| format!("\n  {name}: it uses {ours}, and they used {theirs}"))
    });
    let differences = String::from_iter(differences);
    ensure!(
        differences.is_empty(),
        "this server differs from the cluster's earlier servers in:{differences}\nAdd their \
         settings, and first copy the files that those name. To run the cluster with other \
         settings, add --ignore-preflight-errors settings"
    );
    Ok(())
}
