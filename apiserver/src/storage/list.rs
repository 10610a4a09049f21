//! Lists: a consistent snapshot at one revision, optionally paginated. A list is served from the
//! watch cache if that is fresh enough, and otherwise from the store.

use std::sync::Arc;

use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use bytes::Bytes;
use kontiki_base::kv::{Consistency, KvError, RangeReq};
use kontiki_base::{Code, KeyRange, Revision, limits, mutant};
use kontiki_proto::memory::Refusal;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::selector::{FieldSelector, LabelSelector};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::cache::change::CachedObject;
use super::cache::index::IndexValue;
use super::cache::resource::ResourceCache;
use super::cache::resource::Scope;
use super::cache::{
    FIRST_PAGE_OBJECTS, MAX_PAGE_OBJECTS, TARGET_PAGE_BYTES, key_after, next_page_limit,
};
use super::store::{CACHE_SYNC_TIMEOUT, Storage};
use super::undecodable::list_error;
use super::versions::{is_served_as_stored, to_served_version};
use crate::error::Result;
use crate::memory::{self, Demand, Reservation, refusal_status};
use crate::util::env::EnvExt as _;
use crate::util::go_json::go_json_error;

/// How long a continue token stays valid, as in Kubernetes. After that, the client can choose to
/// continue at the latest revision. The store may keep the old revision much longer, but it is too
/// stale to act on.
const CONTINUE_TOKEN_TTL_SECS: i64 = 300;
/// A page of the store can end with the largest object, and is copied when it is decoded.
pub(crate) const PAGE_READ_BYTES: usize =
    2 * (limits::MAX_STORE_PAGE_BYTES + limits::MAX_BODY_BYTES);

/// The `v` field of a continue token.
const TOKEN_VERSION: &str = "meta.k8s.io/v1";

/// Selects objects of one resource by namespace, labels and fields.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    pub(crate) resource_type: Arc<ResourceType>,
    /// Empty for all namespaces.
    pub(crate) namespace: String,
    pub(crate) labels: LabelSelector,
    pub(crate) fields: FieldSelector,
}

impl Selection {
    /// Selects all objects of a resource in `namespace`, or in all namespaces if it is empty.
    pub(crate) fn all(resource_type: &Arc<ResourceType>, namespace: &str) -> Self {
        let namespace = if resource_type.namespaced {
            namespace.to_owned()
        } else {
            String::new()
        };
        Self {
            resource_type: resource_type.clone(),
            namespace,
            labels: LabelSelector::default(),
            fields: FieldSelector::default(),
        }
    }

    /// Replaces the field selector with one that selects a name.
    pub(crate) fn with_name(self, name: &str) -> Result<Self> {
        let escaped = name
            .replace('\\', r"\\")
            .replace(',', r"\,")
            .replace('=', r"\=");
        let fields =
            FieldSelector::parse(&self.resource_type, &format!("metadata.name={escaped}"))?;
        Ok(Self { fields, ..self })
    }

    /// Returns the key prefix of all objects that can match.
    pub(crate) fn key_prefix(&self) -> Bytes {
        self.resource_type
            .storage_prefix(Some(&self.namespace))
            .into()
    }

