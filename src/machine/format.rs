//! The format of the cluster's data: raised when a server needs it and every member reads it. From then on there is no way back.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use kontiki_base::Revision;
use kontiki_base::format::{FIRST, KEY, KNOWN};
use kontiki_base::kv::KvError;
use kontiki_proto::store::{MemberObservations, Silent};
use kontiki_store::service::Service;
use tokio::time::sleep;

use super::records::Records;

const LOOK: Duration = Duration::from_millis(500);
/// Of attempts that fail, one in so many is logged.
const SAY_EVERY: u32 = 10;

/// As this member has it: it needs no leader.
pub(super) async fn in_use(records: &Records) -> Result<u32, KvError> {
    Ok(records.list(KEY).await?.pop().map_or(FIRST, |found| found.value))
}

pub(super) fn readable(format: u32) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    ensure!(format <= KNOWN, "the cluster's data has format {format}, and version {version} reads up to {KNOWN}: use a later program");
    Ok(())
}

/// Returns when a server may write the format `needed`.
///
/// # Errors
/// The cluster has one that this program does not read.
pub(crate) async fn admit(store: &Arc<Service>, needed: u32) -> Result<()> {
    let records = Records(store.clone());
    for attempts in 1_u32.. {
        let format = in_use(&records).await?;
        readable(format)?;
        if format >= needed {
            break;
        }
        if let Err(why) = raise(&records, needed).await {
            if attempts.is_multiple_of(SAY_EVERY) {
                tracing::warn!("the API waits, since encryption at rest needs format {needed}: {why:#}");
            }
            sleep(LOOK).await;
        }
    }
    Ok(())
}

async fn raise(records: &Records, to: u32) -> Result<()> {
    // This read has also brought the list of members up to date.
    let stored = records.get::<u32>(KEY).await?;
    if stored.as_ref().is_none_or(|stored| stored.value < to) {
        let (told, silent) = records.0.roster.observations(true).await;
        all_read(to, &told, &silent)?;
        records.put(KEY, &to, stored.map_or(Revision::ZERO, |stored| stored.revision)).await?;
        tracing::info!(format = to, "the upgrade is final: earlier programs cannot be members any more");
    }
    Ok(())
}

fn all_read(format: u32, told: &[MemberObservations], silent: &[Silent]) -> Result<()> {
    let earlier = told.iter().filter(|member| member.format.max(FIRST) < format);
    let earlier = earlier.map(|member| format!("{} runs a program that cannot read it (upgrade it)", member.name));
    let silent = silent.iter().map(|member| format!("{} does not answer (bring it back, or remove it)", member.name));
    let obstacles: Vec<_> = earlier.chain(silent).collect();
    if obstacles.is_empty() { Ok(()) } else { Err(anyhow!(obstacles.join(", "))) }
}

/// Returns when this program must stop: one that has just joined learns the format late.
pub(crate) async fn outgrown(store: &Arc<Service>) -> anyhow::Error {
    let records = Records(store.clone());
    loop {
        if let Ok(Err(error)) = in_use(&records).await.map(readable) {
            return error;
        }
        sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_must_say_that_it_reads_the_format() {
        let told = [("new", 2), ("old", 0)].map(|(name, format)| MemberObservations { name: name.into(), format, ..Default::default() });
        let said = |told, silent: &[Silent]| all_read(2, told, silent).map_err(|error| error.to_string());
        assert_eq!(said(&told[..1], &[]), Ok(()));
        assert!(said(&told, &[]).unwrap_err().starts_with("old runs a program"));
        assert!(said(&told[..1], &[Silent { member_id: 3, name: "off".into() }]).unwrap_err().starts_with("off does not answer"));
    }
}
