//! The metadata of everything that is stored, as one stream in the order of the store: for whoever must know which objects there are and who
//! owns whom, of every kind, and cannot hold them all.
//!
//! It is read from the store itself: the watch caches, which hold whole objects, are not filled for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use kontiki_base::kv::{Consistency, Event, EventKind, KeyValue, KvError, RangeReq, WatchMsg, WatchReq, WatchStream};
use kontiki_base::object::ObjectKey;
use kontiki_base::{KeyRange, Revision};
use kontiki_proto::api;
use kontiki_registry::status::Status;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::errors::to_tonic;
use super::streams::Answers;
use crate::cache::{FIRST_PAGE, after, next_page};
use crate::core::Core;

/// All objects lie under this key.
const ROOT: &str = "/registry/";
/// Definitions of custom resources lie under this key…
const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";
/// …and can be large.
const DEFINITIONS_PAGE: usize = 50;

/// How far the stream is.
enum Step {
    /// The kinds come first.
    Kinds { after: Revision },
    /// The objects that there were at `at`, from this key on, so many at once. Zero: at the moment of the first page.
    Present { at: Revision, start: Bytes, limit: usize },
    /// A watch has to be placed.
    Place { after: Revision },
    /// Changes.
    Changes(Box<dyn WatchStream>),
}

struct Survey {
    core: Arc<Core>,
    names: Names,
    without: BTreeSet<String>,
}

/// The stream. It ends when the server stops, or with an error that says whether it can be resumed.
pub(super) fn survey(core: Arc<Core>, request: api::SurveyRequest) -> Answers<api::SurveyResponse> {
    let names = Names::of(&core);
    let survey = Survey { core, names, without: request.without.into_iter().collect() };
    let begin = Step::Kinds { after: Revision::new(request.after_revision.max(0)) };
    Box::pin(stream::unfold(Some((survey, begin)), |state| async move {
        let (mut survey, step) = state?;
        match survey.next(step).await {
            Ok(Some((response, step))) => Some((Ok(response), Some((survey, step)))),
            Ok(None) => None,
            Err(error) => Some((Err(to_tonic(&Status::from(error))), None)),
        }
    }))
}

impl Survey {
    /// The next message that says something.
    async fn next(&mut self, mut step: Step) -> Result<Option<(api::SurveyResponse, Step)>, KvError> {
        loop {
            step = match step {
                Step::Kinds { after } => {
                    let start = Bytes::from_static(ROOT.as_bytes());
                    let next =
                        if after == Revision::ZERO { Step::Present { at: after, start, limit: FIRST_PAGE } } else { Step::Place { after } };
                    return Ok(Some((api::SurveyResponse { kinds: self.kinds().await?, ..Default::default() }, next)));
                }
                Step::Present { at, start, limit } => return self.page(at, start, limit).await.map(Some),
                Step::Place { after } => {
                    let range = KeyRange::prefix(Bytes::new());
                    Step::Changes(self.core.kv.watch(WatchReq { range, from: after.next(), prev_kv: false }).await?)
                }
                Step::Changes(mut watch) => {
                    let message = tokio::select! {
                        message = watch.next() => message,
                        () = self.core.hub.wait_for_quorum_loss() => Some(Err(KvError::NoLeader)),
                        () = self.core.stopped() => None,
                    };
                    match message.transpose()? {
                        None => return Ok(None),
                        Some(WatchMsg::Created { .. }) => Step::Changes(watch),
                        Some(WatchMsg::Progress { revision }) => {
                            let response = api::SurveyResponse { revision: revision.get(), ..Default::default() };
                            return Ok(Some((response, Step::Changes(watch))));
                        }
                        Some(WatchMsg::Events { revision, events }) => {
                            return Ok(Some((self.changes(revision, &events), Step::Changes(watch))));
                        }
                    }
                }
            };
        }
    }

