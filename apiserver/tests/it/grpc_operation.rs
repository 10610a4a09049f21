//! [`Operation`]: one method on one object, as a request to each front end. For the
//! tests that walk the resource table.

use bytes::{Buf as _, BufMut as _, Bytes};
use kontiki_proto::api::write::Write;
use kontiki_proto::{api, typed};
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::{Value, json};
use kontiki_typed::service::{Method, Service, Verb};
use prost::Message as _;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

pub(crate) struct Operation<'a> {
    pub(crate) service: &'a Service,
    pub(crate) method: &'a Method,
    pub(crate) namespace: &'a str,
    /// Verbs on a collection select this name, or all objects if it is empty.
    pub(crate) name: &'a str,
    /// The object or the merge patch of a write.
    pub(crate) body: Value,
    pub(crate) manager: &'a str,
    /// Where a watch starts.
    pub(crate) revision: i64,
    pub(crate) dry_run: bool,
}

/// The path of a gRPC method, and an encoded request.
pub(crate) type EncodedCall = (String, Vec<u8>);

/// The typed create, update or apply request of any kind.
#[derive(prost::Message)]
struct ObjectRequest {
    #[prost(bytes = "vec", optional, tag = "1")]
    object: Option<Vec<u8>>,
    #[prost(message, optional, tag = "2")]
    options: Option<api::WriteOptions>,
    #[prost(bool, tag = "3")]
    force: bool,
}

impl Operation<'_> {
    pub(crate) fn field_selector(&self) -> String {
        match self.name {
            "" => String::new(),
            name => format!("metadata.name={name}"),
        }
    }

    fn options(&self) -> Option<api::WriteOptions> {
        Some(api::WriteOptions {
            field_manager: self.manager.into(),
            dry_run: self.dry_run,
            ..Default::default()
        })
    }

    /// Returns the message of `body`, whose metadata says which object a write is for.
    fn typed_object(&self) -> Vec<u8> {
        let mut object = self.body.clone();
        for (key, value) in [("namespace", self.namespace), ("name", self.name)] {
            if !value.is_empty() {
                object["metadata"][key] = json!(value);
            }
        }
        let codec = self.service.codec(self.method).unwrap();
        codec.encode(object.to_string().as_bytes()).unwrap()
    }

    pub(crate) fn typed(&self) -> EncodedCall {
        let namespace = self.namespace.to_owned();
        let name = self.name.to_owned();
        let field_selector = self.field_selector();
        let options = self.options();
        let message = match self.method.verb {
            Verb::Get => typed::GetRequest {
                namespace,
                name,
                ..Default::default()
            }
            .encode_to_vec(),
            Verb::List => typed::ListRequest {
                namespace,
                field_selector,
                ..Default::default()
            }
            .encode_to_vec(),
            Verb::Watch => typed::WatchRequest {
                namespace,
                field_selector,
                after_revision: self.revision,
                ..Default::default()
            }
            .encode_to_vec(),
            verb @ (Verb::Create | Verb::Update | Verb::Apply) => ObjectRequest {
                object: Some(self.typed_object()),
                options,
                force: verb == Verb::Apply,
            }
            .encode_to_vec(),
            Verb::Patch => typed::PatchRequest {
                namespace,
                name,
                r#type: api::PatchType::MergePatch.into(),
                patch: self.body.to_string(),
                options,
            }
            .encode_to_vec(),
            Verb::Delete => typed::DeleteRequest {
                namespace,
                name,
                options,
                ..Default::default()
            }
            .encode_to_vec(),
            Verb::DeleteCollection => typed::DeleteCollectionRequest {
                namespace,
                field_selector,
                options,
                ..Default::default()
            }
            .encode_to_vec(),
        };
        let path = format!("/{}/{}", self.service.full_name(), self.method.name);
        (path, message)
    }

    /// Returns the call of `kontiki.api.v1.Resources`.
    pub(crate) fn untyped(&self) -> EncodedCall {
        let resource_type = &self.service.resource_type;
        let resource = Some(api::Resource {
            group: resource_type.group.clone(),
            version: resource_type.version.clone(),
            resource: resource_type.plural.clone(),
        });
        let target = api::ObjectRef {
            resource: resource.clone(),
            namespace: self.namespace.into(),
            name: self.name.into(),
            subresource: self.method.subresource.clone(),
        };
        let list = api::ListRequest {
            resource: resource.clone(),
            namespace: self.namespace.into(),
            field_selector: self.field_selector(),
            ..Default::default()
        };
        let object = Some(api::Object {
            raw: self.body.to_string().into(),
            ..Default::default()
        });
        let r#ref = Some(target.clone());
        let options = self.options();
        let message = match self.method.verb {
            Verb::Get => api::GetRequest { r#ref, revision: 0 }.encode_to_vec(),
            Verb::List => list.encode_to_vec(),
            Verb::Watch => api::WatchRequest {
                resource,
                namespace: list.namespace,
                field_selector: list.field_selector,
                after_revision: self.revision,
                ..Default::default()
            }
            .encode_to_vec(),
            Verb::Create => api::CreateRequest {
                resource,
                namespace: target.namespace,
                name: target.name,
                subresource: target.subresource,
                object,
                options,
            }
            .encode_to_vec(),
            Verb::Update => api::UpdateRequest {
                r#ref,
                object,
                options,
            }
            .encode_to_vec(),
            Verb::Patch => api::PatchRequest {
                r#ref,
                r#type: api::PatchType::MergePatch.into(),
                patch: self.body.to_string().into(),
                options,
            }
            .encode_to_vec(),
            Verb::Apply => api::ApplyRequest {
                r#ref,
                object,
                field_manager: self.manager.into(),
                force: true,
                options,
            }
            .encode_to_vec(),
            Verb::Delete => api::DeleteRequest {
                r#ref,
                options,
                ..Default::default()
            }
            .encode_to_vec(),
            Verb::DeleteCollection => api::DeleteCollectionRequest {
                list: Some(list),
                options,
                ..Default::default()
            }
            .encode_to_vec(),
        };
        let path = format!("/kontiki.api.v1.Resources/{:?}", self.method.verb);
        (path, message)
    }

    /// Returns the operation as an entry of a transaction, if it can be one. A get is a check.
    pub(crate) fn entry(&self) -> Option<api::Write> {
        let message = Bytes::from(self.untyped().1);
        let is_stored = self.service.resource_type.is_stored();
        let write = match (self.method.verb, self.method.subresource.as_str()) {
            _ if !is_stored => return None,
            (Verb::Get, "") => api::Check::decode(message).map(Write::Check),
            (Verb::Create, "" | "binding") => {
                api::CreateRequest::decode(message).map(Write::Create)
            }
            (Verb::Update, _) => api::UpdateRequest::decode(message).map(Write::Update),
            (Verb::Patch, _) => api::PatchRequest::decode(message).map(Write::Patch),
            (Verb::Apply, _) => api::ApplyRequest::decode(message).map(Write::Apply),
            (Verb::Delete, _) => api::DeleteRequest::decode(message).map(Write::Delete),
            _ => return None,
        };
        Some(api::Write {
            write: Some(write.unwrap()),
        })
    }

    /// Returns the method, the URL and the content type of the REST request.
    pub(crate) fn rest(&self) -> (&'static str, String, &'static str) {
        let Method {
            verb, subresource, ..
        } = self.method;
        let collection = collection_path(&self.service.resource_type);
        let dry_run = if self.dry_run { "&dryRun=All" } else { "" };
        let selected = format!("{collection}?fieldSelector={}", self.field_selector());
        let object = format!("{collection}/{}/{subresource}", self.name);
        let object = match verb {
            Verb::Create if subresource.is_empty() => &collection,
            _ => object.trim_end_matches('/'),
        };
        let write = format!("{object}?fieldManager={}{dry_run}", self.manager);
        let json = "application/json";
        match verb {
            Verb::Get => ("GET", format!("{object}?"), json),
            Verb::List => ("GET", selected, json),
            Verb::Watch => (
                "GET",
                format!("{selected}&watch=true&resourceVersion={}", self.revision),
                json,
            ),
            Verb::Create => ("POST", write, json),
            Verb::Update => ("PUT", write, json),
            Verb::Patch => ("PATCH", write, "application/merge-patch+json"),
            Verb::Apply => (
                "PATCH",
                write + "&force=true",
                "application/apply-patch+yaml",
            ),
            Verb::Delete => ("DELETE", format!("{object}?{dry_run}"), json),
            Verb::DeleteCollection => ("DELETE", selected + dry_run, json),
        }
    }
}

