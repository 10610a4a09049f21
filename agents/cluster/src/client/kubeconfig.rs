//! Finds kubeconfig files as kubectl does, and resolves a context to servers and credentials.
//! `kube-client` parses and merges the files.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_apiserver::RemoteSettings;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::{DialOptions, Proxy};
use kube_client::config::{self, AuthInfo, Cluster, ExecConfig, KubeconfigError};
use rustls::pki_types::ServerName;
use secrecy::ExposeSecret as _;
use serde_json::{Value, json};

use crate::host::paths::{default_data_dir, home_dir};

/// Returns the files to read if `--kubeconfig` is not given: those in `KUBECONFIG`, otherwise the
/// first that exists of `~/.kube/config`, that of `kontiki up`, and that of an installed server.
pub(crate) fn default_kubeconfig_paths() -> Vec<PathBuf> {
    if let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        return std::env::split_paths(&list)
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
    /// The context's own server, followed by the cluster's other servers that have the same CA.
    pub(crate) servers: Vec<String>,
    pub(crate) tls: ClientTls,
    pub(crate) dial: DialOptions,
    pub(crate) token: Option<String>,
    pub(crate) namespace: String,
}

/// Merged kubeconfig files. If several entries have the same name, the first one wins.
pub(crate) struct Kubeconfig(config::Kubeconfig);

/// The parts of a cluster entry that are needed to connect.
struct Server {
    url: String,
    ca_pem: Option<Vec<u8>>,
    dial: DialOptions,
}

#[derive(Default)]
struct Credentials {
    identity: Option<(Vec<u8>, Vec<u8>)>,
    token: Option<String>,
    plugin: Option<ExecConfig>,
}

impl Kubeconfig {
    /// Reads and merges `files`.
    pub(crate) fn read(files: &[PathBuf]) -> Result<Self> {
        ensure!(
            !files.is_empty(),
            "no kubeconfig found: specify one with --kubeconfig or KUBECONFIG, or start a cluster \
             with `kontiki up`"
        );
        let mut merged = config::Kubeconfig::default();
        for path in files {
            merged = config::Kubeconfig::read_from(path)
                .and_then(|mut file| {
                    // kubectl writes an empty string if a file has no current context.
                    file.current_context.take_if(|name| name.is_empty());
                    merged.merge(file)
                })
                .map_err(|error| read_error(path, error))?;
        }
        Ok(Self(merged))
    }

    /// Resolves the context `name`, or the current context. Runs the user's exec credential plugin,
    /// if there is one.
    pub(crate) fn context(&self, name: Option<&str>) -> Result<Context> {
        let context = self.find_context(
            name.or(self.0.current_context.as_deref())
                .context("the kubeconfig has no current context: specify one with --context")?,
        )?;
        let server = self.server(&context.cluster)?;
        let ca_pem = server.ca_pem.with_context(|| {
            format!(
                "cluster {:?} in the kubeconfig has no certificate-authority",
                context.cluster
            )
        })?;
        let mut credentials = self.credentials(context.user.as_deref().unwrap_or_default())?;
        if let Some(plugin) = &credentials.plugin {
            credentials = run_exec_plugin(plugin)?;
        }
        let servers = std::iter::once(server.url)
            .chain(self.other_servers(&context.cluster, &ca_pem))
            .map(|url| url.trim_end_matches('/').to_owned())
            .collect();
        Ok(Context {
            servers,
            tls: ClientTls {
                ca_pem,
                identity: credentials.identity,
            },
            dial: server.dial,
            token: credentials.token,
            namespace: non_empty(context.namespace.as_deref())
                .unwrap_or("default")
                .to_owned(),
        })
    }

    /// Resolves the current context as a webhook configuration, in which the CA and the user are
    /// optional.
    pub(crate) fn webhook(&self) -> Result<RemoteSettings> {
        let name = self.0.current_context.as_deref();
        let context = self.find_context(name.context("the kubeconfig has no current-context")?)?;
        let server = self.server(&context.cluster)?;
        let user = non_empty(context.user.as_deref());
        let credentials = user
            .map(|name| self.credentials(name))
            .transpose()?
            .unwrap_or_default();
        ensure!(
            credentials.plugin.is_none(),
            "`exec` is not supported for webhooks: give user {:?} a token or a client certificate",
            user.unwrap_or_default()
        );
        Ok(RemoteSettings {
            url: server.url,
            tls: ClientTls {
                ca_pem: server.ca_pem.unwrap_or_default(),
                identity: credentials.identity,
            },
            dial: server.dial,
            token: credentials.token,
        })
    }

