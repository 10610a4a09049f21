//! The gRPC `Survey` method: a metadata-only list and watch of all resources, as one stream in
//! store order.
//!
//! It serves clients that must know all objects and their owner references but cannot hold the full
//! objects in memory. It reads directly from the store, so it does not populate the watch caches,
//! which hold full objects. An object that cannot be decoded is sent without a UID.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kontiki_base::kv::{
    Consistency, Event, EventKind, KeyValue, KvError, RangeReq, WatchMsg, WatchReq, WatchStream,
};
use kontiki_base::object::ObjectKey;
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_proto::api;
use kontiki_registry::status::Status;
use prost::Message as _;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::streams::ResponseStream;
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;
use crate::storage::cache::{FIRST_PAGE_OBJECTS, key_after, next_page_limit};
use crate::storage::keys::REGISTRY_PREFIX;
use crate::util::shutdown::Shutdown;

/// Key prefix of CRDs.
const CRD_PREFIX: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";
/// CRDs can be large, so they are read in small pages.
const CRD_PAGE_SIZE: usize = 50;

enum SurveyPhase {
    /// Send the list of kinds, which is always the first message.
    SendKinds { after: Revision },
    /// List up to `limit` objects at revision `at`, starting at key `start`. If `at` is zero, the
    /// first page determines the revision.
    ListObjects {
        at: Revision,
        start: Bytes,
        limit: usize,
    },
    /// Start the store watch.
    StartWatch { after: Revision },
    /// Forward events from the store watch.
    Watching(Box<dyn WatchStream>),
}

struct Survey {
    storage: Arc<Storage>,
    shutdown: Shutdown,
    key_index: KeyIndex,
    excluded: BTreeSet<String>,
}

/// Returns the response stream. It ends when the server stops, or with an error whose code tells
/// the client whether it can resume.
pub(super) fn survey_stream(
    storage: Arc<Storage>,
    shutdown: Shutdown,
    request: api::SurveyRequest,
) -> ResponseStream<api::SurveyResponse> {
    let key_index = KeyIndex::new(&storage);
    let survey = Survey {
        storage,
        shutdown,
        key_index,
        excluded: request.without.into_iter().collect(),
    };
    let initial_phase = SurveyPhase::SendKinds {
        after: Revision::new(request.after_revision.max(0)),
    };
    let steps = stream::unfold(Some((survey, initial_phase)), |state| async move {
        let (mut survey, phase) = state?;
        match survey.next(phase).await {
            Ok(Some((response, phase))) => {
                let is_watching = matches!(phase, SurveyPhase::Watching(_));
                let messages = split(response, is_watching).into_iter().map(Ok);
                Some((messages.collect(), Some((survey, phase))))
            }
            Ok(None) => None,
            Err(error) => Some((vec![Err(to_tonic(&Status::from(error)))], None)),
        }
    });
    Box::pin(steps.flat_map(stream::iter))
}

/// Divides a response into messages of at most [`limits::MAX_GRPC_MESSAGE_BYTES`], or of one object.
fn split(mut rest: api::SurveyResponse, is_watching: bool) -> Vec<api::SurveyResponse> {
    let mut messages = Vec::new();
    let mut bytes = 0;
    for object in std::mem::take(&mut rest.objects) {
        let size = object.encoded_len();
        if bytes > 0 && bytes + size > limits::MAX_GRPC_MESSAGE_BYTES {
            messages.push(api::SurveyResponse {
                revision: if is_watching { object.revision - 1 } else { 0 },
                kinds: std::mem::take(&mut rest.kinds),
                objects: std::mem::take(&mut rest.objects),
            });
            bytes = 0;
        }
        bytes += size;
        rest.objects.push(object);
    }
    messages.push(rest);
    messages
}

impl Survey {
    /// Returns the next message and the phase that follows it, or `None` at the end of the stream.
    async fn next(
        &mut self,
        mut phase: SurveyPhase,
    ) -> Result<Option<(api::SurveyResponse, SurveyPhase)>, KvError> {
        loop {
            phase = match phase {
                SurveyPhase::SendKinds { after } => {
                    let start = Bytes::from_static(REGISTRY_PREFIX.as_bytes());
                    let next = if after == Revision::ZERO {
                        SurveyPhase::ListObjects {
                            at: after,
                            start,
                            limit: FIRST_PAGE_OBJECTS,
                        }
                    } else {
                        SurveyPhase::StartWatch { after }
                    };
                    return Ok(Some((
                        api::SurveyResponse {
                            kinds: self.list_kinds().await?,
                            ..Default::default()
                        },
                        next,
                    )));
                }
                SurveyPhase::ListObjects { at, start, limit } => {
                    return self.list_page(at, start, limit).await.map(Some);
                }
                SurveyPhase::StartWatch { after } => {
                    let range = KeyRange::prefix(Bytes::new());
                    SurveyPhase::Watching(
                        self.storage
                            .kv
                            .watch(WatchReq {
                                range,
                                from: after.next(),
                                prev_kv: false,
                            })
                            .await?,
                    )
                }
                SurveyPhase::Watching(mut watch) => {
                    let message = tokio::select! {
                        message = watch.next() => message,
                        () = self.storage.watch_cache.wait_for_quorum_loss() => {
                            Some(Err(KvError::NoLeader))
                        }
                        () = self.shutdown.wait() => None,
                    };
                    match message.transpose()? {
                        None => return Ok(None),
                        Some(WatchMsg::Created { .. }) => SurveyPhase::Watching(watch),
                        Some(WatchMsg::Progress { revision }) => {
                            let response = api::SurveyResponse {
                                revision: revision.get(),
                                ..Default::default()
                            };
                            return Ok(Some((response, SurveyPhase::Watching(watch))));
                        }
                        Some(WatchMsg::Events { revision, events }) => {
                            return Ok(Some((
                                self.events_to_response(revision, &events),
                                SurveyPhase::Watching(watch),
                            )));
                        }
                    }
                }
            };
        }
    }

