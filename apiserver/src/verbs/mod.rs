//! The verbs, once for all kinds and both doors: get, list, watch, create, update, patch, delete, and several writes as one.
//!
//! A write is first prepared: a pure-looking decision against the current state, with the revision that it was based on. Then it is
//! committed: one store transaction that compares those revisions. Whoever lost a race prepares again on what the store answered.

pub(crate) mod admit;
pub(crate) mod chain;
pub(crate) mod commit;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod expiry;
pub(crate) mod list;
pub(crate) mod managed;
pub(crate) mod quota;
mod replay;
mod resume;
pub(crate) mod transact;
pub(crate) mod update;
pub(crate) mod watch;

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use kontiki_base::kv::{Consistency, KeyValue, RangeReq};
use kontiki_base::{Code, KeyRange, Revision, Term, limits};
use kontiki_registry::row::Row;
use kontiki_registry::schema::decode::FieldValidation;
use kontiki_registry::status::Status;
use kontiki_registry::val;
use serde_json::Value;

use crate::cache::change::Cached;
use crate::codec;
use crate::core::{Core, FRESHNESS_PATIENCE};
use crate::error::Result;

/// How often a write that keeps losing races is tried before the client is told.
pub(crate) const WRITE_TRIES: usize = 16;

/// One object by name.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// Its kind.
    pub(crate) row: Arc<Row>,
    /// Its namespace; empty for kinds without.
    pub(crate) namespace: String,
    /// Its name.
    pub(crate) name: String,
}

impl Target {
    /// Its storage key.
    pub(crate) fn key(&self) -> Bytes {
        self.row.storage_key(&self.namespace, &self.name).into()
    }

    /// Of the same name in the same namespace.
    pub(crate) fn of(row: &Arc<Row>, namespace: &str, name: &str) -> Self {
        let namespace = if row.namespaced { namespace } else { "" };
        Self { row: row.clone(), namespace: namespace.into(), name: name.into() }
    }
}

/// What a write has to say besides its answer: about its body, and about the object that it makes. A write may be decided several times:
/// the last one counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Said(Arc<Mutex<[Vec<String>; 3]>>);

impl Said {
    fn lock(&self) -> std::sync::MutexGuard<'_, [Vec<String>; 3]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What there is to say about the body of a patch.
    pub(crate) fn set(&self, texts: Vec<String>) {
        self.lock()[0] = texts;
    }

    /// What admission has to say.
    pub(crate) fn admitted(&self, texts: Vec<String>) {
        self.lock()[1] = texts;
    }

    /// One more thing that others, who were asked, have to say. What is too much for the headers of an answer is left out.
    pub(crate) fn add(&self, texts: &[String]) {
        let mut all = self.lock();
        let said = &mut all[2];
        let mut room = limits::WARNING_BYTES.saturating_sub(said.iter().map(String::len).sum());
        for text in texts {
            if text.len() > room || said.contains(text) {
                continue;
            }
            room -= text.len();
            said.push(text.clone());
        }
    }

    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.lock()).into_iter().flatten().collect()
    }
}

/// What comes with every write.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteOptions {
    /// Decide everything, write nothing.
    pub(crate) dry_run: bool,
    /// Who is named in `managedFields`.
    pub(crate) manager: String,
    /// Unknown and duplicate fields.
    pub(crate) validation: FieldValidation,
    /// Carry it out only under this term.
    pub(crate) fence: Option<Term>,
    /// Warnings that come up while the write is carried out.
    pub(crate) said: Said,
    /// The server's own write: nobody outside is asked.
    pub(crate) own: bool,
}

/// An object as a write finds it.
#[derive(Clone, Debug)]
pub(crate) struct Current {
    /// The tree in the version of the row, with its resource version; `None` if there is no such object.
    pub(crate) value: Option<Value>,
    /// Revision of its last write; zero if there is no such object.
    pub(crate) revision: Revision,
    /// It was read from the store, not from a cache that may lag.
    pub(crate) fresh: bool,
}

