//! A gRPC client that learns all messages through server reflection, as `grpcurl` does, and takes
//! and returns their JSON form.

use futures::TryStreamExt as _;
use kontiki_tree::{ToValue as _, Value};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use prost_types::FileDescriptorProto;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstEncoder;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::common::Server;

#[derive(Clone)]
pub(crate) struct TypedClient {
    channel: Channel,
    pub(crate) pool: DescriptorPool,
    metadata: Vec<(&'static str, String)>,
}

async fn reflect(channel: &Channel, requests: Vec<MessageRequest>) -> Vec<MessageResponse> {
    let requests = requests.into_iter().map(|request| ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    });
    let mut client = ServerReflectionClient::new(channel.clone());
    let responses = client
        .server_reflection_info(tokio_stream::iter(requests))
        .await
        .unwrap();
    let responses = responses
        .into_inner()
        .map_ok(|r| r.message_response.unwrap());
    responses.try_collect().await.unwrap()
}

/// Returns the JSON form of a `bytes` field.
pub(crate) fn bytes(content: impl ToString) -> String {
    base64::Engine::encode(
        &base64::engine::general_purpose::STANDARD,
        content.to_string(),
    )
}

impl TypedClient {
    pub(crate) async fn admin(server: &Server) -> Self {
        Self::connect(server.grpc_channel(server.admin_identity()).await).await
    }

    pub(crate) async fn connect(channel: Channel) -> Self {
        let listed = reflect(&channel, vec![MessageRequest::ListServices(String::new())]).await;
        let MessageResponse::ListServicesResponse(list) = &listed[0] else {
            panic!("{listed:?}");
        };
        let symbols = list.service.iter().map(|service| service.name.clone());
        let symbols = symbols.chain(["google.rpc.ErrorInfo".to_owned()]);
        let mut files = std::collections::BTreeMap::new();
        for response in reflect(
            &channel,
            symbols.map(MessageRequest::FileContainingSymbol).collect(),
        )
        .await
        {
            let MessageResponse::FileDescriptorResponse(found) = response else {
                panic!("{response:?}");
            };
            for bytes in found.file_descriptor_proto {
                let file = FileDescriptorProto::decode(&bytes[..]).unwrap();
                files.insert(file.name().to_owned(), file);
            }
        }
        let mut pool = DescriptorPool::new();
        pool.add_file_descriptor_protos(files.into_values())
            .unwrap();
        Self {
            channel,
            pool,
            metadata: Vec::new(),
        }
    }

    /// Returns a client that adds this metadata to its calls.
    pub(crate) fn with(&self, key: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.metadata.push((key, value.to_owned()));
        client
    }

    /// Calls a method such as `apps.v1.Deployments/Watch`.
    pub(crate) async fn open(
        &self,
        method: &str,
        request: Value,
    ) -> Result<Streaming<Value>, Status> {
        let path = format!("/kontiki.{method}");
        let (service, name) = path[1..].split_once('/').unwrap();
        let service = self.pool.get_service_by_name(service).expect(method);
        let method = service.methods().find(|m| m.name() == name).expect(method);
        let mut request =
            Request::new(DynamicMessage::deserialize(method.input(), &request).unwrap());
        for (key, value) in &self.metadata {
            request.metadata_mut().insert(*key, value.parse().unwrap());
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let codec = JsonCodec(method.output());
        Ok(grpc
            .server_streaming(request, path.parse().unwrap(), codec)
            .await?
            .into_inner())
    }

    /// Returns the last message of the response.
    pub(crate) async fn call(&self, method: &str, request: Value) -> Result<Value, Status> {
        let mut messages: Vec<Value> = self.open(method, request).await?.try_collect().await?;
        Ok(messages.pop().unwrap())
    }
}

/// Decodes responses to JSON.
#[derive(Clone)]
struct JsonCodec(MessageDescriptor);

impl Codec for JsonCodec {
    type Encode = DynamicMessage;
    type Decode = Value;
    type Encoder = ProstEncoder<DynamicMessage>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(Default::default())
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Decoder for JsonCodec {
    type Item = Value;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Value>, Status> {
        let message = DynamicMessage::decode(self.0.clone(), bytes).unwrap();
        assert_eq!(message.unknown_fields().count(), 0, "{message:?}");
        let options = SerializeOptions::new().stringify_64_bit_integers(false);
        Ok(Some(
            message
                .serialize_with_options(serde_json::value::Serializer, &options)
                .unwrap()
                .to_value(),
        ))
    }
}
