//! What the response to a write shows of its object.

use kontiki_proto::api;
use kontiki_registry::authz::User;
use kontiki_tree::{Map, json};
use kontiki_typed::partial;

use super::convert;
use super::state::{GrpcApi, authz_target};
use crate::error::Result;
use crate::storage::scale::{self, ScalePaths};
use crate::verbs::commit::WriteResult;

impl GrpcApi {
    /// Returns the object for the response to a create, an update or a patch.
    pub(super) async fn written_object(
        &self,
        user: &User,
        result: &WriteResult,
        subresource: &str,
    ) -> Result<api::Object> {
        Ok(match subresource {
            "scale" => {
                let paths = ScalePaths::for_resource(&self.storage, &result.target.resource_type);
                convert::from_json(&scale::from_parent(&paths, &result.object)?)
            }
            "binding" => self.object_if_readable(user, result).await,
            _ => convert::from_write_result(result),
        })
    }

    /// Returns the object for the response to a delete.
    pub(super) async fn deleted_object(&self, user: &User, result: &WriteResult) -> api::Object {
        if result.deleted && !result.target.resource_type.strategy.return_deleted_object {
            self.object_if_readable(user, result).await
        } else {
            convert::from_write_result(result)
        }
    }

    /// Where REST answers with a Status, a user who may not get the object sees only its identity.
    async fn object_if_readable(&self, user: &User, result: &WriteResult) -> api::Object {
        let WriteResult { target, object, .. } = result;
        let target = authz_target(&target.resource_type, "", &target.namespace, &target.name);
        if self.authorizer.allows(user, "get", target).await {
            return convert::from_write_result(result);
        }
        let mut metadata: Map = ["name", "namespace", "uid", "resourceVersion"]
            .into_iter()
            .filter_map(|key| Some((key.to_owned(), object["metadata"].get(key)?.clone())))
            .collect();
        metadata.insert(
            partial::FIELD.into(),
            partial::marker("the user may not get it"),
        );
        convert::from_json(&json!({
            "apiVersion": object["apiVersion"],
            "kind": object["kind"],
            "metadata": metadata,
        }))
    }
}
