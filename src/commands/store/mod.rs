//! `kontiki store`: runs the etcd v3 store on its own.
//!
//! - `args`: etcd's flags.
//! - `verify`: `kontiki store verify`.

pub(crate) mod args;
pub(crate) mod verify;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_base::env::Env;
use kontiki_proto::env::{SystemEnv, watch_termination};
use kontiki_server::store_runtime::{StoreRuntime, reload_on_hangup, wait_for_failure};
use kontiki_store::flags::apply;

use self::args::StoreArgs;

/// How long a store that is terminated while it starts may take to finish starting.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Runs the store until the process is terminated.
pub(crate) async fn run(args: &StoreArgs) -> Result<()> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let mut applied = apply(&args.flag_values()?, env)?;
    applied.config.client_memory = kontiki_server::memory::standalone_client_memory();
    for warning in applied.warnings {
        tracing::warn!("{warning}");
    }
    let name = applied.config.name.clone();
    let data_dir = applied.config.data_dir.clone();
    let parent = data_dir.parent().unwrap_or(&data_dir);
    std::fs::create_dir_all(parent)
        .with_context(|| format!("--data-dir: cannot create {}", parent.display()))?;
    // Clients can see that the store is ready before `start` returns.
    let mut terminated = pin!(watch_termination());
    let mut starting = Box::pin(StoreRuntime::start(applied.config));
    let (_store_runtime, store) = tokio::select! {
        started = &mut starting => started?,
        () = &mut terminated => {
            let started = tokio::time::timeout(STARTUP_GRACE_PERIOD, starting).await;
            let (_store_runtime, store) = started.context("terminated while starting")??;
            store.shutdown().await;
            return Ok(());
        }
    };
    tracing::info!(
        name,
        clients = ?store.listen_addrs(),
        data_dir = %data_dir.display(),
        "serving etcd v3"
    );
    tokio::select! {
        () = terminated => {}
        () = reload_on_hangup(&store) => {}
        reason = wait_for_failure(&store) => bail!("the store stopped: {reason}"),
    }
    store.shutdown().await;
    Ok(())
}
