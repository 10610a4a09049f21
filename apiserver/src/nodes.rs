//! The node authorizer: a node reads the secrets, config maps, accounts, claims and volumes that its pods need, and no others.
//!
//! The pods of each node are an index that catches up with the watch cache whenever it is asked, so it is never behind the cache. The cache itself
//! may be behind the server that told the node of a pod: a refusal counts only once it has caught up with the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use kontiki_base::{Code, Revision, disk};
use kontiki_registry::admit::{Request, node as restriction};
use kontiki_registry::rbac::{Target as Asked, User};
use kontiki_registry::roles::nodes::{self, Needed};
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use kontiki_registry::val::str_at;
use serde_json::Value;

use crate::cache::change::Cached;
use crate::cache::row::{Cursor, RowCache, Step};
use crate::core::{Core, FRESHNESS_PATIENCE};
use crate::error::Result;
use crate::verbs::Target;

/// A pod, and what it names once somebody has asked.
struct Pod {
    object: Arc<Cached>,
    named: OnceLock<BTreeSet<(Needed, String)>>,
}

impl Pod {
    fn namespace(&self) -> &str {
        self.object.name_and_parent().1
    }

    fn names(&self, kind: Needed) -> impl Iterator<Item = &str> {
        let named = self.named.get_or_init(|| nodes::readable_through(&self.object.value()));
        named.iter().filter(move |(of, _)| *of == kind).map(|(_, name)| name.as_str())
    }
}

/// The pods of every node.
#[derive(Default)]
pub(crate) struct Placed(Mutex<Index>);

#[derive(Default)]
struct Index {
    cursor: Option<Cursor>,
    pods: BTreeMap<(String, Bytes), Arc<Pod>>,
}

fn place(pod: &Cached) -> (String, Bytes) {
    // `spec.nodeName` is the first field that selectors of pods may name.
    (pod.field(0).unwrap_or_default().to_owned(), pod.key.clone())
}

impl Placed {
    /// Forgets an index that nobody has asked since the window passed it: it holds pods as they no longer are.
    pub(crate) fn tidy(&self) {
        let mut index = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if index.cursor.clone().is_some_and(|mut cursor| matches!(cursor.step(|| Revision::ZERO), Step::Lost | Step::Over)) {
            *index = Index::default();
        }
    }

    fn on(&self, node: &str, cache: &Arc<RowCache>) -> Vec<Arc<Pod>> {
        let entry = |object: Arc<Cached>| (place(&object), Arc::new(Pod { object, named: OnceLock::new() }));
        let mut index = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            match index.cursor.as_mut().map(|cursor| cursor.step(|| Revision::ZERO)) {
                Some(Step::Changes(changes)) => {
                    for change in changes {
                        if let Some(old) = &change.old {
                            index.pods.remove(&place(old));
                        }
                        index.pods.extend(change.new.clone().map(entry));
                    }
                }
                Some(Step::Idle(_)) => break,
                Some(Step::Lost | Step::Over) | None => {
                    let (_, all, cursor) = cache.snapshot_and_follow(b"", || Revision::ZERO);
                    *index = Index { cursor: Some(cursor), pods: all.into_iter().map(entry).collect() };
                    break;
                }
            }
        }
        let from = index.pods.range((node.to_owned(), Bytes::new())..);
        from.take_while(|((on, _), _)| on == node).map(|(_, pod)| pod.clone()).collect()
    }
}

impl Core {
    fn row_of(&self, kind: Needed) -> Arc<Row> {
        let (group, plural) = kind.resource();
        self.builtin(group, "v1", plural)
    }

    fn cached(&self, kind: Needed, namespace: &str, name: &str) -> Option<Value> {
        let row = self.row_of(kind);
        Some(self.hub.ready(&row)?.get(row.storage_key(namespace, name).as_bytes())?.value())
    }