    /// Returns the part of the cache that can match. `prefix` is [`Selection::key_prefix`].
    pub(crate) fn scope<'a>(&self, prefix: &'a [u8]) -> Scope<'a> {
        let is_pod = self.resource_type.group.is_empty() && self.resource_type.kind == "Pod";
        let node = self.fields.exact_match("spec.nodeName").filter(|_| is_pod);
        Scope {
            prefix,
            value: node.map(IndexValue::node),
        }
    }

    /// Returns the only key that can match, if the selection determines the name and namespace.
    pub(crate) fn single_key(&self) -> Option<Bytes> {
        let name = self.fields.exact_name()?;
        let has_namespace = !self.resource_type.namespaced || !self.namespace.is_empty();
        has_namespace.then(|| self.resource_type.storage_key(&self.namespace, name).into())
    }

    /// Fails if an object that may match cannot be decoded.
    pub(crate) fn check_decodable(&self, cache: &ResourceCache) -> Result<()> {
        match self.single_key() {
            Some(key) if cache.is_undecodable(&key) => Err(list_error(&self.resource_type, &[key])),
            Some(_) => Ok(()),
            None => cache.check_decodable(&self.key_prefix()),
        }
    }

    /// Returns whether every object under the key prefix matches.
    pub(crate) fn is_unfiltered(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Returns whether [`Self::matches`] needs fields that the cache does not index.
    pub(crate) fn parses_objects(&self) -> bool {
        !self.fields.uses_only_name_and_namespace() && !is_served_as_stored(&self.resource_type)
    }

    /// Reserves what [`Self::matches`] needs for these objects, one at a time.
    pub(crate) async fn reserve_to_match(&self, objects: &[Arc<CachedObject>]) -> Result<()> {
        if !self.parses_objects() {
            return Ok(());
        }
        let largest = objects.iter().map(|object| object.decoded_bytes()).max();
        Reservation::begin()
            .grow_to(2 * largest.unwrap_or(0), Demand::AtMost)
            .await
    }

    /// Removes the objects that are not selected.
    pub(crate) async fn filter(&self, objects: &mut Vec<Arc<CachedObject>>) -> Result<()> {
        let reservation = Reservation::begin();
        self.reserve_to_match(objects).await?;
        objects.retain(|object| self.matches(object));
        objects.shrink_to_fit();
        reservation.shrink_to(0);
        Ok(())
    }

    /// Returns whether an object of the resource is selected.
    pub(crate) fn matches(&self, object: &CachedObject) -> bool {
        if !self.namespace.is_empty() && !self.in_namespace(&object.key) {
            return false;
        }
        if self.is_unfiltered() {
            return true;
        }
        if !self.labels.matches_with(|label| object.label(label)) {
            return false;
        }
        let matches_parsed = || {
            self.fields.matches(
                &self.resource_type,
                &to_served_version(&self.resource_type, object.value()),
            )
        };
        self.fields
            .matches_with(|field| self.indexed_field(object, field))
            .unwrap_or_else(matches_parsed)
    }

    /// Returns a field that the cache stores next to the object, which avoids parsing it. Returns
    /// `None` for a CRD's selectable fields, and for versions other than the stored one.
    fn indexed_field<'a>(&self, object: &'a CachedObject, field: &str) -> Option<&'a str> {
        let (name, parent) = object.name_and_parent();
        match field {
            "metadata.name" => Some(name),
            "metadata.namespace" => Some(if self.resource_type.namespaced {
                parent
            } else {
                ""
            }),
            _ if is_served_as_stored(&self.resource_type) => object.field(
                self.resource_type
                    .strategy
                    .selectable_fields
                    .iter()
                    .position(|(path, _)| *path == field)?,
            ),
            _ => None,
        }
    }

    fn in_namespace(&self, key: &[u8]) -> bool {
        let rest = key
            .get(self.resource_type.key_prefix.len() + 1..)
            .unwrap_or_default();
        rest.strip_prefix(self.namespace.as_bytes())
            .is_some_and(|r| r.first() == Some(&b'/'))
    }
}

/// Like Go's `RawURLEncoding`: no padding, and trailing bits in the last character are allowed.
const URL_SAFE_NO_PAD: GeneralPurpose =
    GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));

/// The `resourceVersionMatch` parameter of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResourceVersionMatch {
    NotOlderThan,
    Exact,
}

#[derive(Clone, Debug)]
pub(crate) struct ListRequest {
    pub(crate) selection: Selection,
    /// `None` means the latest state, and zero means any state.
    pub(crate) revision: Option<Revision>,
    /// How `revision` is interpreted; `None` if the client did not specify it.
    pub(crate) version_match: Option<ResourceVersionMatch>,
    /// Maximum number of objects; zero means no limit.
    pub(crate) limit: usize,
    pub(crate) continue_token: Option<ContinueToken>,
}

