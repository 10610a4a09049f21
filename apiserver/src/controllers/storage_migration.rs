//! The StorageVersionMigration controller: stores every object of a resource again, and then
//! removes the old versions from the `status.storedVersions` of its CRD.
//!
//! A migration records the store's revision when it starts. It is complete after a pass over the
//! store that finds no object from before that revision, and none in another version. All progress
//! is therefore in the store: any server can continue a migration, and several can work on one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use kontiki_base::backoff::Backoff;
use kontiki_base::kv::{KeyValue, RangeReq};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_registry::json::{list_at, set_at, str_at};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_registry::strategy::crd::storage_version;
use kontiki_registry::strategy::storage_migration::{GROUP, RESOURCE, has_condition};
use kontiki_registry::time;
use kontiki_tree::{Value, json};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::error::Result;
use crate::storage::Target;
use crate::storage::cache::key_after;
use crate::storage::get::LiveObject;
use crate::util::conditions::set_condition;
use crate::util::env::EnvExt as _;

/// How long a migration waits for its resource to be served. The CRD may have been applied with it.
const RESOURCE_TIMEOUT_SECONDS: i64 = 60;
/// The number of objects that are read at once, and between two reports of progress.
const PAGE_OBJECTS: usize = 100;
/// The number of objects that one migration converts and writes at the same time.
const CONCURRENT_WRITES: usize = 16;
/// Further migrations wait until one of these has finished or has been deleted.
const CONCURRENT_MIGRATIONS: usize = 32;
/// A pass ends early after this many failures, because the cause is then not in single objects.
const MAX_FAILURES: usize = 100;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// The condition of a CRD whose objects are being migrated.
const CRD_CONDITION: &str = "StorageMigrating";

/// Runs the controller until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    let (queue, queued) = mpsc::channel(CONCURRENT_MIGRATIONS);
    let started = Mutex::new(BTreeSet::new());
    let dispatch = reconcile_loop::run_controller(
        &ctx,
        "storage-version-migrator-controller",
        &[(GROUP, RESOURCE)],
        || enqueue_new(&ctx, &started, &queue).boxed(),
    );
    let work = ReceiverStream::new(queued).for_each_concurrent(CONCURRENT_MIGRATIONS, |object| {
        Migration::new(&ctx, object).run()
    });
    tokio::join!(dispatch.boxed(), work.boxed());
}

/// Queues the unfinished migrations whose UIDs are not in `started`.
async fn enqueue_new(
    ctx: &ControllerContext,
    started: &Mutex<BTreeSet<String>>,
    queue: &mpsc::Sender<Value>,
) -> Result<()> {
    let uid = |migration: &Value| str_at(migration, &["metadata", "uid"]).to_owned();
    let mut migrations = ctx.storage.list_cached(GROUP, RESOURCE, None).await?;
    migrations.retain(|migration| !is_finished(migration));
    let unfinished = migrations.iter().map(uid).collect();
    let known = std::mem::replace(&mut *started.lock().await, unfinished);
    for migration in migrations {
        if !known.contains(&uid(&migration)) && queue.send(migration).await.is_err() {
            return Err(Status::internal("the migration workers have stopped"));
        }
    }
    Ok(())
}

fn is_finished(migration: &Value) -> bool {
    has_condition(migration, "Succeeded") || has_condition(migration, "Failed")
}

fn condition(condition_type: &str, is_true: bool, reason: &str, message: &str) -> Value {
    let status = if is_true { "True" } else { "False" };
    json!({ "type": condition_type, "status": status, "reason": reason, "message": message })
}

/// One StorageVersionMigration that has not finished.
struct Migration<'a> {
    ctx: &'a ControllerContext,
    target: Target,
    object: Value,
}

impl<'a> Migration<'a> {
    fn new(ctx: &'a ControllerContext, object: Value) -> Self {
        let resource_type = ctx.storage.builtin_type(GROUP, "v1", RESOURCE);
        let target = Target::new(&resource_type, "", str_at(&object, &["metadata", "name"]));
        Self {
            ctx,
            target,
            object,
        }
    }

