//! The REST handler of the `scale` subresource.

use axum::body::Body;
use http::Response;
use kontiki_registry::patch::PatchType;
use kontiki_registry::resource_type::Subresource;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_tree::Value;

use super::request::RestRequest;
use super::write::{check_patch_options, read_object};
use crate::error::Result;
use crate::request::negotiate;
use crate::request::options::WriteOptions;
use crate::storage::scale::{ScalePaths, from_parent};
use crate::storage::versions::to_served_version;
use crate::verbs::update::{Update, UpdateFn};

pub(super) async fn serve(
    request: &mut RestRequest,
    subresource: &Subresource,
) -> Result<Response<Body>> {
    let resource_type = request.resource_type.clone();
    if request.method == http::Method::GET {
        let object = request
            .api
            .verbs
            .get(&request.target(), request.query.revision()?)
            .await?;
        let object = object.parse().await?;
        return respond_with_scale(
            request,
            &from_parent(
                &ScalePaths::for_resource(&request.api.storage, &resource_type),
                &to_served_version(&resource_type, object),
            )?,
        );
    }
    let (update_fn, verb, options) = if request.method == http::Method::PUT {
        read_put(request, subresource).await?
    } else {
        read_patch(request).await?
    };
    let update = Update {
        target: request.target(),
        subresource: Some(subresource.clone()),
        verb,
        is_internal: false,
        update_fn,
    };
    let result = request
        .api
        .verbs
        .update(&request.user, &update, &options)
        .await?;
    respond_with_scale(
        request,
        &from_parent(
            &ScalePaths::for_resource(&request.api.storage, &resource_type),
            &result.object,
        )?,
    )
}

fn respond_with_scale(request: &mut RestRequest, scale: &Value) -> Result<Response<Body>> {
    let resource_type = request
        .api
        .storage
        .registry()
        .resource("autoscaling", "v1", "horizontalpodautoscalers")
        .unwrap_or_else(|| request.resource_type.clone());
    request.respond_with_object(200, &resource_type, scale)
}

async fn read_put(
    request: &mut RestRequest,
    subresource: &Subresource,
) -> Result<(Box<UpdateFn<'static>>, WriteVerb, WriteOptions)> {
    let (scale, options) = read_object(request, subresource, "UpdateOptions").await?;
    Ok((
        request
            .api
            .subresources
            .scale_replace_fn(&request.target(), scale),
        WriteVerb::Patch,
        options,
    ))
}

async fn read_patch(
    request: &mut RestRequest,
) -> Result<(Box<UpdateFn<'static>>, WriteVerb, WriteOptions)> {
    let options = request.write_options("PatchOptions")?;
    let patch_type = negotiate::patch_type(request.header("content-type"))?;
    check_patch_options(
        patch_type,
        request.query.has("force"),
        request.query.get("fieldManager"),
    )?;
    let bytes = request.read_body().await?;
    if patch_type == PatchType::ApplyYaml {
        return Ok((
            request
                .api
                .subresources
                .scale_apply_fn(
                    &request.target(),
                    &bytes,
                    &options,
                    request.query.flag("force"),
                )
                .await?,
            WriteVerb::Apply,
            options,
        ));
    }
    Ok((
        request
            .api
            .subresources
            .scale_patch_fn(&request.target(), patch_type, &bytes, &options)
            .await?,
        WriteVerb::Patch,
        options,
    ))
}
