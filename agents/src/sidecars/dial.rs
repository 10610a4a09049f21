//! One call to a driver's controller. The agent of a node that has the driver passes it on to the socket, and needs no rights for that.

use std::collections::HashMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node};
use kontiki_base::disk::CONTROLLER_NODES;
use kontiki_client::csi::{DRIVER_HEADER, capability, secrets, timed};
use kontiki_client::transport::{Channel, channels};
use kontiki_control::controllers::storage::sidecars::call::{Answer, Call, Failure, Map, Verb};
use kontiki_control::controllers::storage::words::{csi, size};
use kontiki_control::meta;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::controller_client::ControllerClient;
use kontiki_proto::csi::controller_service_capability::{Type, rpc::Type as Ability};
use kontiki_proto::csi::volume_content_source as content;
use tonic::{Code, Request, Status};

use crate::informer::Caches;

/// A driver on one node, and what every request to it is made from.
struct Line<'a> {
    client: ControllerClient<Channel>,
    call: &'a Call,
    source: &'a CSIPersistentVolumeSource,
    secrets: HashMap<String, String>,
    abilities: Vec<Ability>,
}

fn agent_of(node: &Node) -> Option<SocketAddr> {
    let status = node.status.as_ref()?;
    let ip = status.addresses.as_ref()?.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()?;
    Some(SocketAddr::new(ip, u16::try_from(status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port).ok()?))
}

/// Makes a call; after each failure on the next of its nodes.
pub(super) async fn call(caches: &Caches, call: &Call, failures: usize) -> Result<Answer, Failure> {
    let source = csi(&call.volume).ok_or_else(|| Failure::Refused("the volume is no driver's".into()))?;
    let driver = &source.driver;
    let Some(node) = call.nodes.get(failures % call.nodes.len().max(1)) else {
        let cure = format!("see `kubectl get csinodes`, and the annotation {CONTROLLER_NODES} of the CSIDriver");
        return Err(Failure::Unknown(format!("driver {driver} runs on no ready node that can serve this volume: {cure}")));
    };
    let said = |why: &str| format!("driver {driver} on node {node}: {why}");
    let agent = caches.world().node(node).and_then(|node| agent_of(node));
    let api = caches.api.towards_nodes(agent.iter().map(|agent| format!("https://{agent}")).collect());
    let (_, channel) = channels(&api).map_err(|e| Failure::Unknown(said(&e.to_string())))?.remove(0);
    // A secret that goes with its namespace must not keep the claims in it.
    let secrets = secrets(&caches.client, call.secret.as_ref()).await.map_err(Failure::Refused)?;
    let line = Line { client: ControllerClient::new(channel), call, source, secrets, abilities: Vec::new() };
    line.ask().await.map_err(|status| {
        let why = said(&format!("{:?}: {}", status.code(), status.message()));
        // An error with a source is the connection's, whatever its code.
        let broken = std::error::Error::source(&status).is_some();
        match status.code() {
            Code::ResourceExhausted if !broken => Failure::NoRoom(why),
            code if broken || matches!(code, Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::Aborted) => {
                Failure::Unknown(why)
            }
            _ => Failure::Refused(why),
        }
    })
}

fn at_least(required_bytes: i64) -> Option<wire::CapacityRange> {
    Some(wire::CapacityRange { required_bytes, limit_bytes: 0 })
}

impl Line<'_> {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = timed(message);
        // The API has checked the name; without one the agent refuses.
        if let Ok(name) = self.source.driver.parse() {
            request.metadata_mut().insert(DRIVER_HEADER, name);
        }
        request
    }

    fn can(&self, ability: Ability) -> bool {
        self.abilities.contains(&ability)
    }

    fn capability(&self) -> wire::VolumeCapability {
        capability(&self.call.volume, self.can(Ability::SingleNodeMultiWriter))
    }

    async fn ask(mut self) -> Result<Answer, Status> {
        let mut client = self.client.clone();
        let told = client.controller_get_capabilities(self.request(wire::ControllerGetCapabilitiesRequest {})).await?.into_inner();
        self.abilities = told.capabilities.into_iter().filter_map(|c| c.r#type.map(|Type::Rpc(rpc)| rpc.r#type())).collect();
        let (volume_id, secrets, volume_capability) = (self.source.volume_handle.clone(), self.secrets.clone(), Some(self.capability()));
        let mut answer = Answer::default();
        match self.call.verb.clone() {
            Verb::Create { parameters, places, clone_of } => return self.create(parameters, places, clone_of).await,
            Verb::Delete => drop(client.delete_volume(self.request(wire::DeleteVolumeRequest { volume_id, secrets })).await?),
            Verb::Attach(_) | Verb::Detach(_) if !self.can(Ability::PublishUnpublishVolume) => {}
            Verb::Attach(node_id) => {
                let readonly = self.source.read_only == Some(true) && self.can(Ability::PublishReadonly);
                let volume_context = self.source.volume_attributes.clone().into_iter().flatten().collect();
                let request =
                    wire::ControllerPublishVolumeRequest { volume_id, node_id, volume_capability, readonly, secrets, volume_context };
                answer.context.extend(client.controller_publish_volume(self.request(request)).await?.into_inner().publish_context);
            }
            Verb::Detach(node_id) => {
                client
                    .controller_unpublish_volume(self.request(wire::ControllerUnpublishVolumeRequest { volume_id, node_id, secrets }))
                    .await?;
            }
            Verb::Expand(_) if !self.can(Ability::ExpandVolume) => answer.grows_on_node = true,
            Verb::Expand(bytes) => {
                let request =
                    wire::ControllerExpandVolumeRequest { volume_id, capacity_range: at_least(bytes), secrets, volume_capability };
                let grown = client.controller_expand_volume(self.request(request)).await?.into_inner();
                (answer.bytes, answer.grows_on_node) = (grown.capacity_bytes, grown.node_expansion_required);
            }
        }
        Ok(answer)
    }

    async fn create(&self, parameters: Map, places: Vec<Map>, clone_of: Option<String>) -> Result<Answer, Status> {
        if clone_of.is_some() && !self.can(Ability::CloneVolume) {
            return Err(Status::unimplemented("it does not clone volumes"));
        }
        let places: Vec<_> = places.into_iter().map(|place| wire::Topology { segments: place.into_iter().collect() }).collect();
        let original = |volume_id| wire::VolumeContentSource { r#type: Some(content::Type::Volume(content::VolumeSource { volume_id })) };
        let request = wire::CreateVolumeRequest {
            name: meta::name(&self.call.volume.metadata).to_owned(),
            capacity_range: at_least(size(&self.call.volume)),
            volume_capabilities: vec![self.capability()],
            parameters: parameters.into_iter().collect(),
            secrets: self.secrets.clone(),
            volume_content_source: clone_of.map(original),
            accessibility_requirements: (!places.is_empty())
                .then(|| wire::TopologyRequirement { requisite: places.clone(), preferred: places }),
            mutable_parameters: HashMap::new(),
        };
        let made = self.client.clone().create_volume(self.request(request)).await?.into_inner().volume;
        let made = made.filter(|made| !made.volume_id.is_empty()).ok_or_else(|| Status::internal("its answer names no volume"))?;
        Ok(Answer {
            handle: made.volume_id,
            bytes: made.capacity_bytes,
            context: made.volume_context.into_iter().collect(),
            places: made.accessible_topology.into_iter().map(|place| place.segments.into_iter().collect()).collect(),
            grows_on_node: false,
        })
    }
}