    /// Works on the migration until it has finished or has been deleted.
    async fn run(self) {
        let mut backoff = RETRY_BACKOFF;
        while let Err(status) = self.attempt().await {
            tracing::debug!(name = self.target.name, %status, "storage migration failed; retrying");
            self.ctx.env.sleep(backoff.next_delay()).await;
        }
    }

    async fn attempt(&self) -> Result<()> {
        if !self.wait_for_turn().await? {
            return self.release_crd().await;
        }
        let Some(resource_type) = self.resource_type() else {
            return self.wait_or_fail().await;
        };
        let result = self.migrate(&resource_type).await;
        if let Err(status) = &result {
            self.report(&format!(
                "The migration is retrying after an error: {status}"
            ))
            .await?;
        }
        result
    }

    /// Waits while this server is a follower and another one reports progress. Returns `false` if
    /// the migration has finished or has been deleted.
    async fn wait_for_turn(&self) -> Result<bool> {
        let mut last_revision = None;
        loop {
            let live = self.ctx.storage.read_fresh(&self.target).await?;
            if !live.value.is_some_and(|live| self.is_active(&live)) {
                return Ok(false);
            }
            if self.ctx.storage.kv.status().is_leader || last_revision == Some(live.revision) {
                return Ok(true);
            }
            last_revision = Some(live.revision);
            reconcile_loop::defer_to_leader(self.ctx).await;
        }
    }

    /// Returns whether `live` is this migration, and has not finished.
    fn is_active(&self, live: &Value) -> bool {
        live["metadata"]["uid"] == self.object["metadata"]["uid"] && !is_finished(live)
    }

    /// Returns the group and the plural name of the resource to migrate.
    fn resource(&self) -> (&str, &str) {
        let field = |name| str_at(&self.object, &["spec", "resource", name]);
        (field("group"), field("resource"))
    }

    fn resource_type(&self) -> Option<Arc<ResourceType>> {
        let registry = self.ctx.storage.registry();
        let mut types = registry.resource_types();
        types
            .find(|r| r.is_stored() && (r.group.as_str(), r.plural.as_str()) == self.resource())
            .cloned()
    }

    async fn wait_or_fail(&self) -> Result<()> {
        let (group, plural) = self.resource();
        let message =
            format!("the group {group:?} has no resource {plural:?} that is served and stored");
        let created = time::parse(str_at(&self.object, &["metadata", "creationTimestamp"]));
        let deadline = created.unwrap_or(0) + RESOURCE_TIMEOUT_SECONDS;
        // A server that has just started may not have loaded an existing CRD yet.
        let crd = self.read_crd().await?;
        let is_served = |version: &Value| version["served"] == true;
        let is_loading =
            crd.is_some_and(|crd| list_at(&crd, &["spec", "versions"]).iter().any(is_served));
        if is_loading || self.ctx.env.now_seconds() < deadline {
            return Err(Status::new(Code::NotFound, message));
        }
        self.finish(condition(
            "Failed",
            true,
            "StorageVersionMigrationFailed",
            &message,
        ))
        .await
    }

    async fn migrate(&self, resource_type: &Arc<ResourceType>) -> Result<()> {
        let Some(start) = self.start().await? else {
            return self.release_crd().await;
        };
        let version = &resource_type.storage_gvk.version;
        let crd = self.read_crd().await?;
        if let Some(crd) = &crd {
            if storage_version(crd).is_none_or(|storage| storage["name"] != version.as_str()) {
                let message = "this server has not loaded the CRD's storage version yet";
                return Err(Status::new(Code::Unavailable, message));
            }
            let message = self.crd_message();
            self.update_crd(
                crd,
                condition(CRD_CONDITION, true, "MigrationRunning", &message),
                None,
            )
            .await?;
        }
        loop {
            match self.rewrite_outdated(resource_type, start).await? {
                Pass::FoundNothing => break,
                Pass::Rewrote => {}
                Pass::Cancelled => return self.release_crd().await,
            }
        }
        if let Some(crd) = &crd {
            let message = "The migration has succeeded and the stored versions have been updated";
            let done = condition(CRD_CONDITION, false, "MigrationSucceeded", message);
            self.update_crd(crd, done, Some(version)).await?;
        }
        self.finish(condition(
            "Succeeded",
            true,
            "StorageVersionMigrationSucceeded",
            "",
        ))
        .await
    }

