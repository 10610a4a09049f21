//! Reads kubeconfig files as kubectl does: finds them, merges them, and resolves a context.
//!
//! `kube-client` is not used, because it rejects a whole file for one entry that it cannot parse.
//! kubectl itself writes such entries, for example an `auth-provider` with `config: null`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_apiserver::RemoteSettings;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::{DialOptions, Proxy};
use kontiki_proto::settings_file::{self, expand_home};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};

use crate::host::paths::{default_data_dir, home_dir};

/// Fields that would change server verification or the client's identity, and are not implemented.
/// An entry that has one is rejected.
const UNSUPPORTED_FIELDS: [&str; 4] = [
    "insecure-skip-tls-verify",
    "auth-provider",
    "username",
    "as",
];

/// Returns the files to read if `--kubeconfig` is not given: those in `KUBECONFIG`, otherwise the
/// first that exists of `~/.kube/config`, that of `kontiki up`, and that of an installed server.
pub(crate) fn default_kubeconfig_paths() -> Vec<PathBuf> {
    if let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        return std::env::split_paths(&list)
            .map(expand_home)
            .filter(|path| path.exists())
            .collect();
    }
    let up = PathBuf::from(std::env::var_os("KONTIKI_DATA_DIR").unwrap_or_else(default_data_dir))
        .join("kubeconfig");
    let server = crate::host::paths::default_config_path().with_file_name("kubeconfig");
    [home_dir().join(".kube/config"), up, server]
        .into_iter()
        .filter(|path| path.exists())
        .take(1)
        .collect()
}

/// A resolved context: the cluster's servers, and the user's credentials.
pub(crate) struct Context {
    /// The context's own server, followed by the cluster's other servers that have the same CA,
    /// proxy and TLS server name.
    pub(crate) servers: Vec<String>,
    pub(crate) tls: ClientTls,
    pub(crate) dial: DialOptions,
    pub(crate) token: Option<String>,
    pub(crate) namespace: String,
}

/// Merged kubeconfig files, each with its directory. If several entries have the same name, the
/// first one wins.
pub(crate) struct Kubeconfig(Vec<(PathBuf, Value)>);

/// A cluster, user or context entry, with the directory against which its relative paths are
/// resolved.
struct Entry<'a> {
    name: &'a str,
    dir: &'a Path,
    fields: &'a Value,
}

impl Kubeconfig {
    /// Reads and merges `files`.
    pub(crate) fn read(files: &[PathBuf]) -> Result<Self> {
        ensure!(
            !files.is_empty(),
            "no kubeconfig found: specify one with --kubeconfig or KUBECONFIG, or start a cluster \
             with `kontiki up`"
        );
        let read = |path: &PathBuf| {
            let path = expand_home(path);
            let text = settings_file::read(&path)
                .with_context(|| format!("cannot read the kubeconfig {}", path.display()))?;
            let config = settings_file::parse_yaml(&text).map(Option::unwrap_or_default);
            Ok((
                path.with_file_name(""),
                config.with_context(|| format!("{} is not a valid kubeconfig", path.display()))?,
            ))
        };
        files.iter().map(read).collect::<Result<_>>().map(Self)
    }

