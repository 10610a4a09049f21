//! The oldest version with which this one can share a cluster.
//!
//! The limit is for processes that run at the same time. The data of any release opens, so a single
//! server, or a cluster that is stopped as a whole, can skip versions.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow};
use kontiki_base::format::ENCRYPTED_CA_KEYS_FORMAT;
use kontiki_proto::store::MemberObservations;
use kontiki_store::service::Service;
use semver::Version;
use tokio::time::timeout;

use crate::lifecycle::records::{Records, SERVERS_PREFIX, ServerRecord, server_key};

pub(super) const OLDEST_PEER: Version = Version::new(0, 4, 0);
/// The newest data format that [`OLDEST_PEER`] reads, and that no version before it does.
const OLDEST_PEER_FORMAT: u32 = ENCRYPTED_CA_KEYS_FORMAT;
/// How long a starting server waits for its store to load the membership. A new member has none.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_millis(200);

/// An unknown version is not too old.
fn is_too_old(version: &str) -> bool {
    Version::parse(version).is_ok_and(|version| version < OLDEST_PEER)
}

/// Returns the error for a machine that is too old. `cause` names it.
fn too_old(cause: &str) -> Error {
    anyhow!(
        "{cause}, and a running cluster can be upgraded only from {OLDEST_PEER} or later. Nothing \
         was changed. Upgrade all machines to {OLDEST_PEER} first, or restore the cluster's backup \
         with this version"
    )
}

/// Returns the error for a machine that shows by its responses that it is too old.
pub fn predates_oldest_peer(name: &str) -> Error {
    too_old(&format!("{name} runs a version before {OLDEST_PEER}"))
}

/// Fails if a machine is too old. Takes the name and the version of each.
pub(super) fn check<'a>(machines: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<()> {
    match machines
        .into_iter()
        .find(|(_, version)| is_too_old(version))
    {
        Some((name, version)) => Err(too_old(&format!("{name} runs {version}"))),
        None => Ok(()),
    }
}

fn check_member(member: &MemberObservations) -> Result<()> {
    match &member.vitals {
        Some(vitals) => check([(member.name.as_str(), vitals.version.as_str())]),
        None if member.format < OLDEST_PEER_FORMAT => Err(predates_oldest_peer(&member.name)),
        None => Ok(()),
    }
}

pub(super) fn check_observed(members: &[MemberObservations]) -> Result<()> {
    members.iter().try_for_each(check_member)
}

/// Decides whether a server that last served with `last_version` may start beside `peer`.
///
/// Once the server has been upgraded, a member that is too old was left behind, for example because
/// it was off. It must not keep the rest of the cluster down.
fn check_peer(peer: &MemberObservations, last_version: Option<&str>) -> Result<()> {
    let name = &peer.name;
    let last_version = last_version.and_then(|version| Version::parse(version).ok());
    let checked = check_member(peer);
    if checked.is_err() && last_version.is_some_and(|version| version >= OLDEST_PEER) {
        tracing::error!(
            "the member {name} runs a version before {OLDEST_PEER}, which cannot share a cluster \
             with this one: stop {name} and replace its binary"
        );
        return Ok(());
    }
    checked.with_context(|| {
        format!(
            "cannot start beside the other members; start the previous binary again, or stop \
             {name} and replace its binary"
        )
    })
}

/// Fails if another member that responds is too old, unless this server has already served with a
/// supported version. A server calls this before it serves.
pub async fn check_peers(store: &Arc<Service>) -> Result<()> {
    let mut status = store.status.clone();
    let loaded = status.wait_for(|raft| !raft.members.is_empty());
    drop(timeout(MEMBERSHIP_TIMEOUT, loaded).await);
    let own_id = store.raft_status().id;
    let (mut members, _) = store.membership.observations(true).await;
    members.retain(|member| member.member_id != own_id.get());
    if check_observed(&members).is_ok() {
        return Ok(());
    }
    let records = Records(store.clone());
    let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
    let own = servers
        .iter()
        .find(|stored| stored.key == server_key(own_id));
    let last_version = own.map(|stored| stored.value.version.as_str());
    members
        .iter()
        .try_for_each(|peer| check_peer(peer, last_version))
}

#[cfg(test)]
mod tests {
    use kontiki_proto::store::Vitals;

    use super::*;

    #[test]
    fn member_is_too_old_by_its_version_or_else_by_its_format() {
        for (version, format, cause) in [
            (Some("0.4.0"), 3, None),
            (Some("0.10.0"), 4, None),
            (None, 3, None),
            (Some("0.3.0"), 2, Some("c2 runs 0.3.0")),
            (None, 0, Some("c2 runs a version before 0.4.0")),
        ] {
            let member = MemberObservations {
                name: "c2".into(),
                vitals: version.map(|version| Vitals {
                    version: version.into(),
                    ..Vitals::default()
                }),
                format,
                ..MemberObservations::default()
            };
            let error = check_observed(&[member])
                .err()
                .map(|error| error.to_string());
            assert_eq!(
                error.as_deref().and_then(|text| text.split(',').next()),
                cause
            );
        }
    }

    #[test]
    fn old_member_stops_only_a_server_that_has_not_been_upgraded_yet() {
        let peer = MemberObservations {
            name: "c2".into(),
            ..MemberObservations::default()
        };
        for last_version in ["0.4.0", "0.10.0"] {
            check_peer(&peer, Some(last_version)).unwrap();
        }
        for last_version in [Some("0.3.0"), None] {
            let error = check_peer(&peer, last_version).unwrap_err().to_string();
            assert!(
                error.ends_with("or stop c2 and replace its binary"),
                "{error}"
            );
        }
    }
}
