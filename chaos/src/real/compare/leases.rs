//! Controllers that renew their Leases, on Kontiki and on kube-apiserver with etcd, while all disks
//! are slow and stall every minute.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::{join_all, try_join_all};
use kontiki_client::kube::{KubeClient, Method};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::control_plane::{ControlPlane, SERVERS};
use crate::real::disk::faulty_fs::FaultyFs;
use crate::verdict::{CommandResult, Verdict};

const CONTROLLERS: u32 = 30;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const FSYNC: Duration = Duration::from_millis(100);
const STALL: Duration = Duration::from_secs(3);
const STALL_INTERVAL: Duration = Duration::from_secs(60);
const FIRST_STALL: Duration = Duration::from_secs(5);

// The defaults of client-go's leader election.
const RETRY_PERIOD: Duration = Duration::from_secs(2);
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Outcome {
    /// The number of Raft terms that have begun.
    elections: u64,
    lost_leases: u32,
    renewals: u32,
    failed_renewals: u32,
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} elections, {} lost Leases, {} renewals, {} failed renewals",
            self.elections, self.lost_leases, self.renewals, self.failed_renewals
        )
    }
}

/// Runs both control planes at the same time.
pub(super) async fn compare(
    [kontiki, etcd]: &[PathBuf; 2],
    apiserver: &Path,
    duration: Duration,
) -> Result<CommandResult> {
    let (kontiki, upstream) = tokio::try_join!(
        ControlPlane::start_kontiki(kontiki),
        ControlPlane::start_upstream(etcd, apiserver),
    )?;
    println!("{CONTROLLERS} controllers renew their Leases for {duration:?}");
    let (kontiki, upstream) =
        tokio::try_join!(measure(&kontiki, duration), measure(&upstream, duration))?;
    println!("Kontiki: {kontiki}\nkube-apiserver with etcd: {upstream}");
    let is_worse =
        kontiki.elections > upstream.elections || kontiki.lost_leases > upstream.lost_leases;
    let verdict = match is_worse {
        true => Verdict::Violation,
        false => Verdict::Pass,
    };
    Ok(verdict.with(json!({ "kontiki": kontiki, "upstream": upstream })))
}

async fn measure(plane: &ControlPlane, duration: Duration) -> Result<Outcome> {
    let first_term = plane.term().await?;
    let clients = plane.hosts.clients()?;
    let start = Instant::now();
    let end = start + duration;
    let mut controllers = Vec::new();
    for number in 0..CONTROLLERS {
        let client = plane.client(number as usize % SERVERS)?;
        let first_renewal = start + RETRY_PERIOD * number / CONTROLLERS;
        let name = format!("controller-{number}");
        controllers.push(clients.spawn(hold_lease(client, name, first_renewal, end)));
    }
    let disks = plane.hosts.disks.iter().zip(0..);
    join_all(disks.map(|(disk, host)| slow_down(disk, host, start, end))).await;
    let mut total = Outcome::default();
    for outcome in try_join_all(controllers).await? {
        let outcome = outcome?;
        total.lost_leases += outcome.lost_leases;
        total.renewals += outcome.renewals;
        total.failed_renewals += outcome.failed_renewals;
    }
    for disk in &plane.hosts.disks {
        let counters = disk.counters();
        let hits = [&counters.slow, &counters.stalled].map(|count| count.load(Ordering::Relaxed));
        ensure!(
            !hits.contains(&0),
            "the disk of a server has not been both slow and stalled: use a longer --duration"
        );
    }
    ensure!(total.renewals > 0, "no Lease was ever renewed");
    total.elections = plane.term().await?.saturating_sub(first_term);
    Ok(total)
}

/// The disks stall together in every other minute, as on shared storage, and in turn otherwise.
async fn slow_down(disk: &FaultyFs, host: u32, start: Instant, end: Instant) {
    disk.update_faults(|faults| faults.fsync_delay = FSYNC);
    let turn = STALL_INTERVAL / SERVERS as u32 * host;
    let stalls = (0..).map(|n| start + FIRST_STALL + STALL_INTERVAL * n + turn * (n % 2));
    for stall in stalls.take_while(|stall| *stall < end) {
        sleep_until(stall).await;
        disk.update_faults(|faults| faults.stall = true);
        sleep_until(stall + STALL).await;
        disk.update_faults(|faults| faults.stall = false);
    }
}

/// Creates a Lease, and renews it from `next` until `end`, also after it has lost it.
async fn hold_lease(
    client: KubeClient,
    name: String,
    mut next: Instant,
    end: Instant,
) -> Result<Outcome> {
    let lease = json!({"metadata": {"name": name}, "spec": {"holderIdentity": name}});
    let mut lease = client.send(Method::POST, LEASES, &lease).await?;
    let path = format!("{LEASES}/{name}");
    let mut outcome = Outcome::default();
    let mut deadline = None;
    while next < end {
        sleep_until(next).await;
        let now = Instant::now();
        let lost_at = *deadline.get_or_insert(now + RENEW_DEADLINE);
        let renewed = timeout_at(lost_at, renew(&client, &path, lease.clone())).await;
        next = Instant::now() + RETRY_PERIOD;
        if let Ok(Ok(renewed)) = renewed {
            lease = renewed;
            outcome.renewals += 1;
            deadline = None;
            continue;
        }
        outcome.failed_renewals += 1;
        // Retries begin at fixed intervals.
        next = Instant::now().max(now + RETRY_PERIOD);
        if next >= lost_at {
            outcome.lost_leases += 1;
            deadline = None;
        }
    }
    Ok(outcome)
}

/// Like client-go, updates the Lease as it was last seen. If that fails, reads it and tries again.
async fn renew(client: &KubeClient, path: &str, last_seen: Value) -> Result<Value> {
    if let Ok(renewed) = update(client, path, last_seen).await {
        return Ok(renewed);
    }
    let current = timeout(REQUEST_TIMEOUT, client.get(path)).await??;
    update(client, path, current).await
}

async fn update(client: &KubeClient, path: &str, mut lease: Value) -> Result<Value> {
    // An update that changes nothing would not reach the disk.
    let count = &mut lease["spec"]["leaseTransitions"];
    *count = json!(count.as_u64().unwrap_or(0) + 1);
    timeout(REQUEST_TIMEOUT, client.send(Method::PUT, path, &lease)).await?
}