    /// All kinds. Those that definitions add are read from the store: a server that has just started may not serve them yet.
    async fn kinds(&self) -> Result<Vec<api::KindNames>, KvError> {
        let mut kinds: Vec<api::KindNames> = self.names.by_prefix.values().cloned().collect();
        let mut range = KeyRange::prefix(Bytes::from_static(DEFINITIONS.as_bytes()));
        loop {
            let page = self.core.kv.range(RangeReq { limit: DEFINITIONS_PAGE, ..RangeReq::new(range.clone()) }).await?;
            kinds.extend(page.kvs.iter().filter_map(|kv| serde_json::from_slice::<Definition>(&kv.value).ok()).map(Definition::names));
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => range.start = after(&last.key),
                None => return Ok(kinds),
            }
        }
    }

    async fn page(&mut self, at: Revision, start: Bytes, limit: usize) -> Result<(api::SurveyResponse, Step), KvError> {
        let range = KeyRange { start, end: KeyRange::prefix(Bytes::from_static(ROOT.as_bytes())).end };
        let consistency = if at == Revision::ZERO { Consistency::Linearizable } else { Consistency::Serializable };
        let page = self.core.kv.range(RangeReq { at, limit, consistency, ..RangeReq::new(range) }).await?;
        let at = if at == Revision::ZERO { page.revision } else { at };
        let mut response = api::SurveyResponse::default();
        page.kvs.iter().for_each(|kv| self.put(kv, &mut response));
        let next = match page.kvs.last().filter(|_| page.more) {
            // Large ones are read a few at a time; small ones say nothing of what comes after them.
            Some(last) => Step::Present { at, start: after(&last.key), limit: next_page(&page.kvs).min(FIRST_PAGE) },
            None => {
                response.revision = at.get();
                Step::Place { after: at }
            }
        };
        Ok((response, next))
    }

    fn changes(&mut self, revision: Revision, events: &[Event]) -> api::SurveyResponse {
        let mut response = api::SurveyResponse { revision: revision.get(), ..Default::default() };
        for event in events.iter().filter(|event| event.kv.key.starts_with(ROOT.as_bytes())) {
            match event.kind {
                EventKind::Put => self.put(&event.kv, &mut response),
                EventKind::Delete => {
                    let gone = self.place(&event.kv);
                    response.objects.extend(gone.map(|place| api::ObjectMetadata { gone: true, ..place }));
                }
            }
        }
        response
    }

    /// Which object lies there; `None` for what is no object, or not wanted.
    fn place(&self, kv: &KeyValue) -> Option<api::ObjectMetadata> {
        let (kind, key) = self.names.place(&kv.key)?;
        let words = if kind.group.is_empty() { kind.resource.clone() } else { format!("{}.{}", kind.resource, kind.group) };
        (!self.without.contains(&words)).then(|| api::ObjectMetadata {
            group: kind.group,
            resource: kind.resource,
            namespace: key.namespace,
            name: key.name,
            revision: kv.mod_revision.get(),
            ..Default::default()
        })
    }

    fn put(&self, kv: &KeyValue, response: &mut api::SurveyResponse) {
        let Some(place) = self.place(kv) else { return };
        let Ok(stored) = serde_json::from_slice::<Stored>(&kv.value) else { return };
        if kv.key.starts_with(DEFINITIONS.as_bytes()) {
            response.kinds.extend(serde_json::from_slice::<Definition>(&kv.value).ok().map(Definition::names));
        }
        response.objects.push(api::ObjectMetadata {
            uid: stored.metadata.uid,
            owners: stored.metadata.owner_references.into_iter().map(Owner::wire).collect(),
            finalizers: stored.metadata.finalizers,
            deleting: stored.metadata.deletion_timestamp.is_some(),
            ..place
        });
    }
}

/// What is read of an object.
#[derive(Deserialize)]
struct Stored {
    metadata: Meta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Meta {
    #[serde(default)]
    uid: String,
    #[serde(default)]
    owner_references: Vec<Owner>,
    #[serde(default)]
    finalizers: Vec<String>,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct Owner {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
    controller: Option<bool>,
    block_owner_deletion: Option<bool>,
}

impl Owner {
    fn wire(self) -> api::Owner {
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

/// What is read of the definition of a custom resource.
#[derive(Deserialize)]
struct Definition {
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    group: String,
    scope: String,
    names: DefinitionNames,
}

#[derive(Deserialize)]
struct DefinitionNames {
    plural: String,
    kind: String,
}

impl Definition {
    fn names(self) -> api::KindNames {
        let DefinitionSpec { group, scope, names } = self.spec;
        api::KindNames { group, resource: names.plural, kind: names.kind, namespaced: scope == "Namespaced" }
    }
}

/// Which kind lies under which key.
struct Names {
    /// By the storage prefix, with its final slash.
    by_prefix: BTreeMap<Vec<u8>, api::KindNames>,
}

impl Names {
    fn of(core: &Core) -> Self {
        let registry = core.registry();
        let names = registry.stored().map(|row| {
            let names = api::KindNames {
                group: row.group.clone(),
                resource: row.plural.clone(),
                kind: row.kind.clone(),
                namespaced: row.namespaced,
            };
            (row.storage_prefix(None).into_bytes(), names)
        });
        Self { by_prefix: names.collect() }
    }

    /// The kind and the name of the object under a key. The keys of custom resources name their group and plural themselves.
    fn place(&self, key: &[u8]) -> Option<(api::KindNames, ObjectKey)> {
        let cuts = (0..key.len()).rev().filter(|i| key[*i] == b'/');
        let known = cuts.map(|i| &key[..=i]).find_map(|prefix| Some((self.by_prefix.get(prefix)?.clone(), prefix.len())));
        let (names, from) = match known {
            Some(known) => known,
            None => {
                let text = std::str::from_utf8(key.strip_prefix(ROOT.as_bytes())?).ok()?;
                let mut parts = text.split('/');
                let (group, plural) = (parts.next().filter(|group| group.contains('.'))?, parts.next()?);
                let names = api::KindNames { group: group.into(), resource: plural.into(), ..Default::default() };
                (names, ROOT.len() + group.len() + plural.len() + 2)
            }
        };
        let rest = std::str::from_utf8(key.get(from..)?).ok()?;
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        (!name.is_empty() && !name.contains('/')).then(|| (names, ObjectKey::new(namespace, name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_its_object() {
        let pods = api::KindNames { resource: "pods".into(), kind: "Pod".into(), namespaced: true, ..Default::default() };
        let names = Names { by_prefix: BTreeMap::from([(b"/registry/pods/".to_vec(), pods)]) };
        let at = |key: &str| {
            let (kind, key) = names.place(key.as_bytes())?;
            Some(format!("{} {} {key}", kind.group, kind.resource))
        };
        assert_eq!(at("/registry/pods/d/p").as_deref(), Some(" pods d/p"));
        // Defined after the stream began.
        assert_eq!(at("/registry/ex.com/foos/d/f").as_deref(), Some("ex.com foos d/f"));
        assert_eq!(at("/registry/ex.com/wholes/w").as_deref(), Some("ex.com wholes w"));
        for nothing in ["/registry/ranges/serviceips", "/registry/pods/", "/registry/ex.com/foos/d/f/x", "/registry/health"] {
            assert_eq!(at(nothing), None, "{nothing}");
        }
    }
}
