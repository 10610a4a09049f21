//! The `scale` subresource: the updates that set the replica count of any scalable resource.

use kontiki_registry::patch::PatchType;
use kontiki_registry::patch::scale::{
    copy_owners_to_parent, copy_owners_to_scale, has_replicas_owner,
};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::state::Subresources;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::Target;
use crate::storage::scale::{ScalePaths, build_scale, set_replicas};
use crate::verbs::update::UpdateFn;

/// The replica count that a patch sees for a custom resource that has none. Zero would not work,
/// because a Scale omits it.
const UNSET_REPLICAS: i64 = i32::MIN as i64;

impl Subresources {
    /// Returns the function that applies a new Scale to its parent.
    pub(crate) fn scale_replace_fn(&self, target: &Target, scale: Value) -> Box<UpdateFn<'static>> {
        let name = target.name.clone();
        let paths = ScalePaths::for_resource(&self.storage, &target.resource_type);
        Box::new(move |live| set_replicas(&paths, live, &scale, &name))
    }

    /// Returns the function that applies a patch of the Scale to its parent. Server-side apply uses
    /// [`Self::scale_apply_fn`].
    pub(crate) async fn scale_patch_fn(
        &self,
        target: &Target,
        patch_type: PatchType,
        patch: &[u8],
        options: &WriteOptions,
    ) -> Result<Box<UpdateFn<'static>>> {
        let (patch_scale, _) = self
            .verbs
            .build_patch_fn(
                &scale_resource_type(&target.resource_type),
                patch_type,
                patch,
                options,
                false,
                "",
            )
            .await?;
        let name = target.name.clone();
        let paths = ScalePaths::for_resource(&self.storage, &target.resource_type);
        Ok(Box::new(move |live| {
            let current_scale = live.map(|parent| {
                build_scale(
                    &paths,
                    parent,
                    Some(paths.replicas(parent).unwrap_or(UNSET_REPLICAS)),
                )
            });
            let scale = patch_scale(current_scale.as_ref())?;
            if scale["spec"]["replicas"] == UNSET_REPLICAS
                && live.is_some_and(|parent| paths.replicas(parent).is_none())
            {
                return Err(paths.replicas_required());
            }
            set_replicas(&paths, live, &scale, &name)
        }))
    }

    /// Returns the function that applies a server-side apply of the Scale to its parent. It sets
    /// the managed fields, so the write must use `WriteVerb::Apply`.
    pub(crate) async fn scale_apply_fn(
        &self,
        target: &Target,
        body: &[u8],
        options: &WriteOptions,
        force: bool,
    ) -> Result<Box<UpdateFn<'static>>> {
        let (patch_scale, _) = self
            .verbs
            .build_patch_fn(
                &scale_resource_type(&target.resource_type),
                PatchType::ApplyYaml,
                body,
                options,
                force,
                "scale",
            )
            .await?;
        let paths = ScalePaths::for_resource(&self.storage, &target.resource_type);
        let target = target.clone();
        Ok(Box::new(move |live| {
            let parent =
                live.ok_or_else(|| Status::not_found(&target.resource_type, &target.name))?;
            let replicas = paths.replicas(parent);
            let mut current_scale = build_scale(&paths, parent, replicas);
            copy_owners_to_scale(parent, &paths.spec, &mut current_scale);
            let scale = patch_scale(Some(&current_scale))?;
            if replicas.is_none() && !has_replicas_owner(&scale) {
                return Err(paths.replicas_required());
            }
            let mut new = set_replicas(&paths, live, &scale, &target.name)?;
            copy_owners_to_parent(&scale, &paths.spec, &mut new);
            Ok(new)
        }))
    }
}

/// Returns a stand-in resource type for Scale, which the patch code needs.
fn scale_resource_type(
    resource_type: &std::sync::Arc<ResourceType>,
) -> std::sync::Arc<ResourceType> {
    let mut scale = ResourceType::clone(resource_type);
    scale.group = "autoscaling".into();
    scale.version = "v1".into();
    scale.kind = "Scale".into();
    scale.custom_schema = None;
    std::sync::Arc::new(scale)
}
