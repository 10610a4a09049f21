//! Heals faults: each one when its duration has passed, and all of them at the end of the schedule.

use std::time::Duration;

use kontiki_experiment::fault::{Fault, FaultKind};
use tokio::time::Instant;

use super::{ActiveFault, Nemesis, OBSERVE_INTERVAL, START_STOP_TIMEOUT};
use crate::sim::cluster::MemberState;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{SIMULATOR, TraceEvent};
use crate::sim::schedule::Target;

impl Nemesis<'_> {
    pub(super) async fn heal_expired_faults(&mut self, now: Instant) {
        let mut index = 0;
        while index < self.active.len() {
            if self.active[index].until <= now {
                let fault = self.active.remove(index);
                self.heal_fault(fault).await;
                continue;
            }
            self.flap(index, now);
            index += 1;
        }
    }

    pub(super) async fn heal_fault(&mut self, fault: ActiveFault) {
        self.cluster.trace.log(
            SIMULATOR,
            TraceEvent::Fault,
            2,
            0,
            format_args!("{} ends", fault.entry.fault.name()),
        );
        let members: Vec<usize> = fault.members.iter().copied().collect();
        self.record_heal(fault.id);
        if let Target::Node(node) = fault.entry.target
            && fault.entry.fault.kind() != FaultKind::Partition
        {
            return self.end_node_fault(&fault.entry.fault, node.into()).await;
        }
        match fault.entry.fault {
            Fault::PowerLoss { .. } if fault.entry.target == Target::Cluster => {
                (0..self.cluster.hosts.len()).for_each(|n| self.cluster.start_member(n))
            }
            Fault::Crash {} | Fault::PowerLoss { .. } | Fault::BitRot {} => {
                members.iter().for_each(|n| self.cluster.start_member(*n))
            }
            Fault::Stop {} | Fault::RollingRestart {} => {
                self.cluster.kill_members(&members, None).await;
                members.iter().for_each(|n| self.cluster.start_member(*n));
            }
            Fault::Pause {} => self.for_each_process(&members, SimProcess::resume),
            Fault::Hang {} => {
                self.restart_aborted().await;
                self.for_each_process(&members, SimProcess::end_hang);
            }
            Fault::Partition { .. } | Fault::Flapping { .. } => {
                self.set_cuts(&fault.cuts, false);
                self.restore_cuts();
            }
            Fault::PortBlock { .. } => self.apply_port_blocks(),
            Fault::Delay { .. } => self.for_each_link(|net, a, b| net.set_delay(a, b, None)),
            Fault::Loss { .. } | Fault::Duplicate { .. } => {
                self.for_each_link(|net, a, b| net.set_loss(a, b, 0, 0))
            }
            Fault::Bandwidth { .. } => {
                self.for_each_link(|net, a, b| net.set_bandwidth(a, b, None))
            }
            Fault::DiskSlow { .. } | Fault::DiskStall {} => members
                .iter()
                .for_each(|n| self.cluster.disk(*n).set_latency(Duration::ZERO)),
            Fault::Overload { .. } => {
                (0..self.cluster.hosts.len()).for_each(|n| self.cluster.set_max_cpu_wait(n, 0))
            }
            Fault::FsyncEio {} | Fault::DiskFull {} => {
                for n in &members {
                    self.cluster.disk(*n).set_full(false);
                    self.cluster.disk(*n).fail_syncs(0);
                }
                self.restart_stopped().await;
            }
            // Reset every member's clock, because the selector may refer to another member by now.
            Fault::ClockDrift { .. } => {
                let all: Vec<usize> = (0..self.cluster.hosts.len()).collect();
                self.for_each_process(&all, |process| process.set_drift(0));
            }
            Fault::LyingFsync { unsynced } => {
                self.cluster.kill_members(&members, Some(unsynced)).await;
                for n in &members {
                    self.cluster.disk(*n).set_ignore_syncs(false);
                    self.cluster.start_member(*n);
                }
            }
            // The other faults happen once, or end by themselves.
            _ => {}
        }
    }

    /// Restarts the members that stopped by themselves, as a process supervisor would. A member
    /// with a corrupt WAL stays down.
    pub(super) async fn restart_stopped(&mut self) {
        for n in 0..self.cluster.hosts.len() {
            match self.cluster.member_state(n) {
                MemberState::Running(member) if member.probe().fatal.is_none() => {}
                MemberState::Starting => {}
                MemberState::Down => self.cluster.start_member(n),
                MemberState::Running(_) => {
                    self.cluster.kill_members(&[n], None).await;
                    self.cluster.start_member(n);
                }
                MemberState::StartFailed(_) => {
                    self.cluster.kill_members(&[n], None).await;
                    self.cluster.start_member(n);
                }
            }
        }
    }

    /// Restarts the servers that their watchdogs have ended.
    pub(super) async fn restart_aborted(&mut self) {
        for n in 0..self.cluster.hosts.len() {
            if self.cluster.process(n).is_some_and(|p| !p.is_alive()) {
                let kind = FaultKind::WatchdogRestart;
                let id = self.record_fault(kind, vec![n], Vec::new(), String::new());
                self.cluster.kill_members(&[n], None).await;
                self.cluster.start_member(n);
                self.record_heal(id);
                self.counts.entry(kind.name()).or_default().0 += 1;
            }
        }
    }

    /// Heals every fault.
    pub(super) async fn heal_all(&mut self) {
        self.for_each_link(|net, a, b| {
            net.set_cut(a, b, false);
            net.set_delay(a, b, None);
            net.set_loss(a, b, 0, 0);
            net.set_bandwidth(a, b, None);
        });
        let all: Vec<usize> = (0..self.cluster.hosts.len()).collect();
        for n in &all {
            self.cluster.disk(*n).set_latency(Duration::ZERO);
            self.cluster.disk(*n).set_full(false);
            self.cluster.disk(*n).fail_syncs(0);
            self.cluster.set_max_cpu_wait(*n, 0);
        }
        self.for_each_process(&all, |process| {
            process.resume();
            process.set_drift(0);
        });
        for n in 0..usize::from(self.cluster.knobs.nodes) {
            self.heal_node(n).await;
        }
        // Wait for members that are still starting.
        let deadline = Instant::now() + START_STOP_TIMEOUT;
        while Instant::now() < deadline
            && all
                .iter()
                .any(|n| matches!(self.cluster.member_state(*n), MemberState::Starting))
        {
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
        self.retire_corrupt_members().await;
        self.restart_stopped().await;
        self.cluster.trace.log(
            SIMULATOR,
            TraceEvent::Fault,
            3,
            0,
            format_args!("all faults are healed"),
        );
    }
}
