//! Makes one call to a CSI driver's Controller service. The agent of a node that runs the driver
//! proxies the call to the driver's socket, and needs no API permissions to do so.

use std::collections::HashMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node};
use kontiki_base::local_storage::CONTROLLER_NODES_ANNOTATION;
use kontiki_client::csi::{
    DRIVER_HEADER, build_volume_capability, read_secret_data, with_rpc_timeout,
};
use kontiki_client::transport::{Channel, build_channels};
use kontiki_control::controllers::storage::sidecars::call::{
    CsiOperation, DriverCall, DriverError, DriverResponse, StringMap,
};
use kontiki_control::meta;
use kontiki_control::pv_helpers::{csi_source, pv_capacity_bytes};
use kontiki_proto::csi as wire;
use kontiki_proto::csi::controller_client::ControllerClient;
use kontiki_proto::csi::controller_service_capability::Type;
use kontiki_proto::csi::controller_service_capability::rpc::Type as Ability;
use kontiki_proto::csi::volume_content_source as content;
use tonic::{Code, Request, Status};

use crate::informer::Caches;

/// A client for a driver on one node, with the data from which its requests are built.
struct DriverClient<'a> {
    client: ControllerClient<Channel>,
    call: &'a DriverCall,
    source: &'a CSIPersistentVolumeSource,
    secrets: HashMap<String, String>,
    capabilities: Vec<Ability>,
}

fn agent_address(node: &Node) -> Option<SocketAddr> {
    let status = node.status.as_ref()?;
    let ip = *meta::node_ips(node).first()?;
    let endpoint = status
        .daemon_endpoints
        .as_ref()?
        .kubelet_endpoint
        .as_ref()?;
    // The API shows port 0 for an agent that has reported none.
    let port = u16::try_from(endpoint.port)
        .ok()
        .filter(|port| *port != 0)?;
    Some(SocketAddr::new(ip, port))
}

/// Makes a call. `failures` selects the node, so that each retry uses the next of the call's nodes.
pub(super) async fn call_driver(
    caches: &Caches,
    call: &DriverCall,
    failures: usize,
) -> Result<DriverResponse, DriverError> {
    let source = csi_source(&call.volume)
        .ok_or_else(|| DriverError::Rejected("the volume is not a CSI volume".into()))?;
    let driver = &source.driver;
    let Some(node) = call.nodes.get(failures % call.nodes.len().max(1)) else {
        let hint = format!(
            "check `kubectl get csinodes` and the CSIDriver's annotation \
             {CONTROLLER_NODES_ANNOTATION}"
        );
        return Err(DriverError::OutcomeUnknown(format!(
            "driver {driver} is not running on any ready node that can serve this volume: {hint}"
        )));
    };
    let with_context = |message: &str| format!("driver {driver} on node {node}: {message}");
    let (agent, is_behind_nat) = caches
        .state()
        .node(node)
        .and_then(|node| Some((agent_address(node)?, meta::is_behind_nat(node))))
        .ok_or_else(|| {
            DriverError::OutcomeUnknown(with_context("the Node has no InternalIP or agent port"))
        })?;
    let url = format!("https://{agent}");
    let channel = if is_behind_nat {
        caches.api.channel_through_tunnel(node, &url)
    } else {
        build_channels(&caches.api.for_node_endpoints(vec![url])).map(|mut all| all.remove(0).1)
    };
    let channel = channel.map_err(|e| DriverError::OutcomeUnknown(with_context(&e.to_string())))?;
    // Fail as a definite refusal, so that a Secret that is deleted with its namespace does not
    // block the deletion of the namespace's PVCs.
    let secrets = read_secret_data(&caches.client, call.secret.as_ref())
        .await
        .map_err(|error| DriverError::Rejected(error.to_string()))?;
    let driver_client = DriverClient {
        client: ControllerClient::new(channel),
        call,
        source,
        secrets,
        capabilities: Vec::new(),
    };
    driver_client.execute().await.map_err(|status| {
        let message = with_context(&format!("{:?}: {}", status.code(), status.message()));
        // A status that has a source is a transport error, regardless of its code.
        let is_transport_error = std::error::Error::source(&status).is_some();
        match status.code() {
            Code::ResourceExhausted if !is_transport_error => {
                DriverError::ResourceExhausted(message)
            }
            code if is_transport_error
                || matches!(
                    code,
                    Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::Aborted
                ) =>
            {
                DriverError::OutcomeUnknown(message)
            }
            _ => DriverError::Rejected(message),
        }
    })
}

fn min_capacity(required_bytes: i64) -> Option<wire::CapacityRange> {
    Some(wire::CapacityRange {
        required_bytes,
        limit_bytes: 0,
    })
}

