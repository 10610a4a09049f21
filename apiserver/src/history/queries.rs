//! [`History`]: pages of changes, and lists of the objects that existed at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use kontiki_base::{Code, Revision, limits};
use kontiki_proto::api;
use kontiki_registry::authz::User;
use kontiki_registry::json::str_at;
use kontiki_registry::partial_json::Fields;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::access::Access;
use super::classify::begins_deletion;
use super::forget::{self, Forgotten};
use super::layout::{Change, ResourceId};
pub(crate) use super::scan::Filter;
use super::scan::Scan;
use crate::authz::Checks;
use crate::error::Result;
use crate::memory;
use crate::memory::objects::BYTE_COPIES;
use crate::storage::cache::change::CachedObject;
use crate::storage::list::{ListPage, ListRequest, Selection, paginate};
use crate::storage::writer::{has_history, user_and_controller};
use crate::verbs::Verbs;

const DEFAULT_PAGE_CHANGES: usize = 500;

/// Reads the object history.
pub(crate) struct History {
    verbs: Arc<Verbs>,
}

/// The objects that existed at a time.
pub(crate) struct PastList {
    pub(crate) page: ListPage,
    /// Says what the list may lack.
    pub(crate) warning: Option<String>,
}

/// The earlier state of each key that has changed since a time. `None` if it did not exist.
type EarlierStates = BTreeMap<Bytes, Option<Arc<CachedObject>>>;

pub(crate) fn format_time(time_ms: i64) -> String {
    let time = Timestamp::from_millisecond(time_ms).unwrap_or_default();
    format!("{time:.3}")
}

impl History {
    pub(crate) const fn new(verbs: Arc<Verbs>) -> Self {
        Self { verbs }
    }

    fn check_is_recorded(&self, filter: &Filter) -> Result<()> {
        if !self.verbs.records_writers {
            return Err(Status::bad_request(
                "the object history is turned off on this server: see --history-retention",
            ));
        }
        let Some((group, plural)) = &filter.resource else {
            return match filter.name.as_str() {
                "" => Ok(()),
                _ => Err(Status::bad_request("a name needs a resource")),
            };
        };
        let registry = self.verbs.storage.registry();
        let mut served = registry.resource_types();
        match served.find(|served| served.group == *group && served.plural == *plural) {
            Some(served) if !has_history(served) => Err(Status::bad_request(format!(
                "{} have no history",
                served.group_resource()
            ))),
            // Any other resource may have had a CRD.
            None if !group.contains('.') => Err(Status::no_such_resource()),
            _ => Ok(()),
        }
    }

    /// Removes the changes of the object that the filter names. The caller must have authorized the
    /// request.
    pub(crate) async fn forget(&self, filter: &Filter) -> Result<Forgotten> {
        self.check_is_recorded(filter)?;
        if filter.name.is_empty() {
            return Err(Status::bad_request(
                "only the history of one object can be deleted: give its resource and its name",
            ));
        }
        forget::run(&*self.verbs.storage.kv, &*self.verbs.env, filter).await
    }

    /// Returns one page of changes, newest first. A page never splits a revision.
    pub(crate) async fn list_changes(
        &self,
        user: &User,
        filter: &Filter,
        limit: usize,
    ) -> Result<(api::ChangePage, Vec<api::Change>)> {
        let access = Access {
            authorizer: &self.verbs.authorizer,
            checks: Checks::new(&self.verbs.authorizer),
            user,
            filter,
        };
        access.check().await?;
        self.check_is_recorded(filter)?;
        loop {
            let page = self.read_page(&access, limit).await?;
            if !access.checks.decide_pending().await? {
                return access.checks.ensure_answered().map(|()| page);
            }
        }
    }

