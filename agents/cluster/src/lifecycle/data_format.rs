//! The cluster's data format version. It is raised when a server needs a newer format and every
//! member can read it, and cannot be lowered again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use kontiki_base::format::{FORMAT_KEY, INITIAL_FORMAT, MAX_SUPPORTED_FORMAT};
use kontiki_base::kv::KvError;
use kontiki_base::{Revision, mutant};
use kontiki_proto::machine::Binary;
use kontiki_proto::store::{MemberObservations, Silent};
use kontiki_store::service::Service;
use prost::Message as _;
use tokio::time::sleep;

use super::records::{BINARIES_PREFIX, Records, binary_key, is_on_trial};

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
        // A starting server has not reported its binary yet, and would wait for itself.
        if let Err(error) = raise_format(&records, needed, &BTreeMap::new()).await {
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

/// Raises the format of a running cluster, which makes its last upgrade final.
pub(super) async fn finalize(records: &Records, target: u32) -> Result<()> {
    records.0.reader.read_barrier().await?;
    let mut reported = BTreeMap::new();
    for stored in records.list_bytes(BINARIES_PREFIX).await? {
        if let Some(name) = stored.key.strip_prefix(&binary_key("server", "")) {
            reported.insert(name.to_owned(), stored.decode(Binary::decode)?.value);
        }
    }
    raise_format(records, target, &reported).await
}

async fn raise_format(
    records: &Records,
    target: u32,
    reported: &BTreeMap<String, Binary>,
) -> Result<()> {
    // This linearizable read also brings the member list up to date.
    let stored = records.get::<u32>(FORMAT_KEY).await?;
    if stored.as_ref().is_none_or(|stored| stored.value < target) {
        let (observations, unreachable) = records.0.membership.observations(true).await;
        check_format_change(target, &observations, &unreachable, reported)?;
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

/// Fails unless every member reads `format`, and cannot be rolled back to a binary that may not.
/// `reported` has the binary that each member has reported, by name.
pub fn check_format_change(
    format: u32,
    observations: &[MemberObservations],
    unreachable: &[Silent],
    reported: &BTreeMap<String, Binary>,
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
    // A member reports its new binary only when that has passed its trial.
    let may_roll_back = |member: &&MemberObservations| {
        let running = member.vitals.as_ref().map(|vitals| &vitals.version);
        let binary = reported.get(&member.name);
        binary.is_some_and(|binary| is_on_trial(binary) || running != Some(&binary.version))
    };
    // Mutant M125: the format is raised during the trial of the last member.
    let on_trial = observations
        .iter()
        .filter(|member| mutant!("M125", may_roll_back(member), false));
    let on_trial = on_trial.map(|member| {
        format!(
            "{} can still be rolled back (see `kontiki upgrade status`)",
            member.name
        )
    });
    let blockers: Vec<_> = outdated.chain(unreachable).chain(on_trial).collect();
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
    fn format_waits_for_the_end_of_a_trial() {
        let member = [MemberObservations {
            name: "c1".into(),
            format: 4,
            vitals: Some(kontiki_proto::store::Vitals {
                version: "0.5.0".into(),
                ..Default::default()
            }),
            ..Default::default()
        }];
        let reports = [
            ("0.4.0", ""),
            ("0.5.0", super::super::records::ON_TRIAL),
            ("0.5.0", ""),
        ];
        let is_allowed = reports.map(|(version, obstacle)| {
            let binary = Binary {
                version: version.into(),
                obstacle: obstacle.into(),
                ..Binary::default()
            };
            check_format_change(4, &member, &[], &[("c1".into(), binary)].into()).is_ok()
        });
        assert_eq!(is_allowed, [false, false, true]);
    }

    #[test]
    fn format_needs_support_from_every_member() {
        let observations = [("new", 2), ("old", 0)].map(|(name, format)| MemberObservations {
            name: name.into(),
            format,
            ..Default::default()
        });
        let check = |observations, unreachable: &[Silent]| {
            check_format_change(2, observations, unreachable, &BTreeMap::new())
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