    /// Marks the migration as running, and returns the revision at which it started. Returns `None`
    /// if it has finished or has been deleted.
    async fn start(&self) -> Result<Option<Revision>> {
        let revision = self.ctx.storage.quorum_revision().await?;
        let now = self.ctx.env.now_rfc3339();
        let live = self
            .update(|migration| {
                if str_at(migration, &["status", "resourceVersion"]).is_empty() {
                    set_at(
                        migration,
                        &["status", "resourceVersion"],
                        json!(revision.to_string()),
                    );
                }
                if !has_condition(migration, "Running") {
                    set_condition(migration, running("The migration is running"), &now);
                }
            })
            .await?;
        let recorded = |live: Value| str_at(&live, &["status", "resourceVersion"]).parse().ok();
        // A client can record a revision from the future, which no rewrite would ever pass.
        Ok(live.map(|live| recorded(live).map_or(revision, Revision::new).min(revision)))
    }

    /// Reads all objects from the store, and rewrites those that are outdated.
    async fn rewrite_outdated(
        &self,
        resource_type: &Arc<ResourceType>,
        start: Revision,
    ) -> Result<Pass> {
        let mut request = RangeReq {
            limit: PAGE_OBJECTS,
            ..RangeReq::new(KeyRange::prefix(resource_type.storage_prefix(None)))
        };
        let mut pass = Pass::FoundNothing;
        let mut processed = 0;
        let mut failures = Vec::new();
        loop {
            let page = self.ctx.storage.kv.range_page(request.clone()).await?;
            let next_key = page
                .kvs
                .last()
                .filter(|_| page.more)
                .map(|kv| key_after(&kv.key));
            processed += page.kvs.len();
            let results: Vec<Result<bool>> = stream::iter(page.kvs)
                .map(|kv| self.rewrite_if_outdated(resource_type, kv, start))
                .buffered(CONCURRENT_WRITES)
                .collect()
                .await;
            let has_rewritten = results.iter().any(|result| matches!(result, Ok(true)));
            failures.extend(results.into_iter().filter_map(Result::err));
            if has_rewritten {
                pass = Pass::Rewrote;
                let progress = format!("The migration has processed {processed} objects");
                if !self.report(&progress).await? {
                    return Ok(Pass::Cancelled);
                }
            }
            match next_key {
                Some(key) if failures.len() < MAX_FAILURES => request.range.start = key,
                _ => return failures.into_iter().next().map_or(Ok(pass), Err),
            }
        }
    }

    /// Returns whether the stored object was outdated. An error names the object.
    async fn rewrite_if_outdated(
        &self,
        resource_type: &Arc<ResourceType>,
        stored: KeyValue,
        start: Revision,
    ) -> Result<bool> {
        let live = LiveObject::from_stored(Some(stored))?;
        let api_version = resource_type.storage_gvk.api_version();
        let is_outdated =
            |object: &Value| live.revision <= start || object["apiVersion"] != api_version;
        let Some(object) = live.value.filter(is_outdated) else {
            return Ok(false);
        };
        let meta = |field| str_at(&object, &["metadata", field]);
        let name = ObjectKey::new(meta("namespace"), meta("name"));
        let target = Target::new(resource_type, &name.namespace, &name.name);
        match self.ctx.verbs.rewrite(target, object, live.revision).await {
            Ok(()) => Ok(true),
            Err(status) => Err(Status::new(
                status.code,
                format!("cannot migrate {name}: {status}"),
            )),
        }
    }

