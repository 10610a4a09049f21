//! What a node agent and a cloud controller manager agree on, as in `k8s.io/cloud-provider/api`.

/// The taint with which a node registers, and which the cloud controller removes once it has
/// initialized the Node.
pub const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// The Node annotation with the addresses that the agent uses, separated by a comma. The cloud
/// controller lists them first. An agent sets it if and only if it has an external cloud provider.
pub const PROVIDED_NODE_IP_ANNOTATION: &str = "alpha.kubernetes.io/provided-node-ip";
