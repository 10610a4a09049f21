//! Server side of the gRPC service `kontiki.machine.v1.Upgrades`.

use std::sync::Arc;

use kontiki_base::Revision;
use kontiki_base::kv::Consistency;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::upgrades_server::{Upgrades, UpgradesServer};
use kontiki_proto::machine::{self as pb, Nothing, Upgrade};
use prost::Message as _;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use super::archives::Archives;
use super::coordinator::check_cluster;
use super::record::{UpgradeRecord, is_active, open_turn, section_of, stop};
use super::sickness::Sicknesses;
use crate::lifecycle::caller::{MachineId, calling_machine, require_admin, user_name};
use crate::lifecycle::data_format::current_format;
use crate::lifecycle::membership::unavailable;
use crate::lifecycle::records::{Stored, binary_key};
use crate::pki::certificate::random_bytes;
use crate::release::checksums::{Archive, CHUNK_BYTES, Release};
use crate::release::location::MAX_METADATA_BYTES;

const MAX_REQUEST_BYTES: usize = 2 * CHUNK_BYTES as usize;
/// The limit for what a machine can have stored with one request.
const MAX_REPORT_BYTES: usize = 32 << 10;

type RpcResult<T> = Result<Response<T>, Status>;

pub(super) struct UpgradesService {
    pub(super) record: UpgradeRecord,
    pub(super) archives: Arc<Mutex<Archives>>,
    pub(super) unfit_members: Box<dyn Fn() -> Sicknesses + Send + Sync>,
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{error:#}"))
}

fn check_size(message: &impl prost::Message) -> Result<(), Status> {
    let is_small = message.encoded_len() <= MAX_REPORT_BYTES;
    is_small
        .then_some(())
        .ok_or_else(|| invalid("the report is too large"))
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

    /// Changes the upgrade with this ID. After a concurrent change, the client retries.
    async fn update(&self, id: u64, change: impl FnOnce(&mut Upgrade)) -> Result<Upgrade, Status> {
        let stored = self.latest().await?.filter(|stored| stored.value.id == id);
        let stored =
            stored.ok_or_else(|| Status::aborted("another upgrade has replaced this one"))?;
        let mut upgrade = stored.value.clone();
        change(&mut upgrade);
        self.write_if_changed(&upgrade, &stored).await?;
        Ok(upgrade)
    }

    async fn write_if_changed(
        &self,
        upgrade: &Upgrade,
        stored: &Stored<Upgrade>,
    ) -> Result<(), Status> {
        if *upgrade == stored.value {
            return Ok(());
        }
        let written = self.record.write(upgrade, stored.revision);
        written.await.map_err(unavailable)
    }

    async fn turn_of(&self, machine: &MachineId) -> Result<Option<Stored<Upgrade>>, Status> {
        Ok(self.latest().await?.filter(|stored| {
            open_turn(&stored.value).is_some_and(|turn| {
                turn.name == machine.name && section_of(&turn.role) == machine.section
            })
        }))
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
        if spec.encoded_len() as u64 > 4 * MAX_METADATA_BYTES || spec.timeout_seconds == 0 {
            return Err(invalid("the upgrade is too large, or has no timeout"));
        }
        let release = Release::parse(&spec.checksums).map_err(invalid)?;
        let latest = self.latest().await?;
        if let Some(active) = latest
            .as_ref()
            .map(|stored| &stored.value)
            .filter(|u| is_active(u))
        {
            return if active.spec.as_ref() == Some(&spec) {
                Ok(Response::new(active.clone()))
            } else {
                Err(Status::already_exists(super::record::describe_conflict(
                    active,
                )))
            };
        }
        let id = random_bytes().map_err(|error| Status::internal(error.to_string()))?;
        let upgrade = Upgrade {
            id: u64::from_be_bytes(id),
            spec: Some(spec),
            version: release.version.to_string(),
            user,
            state: State::Uploading.into(),
            ..Upgrade::default()
        };
        let revision = latest.map_or(Revision::ZERO, |stored| stored.revision);
        self.record
            .write(&upgrade, revision)
            .await
            .map_err(unavailable)?;
        tracing::info!(
            version = upgrade.version,
            user = upgrade.user,
            "created an upgrade"
        );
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
        let start = |upgrade: &mut Upgrade| {
            if upgrade.state() == State::Uploading {
                upgrade.set_state(State::Running);
            }
        };
        self.update(require_admin(request)?.id, start).await?;
        Ok(Response::new(Nothing {}))
    }

    async fn cancel_upgrade(&self, request: Request<pb::UpgradeId>) -> RpcResult<Upgrade> {
        let user = user_name(&request).unwrap_or_default();
        let cancel = |upgrade: &mut Upgrade| {
            if is_active(upgrade) {
                stop(upgrade, format!("{user} cancelled it"));
            }
        };
        self.update(require_admin(request)?.id, cancel)
            .await
            .map(Response::new)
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
        let Some(stored) = stored.filter(|stored| stored.value.id == report.id) else {
            return self.status(None).await.map(Response::new);
        };
        let mut upgrade = stored.value.clone();
        let mut phase = report.phase();
        // The administrator's terminal shows this text.
        let mut detail = report.detail.replace(char::is_control, " ");
        match phase {
            Phase::Restarting => {
                if let Err(problem) =
                    check_cluster(&self.record.records, (self.unfit_members)()).await
                {
                    phase = Phase::Waiting;
                    detail = format!("{problem:#}");
                }
            }
            Phase::Succeeded => {
                upgrade.upgraded += 1;
                upgrade.remaining = upgrade.remaining.saturating_sub(1);
            }
            Phase::Failed => stop(&mut upgrade, format!("{} failed: {detail}", machine.name)),
            Phase::Unspecified | Phase::Downloading | Phase::Waiting => {}
        }
        if let Some(turn) = &mut upgrade.turn {
            turn.set_phase(phase);
            turn.detail = detail;
        }
        self.write_if_changed(&upgrade, &stored).await?;
        self.status(Some(upgrade)).await.map(Response::new)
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
