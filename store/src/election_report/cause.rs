//! Determines the cause of an election from the first candidate's reason for campaigning and the
//! old leader's own report.
//!
//! A candidate may only know that heartbeats stopped. The old leader's report distinguishes a
//! crash, a pause, a partition and a shutdown.

use kontiki_proto::store as pb;
use pb::cause::Why;
use serde::Serialize;

/// The shortest process pause that is reported as evidence.
pub(super) const MIN_REPORTED_PAUSE_MS: u64 = 250;

/// The reason an election was needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ElectionCause {
    /// The cluster had never had a leader.
    Founded,
    /// Every possible leader had just started.
    Restarted,
    /// The leader was shutting down and transferred leadership.
    Stopping,
    /// The leader's WAL disk stalled, so it transferred leadership.
    DiskStalled,
    /// A client called `MoveLeader`.
    Asked,
    /// The leader's data was corrupt, so it transferred leadership.
    Corrupt,
    /// Most members could not connect to the leader, so it transferred leadership.
    Unreachable,
    /// Another server was fitter than the leader, which transferred leadership.
    Unfit,
    /// The leader's process had exited, or the leader had stopped itself.
    Died,
    /// The leader's process was paused.
    Paused,
    /// The leader was running but partitioned from the other members.
    CutOff,
    /// The leader's heartbeats stopped, and it reports no reason.
    Silent,
    /// No candidate reports why it campaigned.
    Unknown,
}

/// What the old leader recorded about the end of its term.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct OldLeaderReport {
    /// Whether it shut down cleanly.
    pub(super) stopped: bool,
    /// `Some` if its process restarted; `true` if there was no clean shutdown before that.
    pub(super) crashed: Option<bool>,
    /// Its health when it stepped down, if it did.
    pub(super) stepped_down: Option<pb::Health>,
}

/// Classifies an election, given the reason for its first campaign.
pub(super) fn classify_cause(trigger: Option<&Why>, old_leader: &OldLeaderReport) -> ElectionCause {
    match trigger {
        Some(Why::Founded(_)) => ElectionCause::Founded,
        Some(Why::Alone(_) | Why::Restarted(_)) => ElectionCause::Restarted,
        Some(Why::PortClosed(_)) if old_leader.stopped => ElectionCause::Stopping,
        Some(Why::PortClosed(_)) => ElectionCause::Died,
        Some(Why::Handed(transferred)) => match transferred.why() {
            pb::HandOver::Asked => ElectionCause::Asked,
            pb::HandOver::Stopping => ElectionCause::Stopping,
            pb::HandOver::StallingDisk => ElectionCause::DiskStalled,
            pb::HandOver::Corrupt => ElectionCause::Corrupt,
            pb::HandOver::Unreachable => ElectionCause::Unreachable,
            pb::HandOver::Unfit => ElectionCause::Unfit,
            pb::HandOver::Unknown => ElectionCause::Unknown,
        },
        Some(Why::Silence(silence)) => match &old_leader.stepped_down {
            Some(health) if health.paused_ms >= silence.timeout_ms / 2 => ElectionCause::Paused,
            Some(health) if is_partitioned(health, silence.timeout_ms) => ElectionCause::CutOff,
            Some(_) => ElectionCause::Silent,
            None if old_leader.stopped => ElectionCause::Stopping,
            None if old_leader.crashed == Some(true) => ElectionCause::Died,
            None => ElectionCause::Silent,
        },
        // This is only the first campaign still on record; the earlier ones have been discarded.
        Some(Why::Undecided(_)) | None => ElectionCause::Unknown,
    }
}

/// Returns whether most peers had not responded for at least half of the election timeout.
fn is_partitioned(health: &pb::Health, timeout_ms: u64) -> bool {
    let unreachable = health
        .contacts
        .iter()
        .filter(|contact| contact.ago_ms.is_none_or(|ago| ago >= timeout_ms / 2))
        .count();
    unreachable * 2 > health.contacts.len()
}

