//! Converts what earlier releases have stored on an installed machine, and in the cluster's records,
//! so that the rest of this crate reads one form.
//!
//! Records are converted when they are read, because a backup can bring them back at any time.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use kontiki_control::cluster_network::ClusterNetwork;
use serde_json::{Map, Value};

/// A server's record had neither its name nor its keys. Its address stands in for the name until
/// the server starts and publishes its record again.
pub(crate) fn server_record(record: &mut Map<String, Value>) {
    let address = record.get("api").and_then(Value::as_str);
    let name = Value::from(address.unwrap_or_default());
    record.entry("name").or_insert(name);
    record.entry("keys").or_insert(Value::Array(Vec::new()));
}

/// Only a user's record had the ID of the token with which it joined, as `token`.
pub(crate) fn identity_record(record: &mut Map<String, Value>) {
    if let Some(token) = record.get("token").cloned() {
        record.entry("join_token").or_insert(token);
    }
}

/// Returns the settings of a cluster that has Services but no stored network settings. The release
/// that created it had only the defaults.
pub(crate) fn unstored_network() -> ClusterNetwork {
    ClusterNetwork::default()
}

/// Returns the text of a `config.yaml` without the first line that 0.2.0 generated, which is not a
/// comment of the user.
pub(crate) fn without_old_config_header(text: &str) -> &str {
    text.trim_start_matches(
        "# Every flag of `kontiki server` and `kontiki agent` can stand here: \
         `kontiki config check --all` lists them.\n",
    )
}

/// Closes an existing store's directory to other users. Earlier releases created it readable.
pub fn restrict_access(dir: &Path) -> Result<()> {
    let metadata = dir.metadata();
    if metadata.is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0) {
        std::fs::set_permissions(dir, Permissions::from_mode(0o700))
            .with_context(|| format!("cannot restrict access to {}", dir.display()))?;
    }
    Ok(())
}
