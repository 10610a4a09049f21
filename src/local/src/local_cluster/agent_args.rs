//! The flags that `kontiki up` passes on to every agent.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kontiki_cluster::host::files::read_file;

use super::layout::Layout;
use crate::launch::cluster::flag;

/// The kernel's `PID_MAX_LIMIT`.
const MAX_PIDS: i64 = 1 << 22;

#[derive(Debug, Args)]
pub(crate) struct ContainerArgs {
    /// Resolver configuration that pods inherit and to which cluster DNS forwards [default: this
    /// machine's resolvers]
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Containers")]
    resolv_conf: Option<PathBuf>,

    /// Give containers without a seccomp profile the runtime's default profile
    #[arg(long, value_name = "BOOL", num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = "Containers")]
    seccomp_default: Option<bool>,

    /// Maximum number of processes and threads in each new pod [default: no limit]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(i32).range(-1..=MAX_PIDS))]
    #[arg(help_heading = "Containers")]
    pod_max_pids: Option<i32>,
}

impl ContainerArgs {
    /// Fails if the flags would have no effect. Copies the resolver configuration into the data
    /// directory, because it is often in `/run`, and each node has its own `/run`.
    pub(super) fn prepare(&self, layout: &Layout, has_real_nodes: bool) -> Result<()> {
        ensure!(
            has_real_nodes || self.agent_flags(layout).is_empty(),
            "--resolv-conf, --seccomp-default and --pod-max-pids need nodes with real containers, \
             but this cluster simulates its pods"
        );
        if let Some(file) = &self.resolv_conf {
            let copy = layout.resolv_conf();
            std::fs::write(&copy, read_file(file)?)
                .with_context(|| format!("cannot write {}", copy.display()))?;
        }
        Ok(())
    }

    pub(super) fn agent_flags(&self, layout: &Layout) -> Vec<String> {
        let resolv_conf = self.resolv_conf.is_some().then(|| layout.resolv_conf());
        let flags = [
            resolv_conf.map(|file| flag("resolv-conf", file.display())),
            self.seccomp_default.map(|on| flag("seccomp-default", on)),
            self.pod_max_pids.map(|max| flag("pod-max-pids", max)),
        ];
        flags.into_iter().flatten().collect()
    }
}
