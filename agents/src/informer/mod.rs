//! Informers: list and watch every kind that the controllers read, like client-go's shared
//! informers.
//!
//! - `caches`: [`Caches`], the cluster state that the controllers, the scheduler and the node
//!   sessions of this process share.
//! - `reflector`: lists and watches one kind.
//! - `metadata`: watches the metadata of all objects on a single stream.
//! - `aggregated`: does the same for the objects of aggregated APIs.
//! - `scales`: reads the `scale` subresources of custom resources on demand.
//! - `dispatch`: applies a change to the caches and passes it on.
//! - `handlers`: calls the controllers' event handlers.
//! - `resync_check`: finds the keys that those have missed.
//! - `scheduler_inbox`, `subscription`: changes that wait for the scheduler and for node sessions.
//! - `feed_source`: the publisher of the node feed.
//! - `unreadable`: Warning events for objects that cannot be decoded.

mod aggregated;
mod caches;
mod dispatch;
mod feed_source;
mod handlers;
mod metadata;
mod reflector;
mod resync_check;
mod scales;
mod scheduler_inbox;
mod subscription;
mod unreadable;

use std::sync::Arc;
use std::time::Duration;

pub use caches::{Caches, ExpectedWrite, JsonLookup, NotSynced};
use kontiki_client::AbortOnDrop;
use kontiki_control::Kind;
use kontiki_proto::supervisor::restart_on_panic;
pub use resync_check::ResyncCheck;
pub use subscription::PodSubscription;

/// An object that has not been accessed for one to two of these intervals is packed, which drops its
/// decoded form.
const PACK_INTERVAL: Duration = Duration::from_secs(5);
const OWN_SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(3);

impl Caches {
    /// Runs the informers of all kinds until `shutdown` completes.
    pub async fn run(self: Arc<Self>, shutdown: impl Future<Output = ()>) {
        let tasks: Vec<AbortOnDrop> = Kind::watched()
            .map(|kind| {
                self.spawn_supervised("informer", move |caches| reflector::run(caches, kind))
            })
            .collect();
        let metadata_task = self.spawn_supervised("survey", metadata::run);
        let aggregated_task = self.spawn_supervised("discovery", aggregated::run);
        let packer = self.spawn_supervised("rest", |caches| async move {
            loop {
                caches.env.sleep(PACK_INTERVAL).await;
                caches.prune_quarantine();
                caches.pack_idle();
                caches.measure_memory();
            }
        });
        tokio::select! {
            () = shutdown => {}
            () = self.prefer_own_server() => {}
        }
        drop((tasks, metadata_task, aggregated_task, packer));
        self.stopped.send_replace(true);
    }

    /// Starts a task, and starts it again whenever it panics.
    pub(crate) fn spawn_supervised<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        start: impl Fn(Arc<Self>) -> F + Send + 'static,
    ) -> AbortOnDrop {
        let caches = self.clone();
        let task = restart_on_panic(self.env.clone(), name, move || start(caches.clone()));
        AbortOnDrop::spawn(&self.env, name, task)
    }

    /// After a timeout the client moves to another server, where every request and watch event costs
    /// both servers TLS and a copy. This brings it back. Never returns.
    async fn prefer_own_server(&self) {
        loop {
            self.env.sleep(OWN_SERVER_CHECK_INTERVAL).await;
            if self.client.return_to_first_server().await {
                self.reconnect.notify_waiters();
            }
        }
    }
}
