//! [`GrpcApi`]: what the gRPC services call, and how they authorize a request.

use std::sync::Arc;

use kontiki_registry::authz::{self, User};
use kontiki_registry::resource_type::{ResourceType, Verb};
use kontiki_registry::status::Status;

use super::rest_bridge::RestBridge;
use crate::authz::AccessDetails;
use crate::authz::Authorizer;
use crate::error::Result;
use crate::extensions::Aggregator;
use crate::history::History;
use crate::request::query::exact_name_match;
use crate::storage::Storage;
use crate::subresources::Subresources;
use crate::util::shutdown::Shutdown;
use crate::verbs::Verbs;

/// The gRPC front end.
pub(crate) struct GrpcApi {
    pub(crate) shutdown: Shutdown,
    pub(crate) storage: Arc<Storage>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) verbs: Arc<Verbs>,
    pub(crate) history: Arc<History>,
    pub(crate) subresources: Arc<Subresources>,
    pub(crate) aggregator: Arc<Aggregator>,
    pub(crate) bridge: RestBridge,
}

impl GrpcApi {
    /// Authorizes a request as the REST front end does, and checks that the resource supports the
    /// verb.
    pub(super) async fn authorize(
        &self,
        user: &User,
        verb: &str,
        resource_type: &ResourceType,
        subresource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<()> {
        // A new object takes its name from its metadata, so the name in the request must not be
        // used for authorization.
        let name = if verb == "create" && subresource.is_empty() {
            ""
        } else {
            name
        };
        self.authorizer
            .check_access(
                user,
                verb,
                authz_target(resource_type, subresource, namespace, name),
                AccessDetails::version(&resource_type.version),
            )
            .await?;
        check_verb_supported(verb, resource_type, subresource)
    }

    /// Authorizes a request for a collection, taking its label and field selectors into account.
    pub(super) async fn authorize_collection(
        &self,
        user: &User,
        verb: &str,
        resource_type: &ResourceType,
        namespace: &str,
        labels: &str,
        fields: &str,
    ) -> Result<()> {
        let name = if verb == "deletecollection" {
            ""
        } else {
            exact_name_match(fields)
        };
        // Unlike a get, a list of one Namespace is not authorized in that namespace.
        let namespace = if resource_type.namespaced {
            namespace
        } else {
            ""
        };
        self.authorizer
            .check_access(
                user,
                verb,
                authz::Target::for_resource(resource_type, "", namespace, name),
                AccessDetails {
                    version: &resource_type.version,
                    labels,
                    fields,
                },
            )
            .await?;
        check_verb_supported(verb, resource_type, "")
    }
}

pub(super) fn authz_target<'a>(
    resource_type: &'a ResourceType,
    subresource: &'a str,
    namespace: &'a str,
    name: &'a str,
) -> authz::Target<'a> {
    // A Namespace is authorized in its own namespace, as in its REST URL. For other cluster-scoped
    // resources the request's namespace is ignored, so that no RoleBinding can grant access to
    // them.
    let own_namespace = if resource_type.group.is_empty() && resource_type.plural == "namespaces" {
        name
    } else {
        ""
    };
    authz::Target::for_resource(
        resource_type,
        subresource,
        if resource_type.namespaced {
            namespace
        } else {
            own_namespace
        },
        name,
    )
}

pub(super) fn check_verb_supported(
    verb: &str,
    resource_type: &ResourceType,
    subresource: &str,
) -> Result<()> {
    if subresource.is_empty() && !Verb::parse(verb).is_some_and(|v| resource_type.has_verb(v)) {
        Err(Status::method_not_allowed())
    } else {
        Ok(())
    }
}