impl ListRequest {
    /// Returns the revision that the list must show, if it is not free to show a later one.
    pub(crate) fn exact_revision(&self) -> Option<Revision> {
        if let Some(token) = &self.continue_token {
            return token.revision;
        }
        let is_exact = match self.version_match {
            Some(version_match) => version_match == ResourceVersionMatch::Exact,
            None => self.limit > 0,
        };
        self.revision.filter(|at| is_exact && *at != Revision::ZERO)
    }
}

/// The position at which a paginated list continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContinueToken {
    /// The revision being listed. `None` continues at the latest revision, which is inconsistent
    /// with the earlier pages.
    pub(crate) revision: Option<Revision>,
    /// The next key, relative to the resource's key prefix.
    pub(crate) start: String,
    /// When the first page was listed, in seconds since the epoch. A token without it does not
    /// expire by age.
    pub(crate) listed_at: Option<i64>,
    /// The number of objects from `start` on at `revision`, if it is known. Counting them again for
    /// each page would make a whole list quadratic.
    pub(crate) remaining: Option<usize>,
}

impl ContinueToken {
    /// Returns the store key at which the list continues.
    pub(crate) fn start_key(&self, selection: &Selection) -> Bytes {
        let key = selection.resource_type.storage_prefix(None) + &self.start;
        Bytes::from(key).max(selection.key_prefix())
    }

    /// Returns the 410 whose token continues the list at the latest revision.
    pub(crate) fn expired(&self) -> Status {
        let latest = Self {
            revision: None,
            listed_at: None,
            ..self.clone()
        };
        Status::continue_expired(latest.encode())
    }

    /// Encodes the token for `metadata.continue`.
    pub(crate) fn encode(&self) -> String {
        let rv = self.revision.map_or(-1, Revision::get);
        let mut token = json!({"v": TOKEN_VERSION, "rv": rv, "start": self.start});
        if let Some(listed_at) = self.listed_at {
            token["since"] = listed_at.into();
        }
        if let Some(remaining) = self.remaining.filter(|_| self.revision.is_some()) {
            token["remaining"] = remaining.into();
        }
        URL_SAFE_NO_PAD.encode(token.to_string())
    }

    /// Decodes and validates a token from a client.
    pub(crate) fn decode(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            Status::bad_request(format!(
                "invalid continue token: continue key is not valid: {reason}"
            ))
        };
        let bytes = URL_SAFE_NO_PAD
            .decode(text.trim_end_matches('='))
            .map_err(|e| invalid(&e.to_string()))?;
        let token: Value =
            serde_json::from_slice(&bytes).map_err(|e| invalid(&go_json_error(&bytes, &e)))?;
        match token["v"].as_str() {
            Some(TOKEN_VERSION) => {}
            other => {
                return Err(invalid(&format!(
                    "server does not recognize this encoded version {}",
                    other.unwrap_or_default()
                )));
            }
        }
        let rv = token["rv"].as_i64().unwrap_or(0);
        if rv == 0 {
            return Err(invalid(
                "incorrect encoded start resourceVersion (version meta.k8s.io/v1)",
            ));
        }
        let start = token["start"]
            .as_str()
            .unwrap_or_default()
            .trim_start_matches('/')
            .to_owned();
        if start.is_empty() {
            return Err(invalid(
                "encoded start key is empty (version meta.k8s.io/v1)",
            ));
        }
        if start.split('/').any(|s| s == "." || s == "..") {
            return Err(invalid("encoded start key contains relative paths"));
        }
        Ok(Self {
            revision: (rv > 0).then(|| Revision::new(rv)),
            start,
            listed_at: token["since"].as_i64(),
            remaining: token["remaining"].as_u64().and_then(|n| n.try_into().ok()),
        })
    }
}