pub(crate) fn transaction(writes: Vec<api::Write>) -> EncodedCall {
    let request = api::TransactRequest {
        writes,
        options: None,
    };
    (
        "/kontiki.api.v1.Resources/Transact".into(),
        request.encode_to_vec(),
    )
}

pub(crate) fn collection_path(resource_type: &ResourceType) -> String {
    let root = if resource_type.group.is_empty() {
        "api"
    } else {
        "apis"
    };
    let scope = if resource_type.namespaced {
        "/namespaces/default"
    } else {
        ""
    };
    format!(
        "/{root}/{}{scope}/{}",
        resource_type.api_version(),
        resource_type.plural
    )
}

/// Returns the verb that a method is authorized and admitted as.
pub(crate) fn api_verb(method: &Method) -> String {
    match method.verb {
        Verb::Apply => "patch".to_owned(),
        verb => format!("{verb:?}").to_lowercase(),
    }
}

/// Returns the call of `kontiki.api.v1.Streams` for a subresource that has no typed method.
pub(crate) fn stream_call(target: api::ObjectRef) -> Option<EncodedCall> {
    let namespace = target.namespace.clone();
    let pod = target.name.clone();
    let command = |command: &[&str]| api::CommandRequest {
        start: Some(api::CommandStart {
            namespace: namespace.clone(),
            pod: pod.clone(),
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let (method, message) = match target.subresource.as_str() {
        "exec" => ("Exec", command(&["true"]).encode_to_vec()),
        "attach" => ("Attach", command(&[]).encode_to_vec()),
        "log" => {
            let request = api::LogRequest {
                namespace,
                pod,
                ..Default::default()
            };
            ("Log", request.encode_to_vec())
        }
        "portforward" => {
            let port = 80;
            let request = api::PortForwardRequest {
                start: Some(api::PortForwardStart {
                    namespace,
                    pod,
                    port,
                }),
                ..Default::default()
            };
            ("PortForward", request.encode_to_vec())
        }
        "proxy" => {
            let request = api::ProxyRequest {
                r#ref: Some(api::ObjectRef {
                    subresource: String::new(),
                    ..target
                }),
                ..Default::default()
            };
            ("Proxy", request.encode_to_vec())
        }
        _ => return None,
    };
    Some((format!("/kontiki.api.v1.Streams/{method}"), message))
}

/// Sends a call, and returns the encoded messages of its response.
pub(crate) async fn send(
    channel: &Channel,
    (path, message): EncodedCall,
) -> Result<Streaming<Bytes>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let request = tonic::Request::new(message);
    let response = grpc.server_streaming(request, path.parse().unwrap(), BytesCodec);
    Ok(response.await?.into_inner())
}

struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