    /// Whether a node needs an object, as far as the caches know.
    pub(crate) fn node_needs(&self, node: &str, (kind, namespace, name): (Needed, &str, &str)) -> bool {
        let Some(cache) = self.hub.ready(&self.builtin("", "v1", "pods")).filter(|_| !name.is_empty()) else { return false };
        let pods = self.placed.on(node, &cache);
        let named = |kind, (namespace, name): (&str, &str)| {
            pods.iter().any(|pod| pod.namespace() == namespace && pod.names(kind).any(|one| one == name))
        };
        let mounts = |pod: &Pod, claim: &str| {
            let found = self.cached(Needed::Claim, pod.namespace(), claim);
            let volume = found.and_then(|found| self.cached(Needed::Volume, "", str_at(&found, &["spec", "volumeName"])));
            volume
                .is_some_and(|volume| nodes::claim_of(&volume) == (pod.namespace(), claim) && nodes::mounts_with(&volume, namespace, name))
        };
        match kind {
            Needed::Attachment | Needed::ResourceSlice => {
                self.cached(kind, "", name).is_some_and(|object| object["spec"]["nodeName"] == node)
            }
            Needed::Volume => self.cached(kind, "", name).is_some_and(|volume| {
                str_at(&volume, &["metadata", "labels", disk::NODE]) == disk::label(node) || named(Needed::Claim, nodes::claim_of(&volume))
            }),
            _ if named(kind, (namespace, name)) => true,
            Needed::Secret => pods.iter().any(|pod| pod.names(Needed::Claim).any(|claim| mounts(pod, claim))),
            _ => false,
        }
    }

    /// A second look at a request that was refused. `labels`: its label selector. An error: it cannot be told now, and the node goes on with
    /// what it has.
    pub(crate) async fn node_may_after_all(&self, user: &User, verb: &str, target: Asked<'_>, labels: &str) -> Result<bool> {
        let Some((node, asked @ (kind, _, name))) = user.node().zip(Needed::asked(verb, target)) else { return Ok(false) };
        if name.is_empty() {
            // It follows the volumes that lie on its disk.
            return Ok(kind == Needed::Volume && labels == format!("{}={}", disk::NODE, disk::label(node)));
        }
        let behind = || Status::new(Code::Unavailable, "this server does not know the node's pods yet: ask again, or another one");
        for row in [self.builtin("", "v1", "pods"), self.row_of(Needed::Claim), self.row_of(Needed::Volume), self.row_of(kind)] {
            self.cache(&row).await.ok_or_else(behind)?;
        }
        if !self.hub.reach(self.quorum_revision().await?, FRESHNESS_PATIENCE).await {
            return Err(behind());
        }
        // These say themselves whose they are. A node must be able to learn that one is not there.
        if verb == "get" && matches!(kind, Needed::Volume | Needed::Attachment) && self.cached(kind, "", name).is_none() {
            return Err(Status::not_found(&self.row_of(kind), name));
        }
        Ok(self.node_needs(node, asked))
    }

    /// The part of NodeRestriction that needs the Node object: a node's new mirror pod must be owned by it.
    pub(crate) fn check_mirror_owner(&self, request: &Request<'_>, pod: &Value) -> Result<()> {
        let Some(node) = request.user.node() else { return Ok(()) };
        let row = self.builtin("", "v1", "nodes");
        let cache = self.hub.ready(&row).ok_or_else(|| Status::new(Code::Unavailable, "the cache of nodes is not ready"))?;
        let object = cache.get(row.storage_key("", node).as_bytes()).map(|cached| cached.value());
        restriction::restrict_mirror_owner(request, pod, object.as_ref().map(|object| str_at(object, &["metadata", "uid"])))
    }
}

/// NodeRestriction for a deletion or an eviction of `object`.
pub(crate) fn check_removal(user: &User, target: &Target, object: &Value) -> Result<()> {
    restriction::restrict_delete(user, &target.row, object)
}
