//! Resolves the objects that autoscalers refer to.

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_control::{Kind, meta};

use crate::aggregated_scale::AggregatedScale;

/// Why an object that an autoscaler refers to cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error("unknown kind {kind} in API version {api_version}")]
    UnknownKind { kind: String, api_version: String },
    #[error("cannot scale a {kind}: the target must be in the autoscaler's namespace")]
    NotNamespaced { kind: String },
    #[error("cannot read the scale of {kind}/{name}: {message}")]
    ScaleUnreadable {
        kind: String,
        name: String,
        message: String,
    },
    #[error("{kind}/{name} cannot be read: {message}")]
    Unreadable {
        kind: Kind,
        name: String,
        message: String,
    },
    #[error("{kind}/{name} has no label selector for its pods")]
    NoSelector { kind: Kind, name: String },
}

/// Returns the kind that an object reference names, if the cluster stores it.
pub(super) fn resolve_kind(reference: &CrossVersionObjectReference) -> Result<Kind, TargetError> {
    let version = reference.api_version.as_deref().unwrap_or("v1");
    let kind = Kind::from_reference(version, &reference.kind);
    kind.filter(|kind| !kind.is_aggregated())
        .ok_or_else(|| TargetError::UnknownKind {
            kind: reference.kind.clone(),
            api_version: version.to_owned(),
        })
}

/// The `scale` subresource of an HPA's target.
pub(super) enum ScaleTarget {
    Stored(Kind),
    Aggregated(AggregatedScale),
}

impl ScaleTarget {
    /// Finds the subresource, and returns it with its current content.
    pub(super) async fn read(
        client: &Client,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<(Self, Scale), TargetError> {
        let key = ObjectKey::new(namespace, &reference.name);
        let (kind, result) = match resolve_kind(reference).ok() {
            Some(kind) if kind.namespaced() => {
                let object = client.get_subresource(kind, &key, "scale").await;
                let result = object.and_then(|object| Ok((Self::Stored(kind), object.parse()?)));
                (kind.to_string(), result)
            }
            Some(_) => {
                return Err(TargetError::NotNamespaced {
                    kind: reference.kind.clone(),
                });
            }
            None => {
                let result = Box::pin(Self::read_aggregated(client, reference, &key)).await;
                (reference.kind.clone(), result)
            }
        };
        result.map_err(|error| TargetError::ScaleUnreadable {
            kind,
            name: key.name,
            message: error.message,
        })
    }

    async fn read_aggregated(
        client: &Client,
        reference: &CrossVersionObjectReference,
        key: &ObjectKey,
    ) -> Result<(Self, Scale), ApiError> {
        let version = reference.api_version.as_deref().unwrap_or("v1");
        let subresource = AggregatedScale::discover(client, version, &reference.kind, key).await?;
        let scale = subresource.get(client).await?;
        Ok((Self::Aggregated(subresource), scale))
    }

    pub(super) async fn update(&self, client: &Client, scale: &Scale) -> Result<(), ApiError> {
        match self {
            Self::Stored(kind) => client
                .update(*kind, "scale", &meta::to_json(scale))
                .await
                .map(drop),
            Self::Aggregated(subresource) => subresource.update(client, scale).await,
        }
    }
}
