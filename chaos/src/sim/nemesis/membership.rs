//! Membership changes during other faults. One change runs at a time, and each step is retried
//! until it succeeds.
//!
//! A machine whose disk is corrupt or lost also gets a new member.

use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_experiment::fault::{Fault, FaultKind, JoinMode, Unsynced};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::operator::MembershipGoal;
use super::{Nemesis, OBSERVE_INTERVAL};
use crate::sim::cluster::MemberState;
use crate::sim::runtime::trace::{SIMULATOR, TraceEvent};
use crate::sim::schedule::ScheduledFault;
use crate::sim::transport::peers::peer_url;

/// After all faults are healed, the membership must reach its intended state within this time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A membership change in progress.
pub(super) struct MembershipChange {
    /// The index of the affected machine.
    pub(super) machine: usize,
    step: Step,
    /// For an additional member, how it joins and when it is removed again. `None` for a
    /// replacement.
    temporary: Option<(JoinMode, Instant)>,
    /// The change's fault ID in the history.
    id: u32,
}

enum Step {
    /// The old member is being removed from the member list.
    Removing(JoinHandle<MemberId>),
    /// The removed member must notice its removal and stop.
    AwaitingShutdown,
    /// A new member is being added to the member list.
    Adding(JoinHandle<MemberId>),
    /// The new member is being promoted to a voter.
    Promoting(JoinHandle<MemberId>),
    /// A temporary member serves until its time is up.
    Serving(MemberId),
}

impl Step {
    const fn description(&self) -> &'static str {
        match self {
            Self::Removing(_) => "is being removed",
            Self::AwaitingShutdown => "has not noticed its removal yet",
            Self::Adding(_) => "is being added",
            Self::Promoting(_) => "is being promoted",
            Self::Serving(_) => "is serving as a temporary member",
        }
    }
}

