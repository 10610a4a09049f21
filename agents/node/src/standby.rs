//! `kontiki standby`: the process that serves cluster DNS and keeps the load balancer addresses while
//! the agent is stalled, restarting or stopped. Like the node's nftables rules, it works from the
//! last state that the agent knew.
//!
//! Each agent starts its own standby, and sends it heartbeats. The standby acts only while they are
//! missing. It exits when the next agent serves DNS, or the agent is uninstalled.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::env::Env;
use tokio::signal::unix::{SignalKind, signal};

use crate::dns::standby::{HEARTBEAT, HEARTBEAT_INTERVAL, StandbyServer};
use crate::load_balancer;

/// The takeover must come well before a resolver gives up, which takes at least a second.
const MISSED_HEARTBEATS: u32 = 3;

/// The standby cannot learn that a Service was deleted. By default, a silent node's pods are evicted
/// after this long too.
const MAX_ADDRESS_HOLD: Duration = Duration::from_mins(5);

/// Runs until the standby is no longer needed. `settings` is the JSON that the agent has passed.
///
/// # Errors
/// Fails unless an agent has started the process.
pub async fn run(agent_pid: u32, settings: &str, env: Arc<dyn Env>) -> Result<()> {
    let settings = serde_json::from_str(settings).context("cannot parse the standby's settings")?;
    let dns = StandbyServer::new(settings, agent_pid, Arc::clone(&env));
    let mut heartbeats = signal(SignalKind::from_raw(HEARTBEAT as i32))
        .context("cannot receive the agent's heartbeats")?;
    loop {
        tokio::select! {
            biased;
            _ = heartbeats.recv() => continue,
            () = env.sleep(HEARTBEAT_INTERVAL * MISSED_HEARTBEATS) => {}
        }
        tracing::info!("the agent is silent; its standby serves DNS and keeps its addresses");
        tokio::select! {
            _ = heartbeats.recv() => {}
            served = dns.serve() => return served.context("the standby cannot serve cluster DNS"),
            never = keep_addresses(&dns.settings.data_dir, env.as_ref()) => match never {},
        }
    }
}

async fn keep_addresses(data_dir: &Path, env: &dyn Env) -> Infallible {
    tokio::select! {
        never = load_balancer::keep(data_dir, env) => never,
        () = env.sleep(MAX_ADDRESS_HOLD) => std::future::pending().await,
    }
}
