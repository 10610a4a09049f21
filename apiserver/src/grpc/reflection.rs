//! gRPC server reflection. tonic's implementation serves a fixed set of files, but those of custom
//! resources come and go.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use futures::TryStreamExt as _;
use kontiki_registry::authz::Target;
use kontiki_typed::files;
use kontiki_typed::service::Service;
use prost::Message as _;
use prost_reflect::FileDescriptor;
use prost_types::FileDescriptorProto;
use tonic::{Code, Streaming};
use tonic_prost::ProstCodec;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{
    ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse,
    ServerReflectionRequest, ServerReflectionResponse, ServiceResponse,
};

use super::context::CallContext;
use super::proto_files::built_in_pool;
use super::state::GrpcApi;
use crate::memory;
use crate::response::grpc_status::to_tonic;

/// Both versions of the protocol have the same messages.
pub(super) const PATHS: [&str; 2] = [
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];
/// A request holds only a name.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Enough to copy and encode the largest file with its imports.
const ANSWER_BYTES: usize = 3 << 20;

pub(super) async fn serve(api: Arc<GrpcApi>, request: http::Request<Body>) -> http::Response<Body> {
    let service = tower::service_fn(
        |request: tonic::Request<Streaming<ServerReflectionRequest>>| async {
            let (context, requests) = CallContext::split(request);
            let mut session = Session {
                api: api.clone(),
                may_read_schemas: api
                    .authorizer
                    .allows(&context.user, "get", Target::Path("/openapi/v3"))
                    .await,
                sent: BTreeSet::new(),
            };
            let requests = requests.and_then(|request| async {
                let reserved = memory::reserve_for_response(ANSWER_BYTES).await;
                reserved
                    .map(|()| request)
                    .map_err(|status| to_tonic(&status))
            });
            let responses = requests.map_ok(move |request| ServerReflectionResponse {
                valid_host: request.host.clone(),
                message_response: Some(session.answer(request.message_request.as_ref())),
                original_request: Some(request),
            });
            context.respond_with_stream(Ok(Box::pin(responses)))
        },
    );
    let mut grpc = tonic::server::Grpc::new(ProstCodec::default())
        .max_decoding_message_size(MAX_REQUEST_BYTES);
    grpc.streaming(service, request).await.map(Body::new)
}

/// One reflection stream.
struct Session {
    api: Arc<GrpcApi>,
    may_read_schemas: bool,
    /// The built-in files that the client has.
    sent: BTreeSet<String>,
}

impl Session {
    fn answer(&mut self, request: Option<&MessageRequest>) -> MessageResponse {
        let built_in = |file: FileDescriptor| file.file_descriptor_proto().clone();
        let file = match request {
            Some(MessageRequest::ListServices(_)) => return self.list_services(),
            Some(MessageRequest::AllExtensionNumbersOfType(name)) => {
                return MessageResponse::AllExtensionNumbersResponse(ExtensionNumberResponse {
                    base_type_name: name.clone(),
                    extension_number: Vec::new(),
                });
            }
            Some(MessageRequest::FileByFilename(name)) => {
                let file = built_in_pool().get_file_by_name(name).map(built_in);
                file.or_else(|| self.custom_file(|s| files::custom_file_name(s) == *name))
            }
            Some(MessageRequest::FileContainingSymbol(symbol)) => {
                let file = built_in_file_of(symbol).map(built_in);
                file.or_else(|| self.custom_file(|s| files::custom_file_defines(s, symbol)))
            }
            Some(MessageRequest::FileContainingExtension(_)) | None => None,
        };
        match file {
            Some(file) => self.with_dependencies(file),
            None => MessageResponse::ErrorResponse(ErrorResponse {
                error_code: Code::NotFound as i32,
                error_message: "no such file or symbol".into(),
            }),
        }
    }

    /// Returns the services of custom resources, if the user may read their schemas as OpenAPI.
    fn custom_services(&self) -> Vec<Arc<Service>> {
        let served = self.api.storage.kinds();
        let services = served.typed_services().iter();
        let visible = services.filter(|service| {
            self.may_read_schemas && service.resource_type.custom_schema.is_some()
        });
        visible.cloned().collect()
    }

    fn custom_file(&self, matches: impl Fn(&Service) -> bool) -> Option<FileDescriptorProto> {
        files::custom(
            self.custom_services()
                .iter()
                .find(|service| matches(service))?,
        )
    }

    fn list_services(&self) -> MessageResponse {
        let built_in = built_in_pool().services().map(|s| s.full_name().to_owned());
        let custom = self.custom_services().into_iter().map(|s| s.full_name());
        let service = built_in.chain(custom).map(|name| ServiceResponse { name });
        MessageResponse::ListServicesResponse(ListServiceResponse {
            service: service.collect(),
        })
    }

    /// Returns a file, and the files that it depends on and the client does not have yet.
    fn with_dependencies(&mut self, file: FileDescriptorProto) -> MessageResponse {
        let mut encoded = vec![file.encode_to_vec()];
        let mut pending = file.dependency;
        while let Some(name) = pending.pop() {
            if let Some(import) = built_in_pool().get_file_by_name(&name)
                && self.sent.insert(name)
            {
                pending.extend(import.dependencies().map(|d| d.name().to_owned()));
                encoded.push(import.file_descriptor_proto().encode_to_vec());
            }
        }
        MessageResponse::FileDescriptorResponse(FileDescriptorResponse {
            file_descriptor_proto: encoded,
        })
    }
}

/// Returns the file that defines a service, a message or an enum, or one of their members.
fn built_in_file_of(symbol: &str) -> Option<FileDescriptor> {
    let pool = built_in_pool();
    let find = |name: &str| {
        let service = pool.get_service_by_name(name).map(|s| s.parent_file());
        service
            .or_else(|| pool.get_message_by_name(name).map(|m| m.parent_file()))
            .or_else(|| pool.get_enum_by_name(name).map(|e| e.parent_file()))
    };
    find(symbol).or_else(|| find(symbol.rsplit_once('.')?.0))
}
