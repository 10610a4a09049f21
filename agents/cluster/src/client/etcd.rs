//! The connection flags shared by all commands that are clients of a running store.
//!
//! They also read etcdctl's environment variables, so one environment points etcdctl and all these
//! commands at the same cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_proto::client::ClientTls;
use kontiki_store::snapshot::fetch::RemoteStore;

use super::select::{announce_default_store, up_data_dir, up_store_addresses};
use crate::host::address::host_port;
use crate::host::files::{read_file, write_private};
use crate::host::paths::PKI_DIR;
use crate::pki::leaf::{CertFiles, LeafCert};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// The name of the file that [`write_variables`] writes.
const VARIABLES_FILE: &str = "etcdctl.sh";

/// Writes the script in `dir` that points etcdctl at a store.
pub fn write_variables(dir: &Path, endpoints: &str, ca: &Path, client: &CertFiles) -> Result<()> {
    let variables = [
        ("ENDPOINTS", Path::new(endpoints)),
        ("CACERT", ca),
        ("CERT", client.cert.as_path()),
        ("KEY", client.key.as_path()),
    ];
    let lines = variables.map(|(name, value)| {
        format!(
            "export ETCDCTL_{name}='{}'\n",
            value.display().to_string().replace('\'', r"'\''")
        )
    });
    write_private(&dir.join(VARIABLES_FILE), &lines.concat())
}

/// Returns the `https` URLs and the administrator's credentials, if all `endpoints` belong to the
/// running `kontiki up`.
fn access_to_up(endpoints: &[String]) -> Result<Option<(Vec<String>, ClientTls)>> {
    let dir = up_data_dir();
    let own = up_store_addresses();
    let addresses = endpoints.iter().map(|url| host_port(url));
    let addresses = Vec::from_iter(addresses.map(|addr| addr.replace("localhost:", "127.0.0.1:")));
    if !addresses.iter().all(|addr| own.contains(addr)) || !dir.join(VARIABLES_FILE).exists() {
        return Ok(None);
    }
    let urls = addresses.iter().map(|addr| format!("https://{addr}"));
    let tls = LeafCert::ADMIN.client_tls(&dir.join(PKI_DIR))?;
    Ok(Some((urls.collect(), tls)))
}

/// The endpoints of a store and the credentials for it.
#[derive(Debug, Args)]
pub struct RemoteArgs {
    /// Comma-separated store endpoints (HOST:PORT or URL). If one fails, the next is tried
    /// [default: 127.0.0.1:2379]
    #[arg(
        long,
        global = true,
        value_name = "LIST",
        value_delimiter = ',',
        env = "ETCDCTL_ENDPOINTS"
    )]
    endpoints: Vec<String>,

    #[command(flatten)]
    credentials: Credentials,
}

/// The TLS and authentication flags for a store.
#[derive(Debug, Default, Args)]
pub struct Credentials {
    /// CA certificate that verifies the store's TLS certificate (PEM). Required for https,
    /// except for the store of `kontiki up`
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        visible_alias = "ca",
        env = "ETCDCTL_CACERT"
    )]
    cacert: Option<PathBuf>,

    /// Client certificate (PEM), if the store requires one
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        requires = "key",
        env = "ETCDCTL_CERT"
    )]
    cert: Option<PathBuf>,

    /// Private key for --cert (PEM)
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        requires = "cert",
        env = "ETCDCTL_KEY"
    )]
    key: Option<PathBuf>,

    /// User with the root role, if the store has authentication enabled. Also read from
    /// ETCDCTL_USER
    #[arg(
        long,
        global = true,
        value_name = "NAME:PASSWORD",
        env = "KONTIKI_STORE_USER",
        hide_env_values = true
    )]
    user: Option<String>,

    /// Password of the user, if it is not part of --user
    #[arg(
        long,
        global = true,
        value_name = "PASSWORD",
        env = "ETCDCTL_PASSWORD",
        hide_env_values = true
    )]
    password: Option<String>,
}

impl RemoteArgs {
    /// Validates the flags and reads the files that they refer to.
    pub fn open(&self) -> Result<RemoteStore> {
        if self.endpoints.is_empty() {
            announce_default_store(DEFAULT_ENDPOINT);
            return self.credentials.open(&[DEFAULT_ENDPOINT.into()]);
        }
        self.credentials.open(&self.endpoints)
    }
}

