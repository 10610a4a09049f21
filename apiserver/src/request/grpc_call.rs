//! [`Call`]: a gRPC request for one verb on one resource.
//!
//! A request to a typed service is translated to the request of `kontiki.api.v1.Resources` that
//! means the same. From then on, both take the same path.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_proto::{api, typed};
use kontiki_tree::Value;
use kontiki_typed::codec::{Codec, Identity, Presence};
use kontiki_typed::service::{Method, Service, Services, Verb};
use prost::{DecodeError, Message as _};

use crate::error::Result;

type Decoded<T> = std::result::Result<T, DecodeError>;

#[derive(Debug)]
pub(crate) enum Call {
    Get(api::GetRequest),
    List(api::ListRequest),
    Watch(api::WatchRequest),
    Create(api::CreateRequest),
    Update(api::UpdateRequest),
    Patch(api::PatchRequest),
    Apply(api::ApplyRequest),
    Delete(api::DeleteRequest),
    DeleteCollection(api::DeleteCollectionRequest),
}

impl Call {
    /// Decodes a request to `Resources`. Returns `None` if it is malformed, or if the method is not
    /// for one resource.
    pub(crate) fn decode(method: &str, message: Bytes) -> Option<Self> {
        let call = match method {
            "Get" => api::GetRequest::decode(message).map(Self::Get),
            "List" => api::ListRequest::decode(message).map(Self::List),
            "Watch" => api::WatchRequest::decode(message).map(Self::Watch),
            "Create" => api::CreateRequest::decode(message).map(Self::Create),
            "Update" => api::UpdateRequest::decode(message).map(Self::Update),
            "Patch" => api::PatchRequest::decode(message).map(Self::Patch),
            "Apply" => api::ApplyRequest::decode(message).map(Self::Apply),
            "Delete" => api::DeleteRequest::decode(message).map(Self::Delete),
            "DeleteCollection" => {
                api::DeleteCollectionRequest::decode(message).map(Self::DeleteCollection)
            }
            _ => return None,
        };
        call.ok()
    }
}

/// The typed create, update and apply requests of every kind.
#[derive(prost::Message)]
struct ObjectRequest {
    /// A message can occur in several parts.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    object: Vec<Bytes>,
    #[prost(message, optional, tag = "2")]
    options: Option<api::WriteOptions>,
    #[prost(bool, tag = "3")]
    force: bool,
}

/// A method of a typed service.
#[derive(Clone, Debug)]
pub(crate) struct TypedMethod {
    pub(crate) service: Arc<Service>,
    index: usize,
}

impl TypedMethod {
    pub(crate) fn find(services: &Services, service: &str, method: &str) -> Option<Self> {
        let service = services.get(service)?;
        let index = service.methods.iter().position(|m| m.name == method)?;
        Some(Self {
            service: service.clone(),
            index,
        })
    }

    pub(crate) fn method(&self) -> &Method {
        &self.service.methods[self.index]
    }

    pub(crate) fn codec(&self) -> Result<Codec> {
        self.service.codec(self.method())
    }

    /// Converts the typed message of an object to JSON.
    pub(crate) fn object_to_json(&self, message: Bytes) -> Result<Value> {
        let Method { verb, kind, .. } = self.method();
        let presence = match verb {
            Verb::Create | Verb::Update => Presence::Go,
            _ => Presence::Explicit,
        };
        let mut object = self.codec()?.decode(message, presence)?;
        object["apiVersion"] = kind.api_version().into();
        object["kind"] = kind.kind.as_str().into();
        Ok(object)
    }

    /// Translates a request, and returns it with its field mask. Its object is still a typed
    /// message, because the caller is not authorized yet and converting it is expensive.
    pub(crate) fn decode(&self, message: Bytes) -> Decoded<(Call, Vec<String>)> {
        let write = match self.method().verb {
            Verb::Get => return self.decode_get(message),
            Verb::List => return self.decode_list(message),
            Verb::Watch => return self.decode_watch(message),
            Verb::Create | Verb::Update | Verb::Apply => self.decode_object_request(message),
            Verb::Patch => self.decode_patch(message),
            Verb::Delete => self.decode_delete(message),
            Verb::DeleteCollection => self.decode_delete_collection(message),
        };
        Ok((write?, Vec::new()))
    }

