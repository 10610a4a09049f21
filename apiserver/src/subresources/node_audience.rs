//! The part of NodeRestriction that limits the audience of a token that a node requests for one of
//! its pods.

use kontiki_base::Code;
use kontiki_registry::authz::{Target as AuthzTarget, User};
use kontiki_registry::json::{go_quote, list_at, str_at};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::state::Subresources;
use crate::error::Result;
use crate::storage::Target;

/// The verb with which RBAC grants a node further audiences. The audience is the resource, and the
/// service account is the name.
const AUDIENCE_VERB: &str = "request-serviceaccounts-token-audience";

impl Subresources {
    /// Allows the audience of a TokenRequest if a volume of `pod` needs it, or RBAC grants it to
    /// the node.
    pub(crate) async fn check_node_audience(
        &self,
        node: &User,
        account: &Target,
        pod: &Value,
        request: &Value,
    ) -> Result<()> {
        let forbidden =
            |reason: &str| Status::forbidden(&account.resource_type, &account.name, reason);
        let audience = match list_at(request, &["spec", "audiences"]) {
            [] => "",
            [only] => only.as_str().unwrap_or_default(),
            _ => return Err(forbidden("node may only request 0 or 1 audiences")),
        };
        let authz_target = AuthzTarget::Resource {
            group: "",
            resource: audience,
            subresource: "",
            namespace: &account.namespace,
            name: &account.name,
        };
        if self.pod_needs_audience(pod, audience).await?
            || self
                .authorizer
                .allows(node, AUDIENCE_VERB, authz_target)
                .await
        {
            return Ok(());
        }
        let audience = go_quote(audience);
        Err(forbidden(&format!(
            "audience {audience} not found in pod spec volume, {} is not authorized to request \
             tokens for this audience",
            node.name
        )))
    }

    /// Returns whether a projected volume of the pod, or the CSI driver of one of its volumes,
    /// requests this audience.
    async fn pod_needs_audience(&self, pod: &Value, audience: &str) -> Result<bool> {
        // An empty audience means this API server.
        let is_api_audience = self
            .issuer
            .audiences()
            .iter()
            .any(|api_audience| api_audience == audience);
        let requests_audience = |token: &Value| {
            let requested = str_at(token, &["audience"]);
            token.is_object() && (requested == audience || requested.is_empty() && is_api_audience)
        };
        let volumes = list_at(pod, &["spec", "volumes"]);
        if volumes
            .iter()
            .flat_map(|volume| list_at(volume, &["projected", "sources"]))
            .any(|source| requests_audience(&source["serviceAccountToken"]))
        {
            return Ok(true);
        }
        for volume in volumes {
            let driver = self
                .object_or_null(
                    "storage.k8s.io",
                    "csidrivers",
                    "",
                    &self.csi_driver_of(pod, volume).await?,
                )
                .await?;
            if list_at(&driver, &["spec", "tokenRequests"])
                .iter()
                .any(requests_audience)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the name of the CSI driver of a pod's volume, or an empty string if it has none.
    async fn csi_driver_of(&self, pod: &Value, volume: &Value) -> Result<String> {
        if volume["csi"].is_object() {
            return Ok(str_at(volume, &["csi", "driver"]).to_owned());
        }
        let pvc_name = if volume["ephemeral"].is_object() {
            format!(
                "{}-{}",
                str_at(pod, &["metadata", "name"]),
                str_at(volume, &["name"])
            )
        } else {
            str_at(volume, &["persistentVolumeClaim", "claimName"]).to_owned()
        };
        let pvc = self
            .object_or_null(
                "",
                "persistentvolumeclaims",
                str_at(pod, &["metadata", "namespace"]),
                &pvc_name,
            )
            .await?;
        let pv = self
            .object_or_null(
                "",
                "persistentvolumes",
                "",
                str_at(&pvc, &["spec", "volumeName"]),
            )
            .await?;
        Ok(str_at(&pv, &["spec", "csi", "driver"]).to_owned())
    }

    /// Gets the current object. Returns `null` if the name is empty or the object does not exist.
    async fn object_or_null(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Value> {
        if name.is_empty() {
            return Ok(Value::Null);
        }
        match self
            .storage
            .get(
                &Target::new(
                    &self.storage.builtin_type(group, "v1", plural),
                    namespace,
                    name,
                ),
                None,
            )
            .await
        {
            Ok(object) => Ok(object.value()),
            Err(status) if status.code == Code::NotFound => Ok(Value::Null),
            Err(status) => Err(status),
        }
    }
}
