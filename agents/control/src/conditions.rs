//! Conditions of pods that both nodes and servers know by name.

/// The node wants to give what is asked for, and cannot.
pub const RESIZE_PENDING: &str = "PodResizePending";
/// The node has given it, and the containers do not have it yet.
pub const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";
