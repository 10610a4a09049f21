//! Publishes the `extension-apiserver-authentication` ConfigMap, from which extension API servers
//! learn how to verify this server.

use std::sync::Arc;
use std::time::Duration;

use kontiki_registry::json::str_at;
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use crate::error::Result;
use crate::extensions::aggregation::front_proxy::FrontProxy;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::verbs::create::NewObject;
use crate::verbs::update::Update;

/// The ConfigMap that extension API servers read at startup.
pub(super) const CONFIG_MAP_NAME: &str = "extension-apiserver-authentication";

/// Delay before retrying a failed write. On a new cluster, `kube-system` may not exist yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Writes the ConfigMap at startup and whenever the CAs change.
pub(crate) async fn run(ctx: ControllerContext, front_proxy: Option<Arc<FrontProxy>>) {
    let Some(front_proxy) = front_proxy.as_deref() else {
        return;
    };
    let mut bundles = front_proxy.bundles.subscribe();
    bundles.mark_changed();
    while bundles.changed().await.is_ok() {
        while let Err(status) = sync_config_map(&ctx, front_proxy).await {
            tracing::debug!(
                %status,
                "cannot publish the extension-apiserver-authentication ConfigMap; retrying"
            );
            ctx.env.sleep(RETRY_DELAY).await;
        }
    }
}

async fn sync_config_map(ctx: &ControllerContext, front_proxy: &FrontProxy) -> Result<()> {
    let target = Target::new(
        &ctx.storage.builtin_type("", "v1", "configmaps"),
        "kube-system",
        CONFIG_MAP_NAME,
    );
    let existing = ctx.storage.read_fresh(&target).await?.value;
    let allowed_names =
        |live: &Value| str_at(live, &["data", "requestheader-allowed-names"]).to_owned();
    let Some(live) = existing else {
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": CONFIG_MAP_NAME, "namespace": "kube-system" },
            "data": front_proxy.config_map_data(""),
        });
        let new = NewObject {
            target: Target {
                name: String::new(),
                ..target
            },
            body: object,
            is_apply: false,
        };
        // If another server creates the ConfigMap first, the next attempt adds this server's name.
        return ctx
            .verbs
            .create(&server_user(), &new, &server_write_options())
            .await
            .map(|_| ());
    };
    if live["data"] == front_proxy.config_map_data(&allowed_names(&live)) {
        return Ok(());
    }
    let update = Update::internal(target, |live| {
        let mut new = live.clone();
        new["data"] = front_proxy.config_map_data(&allowed_names(live));
        Ok(new)
    });
    ctx.verbs
        .update(&server_user(), &update, &server_write_options())
        .await
        .map(|_| ())
}