impl Current {
    /// From what the store answered, in the version that is stored.
    pub(crate) fn stored(kv: Option<KeyValue>) -> Result<Self> {
        let Some(kv) = kv else {
            return Ok(Self { value: None, revision: Revision::ZERO, fresh: true });
        };
        let value = codec::decode(&kv.value, kv.mod_revision).map_err(|e| unreadable(&kv.key, &e))?;
        Ok(Self { value: Some(value), revision: kv.mod_revision, fresh: true })
    }
}

fn unreadable(key: &[u8], error: &serde_json::Error) -> Status {
    tracing::error!(key = %String::from_utf8_lossy(key), %error, "stored object cannot be read");
    Status::internal(&format!("stored object {} cannot be read", String::from_utf8_lossy(key)))
}

/// Whether objects of the row are shown as they are stored.
pub(crate) fn as_stored(row: &Row) -> bool {
    row.rules.from_stored.is_none() && row.version == row.stored_as.version && row.own.is_none()
}

/// From the version in storage to that of the row. Versions of a custom resource differ in nothing but their name, unless a webhook converts them,
/// which has happened before. An object may lie there in the version that was stored before this one.
pub(crate) fn served(row: &Row, value: Value) -> Value {
    let mut value = match row.rules.from_stored {
        Some(convert) => convert(value),
        None if row.version != row.stored_as.version || row.own.is_some() => renamed(value, row.api_version()),
        None => value,
    };
    if let Some(schema) = &row.own {
        // What is there already is shown as well as it can be.
        let _ = schema.shape(&mut value);
    }
    value
}

/// Whether this object is shown as it is stored: so is a custom resource whose definition has not changed since.
pub(crate) fn is_shown_as_stored(row: &Row, object: &Cached) -> bool {
    let fits = || {
        let stored = object.value();
        served(row, stored.clone()) == stored
    };
    as_stored(row) || row.version == row.stored_as.version && row.own.as_ref().is_some_and(|schema| object.fits(schema.hash(), fits))
}

fn renamed(mut value: Value, api_version: String) -> Value {
    value["apiVersion"] = Value::String(api_version);
    value
}

/// From the version of the row to that in storage.
pub(crate) fn stored(row: &Row, value: Value) -> Value {
    match row.rules.to_stored {
        Some(convert) => convert(value),
        None if row.version != row.stored_as.version => renamed(value, row.stored_as.api_version()),
        None => value,
    }
}

/// Refuses a new state that nests too deep to be read back from the store. Managed fields nest deeper than the fields that they name.
pub(crate) fn check_depth(object: &Value) -> Result<()> {
    if val::depth(object) > limits::OBJECT_DEPTH {
        return Err(Status::new(Code::TooLarge, format!("The allowed maximum depth of an object is {}", limits::OBJECT_DEPTH)));
    }
    Ok(())
}

/// The object must be the one that the URL names; what it leaves out is filled in.
fn check_identity(target: &Target, object: &mut Value) -> Result<()> {
    let name = val::str_at(object, &["metadata", "name"]);
    if !name.is_empty() && name != target.name {
        return Err(Status::bad_request(format!("the name of the object ({name}) does not match the name on the URL ({})", target.name)));
    }
    val::put(object, &["metadata", "name"], Value::String(target.name.clone()));
    check_namespace(target, object)
}

/// The object must be in the namespace that the request names; if it names none itself, that one is filled in.
pub(crate) fn check_namespace(target: &Target, object: &mut Value) -> Result<()> {
    if !target.row.namespaced {
        return Ok(());
    }
    let namespace = val::str_at(object, &["metadata", "namespace"]);
    if !namespace.is_empty() && namespace != target.namespace {
        return Err(Status::bad_request("the namespace of the provided object does not match the namespace sent on the request"));
    }
    val::put(object, &["metadata", "namespace"], Value::String(target.namespace.clone()));
    Ok(())
}

/// The bytes of a cached object in the version of the row.
pub(crate) fn bytes_of(row: &Row, object: &Cached) -> Bytes {
    if is_shown_as_stored(row, object) {
        return object.bytes.clone();
    }
    codec::to_bytes(&served(row, object.value()))
}

impl Core {
    /// The object as the store has it now.
    pub(crate) async fn read_fresh(&self, target: &Target) -> Result<Current> {
        let mut answer = self.kv.range(RangeReq::new(KeyRange::single(target.key()))).await?;
        self.current(&target.row, answer.kvs.pop()).await
    }