    /// Lists all kinds. CRDs are read from the store, because a server that has just started may
    /// not serve them yet.
    async fn list_kinds(&self) -> Result<Vec<api::KindNames>, KvError> {
        let mut kinds: Vec<api::KindNames> = self.key_index.by_prefix.values().cloned().collect();
        let mut range = KeyRange::prefix(Bytes::from_static(CRD_PREFIX.as_bytes()));
        loop {
            let page = self
                .storage
                .kv
                .range_page(RangeReq {
                    limit: CRD_PAGE_SIZE,
                    ..RangeReq::new(range.clone())
                })
                .await?;
            kinds.extend(
                page.kvs
                    .iter()
                    .filter_map(|kv| serde_json::from_slice::<PartialCrd>(&kv.value).ok())
                    .map(PartialCrd::into_kind_names),
            );
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => range.start = key_after(&last.key),
                None => return Ok(kinds),
            }
        }
    }

    async fn list_page(
        &mut self,
        at: Revision,
        start: Bytes,
        limit: usize,
    ) -> Result<(api::SurveyResponse, SurveyPhase), KvError> {
        let range = KeyRange {
            start,
            end: KeyRange::prefix(Bytes::from_static(REGISTRY_PREFIX.as_bytes())).end,
        };
        let consistency = if at == Revision::ZERO {
            Consistency::Linearizable
        } else {
            Consistency::Serializable
        };
        let page = self
            .storage
            .kv
            .range_page(RangeReq {
                at,
                limit,
                consistency,
                ..RangeReq::new(range)
            })
            .await?;
        let at = if at == Revision::ZERO {
            page.revision
        } else {
            at
        };
        let mut response = api::SurveyResponse::default();
        page.kvs
            .iter()
            .for_each(|kv| self.add_object(kv, &mut response));
        let next = match page.kvs.last().filter(|_| page.more) {
            // Large objects shrink the next page. Small ones do not enlarge it, because the next
            // keys may belong to another resource.
            Some(last) => SurveyPhase::ListObjects {
                at,
                start: key_after(&last.key),
                limit: next_page_limit(&page.kvs).min(FIRST_PAGE_OBJECTS),
            },
            None => {
                response.revision = at.get();
                SurveyPhase::StartWatch { after: at }
            }
        };
        Ok((response, next))
    }

    fn events_to_response(&mut self, revision: Revision, events: &[Event]) -> api::SurveyResponse {
        let mut response = api::SurveyResponse {
            revision: revision.get(),
            ..Default::default()
        };
        for event in events
            .iter()
            .filter(|event| event.kv.key.starts_with(REGISTRY_PREFIX.as_bytes()))
        {
            match event.kind {
                EventKind::Put => self.add_object(&event.kv, &mut response),
                EventKind::Delete => {
                    let deleted = self.identify_object(&event.kv);
                    response
                        .objects
                        .extend(deleted.map(|metadata| api::ObjectMetadata {
                            gone: true,
                            ..metadata
                        }));
                }
            }
        }
        response
    }

    /// Returns the identity and revision of the object at a key. Returns `None` if the key is not
    /// an object's or the resource is excluded.
    fn identify_object(&self, kv: &KeyValue) -> Option<api::ObjectMetadata> {
        let (kind, key) = self.key_index.parse_key(&kv.key)?;
        let qualified_name = if kind.group.is_empty() {
            kind.resource.clone()
        } else {
            format!("{}.{}", kind.resource, kind.group)
        };
        (!self.excluded.contains(&qualified_name)).then(|| api::ObjectMetadata {
            group: kind.group,
            resource: kind.resource,
            namespace: key.namespace,
            name: key.name,
            revision: kv.mod_revision.get(),
            ..Default::default()
        })
    }

    fn add_object(&self, kv: &KeyValue, response: &mut api::SurveyResponse) {
        let Some(metadata) = self.identify_object(kv) else {
            return;
        };
        let Ok(stored) = serde_json::from_slice::<PartialObject>(&kv.value) else {
            return response.objects.push(metadata);
        };
        if kv.key.starts_with(CRD_PREFIX.as_bytes()) {
            response.kinds.extend(
                serde_json::from_slice::<PartialCrd>(&kv.value)
                    .ok()
                    .map(PartialCrd::into_kind_names),
            );
        }
        response.objects.push(api::ObjectMetadata {
            uid: stored.metadata.uid,
            owners: stored
                .metadata
                .owner_references
                .into_iter()
                .map(OwnerReference::into_proto)
                .collect(),
            finalizers: stored.metadata.finalizers,
            deleting: stored.metadata.deletion_timestamp.is_some(),
            ..metadata
        });
    }
}

