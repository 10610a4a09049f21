//! The RBAC controllers: index roles and bindings for the authorizer, aggregate ClusterRoles, and
//! create the default roles.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::{Code, Revision};
use kontiki_registry::json;
use kontiki_registry::rbac::{self, Kind, Policy};
use kontiki_registry::selector::LabelSelector;
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::authz::Authorizer;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::storage::cache::resource::ResourceCache;
use crate::verbs::create::NewObject;
use crate::verbs::transact::WriteOp;
use crate::verbs::update::Update;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of roles and bindings created in one transaction. etcd allows at most 128
/// operations.
const MAX_CREATES_PER_TXN: usize = 100;

/// The revision at which each key of one cache was last indexed.
type IndexedRevisions = BTreeMap<Bytes, Revision>;

/// Keeps the RBAC index in sync with the watch caches until the server stops.
pub(crate) async fn run_indexer(ctx: ControllerContext, authorizer: Arc<Authorizer>) {
    let resource_types =
        Kind::ALL.map(|(kind, plural)| (kind, ctx.storage.builtin_type(rbac::GROUP, "v1", plural)));
    let mut indexed: [IndexedRevisions; 4] = Default::default();
    loop {
        let mut caches = Vec::new();
        for (_, resource_type) in &resource_types {
            caches.extend(ctx.storage.ensure_cache(resource_type).await);
        }
        let [cache_a, cache_b, cache_c, cache_d] = caches.as_slice() else {
            ctx.env.sleep(RETRY_DELAY).await;
            continue;
        };
        let mut changes_a = cache_a.subscribe();
        let mut changes_b = cache_b.subscribe();
        let mut changes_c = cache_c.subscribe();
        let mut changes_d = cache_d.subscribe();
        let mut policy = authorizer.rbac.policy();
        let changed = caches.iter().zip(&resource_types).zip(&mut indexed).map(
            |((cache, (kind, _)), indexed)| sync_index(&ctx, *kind, cache, indexed, &mut policy),
        );
        // `fold` instead of `any`, which would stop at the first changed cache.
        if changed.fold(false, |any_changed, cache_changed| {
            any_changed | cache_changed
        }) {
            authorizer.rbac.set_policy(policy);
        }
        // `changed()` cannot fail: the senders belong to the caches, which are held here.
        tokio::select! {
            _ = changes_a.changed() => {}
            _ = changes_b.changed() => {}
            _ = changes_c.changed() => {}
            _ = changes_d.changed() => {}
            () = ctx.shutdown.wait() => return,
        }
    }
}

/// Applies the changes in `cache` to `policy`. Returns whether anything changed.
fn sync_index(
    ctx: &ControllerContext,
    kind: Kind,
    cache: &ResourceCache,
    indexed: &mut IndexedRevisions,
    policy: &mut Arc<Policy>,
) -> bool {
    let (_, objects) = cache.snapshot(cache.resource_type.storage_prefix(None).as_bytes(), || {
        ctx.storage.watch_cache.applied_revision()
    });
    let current: IndexedRevisions = objects
        .iter()
        .map(|object| (object.key.clone(), object.revision))
        .collect();
    if current == *indexed {
        return false;
    }
    let split_key = |key: &Bytes| {
        let key = String::from_utf8_lossy(key).into_owned();
        let mut parts = key.rsplit('/').map(str::to_owned);
        let name = parts.next().unwrap_or_default();
        let namespace = if cache.resource_type.namespaced {
            parts.next().unwrap_or_default()
        } else {
            String::new()
        };
        (namespace, name)
    };
    let policy = Arc::make_mut(policy);
    for deleted_key in indexed.keys().filter(|key| !current.contains_key(*key)) {
        let (namespace, name) = split_key(deleted_key);
        policy.update(kind, &namespace, &name, None);
    }
    for object in objects
        .iter()
        .filter(|object| indexed.get(&object.key) != Some(&object.revision))
    {
        let (namespace, name) = split_key(&object.key);
        policy.update(kind, &namespace, &name, Some(&object.value()));
    }
    *indexed = current;
    true
}

