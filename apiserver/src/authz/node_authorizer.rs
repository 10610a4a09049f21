//! The node authorizer: a node can read only the Secrets, ConfigMaps, ServiceAccounts, PVCs and PVs
//! that its pods reference.
//!
//! The index of pods by node catches up with the watch cache on every lookup, so it never lags
//! behind the cache. The cache itself can lag behind the server that sent the pod to the node, so a
//! denial is final only after the cache has caught up with the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_base::{Code, Revision, local_storage};
use kontiki_proto::tunnel;
use kontiki_registry::authz::{self, Decision};
use kontiki_registry::json::str_at;
use kontiki_registry::rbac::node_access::{self, NodeResource};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::selector::FieldSelector;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use parking_lot::Mutex;

use super::request::{AccessDetails, AccessRequest, Opinion, Verdict};
use crate::error::Result;
use crate::storage::Storage;
use crate::storage::cache::change::CachedObject;
use crate::storage::cache::resource::{Cursor, ResourceCache, Step};
use crate::storage::store::CACHE_SYNC_TIMEOUT;

/// A pod, and the objects that it references. The references are computed on first use.
struct IndexedPod {
    object: Arc<CachedObject>,
    references: OnceLock<BTreeSet<(NodeResource, String)>>,
}

impl IndexedPod {
    fn namespace(&self) -> &str {
        self.object.name_and_parent().1
    }

    fn referenced_names(&self, kind: NodeResource) -> impl Iterator<Item = &str> {
        let references = self
            .references
            .get_or_init(|| node_access::readable_through(&self.object.value()));
        references
            .iter()
            .filter(move |(reference_kind, _)| *reference_kind == kind)
            .map(|(_, name)| name.as_str())
    }
}

/// An index of pods by node name.
#[derive(Default)]
pub(crate) struct PodsByNode(Mutex<Index>);

#[derive(Default)]
struct Index {
    cursor: Option<Cursor>,
    pods: BTreeMap<(String, Bytes), Arc<IndexedPod>>,
}

fn index_key(pod: &CachedObject) -> (String, Bytes) {
    // `spec.nodeName` is the first selectable field of pods.
    (pod.field(0).unwrap_or_default().to_owned(), pod.key.clone())
}

impl PodsByNode {
    /// Drops the index if it was not used before its cursor fell out of the event window. It would
    /// otherwise keep outdated pods in memory.
    pub(crate) fn drop_if_stale(&self) {
        let mut index = self.0.lock();
        if index.cursor.clone().is_some_and(|mut cursor| {
            matches!(
                cursor.advance(|| Revision::ZERO),
                Step::Expired | Step::Terminated
            )
        }) {
            *index = Index::default();
        }
    }

    /// Brings the index up to date with `cache`, and returns the pods that are bound to `node`.
    fn pods_on(&self, node: &str, cache: &Arc<ResourceCache>) -> Vec<Arc<IndexedPod>> {
        let entry = |object: Arc<CachedObject>| {
            (
                index_key(&object),
                Arc::new(IndexedPod {
                    object,
                    references: OnceLock::new(),
                }),
            )
        };
        let mut index = self.0.lock();
        loop {
            match index
                .cursor
                .as_mut()
                .map(|cursor| cursor.advance(|| Revision::ZERO))
            {
                Some(Step::Changes(changes)) => {
                    for change in changes {
                        if let Some(old) = &change.old {
                            index.pods.remove(&index_key(old));
                        }
                        index.pods.extend(change.new.clone().map(entry));
                    }
                }
                Some(Step::Idle(_)) => break,
                Some(Step::Expired | Step::Terminated) | None => {
                    let (_, objects, cursor) = cache.snapshot_with_cursor(b"", || Revision::ZERO);
                    *index = Index {
                        cursor: Some(cursor),
                        pods: objects.into_iter().map(entry).collect(),
                    };
                    break;
                }
            }
        }
        let range = index.pods.range((node.to_owned(), Bytes::new())..);
        range
            .take_while(|((pod_node, _), _)| pod_node == node)
            .map(|(_, pod)| pod.clone())
            .collect()
    }
}

/// Decides which objects are related to a node.
pub(crate) struct NodeAuthorizer {
    storage: Arc<Storage>,
    pub(crate) pods_by_node: PodsByNode,
}

