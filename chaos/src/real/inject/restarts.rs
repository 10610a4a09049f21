//! Faults that restart a server in the wrong state: with other settings than its peers, or with an
//! older copy of its data.

use std::path::Path;
use std::time::Duration;

use kontiki_experiment::fault::Setting;
use kontiki_local::host::tool;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{MoveLeaderRequest, StatusRequest, StatusResponse};
use nix::sys::signal::Signal;
use procfs::process::Process;

use super::{FaultTargets, InjectError, Injector, Proof, monitor};
use crate::load::kv::member_channel;

const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// For how long a server keeps running after its data has been copied.
const COPY_AGE: Duration = Duration::from_secs(3);

impl Injector {
    /// Asks a member for its status, on a new connection.
    pub(super) async fn member_status(&self, server: usize) -> Result<StatusResponse, InjectError> {
        let mut client = MaintenanceClient::new(member_channel(&self.run.members[server])?);
        Ok(client.status(StatusRequest {}).await?.into_inner())
    }

    async fn is_serving_within(&self, server: usize, timeout: Duration) -> bool {
        monitor::wait_until_serving(&self.run, &self.monitor, server, timeout).await
    }

    /// Restarts a server gracefully, with changed arguments.
    async fn restart(&self, server: usize, change: impl FnOnce(&mut Vec<String>)) {
        let process = &self.cluster.servers[server].process;
        process.update_spec(|spec| change(&mut spec.command));
        if process
            .terminate(Signal::SIGTERM, EXIT_TIMEOUT)
            .await
            .is_err()
        {
            // This fails only if the process is not running any more.
            let _ = process.terminate(Signal::SIGKILL, EXIT_TIMEOUT).await;
        }
        process.enable();
    }

    /// Runs `fault` while a server runs with an additional flag. If the server was the leader, it is
    /// offered the leadership again.
    pub(super) async fn with_flag(
        &self,
        server: usize,
        flag: String,
        fault: impl Future<Output = Proof>,
    ) -> Proof {
        let was_leader = self.leader() == Some(server);
        self.restart(server, |command| command.push(flag.clone()))
            .await;
        let mut proof = Err(InjectError::Unproven(format!(
            "it did not start with {flag}"
        )));
        if self.is_serving_within(server, RESTART_TIMEOUT).await && self.has_flag(server, &flag) {
            let role = match was_leader {
                true if self.transfer_leadership_to(server).await.is_ok() => {
                    ", and was made leader"
                }
                true => ", and did not accept the leadership",
                false => "",
            };
            let name = flag.split('=').next().unwrap_or_default();
            let describe = |proof| format!("it restarted with {name}{role}; {proof}");
            proof = Box::pin(fault).await.map(describe);
        }
        self.restart(server, |command| command.retain(|word| *word != flag))
            .await;
        proof
    }

    fn has_flag(&self, server: usize, flag: &str) -> bool {
        let read = |pid| Process::new(pid).ok()?.cmdline().ok();
        let command = self.pid_of(server).ok().and_then(read);
        command.is_some_and(|command| command.iter().any(|word| word == flag))
    }

    async fn transfer_leadership_to(&self, server: usize) -> Result<(), InjectError> {
        let header = self.member_status(server).await?.header;
        let target_id = header.unwrap_or_default().member_id;
        let leader = &self.run.members[self.leader().unwrap_or(server)];
        let mut client = MaintenanceClient::new(member_channel(leader)?);
        client.move_leader(MoveLeaderRequest { target_id }).await?;
        Ok(())
    }

    pub(super) async fn other_settings(
        &self,
        targets: &FaultTargets,
        setting: Setting,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let server = self.single_api_server(targets)?;
        let flag = self.cluster.dependencies.deviating_flag(setting);
        let differ = async {
            self.hold(id, duration, std::future::pending()).await;
            Ok("its peers kept their setting".to_owned())
        };
        self.with_flag(server, flag, differ).await
    }

    pub(super) async fn stale_data(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        id: u32,
    ) -> Proof {
        let target = targets.single_server()?;
        let server = &self.cluster.servers[target];
        let data = server.disk.path().join("data");
        let copy = self.snapshot(&server.process, &data, id).await?;
        let newest_in_copy = self.member_status(target).await?.raft_index;
        self.run.env.sleep(COPY_AGE).await;
        let applied = self.member_status(target).await?.raft_applied_index;
        server
            .process
            .terminate(Signal::SIGKILL, EXIT_TIMEOUT)
            .await?;
        let restored = tool::with_path(&data, std::fs::remove_dir_all(&data))
            .and_then(|()| copy_directory(&copy, &data))
            .and_then(|()| tool::with_path(&copy, std::fs::remove_dir_all(&copy)));
        server.process.enable();
        restored?;
        let mut has_caught_up = false;
        let catch_up = async { has_caught_up = self.is_serving_within(target, duration).await };
        self.hold(id, duration, catch_up).await;
        let repair = if has_caught_up {
            "it caught up".to_owned()
        } else {
            self.replace_member(targets).await?
        };
        match applied.saturating_sub(newest_in_copy) {
            0 => Err(InjectError::Unproven(
                "nothing was written after the copy".into(),
            )),
            lost => Ok(format!("the copy lacked {lost} applied entries; {repair}")),
        }
    }
}

pub(super) fn copy_directory(from: &Path, to: &Path) -> Result<(), tool::ToolError> {
    let [from, to] = [from, to].map(|path| path.display().to_string());
    let copy = ["cp", "--archive", "--sparse=always", &from, &to];
    tokio::task::block_in_place(|| tool::run(&copy)).map(drop)
}