    /// Resolves the context `name`, or the current context. Runs the user's exec credential plugin,
    /// if there is one.
    pub(crate) fn context(&self, name: Option<&str>) -> Result<Context> {
        let context = self.find_entry(
            "context",
            name.or(self.current_context())
                .context("the kubeconfig has no current context: specify one with --context")?,
        )?;
        let cluster =
            self.find_entry("cluster", context.str_field("cluster").unwrap_or_default())?;
        let user = self.find_entry("user", context.str_field("user").unwrap_or_default())?;
        let ca_pem = cluster.pem("certificate-authority")?.with_context(|| {
            format!(
                "cluster {:?} in the kubeconfig has no certificate-authority",
                cluster.name
            )
        })?;
        let mut servers = vec![cluster.str_field("server").with_context(|| {
            format!("cluster {:?} in the kubeconfig has no server", cluster.name)
        })?];
        // `kontiki up` and `kontiki login` name the entry of each server `CLUSTER-SUFFIX`.
        let prefix = format!("{}-", cluster.name);
        let is_same_cluster = |other: &Entry| {
            other.name.starts_with(&prefix)
                && ["proxy-url", "tls-server-name"]
                    .iter()
                    .all(|field| other.str_field(field) == cluster.str_field(field))
                && other.pem("certificate-authority").ok().flatten().as_ref() == Some(&ca_pem)
        };
        servers.extend(
            self.entries("cluster")
                .filter(is_same_cluster)
                .filter_map(|other| other.str_field("server")),
        );
        let mut context = Context {
            servers: servers
                .into_iter()
                .map(|url| url.trim_end_matches('/').to_owned())
                .collect(),
            tls: ClientTls {
                ca_pem,
                identity: user.identity()?,
            },
            dial: cluster.dial_options()?,
            token: user.token()?,
            namespace: context
                .str_field("namespace")
                .unwrap_or("default")
                .to_owned(),
        };
        if user.fields["exec"].is_object() {
            let status = run_exec_plugin(&user.fields["exec"], user.dir)?;
            let text = |field: &str| status[field].as_str().map(str::to_owned);
            context.token = text("token");
            context.tls.identity = text("clientCertificateData")
                .map(String::into_bytes)
                .zip(text("clientKeyData").map(String::into_bytes));
        }
        Ok(context)
    }

    /// Resolves the current context as a webhook configuration, in which the CA and the user are
    /// optional. Without a current context, the unnamed cluster and user apply, as in client-go.
    pub(crate) fn webhook(&self) -> Result<RemoteSettings> {
        let context = self
            .current_context()
            .map(|name| self.find_entry("context", name))
            .transpose()?;
        let name_of = |kind| {
            context
                .as_ref()
                .and_then(|context| context.str_field(kind))
                .unwrap_or_default()
        };
        ensure!(
            context.is_some()
                || self
                    .entries("cluster")
                    .any(|cluster| cluster.name.is_empty()),
            "the kubeconfig has no current-context"
        );
        let cluster = self.find_entry("cluster", name_of("cluster"))?;
        let user = match name_of("user") {
            name if self.entries("user").all(|user| user.name != name) => Entry {
                fields: &Value::Null,
                ..cluster
            },
            name => self.find_entry("user", name)?,
        };
        ensure!(
            user.fields["exec"].is_null(),
            "`exec` is not supported for webhooks: give user {:?} a token or a client certificate",
            user.name
        );
        let url = cluster
            .str_field("server")
            .with_context(|| format!("cluster {:?} in the kubeconfig has no server", cluster.name))?
            .to_owned();
        let tls = ClientTls {
            ca_pem: cluster.pem("certificate-authority")?.unwrap_or_default(),
            identity: user.identity()?,
        };
        Ok(RemoteSettings {
            url,
            tls,
            dial: cluster.dial_options()?,
            token: user.token()?,
            reload: None,
        })
    }

    /// Returns the user that the current context names, if there is no such entry.
    pub(crate) fn missing_user(&self) -> Option<&str> {
        let current = self.current_context()?;
        let context = self
            .entries("context")
            .find(|entry| entry.name == current)?;
        let name = context.str_field("user")?;
        self.entries("user")
            .all(|user| user.name != name)
            .then_some(name)
    }

    fn current_context(&self) -> Option<&str> {
        self.0.iter().find_map(|(_, file)| {
            file["current-context"]
                .as_str()
                .filter(|name| !name.is_empty())
        })
    }

    fn entries<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = Entry<'a>> {
        self.0.iter().flat_map(move |(dir, file)| {
            let entries = file[format!("{kind}s")].as_array().into_iter().flatten();
            entries.map(move |entry| Entry {
                name: entry["name"].as_str().unwrap_or_default(),
                dir,
                fields: &entry[kind],
            })
        })
    }

    fn find_entry<'a>(&'a self, kind: &'a str, name: &str) -> Result<Entry<'a>> {
        let Some(entry) = self.entries(kind).find(|entry| entry.name == name) else {
            bail!(
                "{kind} {name:?} not found in the kubeconfig; available: {:?}",
                self.entries(kind)
                    .map(|entry| entry.name)
                    .collect::<Vec<_>>()
            );
        };
        match UNSUPPORTED_FIELDS
            .iter()
            .find(|field| !matches!(entry.fields[field], Value::Null | Value::Bool(false)))
        {
            Some(field) => bail!(
                "{kind} {name:?} in the kubeconfig sets `{field}`, which is not supported: use a \
                 context without it"
            ),
            None => Ok(entry),
        }
    }
}

