//! Writes `status.typeChecking` of validating policies, once for each generation.

use std::sync::Arc;

use kontiki_registry::hooks::typing::type_checking;
use kontiki_registry::val::{put, str_at};
use serde_json::Value;

use crate::bootstrap::{options, server_user};
use crate::core::Core;
use crate::error::Result;
use crate::tend;
use crate::verbs::Target;
use crate::verbs::update::Update;

const GROUP: &str = "admissionregistration.k8s.io";
const POLICIES: &str = "validatingadmissionpolicies";

/// Runs until the server ends.
pub(crate) async fn run(core: Arc<Core>) {
    tend::follow(core, &[(GROUP, POLICIES)], look).await;
}

async fn look(core: Arc<Core>) -> Result<()> {
    tend::leader_first(&core).await;
    let checked = |live: &Value| {
        let mut new = live.clone();
        put(&mut new, &["status", "observedGeneration"], live["metadata"]["generation"].clone());
        put(&mut new, &["status", "typeChecking"], type_checking(&live["spec"], &core.registry()));
        Ok(new)
    };
    for policy in core.everything(GROUP, POLICIES, None).await? {
        if policy["status"]["observedGeneration"] != policy["metadata"]["generation"] {
            let target = Target::of(&core.builtin(GROUP, "v1", POLICIES), "", str_at(&policy, &["metadata", "name"]));
            core.update(&server_user(), &Update::own(target, checked), &options()).await?;
        }
    }
    Ok(())
}
