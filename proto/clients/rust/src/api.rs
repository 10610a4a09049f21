//! The verbs of one resource type.

use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::metadata::MetadataMap;
use tonic::{Code, Response};

use crate::error::{Error, Result};
use crate::fence;
use crate::object::{self, Key, Selection};
use crate::proto::{self, write::Write};
use crate::session::{self, Session};
use crate::unknown_fields::{Shape, resource_version};
use crate::watch::Watch;

/// How often an update without a `resourceVersion` reads the object again.
const MAX_UPDATE_ATTEMPTS: usize = 20;

/// All matching objects at one revision.
#[derive(Clone, Debug)]
pub struct ObjectList<T> {
    pub items: Vec<T>,
    pub revision: i64,
}

/// A resource type whose objects are decoded as `T`. [`Client::api`](crate::Client::api) returns
/// one.
///
/// A write takes anything that serializes to the object's JSON, or a string with a manifest's YAML
/// or JSON. It finds its target by the object's `metadata`. An object that needs a namespace and has
/// none gets the context's.
///
/// Each method retries until its timeout, and fails with [`Error::Api`].
pub struct Api<T> {
    session: Session,
    resource: proto::Resource,
    subresource: String,
    options: Option<proto::WriteOptions>,
    object_type: PhantomData<fn() -> T>,
}

impl<T> Clone for Api<T> {
    fn clone(&self) -> Self {
        Self {
            session: self.session.clone(),
            resource: self.resource.clone(),
            subresource: self.subresource.clone(),
            options: self.options.clone(),
            object_type: PhantomData,
        }
    }
}

impl<T: DeserializeOwned> Api<T> {
    pub(crate) fn new(session: Session, resource: proto::Resource) -> Self {
        Self {
            session,
            resource,
            subresource: String::new(),
            options: None,
            object_type: PhantomData,
        }
    }

    /// Returns a copy whose calls go to a subresource, such as `status`.
    #[must_use]
    pub fn subresource(&self, name: &str) -> Self {
        let mut api = self.clone();
        api.subresource = name.to_owned();
        api
    }

    /// Returns a copy whose writes have these options.
    #[must_use]
    pub fn with_options(&self, options: proto::WriteOptions) -> Self {
        let mut api = self.clone();
        api.options = Some(options);
        api
    }