impl<'a> Entry<'a> {
    fn str_field(&self, field: &str) -> Option<&'a str> {
        self.fields[field].as_str().filter(|text| !text.is_empty())
    }

    fn read_file_field(&self, field: &str) -> Result<Option<Vec<u8>>> {
        let read = |path: PathBuf| {
            settings_file::read_pem(&path).with_context(|| {
                format!(
                    "cannot read {}, the {field} of {:?}",
                    path.display(),
                    self.name
                )
            })
        };
        self.str_field(field)
            .map(|path| read(self.dir.join(expand_home(path))))
            .transpose()
    }

    fn dial_options(&self) -> Result<DialOptions> {
        let invalid = |field| {
            format!(
                "cluster {:?} in the kubeconfig has an invalid {field}",
                self.name
            )
        };
        let proxy = self.str_field("proxy-url").map(Proxy::parse);
        let server_name = self
            .str_field("tls-server-name")
            .map(|name| ServerName::try_from(name.to_owned()));
        Ok(DialOptions {
            proxy: proxy.transpose().with_context(|| invalid("proxy-url"))?,
            server_name: server_name
                .transpose()
                .with_context(|| invalid("tls-server-name"))?,
        })
    }

    fn token(&self) -> Result<Option<String>> {
        let from_file = self
            .read_file_field("tokenFile")?
            .map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
        Ok(from_file.or_else(|| self.str_field("token").map(str::to_owned)))
    }

    fn identity(&self) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let certificate = self.pem("client-certificate")?;
        let key = self.pem("client-key")?;
        ensure!(
            certificate.is_none() || key.is_some(),
            "user {:?} in the kubeconfig has a client-certificate but no client-key",
            self.name
        );
        Ok(certificate.zip(key))
    }

    /// Returns the decoded value of `FIELD-data`, or else the contents of the file in `FIELD`.
    fn pem(&self, field: &str) -> Result<Option<Vec<u8>>> {
        let Some(data) = self.str_field(&format!("{field}-data")) else {
            return self.read_file_field(field);
        };
        let data: String = data.split_whitespace().collect();
        STANDARD
            .decode(data)
            .map(Some)
            .with_context(|| format!("{field}-data of {:?} is not valid base64", self.name))
    }
}

