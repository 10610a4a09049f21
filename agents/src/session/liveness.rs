//! The time of each node's last heartbeat, kept only in memory.
//!
//! Every server has this table, but only the leader's is used to detect failed nodes. A new leader
//! starts with the heartbeats that it received itself, and gives every node a full grace period
//! from the time it became leader. So does a leader that regains its quorum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::limits;
use kontiki_proto::node::NodeUsage;
use parking_lot::Mutex;

/// The default interval between an agent's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The most recent heartbeat of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct LastHeartbeat {
    /// Identifies the agent's incarnation.
    pub boot: u64,
    /// When the heartbeat arrived at the server that holds the node's session.
    pub received_at: MonoTime,
    /// The most recent usage that a heartbeat reported.
    pub usage: Option<NodeUsage>,
}

struct Entry {
    last: LastHeartbeat,
    /// The agent and the time of the last heartbeat that came from another agent than `last`.
    other_agent: Option<(u64, MonoTime)>,
}

/// The last heartbeat of each node, by node name.
pub struct Liveness {
    env: Arc<dyn Env>,
    nodes: Mutex<BTreeMap<String, Entry>>,
    last_gap: Mutex<MonoTime>,
}

impl std::fmt::Debug for Liveness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Liveness")
            .field("nodes", &self.lock().len())
            .finish_non_exhaustive()
    }
}

impl Liveness {
    pub fn new(env: Arc<dyn Env>) -> Self {
        Self {
            env,
            nodes: Mutex::new(BTreeMap::new()),
            last_gap: Mutex::default(),
        }
    }

    /// Records that other servers do not relay heartbeats to this one at present, because it is not
    /// a leader with a quorum.
    pub(super) fn record_gap(&self) {
        *self.last_gap.lock() = self.env.now_mono();
    }

    /// Returns the last time at which a node's silence said nothing about that node.
    pub(crate) fn last_gap(&self) -> MonoTime {
        *self.last_gap.lock()
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, Entry>> {
        self.nodes.lock()
    }

    /// Records a heartbeat that arrived `age` ago. Returns false if the table is full and does not
    /// contain the node.
    pub fn record(&self, node: &str, boot: u64, age: Duration, usage: Option<NodeUsage>) -> bool {
        let received_at = MonoTime(self.env.now_mono().0.saturating_sub(age));
        let mut nodes = self.lock();
        let is_full = nodes.len() >= limits::MAX_LIVENESS_NODES;
        let mut heartbeat = LastHeartbeat {
            boot,
            received_at,
            usage,
        };
        match nodes.get_mut(node) {
            Some(Entry { last, other_agent }) => {
                // A relayed heartbeat may be older than one that this server received directly.
                if received_at > last.received_at {
                    heartbeat.usage = usage.or(last.usage);
                    std::mem::swap(last, &mut heartbeat);
                }
                let is_outdated = |(boot, at)| boot == last.boot || at < heartbeat.received_at;
                if heartbeat.boot != last.boot && other_agent.is_none_or(is_outdated) {
                    *other_agent = Some((heartbeat.boot, heartbeat.received_at));
                }
            }
            None if is_full => return false,
            None => {
                let entry = Entry {
                    last: heartbeat,
                    other_agent: None,
                };
                nodes.insert(node.to_owned(), entry);
            }
        }
        true
    }

    pub fn get(&self, node: &str) -> Option<LastHeartbeat> {
        self.lock().get(node).map(|entry| entry.last.clone())
    }

    /// Returns the agent and the age of the node's last heartbeat that is not from `except_boot`.
    pub(super) fn last_except(
        &self,
        node: &str,
        except_boot: Option<u64>,
    ) -> Option<(u64, Duration)> {
        let nodes = self.lock();
        let Entry { last, other_agent } = nodes.get(node)?;
        let (boot, received_at) = if except_boot == Some(last.boot) {
            (*other_agent)?
        } else {
            (last.boot, last.received_at)
        };
        Some((boot, self.env.now_mono().since(received_at)))
    }

    /// Returns the age of a node's last heartbeat.
    pub fn age(&self, node: &str) -> Option<Duration> {
        let now = self.env.now_mono();
        self.lock()
            .get(node)
            .map(|entry| now.since(entry.last.received_at))
    }

    /// Returns the age of every node's last heartbeat.
    pub fn ages(&self) -> BTreeMap<String, Duration> {
        let now = self.env.now_mono();
        self.lock()
            .iter()
            .map(|(name, entry)| (name.clone(), now.since(entry.last.received_at)))
            .collect()
    }

    /// Removes the nodes for which `is_known` is false and whose last heartbeat is older than
    /// `max_age`.
    pub fn prune(&self, max_age: Duration, is_known: impl Fn(&str) -> bool) {
        let now = self.env.now_mono();
        self.lock()
            .retain(|name, entry| is_known(name) || now.since(entry.last.received_at) <= max_age);
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    #[test]
    fn older_heartbeat_does_not_replace_newer() {
        let liveness = Liveness::new(Arc::new(SystemEnv::new()));
        assert_eq!(liveness.age("n1"), None);
        assert!(liveness.record("n1", 1, Duration::ZERO, None));
        let first = liveness.get("n1").unwrap();
        assert!(liveness.record("n1", 1, Duration::from_secs(60), None));
        assert_eq!(liveness.get("n1").unwrap(), first);
        liveness.prune(Duration::ZERO, |name| name == "n1");
        assert!(liveness.get("n1").is_some());
        liveness.prune(Duration::ZERO, |_| false);
        assert!(liveness.age("n1").is_none_or(|age| age.is_zero()));
    }

    #[test]
    fn heartbeats_of_one_agent_do_not_hide_those_of_another() {
        let liveness = Liveness::new(Arc::new(SystemEnv::new()));
        let other_than = |boot| liveness.last_except("n1", Some(boot)).map(|(boot, _)| boot);
        liveness.record("n1", 1, Duration::from_secs(60), None);
        assert_eq!(other_than(1), None);
        for _ in 0..2 {
            liveness.record("n1", 2, Duration::ZERO, None);
        }
        assert_eq!([other_than(1), other_than(2)], [Some(2), Some(1)]);
    }
}
