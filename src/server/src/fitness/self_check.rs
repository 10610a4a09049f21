//! The checks that the monitor's thread makes itself, because they must work while the rest of the
//! server hangs.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::mutant;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::store::{self as pb, Impact};
use kontiki_store::raft::RaftStatus;
use kontiki_store::service::Service;
use nix::errno::Errno;

use super::platform::Platform;
use super::problem::{self, about, affecting};
use super::watchdog::{HANG_TIMEOUT, Pulse, Stall};

/// A server whose tasks have not run for this long reports that it hangs.
const MAX_STALL: Duration = Duration::from_secs(2);
const STALL_DELAY: Duration = Duration::from_secs(1);
/// Longer than an election.
const NO_LEADER_DELAY: Duration = Duration::from_secs(2);
/// A server is behind if it lacks entries that a peer had applied this long ago.
const MAX_LAG: Duration = Duration::from_secs(4);
const LAG_DELAY: Duration = Duration::from_secs(1);
/// Members measure their free space once a second.
const DISK_FULL_DELAY: Duration = Duration::from_secs(2);
/// Disks on shared storage hang at the same time, but their fsyncs begin a little apart.
const HUNG_DISK_DELAY: Duration = Duration::from_secs(1);
/// A process at its limit frees and takes descriptors all the time, so a failure counts this long.
const DESCRIPTOR_SHORTAGE_PERIOD: Duration = Duration::from_secs(3);

pub(super) struct SelfCheck {
    store: Arc<Service>,
    platform: Arc<dyn Platform>,
    last_run: MonoTime,
    server_stall: Stall,
    store_stall: Stall,
    /// An index that a peer had applied, and when this member learned of it.
    catch_up_target: (u64, MonoTime),
    last_descriptor_shortage: Option<MonoTime>,
}

impl SelfCheck {
    /// `server` is the pulse of the server's main task, and `store_pulse` that of its store.
    pub(super) fn new(
        store: &Arc<Service>,
        platform: Arc<dyn Platform>,
        server: Pulse,
        store_pulse: Pulse,
    ) -> Self {
        let now = store.env.now_mono();
        Self {
            store: store.clone(),
            platform,
            last_run: now,
            server_stall: Stall::new(server),
            store_stall: Stall::new(store_pulse),
            catch_up_target: (0, now),
            last_descriptor_shortage: None,
        }
    }

    /// Returns the current problems. Ends the process if it has hung for too long.
    pub(super) fn run(&mut self, raft: &RaftStatus, applied_by_peers: u64) -> Vec<pb::Problem> {
        let now = self.store.env.now_mono();
        let elapsed = now.since(std::mem::replace(&mut self.last_run, now));
        let problems = [
            self.check_stalls(elapsed),
            check_leader(raft),
            self.check_lag(now, raft, applied_by_peers),
            self.check_descriptors(now),
        ];
        let of_store = self.store.problems().into_iter().map(|problem| {
            if problem.cause == Cause::DiskFull {
                affecting(problem, Impact::Degraded, DISK_FULL_DELAY)
            } else if problem.cause == Cause::SlowDisk {
                // Mutant M142: a server whose disk hangs keeps its clients.
                let impact = mutant!("M142", Impact::Failed, Impact::None);
                affecting(problem, impact, HUNG_DISK_DELAY)
            } else {
                problem::reported(problem)
            }
        });
        problems.into_iter().flatten().chain(of_store).collect()
    }

    fn check_stalls(&mut self, elapsed: Duration) -> Option<pb::Problem> {
        if self.store_stall.check(elapsed) >= HANG_TIMEOUT {
            self.platform
                .abort(&format!("the store has hung for {HANG_TIMEOUT:?}"));
        }
        let stall = self.server_stall.check(elapsed);
        if stall >= HANG_TIMEOUT {
            self.platform
                .abort(&format!("the server has hung for {HANG_TIMEOUT:?}"));
        }
        // Mutant M107: a leader that hangs keeps leading.
        mutant!("M107", stall >= MAX_STALL, false).then(|| {
            let problem = Problem::new(
                Cause::ApiUnreachable,
                "hangs: only its store is running",
                format!("check its log; it restarts itself after {HANG_TIMEOUT:?}"),
            );
            about("hung", affecting(problem, Impact::Failed, STALL_DELAY))
        })
    }

    fn check_lag(
        &mut self,
        now: MonoTime,
        raft: &RaftStatus,
        applied_by_peers: u64,
    ) -> Option<pb::Problem> {
        let applied = raft.applied.get();
        let (target, since) = self.catch_up_target;
        // A target that no peer has any more came from a member that is gone.
        if applied >= target.min(applied_by_peers) {
            self.catch_up_target = (applied_by_peers, now);
        }
        let is_behind = applied < target.min(applied_by_peers) && now.since(since) >= MAX_LAG;
        is_behind.then(|| {
            let problem = Problem::new(
                Cause::Behind,
                format!("is {} entries behind", applied_by_peers - applied),
                "if the lag does not shrink, check its disk and network",
            );
            affecting(problem, Impact::Degraded, LAG_DELAY)
        })
    }

    fn check_descriptors(&mut self, now: MonoTime) -> Option<pb::Problem> {
        let error = std::fs::File::open("/dev/null").err();
        let errno = error.and_then(|error| error.raw_os_error());
        if matches!(
            errno.map(Errno::from_raw),
            Some(Errno::EMFILE | Errno::ENFILE)
        ) {
            self.last_descriptor_shortage = Some(now);
        }
        self.last_descriptor_shortage
            .filter(|at| now.since(*at) < DESCRIPTOR_SHORTAGE_PERIOD)
            .map(|_| problem::out_of_descriptors("cannot open any more files or connections"))
    }
}

fn check_leader(raft: &RaftStatus) -> Option<pb::Problem> {
    raft.leader.is_none().then(|| {
        let problem = Problem::new(
            Cause::NoLeader,
            "has no leader, although other members have one",
            "check that it can connect to the leader's peer port, and the leader to its own",
        );
        affecting(problem, Impact::Failed, NO_LEADER_DELAY)
    })
}
