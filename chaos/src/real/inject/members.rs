//! Member replacement, and bit rot in the write-ahead log (WAL), which can require a replacement.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use kontiki_local::host::tool;
use kontiki_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use kontiki_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
};
use nix::sys::signal::Signal;

use super::{FaultTargets, InjectError, Injector, Proof, monitor};
use crate::load::kv::member_channel;
use crate::plan::PlanRng;
use crate::real::cluster::operator;

const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time for a new member to start serving.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for a server that was started on a corrupt disk to start serving.
const CORRUPT_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum attempts of a membership change, at two per second. The leader may just have changed,
/// and a new member must first catch up with it.
const MAX_ATTEMPTS: u32 = 120;

impl Injector {
    /// Returns a client for a member other than `excluded`, preferring the leader.
    fn cluster_client(
        &self,
        excluded: usize,
    ) -> Result<ClusterClient<tonic::transport::Channel>, InjectError> {
        let leader = self.leader().filter(|l| *l != excluded);
        let other = leader.or_else(|| (0..self.run.members.len()).find(|m| *m != excluded));
        let other = other.ok_or_else(|| InjectError::Skipped("there is no other member".into()))?;
        Ok(ClusterClient::new(member_channel(
            &self.run.members[other],
        )?))
    }

    async fn list_members(&self, excluded: usize) -> Result<Vec<Member>, InjectError> {
        let list = MemberListRequest { linearizable: true };
        Ok(self
            .cluster_client(excluded)?
            .member_list(list)
            .await?
            .into_inner()
            .members)
    }

    async fn retry_rpc<T, F: Future<Output = Result<T, InjectError>>>(
        &self,
        rpc: &str,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, InjectError> {
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            match attempt().await {
                Ok(value) => return Ok(value),
                Err(InjectError::Skipped(reason) | InjectError::Unproven(reason)) => {
                    last_error = reason
                }
            }
            self.run.env.sleep(Duration::from_millis(500)).await;
        }
        Err(InjectError::Unproven(format!("{rpc}: {last_error}")))
    }

    /// Removes a member, wipes its disk, and adds it again as a new member.
    pub(super) async fn replace_member(&self, targets: &FaultTargets) -> Proof {
        let [target] = targets.servers.as_slice() else {
            return Err(InjectError::Skipped(
                "this fault supports only one server at a time".into(),
            ));
        };
        let target = *target;
        let server = &self.cluster.servers[target];
        let url = server.peer_url();
        let find_id = |members: &[Member]| {
            members
                .iter()
                .find(|m| m.peer_ur_ls.contains(&url))
                .map(|m| m.id)
        };
        let members = self
            .retry_rpc("MemberList", || self.list_members(target))
            .await?;
        let old_id = find_id(&members)
            .ok_or_else(|| InjectError::Skipped(format!("no member has the peer URL {url}")))?;
        if server.process.state().pid.is_some() {
            server
                .process
                .terminate(Signal::SIGKILL, EXIT_TIMEOUT)
                .await?;
        }
        server.process.disable();
        let replaced = if self.cluster.installed {
            self.reinstall(target).await
        } else {
            self.rejoin(target, old_id).await
        };
        server.process.enable();
        replaced?;
        if !monitor::wait_until_voter(&self.run, target, REJOIN_TIMEOUT).await
            || !monitor::wait_until_serving(&self.run, &self.monitor, target, REJOIN_TIMEOUT).await
        {
            return Err(InjectError::Unproven(format!(
                "{} is not serving {} s after it was replaced",
                server.name,
                REJOIN_TIMEOUT.as_secs()
            )));
        }
        let id = find_id(
            &self
                .retry_rpc("MemberList", || self.list_members(target))
                .await?,
        )
        .filter(|id| *id != old_id);
        let id = id.ok_or_else(|| {
            InjectError::Unproven("no new member has replaced the old one".into())
        })?;
        Ok(format!("member {old_id:x} was replaced by member {id:x}"))
    }

    /// Reinstalls a server as if on a new machine with the same name and address.
    async fn reinstall(&self, target: usize) -> Result<(), InjectError> {
        let server = &self.cluster.servers[target];
        let disk = server.disk.clone();
        tokio::task::spawn_blocking(move || disk.wipe()).await??;
        tool::with_path(
            &server.host.root,
            std::fs::remove_dir_all(&server.host.root),
        )?;
        let others: Vec<_> = self
            .cluster
            .api_servers()
            .iter()
            .filter(|other| other.name != server.name)
            .collect();
        if !others.is_empty() {
            self.use_credentials_of(&others).await?;
        }
        let others: Vec<_> = others.iter().map(|other| &other.host).collect();
        operator::install(
            &server.host,
            "server",
            &[&server.flags[..], &["--replace".into()]].concat(),
            &others,
        )
        .await?;
        Ok(())
    }

