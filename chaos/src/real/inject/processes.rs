//! Process faults on servers and nodes: crash, pause, graceful stop, rolling restart, runtime
//! outage and node freeze.

use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use kontiki_local::host::tool;
use kontiki_local::launch::supervisor::{Process, describe_exit};
use kontiki_node::runtime::hollow::{JOURNAL_FILE, OUTAGE_FILE};
use nix::sys::signal::Signal;

use super::{FaultTargets, InjectError, Injector, Proof, monitor};
use crate::load::kv::member_channel;
use crate::real::cluster::node_journal;

/// Maximum time for a process to exit after a signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// If the harness does not revert a fault on time, the watchdog reverts it this much later.
const UNDO_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Maximum time for a restarted server to start serving.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills a process with SIGKILL and verifies its exit status.
async fn kill(process: &Process) -> Proof {
    let pid = process
        .state()
        .pid
        .ok_or_else(|| InjectError::Skipped(format!("{} is not running", process.name())))?;
    let status = process.terminate(Signal::SIGKILL, EXIT_TIMEOUT).await?;
    if status.signal() == Some(9) {
        Ok(format!("pid {pid} was killed by signal 9"))
    } else {
        Err(InjectError::Unproven(format!(
            "pid {pid} exited with {} instead of signal 9",
            describe_exit(status)
        )))
    }
}

/// Sends SIGSTOP and waits until the kernel reports the process as stopped. Returns its PID.
pub(super) async fn suspend(injector: &Injector, process: &Process) -> Result<i32, InjectError> {
    let pid = process
        .signal(Signal::SIGSTOP)
        .map_err(|error| InjectError::Skipped(error.to_string()))?;
    for _ in 0..200 {
        if process.kernel_state() == Some('T') {
            return Ok(pid);
        }
        injector.run.env.sleep(Duration::from_millis(5)).await;
    }
    Err(InjectError::Unproven(format!(
        "pid {pid} did not stop; its state is {:?}",
        process.kernel_state()
    )))
}

fn merge_proofs(proofs: Vec<Proof>) -> Proof {
    let descriptions: Result<Vec<String>, InjectError> = proofs.into_iter().collect();
    Ok(descriptions?.join("; "))
}

impl Injector {
    fn target_processes(&self, targets: &FaultTargets) -> Vec<Process> {
        let servers = targets
            .servers
            .iter()
            .map(|s| self.cluster.servers[*s].process.clone());
        servers
            .chain(
                targets
                    .nodes
                    .iter()
                    .map(|n| self.cluster.nodes[*n].process.clone()),
            )
            .collect()
    }

    pub(super) async fn crash(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let processes = self.target_processes(targets);
        let proofs = futures::future::join_all(processes.iter().map(kill)).await;
        self.run.env.sleep(duration).await;
        processes.iter().for_each(Process::enable);
        merge_proofs(proofs)
    }

    pub(super) async fn agent_crash(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        self.crash(targets, duration).await
    }

    /// Simulates a container runtime outage. The simulated runtime has no process of its own, so a
    /// file makes it refuse all requests until a given time.
    pub(super) async fn runtime_crash(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let started_ms = self.cluster.credentials.wall_clock.now_ms();
        let until = started_ms + i64::try_from(duration.as_millis()).unwrap_or(0);
        let dirs: Vec<_> = targets
            .nodes
            .iter()
            .map(|n| self.cluster.scope.dir.join(&self.cluster.nodes[*n].name))
            .collect();
        for dir in &dirs {
            // Write and rename atomically, because a partly written number would be read as a
            // different time.
            let temp_path = dir.join("runtime-down.new");
            let path = dir.join(OUTAGE_FILE);
            tool::with_path(
                &path,
                std::fs::write(&temp_path, until.to_string())
                    .and_then(|()| std::fs::rename(&temp_path, &path)),
            )?;
        }
        self.run.env.sleep(duration).await;
        for dir in &dirs {
            if !tool::with_path(
                dir,
                node_journal::has_refused_since(&dir.join(JOURNAL_FILE), started_ms),
            )? {
                return Err(InjectError::Unproven(
                    "the agent sent no request to the runtime during the outage".into(),
                ));
            }
        }
        Ok(format!(
            "the runtime refused the agent's requests for {} ms while its containers kept running",
            duration.as_millis()
        ))
    }

