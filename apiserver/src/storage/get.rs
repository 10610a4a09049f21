//! Reads of a single object, from the watch cache or from the store.

use std::sync::Arc;

use kontiki_base::kv::{Consistency, KeyValue, Kv, RangeReq};
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_proto::memory::SMALL_BYTES;
use kontiki_registry::partial_json::Fields;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::cache::change::CachedObject;
use super::codec;
use super::store::Storage;
use super::target::Target;
use crate::error::Result;
use crate::memory::{self, Demand, Reservation, estimate, objects};

/// Returns the revision at which a namespace was created, if it exists.
pub(crate) async fn namespace_created(
    kv: &dyn Kv,
    namespace: &str,
    consistency: Consistency,
) -> Result<Option<Revision>> {
    let key = format!("/registry/namespaces/{namespace}");
    let request = RangeReq {
        keys_only: true,
        consistency,
        ..RangeReq::new(KeyRange::single(key))
    };
    let stored = kv.range(request).await?.kvs.pop();
    Ok(stored.map(|stored| stored.create_revision))
}

/// The state of an object that a write is prepared against.
#[derive(Clone, Debug)]
pub(crate) struct LiveObject {
    /// The object in the requested version, with its resourceVersion; `None` if it does not exist.
    pub(crate) value: Option<Value>,
    /// The revision of the object's last write; zero if it does not exist.
    pub(crate) revision: Revision,
    /// The object was read from the store, not from a cache that may be stale.
    pub(crate) is_fresh: bool,
}

impl LiveObject {
    /// Like [`Self::from_stored`], and reserves memory for a write to work on the object.
    pub(crate) async fn decode(kv: Option<KeyValue>) -> Result<Self> {
        if let Some(kv) = &kv {
            objects::reserve_stored(&kv.key, || estimate::of_json(&kv.value)).await?;
        }
        Self::from_stored(kv)
    }

    /// Decodes a key-value pair from the store, without converting it from the storage version.
    pub(crate) fn from_stored(kv: Option<KeyValue>) -> Result<Self> {
        let Some(kv) = kv else {
            return Ok(Self {
                value: None,
                revision: Revision::ZERO,
                is_fresh: true,
            });
        };
        let value =
            codec::decode(&kv.value, kv.mod_revision).map_err(|e| decode_error(&kv.key, &e))?;
        Ok(Self {
            value: Some(value),
            revision: kv.mod_revision,
            is_fresh: true,
        })
    }
}

fn decode_error(key: &[u8], error: &serde_json::Error) -> Status {
    tracing::error!(key = %String::from_utf8_lossy(key), %error, "cannot decode a stored object");
    Status::internal(&format!(
        "cannot decode the stored object {}",
        String::from_utf8_lossy(key)
    ))
}

impl Storage {
    /// Reads the latest state of an object from the store.
    pub(crate) async fn read_fresh(&self, target: &Target) -> Result<LiveObject> {
        LiveObject::decode(self.read_stored(target).await?).await
    }

    /// Like [`Self::read_fresh`], but does not decode the object.
    pub(crate) async fn read_stored(&self, target: &Target) -> Result<Option<KeyValue>> {
        self.read_key(RangeReq::new(KeyRange::single(target.key())))
            .await
    }

    /// Reads one key. A large value is not held while the request waits for its memory, but read
    /// again.
    async fn read_key(&self, request: RangeReq) -> Result<Option<KeyValue>> {
        let kv = self.kv.range(request.clone()).await?.kvs.pop();
        let length = kv.as_ref().map_or(0, |kv| kv.value.len());
        if length <= SMALL_BYTES {
            return Ok(kv);
        }
        let reservation = Reservation::begin();
        if reservation.try_grow_to(2 * length) {
            return Ok(kv);
        }
        drop(kv);
        reservation.grow_to(2 * length, Demand::AtMost).await?;
        Ok(self.kv.range(request).await?.kvs.pop())
    }

    /// Reads an object for the first attempt of a write: from the watch cache if it is there,
    /// otherwise from the store.
    pub(crate) async fn read_for_write(&self, target: &Target) -> Result<LiveObject> {
        let cached = self
            .watch_cache
            .get_ready(&target.resource_type)
            .and_then(|c| c.get(&target.key()));
        let Some(object) = cached else {
            return self.read_fresh(target).await;
        };
        objects::reserve_stored(&object.key, || object.decoded_bytes()).await?;
        let is_pod = target.resource_type.group.is_empty() && target.resource_type.kind == "Pod";
        let fields = if is_pod {
            Fields::STORED_POD
        } else {
            Fields::STORED_OBJECT
        };
        Ok(LiveObject {
            value: Some(object.fields(fields)),
            revision: object.revision,
            is_fresh: false,
        })
    }

    /// Gets an object. A `revision` of `None` means the latest state, zero means any state, and any
    /// other value means a state that is not older than it.
    pub(crate) async fn get(
        &self,
        target: &Target,
        revision: Option<Revision>,
    ) -> Result<Arc<CachedObject>> {
        if !target.resource_type.is_stored() {
            return self.get_component_status(target);
        }
        if let Some(revision) = revision {
            self.wait_until_fresh(revision).await?;
            if let Some(cache) = self.watch_cache.get_ready(&target.resource_type)
                && !cache.is_undecodable(&target.key())
            {
                return cache
                    .get(&target.key())
                    .ok_or_else(|| Status::not_found(&target.resource_type, &target.name));
            }
        }
        let consistency = if revision.is_some() {
            Consistency::Serializable
        } else {
            Consistency::Linearizable
        };
        self.get_from_store(target, Revision::ZERO, consistency)
            .await
    }

    /// Returns something small about the latest state of an object, and keeps no memory for it.
    pub(crate) async fn inspect<T>(
        &self,
        target: &Target,
        read: impl FnOnce(&Value) -> Result<T>,
    ) -> Result<T> {
        memory::scoped(Box::pin(async {
            self.get(target, None).await?.inspect(read).await?
        }))
        .await
    }

    /// Gets the latest state of an object or, while the store has no leader, the last state that
    /// this server knows.
    pub(crate) async fn get_last_known(&self, target: &Target) -> Result<Arc<CachedObject>> {
        // A leader that has just failed is still reported for about a second, so watch for its loss
        // during the read.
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

    /// Gets an object as it was at `revision`.
    pub(crate) async fn get_at(
        &self,
        target: &Target,
        revision: Revision,
    ) -> Result<Arc<CachedObject>> {
        self.get_from_store(target, revision, Consistency::Linearizable)
            .await
    }

    async fn get_from_store(
        &self,
        target: &Target,
        at: Revision,
        consistency: Consistency,
    ) -> Result<Arc<CachedObject>> {
        let request = RangeReq {
            at,
            consistency,
            ..RangeReq::new(KeyRange::single(target.key()))
        };
        let kv = self
            .read_key(request)
            .await?
            .ok_or_else(|| Status::not_found(&target.resource_type, &target.name))?;
        let cached = self
            .watch_cache
            .get_ready(&target.resource_type)
            .and_then(|cache| cache.get(&kv.key))
            .filter(|cached| cached.revision == kv.mod_revision);
        let object = match cached {
            None => CachedObject::read(&kv).await?,
            cached => cached,
        };
        let unreadable = || {
            Status::internal(&format!(
                "cannot decode the stored object {}",
                String::from_utf8_lossy(&kv.key)
            ))
        };
        object.ok_or_else(unreadable)
    }
}
