//! Counts terminated containers for `kubelet_terminated_containers_total`, from the statuses that the node reports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::Pod;

/// Maximum number of label combinations. Terminations with further combinations are not counted.
const MAX_SERIES: usize = 1_024;
/// A status names two instances of a container. More are remembered, because a status from the API can be older than the last one seen.
const REMEMBERED_IDS: usize = 4;

/// Terminations by container type, exit code and reason.
pub(super) type Counts = BTreeMap<(&'static str, i32, String), u64>;

#[derive(Default)]
struct State {
    counts: Counts,
    /// The IDs of the latest terminated instances, by pod UID and container name.
    seen: BTreeMap<String, BTreeMap<String, VecDeque<Option<String>>>>,
}

#[derive(Default)]
pub(super) struct Terminations(Mutex<State>);

impl Terminations {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts the terminations that are new in a pod's status. Those in the first status happened before this agent started.
    pub(super) fn observe(&self, uid: &str, pod: &Pod) {
        let mut guard = self.lock();
        let State { counts, seen } = &mut *guard;
        let is_first = !seen.contains_key(uid);
        let seen = seen.entry(uid.to_owned()).or_default();
        let Some(status) = &pod.status else { return };
        let lists = [
            ("init_container", &status.init_container_statuses),
            ("container", &status.container_statuses),
            ("ephemeral_container", &status.ephemeral_container_statuses),
        ];
        for (kind, container) in lists.into_iter().flat_map(|(kind, list)| list.iter().flatten().map(move |container| (kind, container))) {
            for ended in [&container.last_state, &container.state].into_iter().flatten().filter_map(|state| state.terminated.as_ref()) {
                let ids = seen.entry(container.name.clone()).or_default();
                if ids.contains(&ended.container_id) {
                    continue;
                }
                ids.push_front(ended.container_id.clone());
                ids.truncate(REMEMBERED_IDS);
                let labels = (kind, ended.exit_code, ended.reason.clone().unwrap_or_default());
                if !is_first && (counts.len() < MAX_SERIES || counts.contains_key(&labels)) {
                    *counts.entry(labels).or_default() += 1;
                }
            }
        }
    }

    pub(super) fn forget(&self, uid: &str) {
        self.lock().seen.remove(uid);
    }

    pub(super) fn counts(&self) -> Counts {
        self.lock().counts.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_termination_is_counted_once() {
        let ended = |id: &str| json!({"terminated": {"containerID": id, "exitCode": 139, "reason": "Error"}});
        let running = || json!({"running": {}});
        let terminations = Terminations::default();
        let steps: [(Value, Value, u64); 5] = [
            (ended("a"), running(), 0),
            (ended("a"), ended("b"), 1),
            (ended("b"), running(), 1),
            (ended("a"), ended("b"), 1),
            (ended("c"), running(), 2),
        ];
        for (last, state, count) in steps {
            let container = json!({"name": "c", "lastState": last, "state": state});
            terminations.observe("u", &serde_json::from_value(json!({"status": {"containerStatuses": [container]}})).unwrap());
            assert_eq!(terminations.counts().get(&("container", 139, "Error".to_owned())).copied().unwrap_or(0), count);
        }
    }
}