/// A list, or a page of one.
#[derive(Clone, Debug)]
pub(crate) struct ListPage {
    /// The revision of the snapshot.
    pub(crate) revision: Revision,
    /// The objects, in key order.
    pub(crate) items: Vec<Arc<CachedObject>>,
    /// Where the next page starts; `None` on the last page.
    pub(crate) continue_token: Option<ContinueToken>,
    /// The number of objects after this page. It is known only for an unfiltered list.
    pub(crate) remaining: Option<usize>,
}

enum ListSource {
    /// The watch cache, once it has reached this revision.
    Cache(Revision),
    /// The watch cache at any revision, or the store if the cache is unavailable.
    Any,
    /// The store at this revision (zero for the latest).
    Store(Revision),
}

impl Storage {
    /// Lists one page of objects.
    pub(crate) async fn list_page(&self, request: &ListRequest) -> Result<ListPage> {
        let selection = &request.selection;
        if !selection.resource_type.is_stored() {
            return self.list_component_statuses(selection);
        }
        let limit = if request.limit == 0 {
            0
        } else {
            request.limit.min(limits::MAX_LIST_PAGE_SIZE)
        };
        match self.choose_list_source(request).await? {
            ListSource::Cache(revision) => {
                // Wait first, then get the cache. Otherwise, a cache that terminates during the
                // wait would serve its last state as current.
                if self
                    .watch_cache
                    .wait_for_revision(revision, CACHE_SYNC_TIMEOUT)
                    .await
                    && let Some(cache) = self.cache_for_list(selection, limit).await
                {
                    selection.check_decodable(&cache)?;
                    let (revision, objects) = self.select_from_cache(&cache, selection).await?;
                    return Ok(paginate(revision, objects, limit, selection));
                }
                self.list_from_store(selection, Revision::ZERO, None, limit)
                    .await
            }
            // As in kube-apiserver, a list at resourceVersion 0 ignores the limit.
            ListSource::Any => match self.cache_for_list(selection, limit).await {
                Some(cache) => {
                    selection.check_decodable(&cache)?;
                    let (revision, objects) = self.select_from_cache(&cache, selection).await?;
                    Ok(paginate(revision, objects, 0, selection))
                }
                None => {
                    self.list_from_store(selection, Revision::ZERO, None, limit)
                        .await
                }
            },
            ListSource::Store(at) => {
                let token = request.continue_token.as_ref();
                self.list_from_store(selection, at, token, limit).await
            }
        }
    }

    /// Returns whether a list will read this resource from the store, without loading its cache.
    pub(crate) fn lists_from_store(&self, resource_type: &ResourceType) -> bool {
        self.watch_cache.get_ready(resource_type).is_none()
            && (is_event(resource_type) || self.watch_cache.is_oversized(resource_type))
    }

    /// Returns the cache that serves a list. Only a watch loads the cache of Events, which can
    /// outnumber all other objects. kube-apiserver never caches them.
    async fn cache_for_list(
        &self,
        selection: &Selection,
        limit: usize,
    ) -> Option<Arc<ResourceCache>> {
        let resource_type = &selection.resource_type;
        let reads_all_objects = selection.namespace.is_empty()
            && selection.single_key().is_none()
            && (limit == 0 || !selection.is_unfiltered());
        if is_event(resource_type) {
            self.watch_cache.get_ready(resource_type)
        } else if reads_all_objects {
            // The store would take as long as the cache needs to load, and slow that down.
            self.watch_cache
                .wait_until_loaded(resource_type, CACHE_SYNC_TIMEOUT)
                .await
        } else {
            self.ensure_cache(resource_type).await
        }
    }