impl DriverClient<'_> {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = with_rpc_timeout(message);
        // The API server has validated the name. Without the header, the agent rejects the call.
        if let Ok(name) = self.source.driver.parse() {
            request.metadata_mut().insert(DRIVER_HEADER, name);
        }
        request
    }

    fn has_capability(&self, rpc_type: Ability) -> bool {
        self.capabilities.contains(&rpc_type)
    }

    fn volume_capability(&self) -> wire::VolumeCapability {
        build_volume_capability(
            &self.call.volume,
            self.has_capability(Ability::SingleNodeMultiWriter),
        )
    }

    async fn execute(mut self) -> Result<DriverResponse, Status> {
        let mut client = self.client.clone();
        let response = client
            .controller_get_capabilities(self.request(wire::ControllerGetCapabilitiesRequest {}))
            .await?
            .into_inner();
        self.capabilities = response
            .capabilities
            .into_iter()
            .filter_map(|c| c.r#type.map(|Type::Rpc(rpc)| rpc.r#type()))
            .collect();
        let volume_id = self.source.volume_handle.clone();
        let secrets = self.secrets.clone();
        let volume_capability = Some(self.volume_capability());
        let mut result = DriverResponse::default();
        match self.call.operation.clone() {
            CsiOperation::Create {
                parameters,
                topologies,
                source_handle: clone_of,
            } => return self.create_volume(parameters, topologies, clone_of).await,
            CsiOperation::Delete => drop(
                client
                    .delete_volume(self.request(wire::DeleteVolumeRequest { volume_id, secrets }))
                    .await?,
            ),
            CsiOperation::Attach(_) | CsiOperation::Detach(_)
                if !self.has_capability(Ability::PublishUnpublishVolume) => {}
            CsiOperation::Attach(node_id) => {
                let readonly = self.source.read_only == Some(true)
                    && self.has_capability(Ability::PublishReadonly);
                let volume_context = self
                    .source
                    .volume_attributes
                    .clone()
                    .into_iter()
                    .flatten()
                    .collect();
                let request = wire::ControllerPublishVolumeRequest {
                    volume_id,
                    node_id,
                    volume_capability,
                    readonly,
                    secrets,
                    volume_context,
                };
                result.context.extend(
                    client
                        .controller_publish_volume(self.request(request))
                        .await?
                        .into_inner()
                        .publish_context,
                );
            }
            CsiOperation::Detach(node_id) => {
                client
                    .controller_unpublish_volume(self.request(
                        wire::ControllerUnpublishVolumeRequest {
                            volume_id,
                            node_id,
                            secrets,
                        },
                    ))
                    .await?;
            }
            CsiOperation::Expand(_) if !self.has_capability(Ability::ExpandVolume) => {
                result.node_expansion_required = true
            }
            CsiOperation::Expand(bytes) => {
                let request = wire::ControllerExpandVolumeRequest {
                    volume_id,
                    capacity_range: min_capacity(bytes),
                    secrets,
                    volume_capability,
                };
                let expanded = client
                    .controller_expand_volume(self.request(request))
                    .await?
                    .into_inner();
                (result.capacity_bytes, result.node_expansion_required) =
                    (expanded.capacity_bytes, expanded.node_expansion_required);
            }
        }
        Ok(result)
    }

    async fn create_volume(
        &self,
        parameters: StringMap,
        topologies: Vec<StringMap>,
        clone_of: Option<String>,
    ) -> Result<DriverResponse, Status> {
        if clone_of.is_some() && !self.has_capability(Ability::CloneVolume) {
            return Err(Status::unimplemented(
                "the driver does not support volume cloning",
            ));
        }
        let topologies: Vec<_> = topologies
            .into_iter()
            .map(|topology| wire::Topology {
                segments: topology.into_iter().collect(),
            })
            .collect();
        let content_source = |volume_id| wire::VolumeContentSource {
            r#type: Some(content::Type::Volume(content::VolumeSource { volume_id })),
        };
        let request = wire::CreateVolumeRequest {
            name: meta::name(&self.call.volume.metadata).to_owned(),
            capacity_range: min_capacity(pv_capacity_bytes(&self.call.volume)),
            volume_capabilities: vec![self.volume_capability()],
            parameters: parameters.into_iter().collect(),
            secrets: self.secrets.clone(),
            volume_content_source: clone_of.map(content_source),
            accessibility_requirements: (!topologies.is_empty()).then(|| {
                wire::TopologyRequirement {
                    requisite: topologies.clone(),
                    preferred: topologies,
                }
            }),
            mutable_parameters: HashMap::new(),
        };
        let volume = self
            .client
            .clone()
            .create_volume(self.request(request))
            .await?
            .into_inner()
            .volume;
        let volume = volume
            .filter(|volume| !volume.volume_id.is_empty())
            .ok_or_else(|| Status::internal("the CreateVolume response has no volume ID"))?;
        Ok(DriverResponse {
            handle: volume.volume_id,
            capacity_bytes: volume.capacity_bytes,
            context: volume.volume_context.into_iter().collect(),
            topologies: volume
                .accessible_topology
                .into_iter()
                .map(|topology| topology.segments.into_iter().collect())
                .collect(),
            node_expansion_required: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_with_port_zero_has_no_agent_address() {
        for (port, expected) in [(0, None), (10250, Some(10250))] {
            let node = serde_json::json!({"status": {
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
            }});
            let address = agent_address(&serde_json::from_value(node).unwrap());
            assert_eq!(address.map(|address| address.port()), expected);
        }
    }
}
