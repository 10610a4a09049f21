//! Enforces the backend quota, and tracks the cluster's alarms.
//!
//! Two limits raise a NOSPACE alarm:
//!
//! - The quota, as in etcd. It is checked before a write is proposed. The member that received the
//!   write raises the alarm, which stays until it is disarmed.
//! - The disk reserve. The leader raises automatic alarms while the voters that have space are no
//!   quorum (`raft/node/disk_space.rs`).
//!
//! Only the alarm is replicated, and `apply` rejects writes based on the alarm alone, so every
//! member decides the same way.
//!
//! While the disk is full, reads, compactions and deletes still work, and a member can restart,
//! because there is a reserve file and the WAL preallocates its next segment.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kontiki_base::ids::{MemberId, Revision};
use kontiki_base::kv::{Event, KvError};
use kontiki_mvcc::alarm::{Alarm, AlarmKind};
use kontiki_mvcc::{Command, alarm};
use tokio::sync::watch;

use super::reserve::Reserve;
use crate::engine::space::SpaceLimits;
use crate::raft::{RaftStatus, Role};
use crate::read::ViewSource;

/// State published by the apply thread: the active alarms, the growth of the history, and the
/// progress of garbage collection after a compaction.
pub struct ApplyStatus {
    alarms: watch::Sender<Arc<[Alarm]>>,
    /// Whether `alarms` is non-empty. This is the fast path that every request checks.
    has_alarms: AtomicBool,
    gc_revision: watch::Sender<Revision>,
    applied_bytes: AtomicU64,
}

impl Default for ApplyStatus {
    fn default() -> Self {
        let alarms = watch::Sender::new(Arc::default());
        Self {
            alarms,
            has_alarms: AtomicBool::new(false),
            gc_revision: watch::Sender::new(kontiki_mvcc::NEVER_COMPACTED),
            applied_bytes: AtomicU64::new(0),
        }
    }
}

impl ApplyStatus {
    /// Returns the active alarms.
    pub fn alarms(&self) -> Arc<[Alarm]> {
        Arc::clone(&self.alarms.borrow())
    }

    /// Replaces the active alarms.
    pub fn set_alarms(&self, new_alarms: &[Alarm]) {
        self.alarms.send_modify(|alarms| {
            *alarms = new_alarms.into();
            self.has_alarms
                .store(!new_alarms.is_empty(), Ordering::Release);
        });
    }

    pub(crate) fn count_applied(&self, events: &[Event]) {
        // The key is stored with the version, and again in the list of changes.
        const RECORD_OVERHEAD: usize = 64;
        let size = |event: &Event| RECORD_OVERHEAD + 2 * event.kv.key.len() + event.kv.value.len();
        let bytes: usize = events.iter().map(size).sum();
        self.applied_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns how much history this process has added, before compression.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.applied_bytes.load(Ordering::Relaxed)
    }

    /// Records that this member has deleted the history before `compact`.
    pub fn advance_gc_revision(&self, compact: Revision) {
        self.gc_revision.send_if_modified(|current| {
            let advanced = compact > *current;
            *current = (*current).max(compact);
            advanced
        });
    }

    /// Returns the revision before which this member has deleted history. It lags the compact
    /// revision while garbage collection is running.
    pub fn gc_revision(&self) -> Revision {
        *self.gc_revision.borrow()
    }

    /// Waits until this member has deleted the history before `compact`.
    pub async fn wait_for_gc(&self, compact: Revision) -> Result<(), KvError> {
        self.gc_revision
            .subscribe()
            .wait_for(|gc_revision| *gc_revision >= compact)
            .await
            .map(drop)
            .map_err(|_| KvError::Stopped)
    }
}

/// Admits or rejects commands based on the quota and the active alarms.
pub struct QuotaEnforcer {
    apply_status: Arc<ApplyStatus>,
    limits: SpaceLimits,
    views: Arc<dyn ViewSource>,
    status: watch::Receiver<RaftStatus>,
    /// The store's size at the last measurement.
    measured_bytes: AtomicU64,
    /// The cost of the commands admitted since the last measurement.
    admitted_bytes: AtomicU64,
    reserve: Reserve,
}

/// The reason a command was not admitted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// The error for the client.
    pub(crate) error: KvError,
    /// An alarm to replicate before the client gets the error.
    pub(crate) alarm_to_raise: Option<Alarm>,
}

