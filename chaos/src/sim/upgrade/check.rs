//! The rules that an upgrade must keep. They are judged by what really runs on each machine, and not
//! by what the machines report.

use std::time::Duration;

use crate::check::Violation;

/// A machine acts on its permission to restart within this time.
const MAX_PERMISSION_AGE: Duration = Duration::from_secs(10);

/// The true state of one machine.
pub(super) struct MachineState {
    pub(super) name: &'static str,
    pub(super) is_member: bool,
    /// Whether its store member runs and is connected.
    pub(super) is_voting: bool,
    /// Whether a supervisor may still restart its services.
    pub(super) is_on_trial: bool,
    /// Whether a supervisor has stopped its server, which has not started again.
    pub(super) is_stopped_by_upgrade: bool,
    /// The version of the installed binary.
    pub(super) version: &'static str,
    /// The newest data format of the binary that it is left with if its trial fails.
    pub(super) fallback_format: u32,
}

#[derive(Default)]
pub(super) struct Checker {
    /// For each machine, when the other members could last do without it.
    last_spare: Vec<Option<Duration>>,
    was_on_trial: Vec<bool>,
}

/// Returns 5 for `0.5.1`.
fn minor(version: &str) -> Option<u32> {
    version.split('.').nth(1)?.parse().ok()
}

impl Checker {
    /// Checks the state at one moment. `completed` is the version of the latest upgrade, if the
    /// cluster says that it is complete.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        machines: &[MachineState],
        format: u32,
        completed: Option<&str>,
    ) -> Result<(), Box<Violation>> {
        let fail = |rule, detail: String| Err(Box::new(Violation::new(rule, detail)));
        self.last_spare.resize(machines.len(), None);
        self.was_on_trial.resize(machines.len(), false);
        let members = || machines.iter().filter(|machine| machine.is_member);
        let mut busy = members().filter(|m| m.is_on_trial || m.is_stopped_by_upgrade);
        if let Some((a, b)) = busy.next().zip(busy.next()) {
            let detail = format!("{} and {} are restarted at once", a.name, b.name);
            return fail("upgrade-one-at-a-time", detail);
        }
        // With fewer than three members, none can be spared, and the command warns of the outage.
        let needed = (members().count() / 2 + 1).min(members().count() - 1);
        let voting = members().filter(|member| member.is_voting).count();
        let oldest_member = members()
            .map(|member| minor(member.version))
            .min()
            .flatten();
        for (index, machine) in machines.iter().enumerate() {
            let MachineState { name, version, .. } = machine;
            if voting - usize::from(machine.is_voting) >= needed {
                self.last_spare[index] = Some(now);
            }
            let was_on_trial =
                std::mem::replace(&mut self.was_on_trial[index], machine.is_on_trial);
            let was_spare = self.last_spare[index].is_some_and(|at| now - at <= MAX_PERMISSION_AGE);
            if machine.is_member && machine.is_on_trial && !was_on_trial && !was_spare {
                let detail = format!("{name} is restarted although the quorum needs it");
                return fail("upgrade-quorum", detail);
            }
            if machine.is_member && machine.fallback_format < format {
                let detail =
                    format!("{name} may be left with a binary that cannot read format {format}");
                return fail("upgrade-final", detail);
            }
            if !machine.is_member && minor(version) > oldest_member {
                let detail = format!("the node {name} has {version}, which is newer than a member");
                return fail("upgrade-skew", detail);
            }
            if let Some(target) = completed.filter(|it| it != version || machine.is_on_trial) {
                let detail = format!(
                    "the upgrade to {target} is complete, but {name} is still on trial or has another version"
                );
                return fail("upgrade-complete", detail);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rule that is broken when `change` happens to three members and a node.
    fn broken_rule(
        change: fn(&mut [MachineState]),
        completed: Option<&str>,
    ) -> Option<&'static str> {
        let mut machines = ["c1", "c2", "c3", "w1"].map(|name| MachineState {
            name,
            is_member: name != "w1",
            is_voting: name != "w1",
            is_on_trial: false,
            is_stopped_by_upgrade: false,
            version: "0.4.0",
            fallback_format: 3,
        });
        change(&mut machines);
        let checked = Checker::default().observe(Duration::ZERO, &machines, 3, completed);
        checked.err().map(|violation| violation.check)
    }

    #[test]
    fn each_rule_detects_its_violation() {
        assert_eq!(broken_rule(|m| m[0].is_on_trial = true, None), None);
        assert_eq!(broken_rule(|_| {}, Some("0.4.0")), None);
        let two_restarts = |m: &mut [MachineState]| {
            m[0].is_on_trial = true;
            m[1].is_stopped_by_upgrade = true;
        };
        let restart_beside_a_failure = |m: &mut [MachineState]| {
            m[0].is_on_trial = true;
            m[1].is_voting = false;
        };
        for (found, rule) in [
            (broken_rule(two_restarts, None), "upgrade-one-at-a-time"),
            (
                broken_rule(restart_beside_a_failure, None),
                "upgrade-quorum",
            ),
            (
                broken_rule(|m| m[2].fallback_format = 2, None),
                "upgrade-final",
            ),
            (
                broken_rule(|m| m[3].version = "0.5.0", None),
                "upgrade-skew",
            ),
            (broken_rule(|_| {}, Some("0.5.0")), "upgrade-complete"),
        ] {
            assert_eq!(found, Some(rule));
        }
    }
}
