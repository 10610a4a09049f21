//! [`PodClient`]: reads pods over one protocol, and decodes each into typed structs as an
//! application would.

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use k8s_openapi::api::core::v1 as json;
use kontiki_base::object::Gvk;
use kontiki_client::kube::Method;
use kontiki_registry::protobuf;
use kontiki_tree::ToValue as _;
use prost::Message as _;
use serde_json::Value;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use self::generated::pods_client::PodsClient;
use super::encoding::{Encoding, decode_event, decode_object};
use super::load::PodLoad;
use super::raw_watch::MAX_RESUMES_PER_EVENT;

#[allow(clippy::all, dead_code, unreachable_pub)]
mod generated {
    tonic::include_proto!("kontiki.core.v1");
}

/// The size of the prefix of each gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    RestJson,
    RestProtobuf,
    Grpc,
}

impl Protocol {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::RestJson => "REST, JSON",
            Self::RestProtobuf => "REST, protobuf",
            Self::Grpc => "gRPC",
        }
    }

    fn encoding(self) -> Encoding {
        match self {
            Self::RestJson => Encoding::Json,
            Self::RestProtobuf | Self::Grpc => Encoding::Protobuf,
        }
    }
}

/// The `WatchEvent` of `k8s-openapi` parses each object twice, which would be unfair to JSON.
#[derive(serde::Deserialize)]
struct JsonEvent {
    #[serde(rename = "type")]
    event_type: String,
    object: json::Pod,
}

/// A gRPC connection, with the credentials that each call needs.
pub(super) struct GrpcClient {
    channel: Channel,
    credentials: MetadataMap,
}

impl GrpcClient {
    fn call<T>(&self, message: T) -> (PodsClient<Channel>, tonic::Request<T>) {
        let request =
            tonic::Request::from_parts(self.credentials.clone(), Default::default(), message);
        (PodsClient::new(self.channel.clone()), request)
    }
}

pub(super) struct PodClient<'a> {
    pods: PodLoad<'a>,
    protocol: Protocol,
    /// `None` for REST.
    grpc: Option<GrpcClient>,
}

impl<'a> PodClient<'a> {
    /// A gRPC client gets a connection of its own. REST clients share a pool.
    pub(super) async fn connect(pods: PodLoad<'a>, protocol: Protocol) -> Result<Self> {
        let mut grpc = None;
        if protocol == Protocol::Grpc {
            let (channel, request) = pods.kube.grpc(()).await?;
            grpc = Some(GrpcClient {
                channel,
                credentials: request.into_parts().0,
            });
        }
        Ok(Self {
            pods,
            protocol,
            grpc,
        })
    }

    async fn rest(&self, suffix: &str) -> Result<reqwest::Response> {
        let path = format!("{}{suffix}", self.pods.path());
        let encoding = self.protocol.encoding();
        encoding
            .request(self.pods.kube, Method::GET, &path, &Value::Null)
            .await
    }

    pub(super) async fn get(&self, name: &str) -> Result<()> {
        let received = if self.protocol == Protocol::RestJson {
            let body = self.rest(&format!("/{name}")).await?.bytes().await?;
            serde_json::from_slice::<json::Pod>(&body)?.metadata.name
        } else {
            self.get_message(name).await?.metadata.and_then(|m| m.name)
        };
        ensure!(
            received.as_deref() == Some(name),
            "a get of pod {name} returned {received:?}"
        );
        Ok(())
    }

    async fn get_message(&self, name: &str) -> Result<generated::Pod> {
        let Some(grpc) = &self.grpc else {
            return decode_object(&self.rest(&format!("/{name}")).await?.bytes().await?);
        };
        let (mut client, request) = grpc.call(generated::GetRequest {
            namespace: Some(self.pods.namespace.into()),
            name: Some(name.into()),
        });
        Ok(client.get(request).await?.into_inner())
    }

    /// Fails if the generated structs lose a field of a pod, and so do less work than the JSON
    /// client.
    pub(super) async fn check_decodes_all_fields(&self, name: &str) -> Result<()> {
        if self.protocol == Protocol::RestJson {
            return Ok(());
        }
        let kind = Gvk::from_api_version("v1", "Pod");
        let normalize = |message: &[u8]| {
            let object = protobuf::decode_message(&kind, message)?;
            anyhow::Ok(protobuf::encode_message(&kind, &object)?)
        };
        let path = format!("{}/{name}", self.pods.path());
        let expected =
            protobuf::encode_message(&kind, &self.pods.kube.get(&path).await?.to_value())?;
        let received = self.get_message(name).await?.encode_to_vec();
        ensure!(
            normalize(&received)? == normalize(&expected)?,
            "pod {name} differs between JSON and {}: update tests/bench/pods.proto",
            self.protocol.name()
        );
        Ok(())
    }

