//! Services and their endpoints, as they are told.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Object, key_of};
use kontiki_client::error::ApiError;
use kontiki_control::proxy::rules::TABLE;
use kontiki_control::proxy::{Place, Proxy, Update};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use super::health::Checks;
use super::healthz::ProxyHealth;
use super::table::Author;
use crate::follow::News;

/// What is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// Services.
    Services,
    /// Slices of endpoints.
    Slices,
}

struct Pages {
    proxy: Proxy,
    /// Whether Services, and whether slices, have been listed once.
    listed: (bool, bool),
}

/// What is known of them.
pub(super) struct Book {
    pages: Mutex<Pages>,
    changed: Notify,
    health: Arc<ProxyHealth>,
    /// What load balancers are to be told, as of the rules that the kernel has.
    pub(super) checks: watch::Sender<Checks>,
}

impl Author for Book {
    fn changed(&self) -> &Notify {
        &self.changed
    }

    /// `None` until both kinds have been listed: rules that an earlier agent left are better than half of ours.
    fn update(&self, whole: bool) -> Option<Update> {
        let mut pages = self.pages();
        if pages.listed != (true, true) {
            return None;
        }
        self.health.update_started();
        Some(if whole { pages.proxy.whole() } else { pages.proxy.update() })
    }

    fn done(&self) {
        self.health.update_finished();
        let now = self.pages().proxy.checks();
        self.checks.send_if_modified(|told| {
            let changed = *told != now;
            *told = now;
            changed
        });
    }

    fn chain(&self) -> Option<(&'static str, &'static str)> {
        Some((TABLE, "dispatch"))
    }
}

impl Book {
    /// An empty one.
    pub(super) fn new(place: Place, health: Arc<ProxyHealth>) -> Self {
        Self {
            pages: Mutex::new(Pages { proxy: Proxy::new(place), listed: (false, false) }),
            changed: Notify::new(),
            health,
            checks: watch::Sender::default(),
        }
    }

    fn pages(&self) -> MutexGuard<'_, Pages> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the proxy's state under its lock.
    pub(super) fn with_proxy<T>(&self, read: impl FnOnce(&Proxy) -> T) -> T {
        read(&self.pages().proxy)
    }

    /// Takes in what the follower of a kind was told.
    pub(super) fn take_in(&self, part: Part, news: News) {
        let mut pages = self.pages();
        match news {
            News::All(objects) => {
                let mut gone = pages.proxy.known(part == Part::Slices);
                for object in &objects {
                    if let Some(key) = put(&mut pages.proxy, part, object) {
                        gone.remove(&key);
                    }
                }
                gone.iter().for_each(|key| remove(&mut pages.proxy, part, key));
                match part {
                    Part::Services => pages.listed.0 = true,
                    Part::Slices => pages.listed.1 = true,
                }
            }
            News::Put(object) => drop(put(&mut pages.proxy, part, &object)),
            News::Gone(key) => remove(&mut pages.proxy, part, &key),
        }
        drop(pages);
        self.changed.notify_one();
    }
}

/// The name of the object, whether it could be read or not.
fn put(proxy: &mut Proxy, part: Part, object: &Object) -> Option<ObjectKey> {
    let key = object.parse::<Value>().map(|value| key_of(&value)).ok()?;
    let read: Result<(), ApiError> = match part {
        Part::Services => object.parse::<Service>().map(|service| proxy.service(&key, Some(&service))),
        Part::Slices => object.parse::<EndpointSlice>().map(|slice| proxy.slice(&key, Some(&slice))),
    };
    if let Err(error) = read {
        tracing::warn!(?part, %key, %error, "an unreadable object is left as it was");
    }
    Some(key)
}

fn remove(proxy: &mut Proxy, part: Part, key: &ObjectKey) {
    match part {
        Part::Services => proxy.service(key, None),
        Part::Slices => proxy.slice(key, None),
    }
}
