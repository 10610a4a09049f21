//! Decides which cluster a command uses: a flag wins over the environment, and that over the
//! default. If no flag has made the choice and another cluster is at hand, the command says on
//! stderr which one it uses.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use kontiki_client::connector::Connector;
use kontiki_client::kube::KubeClient;
use kontiki_client::kubeconfig::{self, Context};
use kontiki_proto::settings_file::expand_home;
use serde_json::Value;

use crate::host::paths::{default_config_path, default_data_dir, home_dir};

/// The context that `kontiki up` and `kontiki server install` write.
pub const DEFAULT_CONTEXT: &str = "kontiki";

/// The kubectl-style flags that select a cluster.
#[derive(Clone, Debug, Default, Args)]
pub struct KubeArgs {
    /// Kubeconfig file [default: the files in KUBECONFIG, otherwise ~/.kube/config, otherwise the
    /// kubeconfig of `kontiki up` or of an installed server]
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,

    /// Namespace to use [default: the context's namespace]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
}

impl KubeArgs {
    /// Reads the kubeconfig and creates a client, which connects on first use.
    pub fn connect(&self) -> Result<KubeClient> {
        let context = self.select()?;
        let namespace = self
            .namespace
            .as_ref()
            .unwrap_or(&context.namespace)
            .clone();
        Ok(KubeClient::new(Connector::new(context)?, namespace))
    }

    /// Returns whether a flag names the cluster.
    pub fn is_explicit(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some()
    }

    /// Returns the flags for the cluster whose kubeconfig Kontiki wrote to `path`.
    pub fn local(path: PathBuf) -> Self {
        Self {
            kubeconfig: Some(path),
            context: Some(DEFAULT_CONTEXT.into()),
            namespace: None,
        }
    }

    /// Returns whether both select a cluster, and it has the same CA.
    pub fn is_same_cluster(&self, other: &Self) -> bool {
        let ca = |args: &Self| args.peek()?.cluster.ca().ok();
        ca(self).is_some_and(|own| Some(own) == ca(other))
    }

    /// Says which cluster these flags select, if another one is at hand.
    pub fn announce(&self) {
        let Some(used) = self.peek() else { return };
        let candidates = [
            Some(Self::default()),
            running_up().map(|_| Self::local(up_kubeconfig())),
            Some(Self::local(server_kubeconfig())),
        ];
        // A kubeconfig that cannot be used is no alternative.
        let other = (candidates.into_iter().flatten())
            .filter(|args| (&args.kubeconfig, &args.context) != (&self.kubeconfig, &self.context))
            .filter(|args| !self.is_same_cluster(args))
            .find_map(|args| Some((args.peek()?, args.kubeconfig)));
        if let Some((other, file)) = other {
            let file = file.map(|path| format!("--kubeconfig {} ", path.display()));
            eprintln!(
                "note: using the cluster at {} (context {}); for the one at {}, add {}--context {}",
                used.servers[0],
                used.name,
                other.servers[0],
                file.unwrap_or_default(),
                other.name
            );
        }
    }

    pub(super) fn select(&self) -> Result<Context> {
        if !self.is_explicit() {
            self.announce();
        }
        self.resolve()
    }

    fn files(&self) -> Vec<PathBuf> {
        (self.kubeconfig.clone()).map_or_else(default_kubeconfigs, |file| vec![file])
    }

    /// Resolves the context for a comparison or a note. Skips a pipe, which can be read only once.
    fn peek(&self) -> Option<Context> {
        let is_rereadable = self.files().iter().all(|file| file.is_file());
        is_rereadable.then(|| self.resolve())?.ok()
    }

    fn resolve(&self) -> Result<Context> {
        let files = self.files();
        if let Some(list) = kubeconfig_variable() {
            ensure!(
                !files.is_empty(),
                "no kubeconfig found at {}: correct or unset KUBECONFIG",
                list.display()
            );
        }
        ensure!(
            !files.is_empty() || !default_config_path().exists(),
            "no kubeconfig found, as is usual on a node or a witness: run this command on a \
             server, or add --kubeconfig"
        );
        ensure!(
            !files.is_empty(),
            "no kubeconfig found: specify one with --kubeconfig or KUBECONFIG, or start a cluster \
             with `kontiki up`"
        );
        let config = kubeconfig::load(&files)?;
        ensure!(
            self.context.is_some() || config.current_context.is_some(),
            "the kubeconfig has no current context: specify one with --context"
        );
        Ok(config.context(self.context.as_deref())?)
    }
}

/// Says that a command uses the store at the default `endpoint`, if other commands would use
/// another cluster.
pub(super) fn announce_default_store(endpoint: &str) {
    let up = up_store_addresses().into_iter().next();
    let shell = KubeArgs::default();
    let advice = match (up, shell.peek()) {
        (Some(up), _) if !endpoint.ends_with(&up) => format!("`kontiki up`, add --endpoints {up}"),
        (_, Some(context)) if !shell.is_same_cluster(&KubeArgs::local(up_kubeconfig())) => {
            format!(
                "context {}, set --endpoints or ETCDCTL_ENDPOINTS",
                context.name
            )
        }
        _ => return,
    };
    eprintln!("note: using the store at {endpoint}; for that of {advice}");
}

/// Returns the value of `KUBECONFIG`, unless it is empty.
pub fn kubeconfig_variable() -> Option<OsString> {
    std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty())
}

/// Returns the files in `KUBECONFIG`, or else the first that exists of `~/.kube/config`, that of
/// `kontiki up`, and that of an installed server.
fn default_kubeconfigs() -> Vec<PathBuf> {
    if let Some(list) = kubeconfig_variable() {
        let paths = std::env::split_paths(&list).map(expand_home);
        return paths.filter(|path| path.exists()).collect();
    }
    let paths = [
        home_dir().join(".kube/config"),
        up_kubeconfig(),
        server_kubeconfig(),
    ];
    Vec::from_iter(paths.into_iter().find(|path| path.exists()))
}

/// Returns the data directory that `kontiki up` uses without `--data-dir`.
pub fn up_data_dir() -> PathBuf {
    expand_home(std::env::var_os("KONTIKI_DATA_DIR").unwrap_or_else(default_data_dir))
}

fn up_kubeconfig() -> PathBuf {
    up_data_dir().join("kubeconfig")
}

fn server_kubeconfig() -> PathBuf {
    default_config_path().with_file_name("kubeconfig")
}

/// Returns the state file of `kontiki up`, if its cluster is running.
fn running_up() -> Option<Value> {
    let text = std::fs::read(up_data_dir().join("up.json")).ok()?;
    let state: Value = serde_json::from_slice(&text).ok()?;
    (state["supervisor"] != 0).then_some(state)
}

/// Returns the addresses of the store's client ports, if the cluster of `kontiki up` is running.
pub(super) fn up_store_addresses() -> Vec<String> {
    let state = running_up().unwrap_or_default();
    let servers = state["servers"].as_array().into_iter().flatten();
    servers
        .map(|server| format!("127.0.0.1:{}", server["client"]))
        .collect()
}
