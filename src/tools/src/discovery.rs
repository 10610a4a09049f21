//! The resource types that a cluster serves.

use anyhow::{Result, bail};
use kontiki_client::kube::KubeClient;
use kontiki_proto::api;
use kontiki_proto::api::discovery_client::DiscoveryClient;

/// Lists all resource types. Within a group, the preferred version comes first.
pub(crate) async fn resource_types(kube: &KubeClient) -> Result<Vec<api::ResourceType>> {
    // This request finds a server that responds.
    kube.get("/version").await?;
    let (channel, request) = kube.grpc(api::ListResourceTypesRequest {}).await?;
    match DiscoveryClient::new(channel)
        .list_resource_types(request)
        .await
    {
        Ok(response) => Ok(response.into_inner().types),
        Err(error) => bail!("cannot list the resource types: {}", error.message()),
    }
}