/// Runs the ClusterRole aggregation controller until the server stops.
///
/// Every server runs it, because the leader can fail before it has finished, and with an external
/// store no server is the leader.
pub(crate) async fn run_cluster_role_aggregation(ctx: ControllerContext) {
    let resource_type = ctx.storage.builtin_type(rbac::GROUP, "v1", "clusterroles");
    loop {
        let Some(cache) = ctx.storage.ensure_cache(&resource_type).await else {
            ctx.env.sleep(RETRY_DELAY).await;
            continue;
        };
        let mut changes = cache.subscribe();
        let outcome = sync_aggregated_roles(&ctx, &cache).await;
        let retry = async {
            let Err(status) = outcome else {
                return std::future::pending().await;
            };
            let delay = reconcile_loop::report_failure("ClusterRoleAggregator", &status);
            ctx.env.sleep(delay).await;
        };
        tokio::select! {
            // `changed()` cannot fail: the sender belongs to the cache, which is held here.
            _ = changes.changed() => {}
            () = retry => continue,
        }
        reconcile_loop::defer_to_leader(&ctx).await;
    }
}

/// Updates the rules of every ClusterRole that has an `aggregationRule`.
async fn sync_aggregated_roles(ctx: &ControllerContext, cache: &ResourceCache) -> Result<()> {
    let (_, objects) = cache.snapshot(cache.resource_type.storage_prefix(None).as_bytes(), || {
        ctx.storage.watch_cache.applied_revision()
    });
    let cluster_roles: Vec<Value> = objects.iter().map(|object| object.value()).collect();
    let mut outcome = Ok(());
    for role in cluster_roles
        .iter()
        .filter(|role| !role["aggregationRule"].is_null())
    {
        let rules = aggregated_rules(role, &cluster_roles);
        if role["rules"] == rules {
            continue;
        }
        let target = Target::new(
            &cache.resource_type,
            "",
            json::str_at(role, &["metadata", "name"]),
        );
        let update = Update::internal(target, move |live| {
            let mut new = live.clone();
            new["rules"] = rules.clone();
            Ok(new)
        });
        outcome = outcome.and(ctx.update_with_admission(update).await);
    }
    outcome
}

/// Returns the deduplicated rules of all other ClusterRoles that match one of `role`'s selectors.
/// The matches of each selector are taken in name order.
fn aggregated_rules(role: &Value, cluster_roles: &[Value]) -> Value {
    let mut rules: Vec<Value> = Vec::new();
    let role_name = &role["metadata"]["name"];
    for selector in json::list_at(role, &["aggregationRule", "clusterRoleSelectors"]) {
        let Ok(selector) = LabelSelector::from_object(selector) else {
            continue;
        };
        for other in cluster_roles
            .iter()
            .filter(|other| other["metadata"]["name"] != *role_name)
        {
            if selector.matches(other) {
                for rule in json::list_at(other, &["rules"]) {
                    if !rules.contains(rule) {
                        rules.push(rule.clone());
                    }
                }
            }
        }
    }
    json!(rules)
}

/// Creates the default roles and bindings that are missing. Existing ones are left as they are, so
/// that changes by users survive.
pub(crate) async fn ensure_default_roles(ctx: &ControllerContext) -> Result<()> {
    loop {
        let mut lost_race = false;
        for batch in missing_default_roles(ctx)
            .await?
            .chunks(MAX_CREATES_PER_TXN)
        {
            match ctx
                .verbs
                .transact(&server_user(), batch, &server_write_options())
                .await
            {
                Ok(_) => tracing::info!(objects = batch.len(), "created default roles"),
                Err(status) if status.code == Code::AlreadyExists => lost_race = true,
                Err(status) => return Err(status),
            }
        }
        if !lost_race {
            return Ok(());
        }
        // Another server created some of them first, and may fail before it creates the rest.
        ctx.storage.sync_caches().await?;
    }
}

async fn missing_default_roles(ctx: &ControllerContext) -> Result<Vec<WriteOp<'static>>> {
    let mut missing = Vec::new();
    for default in rbac::bootstrap_objects() {
        let plural = Kind::ALL
            .into_iter()
            .find(|(kind, _)| *kind == default.kind)
            .map_or("", |(_, plural)| plural);
        let resource_type = ctx.storage.builtin_type(rbac::GROUP, "v1", plural);
        // If the cache is stale, the create fails and the caller tries again.
        let cache = ctx.storage.ready_cache(rbac::GROUP, plural).await?;
        let key = Target::new(&resource_type, default.namespace, default.name).key();
        let exists = cache.get(&key).is_some() || cache.is_undecodable(&key);
        if !exists {
            let target = Target::new(&resource_type, default.namespace, "");
            missing.push(WriteOp::Create(NewObject {
                target,
                body: default.object,
                is_apply: false,
            }));
        }
    }
    Ok(missing)
}
