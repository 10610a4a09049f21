//! The earlier paths of the HTTP client and its flags.

pub use kontiki_client::connector::https_client;
pub use kontiki_client::kube::{KubeClient, Method, StatusError as ApiError, error_for_status};

pub use super::select::KubeArgs;
