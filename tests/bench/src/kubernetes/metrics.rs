//! Reads a server's `/metrics`.

use anyhow::{Context as _, Result};
use kontiki_client::kube::{KubeClient, Method, error_for_status};
use serde_json::Value;

use crate::process::procfs::ProcessUsage;

/// Reads the values of metrics without labels from a server's `/metrics`.
async fn read_metrics<const N: usize>(kube: &KubeClient, names: [&str; N]) -> Result<[f64; N]> {
    let response = kube.request(Method::GET, "/metrics", "text/plain", &Value::Null);
    let text = error_for_status(response.await?).await?.text().await?;
    let mut values = [0.0; N];
    for (value, name) in values.iter_mut().zip(names) {
        *value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
            .with_context(|| format!("the server's /metrics has no {name}"))?;
    }
    Ok(values)
}

/// Returns the CPU time and resident memory that a server reports for itself.
pub(super) async fn server_usage(kube: &KubeClient) -> Result<ProcessUsage> {
    let names = ["process_cpu_seconds_total", "process_resident_memory_bytes"];
    let [cpu_seconds, resident_bytes] = read_metrics(kube, names).await?;
    Ok(ProcessUsage {
        cpu_us: (cpu_seconds * 1e6) as u64,
        resident_bytes: resident_bytes as u64,
        ..ProcessUsage::default()
    })
}
