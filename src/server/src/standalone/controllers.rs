//! The controllers that a test suite can turn on. None runs by default, because suites write
//! statuses themselves, and give objects owners that do not exist.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use kontiki_agents::{Caches, Controllers};
use kontiki_apiserver::Scope;
use kontiki_base::env::Env;
use kontiki_cluster::config::kube_apiserver::{CONTROLLERS_VARIABLE, NODES_VARIABLE};
use kontiki_control::cluster_state::Settings;

use super::remote_store::TERM;
use crate::local_client::{self, LocalServer};
use crate::server::CONTROLLER_WORKERS;

/// Admission gives each PVC a finalizer, so no PVC can be deleted without this controller.
const PVC_PROTECTION: &str = "persistentvolumeclaim-protection-controller";

pub(super) enum Selection {
    /// The controllers with these names.
    Only(Vec<&'static str>),
    /// All controllers, the scheduler and simulated nodes.
    All { nodes: u8 },
}

impl Selection {
    pub(super) fn scope(&self) -> Scope {
        match self {
            Self::Only(_) => Scope::ApiServerOnly,
            Self::All { .. } => Scope::TestCluster,
        }
    }
}

/// Interprets the values of `--controllers` and `--nodes`.
pub(super) fn select(values: &[String], nodes: Option<u8>) -> Result<Selection> {
    let mut runs_all = false;
    let mut names = Vec::new();
    for value in values {
        match value.trim() {
            "" => {}
            "all" => runs_all = true,
            "garbage-collector" => names.extend(["generic-garbage-collector", PVC_PROTECTION]),
            "namespace" => names.extend(["namespace-controller", PVC_PROTECTION]),
            other => bail!(
                "unknown controller {other:?} in {CONTROLLERS_VARIABLE} or --controllers: choose \
                 from garbage-collector, namespace and all"
            ),
        }
    }
    if runs_all {
        let nodes = nodes.unwrap_or(1);
        return Ok(Selection::All { nodes });
    }
    ensure!(
        nodes.is_none(),
        "{NODES_VARIABLE} or --nodes needs {CONTROLLERS_VARIABLE}=all"
    );
    Ok(Selection::Only(names))
}

/// Runs the controllers until the future is dropped. Returns at once if there are none.
pub(super) async fn run(
    names: Vec<&'static str>,
    server: LocalServer,
    env: Arc<dyn Env>,
) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let client = local_client::as_server(server);
    let caches = Caches::new(&client, env, Arc::default(), Settings::default())?;
    let controllers = Controllers::run_only(caches.clone(), TERM, names, CONTROLLER_WORKERS);
    tokio::select! {
        () = caches.run(std::future::pending()) => bail!("the informers stopped unexpectedly"),
        never = controllers => match never {},
    }
}
