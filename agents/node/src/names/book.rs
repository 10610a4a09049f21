//! The node's copy of Services and their endpoints.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, key_of};
use kontiki_control::Kind;
use kontiki_control::names::{Answer, Names, Range, Want};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::follow::{News, follow};

/// What the cluster's names are answered from.
pub(super) struct Book {
    pages: RwLock<Pages>,
    ranges: Vec<Range>,
}

#[derive(Default)]
struct Pages {
    names: Names,
    /// Whether all Services, and all slices, are known: before that nothing can be said to be absent.
    complete: [bool; 2],
    /// Whether anything is new since it was last written to a disk.
    changed: bool,
}

/// How objects of a kind get into the names, and out of them.
struct Part<T> {
    kind: Kind,
    place: usize,
    put: fn(&mut Names, &T),
    remove: fn(&mut Names, &ObjectKey),
    keep: fn(&mut Names, &BTreeSet<ObjectKey>),
}

const SERVICES: Part<Service> =
    Part { kind: Kind::Service, place: 0, put: Names::put_service, remove: Names::remove_service, keep: Names::keep_services };
const SLICES: Part<EndpointSlice> =
    Part { kind: Kind::EndpointSlice, place: 1, put: Names::put_slice, remove: Names::remove_slice, keep: Names::keep_slices };

impl Book {
    /// An empty one. `ranges`: addresses for which only the cluster has names.
    pub(super) fn new(ranges: Vec<Range>) -> Self {
        Self { pages: RwLock::default(), ranges }
    }

    /// The answer to a question about the cluster; `None` while that is not known.
    pub(super) fn answer(&self, name: &str, want: Want) -> Option<Answer> {
        let pages = self.pages.read().unwrap_or_else(PoisonError::into_inner);
        let answer = pages.names.answer(&self.ranges, name, want);
        let known = !matches!(answer, Answer::Nothing { .. }) || pages.complete == [true; 2];
        known.then_some(answer)
    }

    /// Keeps it up to date, for ever.
    pub(super) async fn keep(&self, client: &Client, env: &Arc<dyn Env>) {
        let all = Scope::default();
        tokio::join!(
            follow(client, env, SERVICES.kind, &all, |news| self.note_service(news)),
            follow(client, env, SLICES.kind, &all, |news| self.note_slice(news)),
        );
    }

    pub(super) fn note_service(&self, news: News) {
        self.note(&SERVICES, news);
    }

    pub(super) fn note_slice(&self, news: News) {
        self.note(&SLICES, news);
    }

    /// What has to be written down, if anything is new.
    pub(super) fn unsaved(&self) -> Option<Vec<u8>> {
        let mut pages = self.write();
        let unsaved = pages.changed && pages.complete == [true; 2];
        unsaved.then(|| {
            pages.changed = false;
            pages.names.to_bytes()
        })
    }

    /// Goes on with what was written down, unless a server has told something. Whether it does.
    pub(super) fn restore(&self, saved: &[u8]) -> bool {
        let Some(names) = Names::from_bytes(saved) else { return false };
        let mut pages = self.write();
        let silent = pages.complete == [false; 2];
        if silent {
            *pages = Pages { names, complete: [true; 2], changed: false };
        }
        silent
    }

    fn write(&self) -> RwLockWriteGuard<'_, Pages> {
        self.pages.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn note<T: DeserializeOwned>(&self, part: &Part<T>, news: News) {
        // Questions go on being answered while a long list is read.
        let read = |object: &Object| {
            object.parse::<T>().inspect_err(|error| {
                tracing::warn!(kind = %part.kind, %error, "names are as they were: an object cannot be read");
            })
        };
        match news {
            News::All(objects) => {
                let all: BTreeSet<ObjectKey> =
                    objects.iter().filter_map(|object| object.parse::<Value>().ok()).map(|object| key_of(&object)).collect();
                let objects: Vec<T> = objects.iter().filter_map(|object| read(object).ok()).collect();
                let mut pages = self.write();
                objects.iter().for_each(|object| (part.put)(&mut pages.names, object));
                (part.keep)(&mut pages.names, &all);
                (pages.complete[part.place], pages.changed) = (true, true);
            }
            News::Put(object) => {
                let Ok(object) = read(&object) else { return };
                let mut pages = self.write();
                (part.put)(&mut pages.names, &object);
                pages.changed = true;
            }
            News::Gone(key) => {
                let mut pages = self.write();
                (part.remove)(&mut pages.names, &key);
                pages.changed = true;
            }
        }
    }
}