    async fn read_page(
        &self,
        access: &Access<'_>,
        limit: usize,
    ) -> Result<(api::ChangePage, Vec<api::Change>)> {
        let Verbs { storage, env, .. } = &*self.verbs;
        let filter = access.filter;
        let namespace_created = access.namespace_created(&*storage.kv).await?;
        let may_read = |id: &ResourceId| access.is_allowed(&id.group, &id.plural);
        let mut granted_at = BTreeMap::new();
        let mut last_hidden_ms = 0;
        let mut is_visible = |Change {
                                  resource, record, ..
                              }: &Change| {
            let ResourceId { group, plural, .. } = &**resource;
            let granted_at = granted_at
                .entry(resource.clone())
                .or_insert_with(|| access.granted_at(group, plural));
            let is_visible = record.revision > *granted_at
                && (record.revision >= namespace_created
                    || access.is_allowed_everywhere(group, plural));
            if !is_visible {
                last_hidden_ms = record.time_ms.max(last_hidden_ms);
            }
            is_visible
        };
        let mut scan = Scan::open(&*storage.kv, &**env, filter, &may_read).await?;
        let mut page = PageBuilder::new(limit, filter.resource.is_some());
        let next_revision = loop {
            let Some(changes) = scan.next().await? else {
                break 0;
            };
            let added: usize = changes.iter().map(Change::object_bytes).sum();
            scan.reserve(BYTE_COPIES * (page.bytes + added)).await?;
            if let Some(next_revision) = page.extend(changes.into_iter().filter(&mut is_visible)) {
                break next_revision;
            }
            if scan.scanned_bytes > limits::MAX_HISTORY_SCAN_BYTES {
                break scan.position + 1;
            }
        };
        memory::hold_until_sent(page.bytes);
        let state = scan.state;
        let complete_since_ms = state.complete_since_ms.max(last_hidden_ms);
        let head = api::ChangePage {
            next_revision,
            now_ms: env.now_wall().0,
            complete_since_ms,
            routine_since_ms: state.routine_since_ms.max(complete_since_ms),
        };
        Ok((head, page.changes))
    }

    /// Lists the objects that existed at a time. The caller must have authorized the request.
    pub(crate) async fn list_at(
        &self,
        user: &User,
        request: &ListRequest,
        time_ms: i64,
    ) -> Result<PastList> {
        let selection = &request.selection;
        let resource_type = &selection.resource_type;
        let filter = Filter {
            resource: Some((resource_type.group.clone(), resource_type.plural.clone())),
            namespace: selection.namespace.clone(),
            name: selection.fields.exact_name().unwrap_or_default().into(),
            since_ms: time_ms,
            with_routine: true,
            ..Filter::default()
        };
        self.check_is_recorded(&filter)?;
        if request.revision.is_some() {
            return Err(Status::bad_request(
                "a time and a resourceVersion cannot be combined",
            ));
        }
        // The list comes first, so that the history has every change that the list has.
        let current = self.verbs.list(&all_pages(selection)).await?.items;
        let (earlier, routine_since_ms) = self.take_back(user, resource_type, &filter).await?;
        let mut objects: Vec<_> = current
            .into_iter()
            .filter(|object| !earlier.contains_key(&object.key))
            .collect();
        let earlier = earlier.into_values().flatten().collect();
        let converter = &self.verbs.converter;
        let mut earlier = converter.convert_objects(resource_type, earlier).await?;
        selection.filter(&mut earlier).await?;
        objects.extend(earlier);
        let warning = (time_ms < routine_since_ms).then(|| {
            objects.retain(|object| !is_created_after(object, time_ms));
            format!(
                "routine changes before {} are no longer kept: statuses can be from a later \
                 time, and objects that controllers made can be missing",
                format_time(routine_since_ms)
            )
        });
        Ok(PastList {
            page: to_page(objects, request),
            warning,
        })
    }

