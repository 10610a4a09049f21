//! The cluster's data format version. It is raised when a server needs a newer format and every
//! member can read it, and cannot be lowered again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use kontiki_base::Revision;
use kontiki_base::format::{FORMAT_KEY, INITIAL_FORMAT, MAX_SUPPORTED_FORMAT};
use kontiki_base::kv::KvError;
use kontiki_proto::store::{MemberObservations, Silent};
use kontiki_store::service::Service;
use tokio::time::sleep;

use super::records::Records;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// One warning is logged per this many failed attempts.
const ATTEMPTS_PER_LOG: u32 = 10;

/// Returns the cluster's format from the local replica. Works without a leader.
pub(crate) async fn current_format(records: &Records) -> Result<u32, KvError> {
    Ok(records
        .list(FORMAT_KEY)
        .await?
        .pop()
        .map_or(INITIAL_FORMAT, |record| record.value))
}

pub(crate) fn ensure_readable(format: u32) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    ensure!(
        format <= MAX_SUPPORTED_FORMAT,
        "the cluster's data has format {format}, but version {version} reads only up to format \
         {MAX_SUPPORTED_FORMAT}: use a newer version"
    );
    Ok(())
}

/// Waits until a server may write the format `needed`, raising the cluster's format if necessary.
///
/// # Errors
/// The cluster uses a format that this binary cannot read.
pub async fn wait_for_format(store: &Arc<Service>, needed: u32) -> Result<()> {
    let records = Records(store.clone());
    for attempts in 1_u32.. {
        let format = current_format(&records).await?;
        ensure_readable(format)?;
        if format >= needed {
            break;
        }
        if let Err(error) = raise_format(&records, needed).await {
            if attempts.is_multiple_of(ATTEMPTS_PER_LOG) {
                tracing::warn!(
                    "the API server is waiting for data format {needed}, which its encryption \
                     settings require: {error:#}"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

pub(super) async fn raise_format(records: &Records, target: u32) -> Result<()> {
    // This linearizable read also brings the member list up to date.
    let stored = records.get::<u32>(FORMAT_KEY).await?;
    if stored.as_ref().is_none_or(|stored| stored.value < target) {
        let (observations, unreachable) = records.0.membership.observations(true).await;
        ensure_all_members_support(target, &observations, &unreachable)?;
        records
            .put(
                FORMAT_KEY,
                &target,
                stored.map_or(Revision::ZERO, |stored| stored.revision),
            )
            .await?;
        tracing::info!(
            format = target,
            "raised the cluster's data format; versions that cannot read it can no longer be \
             members"
        );
    }
    Ok(())
}

fn ensure_all_members_support(
    format: u32,
    observations: &[MemberObservations],
    unreachable: &[Silent],
) -> Result<()> {
    let outdated = observations
        .iter()
        .filter(|member| member.format.max(INITIAL_FORMAT) < format);
    let outdated = outdated.map(|member| {
        format!(
            "{} runs a version that cannot read this format (upgrade it)",
            member.name
        )
    });
    let unreachable = unreachable.iter().map(|member| {
        format!(
            "{} is unreachable (bring it back, or remove it)",
            member.name
        )
    });
    let blockers: Vec<_> = outdated.chain(unreachable).collect();
    if blockers.is_empty() {
        Ok(())
    } else {
        Err(anyhow!(blockers.join(", ")))
    }
}

/// Returns an error once the cluster uses a format that this binary cannot read. The check at
/// startup is not enough, because a member that has just joined learns the format later.
pub async fn wait_for_unsupported_format(store: &Arc<Service>) -> anyhow::Error {
    let records = Records(store.clone());
    loop {
        if let Ok(Err(error)) = current_format(&records).await.map(ensure_readable) {
            return error;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_needs_support_from_every_member() {
        let observations = [("new", 2), ("old", 0)].map(|(name, format)| MemberObservations {
            name: name.into(),
            format,
            ..Default::default()
        });
        let check = |observations, unreachable: &[Silent]| {
            ensure_all_members_support(2, observations, unreachable)
                .map_err(|error| error.to_string())
        };
        assert_eq!(check(&observations[..1], &[]), Ok(()));
        assert!(
            check(&observations, &[])
                .unwrap_err()
                .starts_with("old runs a version")
        );
        assert!(
            check(
                &observations[..1],
                &[Silent {
                    member_id: 3,
                    name: "off".into()
                }]
            )
            .unwrap_err()
            .starts_with("off is unreachable")
        );
    }
}
