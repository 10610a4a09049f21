//! The latest vitals of this server and of its peers. The store sends and delivers them on its own
//! threads, so every lock here is held only to copy a value.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::ids::MemberId;
use kontiki_proto::store::Vitals;
use kontiki_store::raft::{RaftStatus, VitalsHandler};
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::assess::Member;
use super::slow_disks;
use crate::floating::SharedLease;

/// A member whose last report is older is left out, like one that is down.
const MAX_REPORT_AGE: Duration = Duration::from_millis(2_500);

pub(super) struct Reports {
    /// Weak, because the store holds this value.
    store: Weak<Service>,
    env: Arc<dyn Env>,
    local: watch::Sender<Vitals>,
    /// The vitals of each peer, and when they arrived.
    peers: watch::Sender<BTreeMap<MemberId, (MonoTime, Vitals)>>,
    /// The memory budget that each other voter has last reported.
    memory_budgets: watch::Sender<BTreeMap<MemberId, u64>>,
    /// The witnesses, and the servers that are less fit than another.
    cannot_lead: watch::Sender<Vec<MemberId>>,
    /// A response carries the grant of the claim in its request.
    address_lease: Arc<SharedLease>,
}

impl Reports {
    /// Creates the reports, and registers them with the store.
    pub(super) fn register(store: &Arc<Service>, address_lease: Arc<SharedLease>) -> Arc<Self> {
        let reports = Arc::new(Self {
            store: Arc::downgrade(store),
            env: store.env.clone(),
            local: watch::Sender::default(),
            peers: watch::Sender::default(),
            memory_budgets: watch::Sender::default(),
            cannot_lead: watch::Sender::default(),
            address_lease,
        });
        store.membership.set_vitals_handler(reports.clone());
        reports
    }

    pub(super) fn set_local(&self, vitals: Vitals) {
        self.local.send_replace(vitals);
    }

    pub(super) fn set_cannot_lead(&self, members: Vec<MemberId>) {
        self.cannot_lead.send_replace(members);
    }

    /// Returns the budgets of the other voters, including those that are down. A witness has 0.
    pub(super) fn peer_memory_budgets(&self) -> Vec<u64> {
        let Some(store) = self.store.upgrade() else {
            return Vec::new();
        };
        let members = store.raft_status().members;
        let mut budgets = Vec::new();
        self.memory_budgets.send_modify(|known| {
            known.retain(|id, _| members.iter().any(|m| m.id == *id && !m.learner));
            budgets.extend(known.values());
        });
        budgets
    }

    /// Returns the highest index that a peer has recently applied.
    pub(super) fn max_applied_by_peers(&self) -> u64 {
        let now = self.env.now_mono();
        let peers = self.peers.borrow();
        let recent = peers
            .values()
            .filter(|(at, _)| now.since(*at) <= MAX_REPORT_AGE);
        recent
            .map(|(_, vitals)| vitals.applied_index)
            .max()
            .unwrap_or(0)
    }

    /// See [`slow_disks::extra_delay`].
    pub(super) fn slow_disk_delay(&self) -> Duration {
        let now = self.env.now_mono();
        let own = self.store.upgrade().map(|s| s.metrics.recent_sync.get());
        let peers = self.peers.borrow();
        let recent = peers
            .values()
            .filter(|(at, _)| now.since(*at) <= MAX_REPORT_AGE);
        slow_disks::extra_delay(recent.map(|(_, v)| v.sync_micros).chain(own).collect())
    }

    /// Returns whether this member has no leader, while a peer follows one that sends it no reports.
    pub(super) fn is_cut_off_from_leader(&self) -> bool {
        let Some(store) = self.store.upgrade() else {
            return false;
        };
        let (own_id, own_leader) = {
            let raft = store.status.borrow();
            (raft.id, raft.leader)
        };
        let now = self.env.now_mono();
        let peers = self.peers.borrow();
        let is_recent = |(at, _): &&(MonoTime, Vitals)| now.since(*at) <= MAX_REPORT_AGE;
        let is_heard = |id| id == own_id || peers.get(&id).filter(is_recent).is_some();
        let mut leaders = peers.values().filter(is_recent).map(|(_, v)| v.leader_id);
        own_leader.is_none() && leaders.any(|id| id != 0 && !is_heard(MemberId::new(id)))
    }

    /// Returns the members with a recent report, including this one.
    pub(super) fn recent(&self, raft: &RaftStatus) -> Vec<Member> {
        let now = self.env.now_mono();
        let local = self.local().map(|vitals| (now, vitals));
        let peers = self.peers.borrow();
        let with_report = |member: &kontiki_store::raft::Member| {
            let entry = if member.id == raft.id {
                local.as_ref()
            } else {
                peers.get(&member.id)
            };
            let (at, vitals) = entry.filter(|(at, _)| now.since(*at) <= MAX_REPORT_AGE)?;
            let at_ms = i64::try_from(at.0.as_millis()).unwrap_or(i64::MAX);
            Some(Member {
                id: member.id,
                name: member.name.clone(),
                is_voter: !member.learner,
                leader: (vitals.leader_id != 0).then(|| MemberId::new(vitals.leader_id)),
                reaches_quorum: false,
                clock_offset_ms: vitals.now_ms.saturating_sub(at_ms),
                report: vitals.fitness.clone()?,
            })
        };
        raft.members.iter().filter_map(with_report).collect()
    }
}

impl VitalsHandler for Reports {
    fn local(&self) -> Option<Vitals> {
        let store = self.store.upgrade()?;
        let raft = store.raft_status();
        let mut vitals = self.local.borrow().clone();
        if let Some(fitness) = &mut vitals.fitness {
            fitness.address_lease = Some(self.address_lease.report());
        }
        Some(Vitals {
            version: env!("CARGO_PKG_VERSION").into(),
            term: raft.term.get(),
            leader_id: raft.leader.map_or(0, |id| id.get()),
            applied_index: raft.applied.get(),
            sync_micros: store.metrics.recent_sync.get(),
            now_ms: self.env.now_wall().0,
            troubles: raft
                .fatal
                .into_iter()
                .chain(store.quota.alarms().iter().map(ToString::to_string))
                .collect(),
            ..vitals
        })
    }

    fn can_lead(&self, member: MemberId) -> bool {
        !self.cannot_lead.borrow().contains(&member)
    }

    fn is_witness(&self, member: MemberId) -> bool {
        let says_so = |vitals: &Vitals| {
            let report = vitals.fitness.as_ref();
            report.is_some_and(|report| report.member_id == member.get() && report.is_witness)
        };
        let peers = self.peers.borrow();
        says_so(&self.local.borrow()) || peers.get(&member).is_some_and(|(_, v)| says_so(v))
    }

    fn receive(&self, vitals: Vitals) {
        let Some(report) = &vitals.fitness else {
            return;
        };
        let id = report.member_id;
        let now = self.env.now_mono();
        self.address_lease.receive(now, report);
        // A server that has just started has not collected its vitals yet.
        if report.is_witness || vitals.memory_budget > 0 {
            let budget = vitals.memory_budget * u64::from(!report.is_witness);
            self.memory_budgets.send_modify(|known| {
                known.insert(MemberId::new(id), budget);
            });
        }
        self.peers.send_modify(|peers| {
            peers.retain(|_, (at, _)| now.since(*at) <= MAX_REPORT_AGE);
            peers.insert(MemberId::new(id), (now, vitals));
        });
    }
}
