//! The CSR controller: auto-approves node CSRs, signs approved CSRs and deletes expired ones, like
//! kube-controller-manager's approver, signer and cleaner.
//!
//! Each step is computed from the object that it replaces, so two servers cannot both issue a
//! certificate for one CSR.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_registry::authz::{Target as AuthzTarget, User};
use kontiki_registry::csr::{self, CSR_RESOURCE, GROUP};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json::{ensure_list, list_at, set_at, str_at};
use kontiki_registry::rbac;
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::authz::Authorizer;
use crate::authz::Checks;
use crate::certificates::pkcs10::ParsedCsr;
use crate::certificates::signer::ReloadableSigner;
use crate::error::Result;
use crate::request::options::controller_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::env::EnvExt as _;
use crate::verbs::update::Update;

/// Approves, signs and deletes CSRs.
pub(crate) struct CsrController {
    pub(crate) ctx: ControllerContext,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) signer: Arc<ReloadableSigner>,
}

impl CsrController {
    /// Runs the controller until the server stops. It also watches ClusterRoleBindings, because a
    /// new binding can make a pending CSR eligible for auto-approval.
    pub(crate) async fn run(self) {
        reconcile_loop::run_controller(
            &self.ctx,
            "certificate",
            &[(GROUP, CSR_RESOURCE), (rbac::GROUP, "clusterrolebindings")],
            || self.reconcile(),
        )
        .await;
    }

    async fn reconcile(&self) -> Result<()> {
        reconcile_loop::defer_to_leader(&self.ctx).await;
        self.ctx.verbs.ensure_clock_is_right()?;
        let checks = Checks::new(&self.authorizer);
        loop {
            let outcome = self.advance_all(&checks).await;
            if !checks.decide_pending().await? {
                return outcome.and(checks.ensure_answered());
            }
        }
    }

    async fn advance_all(&self, checks: &Checks<'_>) -> Result<()> {
        let mut outcome = Ok(());
        for request in self
            .ctx
            .storage
            .list_cached(GROUP, CSR_RESOURCE, None)
            .await?
        {
            let target = Target::new(
                &self.ctx.storage.builtin_type(GROUP, "v1", CSR_RESOURCE),
                "",
                str_at(&request, &["metadata", "name"]),
            );
            if csr::is_expired(&request, self.ctx.env.now_seconds()) {
                let resource_version =
                    Some(str_at(&request, &["metadata", "resourceVersion"]).to_owned());
                let preconditions = DeleteOptions {
                    resource_version,
                    ..DeleteOptions::default()
                };
                outcome = outcome.and(
                    self.ctx
                        .verbs
                        .delete(
                            &server_user(),
                            &target,
                            &preconditions,
                            &controller_write_options(),
                        )
                        .await
                        .map(drop),
                );
            } else if self.next_state(&request, checks).is_some() {
                outcome = outcome.and(self.advance(target, &request, checks).await);
            }
        }
        outcome
    }

    /// Approves or signs a CSR. As in Kubernetes, admission webhooks and policies can refuse that.
    async fn advance(&self, target: Target, cached: &Value, checks: &Checks<'_>) -> Result<()> {
        let is_approved = |request: &Value| csr::find_condition(request, "Approved").is_some();
        let step = if is_approved(cached) {
            "status"
        } else {
            "approval"
        };
        let subresource = target.resource_type.subresource(step).cloned();
        let next = |live: &Value| {
            // Another server may have taken this step, and the next one has another subresource.
            let is_due = is_approved(live) == is_approved(cached);
            let next = is_due.then(|| self.next_state(live, checks)).flatten();
            Ok(next.unwrap_or_else(|| live.clone()))
        };
        let update = Update {
            subresource,
            ..Update::internal(target, next)
        };
        self.ctx.update_with_admission(update).await
    }

    /// Returns the CSR after its next step (approval or signing), or `None` if this controller has
    /// nothing to do.
    fn next_state(&self, request: &Value, checks: &Checks<'_>) -> Option<Value> {
        if !csr::has_builtin_signer(request) || csr::is_finished(request) {
            return None;
        }
        let with_condition = |kind: &str, reason: &str, message: String| {
            let mut new = request.clone();
            ensure_list(&mut new, &["status", "conditions"]).push(
                json!({"type": kind, "status": "True", "reason": reason, "message": message}),
            );
            csr::set_condition_timestamps(&mut new, request, &self.ctx.env.now_rfc3339());
            new
        };
        if csr::find_condition(request, "Approved").is_none() {
            let permission = Self::auto_approval_permission(request, checks)?;
            return Some(with_condition(
                "Approved",
                "AutoApproved",
                format!("the requester may create {CSR_RESOURCE}/{permission}"),
            ));
        }
        Some(
            match self.signer.current()?.issue(
                request,
                self.ctx.env.now_seconds(),
                self.ctx.env.random_u64(),
            ) {
                Ok(pem) => {
                    let mut new = request.clone();
                    set_at(
                        &mut new,
                        &["status", "certificate"],
                        STANDARD.encode(pem).into(),
                    );
                    new
                }
                Err(error) => {
                    with_condition("Failed", "SignerValidationFailure", error.to_string())
                }
            },
        )
    }

    /// Returns the CSR subresource, such as `nodeclient`, whose `create` permission lets the
    /// requester's CSR be approved automatically.
    fn auto_approval_permission(request: &Value, checks: &Checks<'_>) -> Option<&'static str> {
        let groups = list_at(request, &["spec", "groups"])
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();
        let user = User {
            name: str_at(request, &["spec", "username"]).into(),
            groups,
            ..User::default()
        };
        csr::auto_approval_subresources(request, &ParsedCsr::from_object(request).ok()?.subject)
            .iter()
            .copied()
            .find(|subresource| {
                let permission = AuthzTarget::Resource {
                    group: GROUP,
                    resource: CSR_RESOURCE,
                    subresource,
                    namespace: "",
                    name: "",
                };
                checks.allows(&user, "create", permission)
            })
    }
}