    /// An object as the store answered, in the version of the row.
    pub(crate) async fn current(&self, row: &Row, kv: Option<KeyValue>) -> Result<Current> {
        let mut current = Current::stored(kv)?;
        if let Some(value) = current.value.take() {
            current.value = Some(self.to_served(row, value).await?);
        }
        Ok(current)
    }

    /// The object as a write may take it for a first try: from the cache if there is one.
    pub(crate) async fn read_for_write(&self, target: &Target) -> Result<Current> {
        let cached = self.hub.ready(&target.row).and_then(|c| c.get(&target.key()));
        let Some(object) = cached else { return self.read_fresh(target).await };
        let value = Some(self.to_served(&target.row, object.value()).await?);
        Ok(Current { value, revision: object.revision, fresh: false })
    }

    /// The same, for a write that others may be asked about: they are asked once, about what is there.
    pub(crate) async fn read_before_asking(&self, target: &Target) -> Result<Current> {
        if self.hooks.concern(&target.row) { self.read_fresh(target).await } else { self.read_for_write(target).await }
    }

    /// GET. `revision`: `None` is the latest; zero is any; otherwise not older than that.
    pub(crate) async fn get(&self, target: &Target, revision: Option<Revision>) -> Result<Arc<Cached>> {
        if !target.row.is_stored() {
            return self.get_component(target);
        }
        if let Some(revision) = revision {
            self.not_older(revision).await?;
            if let Some(cache) = self.hub.ready(&target.row) {
                let object = cache.get(&target.key()).ok_or_else(|| Status::not_found(&target.row, &target.name))?;
                return self.shown_one(&target.row, object).await;
            }
        }
        let consistency = if revision.is_some() { Consistency::Serializable } else { Consistency::Linearizable };
        self.get_from_store(target, Revision::ZERO, consistency).await
    }

    /// The latest state of an object; while the store has no leader, the last that this server knows.
    pub(crate) async fn get_last_known(&self, target: &Target) -> Result<Arc<Cached>> {
        // A leader that has just died counts as one for another second.
        let leaderless = async {
            while let Some(status) = Some(self.kv.status()).filter(|status| status.has_leader) {
                self.kv.status_changed(status).await;
            }
        };
        tokio::select! {
            biased;
            () = leaderless => {}
            latest = self.get(target, None) => match latest {
                Err(status) if status.code == Code::NoLeader => {}
                latest => return latest,
            },
        }
        self.get(target, Some(Revision::ZERO)).await
    }

    /// The object as it was at a revision.
    pub(crate) async fn get_at(&self, target: &Target, revision: Revision) -> Result<Arc<Cached>> {
        self.get_from_store(target, revision, Consistency::Linearizable).await
    }

    async fn get_from_store(&self, target: &Target, at: Revision, consistency: Consistency) -> Result<Arc<Cached>> {
        let request = RangeReq { at, consistency, ..RangeReq::new(KeyRange::single(target.key())) };
        let kv = self.kv.range(request).await?.kvs.pop().ok_or_else(|| Status::not_found(&target.row, &target.name))?;
        let kept = self.hub.ready(&target.row).and_then(|cache| cache.get(&kv.key)).filter(|kept| kept.revision == kv.mod_revision);
        let object = kept.or_else(|| Cached::new(kv.key.clone(), &kv.value, kv.mod_revision).map(Arc::new));
        let unreadable = || Status::internal(&format!("stored object {} cannot be read", String::from_utf8_lossy(&kv.key)));
        self.shown_one(&target.row, object.ok_or_else(unreadable)?).await
    }

    /// Waits until the caches are not older than `revision`, which a client got from somewhere.
    pub(crate) async fn not_older(&self, revision: Revision) -> Result<()> {
        if self.hub.applied() >= revision || self.hub.reach(revision, FRESHNESS_PATIENCE).await {
            return Ok(());
        }
        let current = self.kv.status().revision;
        Err(Status::too_large_resource_version(revision.get().unsigned_abs(), current.get().unsigned_abs()))
    }
}
