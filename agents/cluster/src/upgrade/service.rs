//! Server side of the gRPC service `kontiki.machine.v1.Upgrades`.

use std::sync::Arc;

use kontiki_base::Revision;
use kontiki_base::kv::Consistency;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrades_server::{Upgrades, UpgradesServer};
use kontiki_proto::machine::{self as pb, Nothing, Upgrade};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use super::archives::Archives;
use super::record::UpgradeRecord;
use super::release::checksums::{Archive, CHUNK_BYTES, Release};
use super::step::server::{self, MemberHealth, is_active, is_turn_of};
use crate::lifecycle::caller::{MachineId, calling_machine, require_admin, user_name};
use crate::lifecycle::data_format::current_format;
use crate::lifecycle::membership::unavailable;
use crate::lifecycle::records::{Stored, binary_key};
use crate::lifecycle::sickness::{Sicknesses, find_sick_members};
use crate::pki::certificate::random_bytes;

const MAX_REQUEST_BYTES: usize = 2 * CHUNK_BYTES as usize;
/// The limit for what a machine can have stored with one request.
const MAX_REPORT_BYTES: usize = 32 << 10;

type RpcResult<T> = Result<Response<T>, Status>;

pub(super) struct UpgradesService {
    pub(super) record: UpgradeRecord,
    pub(super) archives: Arc<Mutex<Archives>>,
    pub(super) unfit_members: Box<dyn Fn() -> Sicknesses + Send + Sync>,
}

fn check_size(message: &impl prost::Message) -> Result<(), Status> {
    let is_small = message.encoded_len() <= MAX_REPORT_BYTES;
    is_small
        .then_some(())
        .ok_or_else(|| Status::invalid_argument("the report is too large"))
}

/// Returns the archives that the servers keep for an upgrade.
pub(super) fn archives_of(upgrade: &Upgrade) -> Vec<Archive> {
    let spec = upgrade.spec.as_ref().filter(|_| is_active(upgrade));
    let release = spec.and_then(|spec| Release::parse(&spec.checksums).ok());
    release.map(|release| release.archives).unwrap_or_default()
}

fn find_archive(upgrade: Option<Stored<Upgrade>>, sha256: &str) -> Result<Archive, Status> {
    let mut archives = upgrade.iter().flat_map(|stored| archives_of(&stored.value));
    archives
        .find(|archive| archive.sha256 == sha256)
        .ok_or_else(|| Status::failed_precondition("the upgrade has stopped"))
}

impl UpgradesService {
    pub(super) fn routes(self) -> axum::Router {
        let service = UpgradesServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES);
        tonic::service::Routes::new(service)
            .into_axum_router()
            .reset_fallback()
    }

    async fn latest(&self) -> Result<Option<Stored<Upgrade>>, Status> {
        let read = self.record.read(Consistency::Linearizable);
        read.await.map_err(unavailable)
    }

    /// Applies `request` to the `stored` upgrade. After a concurrent change, the client retries.
    async fn handle(
        &self,
        stored: Option<Stored<Upgrade>>,
        request: server::Request,
    ) -> Result<Option<Upgrade>, Status> {
        let before = stored.as_ref().map(|stored| &stored.value);
        let after = server::step(before, request)?;
        if let Some(changed) = after.as_ref().filter(|after| Some(*after) != before) {
            let revision = stored.as_ref().map_or(Revision::ZERO, |it| it.revision);
            let written = self.record.write(changed, revision);
            written.await.map_err(unavailable)?;
        }
        Ok(after)
    }

    async fn handle_command(&self, request: server::Request) -> Result<Upgrade, Status> {
        let upgrade = self.handle(self.latest().await?, request).await?;
        upgrade.ok_or_else(|| Status::internal("the request has left no upgrade"))
    }

    async fn turn_of(&self, machine: &MachineId) -> Result<Option<Stored<Upgrade>>, Status> {
        let latest = self.latest().await?;
        Ok(latest.filter(|stored| is_turn_of(&stored.value, machine.section, &machine.name)))
    }

    async fn observe_members(&self) -> Result<Vec<MemberHealth>, Status> {
        let records = &self.record.records;
        let membership = &records.0.membership;
        let reachable = membership.reachable_members().await;
        let (observed, _) = membership.observations(true).await;
        let mut sick = find_sick_members(&observed, (self.unfit_members)());
        let servers = records.servers().await.map_err(unavailable)?;
        let members = membership.members().into_iter().map(|member| MemberHealth {
            is_reachable: reachable.contains(&member.id),
            is_learner: member.learner,
            sickness: sick.remove(&member.id),
            is_stopping: servers.iter().any(|s| s.stopped && s.name == member.name),
            name: member.name,
        });
        Ok(members.collect())
    }

    async fn status(&self, upgrade: Option<Upgrade>) -> Result<pb::UpgradeStatus, Status> {
        Ok(pb::UpgradeStatus {
            upgrade,
            format: current_format(&self.record.records)
                .await
                .map_err(unavailable)?,
            machines: Vec::new(),
        })
    }
}

