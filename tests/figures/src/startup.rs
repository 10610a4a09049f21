//! Measures `kontiki up`, which reports no figures itself: its start, and the idle cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::process::Cluster;
use crate::results::{proc_megabytes, read};
use crate::table::select;

const STARTS: usize = 3;
const IDLE_TIME: Duration = Duration::from_secs(10);

#[allow(clippy::disallowed_methods, reason = "times other processes")]
pub(crate) fn measure(binary: &Path, up: &str) -> Result<Value> {
    let mut starts = Vec::new();
    for _ in 0..STARTS {
        let start = Instant::now();
        let cluster = Cluster::start(binary, up)?;
        let seconds = start.elapsed().as_secs_f64();
        std::thread::sleep(IDLE_TIME);
        let state = serde_json::from_str(&read(&cluster.dir.join("up.json"))?)?;
        let server = largest_memory(&state, "servers.pid")?;
        let agent = largest_memory(&state, "nodes.pid")?;
        starts.push(json!({"seconds": seconds, "server": server, "agent": agent}));
    }
    Ok(starts.into())
}

fn largest_memory(state: &Value, pids: &str) -> Result<Value> {
    let pids = select(state, pids)?;
    let largest = |key| {
        let mut sizes = pids
            .iter()
            .map(|pid| proc_megabytes(&format!("{pid}/status"), key));
        let largest = sizes.try_fold(0.0, |largest, size| size.map(|size| size.max(largest)));
        largest.context("a process of the cluster has exited")
    };
    Ok(json!({"resident_mb": largest("VmRSS")?, "anonymous_mb": largest("RssAnon")?}))
}