    pub(super) async fn pause(&self, targets: &FaultTargets, duration: Duration, id: u32) -> Proof {
        let mut proofs = Vec::new();
        let mut leases = Vec::new();
        for process in self.target_processes(targets) {
            let Some(pid) = process.state().pid else {
                continue;
            };
            // Arm the lease first, so that the process is resumed even if the harness dies right
            // after stopping it.
            let lease = self.cluster.watchdog.arm(
                &format!("pause-{id}-{}", process.name()),
                duration + UNDO_GRACE_PERIOD,
                &["kill", "-CONT", &pid.to_string()],
            );
            let proof = suspend(self, &process).await;
            leases.push((process, lease));
            proofs.push(proof.map(|pid| format!("pid {pid} is in state T")));
        }
        for server in &targets.servers {
            proofs.push(self.prove_unresponsive(*server).await);
        }
        self.run.env.sleep(duration).await;
        for (process, lease) in leases {
            let _ = process.signal(Signal::SIGCONT);
            self.cluster.watchdog.disarm(lease);
        }
        merge_proofs(proofs)
    }

    /// Verifies that a server does not answer a status request.
    pub(super) async fn prove_unresponsive(&self, server: usize) -> Proof {
        use kontiki_proto::etcd::etcdserverpb::StatusRequest;
        use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
        let connection = member_channel(&self.run.members[server])?;
        let client = MaintenanceClient::new(connection);
        let mut client = client;
        match tokio::time::timeout(Duration::from_millis(300), client.status(StatusRequest {}))
            .await
        {
            Ok(Ok(_)) => Err(InjectError::Unproven("the server still responds".into())),
            Ok(Err(_)) | Err(_) => Ok("the server does not respond".into()),
        }
    }

    pub(super) async fn stop(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let processes = self.target_processes(targets);
        let env = self.run.env.as_ref();
        let stops = processes.iter().map(|process| async move {
            let start = env.now_mono();
            let status = process.terminate(Signal::SIGTERM, EXIT_TIMEOUT).await?;
            let elapsed_ms = env.now_mono().since(start).as_millis();
            if status.code() == Some(0) {
                Ok(format!(
                    "{} exited with code 0 after {elapsed_ms} ms",
                    process.name()
                ))
            } else {
                Err(InjectError::Unproven(describe_exit(status)))
            }
        });
        let proofs = futures::future::join_all(stops).await;
        self.run.env.sleep(duration).await;
        processes.iter().for_each(Process::enable);
        merge_proofs(proofs)
    }

    pub(super) async fn rolling_restart(
        &self,
        targets: &FaultTargets,
        duration: Duration,
    ) -> Proof {
        let mut proofs = Vec::new();
        for server in &targets.servers {
            let single_target = FaultTargets {
                servers: vec![*server],
                nodes: vec![],
            };
            let old_pid = self.cluster.servers[*server].process.state().pid;
            proofs.push(self.stop(&single_target, duration).await);
            if !monitor::wait_until_serving(&self.run, &self.monitor, *server, RESTART_TIMEOUT)
                .await
            {
                return Err(InjectError::Unproven(format!(
                    "{} is not serving {} s after its restart",
                    self.cluster.servers[*server].name,
                    RESTART_TIMEOUT.as_secs()
                )));
            }
            if self.cluster.servers[*server].process.state().pid == old_pid {
                return Err(InjectError::Unproven(
                    "the server still has the same PID after its restart".into(),
                ));
            }
        }
        merge_proofs(proofs)
    }

    pub(super) async fn node_freeze(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let links: Vec<(String, String)> = targets
            .nodes
            .iter()
            .flat_map(|n| {
                self.cluster
                    .servers
                    .iter()
                    .map(|s| (self.cluster.nodes[*n].netns.clone(), s.netns.clone()))
            })
            .flat_map(|(n, s)| [(n.clone(), s.clone()), (s, n)])
            .collect();
        if let Some(net) = &self.cluster.net {
            net.cut(&links, duration + UNDO_GRACE_PERIOD)?;
        }
        let proof = self.pause(targets, duration, id).await;
        if let Some(net) = &self.cluster.net {
            net.heal(&links)?;
        }
        proof
    }
}
