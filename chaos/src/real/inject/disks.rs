//! Disk faults that need the FUSE file system under the server's data directory: `fsync` errors, a
//! full, slow or stalled disk, and a lying `fsync`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_experiment::fault::Unsynced;

use super::{FaultTargets, InjectError, Injector, Proof};
use crate::plan::PlanRng;
use crate::real::disk::faulty_fs::{DiskFaults, FaultCounters, FaultyFs};

impl Injector {
    fn target_fs(&self, targets: &FaultTargets) -> Result<(usize, Arc<FaultyFs>), InjectError> {
        let [server] = targets.servers.as_slice() else {
            return Err(InjectError::Skipped(
                "this fault supports only one server at a time".into(),
            ));
        };
        let reason = || {
            self.cluster.missing.disk.clone().unwrap_or_else(|| {
                "the server's disk is not the FUSE file system (set topology.disk: fuse)".into()
            })
        };
        let fs = self.cluster.servers[*server]
            .disk
            .faulty_fs()
            .cloned()
            .ok_or_else(|| InjectError::Skipped(reason()))?;
        Ok((*server, fs))
    }

    /// Enables a fault for `duration`, then disables all faults. Returns how much `counter`
    /// increased in that time.
    async fn hold_and_count(
        &self,
        fs: &FaultyFs,
        enable: impl FnOnce(&mut DiskFaults),
        counter: fn(&FaultCounters) -> &AtomicU64,
        duration: Duration,
    ) -> u64 {
        let before = counter(fs.counters()).load(Ordering::Relaxed);
        fs.update_faults(enable);
        self.run.env.sleep(duration).await;
        fs.update_faults(|s| *s = DiskFaults::default());
        counter(fs.counters())
            .load(Ordering::Relaxed)
            .saturating_sub(before)
    }

    pub(super) async fn fsync_eio(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let (_, fs) = self.target_fs(targets)?;
        let failed = self
            .hold_and_count(&fs, |s| s.fsync_eio = true, |b| &b.fsync_eio, duration)
            .await;
        if failed > 0 {
            Ok(format!("{failed} fsync calls failed with EIO"))
        } else {
            Err(InjectError::Unproven(
                "the server never called fsync".into(),
            ))
        }
    }

    pub(super) async fn disk_full(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let (server, fs) = self.target_fs(targets)?;
        fs.update_faults(|s| s.full = true);
        let sentinel = self.cluster.servers[server]
            .disk
            .probe(self.run.env.as_ref(), Duration::from_secs(2))
            .await;
        let rejected = self
            .hold_and_count(&fs, |_| {}, |b| &b.full, duration)
            .await;
        match sentinel {
            Err(e) if e.kind() == std::io::ErrorKind::StorageFull => Ok(format!(
                "the sentinel write and {rejected} other writes failed with ENOSPC"
            )),
            other => Err(InjectError::Unproven(format!(
                "the sentinel write did not fail with ENOSPC: {other:?}"
            ))),
        }
    }

    pub(super) async fn disk_slow(
        &self,
        targets: &FaultTargets,
        delay: Duration,
        duration: Duration,
    ) -> Proof {
        let (server, fs) = self.target_fs(targets)?;
        fs.update_faults(|s| s.fsync_delay = delay);
        let elapsed = self.cluster.servers[server]
            .disk
            .probe(self.run.env.as_ref(), delay * 20)
            .await;
        let slowed = self
            .hold_and_count(&fs, |_| {}, |b| &b.slow, duration)
            .await;
        match elapsed {
            Ok(Some(elapsed)) if elapsed >= delay => Ok(format!(
                "the sentinel's fsync took {} ms; {slowed} other fsync calls were delayed",
                elapsed.as_millis()
            )),
            other => Err(InjectError::Unproven(format!(
                "the sentinel's fsync did not show the configured delay: {other:?}"
            ))),
        }
    }

    pub(super) async fn disk_stall(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let (server, fs) = self.target_fs(targets)?;
        fs.update_faults(|s| s.stall = true);
        let probe_timeout = (duration / 2).min(Duration::from_secs(1));
        let elapsed = self.cluster.servers[server]
            .disk
            .probe(self.run.env.as_ref(), probe_timeout)
            .await;
        let waited = self
            .hold_and_count(
                &fs,
                |_| {},
                |b| &b.stalled,
                duration.saturating_sub(probe_timeout),
            )
            .await;
        match elapsed {
            Ok(None) => Ok(format!(
                "the sentinel write blocked for more than {} ms, and {waited} other requests \
                 blocked",
                probe_timeout.as_millis()
            )),
            other => Err(InjectError::Unproven(format!(
                "the sentinel write did not block: {other:?}"
            ))),
        }
    }

    /// Acknowledges `fsync` without persisting for `duration`, then cuts the power, which loses the
    /// data that was reported as durable.
    pub(super) async fn lying_fsync(
        &self,
        targets: &FaultTargets,
        duration: Duration,
        rng: &mut PlanRng,
    ) -> Proof {
        use nix::sys::signal::Signal;
        let (server, fs) = self.target_fs(targets)?;
        let before = fs.counters().lying_fsync.load(Ordering::Relaxed);
        fs.update_faults(|s| s.lying_fsync = true);
        self.run.env.sleep(duration).await;
        let process = &self.cluster.servers[server].process;
        let exit = process
            .terminate(Signal::SIGKILL, Duration::from_secs(30))
            .await;
        let (lost, _) = fs.lose_power(Unsynced::Drop, rng);
        fs.update_faults(|s| *s = DiskFaults::default());
        process.enable();
        exit?;
        let fake_syncs = fs.counters().lying_fsync.load(Ordering::Relaxed) - before;
        if fake_syncs > 0 {
            Ok(format!(
                "{fake_syncs} fsync calls persisted nothing; {lost} bytes were lost"
            ))
        } else {
            Err(InjectError::Skipped(
                "the server did not call fsync during the fault".into(),
            ))
        }
    }
}
