//! The flags that select either the cluster of `kontiki up` or that of a kubeconfig.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use kontiki_cluster::client::select::{KubeArgs, kubeconfig_variable, up_data_dir};
use kontiki_cluster::host::paths::default_data_dir;
use kontiki_local::local_cluster::layout::{Layout, State};

#[derive(Debug, Args)]
#[command(mut_arg("namespace", |arg| arg.hide(true)))]
pub(crate) struct ClusterArgs {
    /// Data directory of the cluster, as given to `kontiki up` [default: KONTIKI_DATA_DIR,
    /// otherwise ~/.kontiki if KUBECONFIG is not set and that cluster is running]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    #[command(flatten)]
    kube: KubeArgs,
}

impl ClusterArgs {
    /// Returns whether a flag names the cluster.
    pub(crate) fn is_explicit(&self) -> bool {
        self.data_dir.is_some() || self.kube.is_explicit()
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(up_data_dir)
    }

    /// For commands that use `--data-dir` only to select the cluster.
    pub(crate) fn warn_if_data_dir_is_ignored(&self) {
        if self.data_dir.is_some() && self.kube.is_explicit() {
            eprintln!("warning: --data-dir is ignored with --kubeconfig or --context");
        }
    }

    /// Returns the cluster to query and, if `kontiki up` runs it, its state file. As in all
    /// commands, flags win over `KUBECONFIG`. Without either, a running `kontiki up` is the default.
    pub(crate) fn select(&self) -> Result<(KubeArgs, Option<State>)> {
        if self.kube.is_explicit() {
            return Ok((self.kube.clone(), None));
        }
        let layout = Layout {
            dir: std::path::absolute(self.data_dir())?,
        };
        let up = KubeArgs::local(layout.kubeconfig());
        let is_running = |state: &State| state.supervisor != 0;
        let is_default = self.data_dir.is_none() && layout.dir == default_data_dir();
        if is_default && kubeconfig_variable().is_some() {
            let state = self.kube.is_same_cluster(&up).then(|| layout.load());
            return Ok((
                self.kube.clone(),
                state.transpose()?.flatten().filter(is_running),
            ));
        }
        let dir = layout.dir.display();
        match layout.load()? {
            Some(state) if is_running(&state) => {
                if self.data_dir.is_none() {
                    up.announce();
                }
                Ok((up, Some(state)))
            }
            _ if is_default => Ok((self.kube.clone(), None)),
            Some(_) => bail!("the cluster in {dir} is stopped: start it with `kontiki up`"),
            None => bail!("there is no cluster in {dir}: start one with `kontiki up`"),
        }
    }
}