    async fn choose_list_source(&self, request: &ListRequest) -> Result<ListSource> {
        if let Some(token) = &request.continue_token {
            let is_expired = token.listed_at.is_some_and(|listed_at| {
                self.env.now_seconds() - listed_at > CONTINUE_TOKEN_TTL_SECS
            });
            if is_expired
                && token
                    .revision
                    .is_some_and(|revision| revision < self.watch_cache.applied_revision())
            {
                return Err(token.expired());
            }
            return Ok(ListSource::Store(token.revision.unwrap_or(Revision::ZERO)));
        }
        match (request.revision, request.exact_revision()) {
            // Mutant M35: a consistent list is served from a cache that may be stale.
            (None, _) => Ok(ListSource::Cache(mutant!(
                "M35",
                self.quorum_revision().await?,
                Revision::ZERO
            ))),
            (Some(Revision::ZERO), _) => Ok(ListSource::Any),
            (_, Some(at)) => Ok(ListSource::Store(at)),
            (Some(at), _) => {
                self.wait_until_fresh(at).await?;
                Ok(ListSource::Cache(at))
            }
        }
    }

    async fn select_from_cache(
        &self,
        cache: &ResourceCache,
        selection: &Selection,
    ) -> Result<(Revision, Vec<Arc<CachedObject>>)> {
        if let Some(key) = selection.single_key() {
            // Read the revision first. The object can then only be newer than that revision, and a
            // watch from there delivers it again.
            let applied = self.watch_cache.applied_revision();
            let mut matching = Vec::from_iter(cache.get(&key));
            selection.filter(&mut matching).await?;
            let revision = matching
                .first()
                .map_or(applied, |o| o.revision.max(applied));
            return Ok((revision, matching));
        }
        let (revision, mut objects) = cache
            .snapshot(selection.scope(&selection.key_prefix()), || {
                self.watch_cache.applied_revision()
            });
        if !selection.is_unfiltered() {
            selection.filter(&mut objects).await?;
        }
        memory::hold_until_sent(size_of_val(objects.as_slice()));
        Ok((revision, objects))
    }