/// Runs a credential plugin, and returns the status of its `ExecCredential`.
fn run_exec_plugin(exec: &Value, dir: &Path) -> Result<Value> {
    let command = exec["command"]
        .as_str()
        .context("`exec` in the kubeconfig has no command")?;
    let list = |field: &str| exec[field].as_array().into_iter().flatten();
    let info = json!({
        "apiVersion": exec["apiVersion"],
        "kind": "ExecCredential",
        "spec": { "interactive": false },
    });
    let output = Command::new(if command.contains('/') {
        dir.join(expand_home(command))
    } else {
        command.into()
    })
    .args(list("args").filter_map(Value::as_str))
    .envs(list("env").filter_map(|pair| pair["name"].as_str().zip(pair["value"].as_str())))
    .env("KUBERNETES_EXEC_INFO", info.to_string())
    .stderr(Stdio::inherit())
    .output()
    .with_context(|| format!("cannot run the kubeconfig's credential plugin {command}"))?;
    ensure!(
        output.status.success(),
        "the credential plugin {command} failed: {}",
        output.status
    );
    let exec_credential: Value = serde_json::from_slice(&output.stdout).with_context(|| {
        format!("the credential plugin {command} did not print a valid ExecCredential")
    })?;
    Ok(exec_credential["status"].clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTERS: &str = "\u{feff}current-context: a\r\nclusters:\r
- {name: k, cluster: {server: 'https://one/', certificate-authority: ca.pem}}\r
- {name: k-2, cluster: {server: 'https://two', certificate-authority-data: Q0E=}}\r
- {name: k-3, cluster: {server: 'https://stranger', certificate-authority-data: WFg=}}\r
- {name: k-4, cluster: {server: 'https://far', certificate-authority: ca.pem, proxy-url: 'http://p'}}\r
- {name: staging, cluster: {server: 'https://staging', certificate-authority-data: Q0E=}}\r
";
    const USERS: &str = r#"current-context: b
contexts:
- {name: a, context: {cluster: k, user: a, namespace: dev}}
- {name: b, context: {cluster: k-2, user: b}}
- {name: c, context: {cluster: k, user: c}}
- {name: no-cluster, context: {namespace: x}}
users:
- {name: unused, user: {auth-provider: {name: gcp, config: null}}}
- {name: a, user: {token: t}}
- {name: b, user: {exec: {command: echo, args: ['{"status": {"token": "made"}}']}}}
- {name: c, user: {token: t, as: somebody}}
"#;

    #[test]
    fn webhook_without_a_context_uses_the_unnamed_entries() {
        let file = serde_json::json!({
            "clusters": [{"cluster": {"server": "https://hook"}}],
            "users": [{"user": {"token": "t"}}],
        });
        let remote = Kubeconfig(vec![(PathBuf::new(), file)]).webhook().unwrap();
        assert_eq!(remote.url, "https://hook");
        assert_eq!(remote.token.as_deref(), Some("t"));
    }

    #[test]
    fn webhook_may_lack_its_user_but_not_half_of_it() {
        let config = |users: Value| {
            let file = json!({
                "current-context": "a",
                "contexts": [{"name": "a", "context": {"user": "u"}}],
                "clusters": [{"cluster": {"server": "https://hook"}}],
                "users": users,
            });
            Kubeconfig(vec![(PathBuf::new(), file)])
        };
        assert_eq!(config(json!([])).webhook().unwrap().token, None);
        assert_eq!(config(json!([])).missing_user(), Some("u"));
        assert_eq!(config(json!([{"name": "u"}])).missing_user(), None);
        let without_key = json!([{"name": "u", "user": {"client-certificate-data": "Q0E="}}]);
        let error = config(without_key).webhook().map(drop).unwrap_err();
        assert!(error.to_string().contains("no client-key"), "{error}");
    }

    #[test]
    fn utf16_kubeconfig_and_token_file_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let users = "contexts: [{name: a, context: {cluster: k, user: a}}]\r\n\
                     users: [{name: a, user: {tokenFile: token}}]\r\n---\r\n";
        let config = [CLUSTERS, users].concat();
        for (name, text) in [
            ("config", &*config),
            ("token", "\u{feff}t\r\n"),
            ("ca.pem", "\u{feff}CA"),
        ] {
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            std::fs::write(dir.path().join(name), bytes).unwrap();
        }
        let context = Kubeconfig::read(&[dir.path().join("config")])
            .unwrap()
            .context(None)
            .unwrap();
        assert_eq!(context.token.as_deref(), Some("t"));
        assert_eq!(context.tls.ca_pem, b"CA");
    }

    #[test]
    fn merged_files_resolve_contexts_with_all_servers() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("one", CLUSTERS), ("two", USERS), ("ca.pem", "CA")] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let config = Kubeconfig::read(&[dir.path().join("one"), dir.path().join("two")]).unwrap();
        let a = config.context(None).unwrap();
        assert_eq!(a.servers, ["https://one", "https://two"]);
        assert_eq!(
            (a.token.as_deref(), a.namespace.as_str()),
            (Some("t"), "dev")
        );
        let b = config.context(Some("b")).unwrap();
        assert_eq!(
            (b.servers.len(), b.token.as_deref(), b.namespace.as_str()),
            (1, Some("made"), "default")
        );
        let error_for = |name| config.context(Some(name)).err().unwrap().to_string();
        assert!(error_for("c").contains("`as`"));
        assert!(error_for("d").contains(r#"available: ["a", "b", "c", "no-cluster"]"#));
    }
}
