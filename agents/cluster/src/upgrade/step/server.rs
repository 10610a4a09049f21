//! How a request to any server changes the stored upgrade.

use kontiki_base::mutant;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::{ProgressReport, Turn, Upgrade, UpgradeSpec};
use prost::Message as _;
use tonic::Status;

use crate::upgrade::release::checksums::Release;
use crate::upgrade::release::location::MAX_METADATA_BYTES;

/// What a server observes about a member, to decide whether the cluster can spare a machine.
#[derive(Debug, Default)]
pub struct MemberHealth {
    pub name: String,
    pub is_reachable: bool,
    pub is_learner: bool,
    /// Why the cluster cannot rely on it, phrased to follow its name.
    pub sickness: Option<String>,
    pub is_stopping: bool,
}

pub enum Request {
    /// `id` is random, and is used if the upgrade is new.
    Create {
        id: u64,
        user: String,
        spec: UpgradeSpec,
    },
    Start {
        id: u64,
    },
    Cancel {
        id: u64,
        user: String,
    },
    /// The report of the `server` or `agent` with this name. `members` is needed only in the phase
    /// `Restarting`.
    Progress {
        section: &'static str,
        name: String,
        report: ProgressReport,
        members: Vec<MemberHealth>,
    },
}

/// Returns the section of `config.yaml` that a machine with this role runs.
pub fn section_of(role: &str) -> &'static str {
    if role == "agent" { "agent" } else { "server" }
}

pub fn is_active(upgrade: &Upgrade) -> bool {
    matches!(upgrade.state(), State::Uploading | State::Running)
}

/// Returns the turn of the machine that has work to do.
pub fn open_turn(upgrade: &Upgrade) -> Option<&Turn> {
    let turn = upgrade.turn.as_ref();
    turn.filter(|turn| upgrade.state() == State::Running && turn.phase() != Phase::Succeeded)
}

pub(super) fn stop(upgrade: &mut Upgrade, error: String) {
    upgrade.set_state(State::Stopped);
    upgrade.error = error;
}

/// Returns whether it is the turn of the `server` or `agent` with this name.
pub fn is_turn_of(upgrade: &Upgrade, section: &str, name: &str) -> bool {
    open_turn(upgrade).is_some_and(|turn| turn.name == name && section_of(&turn.role) == section)
}

/// Says why no other upgrade can start while this one is active.
pub(super) fn describe_conflict(active: &Upgrade) -> String {
    format!(
        "{} has already started an upgrade to {}: see `kontiki upgrade status`, or stop it with \
         `kontiki upgrade cancel`",
        active.user, active.version
    )
}

/// Returns the upgrade after `request`, or `None` for a report that is out of turn. If it differs
/// from `stored`, the server must write it, on the condition that `stored` is still the latest,
/// before it responds.
pub fn step(stored: Option<&Upgrade>, request: Request) -> Result<Option<Upgrade>, Status> {
    let with_id = |id: u64| stored.filter(|upgrade| upgrade.id == id).cloned();
    let replaced = || Status::aborted("another upgrade has replaced this one");
    match request {
        Request::Create { id, user, spec } => create(stored, id, user, spec).map(Some),
        Request::Start { id } => {
            let mut upgrade = with_id(id).ok_or_else(replaced)?;
            if upgrade.state() == State::Uploading {
                upgrade.set_state(State::Running);
            }
            Ok(Some(upgrade))
        }
        Request::Cancel { id, user } => {
            let mut upgrade = with_id(id).ok_or_else(replaced)?;
            if is_active(&upgrade) {
                stop(&mut upgrade, format!("{user} cancelled it"));
            }
            Ok(Some(upgrade))
        }
        Request::Progress {
            section,
            name,
            report,
            members,
        } => {
            let upgrade = with_id(report.id).filter(|upgrade| is_turn_of(upgrade, section, &name));
            Ok(upgrade.map(|upgrade| record_progress(upgrade, &name, &report, &members)))
        }
    }
}

fn create(
    stored: Option<&Upgrade>,
    id: u64,
    user: String,
    spec: UpgradeSpec,
) -> Result<Upgrade, Status> {
    if spec.encoded_len() as u64 > 4 * MAX_METADATA_BYTES || spec.timeout_seconds == 0 {
        return Err(Status::invalid_argument(
            "the upgrade is too large, or has no timeout",
        ));
    }
    let release = Release::parse(&spec.checksums)
        .map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    match stored.filter(|upgrade| is_active(upgrade)) {
        Some(active) if active.spec.as_ref() == Some(&spec) => Ok(active.clone()),
        Some(active) => Err(Status::already_exists(describe_conflict(active))),
        None => Ok(Upgrade {
            id,
            spec: Some(spec),
            version: release.version.to_string(),
            user,
            state: State::Uploading.into(),
            ..Upgrade::default()
        }),
    }
}

/// Returns why the cluster cannot rely on `member` while a machine restarts.
fn restart_blocker(member: &MemberHealth) -> Option<String> {
    // Mutant M124: a machine may restart while a member is down.
    let problem = if mutant!("M124", !member.is_reachable, false) {
        "is unreachable"
    } else if member.is_learner {
        "is still catching up"
    } else {
        let stopping = member.is_stopping.then_some("is shutting down");
        member.sickness.as_deref().or(stopping)?
    };
    Some(format!("{} {problem}", member.name))
}

fn record_progress(
    mut upgrade: Upgrade,
    name: &str,
    report: &ProgressReport,
    members: &[MemberHealth],
) -> Upgrade {
    let mut phase = report.phase();
    // The administrator's terminal shows this text.
    let mut detail = report.detail.replace(char::is_control, " ");
    match phase {
        Phase::Restarting => {
            if let Some(blocker) = members.iter().find_map(restart_blocker) {
                phase = Phase::Waiting;
                detail = blocker;
            }
        }
        Phase::Succeeded => {
            upgrade.upgraded += 1;
            upgrade.remaining = upgrade.remaining.saturating_sub(1);
        }
        Phase::Failed => stop(&mut upgrade, format!("{name} failed: {detail}")),
        Phase::Unspecified | Phase::Downloading | Phase::Waiting => {}
    }
    if let Some(turn) = &mut upgrade.turn {
        turn.set_phase(phase);
        turn.detail = detail;
    }
    upgrade
}
