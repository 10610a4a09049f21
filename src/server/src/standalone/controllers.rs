//! The controllers that a test suite can turn on. None runs by default, because suites write
//! statuses themselves, and give objects owners that do not exist.

use std::sync::Arc;

use anyhow::{Result, bail};
use kontiki_agents::{Caches, Controllers};
use kontiki_apiserver::ApiHandle;
use kontiki_base::env::Env;
use kontiki_cluster::config::kube_apiserver::CONTROLLERS_VARIABLE;
use kontiki_control::cluster_state::Settings;

use super::remote_store::TERM;
use crate::local_client;
use crate::server::CONTROLLER_WORKERS;

/// Admission gives each PVC a finalizer, so no PVC can be deleted without this controller.
const PVC_PROTECTION: &str = "persistentvolumeclaim-protection-controller";

/// Returns the names of the controllers that the values of `--controllers` need.
pub(super) fn select(values: &[String]) -> Result<Vec<&'static str>> {
    let mut names = Vec::new();
    for value in values {
        match value.trim() {
            "" => {}
            "garbage-collector" => names.extend(["generic-garbage-collector", PVC_PROTECTION]),
            "namespace" => names.extend(["namespace-controller", PVC_PROTECTION]),
            other => bail!(
                "unknown controller {other:?} in {CONTROLLERS_VARIABLE} or --controllers: choose \
                 from garbage-collector and namespace"
            ),
        }
    }
    Ok(names)
}

/// Runs the controllers until the future is dropped. Returns at once if there are none.
pub(super) async fn run(
    names: Vec<&'static str>,
    api: &ApiHandle,
    env: Arc<dyn Env>,
) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let client = local_client::as_server(&api.local_connector());
    let caches = Caches::new(&client, env, Arc::default(), Settings::default())?;
    let controllers = Controllers::run_only(caches.clone(), TERM, names, CONTROLLER_WORKERS);
    tokio::select! {
        () = caches.run(std::future::pending()) => bail!("the informers stopped unexpectedly"),
        never = controllers => match never {},
    }
}
