//! Network policies, and the pods that they mean. Pods and namespaces are followed only while there is a policy.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, key_of};
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use kontiki_control::proxy::policies::TABLE;
use kontiki_control::proxy::{Policies, Update};
use tokio::sync::{Notify, watch};

use super::table::{self, Author};
use crate::NodeConfig;
use crate::follow::{News, follow};

/// What is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Policies,
    Namespaces,
    Pods,
}

struct Pages {
    policies: Policies,
    /// What has been listed.
    listed: BTreeSet<Part>,
}

struct Book {
    pages: Mutex<Pages>,
    changed: Notify,
    /// Whether there is a policy.
    any: watch::Sender<bool>,
}

impl Author for Book {
    fn changed(&self) -> &Notify {
        &self.changed
    }

    fn update(&self, whole: bool) -> Option<Update> {
        let mut pages = self.pages();
        let needed = if pages.policies.is_empty() { 1 } else { 3 };
        if pages.listed.len() < needed || !pages.listed.contains(&Part::Policies) {
            return None;
        }
        if whole {
            pages.policies.forget();
        }
        Some(pages.policies.update().into())
    }

    fn chain(&self) -> Option<(&'static str, &'static str)> {
        (!self.pages().policies.is_empty()).then_some((TABLE, "coming"))
    }
}

/// Holds the node's pods to the policies, for ever.
pub(super) async fn keep(config: &NodeConfig, client: &Client, refusals: &table::Refusals) {
    let pages = Pages { policies: Policies::new(&config.name), listed: BTreeSet::new() };
    let book = Book { pages: Mutex::new(pages), changed: Notify::new(), any: watch::Sender::new(false) };
    let everywhere = Scope::default();
    let pages = &book;
    let tell = |part| move |news| pages.take_in(part, news);
    let meant = async {
        let mut any = book.any.subscribe();
        loop {
            if *any.borrow_and_update() {
                let pods = follow(client, &config.env, Kind::Pod, &everywhere, tell(Part::Pods));
                let namespaces = follow(client, &config.env, Kind::Namespace, &everywhere, tell(Part::Namespaces));
                tokio::select! {
                    ((), ()) = async { tokio::join!(pods, namespaces) } => {}
                    _ = any.changed() => {}
                }
                book.pages().listed.retain(|part| *part == Part::Policies);
            } else if any.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::join!(
        follow(client, &config.env, Kind::NetworkPolicy, &everywhere, tell(Part::Policies)),
        meant,
        table::keep(config, &book, "network policies", refusals)
    );
}

impl Book {
    fn pages(&self) -> MutexGuard<'_, Pages> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_in(&self, part: Part, news: News) {
        let mut pages = self.pages();
        let policies = &mut pages.policies;
        match news {
            News::All(objects) => {
                let mut gone = match part {
                    Part::Policies => policies.known_policies(),
                    Part::Namespaces => policies.known_namespaces(),
                    Part::Pods => policies.known_pods(),
                };
                for object in &objects {
                    if let Some(key) = put(policies, part, object) {
                        gone.remove(&key);
                    }
                }
                gone.iter().for_each(|key| remove(policies, part, key));
                pages.listed.insert(part);
            }
            News::Put(object) => drop(put(policies, part, &object)),
            News::Gone(key) => remove(policies, part, &key),
        }
        let any = !pages.policies.is_empty();
        drop(pages);
        self.any.send_if_modified(|told| std::mem::replace(told, any) != any);
        self.changed.notify_one();
    }
}

/// The name of the object, whether it could be read or not.
fn put(policies: &mut Policies, part: Part, object: &Object) -> Option<ObjectKey> {
    let key = object.parse::<serde_json::Value>().map(|value| key_of(&value)).ok()?;
    let read: Result<(), ApiError> = match part {
        Part::Policies => object.parse::<NetworkPolicy>().map(|policy| policies.policy(&key, Some(&policy))),
        Part::Namespaces => object.parse::<Namespace>().map(|namespace| policies.namespace(&key.name, Some(&namespace))),
        Part::Pods => object.parse::<Pod>().map(|pod| policies.pod(&key, Some(&pod))),
    };
    if let Err(error) = read {
        tracing::warn!(?part, %key, %error, "an unreadable object is left as it was");
    }
    Some(key)
}

fn remove(policies: &mut Policies, part: Part, key: &ObjectKey) {
    match part {
        Part::Policies => policies.policy(key, None),
        Part::Namespaces => policies.namespace(&key.name, None),
        Part::Pods => policies.pod(key, None),
    }
}