/// The part of a stored object that the survey needs.
#[derive(Deserialize)]
struct PartialObject {
    metadata: PartialMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartialMeta {
    #[serde(default)]
    uid: String,
    #[serde(default)]
    owner_references: Vec<OwnerReference>,
    #[serde(default)]
    finalizers: Vec<String>,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct OwnerReference {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
    controller: Option<bool>,
    block_owner_deletion: Option<bool>,
}

impl OwnerReference {
    fn into_proto(self) -> api::Owner {
        api::Owner {
            api_version: self.api_version,
            kind: self.kind,
            name: self.name,
            uid: self.uid,
            controller: self.controller,
            block_owner_deletion: self.block_owner_deletion,
        }
    }
}

/// The part of a CRD that the survey needs.
#[derive(Deserialize)]
struct PartialCrd {
    spec: PartialCrdSpec,
}

#[derive(Deserialize)]
struct PartialCrdSpec {
    group: String,
    scope: String,
    names: PartialCrdNames,
}

#[derive(Deserialize)]
struct PartialCrdNames {
    plural: String,
    kind: String,
}

impl PartialCrd {
    fn into_kind_names(self) -> api::KindNames {
        let PartialCrdSpec {
            group,
            scope,
            names,
        } = self.spec;
        api::KindNames {
            group,
            resource: names.plural,
            kind: names.kind,
            namespaced: scope == "Namespaced",
        }
    }
}

/// Maps storage keys to kinds.
struct KeyIndex {
    /// Keyed by storage prefix, including the trailing slash.
    by_prefix: BTreeMap<Vec<u8>, api::KindNames>,
}

impl KeyIndex {
    fn new(storage: &Storage) -> Self {
        let registry = storage.registry();
        let names = registry.storage_types().map(|resource_type| {
            let names = api::KindNames {
                group: resource_type.group.clone(),
                resource: resource_type.plural.clone(),
                kind: resource_type.kind.clone(),
                namespaced: resource_type.namespaced,
            };
            (resource_type.storage_prefix(None).into_bytes(), names)
        });
        Self {
            by_prefix: names.collect(),
        }
    }

    /// Returns the kind and the object name for a storage key. The key of a custom resource
    /// contains its group and plural, so it needs no index entry.
    fn parse_key(&self, key: &[u8]) -> Option<(api::KindNames, ObjectKey)> {
        let slashes = (0..key.len()).rev().filter(|i| key[*i] == b'/');
        let known = slashes
            .map(|i| &key[..=i])
            .find_map(|prefix| Some((self.by_prefix.get(prefix)?.clone(), prefix.len())));
        let (names, name_offset) = match known {
            Some(known) => known,
            None => {
                let text =
                    std::str::from_utf8(key.strip_prefix(REGISTRY_PREFIX.as_bytes())?).ok()?;
                let mut parts = text.split('/');
                let group = parts.next().filter(|group| group.contains('.'))?;
                let plural = parts.next()?;
                let names = api::KindNames {
                    group: group.into(),
                    resource: plural.into(),
                    ..Default::default()
                };
                (
                    names,
                    REGISTRY_PREFIX.len() + group.len() + plural.len() + 2,
                )
            }
        };
        let rest = std::str::from_utf8(key.get(name_offset..)?).ok()?;
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        (!name.is_empty() && !name.contains('/')).then(|| (names, ObjectKey::new(namespace, name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_key_returns_resource_and_object_name() {
        let pods = api::KindNames {
            resource: "pods".into(),
            kind: "Pod".into(),
            namespaced: true,
            ..Default::default()
        };
        let key_index = KeyIndex {
            by_prefix: BTreeMap::from([(b"/registry/pods/".to_vec(), pods)]),
        };
        let parse = |key: &str| {
            let (kind, key) = key_index.parse_key(key.as_bytes())?;
            Some(format!("{} {} {key}", kind.group, kind.resource))
        };
        assert_eq!(parse("/registry/pods/d/p").as_deref(), Some(" pods d/p"));
        // Custom resources whose CRD was created after the stream started.
        assert_eq!(
            parse("/registry/ex.com/foos/d/f").as_deref(),
            Some("ex.com foos d/f")
        );
        assert_eq!(
            parse("/registry/ex.com/wholes/w").as_deref(),
            Some("ex.com wholes w")
        );
        for invalid_key in [
            "/registry/ranges/serviceips",
            "/registry/pods/",
            "/registry/ex.com/foos/d/f/x",
            "/registry/health",
        ] {
            assert_eq!(parse(invalid_key), None, "{invalid_key}");
        }
    }
}
