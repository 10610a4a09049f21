//! Decides whether an agent may take a node over from another [machine](super::machine), and reports
//! the agents that are refused.
//!
//! A reboot, a new address and a copy all look like another machine. The difference is whether the
//! registered machine still sends heartbeats.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Uid, mutant};
use kontiki_client::events::Recorder;
use kontiki_client::{ApiError, Client};
use kontiki_control::failover::FailoverLease;
use kontiki_control::plan::{EventType, PatchType, Regarding};
use kontiki_control::{Kind, meta};
use kontiki_proto::node::Hello;
use serde_json::{Value, json};
use tonic::Status;

use super::machine::Machine;
use super::pods::list_node_pods;
use super::reports::{Reporter, to_millis};
use crate::informer::Caches;

/// The Node condition that exists while a second machine tries to run the node, and the reason of
/// the Warning event about it.
pub const DUPLICATE_AGENT: &str = "DuplicateAgent";

/// How long the registered machine must be silent before an agent that was refused takes over. It
/// is longer than a reboot, so that a forgotten copy does not replace the original.
const REFUSED_AGENT_DELAY: Duration = Duration::from_secs(300);
/// How long one attempt of an agent waits for a decision. It gives up after 5 s.
const DECISION_TIMEOUT: Duration = Duration::from_millis(2_500);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A heartbeat that was recorded this soon after `Hello` may have been sent before it.
const HEARTBEAT_TRANSIT_TIME: Duration = Duration::from_millis(500);
/// The condition is removed when no agent has been refused for this long. A refused agent tries
/// again every few seconds.
const CONDITION_TTL: Duration = Duration::from_secs(10);
const CONDITION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// An agent's claim to a node that is registered to another machine.
pub(super) struct Takeover<'a> {
    pub(super) caches: &'a Caches,
    pub(super) reporter: &'a Reporter,
    /// Impersonates the node.
    pub(super) client: &'a Client,
    pub(super) hello: &'a Hello,
    pub(super) from: &'a Machine,
    pub(super) to: &'a Machine,
}

/// Returns how long the machine `from` must have been silent before an agent on `to` that has not
/// been refused takes over. `fencing_delay` is the longest one of the node's pods.
fn takeover_delay(
    from: &Machine,
    to: &Machine,
    grace_period: Duration,
    fencing_delay: Option<Duration>,
) -> Duration {
    let has_same_kernel = from.boot_id().is_some() && from.boot_id() == to.boot_id();
    // After a reboot or a change of address, the node must be back before it is suspected.
    if from.address() == to.address() || (has_same_kernel && fencing_delay.is_none()) {
        return grace_period / 2;
    }
    // The machine may only be partitioned, and runs fenced pods until their leases expire.
    grace_period + fencing_delay.unwrap_or_default()
}

