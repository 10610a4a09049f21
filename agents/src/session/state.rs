//! The decisions of a session, without I/O and without a clock: whether an agent that waits for
//! `Welcome` counts as alive, and which of its updates are written, in which order.

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_base::limits;
use kontiki_proto::node::{Heartbeat, HeartbeatAck, PodStatusBatch};
use serde_json::Value;
use tonic::Status;

use super::register::parse_conditions;

/// An agent gives up after 5 s without `Welcome`, and then after three unacknowledged heartbeats.
/// A dead machine does not close its connection, so its waiting must not count for longer.
pub(super) const MAX_HEARTBEATS_WHILE_STARTING: u32 = 8;
/// How long a session may be starting on a server that cannot relay its heartbeats.
const UNRELAYED_START_TIMEOUT: Duration = Duration::from_secs(2);

/// What the server knows about a session's node at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeView {
    /// Whether the heartbeats that this server records reach the leader.
    pub(super) leader_knows: bool,
    /// Whether the cached Node is registered to another machine than the agent's.
    pub(super) is_contested: bool,
    /// The status of the cached Node's `Ready` condition, if the node is not ready.
    pub(super) unready_status: Option<String>,
}

/// A session whose agent waits for `Welcome`.
#[derive(Debug, Default)]
pub(super) struct Starting {
    unrelayed_for: Duration,
}

impl Starting {
    /// Returns whether to record a heartbeat for the agent, at the start of a heartbeat `interval`.
    /// Fails if the agent should try another server, because this one does not reach the leader.
    pub(super) fn tick(
        &mut self,
        interval: Duration,
        node: &NodeView,
        was_registration_rejected: bool,
    ) -> Result<bool, Status> {
        if was_registration_rejected || node.is_contested {
            return Ok(false);
        }
        if node.leader_knows {
            self.unrelayed_for = Duration::ZERO;
        } else if self.unrelayed_for >= UNRELAYED_START_TIMEOUT {
            return Err(Status::unavailable("the server cannot reach the leader"));
        }
        self.unrelayed_for += interval;
        Ok(true)
    }
}

/// An update from the agent that has not been written yet.
#[derive(Debug, PartialEq)]
pub(super) enum PendingWrite {
    Statuses(PodStatusBatch),
    Conditions(Vec<Value>),
    /// Ends the session if another machine has taken the node over. The cache says so, but it may
    /// be behind.
    CheckMachine,
}

/// A session that has started. An error from any method ends the session.
#[derive(Debug)]
pub(super) struct Running {
    /// The conditions that the agent has last reported.
    conditions: Vec<Value>,
    pending: VecDeque<PendingWrite>,
    is_writing: bool,
}

impl Running {
    /// `conditions` are those in the agent's `Hello`.
    pub(super) const fn new(conditions: Vec<Value>) -> Self {
        Self {
            conditions,
            pending: VecDeque::new(),
            is_writing: false,
        }
    }

