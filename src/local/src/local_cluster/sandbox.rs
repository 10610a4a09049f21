//! `kontiki up --from`: a cluster that starts with the objects of a backup, and simulates its nodes.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use kontiki_cluster::sandbox::Backup;
use kontiki_control::quantity;
use serde_json::Value;

use super::args::UpArgs;
use super::layout::{Layout, SANDBOX_STATE_VERSION, Sandbox, SimulatedNode, State};

/// Each simulated node is a process.
const MAX_SIMULATED_NODES: usize = 50;
/// An agent sets these labels by itself, unless it is given their values.
const AGENT_LABELS: [&str; 3] = [
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
];

impl SimulatedNode {
    fn of(node: &Value) -> Self {
        let metadata = &node["metadata"];
        let capacity = |name: &str| node["status"]["capacity"][name].as_str();
        let size = capacity("cpu")
            .and_then(quantity::parse_milli)
            .zip(capacity("memory").and_then(quantity::parse_units))
            .map(|(cpu, memory)| format!("--simulated-capacity={cpu},{memory}"));
        let pods = capacity("pods").and_then(quantity::parse_units);
        let labels = AGENT_LABELS.into_iter().filter_map(|key| {
            let value = metadata["labels"][key].as_str()?;
            Some(format!("--node-labels={key}={value}"))
        });
        let pods = pods.map(|pods| format!("--max-pods={pods}"));
        Self {
            name: metadata["name"].as_str().unwrap_or_default().into(),
            flags: size.into_iter().chain(pods).chain(labels).collect(),
        }
    }
}

impl Sandbox {
    pub(super) fn server_flags(&self) -> Vec<String> {
        let mut flags = vec!["--sandbox".to_owned()];
        // The other nodes must keep their pods although they send no heartbeats.
        if self.has_other_nodes {
            let periods = ["--node-suspicion-period", "--node-monitor-grace-period"];
            flags.extend(periods.map(|flag| format!("{flag}=87600h")));
        }
        let config = self.encryption_provider_config.iter();
        flags.extend(config.map(|file| format!("--encryption-provider-config={}", file.display())));
        flags
    }
}

/// Creates the cluster's data directory from the backup in `--from`, if there is one.
pub(super) async fn create(args: &UpArgs, layout: &Layout) -> Result<()> {
    let Some(from) = &args.sandbox.from else {
        return Ok(());
    };
    let _lock = layout.lock()?;
    ensure!(
        layout.load()?.is_none() && Layout::is_cluster(&layout.dir)?,
        "{} is not empty: choose another --data-dir, or omit --from to start the cluster in it",
        layout.dir.display()
    );
    std::fs::set_permissions(&layout.dir, Permissions::from_mode(0o700))
        .with_context(|| format!("cannot restrict access to {}", layout.dir.display()))?;
    let backup = Box::pin(Backup::read(from, &args.sandbox, &layout.dir)).await?;
    args.network.resolve(Some(backup.network.clone()))?;
    let simulated = backup.nodes.iter().take(MAX_SIMULATED_NODES);
    let config = args.sandbox.encryption_provider_config.as_ref();
    let sandbox = Sandbox {
        is_restored: false,
        nodes: simulated.map(SimulatedNode::of).collect(),
        has_other_nodes: backup.nodes.len() > MAX_SIMULATED_NODES,
        encryption_provider_config: config.map(std::path::absolute).transpose()?,
    };
    if sandbox.has_other_nodes {
        eprintln!(
            "warning: only {MAX_SIMULATED_NODES} of the {} nodes are simulated; on the others, \
             pods neither start nor stop",
            backup.nodes.len()
        );
    }
    let state = State {
        version: SANDBOX_STATE_VERSION,
        sandbox: Some(sandbox),
        ..State::plan_with(args.servers.into(), 0, "hollow", args.any_ports)?
    };
    // The state comes first, so that the stores are never taken for those of an ordinary cluster.
    layout.save(&state)?;
    let restored = restore_servers(&backup, layout, state).await;
    if restored.is_err()
        && let Err(error) = layout.remove()
    {
        eprintln!("{error:#}");
    }
    restored
}

async fn restore_servers(backup: &Backup, layout: &Layout, mut state: State) -> Result<()> {
    let servers = state.servers.iter();
    let members = Vec::from_iter(servers.map(|server| (server.name.clone(), server.peer_url())));
    for (name, _) in &members {
        let dir = layout.process_dir(name);
        let restored = Box::pin(backup.restore(&dir, name, &members)).await;
        restored.with_context(|| format!("cannot restore the store of {name}"))?;
    }
    kontiki_cluster::client::network::save(&layout.dir, &backup.network)?;
    if let Some(sandbox) = &mut state.sandbox {
        sandbox.is_restored = true;
    }
    layout.save(&state)
}