    /// Reads pages from the store at one revision until `limit` objects match. With a limit, it
    /// returns fewer if they are large.
    async fn list_from_store(
        &self,
        selection: &Selection,
        at: Revision,
        token: Option<&ContinueToken>,
        limit: usize,
    ) -> Result<ListPage> {
        let mut range = KeyRange::prefix(selection.key_prefix());
        if let Some(token) = token {
            range.start = token.start_key(selection);
        }
        if let Some(key) = selection.single_key().filter(|key| *key >= range.start) {
            range = KeyRange::single(key);
        }
        let mut request = RangeReq {
            at,
            ..RangeReq::new(range)
        };
        request.consistency = if at == Revision::ZERO {
            Consistency::Linearizable
        } else {
            Consistency::Serializable
        };
        let unfiltered = selection.is_unfiltered();
        let mut items: Vec<Arc<CachedObject>> = Vec::new();
        let reports_remaining = limit > 0 && unfiltered;
        let mut count = token.and_then(|token| token.remaining);
        let mut last_key = None;
        let mut page_size = FIRST_PAGE_OBJECTS;
        let cache = self.watch_cache.get_ready(&selection.resource_type);
        let reservation = Reservation::begin();
        // The size of the items that the watch cache does not share.
        let mut own_bytes = 0;
        let is_full = |items: usize, own_bytes: usize| {
            limit > 0 && (items == limit || own_bytes >= TARGET_PAGE_BYTES)
        };
        let max_bytes = self.watch_cache.max_list_bytes();
        let reads_all = limit == 0 && unfiltered && selection.namespace.is_empty();
        let least_bytes = match (&cache, token) {
            (None, None) if reads_all => self.watch_cache.needed_bytes(&selection.resource_type),
            _ => 0,
        };
        loop {
            if limit == 0 && own_bytes.max(least_bytes) > max_bytes {
                return Err(refusal_status(Refusal::TooLarge(max_bytes)));
            }
            reservation
                .grow_to(own_bytes + PAGE_READ_BYTES, Demand::Exact)
                .await?;
            let needs_count = reports_remaining && count.is_none();
            request.limit = if reports_remaining {
                (limit - items.len()).min(MAX_PAGE_OBJECTS)
            } else {
                page_size
            };
            let response = self
                .read_store_page(selection, &request, needs_count)
                .await?;
            page_size = next_page_limit(&response.kvs);
            if request.at == Revision::ZERO {
                request.at = response.revision;
            }
            if needs_count {
                count = usize::try_from(response.count).ok();
            }
            for kv in response.kvs {
                if is_full(items.len(), own_bytes) {
                    // The limit was reached within this page. Continue after the last object that
                    // was returned.
                    last_key = items.last().map(|o| o.key.clone());
                    break;
                }
                request.range.start = key_after(&kv.key);
                // Most objects are unchanged in the cache. Reusing them avoids decoding them and
                // holding a second copy.
                let cached = cache
                    .as_ref()
                    .and_then(|cache| cache.get(&kv.key))
                    .filter(|cached| cached.revision == kv.mod_revision);
                let is_shared = cached.is_some();
                let object = match cached {
                    None => CachedObject::read(&kv).await?,
                    cached => cached,
                };
                if object.is_none() && selection.single_key().is_none_or(|key| key == kv.key) {
                    return Err(list_error(&selection.resource_type, &[kv.key]));
                }
                let mut selected = Vec::from_iter(object);
                if !unfiltered {
                    selection.filter(&mut selected).await?;
                }
                own_bytes += selected
                    .first()
                    .filter(|_| !is_shared)
                    .map_or(0, |object| object.memory_bytes());
                items.append(&mut selected);
            }
            if last_key.is_some() || !response.more {
                break;
            }
            if is_full(items.len(), own_bytes) {
                last_key = items.last().map(|o| o.key.clone());
                break;
            }
        }
        memory::hold_until_sent(own_bytes + size_of_val(items.as_slice()));
        reservation.shrink_to(0);
        let remaining = count
            .filter(|_| reports_remaining && last_key.is_some())
            .map(|count| count.saturating_sub(items.len()));
        let token = last_key.map(|last| token_after(selection, &last, request.at, remaining));
        Ok(ListPage {
            revision: request.at,
            items,
            continue_token: token,
            remaining,
        })
    }