    fn resource(&self) -> Option<api::Resource> {
        let resource_type = &self.service.resource_type;
        Some(api::Resource {
            group: resource_type.group.clone(),
            version: resource_type.version.clone(),
            resource: resource_type.plural.clone(),
        })
    }

    fn object_ref(&self, namespace: String, name: String) -> Option<api::ObjectRef> {
        Some(api::ObjectRef {
            resource: self.resource(),
            namespace,
            name,
            subresource: self.method().subresource.clone(),
        })
    }

    fn decode_get(&self, message: Bytes) -> Decoded<(Call, Vec<String>)> {
        let request = typed::GetRequest::decode(message)?;
        let get = api::GetRequest {
            r#ref: self.object_ref(request.namespace, request.name),
            revision: request.revision,
        };
        Ok((Call::Get(get), request.fields))
    }

    fn decode_list(&self, message: Bytes) -> Decoded<(Call, Vec<String>)> {
        let request = typed::ListRequest::decode(message)?;
        let list = api::ListRequest {
            resource: self.resource(),
            namespace: request.namespace,
            label_selector: request.label_selector,
            field_selector: request.field_selector,
            revision: request.revision,
            limit: request.limit,
            continue_token: request.continue_token,
        };
        Ok((Call::List(list), request.fields))
    }

    fn decode_watch(&self, message: Bytes) -> Decoded<(Call, Vec<String>)> {
        let request = typed::WatchRequest::decode(message)?;
        let watch = api::WatchRequest {
            resource: self.resource(),
            namespace: request.namespace,
            label_selector: request.label_selector,
            field_selector: request.field_selector,
            after_revision: request.after_revision,
            bookmarks: request.bookmarks,
        };
        Ok((Call::Watch(watch), request.fields))
    }

    /// Decodes a create, an update or an apply. The object's metadata says which object is meant.
    fn decode_object_request(&self, message: Bytes) -> Decoded<Call> {
        let ObjectRequest {
            object,
            options,
            force,
        } = ObjectRequest::decode(message)?;
        let raw = match object.as_slice() {
            [whole] => whole.clone(),
            parts => parts.concat().into(),
        };
        let Identity { name, namespace } = Identity::of(&raw)?;
        let object = (!object.is_empty()).then(|| api::Object {
            raw,
            ..api::Object::default()
        });
        Ok(match self.method().verb {
            Verb::Create => Call::Create(api::CreateRequest {
                resource: self.resource(),
                namespace,
                object,
                options,
                subresource: self.method().subresource.clone(),
                name,
            }),
            Verb::Update => Call::Update(api::UpdateRequest {
                r#ref: self.object_ref(namespace, name),
                object,
                options,
            }),
            _ => Call::Apply(api::ApplyRequest {
                r#ref: self.object_ref(namespace, name),
                object,
                field_manager: options.clone().unwrap_or_default().field_manager,
                force,
                options,
            }),
        })
    }

    fn decode_patch(&self, message: Bytes) -> Decoded<Call> {
        let request = typed::PatchRequest::decode(message)?;
        Ok(Call::Patch(api::PatchRequest {
            r#ref: self.object_ref(request.namespace, request.name),
            r#type: request.r#type,
            patch: request.patch.into(),
            options: request.options,
        }))
    }

    fn decode_delete(&self, message: Bytes) -> Decoded<Call> {
        let request = typed::DeleteRequest::decode(message)?;
        Ok(Call::Delete(api::DeleteRequest {
            r#ref: self.object_ref(request.namespace, request.name),
            preconditions: request.preconditions,
            grace_period_seconds: request.grace_period_seconds,
            propagation_policy: request.propagation_policy,
            options: request.options,
        }))
    }

    fn decode_delete_collection(&self, message: Bytes) -> Decoded<Call> {
        let request = typed::DeleteCollectionRequest::decode(message)?;
        Ok(Call::DeleteCollection(api::DeleteCollectionRequest {
            list: Some(api::ListRequest {
                resource: self.resource(),
                namespace: request.namespace,
                label_selector: request.label_selector,
                field_selector: request.field_selector,
                ..api::ListRequest::default()
            }),
            grace_period_seconds: request.grace_period_seconds,
            propagation_policy: request.propagation_policy,
            options: request.options,
        }))
    }
}
