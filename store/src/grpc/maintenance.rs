//! The `etcdserverpb.Maintenance` service.

use kontiki_base::ids::{MemberId, Revision};
use kontiki_base::kv::KvError;
use kontiki_mvcc::{Alarm, AlarmKind, KvHash, hash_kv};
use kontiki_proto::convert::error::{EtcdError, kv_status};
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use pb::downgrade_request::DowngradeAction;
use tonic::{Request, Response, Status};

use super::Api;
use crate::auth::Caller;
use crate::raft::Role;
use crate::version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

/// The only valid downgrade target: the minor version before the cluster version.
const DOWNGRADE_TARGET: (u32, u32) = (3, 5);

/// Parses the major and minor version of `x.y` or `x.y.z`.
fn parse_major_minor(text: &str) -> Option<(u32, u32)> {
    let parts: Vec<u32> = text
        .split('.')
        .map(|part| part.parse().ok())
        .collect::<Option<_>>()?;
    match parts[..] {
        [major, minor] | [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

impl Api {
    async fn hash_at(&self, revision: Revision) -> Result<KvHash, Status> {
        let view = self.service.reader.view();
        let read = move || hash_kv(&*view, revision).map_err(KvError::from);
        self.service
            .reader
            .workers()
            .run(read)
            .await
            .map_err(|e| kv_status(&e))
    }
}

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for Api {
    async fn alarm(
        &self,
        req: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        self.ensure_not_learner()?;
        let caller = Caller::from_request(&req);
        let req = req.into_inner();
        let scoped = self.service.for_caller(&caller);
        let authorized = if req.action == i32::from(AlarmAction::Get) {
            scoped.require_authenticated().await
        } else {
            scoped.require_admin().await
        };
        authorized.map_err(|e| kv_status(&e))?;
        let kind = AlarmKind::ALL
            .iter()
            .copied()
            .find(|kind| i32::from(*kind as u8) == req.alarm);
        let update_alarm = |raise| async move {
            // As in etcd, an unset or unknown alarm type is a no-op.
            let Some(kind) = kind else {
                return Ok(Vec::new());
            };
            let alarm = Alarm {
                kind,
                member: MemberId::new(req.member_id),
                automatic: false,
            };
            let changed = self
                .service
                .update_alarm(raise, alarm)
                .await
                .map_err(|e| kv_status(&e))?;
            Ok::<_, Status>(changed.into_iter().collect())
        };
        let alarms: Vec<Alarm> = match AlarmAction::try_from(req.action) {
            Ok(AlarmAction::Get) => {
                // Report the committed alarms, not this member's possibly stale view.
                self.service
                    .reader
                    .read_barrier()
                    .await
                    .map_err(|e| kv_status(&e))?;
                let active = self.service.quota.alarms();
                active
                    .iter()
                    .copied()
                    .filter(|alarm| req.alarm == 0 || Some(alarm.kind) == kind)
                    .collect()
            }
            Ok(AlarmAction::Activate) => update_alarm(true).await?,
            Ok(AlarmAction::Deactivate) => update_alarm(false).await?,
            Err(_) => Vec::new(),
        };
        let to_wire = |alarm: Alarm| pb::AlarmMember {
            member_id: alarm.member.get(),
            alarm: i32::from(alarm.kind as u8),
        };
        Ok(Response::new(pb::AlarmResponse {
            header: self.current_header(),
            alarms: alarms.into_iter().map(to_wire).collect(),
        }))
    }

    async fn status(
        &self,
        _req: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let raft = self.service.raft_status();
        let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let size = self.service.views.size();
        let in_use = self.service.views.size_in_use();
        let mut errors: Vec<String> = raft.fatal.iter().cloned().collect();
        if raft.leader.is_none() {
            errors.push(EtcdError::NoLeader.text().into());
        }
        errors.extend(self.service.quota.alarms().iter().map(ToString::to_string));
        Ok(Response::new(pb::StatusResponse {
            header: self.current_header(),
            version: ETCD_VERSION.into(),
            db_size: bytes(size),
            leader: raft.leader.map_or(0, MemberId::get),
            // Different threads publish the two indexes, so `applied` can be ahead. An applied
            // entry is always committed.
            raft_index: raft.committed.max(raft.applied).get(),
            raft_term: raft.term.get(),
            raft_applied_index: raft.applied.get(),
            errors,
            db_size_in_use: bytes(in_use),
            is_learner: raft.role == Role::Learner,
            storage_version: ETCD_CLUSTER_VERSION.into(),
            db_size_quota: bytes(self.service.quota.effective_quota()),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    async fn defragment(
        &self,
        _req: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        // The engine reclaims space by itself. This call only starts that sooner, in the
        // background, without blocking requests. etcd leaves this header unset.
        self.service.views.reclaim();
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(
        &self,
        _req: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let hash = self.hash_at(Revision::ZERO).await?;
        Ok(Response::new(pb::HashResponse {
            header: self.current_header(),
            hash: hash.hash,
        }))
    }

    async fn hash_kv(
        &self,
        req: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let hash = self
            .hash_at(Revision::new(req.into_inner().revision))
            .await?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.current_header(),
            hash: hash.hash,
            compact_revision: hash.compact.get(),
            hash_revision: hash.revision.get(),
        }))
    }

    type SnapshotStream = super::snapshot::SnapshotChunks;

    async fn snapshot(
        &self,
        req: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let needs_quorum = req
            .metadata()
            .get("hasleader")
            .is_some_and(|value| value == "true");
        Ok(Response::new(self.stream_snapshot(needs_quorum).await?))
    }

    async fn move_leader(
        &self,
        req: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let target = MemberId::new(req.into_inner().target_id);
        let raft = self.service.raft_status();
        if raft.role != Role::Leader {
            return Err(EtcdError::NotLeader.status());
        }
        if !raft.members.iter().any(|m| m.id == target && !m.learner) {
            return Err(EtcdError::BadTransferee.status());
        }
        if target != raft.id {
            self.service
                .consensus
                .transfer_leader(target)
                .await
                .map_err(|e| kv_status(&e))?;
            let mut status = self.service.status.clone();
            let moved = status.wait_for(|current| current.leader == Some(target));
            tokio::select! {
                biased;
                _ = moved => {}
                () = self.service.env.sleep(self.service.election_timeout * 3) => {
                    return Err(EtcdError::TimeoutLeaderFail.status())
                }
            }
        }
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        req: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let req = req.into_inner();
        match DowngradeAction::try_from(req.action) {
            Ok(DowngradeAction::Cancel) => return Err(EtcdError::NoDowngrade.status()),
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {}
            Err(_) => {
                return Err(Status::invalid_argument(
                    "kontiki: unknown downgrade action",
                ));
            }
        }
        let target = parse_major_minor(&req.version).ok_or(EtcdError::WrongDowngradeFormat)?;
        if target != DOWNGRADE_TARGET {
            return Err(EtcdError::BadDowngradeTarget.status());
        }
        if req.action == DowngradeAction::Enable as i32 {
            return Err(Status::unimplemented(
                "kontiki: the cluster cannot be downgraded",
            ));
        }
        Ok(Response::new(pb::DowngradeResponse {
            header: self.current_header(),
            version: ETCD_CLUSTER_VERSION.into(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_must_have_two_or_three_components() {
        assert_eq!(parse_major_minor("3.5"), Some((3, 5)));
        assert_eq!(parse_major_minor("3.5.21"), Some((3, 5)));
        for bad in ["", "3", "3.", "a.b", "3.5.1.1", "-3.5"] {
            assert_eq!(parse_major_minor(bad), None, "{bad}");
        }
    }
}
