//! The power-loss fault, which discards all data that was not fsynced.

use std::time::Duration;

use kontiki_experiment::fault::Unsynced;
use nix::sys::signal::Signal;

use super::{FaultTargets, InjectError, Injector, Proof};
use crate::plan::PlanRng;

/// Maximum time for a killed process to exit, even if it is waiting for its disk.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

impl Injector {
    /// Cuts the power in the order in which a real power loss appears from outside: the server
    /// stops sending, then stops running, and then its disk stops accepting writes.
    ///
    /// The process is stopped before its disk fails, because it could otherwise still react to the
    /// failure.
    pub(super) async fn power_loss(
        &self,
        targets: &FaultTargets,
        unsynced: Unsynced,
        duration: Duration,
        rng: &mut PlanRng,
        id: u32,
    ) -> Proof {
        let servers: Vec<_> = targets
            .servers
            .iter()
            .map(|s| &self.cluster.servers[*s])
            .collect();
        if let Some(server) = servers.iter().find(|s| !s.disk.can_lose_power()) {
            let reason = self.cluster.missing.disk.clone().unwrap_or_else(|| {
                "the disk is a plain directory, which cannot simulate a power loss".into()
            });
            return Err(InjectError::Skipped(format!("{}: {reason}", server.name)));
        }
        let others: Vec<String> = self
            .cluster
            .servers
            .iter()
            .map(|s| s.netns.clone())
            .chain([crate::real::net::CLIENTS_NETNS.to_owned()])
            .collect();
        let links: Vec<(String, String)> = servers
            .iter()
            .flat_map(|s| others.iter().map(|o| (s.netns.clone(), o.clone())))
            .filter(|(a, b)| a != b)
            .collect();
        if let Some(net) = &self.cluster.net {
            net.cut(&links, duration + EXIT_TIMEOUT)?;
        }
        let mut sentinels = Vec::new();
        for server in &servers {
            server.process.disable();
            let pid = server
                .process
                .signal(Signal::SIGSTOP)
                .map_err(|error| InjectError::Skipped(error.to_string()))?;
            sentinels.push(server.disk.write_unsynced_sentinel(&id.to_string())?);
            server.disk.shut_down()?;
            server.process.signal(Signal::SIGKILL)?;
            server.process.wait_for_exit(pid, EXIT_TIMEOUT).await?;
        }
        let mut totals = (0, 0);
        for server in &servers {
            let disk = server.disk.clone();
            let mut disk_rng = PlanRng::new(rng.next_u64(), "power");
            let byte_counts =
                tokio::task::spawn_blocking(move || disk.power_on(unsynced, &mut disk_rng))
                    .await??;
            totals = byte_counts.map_or(totals, |(lost_bytes, kept_bytes)| {
                (totals.0 + lost_bytes, totals.1 + kept_bytes)
            });
        }
        let proofs: Result<Vec<String>, _> = sentinels.iter().map(|s| s.verify()).collect();
        self.run.env.sleep(duration).await;
        if let Some(net) = &self.cluster.net {
            net.heal(&links)?;
        }
        servers.iter().for_each(|s| s.process.enable());
        proofs?;
        let byte_summary = if totals == (0, 0) {
            String::new()
        } else {
            format!(
                "; {} bytes lost, {} unsynced bytes kept",
                totals.0, totals.1
            )
        };
        Ok(format!(
            "the synced sentinel survived and the unsynced one was lost{byte_summary}"
        ))
    }
}