    /// Returns a copy with another deadline for each call, including its retries.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let mut api = self.clone();
        api.session.timeout = timeout;
        api
    }

    pub async fn get(&self, key: &Key) -> Result<T> {
        object::decode(&self.get_encoded(self.reference(key)).await?)
    }

    async fn get_encoded(&self, reference: proto::ObjectRef) -> Result<proto::Object> {
        let request = proto::GetRequest {
            r#ref: Some(reference),
            revision: 0,
        };
        let call = self.session.call(
            request,
            MetadataMap::new(),
            |mut stub, request| async move { stub.get(request).await },
        );
        call.await
    }

    pub async fn list(&self, selection: &Selection) -> Result<ObjectList<T>> {
        let request = proto::ListRequest {
            resource: self.collection()?,
            namespace: selection.namespace.clone(),
            label_selector: selection.label_selector.clone(),
            field_selector: selection.field_selector.clone(),
            ..Default::default()
        };
        let metadata = session::metadata("kontiki-fields", &selection.fields.join(","))?;
        // An attempt reads the whole stream, so that a list that breaks off starts again.
        let call = self
            .session
            .call(request, metadata, |mut stub, request| async move {
                let (metadata, mut stream, extensions) = stub.list(request).await?.into_parts();
                let mut list = proto::ListResponse::default();
                while let Some(page) = stream.message().await? {
                    list.revision = page.revision;
                    list.items.extend(page.items);
                }
                Ok(Response::from_parts(metadata, list, extensions))
            });
        let list = call.await?;
        if let Some(masked) = list.items.first().filter(|_| !selection.fields.is_empty()) {
            self.session
                .masked_types
                .record::<T>(&self.resource, masked);
        }
        Ok(ObjectList {
            items: list
                .items
                .iter()
                .map(object::decode)
                .collect::<Result<_>>()?,
            revision: list.revision,
        })
    }

    /// Returns a watch that starts with all existing objects. It connects when it is first read.
    ///
    /// # Errors
    /// Fails for a subresource.
    pub fn watch(&self, selection: &Selection) -> Result<Watch<T>> {
        let request = proto::WatchRequest {
            resource: self.collection()?,
            namespace: selection.namespace.clone(),
            label_selector: selection.label_selector.clone(),
            field_selector: selection.field_selector.clone(),
            after_revision: 0,
            bookmarks: true,
        };
        let fields = selection.fields.join(",");
        Ok(Watch::new(self.session.clone(), request, fields))
    }

    pub async fn create(&self, object: &impl Serialize) -> Result<T> {
        let send = |key: Key, object| {
            let request = proto::CreateRequest {
                resource: Some(self.resource.clone()),
                namespace: key.namespace,
                name: key.name,
                subresource: self.subresource.clone(),
                object,
                options: self.options.clone(),
            };
            self.session
                .write_object(request, Write::Create, |mut stub, request| async move {
                    stub.create(request).await
                })
        };
        self.write(object::to_json(object)?, send).await
    }

    /// Replaces an object. Fails with [`Code::Aborted`] if it has changed since its
    /// `resourceVersion`, and refuses a masked object.
    ///
    /// The fields that a `T` lacks keep their values. For that, this reads the object first. Another
    /// struct is refused if it would erase a field.
    pub async fn update(&self, object: &impl Serialize) -> Result<T> {
        self.session
            .masked_types
            .check_is_complete(&self.resource, object)?;
        let shape = Shape::of::<T, _>(object);
        let send = |key: Key, object: Option<proto::Object>| async move {
            let object = object.unwrap_or_default();
            match shape {
                Shape::Untyped => self.replace(&key, object).await,
                _ => Box::pin(self.replace_known_fields(&key, object, shape)).await,
            }
        };
        self.write(object::to_json(object)?, send).await
    }

    async fn replace(&self, key: &Key, object: proto::Object) -> Result<proto::Object> {
        let request = proto::UpdateRequest {
            r#ref: Some(self.reference(key)),
            object: Some(object),
            options: self.options.clone(),
        };
        self.session
            .write_object(request, Write::Update, |mut stub, request| async move {
                stub.update(request).await
            })
            .await
    }

    async fn replace_known_fields(
        &self,
        key: &Key,
        object: proto::Object,
        shape: Shape,
    ) -> Result<proto::Object> {
        let mut reference = self.reference(key);
        // The other subresources take the whole object, and few roles allow reading them.
        if reference.subresource != "scale" {
            reference.subresource.clear();
        }
        let wanted: Value = object::decode(&object)?;
        let version = resource_version(&wanted);
        let mut attempts = 0;
        loop {
            let stored: Value = match self.get_encoded(reference.clone()).await {
                Err(error) if error.http_status() == Some(404) => break,
                stored => object::decode(&stored?)?,
            };
            if version.is_some_and(|version| Some(version) != resource_version(&stored)) {
                break;
            }
            let complete = shape
                .complete::<T>(&stored, wanted.clone())
                .map_err(|cause| {
                    let message =
                        format!("cannot update {} {key}: {cause}", self.resource.resource);
                    Error::local(Code::InvalidArgument, message)
                })?;
            let complete = proto::Object {
                raw: object::to_json(&complete)?.into(),
                ..Default::default()
            };
            attempts += 1;
            let result = self.replace(key, complete).await;
            let is_conflict = result.as_ref().is_err_and(|e| e.http_status() == Some(409));
            if !is_conflict || version.is_some() || attempts == MAX_UPDATE_ATTEMPTS {
                return result;
            }
        }
        // The server reports that the object is missing, or has changed.
        self.replace(key, object).await
    }

    /// Performs a server-side apply. With `force`, it takes over the fields of other managers.
    pub async fn apply(
        &self,
        object: &impl Serialize,
        field_manager: &str,
        force: bool,
    ) -> Result<T> {
        let send = |key: Key, object| {
            let request = proto::ApplyRequest {
                r#ref: Some(self.reference(&key)),
                object,
                field_manager: field_manager.to_owned(),
                force,
                options: self.options.clone(),
            };
            self.session
                .write_object(request, Write::Apply, |mut stub, request| async move {
                    stub.apply(request).await
                })
        };
        self.write(object::to_json(object)?, send).await
    }

    pub async fn patch(
        &self,
        key: &Key,
        patch_type: proto::PatchType,
        patch: &impl Serialize,
    ) -> Result<T> {
        let request = proto::PatchRequest {
            r#ref: Some(self.reference(key)),
            r#type: patch_type.into(),
            patch: object::to_json(patch)?.into(),
            options: self.options.clone(),
        };
        let call =
            self.session
                .write_object(request, Write::Patch, |mut stub, request| async move {
                    stub.patch(request).await
                });
        object::decode(&call.await?)
    }

    /// Returns whether the object is gone. Otherwise it waits for finalizers or a grace period.
    pub async fn delete(&self, key: &Key) -> Result<bool> {
        let request = proto::DeleteRequest {
            r#ref: Some(self.reference(key)),
            options: self.options.clone(),
            ..Default::default()
        };
        if self.session.fence.is_some() {
            return fence::is_gone(&self.session.transact_one(Write::Delete(request)).await?);
        }
        let call = self.session.write(request, |mut stub, request| async move {
            stub.delete(request).await
        });
        Ok(call.await?.gone)
    }

    async fn write<F>(
        &self,
        json: Vec<u8>,
        send: impl Fn(Key, Option<proto::Object>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<proto::Object>>,
    {
        let object = proto::Object {
            raw: json.into(),
            ..Default::default()
        };
        let key = Key::of(&object)?;
        let mut result = send(key.clone(), Some(object.clone())).await;
        // Only the server knows whether the resource type has namespaces.
        if key.namespace.is_empty() && result.as_ref().is_err_and(needs_namespace) {
            let key = Key::new(&self.session.config.context.namespace, key.name);
            result = send(key, Some(object)).await;
        }
        object::decode(&result?)
    }

    pub(crate) fn reference(&self, key: &Key) -> proto::ObjectRef {
        proto::ObjectRef {
            resource: Some(self.resource.clone()),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            subresource: self.subresource.clone(),
        }
    }

    fn collection(&self) -> Result<Option<proto::Resource>> {
        if !self.subresource.is_empty() {
            let message = format!("cannot list or watch the subresource {}", self.subresource);
            return Err(Error::local(Code::InvalidArgument, message));
        }
        Ok(Some(self.resource.clone()))
    }
}

fn needs_namespace(error: &Error) -> bool {
    error.http_status() == Some(400) && error.to_string().contains("namespace: required")
}