    /// Returns the states before the filter's changes, and the time since which routine changes
    /// are kept.
    async fn take_back(
        &self,
        user: &User,
        resource_type: &ResourceType,
        filter: &Filter,
    ) -> Result<(EarlierStates, i64)> {
        let Verbs { storage, env, .. } = &*self.verbs;
        let access = Access {
            authorizer: &self.verbs.authorizer,
            checks: Checks::new(&self.verbs.authorizer),
            user,
            filter,
        };
        access.check_past().await?;
        let ResourceType { group, plural, .. } = resource_type;
        let granted_at = access.checks.run(|_| access.granted_at(group, plural));
        let granted_at = granted_at.await?;
        let everywhere = access
            .checks
            .run(|_| access.is_allowed_everywhere(group, plural));
        let visible_from = if everywhere.await? {
            0
        } else {
            access.namespace_created(&*storage.kv).await?
        };
        let mut scan = Scan::open(&*storage.kv, &**env, filter, &|_| true).await?;
        if filter.since_ms < scan.state.complete_since_ms {
            return Err(Status::expired(format!(
                "the object history begins at {}: choose a later time, or restore a backup",
                format_time(scan.state.complete_since_ms)
            )));
        }
        let mut states: BTreeMap<Bytes, (Bytes, i64)> = BTreeMap::new();
        let mut bytes = 0;
        while let Some(changes) = scan.next().await? {
            for Change { record, .. } in changes {
                if record.revision <= granted_at {
                    return Err(Status::expired(format!(
                        "that time is before your permission was granted: choose {} or later",
                        format_time(record.time_ms)
                    )));
                }
                let key = resource_type.storage_key(&record.namespace, &record.name);
                // Copy it, because the slice would keep its whole segment in memory.
                let is_visible = record.revision >= visible_from;
                let before = Bytes::copy_from_slice(if is_visible { &record.before } else { &[] });
                let size = |value: &Bytes| key.len() + value.len();
                bytes += size(&before);
                let replaced = states.insert(key.clone().into(), (before, record.before_revision));
                bytes -= replaced.map_or(0, |(replaced, _)| size(&replaced));
            }
            scan.reserve(bytes).await?;
            if bytes > limits::MAX_HISTORY_READ_BYTES
                || scan.scanned_bytes > limits::MAX_HISTORY_REWIND_BYTES
            {
                let message =
                    "too much has changed since that time: select a namespace or an object";
                return Err(Status::new(Code::TooLarge, message));
            }
        }
        let decode = |(key, (stored, revision)): (Bytes, (Bytes, i64))| {
            let object = CachedObject::new(key.clone(), &stored, Revision::new(revision));
            (key, object.map(Arc::new))
        };
        memory::hold_until_sent(bytes);
        let states = states.into_iter().map(decode).collect();
        Ok((states, scan.state.routine_since_ms))
    }
}

fn all_pages(selection: &Selection) -> ListRequest {
    ListRequest {
        selection: selection.clone(),
        revision: None,
        version_match: None,
        limit: 0,
        continue_token: None,
    }
}

fn is_created_after(object: &CachedObject, time_ms: i64) -> bool {
    const CREATION: Fields = Fields::Only(&[(
        "metadata",
        Fields::Only(&[("creationTimestamp", Fields::All)]),
    )]);
    // A cached object is valid JSON.
    let object = CREATION.parse(&object.json()).unwrap_or_default();
    let created = str_at(&object, &["metadata", "creationTimestamp"]).parse::<Timestamp>();
    created.is_ok_and(|created| created.as_millisecond() > time_ms)
}

/// Returns the requested page. The past does not change, so its token needs no revision.
fn to_page(mut objects: Vec<Arc<CachedObject>>, request: &ListRequest) -> ListPage {
    objects.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    if let Some(token) = &request.continue_token {
        let start = token.start_key(&request.selection);
        objects.retain(|object| object.key >= start);
    }
    let mut page = paginate(Revision::ZERO, objects, request.limit, &request.selection);
    if let Some(token) = &mut page.continue_token {
        token.revision = None;
    }
    page
}

struct PageBuilder {
    changes: Vec<api::Change>,
    bytes: usize,
    limit: usize,
    with_objects: bool,
}

impl PageBuilder {
    fn new(limit: usize, with_objects: bool) -> Self {
        Self {
            changes: Vec::new(),
            bytes: 0,
            limit: match limit {
                0 => DEFAULT_PAGE_CHANGES,
                limit => limit.min(limits::MAX_HISTORY_PAGE_CHANGES),
            },
            with_objects,
        }
    }

    /// Adds changes until the page is full, and then returns its last revision.
    fn extend(&mut self, changes: impl Iterator<Item = Change>) -> Option<i64> {
        for change in changes {
            let is_full =
                self.changes.len() >= self.limit || self.bytes >= limits::MAX_HISTORY_PAGE_BYTES;
            match self.changes.last() {
                Some(last) if is_full && last.revision != change.record.revision => {
                    return Some(last.revision);
                }
                _ => self.push(change),
            }
        }
        None
    }

    fn push(&mut self, change: Change) {
        let [before, after] = if self.with_objects {
            change.objects()
        } else {
            Default::default()
        };
        self.bytes += size_of::<api::Change>() + before.len() + after.len();
        let (user, controller) = user_and_controller(&change.record.user);
        self.changes.push(api::Change {
            r#type: change.event_type().into(),
            routine: change.is_routine(),
            begins_deletion: begins_deletion(&change.record),
            resource: Some(api::Resource {
                group: change.resource.group.clone(),
                version: String::new(),
                resource: change.resource.plural.clone(),
            }),
            revision: change.record.revision,
            time_ms: change.record.time_ms,
            user: user.into(),
            controller: controller.into(),
            continues: false,
            namespace: change.record.namespace,
            name: change.record.name,
            before,
            after,
        });
    }
}
