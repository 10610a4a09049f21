//! A cache of objects that a watch keeps up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use crate::error::{Error, Result};
use crate::object::{self, Key};
use crate::proto;
use crate::watch::{Event, Watch};

/// Each object with its revision.
type Objects<T> = BTreeMap<Key, (i64, Arc<T>)>;

struct State<T> {
    /// `None` until the existing objects have arrived.
    objects: Option<Objects<T>>,
    error: Option<Error>,
}

/// Runs a watch in a task, and holds its objects. The task ends when the last clone is dropped.
///
/// Reads wait until the existing objects have arrived, and fail once the watch has failed.
pub struct Informer<T> {
    state: watch::Receiver<State<T>>,
    task: Arc<JoinSet<()>>,
}

impl<T> Clone for Informer<T> {
    fn clone(&self) -> Self {
        Self {
            state: self.state.clone(),
            task: self.task.clone(),
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> Informer<T> {
    /// After the cache has changed, the task calls `on_change(key, old, new)`, where `None` means
    /// that the object did not or does not exist.
    pub fn start(
        watch: Watch<T>,
        on_change: impl FnMut(&Key, Option<&T>, Option<&T>) + Send + 'static,
    ) -> Self {
        let (sender, state) = watch::channel(State {
            objects: None,
            error: None,
        });
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut writer = Writer { sender, on_change };
            let Err(error) = writer.run(watch).await;
            writer.sender.send_modify(|state| state.error = Some(error));
        });
        Self {
            state,
            task: Arc::new(task),
        }
    }

    pub async fn get(&self, key: &Key) -> Result<Option<Arc<T>>> {
        self.read(|objects| Some(objects.get(key)?.1.clone())).await
    }

    /// Returns all objects, ordered by their keys.
    pub async fn list(&self) -> Result<Vec<Arc<T>>> {
        self.read(|objects| objects.values().map(|(_, object)| object.clone()).collect())
            .await
    }

    /// Waits until the watch has failed.
    pub async fn failed(&self) -> Error {
        let mut receiver = self.state.clone();
        let state = receiver.wait_for(|state| state.error.is_some()).await;
        let error = state.ok().and_then(|state| state.error.clone());
        error.unwrap_or_else(panicked)
    }

    async fn read<R>(&self, read: impl FnOnce(&Objects<T>) -> R) -> Result<R> {
        let mut receiver = self.state.clone();
        let is_ready = |state: &State<T>| state.objects.is_some() || state.error.is_some();
        let state = receiver.wait_for(is_ready).await.map_err(|_| panicked())?;
        match (&state.error, &state.objects) {
            (Some(error), _) => Err(error.clone()),
            (None, Some(objects)) if self.state.has_changed().is_ok() => Ok(read(objects)),
            (None, _) => Err(panicked()),
        }
    }
}

fn panicked() -> Error {
    Error::local(Code::Internal, "the informer's change handler has panicked")
}

struct Writer<T, F> {
    sender: watch::Sender<State<T>>,
    on_change: F,
}

impl<T: DeserializeOwned, F: FnMut(&Key, Option<&T>, Option<&T>)> Writer<T, F> {
    async fn run(&mut self, mut watch: Watch<T>) -> Result<std::convert::Infallible> {
        if watch.revision() != 0 {
            let message = "an informer needs all objects: start its watch at revision 0";
            return Err(Error::local(Code::InvalidArgument, message));
        }
        // While the watch lists again, readers keep seeing the previous complete state.
        let mut listed: Option<Objects<T>> = None;
        loop {
            let (key, entry) = match watch.next_raw().await? {
                Event::Reset => {
                    listed = Some(Objects::new());
                    continue;
                }
                Event::Synced => {
                    self.replace(listed.take().unwrap_or_default());
                    continue;
                }
                Event::Added(raw) | Event::Modified(raw) => (Key::of(&raw)?, Some(entry(&raw)?)),
                Event::Deleted(raw) => (Key::of(&raw)?, None),
            };
            match &mut listed {
                Some(objects) => drop(set(objects, &key, entry)),
                None => self.apply(&key, entry),
            }
        }
    }

    fn replace(&mut self, objects: Objects<T>) {
        let mut previous = Some(objects.clone());
        self.sender
            .send_modify(|state| std::mem::swap(&mut state.objects, &mut previous));
        let mut previous = previous.unwrap_or_default();
        for (key, new) in objects {
            self.notify(&key, previous.remove(&key), Some(new));
        }
        for (key, old) in previous {
            self.notify(&key, Some(old), None);
        }
    }

    fn apply(&mut self, key: &Key, new: Option<(i64, Arc<T>)>) {
        let mut old = None;
        self.sender.send_modify(|state| {
            old = set(state.objects.get_or_insert_default(), key, new.clone())
        });
        self.notify(key, old, new);
    }

    fn notify(&mut self, key: &Key, old: Option<(i64, Arc<T>)>, new: Option<(i64, Arc<T>)>) {
        let (old_revision, old) = old.unzip();
        let (new_revision, new) = new.unzip();
        if old_revision != new_revision {
            (self.on_change)(key, old.as_deref(), new.as_deref());
        }
    }
}

fn entry<T: DeserializeOwned>(raw: &proto::Object) -> Result<(i64, Arc<T>)> {
    Ok((raw.revision, Arc::new(object::decode(raw)?)))
}

/// Inserts or removes an entry, and returns the previous one.
fn set<V>(map: &mut BTreeMap<Key, V>, key: &Key, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}