    /// Sets the message of the `Running` condition. Returns whether the migration should continue.
    async fn report(&self, message: &str) -> Result<bool> {
        let now = self.ctx.env.now_rfc3339();
        let live = self
            .update(|migration| set_condition(migration, running(message), &now))
            .await?;
        Ok(live.is_some())
    }

    async fn finish(&self, result: Value) -> Result<()> {
        let now = self.ctx.env.now_rfc3339();
        let completed = condition(
            "Running",
            false,
            "MigrationCompleted",
            "Migration completed",
        );
        let change = |migration: &mut Value| {
            set_condition(migration, completed.clone(), &now);
            set_condition(migration, result.clone(), &now);
        };
        self.update(change).await.map(drop)
    }

    /// Changes the migration and returns it. Returns `None` if it has finished or has been deleted.
    async fn update(&self, change: impl Fn(&mut Value) + Send + Sync) -> Result<Option<Value>> {
        let is_active = |live: &Value| self.is_active(live);
        let change_if_active = |live: &mut Value| {
            if is_active(live) {
                change(live);
            }
        };
        match self.ctx.update_object(&self.target, change_if_active).await {
            Err(status) if status.code == Code::NotFound => Ok(None),
            result => Ok(Some(result?).filter(is_active)),
        }
    }

    fn crd_target(&self) -> Target {
        let storage = &self.ctx.storage;
        let crds = storage.builtin_type("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        let (group, plural) = self.resource();
        Target::new(&crds, "", &format!("{plural}.{group}"))
    }

    async fn read_crd(&self) -> Result<Option<Value>> {
        Ok(self.ctx.storage.read_fresh(&self.crd_target()).await?.value)
    }

    /// Sets the condition of the CRD, and its only stored version. Fails if the CRD's spec is no
    /// longer that of `crd`, because objects may since have been stored in another version.
    async fn update_crd(
        &self,
        crd: &Value,
        mut condition: Value,
        stored_version: Option<&str>,
    ) -> Result<()> {
        let now = self.ctx.env.now_rfc3339();
        condition["observedGeneration"] = crd["metadata"]["generation"].clone();
        let has_same_spec = |live: &Value| {
            ["uid", "generation"]
                .iter()
                .all(|field| live["metadata"][field] == crd["metadata"][field])
        };
        let change = |live: &mut Value| {
            if has_same_spec(live) {
                set_condition(live, condition.clone(), &now);
                if let Some(version) = stored_version {
                    set_at(live, &["status", "storedVersions"], json!([version]));
                }
            }
        };
        if has_same_spec(&self.ctx.update_object(&self.crd_target(), change).await?) {
            Ok(())
        } else {
            Err(Status::new(Code::Conflict, "the CRD has changed"))
        }
    }

    /// Clears the CRD's condition if it still says that this migration is running.
    async fn release_crd(&self) -> Result<()> {
        let is_marked = |crd: &Value| {
            let conditions = list_at(crd, &["status", "conditions"]);
            conditions
                .iter()
                .any(|condition| condition["message"] == self.crd_message())
        };
        let Some(crd) = self.read_crd().await?.filter(is_marked) else {
            return Ok(());
        };
        let stopped = condition(
            CRD_CONDITION,
            false,
            "MigrationStopped",
            "The migration has stopped",
        );
        self.update_crd(&crd, stopped, None).await
    }

    fn crd_message(&self) -> String {
        format!("Migration {} is running", self.target.name)
    }
}

fn running(message: &str) -> Value {
    condition("Running", true, "MigrationRunning", message)
}

/// The result of one pass over the objects of a resource.
#[derive(Clone, Copy, Debug)]
enum Pass {
    FoundNothing,
    Rewrote,
    /// The migration is no longer active.
    Cancelled,
}
