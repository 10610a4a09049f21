//! The headings in `--help` for flags whose struct has several topics.

pub(crate) const API: &str = "Kubernetes API";
pub(crate) const AUTHN: &str = "Authentication";
pub(crate) const BACKUPS: &str = "Backups";
pub(crate) const CERTIFICATES: &str = "Certificates";
pub(crate) const EVICTION: &str = "Reserved resources and eviction";
pub(crate) const EXPERIMENTS: &str = "Chaos experiments";
pub(crate) const IMAGES: &str = "Images";
pub(crate) const NETWORK: &str = "Network";
pub(crate) const PODS: &str = "Pods";
pub const RECOVERY: &str = "Recovery";
pub(crate) const REGISTRATION: &str = "Node registration";
pub(crate) const RUNTIME: &str = "Container runtime";
pub(crate) const STORE: &str = "Store";