    /// Returns the acknowledgement. It does not wait for any write, so that a slow store does not
    /// look like a dead node.
    pub(super) fn on_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        node: &NodeView,
    ) -> Result<HeartbeatAck, Status> {
        let has_changed = !heartbeat.conditions_json.is_empty();
        if has_changed {
            self.conditions = parse_conditions(&heartbeat.conditions_json)?;
        }
        // Rewrite the conditions if this live node was marked as not ready. Wait until the leader
        // has received its heartbeat, or the leader would mark it again.
        let is_outdated = node.leader_knows && self.is_ready_outdated(node);
        let is_conditions = |write: &PendingWrite| matches!(write, PendingWrite::Conditions(_));
        if has_changed || (is_outdated && !self.pending.iter().any(is_conditions)) {
            self.pending.retain(|write| !is_conditions(write));
            self.pending
                .push_back(PendingWrite::Conditions(self.conditions.clone()));
        }
        if node.is_contested && self.pending.front() != Some(&PendingWrite::CheckMachine) {
            self.pending.push_front(PendingWrite::CheckMachine);
        }
        Ok(HeartbeatAck {
            seq: heartbeat.seq,
            leader_knows: node.leader_knows,
        })
    }

    pub(super) fn on_statuses(&mut self, batch: PodStatusBatch) -> Result<(), Status> {
        if self.pending.len() >= limits::MAX_NODE_SESSION_QUEUE {
            return Err(Status::resource_exhausted(
                "too many pod status batches are pending",
            ));
        }
        self.pending.push_back(PendingWrite::Statuses(batch));
        Ok(())
    }

    /// Returns the write to start now. There is none until [`Self::on_written`] ends the last one.
    pub(super) fn next_write(&mut self) -> Option<PendingWrite> {
        if self.is_writing {
            return None;
        }
        let write = self.pending.pop_front()?;
        self.is_writing = true;
        Some(write)
    }

    pub(super) const fn on_written(&mut self) {
        self.is_writing = false;
    }

    /// Returns whether the Node is not ready for another reason than its agent's report: it was
    /// marked unreachable, edited, or created again.
    fn is_ready_outdated(&self, node: &NodeView) -> bool {
        node.unready_status.as_ref().is_some_and(|stored| {
            let mut ready = self.conditions.iter().filter(|c| c["type"] == "Ready");
            ready.any(|condition| condition["status"] != *stored)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tonic::Code;

    use super::PendingWrite::{CheckMachine, Conditions, Statuses};
    use super::*;

    fn ready(status: &str) -> Vec<Value> {
        vec![json!({"type": "Ready", "status": status})]
    }

    fn reporting(conditions: Vec<Value>) -> Heartbeat {
        Heartbeat {
            conditions_json: Value::from(conditions).to_string().into(),
            ..Heartbeat::default()
        }
    }

    fn batch(seq: u64) -> PodStatusBatch {
        PodStatusBatch {
            seq,
            ..PodStatusBatch::default()
        }
    }

    fn view(leader_knows: bool, unready_status: Option<&str>) -> NodeView {
        NodeView {
            leader_knows,
            is_contested: false,
            unready_status: unready_status.map(String::from),
        }
    }

    fn contested() -> NodeView {
        NodeView {
            is_contested: true,
            ..NodeView::default()
        }
    }

    /// Completes all pending writes, and returns them in order.
    fn drain(state: &mut Running) -> Vec<PendingWrite> {
        let complete_next = || {
            state.on_written();
            state.next_write()
        };
        std::iter::from_fn(complete_next).collect()
    }

    #[test]
    fn start_fails_after_two_seconds_in_a_row_without_the_leader() {
        let mut starting = Starting::default();
        let mut tick = |leader_knows| {
            let outcome = starting.tick(Duration::from_secs(1), &view(leader_knows, None), false);
            outcome.map_err(|status| status.code())
        };
        assert_eq!(
            [false, false, true, false].map(&mut tick),
            [Ok(true); 4],
            "reaching the leader restarts the timeout"
        );
        assert_eq!(tick(false), Err(Code::Unavailable));
    }

    #[test]
    fn rejected_or_contested_agent_does_not_keep_its_node_alive() {
        let mut starting = Starting::default();
        let mut tick = |node, rejected| starting.tick(UNRELAYED_START_TIMEOUT, &node, rejected);
        assert!(!tick(NodeView::default(), true).unwrap());
        assert!(!tick(contested(), false).unwrap());
        assert!(tick(NodeView::default(), false).unwrap());
    }

    #[test]
    fn idle_heartbeat_is_acknowledged_without_a_write() {
        let mut state = Running::new(ready("True"));
        for (seq, leader_knows) in [(1, true), (2, false)] {
            let heartbeat = Heartbeat {
                seq,
                ..Heartbeat::default()
            };
            let ack = state.on_heartbeat(&heartbeat, &view(leader_knows, None));
            assert_eq!(ack.unwrap(), HeartbeatAck { seq, leader_knows });
        }
        assert_eq!(drain(&mut state), []);
    }

    #[test]
    fn writes_run_one_at_a_time_and_new_conditions_replace_queued_ones() {
        let mut state = Running::new(ready("True"));
        let node = NodeView::default();
        state.on_statuses(batch(1)).unwrap();
        assert_eq!(state.next_write(), Some(Statuses(batch(1))));
        state
            .on_heartbeat(&reporting(ready("False")), &node)
            .unwrap();
        state.on_statuses(batch(2)).unwrap();
        state
            .on_heartbeat(&reporting(ready("True")), &node)
            .unwrap();
        assert_eq!(state.next_write(), None);
        assert_eq!(
            drain(&mut state),
            [Statuses(batch(2)), Conditions(ready("True"))]
        );
    }

    #[test]
    fn node_marked_unreachable_is_rewritten_once_the_leader_knows() {
        let mut state = Running::new(ready("False"));
        let idle = Heartbeat::default();
        for node in [view(false, Some("Unknown")), view(true, Some("False"))] {
            state.on_heartbeat(&idle, &node).unwrap();
            assert_eq!(drain(&mut state), [], "{node:?}");
        }
        let marked = view(true, Some("Unknown"));
        state.on_heartbeat(&idle, &marked).unwrap();
        state.on_statuses(batch(1)).unwrap();
        state.on_heartbeat(&idle, &marked).unwrap();
        assert_eq!(
            drain(&mut state),
            [Conditions(ready("False")), Statuses(batch(1))],
            "the queued rewrite keeps its position"
        );
    }

    #[test]
    fn contested_node_is_checked_once_before_all_other_writes() {
        let mut state = Running::new(ready("True"));
        state.on_statuses(batch(1)).unwrap();
        for heartbeat in [reporting(ready("False")), Heartbeat::default()] {
            state.on_heartbeat(&heartbeat, &contested()).unwrap();
        }
        assert_eq!(
            drain(&mut state),
            [CheckMachine, Statuses(batch(1)), Conditions(ready("False"))]
        );
    }

    #[test]
    fn full_queue_and_invalid_conditions_end_the_session() {
        let mut state = Running::new(ready("True"));
        for _ in 0..limits::MAX_NODE_SESSION_QUEUE {
            state.on_statuses(batch(1)).unwrap();
        }
        let full = state.on_statuses(batch(2)).unwrap_err();
        assert_eq!(full.code(), Code::ResourceExhausted);
        let incomplete = reporting(vec![json!({"type": "Ready"})]);
        let invalid = state.on_heartbeat(&incomplete, &NodeView::default());
        assert_eq!(invalid.unwrap_err().code(), Code::InvalidArgument);
    }
}
