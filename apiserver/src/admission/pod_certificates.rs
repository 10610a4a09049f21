//! Admission of ClusterTrustBundles and PodCertificateRequests: their X.509 content, the permission
//! to act for a signer, and the restriction of nodes to their own pods.

use kontiki_registry::admission::DefaultPlugin;
use kontiki_registry::admission::pod_certificate::{Subjects, check_subjects};
use kontiki_registry::authz::User;
use kontiki_registry::csr::{GROUP, signer_name};
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json::{remove_at, semantic_eq, str_at};
use kontiki_registry::status::Status;
use kontiki_registry::strategy::pod_certificate;
use kontiki_tree::Value;

use super::state::AdmissionChain;
use crate::certificates::{pod_certificate as x509, trust_bundle};
use crate::error::Result;
use crate::storage::Target;
use crate::util::env::EnvExt as _;

/// The verb on a signer with which a node may request certificates that its pod does not mount.
const REQUEST_VERB: &str = "request-podcertificate-signer";

impl AdmissionChain {
    /// Admits a ClusterTrustBundle. One that names a signer needs the `attest` permission on it.
    pub(super) async fn admit_trust_bundle(
        &self,
        user: &User,
        target: &Target,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<()> {
        let pem = &new["spec"]["trustBundle"];
        if old.is_none_or(|old| old["spec"]["trustBundle"] != *pem) {
            let mut errors = Errors::default();
            trust_bundle::validate(pem.as_str().unwrap_or_default(), &mut errors);
            reject_if_invalid(target, &errors)?;
        }
        let signer = signer_name(new);
        if signer.is_empty()
            || !self.runs(DefaultPlugin::ClusterTrustBundleAttest)
            || old.is_some_and(|old| changes_only_gc_fields(new, old))
            || self.authorizer.allows_signer(user, "attest", signer).await
        {
            return Ok(());
        }
        let reason = format!("user not permitted to attest for signerName {signer:?}");
        Err(Status::forbidden(
            &target.resource_type,
            &target.name,
            &reason,
        ))
    }

    /// Admits a PodCertificateRequest. A change of its status needs the `sign` permission on the
    /// signer.
    pub(super) async fn admit_pod_certificate_request(
        &self,
        user: &User,
        target: &Target,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<()> {
        let mut errors = Errors::default();
        let signer = signer_name(new);
        match old {
            None => x509::validate_stub_request(new, &mut errors),
            Some(old) if semantic_eq(&new["status"], &old["status"]) => {}
            Some(_) if !self.authorizer.allows_signer(user, "sign", signer).await => {
                let detail = format!(
                    "User {:?} is not permitted to \"sign\" for signer {signer:?}",
                    user.name
                );
                errors.forbidden(&Path::new("spec.signerName"), detail);
            }
            Some(_) if pod_certificate::outcome(new) == Some("Issued") => {
                x509::validate_issued(new, self.env.now_seconds(), &mut errors);
            }
            Some(_) => {}
        }
        reject_if_invalid(target, &errors)
    }

    /// Applies NodeRestriction to a new object, if it is a node's PodCertificateRequest. The named
    /// objects are read from the store: a cache may still hold a pod that has been deleted.
    pub(super) async fn restrict_pod_certificate_request(
        &self,
        user: &User,
        target: &Target,
        request: &Value,
    ) -> Result<()> {
        let resource_type = &target.resource_type;
        if (resource_type.group.as_str(), resource_type.plural.as_str())
            != (GROUP, pod_certificate::RESOURCE)
            || user.node_name().is_none()
        {
            return Ok(());
        }
        let read = async |plural: &str, namespace: &str, field: &str| {
            let resource_type = self.storage.builtin_type("", "v1", plural);
            let named = Target::new(&resource_type, namespace, str_at(request, &["spec", field]));
            Box::pin(self.storage.read_fresh(&named)).await
        };
        let node = read("nodes", "", "nodeName").await?;
        let pod = read("pods", &target.namespace, "podName").await?;
        let account = read("serviceaccounts", &target.namespace, "serviceAccountName").await?;
        let subjects = Subjects {
            node: node.value.as_ref(),
            pod: pod.value.as_ref(),
            service_account: account.value.as_ref(),
        };
        let is_exempt = self
            .authorizer
            .allows_signer(user, REQUEST_VERB, signer_name(request))
            .await;
        check_subjects(request, subjects, is_exempt)
            .map_err(|denial| Status::forbidden(resource_type, &target.name, &denial.to_string()))
    }
}

fn reject_if_invalid(target: &Target, errors: &Errors) -> Result<()> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(&target.resource_type, &target.name, errors))
    }
}

/// Returns whether an update changes only what the garbage collector changes.
fn changes_only_gc_fields(new: &Value, old: &Value) -> bool {
    let without_gc_fields = |object: &Value| {
        let mut object = object.clone();
        for field in ["ownerReferences", "finalizers", "managedFields"] {
            remove_at(&mut object, &["metadata", field]);
        }
        object
    };
    semantic_eq(&without_gc_fields(new), &without_gc_fields(old))
}
