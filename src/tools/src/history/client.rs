//! [`HistoryClient`]: reads the object history through the REST API.

use std::collections::BTreeSet;
use std::sync::Once;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use kontiki_client::json::{list_at, str_at};
use kontiki_client::kube::{KubeClient, Method, StatusError, error_for_status};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_proto::api;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::object::{self, ObjectId, Resolved};
use crate::discovery::resource_types;

const PAGE_CHANGES: &str = "2000";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

/// One change of one object.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Change {
    pub(super) revision: i64,
    pub(super) time: String,
    pub(super) user: String,
    /// The built-in controller that made the change.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) controller: String,
    pub(super) r#type: String,
    pub(super) routine: bool,
    /// Whether the change removes the object, or marks it for deletion, for the first time.
    pub(super) begins_deletion: bool,
    #[serde(flatten)]
    pub(super) id: ObjectId,
    /// Null if the object was created.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) before: Value,
    /// Null if the object was removed.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) after: Value,
}

impl Change {
    /// Returns whether a server or a node made the change.
    pub(super) fn is_by_cluster(&self) -> bool {
        let prefixes = ["kontiki:", "system:node:", "system:apiserver"];
        prefixes.iter().any(|prefix| self.user.starts_with(prefix))
    }

    pub(super) fn is_by_service_account(&self) -> bool {
        self.user.starts_with("system:serviceaccount:")
    }

