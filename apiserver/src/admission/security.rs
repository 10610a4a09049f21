//! The admission plugins that guard privileges: RBAC escalation, certificates, flow control objects
//! and the parts of NodeRestriction that read other objects.

use kontiki_base::Code;
use kontiki_registry::admission::{Request, node_restriction as restriction};
use kontiki_registry::authz::User;
use kontiki_registry::csr;
use kontiki_registry::flow_control::defaults as flow;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_registry::strategy::{pod_certificate, trust_bundle};
use kontiki_tree::Value;

use super::state::AdmissionChain;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::Target;

impl AdmissionChain {
    /// Runs admission for the resources that configure access control: certificates, mirror pods,
    /// flow control objects and RBAC objects.
    pub(crate) async fn admit_security_write(
        &self,
        request: &Request<'_>,
        target: &Target,
        new: &mut Value,
        old: Option<&Value>,
        options: &WriteOptions,
    ) -> Result<()> {
        if let Some(limit) = &self.plugins.event_rate_limit
            && !options.dry_run
        {
            limit.admit(request, new, self.env.now_mono())?;
        }
        if self.plugins.checks_owner_references {
            Box::pin(self.check_owner_references(request, target, new, old)).await?;
        }
        let warnings = &options.warnings;
        match (
            target.resource_type.group.as_str(),
            target.resource_type.plural.as_str(),
            old,
        ) {
            (csr::GROUP, csr::CSR_RESOURCE, None) => {
                self.admit_csr_create(request, target, new, warnings)
            }
            (csr::GROUP, trust_bundle::RESOURCE, _) => {
                self.admit_trust_bundle(request.user, target, new, old)
                    .await
            }
            (csr::GROUP, pod_certificate::RESOURCE, _) => {
                self.admit_pod_certificate_request(request.user, target, new, old)
                    .await
            }
            (kontiki_experiment::crd::GROUP, _, _) => {
                super::experiments::record_author(request.user, new, old);
                super::experiments::validate(self.experiments_enabled, target, new, old)
            }
            ("", "pods", None) => self.check_mirror_owner(request, new),
            (csr::GROUP, csr::CSR_RESOURCE, Some(old)) => {
                self.admit_csr_status(
                    request.user,
                    target,
                    request.subresource.map_or("", |sub| &sub.name),
                    new,
                    old,
                )
                .await
            }
            (flow::GROUP, plural, Some(old))
                if flow::changes_mandatory_spec(plural, &target.name, new, old) =>
            {
                Err(Status::forbidden(
                    &target.resource_type,
                    &target.name,
                    "the spec of this mandatory object cannot be changed; create your own \
                     FlowSchema and PriorityLevelConfiguration instead",
                ))
            }
            (flow::GROUP, ..) if !self.flow_control_enabled => {
                warnings.add(&["this has no effect: the server was started with \
                    --enable-priority-and-fairness=false"
                    .into()]);
                Ok(())
            }
            _ => {
                let pending = &options.pending;
                self.authorizer
                    .check_escalation(request.user, target, new, old, pending)
                    .await
            }
        }
    }

    /// Checks the part of NodeRestriction that needs the Node object: a node's new mirror pod must
    /// be owned by that Node.
    fn check_mirror_owner(&self, request: &Request<'_>, pod: &Value) -> Result<()> {
        let Some(node) = request.user.node_name() else {
            return Ok(());
        };
        let resource_type = self.storage.builtin_type("", "v1", "nodes");
        let cache = self
            .storage
            .watch_cache
            .get_ready(&resource_type)
            .ok_or_else(|| {
                Status::new(Code::Unavailable, "the watch cache for nodes is not ready")
            })?;
        let object = cache
            .get(resource_type.storage_key("", node).as_bytes())
            .map(|cached| cached.value());
        restriction::restrict_mirror_owner(
            request,
            pod,
            object
                .as_ref()
                .map(|object| str_at(object, &["metadata", "uid"])),
        )
    }
}

/// Applies NodeRestriction to the deletion or eviction of `object`.
pub(crate) fn check_node_delete(user: &User, target: &Target, object: &Value) -> Result<()> {
    restriction::restrict_delete(user, &target.resource_type, object)
}
