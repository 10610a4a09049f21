//! Reads and edits kubeconfig files, in any encoding that editors use.
//!
//! The rules of merging and resolving are in `kontiki-sdk`, because that crate is published and
//! can depend on no other. A file is edited as JSON, which preserves what others wrote into it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::dial::{DialOptions, Proxy};
use kontiki_proto::settings_file::{self, expand_home};
use kontiki_sdk::kubeconfig::FileAccess;
pub use kontiki_sdk::kubeconfig::{Context, Entry, Kubeconfig};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};

const FILES: FileAccess = FileAccess {
    read: |path| settings_file::read_pem(path),
    expand_home: |path| expand_home(path),
};

/// Reads and merges files, which must exist.
pub fn load(paths: &[PathBuf]) -> Result<Kubeconfig> {
    let mut merged = Kubeconfig::default();
    for path in paths.iter().map(expand_home) {
        merged.merge(&path, &parse(&path)?, FILES)?;
    }
    Ok(merged)
}

/// Returns the `proxy-url` and the `tls-server-name` of a cluster.
pub fn dial_options(cluster: &Entry) -> Result<DialOptions> {
    let invalid = |field| format!("{cluster} has an invalid {field}");
    let proxy = cluster.text("proxy-url").map(Proxy::parse);
    let server_name = cluster
        .text("tls-server-name")
        .map(|name| ServerName::try_from(name.to_owned()));
    Ok(DialOptions {
        proxy: proxy.transpose().with_context(|| invalid("proxy-url"))?,
        server_name: server_name
            .transpose()
            .with_context(|| invalid("tls-server-name"))?,
    })
}

/// Reads one file for editing. Returns an empty kubeconfig if it does not exist.
pub fn read(path: &Path) -> Result<Value> {
    match path.try_exists() {
        Ok(false) => Ok(Value::Null),
        _ => parse(path),
    }
}

fn parse(path: &Path) -> Result<Value> {
    let text = settings_file::read(path)
        .with_context(|| format!("cannot read the kubeconfig {}", path.display()))?;
    let invalid = || format!("{} is not a valid kubeconfig", path.display());
    let config: Value = settings_file::parse_yaml(&text)
        .with_context(invalid)?
        .unwrap_or_default();
    let lists = ["clusters", "contexts", "users"].map(|list| &config[list]);
    ensure!(
        (config.is_null() || config.is_object())
            && lists.iter().all(|list| list.is_null() || list.is_array()),
        invalid()
    );
    Ok(config)
}

pub fn find_entry<'a>(config: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    config[list]
        .as_array()?
        .iter()
        .find(|entry| entry["name"] == name)
}

/// Replaces the entry that has the same name, or appends `entry`.
pub fn upsert_entry(config: &mut Value, list: &str, entry: Value) {
    let entries = &mut config[list];
    match entries.as_array_mut() {
        None => *entries = json!([entry]),
        Some(entries) => match entries
            .iter_mut()
            .find(|existing| existing["name"] == entry["name"])
        {
            Some(existing) => *existing = entry,
            None => entries.push(entry),
        },
    }
}

/// Adds or replaces the cluster `name`, and a context of that name for the user entry `user`. The
/// context keeps its other fields, such as a namespace.
pub fn set_context(config: &mut Value, name: &str, cluster: &Value, user: &str) {
    config["apiVersion"] = json!("v1");
    config["kind"] = json!("Config");
    upsert_entry(
        config,
        "clusters",
        json!({"name": name, "cluster": cluster}),
    );
    let existing = find_entry(config, "contexts", name).and_then(|e| e["context"].as_object());
    let mut context = existing.cloned().unwrap_or_default();
    context.insert("cluster".into(), name.into());
    context.insert("user".into(), user.into());
    upsert_entry(
        config,
        "contexts",
        json!({"name": name, "context": context}),
    );
}

/// Returns the text of a kubeconfig whose only cluster, user and context are called `name`. JSON is valid YAML.
pub fn render(name: &str, cluster: &Value, user: &Value, namespace: &str) -> String {
    let mut config = json!({
        "current-context": name,
        "contexts": [{"name": name, "context": {"namespace": namespace}}],
        "users": [{"name": name, "user": user}],
    });
    set_context(&mut config, name, cluster, name);
    format!("{config:#}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_without_tls_gets_no_credentials() {
        let cluster = |url: &str| json!({"server": url, "certificate-authority-data": "Q0E="});
        let mut file = json!({"users": [{"name": "u", "user": {"token": "t"}}]});
        set_context(&mut file, "a", &cluster("https://one"), "u");
        set_context(&mut file, "a-proxy", &cluster("http://two"), "u");
        let mut config = Kubeconfig::default();
        config.merge(Path::new("/config"), &file, FILES).unwrap();
        let plain = config.context(Some("a-proxy")).unwrap();
        assert_eq!(plain.user.token().unwrap(), None);
        let secure = config.context(Some("a")).unwrap();
        assert_eq!(secure.user.token().unwrap().as_deref(), Some("t"));
        assert_eq!(secure.servers, ["https://one"]);
    }

    #[test]
    fn utf16_kubeconfig_and_token_file_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = json!({"server": "https://one", "certificate-authority": "ca.pem"});
        let config = render("a", &cluster, &json!({"tokenFile": "token"}), "dev") + "---\r\n";
        for (name, text) in [
            ("config", &*config),
            ("token", "\u{feff}t\r\n"),
            ("ca.pem", "\u{feff}CA"),
        ] {
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            std::fs::write(dir.path().join(name), bytes).unwrap();
        }
        let config = load(&[dir.path().join("config")]).unwrap();
        let context = config.context(None).unwrap();
        assert_eq!(context.user.token().unwrap().as_deref(), Some("t"));
        assert_eq!(context.cluster.ca().unwrap(), b"CA");
        assert_eq!(context.namespace, "dev");
    }
}
