//! The faults that an operator may allow on an existing cluster. Each one reverts automatically:
//! deleted pods are replaced, and changes to nodes are covered by a watchdog lease.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kontiki_client::kubeconfig;
use kontiki_control::plural::counted;
use kontiki_experiment::fault::FaultKind;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes_with_root};

use super::api::ExternalCluster;
use super::self_command;
use crate::history::{FaultRecord, HealRecord, Record};
use crate::load::deployment::DeploymentWorkload;
use crate::load::kv::RunContext;
use crate::plan::{Plan, PlanRng};
use crate::real::inject::{InjectError, Proof, outcome_of};
use crate::real::progress;
use crate::real::system::watchdog::Watchdog;

/// How long a node stays cordoned or an agent stays stopped.
const FAULT_DURATION: Duration = Duration::from_secs(8);

/// If the harness does not revert a fault on time, the watchdog reverts it this much later.
const UNDO_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Injects faults into an existing cluster.
pub(super) struct ExternalInjector<'a> {
    pub(super) run: &'a Arc<RunContext>,
    pub(super) cluster: &'a ExternalCluster,
    pub(super) watchdog: &'a Watchdog,
    pub(super) kubeconfig: &'a Path,
    pub(super) namespace: &'a str,
    pub(super) pods: DeploymentWorkload,
    pub(super) nodes: Vec<String>,
}

/// Returns the node name and PID of each agent in `procfs` whose cluster has the CA bundle `ca`.
/// A name alone proves nothing: every cluster of `kontiki up` has a `node-1`.
fn local_agents(procfs: &Path, ca: &[u8]) -> Vec<(String, i32)> {
    let processes = all_processes_with_root(procfs)
        .into_iter()
        .flatten()
        .flatten();
    let agents: Vec<(String, i32)> = processes
        .filter_map(|process| Some((agent_name(&process, ca)?, process.pid)))
        .collect();
    // A copy of a cluster has the same CA, so either of two namesakes could be the wrong one.
    let is_unique = |name: &str| agents.iter().filter(|agent| agent.0 == name).count() == 1;
    agents
        .iter()
        .filter(|agent| is_unique(&agent.0))
        .cloned()
        .collect()
}

/// Returns the node name of a process, if it is an agent whose `--ca` file contains `ca`.
fn agent_name(process: &Process, ca: &[u8]) -> Option<String> {
    let argv = process.cmdline().ok()?;
    if !argv.first()?.ends_with("kontiki") || !argv.iter().any(|arg| arg == "agent") {
        return None;
    }
    let name = argv.iter().find_map(|arg| arg.strip_prefix("--name="))?;
    let path = argv.iter().find_map(|arg| arg.strip_prefix("--ca="))?;
    // The agent may have its own mount namespace.
    let file = match path.strip_prefix('/') {
        Some(path) => Path::new("root").join(path),
        None => Path::new("cwd").join(path),
    };
    let bundle = std::io::read_to_string(process.open_relative(file).ok()?).ok()?;
    (bundle.as_bytes().trim_ascii() == ca.trim_ascii()).then(|| name.to_owned())
}

fn skipped(reason: &str) -> InjectError {
    InjectError::Skipped(reason.to_owned())
}

/// Describes each allowed fault that the run has not tested.
pub(super) fn untested(allowed: &[FaultKind], faults: &[FaultRecord]) -> Vec<String> {
    let took_effect = |kind| {
        faults
            .iter()
            .any(|fault| fault.kind == kind && fault.took_effect())
    };
    allowed
        .iter()
        .filter(|kind| !took_effect(**kind))
        .map(|name| format!("{name} never took effect: raise --duration, or do not allow it"))
        .collect()
}

fn show_status(remaining: Duration, faults: u32) {
    let faults = counted(faults, "fault");
    progress::set_status(format!("{} s left, {faults}", remaining.as_secs()));
}

