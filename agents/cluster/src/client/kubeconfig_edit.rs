//! The earlier path of the kubeconfig editor.

pub use kontiki_client::kubeconfig::{find_entry, read, upsert_entry};
