//! The kubeconfig that `kontiki up` writes: one context for the load balancer, and one for each
//! server.
//!
//! Users export it as `KUBECONFIG`, so other tools write to it too. Their entries, and settings
//! that they add to our contexts, are preserved.

use super::layout::Layout;
use super::layout::State;
use anyhow::Context as _;
use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_client::kubeconfig::{find_entry, read, set_context, upsert_entry};
use kontiki_cluster::client::select::DEFAULT_CONTEXT;
use kontiki_cluster::host::files::write_private;
use kontiki_cluster::pki::leaf::CertFiles;
use kontiki_cluster::pki::local_ca::LocalCa;
use serde_json::Value;
use serde_json::json;
use std::fs;
use std::path::Path;

/// The name of the admin user in the file, and a fallback for when another user already has that
/// name.
const ADMIN_USER_NAMES: [&str; 2] = ["admin", "kontiki-admin"];

/// Adds or updates the cluster and its admin user in the kubeconfig.
pub(crate) fn write(
    layout: &Layout,
    state: &State,
    issuer: &LocalCa,
    admin: &CertFiles,
) -> Result<()> {
    let path = layout.kubeconfig();
    let ca = read_base64(&issuer.ca_cert())?;
    let mut servers = vec![(DEFAULT_CONTEXT.to_owned(), state.forward.to_string())];
    servers.extend(state.servers.iter().map(|s| {
        (
            format!("{DEFAULT_CONTEXT}-{}", s.name),
            format!("127.0.0.1:{}", s.api),
        )
    }));
    let clusters = servers.into_iter().map(|(name, addr)| {
        let cluster =
            json!({ "server": format!("https://{addr}"), "certificate-authority-data": ca });
        (name, cluster)
    });
    let user = json!({
        "client-certificate-data": read_base64(&admin.cert)?,
        "client-key-data": read_base64(&admin.key)?,
    });
    let previous = read(&path)?;
    let merged = merge(previous.clone(), &clusters.collect::<Vec<_>>(), &user);
    if merged == previous {
        return Ok(());
    }
    // JSON is valid YAML, so kubectl can read it.
    write_private(&path, &serde_json::to_string_pretty(&merged)?)
}

/// Returns whether the current context is one of this cluster's. The user may have switched to
/// another.
pub(crate) fn is_current_context(layout: &Layout) -> bool {
    let current = read(&layout.kubeconfig()).map(|config| config["current-context"].clone());
    current.is_ok_and(|current| {
        current
            .as_str()
            .is_some_and(|name| name.starts_with(DEFAULT_CONTEXT))
    })
}

/// Adds our clusters, a context for each, and our user to `config`.
fn merge(mut config: Value, clusters: &[(String, Value)], user: &Value) -> Value {
    let is_available = |name: &&str| {
        find_entry(&config, "users", name).is_none_or(|existing| existing["user"] == *user)
    };
    let admin = ADMIN_USER_NAMES
        .into_iter()
        .find(is_available)
        .unwrap_or(ADMIN_USER_NAMES[1]);
    upsert_entry(&mut config, "users", json!({ "name": admin, "user": user }));
    for (name, cluster) in clusters {
        set_context(&mut config, name, cluster, admin);
    }
    let current = config["current-context"].as_str().unwrap_or_default();
    if find_entry(&config, "contexts", current).is_none() {
        config["current-context"] = json!(DEFAULT_CONTEXT);
    }
    config
}

fn read_base64(path: &Path) -> Result<String> {
    Ok(STANDARD.encode(fs::read(path).with_context(|| format!("cannot read {}", path.display()))?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::cluster::issue_admin;

    #[test]
    fn write_preserves_foreign_entries_and_user_edits() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        let mut state = State::plan(1, 0, "hollow").unwrap();
        let ca = LocalCa::open(&layout.pki_dir()).unwrap();
        let admin = issue_admin(&ca).unwrap();
        let up = |state: &State| write(&layout, state, &ca, &admin);
        up(&state).unwrap();
        let fresh = read(&layout.kubeconfig()).unwrap();
        assert_eq!(
            (&fresh["current-context"], &fresh["contexts"][1]["name"]),
            (&json!("kontiki"), &json!("kontiki-server-1"))
        );

        // Simulate `kubectl config`: add another cluster, switch to it, and set a namespace on our
        // context.
        let mut edited = fresh.clone();
        upsert_entry(
            &mut edited,
            "clusters",
            json!({ "name": "other", "cluster": { "server": "https://x" } }),
        );
        upsert_entry(
            &mut edited,
            "contexts",
            json!({ "name": "other", "context": { "cluster": "other", "user": "me" } }),
        );
        edited["contexts"][0]["context"]["namespace"] = json!("dev");
        edited["current-context"] = json!("other");
        edited["preferences"] = json!({ "colors": true });
        let text = yaml_serde::to_string(&edited).unwrap();
        fs::write(layout.kubeconfig(), &text).unwrap();
        up(&state).unwrap();
        assert_eq!(
            fs::read_to_string(layout.kubeconfig()).unwrap(),
            text,
            "the file is not rewritten if nothing changed"
        );
        state.forward.set_port(1);
        up(&state).unwrap();
        edited["clusters"][0]["cluster"]["server"] = json!("https://127.0.0.1:1");
        assert_eq!(read(&layout.kubeconfig()).unwrap(), edited);
        assert!(
            !is_current_context(&layout),
            "the printed command must name the context"
        );

        fs::write(layout.kubeconfig(), "clusters: {").unwrap();
        assert!(
            up(&state)
                .unwrap_err()
                .to_string()
                .contains("is not a valid kubeconfig")
        );
    }

    #[test]
    fn merge_does_not_overwrite_foreign_admin_user() {
        let foreign = json!({
            "users": [{ "name": "admin", "user": { "token": "x" } }],
            "current-context": "gone",
        });
        let merged = merge(
            foreign,
            &[("kontiki".into(), json!({}))],
            &json!({ "token": "y" }),
        );
        assert_eq!(merged["users"][0]["user"]["token"], "x");
        assert_eq!(
            (
                &merged["contexts"][0]["context"]["user"],
                &merged["current-context"]
            ),
            (&json!("kontiki-admin"), &json!("kontiki"))
        );
    }
}
