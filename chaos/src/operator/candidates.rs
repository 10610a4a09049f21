//! Chooses the faults to try, from the calls that the operator made without faults.

use std::collections::BTreeSet;

use kontiki_experiment::fault::{FaultKind, is_write};
use kontiki_experiment::lease::Call;

use super::fault::{Aim, FaultKey, SEARCH_ORDER, Schedule, SearchFault, is_refused, is_work};

/// What two runs without faults have shown.
pub(super) struct Observations<'a> {
    /// The calls of each step.
    pub(super) runs: [&'a [Vec<Call>]; 2],
    /// The steps that an operator can miss entirely.
    pub(super) missable_steps: &'a [usize],
}

/// Returns how many calls with one verb and resource it takes to reach a schedule's faults.
pub(super) fn depth(schedule: &[FaultKey]) -> u32 {
    let numbers = schedule.iter().map(|key| match key.aim {
        Aim::Call { number, .. } => number,
        _ => 1,
    });
    numbers.max().unwrap_or(1)
}

impl Observations<'_> {
    /// Returns the schedules to try. Repetitions of a call come last, because they mostly run the
    /// same code as the first one.
    pub(super) fn schedules(&self, faults: &[SearchFault]) -> Vec<Schedule> {
        let mut schedules = Vec::new();
        for fault in SEARCH_ORDER
            .into_iter()
            .filter(|fault| faults.contains(fault))
        {
            for step in 0..self.runs[0].len() {
                let key = |fault, aim| FaultKey { fault, step, aim };
                schedules.extend(
                    self.aims(fault, step)
                        .into_iter()
                        .map(|aim| match fault.kind {
                            // An operator lists when it starts, and the lag keeps its cache stale.
                            FaultKind::StaleList => vec![
                                key(SearchFault::of(FaultKind::ClientKill), aim),
                                key(fault, Aim::Everything),
                                key(SearchFault::of(FaultKind::WatchLag), Aim::Everything),
                            ],
                            _ => vec![key(fault, aim)],
                        }),
                );
            }
        }
        schedules.sort_by_key(|schedule| depth(schedule));
        schedules
    }

    fn any_call(&self, is_wanted: impl Fn(&Call) -> bool) -> bool {
        self.runs[0].iter().flatten().any(is_wanted)
    }

    fn aims(&self, fault: SearchFault, step: usize) -> Vec<Aim> {
        if fault.hits_one_call() && fault.kind != FaultKind::TimeTravel {
            return self.calls(fault, step);
        }
        match fault.kind {
            _ if step == 0 => Vec::new(),
            FaultKind::Down => vec![Aim::Everything],
            _ if !self.any_call(|call| call.verb == "watch") => Vec::new(),
            FaultKind::WatchCut | FaultKind::WatchExpired => vec![Aim::Everything],
            FaultKind::WatchLag => self.watched(self.written_resources(step)),
            FaultKind::MissedState => {
                let mut resources = self.written_resources(step);
                // Kubernetes takes pods through several states by itself.
                resources.insert("pods");
                let mut aims = self.watched(resources);
                aims.extend(
                    self.missable_steps
                        .contains(&step)
                        .then_some(Aim::Everything),
                );
                aims
            }
            FaultKind::StaleList if self.any_call(|call| call.accepts_stale) => {
                self.calls(SearchFault::of(FaultKind::ClientKill), step)
            }
            // The states that made the operator begin its work, or delete something.
            FaultKind::TimeTravel if self.any_call(|c| c.accepts_stale || c.streams_list) => {
                let is_first_delete = |aim: &Aim| matches!(aim, Aim::Call { verb, number: 1, .. } if verb.starts_with("delete"));
                let mut writes = self.calls(fault, step).into_iter();
                let first = writes.next().into_iter();
                first.chain(writes.filter(is_first_delete)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the calls that both runs made. A fault on a refused write would test nothing.
    fn calls(&self, fault: SearchFault, step: usize) -> Vec<Aim> {
        let [first, second] = self.runs.map(|run| {
            fault
                .aims(&run[step])
                .filter(|(_, call)| !(is_write(&call.verb) && is_refused(call)))
                .filter(|(_, call)| fault != SearchFault::CONFLICT || call.has_resource_version)
                .map(|(aim, _)| aim)
        });
        let second: BTreeSet<Aim> = second.collect();
        first.filter(|aim| second.contains(aim)).collect()
    }

    /// Returns the resources that the operator writes to in a step, without subresources.
    fn written_resources(&self, step: usize) -> BTreeSet<&str> {
        self.runs[0][step]
            .iter()
            .filter(|call| is_work(call) && is_write(&call.verb))
            .filter_map(|call| call.resource.split('/').next())
            .collect()
    }

    fn watched(&self, resources: BTreeSet<&str>) -> Vec<Aim> {
        resources
            .into_iter()
            .filter(|name| self.any_call(|call| call.verb == "watch" && call.resource == *name))
            .map(|name| Aim::Resource(name.to_owned()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::fault::tests::calls;

    #[test]
    fn only_a_write_with_a_precondition_gets_a_conflict() {
        let mut run = [calls("200 patch pods, 200 patch pods")];
        run[0][1].has_resource_version = true;
        let observations = Observations {
            runs: [&run, &run],
            missable_steps: &[],
        };
        let expected: FaultKey = "error-409@0:patch:pods:2".parse().unwrap();
        assert_eq!(
            observations.schedules(&[SearchFault::CONFLICT]),
            [[expected]]
        );
    }

    #[test]
    fn every_call_that_both_runs_made_gets_the_faults_that_apply_to_it() {
        let start = "200 list pods, 200 watch pods, 200 update leases.coordination.k8s.io";
        let step = "409 create pods, 201 create pods, 201 create events, 200 delete pods";
        let first = [start, &format!("{step}, 200 patch pods")].map(calls);
        let observations = Observations {
            runs: [&first, &[start, step].map(calls)],
            missable_steps: &[1],
        };
        let schedules = observations.schedules(&SearchFault::defaults()).concat();
        let keys: Vec<String> = schedules.iter().map(ToString::to_string).collect();
        assert_eq!(
            keys,
            [
                "lost-response@1:create:pods:1",
                "lost-response@1:delete:pods:1",
                "client-kill@1:create:pods:1",
                "client-kill@1:delete:pods:1",
                "down@1",
                "time-travel@1:create:pods:1",
                "time-travel@1:delete:pods:1",
                "missed-state@1:pods",
                "missed-state@1",
                "watch-lag@1:pods",
                "watch-expired@1",
                "watch-cut@1",
                "error-500@0:list:pods:1",
                "error-500@1:create:pods:1",
                "error-500@1:delete:pods:1",
                "error-500@1:create:pods:2",
            ]
        );
    }
}