impl Takeover<'_> {
    /// Returns whether the agent seems to run on the registered machine, after a reboot.
    fn is_reboot(&self) -> bool {
        self.from.address() == self.to.address() && !self.hello.was_refused
    }

    /// Returns the longest fencing delay of the node's pods. They are listed, because the cache of
    /// a server that was partitioned can lack one.
    async fn fencing_delay(&self) -> Result<Option<Duration>, ApiError> {
        if self.is_reboot() {
            return Ok(None);
        }
        let (_, objects) = list_node_pods(self.client, &self.hello.node_name).await?;
        let mut longest = None;
        for object in objects {
            let pod: Pod = object.parse()?;
            let lease = FailoverLease::from_pod(&pod).filter(|_| !meta::is_terminal(&pod));
            longest = longest.max(lease.map(FailoverLease::fencing_delay));
        }
        Ok(longest)
    }

    /// Returns how long the registered machine must have been silent.
    fn required_silence(&self, fencing_delay: Option<Duration>) -> Duration {
        let grace_period = {
            let settings = &self.caches.state().settings;
            settings
                .node_suspicion_period
                .min(settings.node_grace_period)
        };
        if self.hello.was_refused {
            REFUSED_AGENT_DELAY.max(grace_period + fencing_delay.unwrap_or_default())
        } else {
            takeover_delay(self.from, self.to, grace_period, fencing_delay)
        }
    }

    /// Succeeds if the registered machine is gone. Fails with `AlreadyExists` if it is running, and
    /// with `Unavailable` if that is not known yet.
    pub(super) async fn check(&self) -> Result<(), Status> {
        let env = &self.caches.env;
        let node = &self.hello.node_name;
        // The nodes of a sandbox stand in for machines that never contact it.
        if self.caches.state().settings.is_sandbox {
            return Ok(());
        }
        let fencing_delay = self.fencing_delay().await.map_err(|error| {
            Status::unavailable(format!("cannot list the pods of node {node}: {error}"))
        })?;
        // Mutant M114: a copy of a node is accepted while the original runs.
        let required_silence =
            mutant!("M114", self.required_silence(fencing_delay), Duration::ZERO);
        let started_at = env.now_mono();
        while env.now_mono().since(started_at) < DECISION_TIMEOUT {
            let reports = self.reporter.ask(vec![node.clone()], Some(self.hello.boot));
            let reports = reports.await;
            let ages = reports
                .nodes
                .iter()
                .filter_map(|node| node.heartbeat_age_ms);
            let age = ages.min().map_or(Duration::MAX, Duration::from_millis);
            let silence = match reports.observed_for {
                // Only the leader hears of the heartbeats at every server.
                None => Duration::ZERO,
                // After a power failure, machines boot together with a leader that knows nothing.
                Some(_) if self.is_reboot() => age,
                Some(observed_for) => age.min(observed_for),
            };
            if silence >= required_silence {
                tracing::info!(node, from = %self.from, to = %self.to, "node has a new machine");
                return Ok(());
            }
            let waited = reports.asked_at.since(started_at);
            if self.hello.was_refused || age.saturating_add(HEARTBEAT_TRANSIT_TIME) < waited {
                return Err(self.refuse().await);
            }
            env.sleep(POLL_INTERVAL).await;
        }
        Err(Status::unavailable(format!(
            "node {node} is registered to the machine {}; waiting until that has been silent for \
             {} s",
            self.from,
            required_silence.as_secs()
        )))
    }

    async fn refuse(&self) -> Status {
        let node = &self.hello.node_name;
        let message = format!(
            "node {node} runs on {}, so the agent on {} is refused and runs no pods. If that is a \
             copy, run `kontiki uninstall agent` on it, and install it with another --name. To \
             move the node, shut the first machine down and restart the refused agent",
            self.from, self.to
        );
        self.reporter.record_refusal(node);
        if let Err(error) = self.report(&message).await {
            tracing::warn!(node, %error, "cannot report a duplicate agent; retrying");
        }
        Status::already_exists(message)
    }

    /// Adds the condition and records the event, unless the Node has the condition.
    async fn report(&self, message: &str) -> Result<(), ApiError> {
        let env = &self.caches.env;
        let node = &self.hello.node_name;
        let now = meta::rfc3339(env.now_wall());
        let condition = json!({
            "type": DUPLICATE_AGENT,
            "status": "True",
            "reason": "AgentRefused",
            "message": message,
            "lastHeartbeatTime": now,
            "lastTransitionTime": now,
        });
        if !set_condition(self.client, node, Some(condition)).await? {
            return Ok(());
        }
        tracing::warn!("{message}");
        let dropped = Default::default();
        let (recorder, writer) = Recorder::new(self.client.clone(), env.clone(), dropped);
        let regarding = Regarding {
            kind: Kind::Node,
            key: ObjectKey::new("", node),
            // `kubectl describe` looks for a node's events by this UID.
            uid: Uid(node.clone()),
        };
        let message = message.to_owned();
        recorder.record(
            "kubelet",
            regarding,
            EventType::Warning,
            DUPLICATE_AGENT,
            message,
        );
        // The writer ends with the recorder, and must outlive the session.
        let _detached = env.spawn("duplicate-agent-event", Box::pin(writer));
        Ok(())
    }
}