impl ExternalInjector<'_> {
    /// Injects the allowed faults in turn until the plan's duration has elapsed.
    pub(super) async fn inject(&self, plan: &Plan, allowed: &[FaultKind], interval: Duration) {
        let env = self.run.env.as_ref();
        let mut rng = PlanRng::new(plan.seed, "target");
        let mut id = 0;
        let start = env.now_mono();
        let mut remaining = plan.duration.0;
        for fault in allowed.iter().cycle() {
            if remaining <= interval {
                break;
            }
            show_status(remaining, id);
            env.sleep(interval).await;
            id += 1;
            self.run_fault(id, *fault, &mut rng).await;
            remaining = plan.duration.0.saturating_sub(env.now_mono().since(start));
        }
        show_status(remaining, id);
        env.sleep(remaining).await;
    }

    async fn run_fault(&self, id: u32, kind: FaultKind, rng: &mut PlanRng) {
        let at = self.run.now();
        let outcome = outcome_of(&match kind {
            FaultKind::PodDelete => self.delete_pods().await,
            FaultKind::NodeDrain => self.drain(id, rng).await,
            FaultKind::AgentPause => self.stop_agent(id, rng).await,
            _ => Err(format!("there is no injector for {kind}").into()),
        });
        progress::print_line(&format!("{:>7.1} s  {kind:<16} {outcome}", at as f64 / 1e9));
        self.run.recorder.record(Record::Fault(FaultRecord {
            id,
            at,
            detail: kind.name().into(),
            outcome,
            ..FaultRecord::new(kind)
        }));
        self.run.recorder.record(Record::Heal(HealRecord {
            id,
            at: self.run.now(),
            detail: String::new(),
        }));
    }

    async fn delete_pods(&self) -> Proof {
        let pods = &self.pods;
        let before = pods.ready_pods().await?;
        if before.is_empty() {
            return Err(skipped("none of the harness's pods is Ready"));
        }
        let deleted = pods.delete_pods(2).await;
        if deleted == 0 {
            return Err("none of the harness's pods could be deleted".into());
        }
        let deadline = self.run.now() + 30_000_000_000;
        while self.run.now() < deadline {
            let ready = pods.ready_pods().await.unwrap_or_default();
            if before.iter().filter(|name| !ready.contains(name)).count() >= deleted {
                return Ok(format!(
                    "{} deleted and no longer Ready",
                    counted(deleted, "pod")
                ));
            }
            self.run.env.sleep(Duration::from_millis(100)).await;
        }
        Err("the deleted pods are still Ready after 30 s".into())
    }

    async fn drain(&self, id: u32, rng: &mut PlanRng) -> Proof {
        let node = rng
            .pick(&self.nodes)
            .ok_or_else(|| skipped("the cluster has no nodes"))?
            .clone();
        if self.cluster.node_state(&node).await?.0 {
            return Err(skipped(&format!(
                "node {node} is already cordoned by another client"
            )));
        }
        let argv = [
            "chaos",
            "undo",
            "cordon",
            &self.kubeconfig.display().to_string(),
            &node,
        ]
        .map(str::to_owned);
        let argv = self_command(&argv)?;
        let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
        let lease = self.watchdog.arm(
            &format!("cordon-{id}"),
            FAULT_DURATION + UNDO_GRACE_PERIOD,
            &argv,
        );
        self.cluster.cordon(&node).await?;
        let cordoned = self
            .cluster
            .node_state(&node)
            .await
            .map(|(cordoned, _)| cordoned);
        let own_pods = self
            .pods
            .ready_pods_on_node(&node)
            .await
            .unwrap_or_default();
        let mut evicted = 0;
        for pod in &own_pods {
            evicted += usize::from(self.cluster.evict(self.namespace, pod).await.is_ok());
        }
        self.run.env.sleep(FAULT_DURATION).await;
        self.cluster.uncordon(&node).await?;
        self.watchdog.disarm(lease);
        if cordoned? {
            Ok(format!(
                "cordoned node {node} and evicted {evicted} of the harness's {} on it",
                counted(own_pods.len(), "pod")
            ))
        } else {
            Err(format!("node {node} was not cordoned").into())
        }
    }

    async fn stop_agent(&self, id: u32, rng: &mut PlanRng) -> Proof {
        let ca = kubeconfig::load(&[self.kubeconfig.into()])?
            .context(None)?
            .cluster
            .ca()?;
        let candidates: Vec<(String, i32)> = local_agents(Path::new("/proc"), &ca)
            .into_iter()
            .filter(|(name, _)| self.nodes.contains(name))
            .collect();
        let (node, pid) = rng
            .pick(&candidates)
            .ok_or_else(|| {
                skipped("no agent on this machine has the cluster's --ca= and a unique --name=")
            })?
            .clone();
        let lease = self.watchdog.arm(
            &format!("agent-{id}"),
            FAULT_DURATION + UNDO_GRACE_PERIOD,
            &["kill", "-CONT", &pid.to_string()],
        );
        kill(Pid::from_raw(pid), Signal::SIGSTOP)
            .with_context(|| format!("cannot stop pid {pid}"))?;
        let mut was_not_ready = false;
        let deadline =
            self.run.now() + u64::try_from(FAULT_DURATION.as_nanos()).unwrap_or(u64::MAX);
        while self.run.now() < deadline {
            was_not_ready |= self
                .cluster
                .node_state(&node)
                .await
                .is_ok_and(|(_, ready)| !ready);
            self.run.env.sleep(Duration::from_millis(100)).await;
        }
        let stat = Process::new(pid).and_then(|process| process.stat());
        let is_stopped = stat.is_ok_and(|stat| stat.state == 'T');
        kill(Pid::from_raw(pid), Signal::SIGCONT)
            .with_context(|| format!("cannot continue pid {pid}"))?;
        self.watchdog.disarm(lease);
        let detection = if was_not_ready {
            "the cluster noticed its silence"
        } else {
            "the cluster had not yet noticed its silence"
        };
        if is_stopped {
            Ok(format!(
                "the agent of {node} (pid {pid}) was in state T; {detection}"
            ))
        } else {
            Err(format!("pid {pid} was not stopped").into())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::history::FaultOutcome;

    #[test]
    fn agents_of_other_clusters_are_not_paused() {
        let procfs = tempfile::tempdir().unwrap();
        for (pid, name, ca) in [
            ("1", "a", "ours"),
            ("2", "a", "theirs"),
            ("3", "b", "theirs"),
            ("4", "c", "ours"),
            ("5", "c", "ours"),
        ] {
            let process = procfs.path().join(pid);
            fs::create_dir_all(process.join("root")).unwrap();
            fs::write(process.join("root/ca.crt"), ca).unwrap();
            let cmdline = format!("kontiki\0agent\0--name={name}\0--ca=/ca.crt\0");
            fs::write(process.join("cmdline"), cmdline).unwrap();
        }
        assert_eq!(local_agents(procfs.path(), b"ours"), [("a".to_owned(), 1)]);
    }

    #[test]
    fn allowed_fault_that_was_skipped_or_had_no_turn_is_reported() {
        let record = |kind, proof: Proof| FaultRecord {
            outcome: outcome_of(&proof),
            ..FaultRecord::new(kind)
        };
        let allowed = [
            FaultKind::PodDelete,
            FaultKind::NodeDrain,
            FaultKind::AgentPause,
        ];
        let mut faults = allowed.map(|kind| record(kind, Ok(String::new())));
        assert!(untested(&allowed, &faults).is_empty());
        faults[1] = record(
            FaultKind::NodeDrain,
            Err(skipped("the cluster has no nodes")),
        );
        let missing = untested(&allowed, &faults[..2]);
        assert_eq!(missing.len(), 2, "{missing:?}");
        assert!(missing[0].starts_with("node-drain never took effect"));
    }

    #[test]
    fn failed_request_is_not_a_skipped_fault() {
        let outcome = outcome_of(&Err(anyhow::anyhow!("timed out").into()));
        assert!(matches!(outcome, FaultOutcome::Indeterminate { .. }));
    }
}