/// Treats an empty path, as from an empty environment variable, as unset.
fn non_empty_path(path: Option<&PathBuf>) -> Option<&Path> {
    path.map(PathBuf::as_path)
        .filter(|path| !path.as_os_str().is_empty())
}

impl Credentials {
    /// Validates the flags and reads their files, for a store at `endpoints`.
    pub fn open(&self, endpoints: &[String]) -> Result<RemoteStore> {
        let ca = non_empty_path(self.cacert.as_ref());
        let cert = non_empty_path(self.cert.as_ref());
        let key = non_empty_path(self.key.as_ref());
        let user = self.resolve_user(std::env::var("ETCDCTL_USER").ok())?;
        if ca.is_none()
            && cert.is_none()
            && let Some((endpoints, tls)) = access_to_up(endpoints)?
        {
            return Ok(RemoteStore {
                endpoints,
                tls: Some(tls),
                user,
            });
        }
        // Choose the scheme for an address that has none, as etcdctl does.
        let scheme = if ca.is_some() || cert.is_some() {
            "https"
        } else {
            "http"
        };
        let url = |url: &String| {
            if url.contains("://") {
                url.clone()
            } else {
                format!("{scheme}://{url}")
            }
        };
        let endpoints: Vec<String> = endpoints.iter().map(url).collect();
        let tls = match ca {
            Some(ca) => {
                let identity = cert
                    .zip(key)
                    .map(|(cert, key)| Ok::<_, anyhow::Error>((read_file(cert)?, read_file(key)?)));
                Some(ClientTls {
                    ca_pem: read_file(ca)?,
                    identity: identity.transpose()?,
                })
            }
            None if endpoints.iter().any(|url| url.starts_with("https://")) => {
                bail!("an https endpoint requires a CA certificate: specify it with --cacert")
            }
            None => None,
        };
        Ok(RemoteStore {
            endpoints,
            tls,
            user,
        })
    }

    /// Returns the user name and password. `etcdctl_user` is the value of `ETCDCTL_USER`.
    fn resolve_user(&self, etcdctl_user: Option<String>) -> Result<Option<(String, String)>> {
        let is_set = |text: &String| !text.is_empty();
        let Some(user) = self
            .user
            .clone()
            .filter(is_set)
            .or(etcdctl_user)
            .filter(is_set)
        else {
            return Ok(None);
        };
        if let Some(password) = self.password.clone().filter(is_set) {
            return Ok(Some((user, password)));
        }
        let (name, password) = user.split_once(':').context(
            "--user has no password: use NAME:PASSWORD, or set --password or ETCDCTL_PASSWORD",
        )?;
        Ok(Some((name.into(), password.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_scheme_defaults_as_in_etcdctl() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.pem");
        std::fs::write(&ca, "x").unwrap();
        let endpoints = ["10.0.0.1:2379".to_owned(), "http://b:1".to_owned()];
        let open = |cacert| {
            Credentials {
                cacert,
                ..Credentials::default()
            }
            .open(&endpoints)
            .unwrap()
            .endpoints
        };
        assert_eq!(open(None), ["http://10.0.0.1:2379", "http://b:1"]);
        assert_eq!(
            open(Some(PathBuf::new())),
            ["http://10.0.0.1:2379", "http://b:1"]
        );
        assert_eq!(open(Some(ca)), ["https://10.0.0.1:2379", "http://b:1"]);
        assert!(
            Credentials::default()
                .open(&["https://a:1".into()])
                .unwrap_err()
                .to_string()
                .contains("--cacert")
        );
    }

    #[test]
    fn user_requires_a_password() {
        let user = |user: Option<&str>, password: Option<&str>, etcdctl_user: Option<&str>| {
            let to_owned = |text: Option<&str>| text.map(str::to_owned);
            let credentials = Credentials {
                user: to_owned(user),
                password: to_owned(password),
                ..Credentials::default()
            };
            credentials
                .resolve_user(to_owned(etcdctl_user))
                .map_err(|error| error.to_string())
        };
        let root = |password: &str| Ok(Some(("root".to_owned(), password.to_owned())));
        assert_eq!(user(None, None, None), Ok(None));
        assert_eq!(user(Some("root:a:b"), None, Some("other:c")), root("a:b"));
        assert_eq!(user(None, None, Some("root:a")), root("a"));
        assert_eq!(user(None, Some("a"), Some("root")), root("a"));
        assert!(
            user(Some("root"), None, None)
                .unwrap_err()
                .contains("ETCDCTL_PASSWORD")
        );
    }
}