#[tonic::async_trait]
impl Upgrades for UpgradesService {
    async fn get_upgrade(
        &self,
        request: Request<pb::GetUpgradeRequest>,
    ) -> RpcResult<pb::UpgradeStatus> {
        let request = require_admin(request)?;
        let mut status = self
            .status(self.latest().await?.map(|stored| stored.value))
            .await?;
        if request.with_machines {
            status.machines = self.record.machines().await.map_err(unavailable)?;
        }
        Ok(Response::new(status))
    }

    async fn create_upgrade(&self, request: Request<pb::UpgradeSpec>) -> RpcResult<Upgrade> {
        let user = user_name(&request).unwrap_or_default();
        let spec = require_admin(request)?;
        let id = random_bytes().map_err(|error| Status::internal(error.to_string()))?;
        let id = u64::from_be_bytes(id);
        let create = server::Request::Create { id, user, spec };
        let upgrade = self.handle_command(create).await?;
        if upgrade.id == id {
            let Upgrade { version, user, .. } = &upgrade;
            tracing::info!(version, user, "created an upgrade");
        }
        Ok(Response::new(upgrade))
    }

    async fn upload_archive(
        &self,
        request: Request<pb::ArchiveChunk>,
    ) -> RpcResult<pb::UploadedArchive> {
        let chunk = require_admin(request)?;
        let archives = self.archives.lock().await;
        let archive = find_archive(self.latest().await?, &chunk.sha256)?;
        let length = archives.append(&archive, &chunk).await.map_err(|error| {
            Status::resource_exhausted(format!("cannot store {}: {error:#}", archive.name))
        })?;
        Ok(Response::new(pb::UploadedArchive { length }))
    }

    async fn start_upgrade(&self, request: Request<pb::UpgradeId>) -> RpcResult<Nothing> {
        let id = require_admin(request)?.id;
        self.handle_command(server::Request::Start { id }).await?;
        Ok(Response::new(Nothing {}))
    }

    async fn cancel_upgrade(&self, request: Request<pb::UpgradeId>) -> RpcResult<Upgrade> {
        let user = user_name(&request).unwrap_or_default();
        let id = require_admin(request)?.id;
        let cancel = server::Request::Cancel { id, user };
        self.handle_command(cancel).await.map(Response::new)
    }

    async fn report_binary(&self, request: Request<pb::Binary>) -> RpcResult<Nothing> {
        let machine = calling_machine(&request)?;
        check_size(request.get_ref())?;
        let key = binary_key(machine.section, &machine.name);
        let written = self.record.write_binary(&key, request.get_ref());
        written.await.map_err(unavailable)?;
        Ok(Response::new(Nothing {}))
    }

    async fn get_turn(&self, request: Request<Nothing>) -> RpcResult<pb::UpgradeStatus> {
        let stored = self.turn_of(&calling_machine(&request)?).await?;
        self.status(stored.map(|stored| stored.value))
            .await
            .map(Response::new)
    }

    async fn report_progress(
        &self,
        request: Request<pb::ProgressReport>,
    ) -> RpcResult<pb::UpgradeStatus> {
        let machine = calling_machine(&request)?;
        let report = request.into_inner();
        check_size(&report)?;
        let stored = self.turn_of(&machine).await?;
        let members = match report.phase() {
            Phase::Restarting if stored.is_some() => self.observe_members().await?,
            _ => Vec::new(),
        };
        let progress = server::Request::Progress {
            section: machine.section,
            name: machine.name,
            report,
            members,
        };
        let upgrade = self.handle(stored, progress).await?;
        self.status(upgrade).await.map(Response::new)
    }

    async fn download_archive(
        &self,
        request: Request<pb::ArchiveChunk>,
    ) -> RpcResult<pb::ArchiveChunk> {
        calling_machine(&request)?;
        let chunk = request.into_inner();
        let upgrade = self.record.read(Consistency::Serializable).await;
        let archive = find_archive(upgrade.map_err(unavailable)?, &chunk.sha256)?;
        let read = self.archives.lock().await.read(&archive, chunk.offset);
        // The client tries the next server.
        read.map(Response::new).map_err(|error| {
            Status::unavailable(format!("cannot read {}: {error:#}", archive.name))
        })
    }
}
