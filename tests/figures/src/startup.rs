//! Measures `kontiki up`, which reports no figures itself: its start, and the idle cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use procfs::process::{Process, Status};
use serde_json::{Value, json};

use crate::process::Cluster;
use crate::results::read;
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
    let largest = |kibibytes: fn(Status) -> Option<u64>| {
        let largest = pids.iter().try_fold(0, |largest: u64, pid| {
            let process = Process::new(*pid as i32).ok()?;
            Some(largest.max(kibibytes(process.status().ok()?)?))
        });
        let megabytes = largest.map(|kibibytes| kibibytes as f64 * 1024.0 / 1e6);
        megabytes.context("a process of the cluster has exited")
    };
    Ok(json!({"resident_mb": largest(|s| s.vmrss)?, "anonymous_mb": largest(|s| s.rssanon)?}))
}
