//! What authorization, admission and the doors say about the request that they work on. It travels with the request's task, as its span does.
//! Without an audit log, and for the server's own writes, nothing is kept.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use kontiki_registry::status::Status;
use serde_json::Value;

#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) failure: Option<Status>,
    pub(super) created: Option<String>,
}

tokio::task_local! {
    pub(super) static NOTES: Option<Arc<Mutex<Notes>>>;
}

fn note(write: impl FnOnce(&mut Notes)) {
    if let Ok(Some(notes)) = NOTES.try_with(Clone::clone) {
        write(&mut notes.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Sets an annotation of the request's events.
pub(crate) fn annotate(key: &str, value: &str) {
    note(|notes| drop(notes.annotations.insert(key.into(), value.into())));
}

/// Adds to an annotation that is a JSON list. A write may be decided several times: each element is there once.
pub(crate) fn append(key: &str, element: Value) {
    note(|notes| {
        let text = notes.annotations.entry(key.into()).or_default();
        let mut all: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
        if !all.contains(&element) {
            all.push(element);
        }
        *text = Value::from(all).to_string();
    });
}

/// The request is answered with this failure.
pub(crate) fn failed(status: &Status) {
    note(|notes| notes.failure = Some(status.clone()));
}

/// The new object has this name, which may be a generated one.
pub(crate) fn created(name: &str) {
    note(|notes| notes.created = Some(name.into()));
}