impl From<KvError> for Rejection {
    fn from(error: KvError) -> Self {
        Self {
            error,
            alarm_to_raise: None,
        }
    }
}

/// Returns the error used while this member's state is being rebuilt. The client can retry on
/// another member.
fn rebuilding_error() -> KvError {
    KvError::Unavailable("this member's data is being rebuilt".into())
}

impl QuotaEnforcer {
    pub fn new(
        apply_status: Arc<ApplyStatus>,
        limits: SpaceLimits,
        bookkeeping_prefix: Option<&'static str>,
        views: Arc<dyn ViewSource>,
        status: watch::Receiver<RaftStatus>,
    ) -> Arc<Self> {
        let measured = AtomicU64::new(views.size());
        Arc::new(Self {
            apply_status,
            reserve: Reserve::new(bookkeeping_prefix, limits.reserve),
            limits,
            views,
            status,
            measured_bytes: measured,
            admitted_bytes: AtomicU64::new(0),
        })
    }

    /// Returns the active alarms known to this member.
    pub fn alarms(&self) -> Arc<[Alarm]> {
        self.apply_status.alarms()
    }

    pub const fn apply_status(&self) -> &Arc<ApplyStatus> {
        &self.apply_status
    }

    /// Returns the quota in bytes or, without a quota, the current size plus the usable free disk
    /// space. Alerts compare this value with the store's size.
    pub fn effective_quota(&self) -> u64 {
        let disk_capacity = || {
            let free = self.limits.disk.free_bytes().unwrap_or(u64::MAX);
            self.views
                .size()
                .saturating_add(free.saturating_sub(self.limits.reserve))
        };
        self.limits.quota.unwrap_or_else(disk_capacity)
    }

    fn member_id(&self) -> MemberId {
        self.status.borrow().id
    }

    /// Checks that this member may serve key and lease requests.
    ///
    /// # Errors
    /// Returns [`KvError::Unavailable`] while this member is being rebuilt, and
    /// [`KvError::Corrupt`] while the cluster is known to be corrupt.
    pub fn check_serving(&self) -> Result<(), KvError> {
        if !self.apply_status.has_alarms.load(Ordering::Acquire) {
            return Ok(());
        }
        let alarms = self.alarms();
        if self.is_rebuilding(&alarms) {
            return Err(rebuilding_error());
        }
        if alarm::is_cluster_corrupt(&alarms) {
            Err(KvError::Corrupt(alarm::CORRUPT_MESSAGE.into()))
        } else {
            Ok(())
        }
    }

    /// Waits until this member needs a rebuild, and returns the error for its clients.
    pub(crate) async fn wait_for_rebuild(&self) -> KvError {
        let mut alarms = self.apply_status.alarms.subscribe();
        if alarms
            .wait_for(|alarms| self.is_rebuilding(alarms))
            .await
            .is_err()
        {
            return std::future::pending().await;
        }
        rebuilding_error()
    }

    /// Returns whether this member's state is known to be corrupt and is being replaced.
    fn is_rebuilding(&self, alarms: &[Alarm]) -> bool {
        alarms.contains(&Alarm {
            kind: AlarmKind::Corrupt,
            member: self.member_id(),
            automatic: true,
        })
    }

    /// Checks that a command may be proposed, and charges its cost against the quota.
    pub(crate) fn admit(&self, command: &Command) -> Result<(), Rejection> {
        if matches!(command.inner(), Command::Alarm { .. }) {
            return Ok(());
        }
        if self.apply_status.has_alarms.load(Ordering::Acquire) {
            let alarms = self.alarms();
            if self.is_rebuilding(&alarms) {
                return Err(rebuilding_error().into());
            }
            alarm::check_command(&alarms, command)?;
        }
        let cost = alarm::quota_cost(command);
        if cost == 0 {
            return Ok(());
        }
        let Some(quota) = self.limits.quota else {
            return Ok(());
        };
        // As in etcd, usage must stay strictly below the quota, and a rejected request is not
        // charged.
        let used = self.measured_bytes.load(Ordering::Acquire)
            + self.admitted_bytes.load(Ordering::Acquire);
        if used.saturating_add(cost) >= quota && self.measure_size().saturating_add(cost) >= quota {
            return Err(Rejection {
                error: KvError::NoSpace,
                alarm_to_raise: Some(Alarm {
                    kind: AlarmKind::NoSpace,
                    member: self.member_id(),
                    automatic: false,
                }),
            });
        }
        self.admitted_bytes.fetch_add(cost, Ordering::AcqRel);
        Ok(())
    }

