//! The problems of the node's pod network, which become its `PodNetworkProblem` condition.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The part of the agent that found a problem. Each has at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Setup,
    Routes,
    Forwarding,
    Bridges,
    CniFiles,
    PodAddresses,
    Dns,
    Probe,
}

#[derive(Debug, Default)]
pub struct NetworkProblems {
    problems: Mutex<BTreeMap<Source, String>>,
    /// Addresses move on the probe's result, so the servers must learn of it at once.
    pub(crate) probe_changed: Notify,
}

impl NetworkProblems {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Source, String>> {
        self.problems.lock()
    }

    /// Sets or clears the problem of `source`, and logs the change.
    pub(crate) fn set(&self, source: Source, problem: Option<String>) {
        let mut problems = self.lock();
        if problems.get(&source) == problem.as_ref() {
            return;
        }
        if source == Source::Probe {
            self.probe_changed.notify_one();
        }
        if let Some(problem) = problem {
            tracing::warn!("pod network: {problem}");
            problems.insert(source, problem);
        } else if let Some(problem) = problems.remove(&source) {
            tracing::info!(problem, "a problem of the pod network is resolved");
        }
    }

    /// Returns all problems as one message, or `None` if there are none.
    pub(crate) fn message(&self) -> Option<String> {
        let problems = Vec::from_iter(self.lock().values().cloned());
        (!problems.is_empty()).then(|| problems.join(". "))
    }
}