    fn find_context(&self, name: &str) -> Result<config::Context> {
        find_entry(
            "context",
            name,
            self.0.contexts.iter().map(|c| (&c.name, &c.context)),
        )
    }

    fn server(&self, name: &str) -> Result<Server> {
        let clusters = self.0.clusters.iter().map(|c| (&c.name, &c.cluster));
        load_server(&find_entry("cluster", name, clusters)?)
            .with_context(|| format!("cannot use cluster {name:?} of the kubeconfig"))
    }

    fn credentials(&self, name: &str) -> Result<Credentials> {
        let users = self.0.auth_infos.iter().map(|u| (&u.name, &u.auth_info));
        load_credentials(find_entry("user", name, users)?)
            .with_context(|| format!("cannot use user {name:?} of the kubeconfig"))
    }

    /// Returns the URLs of the cluster's other servers. `kontiki up` and `kontiki login` name the
    /// entry of each `CLUSTER-SUFFIX`.
    fn other_servers(&self, cluster: &str, ca_pem: &[u8]) -> Vec<String> {
        let prefix = format!("{cluster}-");
        let entries = self
            .0
            .clusters
            .iter()
            .filter(|entry| entry.name.starts_with(&prefix));
        entries
            // An unusable entry cannot be shown to belong to this cluster.
            .filter_map(|entry| load_server(entry.cluster.as_ref()?).ok())
            .filter(|server| server.ca_pem.as_deref() == Some(ca_pem))
            .map(|server| server.url)
            .collect()
    }
}

fn read_error(path: &Path, error: KubeconfigError) -> anyhow::Error {
    let path = path.display();
    match error {
        KubeconfigError::ReadConfig(cause, _) => {
            anyhow!("cannot read the kubeconfig {path}: {cause}")
        }
        // The snippet would quote the file, which holds credentials.
        KubeconfigError::Parse(cause) => {
            anyhow!(
                "{path} is not a valid kubeconfig: {}",
                cause.without_snippet()
            )
        }
        other => anyhow!("{path} is not a valid kubeconfig: {other}"),
    }
}

fn find_entry<'a, T: Clone + Default + 'a>(
    kind: &str,
    name: &str,
    entries: impl Iterator<Item = (&'a String, &'a Option<T>)> + Clone,
) -> Result<T> {
    let Some((_, entry)) = entries.clone().find(|(other, _)| *other == name) else {
        let available: Vec<_> = entries.map(|(name, _)| name).collect();
        bail!("{kind} {name:?} not found in the kubeconfig; available: {available:?}");
    };
    Ok(entry.clone().unwrap_or_default())
}

/// As in Go, an empty string means that a field is not set.
fn non_empty(field: Option<&str>) -> Option<&str> {
    field.filter(|text| !text.is_empty())
}

/// Fails for a field that would change server verification or the client's identity, and is not
/// implemented.
fn reject_if_set(field: &str, is_set: bool) -> Result<()> {
    ensure!(
        !is_set,
        "`{field}` is not supported: use a context without it"
    );
    Ok(())
}

fn load_server(cluster: &Cluster) -> Result<Server> {
    reject_if_set(
        "insecure-skip-tls-verify",
        cluster.insecure_skip_tls_verify == Some(true),
    )?;
    let proxy = non_empty(cluster.proxy_url.as_deref()).map(Proxy::parse);
    let server_name = non_empty(cluster.tls_server_name.as_deref())
        .map(|name| ServerName::try_from(name.to_owned()));
    Ok(Server {
        url: non_empty(cluster.server.as_deref())
            .context("it has no server")?
            .to_owned(),
        ca_pem: load_pem(
            "certificate-authority",
            cluster.certificate_authority_data.as_deref(),
            cluster.certificate_authority.as_deref(),
        )?,
        dial: DialOptions {
            proxy: proxy.transpose().context("invalid proxy-url")?,
            server_name: server_name.transpose().context("invalid tls-server-name")?,
        },
    })
}

fn load_credentials(user: AuthInfo) -> Result<Credentials> {
    reject_if_set("auth-provider", user.auth_provider.is_some())?;
    reject_if_set("username", non_empty(user.username.as_deref()).is_some())?;
    reject_if_set("as", non_empty(user.impersonate.as_deref()).is_some())?;
    let cert = load_pem(
        "client-certificate",
        user.client_certificate_data.as_deref(),
        user.client_certificate.as_deref(),
    )?;
    let key_data = user.client_key_data.as_ref().map(|key| key.expose_secret());
    let key = load_pem("client-key", key_data, user.client_key.as_deref())?;
    ensure!(
        cert.is_none() || key.is_some(),
        "it has a client-certificate, but no client-key"
    );
    let token = match read_file("tokenFile", user.token_file.as_deref())? {
        Some(bytes) => Some(String::from_utf8_lossy(&bytes).trim().to_owned()),
        None => non_empty(user.token.as_ref().map(|t| t.expose_secret())).map(str::to_owned),
    };
    Ok(Credentials {
        identity: cert.zip(key),
        token,
        plugin: user.exec,
    })
}