impl Nemesis<'_> {
    /// Returns whether the member on a machine may be lost now, which requires that other members
    /// have all of its data.
    pub(super) fn can_lose_member(&self, n: usize) -> bool {
        let initial_members = usize::from(self.cluster.knobs.members);
        self.membership_change.is_none()
            && initial_members > 1
            && n < initial_members
            && (0..initial_members).all(|n| !self.cluster.hosts[n].vacant)
    }

    /// Returns whether no member can turn out to have a corrupt WAL. Such a member would have to be
    /// replaced first, and no learner is promoted meanwhile.
    fn all_members_intact(&self) -> bool {
        let is_intact = |n: usize| {
            !self.cluster.hosts[n].vacant
                && !matches!(
                    self.cluster.member_state(n),
                    MemberState::Starting | MemberState::StartFailed(_)
                )
        };
        let has_bit_rot = self
            .active
            .iter()
            .any(|active| matches!(active.entry.fault, Fault::BitRot {}));
        !has_bit_rot && (0..usize::from(self.cluster.knobs.members)).all(is_intact)
    }

    /// Starts a membership change, and returns whether that was possible.
    pub(super) async fn start_membership_change(
        &mut self,
        entry: &ScheduledFault,
        n: usize,
    ) -> bool {
        let change = match entry.fault {
            Fault::ReplaceMember {} | Fault::RemoveMember {} if !self.can_lose_member(n) => None,
            Fault::ReplaceMember {} => {
                self.cluster.kill_members(&[n], Some(Unsynced::Drop)).await;
                self.cluster.hosts[n].vacant = true;
                self.start_removal(n)
            }
            Fault::RemoveMember {} => self.start_removal(n),
            Fault::AddMember { join: join_mode } => {
                let initial_members = usize::from(self.cluster.knobs.members);
                let can_add = self.membership_change.is_none() && self.all_members_intact();
                let free = (initial_members..self.cluster.hosts.len())
                    .find(|n| can_add && self.cluster.hosts[*n].vacant);
                free.map(|machine| {
                    self.cluster.replace_disk(machine);
                    let until = Instant::now() + Duration::from_millis(entry.for_ms);
                    let step = self.start_addition(machine, join_mode == JoinMode::Voter);
                    MembershipChange {
                        machine,
                        step,
                        temporary: Some((join_mode, until)),
                        id: 0,
                    }
                })
            }
            _ => None,
        };
        let Some(change) = change else { return false };
        let id = self.record_fault(
            entry.fault.kind(),
            vec![change.machine],
            Vec::new(),
            self.schedule.fault_name(entry),
        );
        self.membership_change = Some(MembershipChange { id, ..change });
        true
    }

    /// Starts to remove the member on a machine, so that another can replace it.
    fn start_removal(&self, machine: usize) -> Option<MembershipChange> {
        let step = Step::Removing(self.operator.pursue(MembershipGoal::Removed(
            self.cluster.hosts[machine].member_id()?,
        )));
        Some(MembershipChange {
            machine,
            step,
            temporary: None,
            id: 0,
        })
    }

    fn start_addition(&self, machine: usize, as_voter: bool) -> Step {
        Step::Adding(self.operator.pursue(MembershipGoal::Added {
            url: peer_url(self.cluster.hosts[machine].node),
            as_voter,
        }))
    }

    /// Advances the current membership change as far as possible. With `finishing`, temporary
    /// members are removed early.
    pub(super) async fn advance_membership_change(&mut self, finishing: bool) {
        let Some(change) = self.membership_change.take() else {
            return self.replace_lost_member();
        };
        let MembershipChange {
            machine,
            temporary,
            id,
            step,
        } = change;
        let before = step.description();
        let next = match step {
            // The member's disk was corrupted in the meantime.
            Step::Promoting(_) | Step::Serving(_) if self.cluster.hosts[machine].vacant => {
                self.start_removal(machine).map(|change| change.step)
            }
            Step::Removing(task) if task.is_finished() => Some(Step::AwaitingShutdown),
            Step::AwaitingShutdown if !self.is_still_running(machine) => {
                self.finish_removal(machine, temporary.is_some()).await
            }
            Step::Adding(task) if task.is_finished() => {
                self.cluster.hosts[machine].vacant = false;
                self.cluster.start_member(machine);
                self.await_operator(task)
                    .await
                    .map(|member| match temporary {
                        Some((JoinMode::Learner, _)) => Step::Serving(member),
                        _ => {
                            Step::Promoting(self.operator.pursue(MembershipGoal::Promoted(member)))
                        }
                    })
            }
            Step::Promoting(task) if task.is_finished() => self
                .await_operator(task)
                .await
                .filter(|_| temporary.is_some())
                .map(Step::Serving),
            Step::Serving(member)
                if finishing || temporary.is_none_or(|(_, until)| until <= Instant::now()) =>
            {
                Some(Step::Removing(
                    self.operator.pursue(MembershipGoal::Removed(member)),
                ))
            }
            unchanged => Some(unchanged),
        };
        let after = next
            .as_ref()
            .map_or("has completed its membership change", Step::description);
        if before != after {
            self.cluster.trace.log(
                SIMULATOR,
                TraceEvent::Fault,
                4,
                machine as u64,
                format_args!("the member on m{machine} {after}"),
            );
        }
        match next {
            Some(step) => {
                self.membership_change = Some(MembershipChange {
                    machine,
                    step,
                    temporary,
                    id,
                })
            }
            None => self.record_heal(id),
        }
    }

    async fn await_operator(&self, task: JoinHandle<MemberId>) -> Option<MemberId> {
        let member = task.await;
        if let Err(error) = &member {
            self.cluster
                .oracle
                .report_violation("sim", format!("the operator task failed: {error}"));
        }
        member.ok()
    }

    /// Returns whether a removed member is still running, which means that it has not noticed its
    /// removal.
    fn is_still_running(&self, n: usize) -> bool {
        matches!(
            self.cluster.member_state(n),
            MemberState::Running(member) if member.probe().fatal.is_none()
        )
    }

    /// Wipes the machine of a removed member, and adds a replacement unless the member was
    /// temporary.
    async fn finish_removal(&mut self, machine: usize, is_temporary: bool) -> Option<Step> {
        self.cluster.kill_members(&[machine], None).await;
        self.cluster.replace_disk(machine);
        // The next process on this machine is a different member, which starts with no data.
        let id = self.record_fault(
            FaultKind::NewMember,
            vec![machine],
            Vec::new(),
            String::new(),
        );
        self.record_heal(id);
        (!is_temporary).then(|| self.start_addition(machine, false))
    }

    /// Replaces a member that was lost, as the cluster's administrator would.
    fn replace_lost_member(&mut self) {
        let initial_members = usize::from(self.cluster.knobs.members);
        let lost =
            (0..initial_members).find(|n| initial_members > 1 && self.cluster.hosts[*n].vacant);
        if let Some(change) = lost.and_then(|n| self.start_removal(n)) {
            let id = self.record_fault(
                FaultKind::ReplaceMember,
                vec![change.machine],
                Vec::new(),
                "its disk was corrupt".into(),
            );
            self.membership_change = Some(MembershipChange { id, ..change });
        }
    }

    /// Completes all pending membership changes after the faults are healed.
    pub(super) async fn settle_membership(&mut self) {
        let started = Instant::now();
        loop {
            self.advance_membership_change(true).await;
            let Some(change) = &self.membership_change else {
                return;
            };
            if started.elapsed() > SETTLE_TIMEOUT {
                let machine = change.machine;
                let step = change.step.description();
                let detail = format!(
                    "{SETTLE_TIMEOUT:?} after all faults were healed, the member on m{machine} \
                     {step}"
                );
                self.cluster.oracle.report_violation("members", detail);
                return;
            }
            self.observe_members();
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
    }
}