    pub(super) fn verb(&self) -> &'static str {
        match self.r#type.as_str() {
            "ADDED" => "created",
            _ if self.begins_deletion => "deleted",
            "DELETED" => "removed",
            _ => "changed",
        }
    }

    pub(super) fn author(&self) -> String {
        match self.user.as_str() {
            "" => "an unknown user".into(),
            user if self.controller.is_empty() => user.escape_debug().to_string(),
            user => format!("{user} ({})", self.controller)
                .escape_debug()
                .to_string(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Page {
    kind: String,
    metadata: Value,
    now: String,
    complete_since: String,
    routine_since: String,
    items: Vec<Change>,
}

/// Selects changes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Range {
    pub(super) since: Option<Timestamp>,
    pub(super) after_revision: i64,
    pub(super) with_routine: bool,
}

pub(super) struct HistoryClient {
    pub(super) kube: KubeClient,
    types: Vec<api::ResourceType>,
    /// The server's time when the command began.
    pub(super) now: Timestamp,
    pub(super) complete_since: Timestamp,
    pub(super) routine_since: Timestamp,
    /// An undo reads the same changes repeatedly, and must print each of these warnings only once.
    secrets_warning: Once,
    permission_warning: Once,
}

/// Returns the HTTP status code of a failed request, if a server responded.
pub(super) fn status_code(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<StatusError>().map(|error| error.code)
}

impl HistoryClient {
    pub(super) async fn connect(args: &KubeArgs) -> Result<Self> {
        let kube = args.connect()?;
        let page = read_page(&kube, "/history?limit=1&continue=1").await;
        let page = page.map_err(|error| match status_code(&error) {
            Some(403 | 404) => {
                anyhow!("this server shows no object history; it may not be Kontiki ({error})")
            }
            _ => error,
        })?;
        Ok(Self {
            types: resource_types(&kube).await?,
            kube,
            now: page.now.parse()?,
            complete_since: page.complete_since.parse()?,
            routine_since: page.routine_since.parse()?,
            secrets_warning: Once::new(),
            permission_warning: Once::new(),
        })
    }

    /// Resolves a `KIND` or `KIND/NAME` argument.
    pub(super) async fn resolve(&self, argument: &str, namespace: &str) -> Result<Resolved> {
        let mut resolved = object::resolve(&self.types, argument, namespace)?;
        if resolved.version.is_none() {
            // Without its CRD, only the history can tell whether a resource is namespaced.
            let mut is_namespaced = false;
            let found = |_| {
                is_namespaced = true;
                false
            };
            self.visit(&resolved.id, Range::default(), found).await?;
            if !is_namespaced {
                let resource = resolved.id.group_resource();
                eprintln!("warning: the cluster does not serve {resource}");
                resolved.id.namespace.clear();
            }
        }
        Ok(resolved)
    }

    /// Passes changes to `visit`, newest first, until it returns false. If `target` has no resource,
    /// they are those of all resources that the user may list, without their objects.
    pub(super) async fn visit(
        &self,
        target: &ObjectId,
        range: Range,
        mut visit: impl FnMut(Change) -> bool,
    ) -> Result<()> {
        let mut next = String::new();
        loop {
            let page = read_page(&self.kube, &page_path(target, range, &next)).await?;
            let begins: Timestamp = page.complete_since.parse()?;
            let is_cut_off = begins > self.complete_since
                && range.after_revision == 0
                && range.since.is_none_or(|since| since < begins);
            if is_cut_off {
                self.permission_warning.call_once(|| {
                    eprintln!(
                        "warning: changes up to {begins:.0} are left out: they have expired, or \
                         are older than your permissions"
                    );
                });
            }
            if !page.items.into_iter().all(&mut visit) {
                return Ok(());
            }
            match page.metadata["continue"].as_str() {
                Some(token) => next = token.into(),
                None => return Ok(()),
            }
        }
    }

    /// Returns the changes of one object, newest first.
    pub(super) async fn changes(&self, id: &ObjectId, range: Range) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        let collect = |change: Change| {
            changes.extend((change.id == *id).then_some(change));
            true
        };
        self.visit(id, range, collect).await?;
        Ok(changes)
    }

    /// Passes the changes of all resources that the user may list to `visit`. Those of each
    /// resource come newest first. An empty namespace selects the whole cluster.
    pub(super) async fn visit_all(
        &self,
        namespace: &str,
        range: Range,
        mut visit: impl FnMut(Change),
    ) -> Result<()> {
        let mut collections = BTreeSet::new();
        let everything = ObjectId::new("", "", namespace, "");
        let add_collection = |Change { id, .. }| {
            collections.insert(if id.is("", "namespaces") {
                ObjectId::new("", "namespaces", "", namespace)
            } else {
                ObjectId::new(&id.group, &id.resource, namespace, "")
            });
            true
        };
        self.visit(&everything, range, add_collection).await?;
        for collection in collections {
            let pass_on = |change| {
                visit(change);
                true
            };
            match self.visit(&collection, range, pass_on).await {
                Err(error) if status_code(&error) == Some(403) && collection.is("", "secrets") => {
                    let warn = || eprintln!("warning: Secrets are left out: {error}");
                    self.secrets_warning.call_once(warn);
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Deletes the recorded changes of one object, and returns their number.
    pub(super) async fn forget(&self, id: &ObjectId) -> Result<u64> {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("group", &id.group)
            .append_pair("resource", &id.resource)
            .append_pair("namespace", &id.namespace)
            .append_pair("name", &id.name)
            .finish();
        let path = format!("/history?{query}");
        let mut changes = 0;
        loop {
            let result = self.kube.send(Method::DELETE, &path, &Value::Null).await;
            let result = result.map_err(|error| match status_code(&error) {
                Some(404 | 405) => {
                    anyhow!("this server cannot delete a history: upgrade it ({error})")
                }
                _ => error,
            })?;
            changes += result["changes"]
                .as_u64()
                .context("the response has no count")?;
            if result["complete"] == true {
                return Ok(changes);
            }
        }
    }

    /// Passes the changes of all cluster-scoped resources that the user may list to `visit`.
    pub(super) async fn visit_cluster_scoped(
        &self,
        range: Range,
        mut visit: impl FnMut(Change),
    ) -> Result<()> {
        let types = self
            .types
            .iter()
            .filter(|served| is_stored(served) && !served.namespaced);
        let collections = types
            .filter_map(|served| served.resource.as_ref())
            .map(|id| ObjectId::new(&id.group, &id.resource, "", ""));
        for collection in BTreeSet::from_iter(collections) {
            let pass_on = |change| {
                visit(change);
                true
            };
            match self.visit(&collection, range, pass_on).await {
                Err(error) if status_code(&error) == Some(403) => {}
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Gets the current object in the version of `like`, or `None` if it does not exist.
    pub(super) async fn live(&self, id: &ObjectId, like: &Value) -> Result<Option<Value>> {
        match self.kube.get(&id.path_for(like)).await {
            Err(error) if status_code(&error) == Some(404) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Gets the object that an owner reference of a dependent in `namespace` names, if it exists.
    pub(super) async fn live_owner(&self, owner: &Value, namespace: &str) -> Result<Option<Value>> {
        let api_version = str_at(owner, &["apiVersion"]);
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let found = self.types.iter().find_map(|served| {
            let id = served.resource.as_ref()?;
            let is_kind = served.kind.eq_ignore_ascii_case(str_at(owner, &["kind"]));
            (is_kind && id.group == group).then_some((served.namespaced, id))
        });
        let Some((is_namespaced, resource)) = found else {
            return Ok(None);
        };
        let namespace = if is_namespaced { namespace } else { "" };
        let name = str_at(owner, &["name"]);
        let id = ObjectId::new(group, &resource.resource, namespace, name);
        self.live(&id, owner).await
    }

    /// Returns a current object whose metadata matches, of any resource that the user may list. An
    /// empty namespace selects the whole cluster. A resource whose list fails is added to `skipped`.
    pub(super) async fn find_live(
        &self,
        namespace: &str,
        skipped: &mut BTreeSet<String>,
        mut matches: impl FnMut(&ObjectId, &Value) -> bool,
    ) -> Result<Option<ObjectId>> {
        let mut listed = skipped.clone();
        for served in &self.types {
            let Some(resource) = &served.resource else {
                continue;
            };
            let id = ObjectId::new(&resource.group, &resource.resource, namespace, "");
            let is_in_scope = served.namespaced || namespace.is_empty();
            if !is_stored(served) || !is_in_scope || !listed.insert(id.group_resource()) {
                continue;
            }
            let list = match get(&self.kube, &id.path(&resource.version), METADATA_LIST).await {
                Err(error) if matches!(status_code(&error), Some(403 | 404)) => continue,
                // Its conversion webhook may be the very thing that was deleted.
                Err(error) if status_code(&error) == Some(500) => {
                    eprintln!("warning: cannot list {}: {error}", id.group_resource());
                    skipped.insert(id.group_resource());
                    continue;
                }
                list => serde_json::from_slice(&list?)?,
            };
            for item in list_at(&list, &["items"]) {
                let [namespace, name] =
                    ["namespace", "name"].map(|f| str_at(item, &["metadata", f]));
                let found = ObjectId::new(&id.group, &id.resource, namespace, name);
                if matches(&found, item) {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    /// Warns if the history does not cover a range.
    pub(super) async fn warn_if_incomplete(&self, range: Range) -> Result<()> {
        let (begins, what) = if range.with_routine {
            (self.routine_since, "routine changes")
        } else {
            (self.complete_since, "changes")
        };
        if range.since.is_some_and(|since| since < begins)
            && may_predate(self.cluster_creation().await?, begins)
        {
            eprintln!("warning: {what} before {begins:.0} can be missing from the history");
        }
        Ok(())
    }

    /// Returns when `kube-system` was created, if the user may read it. It cannot be deleted, so it
    /// is as old as the cluster.
    async fn cluster_creation(&self) -> Result<Option<Timestamp>> {
        let namespace = match self.kube.get("/api/v1/namespaces/kube-system").await {
            Err(error) if matches!(status_code(&error), Some(403 | 404)) => return Ok(None),
            namespace => namespace?,
        };
        let created = str_at(&namespace, &["metadata", "creationTimestamp"]);
        Ok(created.parse().ok())
    }
}

/// Returns whether a `creationTimestamp`, which has whole seconds, is unknown or before `time`.
fn may_predate(created: Option<Timestamp>, time: Timestamp) -> bool {
    created.is_none_or(|created| created.as_second() < time.as_second())
}

/// An aggregated API has no gRPC service, and no history.
fn is_stored(served: &api::ResourceType) -> bool {
    !served.service.is_empty() && served.verbs.iter().any(|verb| verb == "watch")
}

fn page_path(target: &ObjectId, range: Range, next: &str) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("limit", PAGE_CHANGES);
    query.append_pair("continue", next);
    query.append_pair("afterRevision", &range.after_revision.to_string());
    query.append_pair("routine", &range.with_routine.to_string());
    query.extend_pairs(range.since.map(|since| ("since", since.to_string())));
    if target.resource.is_empty() {
        query.append_pair("namespace", &target.namespace);
        format!("/history?{}", query.finish())
    } else {
        // The server ignores the version.
        format!("{}?history=true&{}", target.path("v1"), query.finish())
    }
}

async fn get(kube: &KubeClient, path: &str, accept: &str) -> Result<Bytes> {
    let response = kube
        .request(Method::GET, path, accept, &Value::Null)
        .await?;
    Ok(error_for_status(response).await?.bytes().await?)
}

async fn read_page(kube: &KubeClient, path: &str) -> Result<Page> {
    let body = get(kube, path, "application/json").await?;
    let page: Page = serde_json::from_slice(&body).context("cannot decode the history")?;
    ensure!(
        page.kind == "ChangeList",
        "this server shows no object history; it may not be Kontiki"
    );
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_older_than_its_history_has_a_gap() {
        let at = |ms| Timestamp::from_millisecond(ms).unwrap();
        assert!(!may_predate(Some(at(56_000)), at(56_059)));
        assert!(may_predate(Some(at(55_000)), at(56_059)));
        assert!(may_predate(None, at(56_059)));
    }
}