/// Returns the decoded value of `FIELD-data`, or else the contents of the file in `FIELD`.
fn load_pem(field: &str, data: Option<&str>, path: Option<&str>) -> Result<Option<Vec<u8>>> {
    let Some(data) = non_empty(data) else {
        return read_file(field, path);
    };
    let decoded = STANDARD.decode(data.split_whitespace().collect::<String>());
    decoded
        .map(Some)
        .with_context(|| format!("{field}-data is not valid base64"))
}

fn read_file(field: &str, path: Option<&str>) -> Result<Option<Vec<u8>>> {
    // The library resolves an empty path, which means "not set", to the kubeconfig's directory.
    non_empty(path)
        .filter(|path| !path.ends_with('/'))
        .map(|path| std::fs::read(path).with_context(|| format!("cannot read {path}, its {field}")))
        .transpose()
}

/// Runs a credential plugin, and returns the credentials in its `ExecCredential`.
fn run_exec_plugin(plugin: &ExecConfig) -> Result<Credentials> {
    let command =
        non_empty(plugin.command.as_deref()).context("`exec` in the kubeconfig has no command")?;
    let info = json!({
        "apiVersion": plugin.api_version,
        "kind": "ExecCredential",
        "spec": { "interactive": false },
    });
    let variables = plugin.env.iter().flatten();
    let output = Command::new(command)
        .args(plugin.args.iter().flatten())
        .envs(variables.filter_map(|pair| pair.get("name").zip(pair.get("value"))))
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
    let text = |field: &str| exec_credential["status"][field].as_str().map(str::to_owned);
    let pem = |field| text(field).map(String::into_bytes);
    Ok(Credentials {
        identity: pem("clientCertificateData").zip(pem("clientKeyData")),
        token: text("token"),
        plugin: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTERS: &str = "\u{feff}current-context: a\r\nclusters:\r
- {name: k, cluster: {server: 'https://one/', certificate-authority: ca.pem}}\r
- {name: k-2, cluster: {server: 'https://two', certificate-authority-data: Q0E=}}\r
- {name: k-3, cluster: {server: 'https://stranger', certificate-authority-data: WFg=}}\r
- {name: staging, cluster: {server: 'https://staging', certificate-authority-data: Q0E=}}\r
";
    const USERS: &str = r#"current-context: b
contexts:
- {name: a, context: {cluster: k, user: a, namespace: dev}}
- {name: b, context: {cluster: k-2, user: b}}
- {name: c, context: {cluster: k, user: c}}
users:
- {name: a, user: {token: t, client-key: ""}}
- {name: b, user: {exec: {command: echo, args: ['{"status": {"token": "made"}}']}}}
- {name: c, user: {token: t, as: somebody}}
"#;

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
        let error_for = |name| format!("{:#}", config.context(Some(name)).err().unwrap());
        assert!(error_for("c").contains("`as`"));
        assert!(error_for("d").contains(r#"available: ["a", "b", "c"]"#));
    }

    fn read(texts: &[&[u8]]) -> Result<Kubeconfig> {
        let dir = tempfile::tempdir().unwrap();
        let write = |(index, text): (usize, &&[u8])| {
            let path = dir.path().join(index.to_string());
            std::fs::write(&path, text).unwrap();
            path
        };
        Kubeconfig::read(&texts.iter().enumerate().map(write).collect::<Vec<_>>())
    }

    #[test]
    fn empty_and_utf16_files_are_merged() {
        let text = "\u{feff}current-context: a\ncontexts: [{name: a, context: {cluster: k}}]\n\
            clusters: [{name: k, cluster: {server: 'https://one', tls-server-name: api}}]\n---\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let config = read(&[b"", b"current-context: ''\nclusters: null", &utf16]).unwrap();
        let webhook = config.webhook().unwrap();
        assert_eq!(webhook.url, "https://one");
        assert_eq!(webhook.dial.server_name.unwrap().to_str(), "api");
    }

    #[test]
    fn syntax_error_does_not_quote_credentials() {
        let text = b"users:\n- name: a\n  user:\n    token: hunter2\n   bad: [\n";
        let error = read(&[text]).err().unwrap().to_string();
        assert!(
            error.contains("line 5") && !error.contains("hunter2"),
            "{error}"
        );
    }
}