    /// Returns the size of the response body of a list of all pods. Only gRPC has a field mask.
    pub(super) async fn list_bytes(&self, fields: &[String]) -> Result<usize> {
        let mut bytes = 0;
        let Some(grpc) = &self.grpc else {
            let mut response = self.rest("").await?;
            while let Some(chunk) = response.chunk().await? {
                bytes += chunk.len();
            }
            return Ok(bytes);
        };
        let (mut client, request) = grpc.call(generated::ListRequest {
            namespace: Some(self.pods.namespace.into()),
            fields: fields.to_vec(),
        });
        let mut list = client.list(request).await?.into_inner();
        let mut count = 0;
        while let Some(message) = list.message().await? {
            bytes += GRPC_PREFIX_BYTES + message.encoded_len();
            count += message.items.len();
        }
        let pods = self.pods.size.pods as usize;
        ensure!(count == pods, "a list has {count} of {pods} pods");
        Ok(bytes)
    }

    pub(super) async fn watch(&self, revision: &str) -> Result<PodWatch> {
        let Some(grpc) = &self.grpc else {
            let query = format!("?watch=true&resourceVersion={revision}");
            return Ok(PodWatch::Rest {
                protocol: self.protocol,
                response: self.rest(&query).await?,
                buffer: BytesMut::new(),
            });
        };
        let (mut client, request) = grpc.call(generated::WatchRequest {
            namespace: Some(self.pods.namespace.into()),
            after_revision: Some(revision.parse()?),
        });
        let events = client.watch(request).await?.into_inner();
        Ok(PodWatch::Grpc(Box::new(events)))
    }
}

pub(super) enum PodWatch {
    Rest {
        protocol: Protocol,
        response: reqwest::Response,
        buffer: BytesMut,
    },
    Grpc(Box<tonic::Streaming<generated::WatchPodResponse>>),
}

impl PodWatch {
    /// Receives `count` events after `revision`. kube-apiserver closes a watch whose client falls
    /// behind, so a closed watch is resumed, as an informer would do.
    pub(super) async fn receive(
        &mut self,
        client: &PodClient<'_>,
        mut revision: String,
        count: u32,
    ) -> Result<()> {
        for _ in 0..count {
            let mut resumes = 0;
            revision = loop {
                if let Some(version) = self.next_event().await? {
                    break version;
                }
                resumes += 1;
                ensure!(
                    resumes <= MAX_RESUMES_PER_EVENT,
                    "the server keeps closing a watch: try fewer --watchers"
                );
                *self = client.watch(&revision).await?;
            };
        }
        Ok(())
    }

    /// Receives and decodes one event, which must be the modification of a pod. Returns the pod's
    /// resource version, or `None` if the server has closed the watch.
    async fn next_event(&mut self) -> Result<Option<String>> {
        let modified = match self {
            Self::Grpc(events) => {
                let Some(event) = events.message().await? else {
                    return Ok(None);
                };
                let is_modified = event.r#type() == kontiki_proto::api::EventType::Modified as i32;
                event.object.filter(|_| is_modified).and_then(version_of)
            }
            Self::Rest {
                protocol,
                response,
                buffer,
            } => loop {
                if let Some(event) = protocol.encoding().split_event(buffer) {
                    break decode_rest_event(*protocol, event)?;
                }
                let Some(chunk) = response.chunk().await? else {
                    return Ok(None);
                };
                buffer.extend_from_slice(&chunk);
            },
        };
        let version = modified.context("a watch sent an unexpected event")?;
        Ok(Some(version))
    }
}

/// Returns the pod's resource version if the event is the modification of a pod.
fn decode_rest_event(protocol: Protocol, event: Bytes) -> Result<Option<String>> {
    if protocol == Protocol::RestJson {
        let JsonEvent { event_type, object } = serde_json::from_slice(&event)?;
        let is_modified_pod = event_type == "MODIFIED" && object.spec.is_some();
        return Ok(object.metadata.resource_version.filter(|_| is_modified_pod));
    }
    let (event_type, pod) = decode_event(event)?;
    Ok(version_of(pod).filter(|_| event_type == "MODIFIED"))
}

/// Returns the resource version of a pod that has a spec.
fn version_of(pod: generated::Pod) -> Option<String> {
    pod.spec.and(pod.metadata)?.resource_version
}
