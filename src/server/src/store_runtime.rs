//! Runs a store member on its own Tokio runtime, and watches it for signals and failures.

use anyhow::{Context as _, Result};
use kontiki_store::config::StoreConfig;
use kontiki_store::server::{Store, StoreHandle};
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use crate::memory::runtime_builder;

/// Returns the number of threads for Raft and the etcd services: half of the CPUs, but at most
/// eight.
///
/// A request is a few microseconds of work in a chain of tasks that wait for each other. Waking
/// another thread for the next step costs more than the step itself.
fn worker_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, |processors| (processors.get() / 2).clamp(1, 8))
}

/// A dedicated Tokio runtime for the store. A burst of other work in the process must not delay
/// heartbeats, or peers would consider this member dead.
pub struct StoreRuntime {
    /// `None` only during drop.
    runtime: Option<Runtime>,
    pub(crate) handle: Handle,
}

impl StoreRuntime {
    /// Starts a member on a new runtime.
    pub async fn start(config: StoreConfig) -> Result<(Self, StoreHandle)> {
        let runtime = runtime_builder()
            .worker_threads(worker_thread_count())
            .thread_name("store")
            .build();
        let runtime = runtime.context("cannot start the store's runtime")?;
        let runtime = Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        };
        let starting = runtime.handle.spawn(Store::start(config));
        let store = starting
            .await
            .context("the store panicked")?
            .context("cannot start the store")?;
        Ok((runtime, store))
    }
}

impl Drop for StoreRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Reloads the certificates on each SIGHUP. Never completes.
pub async fn reload_on_hangup(store: &StoreHandle) {
    // Without the signal handler, certificates are still reloaded when their files change.
    let Ok(mut hangup) = signal(SignalKind::hangup()) else {
        return std::future::pending().await;
    };
    while hangup.recv().await.is_some() {
        match store.reload_certificates() {
            Ok(()) => tracing::info!("reloaded certificates"),
            Err(error) => {
                tracing::warn!(%error, "cannot reload certificates; keeping the previous ones")
            }
        }
    }
    std::future::pending().await
}

/// Waits until the member stops with a fatal error, most likely a disk failure, and returns the
/// reason.
pub async fn wait_for_failure(store: &StoreHandle) -> String {
    let mut status = store.status();
    match status.wait_for(|s| s.fatal.is_some()).await {
        Ok(status) => status.fatal.clone().unwrap_or_default(),
        Err(_) => "Raft has shut down".into(),
    }
}
