//! The node's own Docker configuration file, as `docker login` writes it. It is read for each pull,
//! so a change needs no restart.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;

use super::registry_auth::field;

const LEGACY_FILE: &str = ".dockercfg";

/// Returns the files to try, in order. The kubelet also reads root's home directory, which gives
/// every pod the logins of the machine's administrator.
pub(crate) fn search_paths(root_dir: &Path) -> Vec<PathBuf> {
    vec![root_dir.join("config.json"), root_dir.join(LEGACY_FILE)]
}

/// Returns the credentials of the first valid file, by registry. Adds an error for each invalid
/// file before it.
pub(super) async fn load(paths: &[PathBuf], errors: &mut Vec<anyhow::Error>) -> Value {
    for path in paths {
        match read_auths(path)
            .await
            .with_context(|| format!("cannot read {}", path.display()))
        {
            Ok(Some(auths)) => return auths,
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }
    Value::Null
}

async fn read_auths(path: &Path) -> anyhow::Result<Option<Value>> {
    let config: Value = match tokio::fs::read(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => serde_json::from_slice(&bytes?)?,
    };
    Ok(Some(if path.ends_with(LEGACY_FILE) {
        config
    } else {
        field(&config, "auths").cloned().unwrap_or_default()
    }))
}
