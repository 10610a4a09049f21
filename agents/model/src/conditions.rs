//! Pod condition types that both the node agent and the control plane use.

/// An in-place resize was requested, but the node cannot allocate the resources.
pub const RESIZE_PENDING: &str = "PodResizePending";
/// The node has allocated the resources for a resize, but has not applied them to the containers
/// yet.
pub const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";
