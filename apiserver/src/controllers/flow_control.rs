//! Controllers for FlowSchema and PriorityLevelConfiguration objects.
//!
//! They load the objects into the flow controller, recreate missing default objects, and maintain
//! the `Dangling` condition of each FlowSchema.

use std::sync::Arc;

use kontiki_registry::flow_control::defaults::{self, FLOW_SCHEMAS, GROUP, PRIORITY_LEVELS};
use kontiki_registry::flow_control::schema::with_dangling_condition;
use kontiki_registry::json::str_at;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::error::Result;
use crate::filters::flow_control::controller::FlowController;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::env::EnvExt as _;
use crate::verbs::create::NewObject;
use crate::verbs::transact::WriteOp;
use crate::verbs::update::Update;

const WATCHED_RESOURCES: &[(&str, &str)] = &[(GROUP, FLOW_SCHEMAS), (GROUP, PRIORITY_LEVELS)];
/// Maximum number of status updates in one transaction. etcd allows at most 128 operations.
const MAX_UPDATES_PER_TXN: usize = 100;

/// Reconfigures the flow controller whenever the objects change, until the server stops.
pub(crate) async fn run_config_sync(ctx: ControllerContext, controller: Arc<FlowController>) {
    let configure = || async {
        controller.configure(
            &ctx.storage.list_cached(GROUP, FLOW_SCHEMAS, None).await?,
            &ctx.storage
                .list_cached(GROUP, PRIORITY_LEVELS, None)
                .await?,
        );
        Ok(())
    };
    if controller.settings.enabled {
        reconcile_loop::run_controller(
            &ctx,
            "priority_and_fairness_config_queue",
            WATCHED_RESOURCES,
            configure,
        )
        .await;
    }
}

/// Maintains the default objects and the FlowSchema statuses until the server stops.
pub(crate) async fn run_ensurer(ctx: ControllerContext) {
    let reconcile = || async {
        reconcile_loop::defer_to_leader(&ctx).await;
        ensure_defaults_and_status(&ctx).await
    };
    reconcile_loop::run_controller(
        &ctx,
        "priority_and_fairness_config_producer",
        WATCHED_RESOURCES,
        reconcile,
    )
    .await;
}

/// Creates missing default objects and updates outdated FlowSchema statuses. Default objects that a
/// user has modified are left unchanged.
pub(crate) async fn ensure_defaults_and_status(ctx: &ControllerContext) -> Result<()> {
    let user = server_user();
    let options = server_write_options();
    let mut missing = Vec::new();
    for (plural, mut defaults_to_create) in [
        (PRIORITY_LEVELS, defaults::priority_levels()),
        (FLOW_SCHEMAS, defaults::flow_schemas()),
    ] {
        let existing = ctx.storage.list_cached(GROUP, plural, None).await?;
        let target = Target::new(&ctx.storage.builtin_type(GROUP, "v1", plural), "", "");
        defaults_to_create.retain(|object| {
            !existing
                .iter()
                .any(|other| other["metadata"]["name"] == object["metadata"]["name"])
        });
        missing.extend(defaults_to_create.into_iter().map(|body| {
            WriteOp::Create(NewObject {
                target: target.clone(),
                body,
                is_apply: false,
            })
        }));
    }
    if !missing.is_empty() {
        match ctx.verbs.transact(&user, &missing, &options).await {
            // On `AlreadyExists`, another server created an object first. That change triggers
            // another reconcile.
            Err(status) if status.code != kontiki_base::Code::AlreadyExists => return Err(status),
            _ => ctx.storage.sync_caches().await?,
        }
    }
    let levels = ctx
        .storage
        .list_cached(GROUP, PRIORITY_LEVELS, None)
        .await?;
    let resource_type = ctx.storage.builtin_type(GROUP, "v1", FLOW_SCHEMAS);
    let now = ctx.env.now_rfc3339();
    let mut updates = Vec::new();
    for schema in ctx.storage.list_cached(GROUP, FLOW_SCHEMAS, None).await? {
        if with_dangling_condition(&schema, &levels, &now) != schema {
            let target = Target::new(&resource_type, "", str_at(&schema, &["metadata", "name"]));
            updates.push(WriteOp::Update(Update::internal(target, |live| {
                Ok(with_dangling_condition(live, &levels, &now))
            })));
        }
    }
    for batch in updates.chunks(MAX_UPDATES_PER_TXN) {
        ctx.verbs.transact(&user, batch, &options).await?;
    }
    Ok(())
}
