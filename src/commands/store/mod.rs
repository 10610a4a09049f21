//! `kontiki store`: runs the etcd v3 store on its own.
//!
//! - `args`: etcd's flags.
//! - `verify`: `kontiki store verify`.

pub(crate) mod args;
pub(crate) mod verify;

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use kontiki_base::env::Env;
use kontiki_proto::env::{SystemEnv, terminated};
use kontiki_server::store_runtime::{StoreRuntime, reload_on_hangup, wait_for_failure};
use kontiki_store::flags::apply;

use self::args::StoreArgs;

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
    let (_store_runtime, store) = StoreRuntime::start(applied.config).await?;
    tracing::info!(
        name,
        clients = ?store.listen_addrs(),
        data_dir = %data_dir.display(),
        "serving etcd v3"
    );
    tokio::select! {
        () = terminated() => {}
        () = reload_on_hangup(&store) => {}
        reason = wait_for_failure(&store) => bail!("the store stopped: {reason}"),
    }
    store.shutdown().await;
    Ok(())
}
