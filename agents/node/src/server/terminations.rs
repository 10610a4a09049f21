//! Counts terminated containers for `kubelet_terminated_containers_total`, from the statuses that
//! the node reports.

use std::collections::{BTreeMap, VecDeque};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of label combinations. Terminations with further combinations are not counted.
const MAX_SERIES: usize = 1_024;
/// A status names up to two instances of a container. More are remembered, because a status from
/// the API can be older than the last one seen.
const MAX_REMEMBERED_IDS: usize = 4;

/// Terminations by container type, exit code and reason.
pub(super) type TerminationCounts = BTreeMap<(&'static str, i32, String), u64>;

#[derive(Default)]
struct State {
    counts: TerminationCounts,
    /// The IDs of the latest terminated instances, by pod UID and container name.
    seen: BTreeMap<String, BTreeMap<String, VecDeque<Option<String>>>>,
}

#[derive(Default)]
pub(super) struct Terminations(Mutex<State>);

impl Terminations {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Counts the terminations that are new in a pod's status. Those in the first status happened
    /// before this agent started.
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
        for (container_type, container) in lists.into_iter().flat_map(|(container_type, list)| {
            list.iter()
                .flatten()
                .map(move |container| (container_type, container))
        }) {
            for terminated in [&container.last_state, &container.state]
                .into_iter()
                .flatten()
                .filter_map(|state| state.terminated.as_ref())
            {
                let ids = seen.entry(container.name.clone()).or_default();
                if ids.contains(&terminated.container_id) {
                    continue;
                }
                ids.push_front(terminated.container_id.clone());
                ids.truncate(MAX_REMEMBERED_IDS);
                let labels = (
                    container_type,
                    terminated.exit_code,
                    terminated.reason.clone().unwrap_or_default(),
                );
                if !is_first && (counts.len() < MAX_SERIES || counts.contains_key(&labels)) {
                    *counts.entry(labels).or_default() += 1;
                }
            }
        }
    }

    pub(super) fn remove_pod(&self, uid: &str) {
        self.lock().seen.remove(uid);
    }

    pub(super) fn counts(&self) -> TerminationCounts {
        self.lock().counts.clone()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_termination_is_counted_once() {
        let terminated = |id: &str| {
            json!({
                "terminated": { "containerID": id, "exitCode": 139, "reason": "Error" },
            })
        };
        let running = || json!({"running": {}});
        let terminations = Terminations::default();
        let steps: [(Value, Value, u64); 5] = [
            (terminated("a"), running(), 0),
            (terminated("a"), terminated("b"), 1),
            (terminated("b"), running(), 1),
            (terminated("a"), terminated("b"), 1),
            (terminated("c"), running(), 2),
        ];
        for (last, state, count) in steps {
            let container = json!({"name": "c", "lastState": last, "state": state});
            terminations.observe(
                "u",
                &serde_json::from_value(json!({"status": {"containerStatuses": [container]}}))
                    .unwrap(),
            );
            assert_eq!(
                terminations
                    .counts()
                    .get(&("container", 139, "Error".to_owned()))
                    .copied()
                    .unwrap_or(0),
                count
            );
        }
    }
}