/// Describes why a member campaigned, from its own point of view.
pub(super) fn describe_campaign(
    trigger: Option<&Why>,
    candidate: u64,
    name_of: &dyn Fn(u64) -> String,
) -> String {
    match trigger {
        Some(Why::Founded(_)) => "the cluster had never had a leader".into(),
        Some(Why::Alone(_)) => format!(
            "{} is the only voter and had just started",
            name_of(candidate)
        ),
        Some(Why::Restarted(restarted)) => {
            format!(
                "there had been no leader since its process started {} ms earlier",
                restarted.waited_ms
            )
        }
        Some(Why::PortClosed(closed)) => {
            let leader = name_of(closed.leader);
            let after = closed.after_ms;
            match closed.said {
                true => format!(
                    "{leader} reported that it had stopped, {after} ms after its stream closed"
                ),
                false => format!(
                    "{leader} refused connections {after} ms after its stream closed: \
                     its process had exited"
                ),
            }
        }
        Some(Why::Silence(silence)) => {
            let leader = name_of(silence.leader);
            format!(
                "no heartbeat from {leader} for {} ms; the election timeout is at least {} ms",
                silence.silent_ms, silence.timeout_ms
            )
        }
        Some(Why::Handed(transferred)) => format!(
            "{} transferred leadership to it {}",
            name_of(transferred.leader),
            describe_transfer(transferred.why())
        ),
        Some(Why::Undecided(undecided)) => {
            format!("the election in term {} had no winner", undecided.term)
        }
        None => "the reason is unknown".into(),
    }
}

fn describe_transfer(transfer: pb::HandOver) -> &'static str {
    match transfer {
        pb::HandOver::Asked => "because a client requested it (MoveLeader)",
        pb::HandOver::Stopping => "because it was shutting down",
        pb::HandOver::StallingDisk => "because its WAL disk stalled, or one that its quorum needed",
        pb::HandOver::Corrupt => "because its data was corrupt",
        pb::HandOver::Unreachable => {
            "because most members could not connect to its peer port, or receive its entries"
        }
        pb::HandOver::Unfit => "because it was unfit to lead; its log names the problem",
        pb::HandOver::Unknown => "for an unknown reason",
    }
}