    /// Replaces a server that was started with flags, using etcd's membership API.
    async fn rejoin(&self, target: usize, old_id: u64) -> Result<(), InjectError> {
        let server = &self.cluster.servers[target];
        let remove = || async {
            self.cluster_client(target)?
                .member_remove(MemberRemoveRequest { id: old_id })
                .await?;
            Ok(())
        };
        self.retry_rpc("MemberRemove", remove).await?;
        let disk = server.disk.clone();
        tokio::task::spawn_blocking(move || disk.wipe()).await??;
        let url = server.prepare_rejoin();
        let add = || async {
            let request = MemberAddRequest {
                peer_ur_ls: vec![url.clone()],
                is_learner: true,
            };
            match self.cluster_client(target)?.member_add(request).await {
                Ok(response) => response.into_inner().member.map(|m| m.id).ok_or_else(|| {
                    InjectError::Unproven("the MemberAdd response contains no member".into())
                }),
                Err(status) => {
                    // The response may have been lost after the member was added.
                    let members = self.list_members(target).await?;
                    members
                        .iter()
                        .find(|m| m.peer_ur_ls.contains(&url))
                        .map(|m| m.id)
                        .ok_or_else(|| status.into())
                }
            }
        };
        let id = self.retry_rpc("MemberAdd", add).await?;
        server.process.enable();
        let promote = || async {
            self.cluster_client(target)?
                .member_promote(MemberPromoteRequest { id })
                .await?;
            Ok(())
        };
        self.retry_rpc("MemberPromote", promote).await
    }

    /// Returns a server's newest WAL segment that contains data. Segments are preallocated with
    /// zeros under other names.
    fn newest_wal_segment(&self, server: usize) -> Result<PathBuf, InjectError> {
        let dir = self.cluster.servers[server]
            .disk
            .path()
            .join("data/store/log");
        let entries = tool::with_path(&dir, std::fs::read_dir(&dir))?
            .flatten()
            .map(|e| e.path());
        let mut files: Vec<PathBuf> = entries
            .filter(|path| path.extension().is_some_and(|e| e == "seg"))
            .collect();
        files.sort();
        let has_data =
            |path: &PathBuf| std::fs::read(path).is_ok_and(|bytes| bytes.iter().any(|b| *b != 0));
        files
            .into_iter()
            .rev()
            .find(has_data)
            .ok_or_else(|| InjectError::Skipped("the server has no WAL segment with data".into()))
    }

    /// Flips a bit in the WAL while the server is down. If the server detects the corruption and
    /// refuses to start, it is replaced, as an operator would do.
    pub(super) async fn bit_rot(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        rng: &mut PlanRng,
    ) -> Proof {
        let [target] = targets.servers.as_slice() else {
            return Err(InjectError::Skipped(
                "this fault supports only one server at a time".into(),
            ));
        };
        let server = &self.cluster.servers[*target];
        server
            .process
            .terminate(Signal::SIGKILL, EXIT_TIMEOUT)
            .await?;
        // The fsync may take seconds. If it blocked the clients' tasks, the pause would look like a
        // cluster outage.
        let flipped = self
            .newest_wal_segment(*target)
            .and_then(|path| tokio::task::block_in_place(|| flip_bit(&path, rng)));
        self.run.env.sleep(duration).await;
        server.process.enable();
        let flipped = flipped?;
        let starts = server.process.state().starts;
        if monitor::wait_until_serving(&self.run, &self.monitor, *target, CORRUPT_START_TIMEOUT)
            .await
        {
            return Ok(format!(
                "{flipped}; the server is serving: it did not need the corrupt data, or received \
                 it again"
            ));
        }
        let restarts = server.process.state().starts - starts;
        let replaced = self.replace_member(targets).await?;
        Ok(format!(
            "{flipped}; the server refused to start from its disk ({restarts} restarts); \
             {replaced}"
        ))
    }
}

/// Flips one bit in a random non-zero byte. The rest of a segment is unused space.
fn flip_bit(path: &std::path::Path, rng: &mut PlanRng) -> Result<String, InjectError> {
    let bytes = tool::with_path(path, std::fs::read(path))?;
    let nonzero_offsets: Vec<usize> = bytes
        .iter()
        .enumerate()
        .filter(|(_, b)| **b != 0)
        .map(|(i, _)| i)
        .collect();
    let offset = *rng
        .pick(&nonzero_offsets)
        .ok_or_else(|| InjectError::Skipped("the WAL segment is empty".into()))?;
    let bit = 1_u8 << rng.below(8);
    let file = tool::with_path(path, std::fs::File::options().write(true).open(path))?;
    tool::with_path(
        path,
        file.write_all_at(&[bytes[offset] ^ bit], offset as u64)
            .and_then(|()| file.sync_all()),
    )?;
    let reread = tool::with_path(path, std::fs::read(path))?;
    if reread.get(offset) == bytes.get(offset) {
        return Err(InjectError::Unproven(
            "the byte is unchanged after the write".into(),
        ));
    }
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    Ok(format!(
        "changed byte {offset} of {name} from {:#04x} to {:#04x}",
        bytes[offset],
        bytes[offset] ^ bit
    ))
}