impl NodeAuthorizer {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        Self {
            storage,
            pods_by_node: PodsByNode::default(),
        }
    }

    pub(super) fn authorize(&self, request: AccessRequest<'_>) -> Verdict {
        let AccessRequest {
            user,
            verb,
            target,
            details,
        } = request;
        let Some(node) = user.node_name() else {
            return Verdict::default();
        };
        let opens_tunnel = matches!((verb, target), ("get", authz::Target::Path(tunnel::PATH)));
        if opens_tunnel || authz::authorize(user, verb, target) == Decision::Allow {
            return Verdict::new(Opinion::Allow, "");
        }
        let Some(requested @ (kind, _, name)) = NodeResource::from_request(verb, target) else {
            return Verdict::default();
        };
        if self.selects_own_objects(node, kind, name, details)
            || self.is_related_to_node(node, requested)
        {
            let reason = "allowed by the node authorizer: the object is related to this node";
            return Verdict::new(Opinion::Allow, reason);
        }
        let reason = match (kind, name) {
            (NodeResource::Pod, "") => {
                "can only list/watch pods with spec.nodeName field selector".into()
            }
            _ => format!("no relationship found between node '{node}' and this object"),
        };
        Verdict {
            reason,
            has_asked_nodes: true,
            ..Verdict::default()
        }
    }

    fn related_type(&self, kind: NodeResource) -> Arc<ResourceType> {
        let (group, plural) = kind.group_resource();
        self.storage.builtin_type(group, "v1", plural)
    }

    fn cached_related_object(
        &self,
        kind: NodeResource,
        namespace: &str,
        name: &str,
    ) -> Option<Value> {
        let resource_type = self.related_type(kind);
        Some(
            self.storage
                .watch_cache
                .get_ready(&resource_type)?
                .get(resource_type.storage_key(namespace, name).as_bytes())?
                .value(),
        )
    }

    /// Returns whether the node or one of its pods needs the object, according to the caches.
    pub(crate) fn is_related_to_node(
        &self,
        node: &str,
        (kind, namespace, name): (NodeResource, &str, &str),
    ) -> bool {
        let Some(cache) = self
            .storage
            .watch_cache
            .get_ready(&self.storage.builtin_type("", "v1", "pods"))
            .filter(|_| !name.is_empty())
        else {
            return false;
        };
        let pods = self.pods_by_node.pods_on(node, &cache);
        let is_referenced = |kind, (namespace, name): (&str, &str)| {
            pods.iter().any(|pod| {
                pod.namespace() == namespace
                    && pod
                        .referenced_names(kind)
                        .any(|referenced| referenced == name)
            })
        };
        let volume_uses_secret = |pod: &IndexedPod, claim: &str| {
            let pvc = self.cached_related_object(NodeResource::Pvc, pod.namespace(), claim);
            let volume = pvc.and_then(|pvc| {
                self.cached_related_object(
                    NodeResource::Pv,
                    "",
                    str_at(&pvc, &["spec", "volumeName"]),
                )
            });
            volume.is_some_and(|volume| {
                node_access::claim_ref(&volume) == (pod.namespace(), claim)
                    && node_access::pv_uses_secret(&volume, namespace, name)
            })
        };
        match kind {
            NodeResource::Pod => pods
                .iter()
                .any(|pod| pod.object.name_and_parent() == (name, namespace)),
            NodeResource::VolumeAttachment
            | NodeResource::ResourceSlice
            | NodeResource::PodCertificateRequest => self
                .cached_related_object(kind, namespace, name)
                .is_some_and(|object| object["spec"]["nodeName"] == node),
            NodeResource::Pv => self
                .cached_related_object(kind, "", name)
                .is_some_and(|volume| {
                    str_at(&volume, &["metadata", "labels", local_storage::NODE_LABEL])
                        == local_storage::node_label_value(node)
                        || is_referenced(NodeResource::Pvc, node_access::claim_ref(&volume))
                }),
            _ if is_referenced(kind, (namespace, name)) => true,
            NodeResource::Secret => pods.iter().any(|pod| {
                pod.referenced_names(NodeResource::Pvc)
                    .any(|claim| volume_uses_secret(pod, claim))
            }),
            _ => false,
        }
    }

    /// Returns whether a list or watch can return only objects of this node: the PVs on its local
    /// disk, or the objects that name it in `spec.nodeName`.
    fn selects_own_objects(
        &self,
        node: &str,
        kind: NodeResource,
        name: &str,
        selectors: AccessDetails<'_>,
    ) -> bool {
        match kind {
            NodeResource::Pv => {
                let value = local_storage::node_label_value(node);
                name.is_empty()
                    && selectors.labels == format!("{}={value}", local_storage::NODE_LABEL)
            }
            NodeResource::Pod
            | NodeResource::ResourceSlice
            | NodeResource::PodCertificateRequest => {
                FieldSelector::parse(&self.related_type(kind), selectors.fields)
                    .is_ok_and(|fields| fields.exact_match("spec.nodeName") == Some(node))
            }
            _ => false,
        }
    }

    /// Rechecks a node's denied request after the caches have caught up with the store.
    ///
    /// Fails if that cannot be decided now. The node then continues with the data that it already
    /// has.
    pub(super) async fn recheck_node_access(&self, request: AccessRequest<'_>) -> Result<bool> {
        let AccessRequest {
            user, verb, target, ..
        } = request;
        let Some((node, requested @ (kind, namespace, name))) = user
            .node_name()
            .zip(NodeResource::from_request(verb, target))
        else {
            return Ok(false);
        };
        if name.is_empty() {
            return Ok(false);
        }
        let not_synced = || {
            Status::new(
                Code::Unavailable,
                "this server has not loaded the node's pods yet; retry, or use another server",
            )
        };
        for resource_type in [
            self.storage.builtin_type("", "v1", "pods"),
            self.related_type(NodeResource::Pvc),
            self.related_type(NodeResource::Pv),
            self.related_type(kind),
        ] {
            self.storage
                .ensure_changes(&resource_type)
                .await
                .filter(|_| self.storage.watch_cache.is_synced(&resource_type))
                .ok_or_else(not_synced)?;
        }
        if !self
            .storage
            .watch_cache
            .wait_for_revision(self.storage.quorum_revision().await?, CACHE_SYNC_TIMEOUT)
            .await
        {
            return Err(not_synced());
        }
        // These objects name their node themselves, so a missing one has no relationship to any
        // node. A node must still be able to learn that it does not exist.
        if verb == "get"
            && matches!(
                kind,
                NodeResource::Pod
                    | NodeResource::Pv
                    | NodeResource::VolumeAttachment
                    | NodeResource::PodCertificateRequest
            )
            && self.cached_related_object(kind, namespace, name).is_none()
        {
            return Err(Status::not_found(&self.related_type(kind), name));
        }
        Ok(self.is_related_to_node(node, requested))
    }
}
