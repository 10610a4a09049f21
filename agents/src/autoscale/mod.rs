//! The control loops of the autoscalers. Their decisions are made in `kontiki-control`.
//!
//! - `hpa`: the HorizontalPodAutoscaler controller.
//! - `vpa`: the VerticalPodAutoscaler recommender.
//! - `cluster_autoscaler`: scales node groups.
//! - `provider`, `external_grpc`: the cloud provider interface, and its `externalgrpc`
//!   implementation.
//! - `adapters`: clients for the custom and external metrics APIs.
//! - `target`: resolves the objects that autoscalers refer to.
//! - `usage`: the latest resource usage sample of each node.
//! - `kubelet_usage`: reads those samples from kubelets.
//! - `state`: the in-memory state that the autoscalers share.

mod adapters;
pub(crate) mod cluster_autoscaler;
mod external_grpc;
pub(crate) mod hpa;
pub(crate) mod kubelet_usage;
mod provider;
mod state;
mod target;
mod usage;
pub(crate) mod vpa;

pub use external_grpc::ExternalGrpcProvider;
pub use provider::{CloudProvider, ProviderError, ProviderFuture};
pub use state::AutoscalerState;