/// Adds or removes the [`DUPLICATE_AGENT`] condition. Returns whether that changed the Node.
async fn set_condition(
    client: &Client,
    node: &str,
    condition: Option<Value>,
) -> Result<bool, ApiError> {
    let key = ObjectKey::new("", node);
    let stored: Value = client.get(Kind::Node, &key).await?.parse()?;
    let conditions = stored["status"]["conditions"].as_array();
    let (existing, others): (Vec<_>, Vec<_>) = conditions
        .into_iter()
        .flatten()
        .partition(|condition| condition["type"] == DUPLICATE_AGENT);
    if existing.is_empty() == condition.is_none() {
        return Ok(false);
    }
    // `Ready` stays last, because scripts rely on that position.
    let conditions: Vec<&Value> = condition.iter().chain(others).collect();
    let patch = json!({
        "metadata": { "resourceVersion": stored["metadata"]["resourceVersion"] },
        "status": { "conditions": conditions },
    });
    match client
        .patch(Kind::Node, &key, "status", PatchType::Merge, &patch)
        .await
    {
        // The next refusal or check tries again.
        Err(error) if error.code == Code::Conflict => Ok(false),
        result => result.map(|_| true),
    }
}

fn nodes_with_condition(caches: &Caches) -> Vec<String> {
    let state = caches.state();
    let nodes = state.nodes.all();
    nodes
        .filter(|node| !meta::node_condition_status(node, DUPLICATE_AGENT).is_empty())
        .map(|node| meta::name(&node.metadata).to_owned())
        .collect()
}

/// While this server leads, removes the condition from the nodes whose second agent has stopped.
/// Runs until the future is dropped.
pub(super) async fn expire_conditions(caches: &Caches, reporter: &Reporter) {
    loop {
        caches.env.sleep(CONDITION_CHECK_INTERVAL).await;
        if reporter.leading_for().is_none() {
            continue;
        }
        let mut nodes = nodes_with_condition(caches);
        if nodes.is_empty() {
            continue;
        }
        let is_recent = |age_ms| age_ms < to_millis(CONDITION_TTL);
        for report in reporter.ask(nodes.clone(), None).await.nodes {
            if report.refusal_age_ms.is_some_and(is_recent) {
                nodes.retain(|node| *node != report.node_name);
            }
        }
        for node in nodes {
            if let Err(error) = set_condition(&caches.client, &node, None).await {
                tracing::warn!(node, %error, "cannot remove the condition {DUPLICATE_AGENT}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::machine::ANNOTATION;
    use super::*;

    #[test]
    fn only_another_machine_waits_for_the_whole_grace_period() {
        let machine = |text: &str| {
            let node = json!({ "metadata": { "annotations": { ANNOTATION: text } } });
            Machine::of_node(&node).unwrap()
        };
        for (from, to, fencing_seconds, expected) in [
            ("10.0.0.1/a", "10.0.0.1/b", Some(30), 3),
            ("10.0.0.1/a", "10.0.0.2/a", None, 3),
            ("10.0.0.1/a", "10.0.0.2/a", Some(30), 36),
            ("10.0.0.1/a", "10.0.0.2/b", None, 6),
            ("10.0.0.1/", "10.0.0.2/", None, 6),
        ] {
            let grace_period = Duration::from_secs(6);
            let fencing_delay = fencing_seconds.map(Duration::from_secs);
            let delay = takeover_delay(&machine(from), &machine(to), grace_period, fencing_delay);
            assert_eq!(delay.as_secs(), expected, "{from} {to}");
        }
    }
}