    /// Returns whether a command that a NOSPACE alarm rejects could use the disk reserve.
    pub(crate) fn is_eligible_for_reserve(&self, command: &Command) -> bool {
        self.reserve.is_eligible(command)
    }

    /// Returns the size by which a command is throttled. A delete is not, although it comes with
    /// bookkeeping.
    pub(super) fn throttled_bytes(&self, command: &Command) -> u64 {
        let cost = self.reserve.cost(command);
        cost.unwrap_or_else(|| alarm::quota_cost(command))
    }

    /// Admits an eligible command to the disk reserve, and returns the alarms to suspend for it.
    pub(crate) fn admit_to_reserve(&self, command: &Command) -> Result<Vec<Alarm>, KvError> {
        let mut alarms = self.alarms().to_vec();
        alarms.retain(|alarm| alarm.kind == AlarmKind::NoSpace);
        // Raising the quota's alarm again could undo an operator's disarming of it.
        let is_disk_alarm = !alarms.is_empty() && alarms.iter().all(|alarm| alarm.automatic);
        if is_disk_alarm && self.reserve.charge(command) {
            Ok(alarms)
        } else {
            Err(KvError::NoSpace)
        }
    }

    fn measure_size(&self) -> u64 {
        let size = self.views.size();
        self.measured_bytes.store(size, Ordering::Release);
        self.admitted_bytes.store(0, Ordering::Release);
        size
    }

    /// Measures the store's size, and notices when it is no longer full.
    pub(super) fn measure_usage(&self) {
        self.measure_size();
        let alarms = self.alarms();
        if alarms.iter().all(|alarm| alarm.kind != AlarmKind::NoSpace) {
            self.reserve.reset();
        }
    }

    /// On the leader, returns the automatic alarms of removed members, which cannot clear them.
    pub(super) fn orphaned_alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.alarms().to_vec();
        let status = self.status.borrow();
        alarms.retain(|alarm| {
            status.role == Role::Leader
                && alarm.automatic
                && status.members.iter().all(|m| m.id != alarm.member)
        });
        alarms
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::key::KeyRange;
    use kontiki_base::kv::{DeleteReq, Op, PutReq, Txn};
    use kontiki_base::{LeaseId, kv};
    use kontiki_mvcc::auth::AuthCommand;

    use super::*;
    use crate::engine::space::FreeSpace;
    use crate::raft::Member;

    struct FakeDisk(AtomicU64);

    impl FreeSpace for FakeDisk {
        fn free_bytes(&self) -> std::io::Result<u64> {
            Ok(self.0.load(Ordering::Relaxed))
        }
    }

    struct FakeViews(AtomicU64);

    impl ViewSource for FakeViews {
        fn view(&self) -> Box<dyn kontiki_mvcc::View + Send> {
            Box::new(kontiki_mvcc::MemView::new())
        }