    async fn read_store_page(
        &self,
        selection: &Selection,
        request: &RangeReq,
        needs_count: bool,
    ) -> Result<kontiki_base::kv::RangeRes> {
        let read = async {
            let mut page = self.kv.range_page(request.clone()).await?;
            page.count = page.kvs.len() as i64;
            if needs_count && page.more {
                let at = if request.at == Revision::ZERO {
                    page.revision
                } else {
                    request.at
                };
                let counting = RangeReq {
                    at,
                    count_only: true,
                    ..request.clone()
                };
                page.count = self.kv.range(counting).await?.count;
            }
            Ok(page)
        };
        match read.await {
            Ok(response) => Ok(response),
            Err(KvError::Compacted { .. }) => {
                let prefix = selection.resource_type.storage_prefix(None);
                let start = request
                    .range
                    .start
                    .strip_prefix(prefix.as_bytes())
                    .unwrap_or_default();
                if start.is_empty() {
                    let at = request.at;
                    return Err(Status::expired(format!(
                        "The resourceVersion for the provided list is too old: {at}"
                    )));
                }
                let token = ContinueToken {
                    revision: None,
                    start: String::from_utf8_lossy(start).into_owned(),
                    listed_at: None,
                    remaining: None,
                };
                Err(Status::continue_expired(token.encode()))
            }
            Err(KvError::FutureRevision) => {
                let current = self.kv.status().revision.get().unsigned_abs();
                let mut status =
                    Status::too_large_resource_version(request.at.get().unsigned_abs(), current);
                if let Some(details) = &mut status.details {
                    details.retry_after_seconds = 0;
                }
                debug_assert_eq!(status.code, Code::FutureRevision);
                Err(status)
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn is_event(resource_type: &ResourceType) -> bool {
    resource_type.key_prefix == "/registry/events"
}

fn token_after(
    selection: &Selection,
    last: &[u8],
    revision: Revision,
    remaining: Option<usize>,
) -> ContinueToken {
    let prefix = selection.resource_type.storage_prefix(None);
    let next_key = key_after(last);
    let start = next_key.strip_prefix(prefix.as_bytes()).unwrap_or_default();
    ContinueToken {
        revision: Some(revision),
        start: String::from_utf8_lossy(start).into_owned(),
        listed_at: None,
        remaining,
    }
}

pub(crate) fn paginate(
    revision: Revision,
    mut objects: Vec<Arc<CachedObject>>,
    limit: usize,
    selection: &Selection,
) -> ListPage {
    if limit == 0 || objects.len() <= limit {
        return ListPage {
            revision,
            items: objects,
            continue_token: None,
            remaining: None,
        };
    }
    let remaining = selection.is_unfiltered().then_some(objects.len() - limit);
    objects.truncate(limit);
    let continue_token = objects
        .last()
        .map(|o| token_after(selection, &o.key, revision, remaining));
    ListPage {
        revision,
        items: objects,
        continue_token,
        remaining,
    }
}

pub(crate) fn list_all_request(resource_type: &Arc<ResourceType>, namespace: &str) -> ListRequest {
    ListRequest {
        selection: Selection::all(resource_type, namespace),
        revision: None,
        version_match: None,
        limit: 0,
        continue_token: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crd_selectable_fields_can_be_nested() {
        let mut resource_type = ResourceType::clone(
            &kontiki_registry::resource_table::Registry::builtin()
                .resource("", "v1", "configmaps")
                .unwrap(),
        );
        resource_type.custom_selectable_fields = Some(vec![".spec.template.size.width".into()]);
        let resource_type = Arc::new(resource_type);
        let stored =
            json!({"metadata": {"name": "a"}, "spec": {"template": {"size": {"width": 7}}}})
                .to_string();
        let object = CachedObject::new(
            "/registry/configmaps/default/a".into(),
            stored.as_bytes(),
            Revision::new(2),
        )
        .unwrap();
        for (text, matches) in [
            ("spec.template.size.width=7", true),
            ("spec.template.size.width=8", false),
        ] {
            let fields = FieldSelector::parse(&resource_type, text).unwrap();
            assert_eq!(
                Selection {
                    fields,
                    ..Selection::all(&resource_type, "default")
                }
                .matches(&object),
                matches,
                "{text}"
            );
        }
    }

    #[test]
    fn continue_tokens_round_trip_and_reject_invalid_input() {
        for (revision, listed_at) in [(None, None), (Some(Revision::new(284)), Some(7))] {
            let token = ContinueToken {
                revision,
                start: "ns/name\0".into(),
                listed_at,
                remaining: revision.map(|_| 3),
            };
            assert_eq!(ContinueToken::decode(&token.encode()), Ok(token));
        }
        let forged = |v: Value| URL_SAFE_NO_PAD.encode(v.to_string());
        for invalid_token in [
            "zzz".to_owned(),
            "%".to_owned(),
            forged(json!({"v": "meta.k8s.io/v9", "rv": 1, "start": "a"})),
            forged(json!({"v": TOKEN_VERSION, "rv": 0, "start": "a"})),
            forged(json!({"v": TOKEN_VERSION, "rv": 1, "start": "../a"})),
            forged(json!({"v": TOKEN_VERSION, "rv": 1, "start": "/"})),
        ] {
            assert_eq!(
                ContinueToken::decode(&invalid_token).unwrap_err().code,
                Code::BadRequest,
                "{invalid_token}"
            );
        }
        let with_slash = forged(json!({"v": TOKEN_VERSION, "rv": 7, "start": "/ns/a\u{0}"}));
        assert_eq!(ContinueToken::decode(&with_slash).unwrap().start, "ns/a\0");
    }
}
