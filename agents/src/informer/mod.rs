//! Informers: list and watch every kind that the controllers read, like client-go's shared
//! informers.
//!
//! - `caches`: [`Caches`], the cluster state that the controllers, the scheduler and the node
//!   sessions of this process share.
//! - `reflector`: lists and watches one kind.
//! - `metadata`: watches the metadata of all objects on a single stream.
//! - `dispatch`: applies a change to the caches and passes it on.
//! - `scheduler_inbox`, `subscription`: changes that wait for the scheduler and for node sessions.
//! - `feed_source`: the publisher of the node feed.
//! - `unreadable`: Warning events for objects that cannot be decoded.

mod caches;
mod dispatch;
mod feed_source;
mod metadata;
mod reflector;
mod scheduler_inbox;
mod subscription;
mod unreadable;

use std::sync::Arc;
use std::time::Duration;

pub use caches::{Caches, ExpectedWrite, JsonLookup, NotSynced};
use kontiki_client::AbortOnDrop;
use kontiki_control::Kind;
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
                AbortOnDrop::spawn(&self.env, "informer", reflector::run(self.clone(), kind))
            })
            .collect();
        let metadata_task = AbortOnDrop::spawn(&self.env, "survey", metadata::run(self.clone()));
        let caches = self.clone();
        let packer = AbortOnDrop::spawn(&self.env, "rest", async move {
            loop {
                caches.env.sleep(PACK_INTERVAL).await;
                caches.pack_idle();
                caches.measure_memory();
            }
        });
        tokio::select! {
            () = shutdown => {}
            () = self.prefer_own_server() => {}
        }
        drop((tasks, metadata_task, packer));
        self.stopped.send_replace(true);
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