        fn size(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    const LOCAL_ID: MemberId = MemberId::new(7);

    fn new_enforcer(quota: i64, size: u64) -> (Arc<QuotaEnforcer>, Arc<FakeViews>) {
        let views = Arc::new(FakeViews(size.into()));
        let member = Member {
            id: LOCAL_ID,
            name: "me".into(),
            peer_urls: vec![],
            client_urls: vec![],
            learner: false,
        };
        let status = RaftStatus {
            id: LOCAL_ID,
            role: Role::Leader,
            members: vec![member],
            ..RaftStatus::default()
        };
        let limits = SpaceLimits {
            quota: SpaceLimits::quota_from_flag(quota),
            reserve: 100,
            disk: Arc::new(FakeDisk(1_000.into())),
        };
        (
            QuotaEnforcer::new(
                Arc::default(),
                limits,
                None,
                views.clone(),
                watch::channel(status).1,
            ),
            views,
        )
    }

    fn put(value: usize) -> Command {
        Command::Put(PutReq {
            key: "k".into(),
            value: vec![0; value].into(),
            ..PutReq::default()
        })
    }

    fn delete() -> Command {
        Command::Delete(DeleteReq {
            range: KeyRange::single("k"),
            prev_kv: false,
        })
    }

    #[test]
    fn quota_counts_admitted_writes_as_in_etcd() {
        assert_eq!(
            [0, -1, 5].map(SpaceLimits::quota_from_flag),
            [Some(2 << 30), None, Some(5)]
        );
        let (enforcer, size) = new_enforcer(1_000, 200);
        // A put costs 256 bytes plus its key and value, and the total must stay strictly below the
        // quota.
        assert_eq!(
            enforcer.admit(&put(543)).unwrap_err().alarm_to_raise,
            Some(Alarm {
                kind: AlarmKind::NoSpace,
                member: LOCAL_ID,
                automatic: false
            })
        );
        enforcer.admit(&put(542)).unwrap();
        // An admitted write counts until the next measurement, and the store is always measured
        // before a rejection.
        size.0.store(1_000, Ordering::Relaxed);
        assert_eq!(enforcer.admit(&put(0)).unwrap_err().error, KvError::NoSpace);
        enforcer.admit(&delete()).unwrap();
        enforcer
            .admit(&Command::LeaseRevoke {
                id: LeaseId::new(1),
            })
            .unwrap();
        size.0.store(900, Ordering::Relaxed);
        enforcer
            .admit(&Command::LeaseGrant {
                id: LeaseId::new(1),
                ttl: 1,
            })
            .unwrap();
        let txn = |success, failure| Command::Txn {
            txn: Txn {
                success,
                failure,
                ..Txn::default()
            },
            fence: None,
        };
        let Command::Put(req) = put(0) else {
            unreachable!()
        };
        let puts = |n| vec![Op::Put(req.clone()); n];
        assert_eq!(
            alarm::quota_cost(&txn(puts(2), puts(1))),
            514,
            "the larger branch"
        );
        assert_eq!(
            alarm::quota_cost(&txn(
                vec![],
                vec![Op::Range(kv::RangeReq::new(KeyRange::single("k")))]
            )),
            0
        );
    }

    #[test]
    fn effective_quota_falls_back_to_disk_capacity() {
        assert_eq!(new_enforcer(5, 200).0.effective_quota(), 5);
        assert_eq!(new_enforcer(-1, 200).0.effective_quota(), 200 + 1_000 - 100);
    }

    #[test]
    fn leader_clears_the_automatic_alarms_of_removed_members() {
        let (enforcer, _) = new_enforcer(-1, 0);
        let alarm = |member, automatic| Alarm {
            kind: AlarmKind::NoSpace,
            member: MemberId::new(member),
            automatic,
        };
        let alarms = [alarm(7, true), alarm(8, false), alarm(9, true)];
        enforcer.apply_status.set_alarms(&alarms);
        assert_eq!(enforcer.orphaned_alarms(), [alarm(9, true)]);
    }

    #[test]
    fn corrupt_member_stops_serving_while_others_continue() {
        let (enforcer, _) = new_enforcer(-1, 0);
        let other = Alarm {
            kind: AlarmKind::Corrupt,
            member: MemberId::new(8),
            automatic: true,
        };
        enforcer.apply_status.set_alarms(&[other]);
        enforcer.check_serving().unwrap();
        enforcer.admit(&put(1)).unwrap();
        for alarm in [
            Alarm {
                member: LOCAL_ID,
                ..other
            },
            Alarm {
                automatic: false,
                ..other
            },
            Alarm {
                member: LOCAL_ID,
                automatic: false,
                ..other
            },
        ] {
            enforcer.apply_status.set_alarms(&[alarm]);
            // An alarm for this member alone sends clients to other members. A cluster-wide alarm
            // does not.
            let unavailable = KvError::Unavailable("this member's data is being rebuilt".into());
            let corrupt = KvError::Corrupt("etcdserver: corrupt cluster".into());
            assert_eq!(
                enforcer.check_serving(),
                Err(if alarm.automatic {
                    unavailable
                } else {
                    corrupt
                })
            );
            assert!(enforcer.admit(&delete()).is_err());
            enforcer
                .admit(&Command::Alarm {
                    raise: false,
                    alarm,
                })
                .unwrap();
            let authenticate = Command::Auth(AuthCommand::Authenticate {
                user: "root".into(),
                prefix: "abc".into(),
            });
            // An operator may have to authenticate to disarm a manual alarm. An automatic alarm
            // clears itself.
            assert_eq!(enforcer.admit(&authenticate).is_ok(), !alarm.automatic);
        }
    }
}
