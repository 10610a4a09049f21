//! The ValidatingAdmissionPolicy status controller: writes `status.typeChecking` once for each
//! generation of a policy.

use kontiki_registry::dynamic_admission::type_checking::type_checking_status;
use kontiki_registry::json::{set_at, str_at};
use kontiki_tree::Value;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::verbs::update::Update;

const GROUP: &str = "admissionregistration.k8s.io";
const POLICIES: &str = "validatingadmissionpolicies";

/// Runs the controller until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    reconcile_loop::run_controller(
        &ctx,
        "validatingadmissionpolicy-status",
        &[(GROUP, POLICIES)],
        || reconcile(&ctx),
    )
    .await;
}

async fn reconcile(ctx: &ControllerContext) -> Result<()> {
    reconcile_loop::defer_to_leader(ctx).await;
    let with_type_checking = |live: &Value| {
        let mut new = live.clone();
        set_at(
            &mut new,
            &["status", "observedGeneration"],
            live["metadata"]["generation"].clone(),
        );
        set_at(
            &mut new,
            &["status", "typeChecking"],
            type_checking_status(&live["spec"], &ctx.storage.registry()),
        );
        Ok(new)
    };
    for policy in ctx.storage.list_cached(GROUP, POLICIES, None).await? {
        if policy["status"]["observedGeneration"] != policy["metadata"]["generation"] {
            let target = Target::new(
                &ctx.storage.builtin_type(GROUP, "v1", POLICIES),
                "",
                str_at(&policy, &["metadata", "name"]),
            );
            ctx.verbs
                .update(
                    &server_user(),
                    &Update::internal(target, with_type_checking),
                    &server_write_options(),
                )
                .await?;
        }
    }
    Ok(())
}