/// Describes the cause of an election in one sentence.
pub(super) fn describe_cause(
    cause: ElectionCause,
    trigger: Option<&Why>,
    candidate: u64,
    old_leader: &OldLeaderReport,
    name_of: &dyn Fn(u64) -> String,
) -> String {
    let details = describe_campaign(trigger, candidate, name_of);
    match (cause, trigger) {
        (
            ElectionCause::Stopping
            | ElectionCause::DiskStalled
            | ElectionCause::Asked
            | ElectionCause::Corrupt
            | ElectionCause::Unreachable
            | ElectionCause::Unfit,
            Some(Why::Handed(transferred)),
        ) => {
            format!(
                "{} transferred leadership {}",
                name_of(transferred.leader),
                describe_transfer(transferred.why())
            )
        }
        (ElectionCause::Stopping, _) => format!("the leader was stopped: {details}"),
        (ElectionCause::Died, Some(Why::Silence(silence))) => {
            format!(
                "{} died: it restarted without a clean shutdown; {details}",
                name_of(silence.leader)
            )
        }
        (ElectionCause::Paused, Some(Why::Silence(silence))) => {
            let paused = old_leader
                .stepped_down
                .as_ref()
                .map_or(0, |health| health.paused_ms);
            format!(
                "the process of {} was paused for {paused} ms: {details}",
                name_of(silence.leader)
            )
        }
        (ElectionCause::CutOff, Some(Why::Silence(silence))) => {
            format!(
                "{} was running but partitioned from most of the other members; {details}",
                name_of(silence.leader)
            )
        }
        _ => details,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(paused_ms: u64, ago: &[Option<u64>]) -> pb::Health {
        let contact = |(n, ago_ms): (usize, &Option<u64>)| pb::Contact {
            member_id: n as u64 + 2,
            ago_ms: *ago_ms,
        };
        pb::Health {
            paused_ms,
            contacts: ago.iter().enumerate().map(contact).collect(),
            ..pb::Health::default()
        }
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table of test cases")]
    fn cause_is_refined_by_old_leader_report() {
        let silence = Why::Silence(pb::Silence {
            leader: 1,
            silent_ms: 800,
            timeout_ms: 700,
        });
        let closed = Why::PortClosed(pb::PortClosed {
            leader: 1,
            after_ms: 2,
            said: false,
        });
        let failed = Why::PortClosed(pb::PortClosed {
            leader: 1,
            after_ms: 2,
            said: true,
        });
        let transferred = |trigger: pb::HandOver| {
            Why::Handed(pb::Handed {
                leader: 1,
                why: trigger.into(),
            })
        };
        let no_report = OldLeaderReport::default();
        let stepped_down = |health| OldLeaderReport {
            stepped_down: Some(health),
            ..OldLeaderReport::default()
        };
        let stopped = OldLeaderReport {
            stopped: true,
            ..OldLeaderReport::default()
        };
        let cases = [
            (
                silence,
                no_report.clone(),
                ElectionCause::Silent,
                "no heartbeat from m1 for 800 ms",
            ),
            (
                silence,
                stepped_down(health(2_000, &[Some(2_100), Some(2_100)])),
                ElectionCause::Paused,
                "was paused for 2000 ms",
            ),
            (
                silence,
                stepped_down(health(0, &[Some(900), None])),
                ElectionCause::CutOff,
                "partitioned from most of the other members",
            ),
            (
                silence,
                stepped_down(health(0, &[Some(90), Some(900)])),
                ElectionCause::Silent,
                "no heartbeat from m1",
            ),
            (
                silence,
                OldLeaderReport {
                    crashed: Some(true),
                    ..no_report.clone()
                },
                ElectionCause::Died,
                "without a clean shutdown",
            ),
            (
                silence,
                stopped.clone(),
                ElectionCause::Stopping,
                "the leader was stopped",
            ),
            (
                closed,
                no_report.clone(),
                ElectionCause::Died,
                "refused connections 2 ms after",
            ),
            (
                failed,
                no_report.clone(),
                ElectionCause::Died,
                "m1 reported that it had stopped, 2 ms after its stream closed",
            ),
            (
                closed,
                stopped,
                ElectionCause::Stopping,
                "the leader was stopped",
            ),
            (
                transferred(pb::HandOver::Asked),
                no_report.clone(),
                ElectionCause::Asked,
                "m1 transferred leadership because a client requested it",
            ),
            (
                transferred(pb::HandOver::Stopping),
                no_report.clone(),
                ElectionCause::Stopping,
                "m1 transferred leadership because it was shutting down",
            ),
            (
                transferred(pb::HandOver::StallingDisk),
                no_report.clone(),
                ElectionCause::DiskStalled,
                "because its WAL disk stalled",
            ),
            (
                transferred(pb::HandOver::Corrupt),
                no_report.clone(),
                ElectionCause::Corrupt,
                "because its data was corrupt",
            ),
            (
                Why::Founded(pb::Founded {}),
                no_report.clone(),
                ElectionCause::Founded,
                "never had a leader",
            ),
            (
                Why::Restarted(pb::Restarted { waited_ms: 900 }),
                no_report.clone(),
                ElectionCause::Restarted,
                "900 ms earlier",
            ),
            (
                Why::Alone(pb::Alone {}),
                no_report.clone(),
                ElectionCause::Restarted,
                "the only voter",
            ),
            (
                Why::Undecided(pb::Undecided { term: 4 }),
                no_report,
                ElectionCause::Unknown,
                "the election in term 4 had no winner",
            ),
        ];
        let name_of = |id: u64| format!("m{id}");
        for (trigger, old_leader, expected, expected_text) in cases {
            assert_eq!(
                classify_cause(Some(&trigger), &old_leader),
                expected,
                "{trigger:?} {old_leader:?}"
            );
            let description = describe_cause(expected, Some(&trigger), 2, &old_leader, &name_of);
            assert!(
                description.contains(expected_text),
                "{description:?} lacks {expected_text:?}"
            );
        }
        assert_eq!(
            classify_cause(None, &OldLeaderReport::default()),
            ElectionCause::Unknown
        );
    }
}
