//! Reads kubeconfig files as kubectl does: finds them, merges them, and resolves a context.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tonic::transport::Uri;

use crate::error::{Error, Result};

/// Fields that would change the route, the verification of servers or the client's identity.
const UNSUPPORTED_FIELDS: [&str; 8] = [
    "insecure-skip-tls-verify",
    "proxy-url",
    "auth-provider",
    "username",
    "as",
    "as-uid",
    "as-groups",
    "as-user-extra",
];

/// One context of a kubeconfig.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) servers: Vec<Uri>,
    pub(crate) namespace: String,
    pub(crate) cluster: Entry,
    pub(crate) user: Entry,
}

impl Config {
    /// Resolves `context`, or else the current context. Reads `path`, or else the files in
    /// `$KUBECONFIG`, `~/.kube/config` or the kubeconfig of `kontiki up`.
    ///
    /// # Errors
    /// Fails if a file is invalid, or if the context uses something that is not supported.
    pub fn load(path: Option<&Path>, context: Option<&str>) -> Result<Self> {
        match path {
            Some(path) => Self::from_files(&[path.to_owned()], context),
            None => Self::from_files(&default_paths()?, context),
        }
    }

    fn from_files(paths: &[PathBuf], context: Option<&str>) -> Result<Self> {
        let mut merged = Merged::default();
        paths.iter().try_for_each(|path| merged.add(path))?;
        let context = context.or(merged.current_context.as_deref());
        let context = context.ok_or_else(|| {
            Error::Config("the kubeconfig has no current-context: name a context".into())
        })?;
        let context = merged.find("context", context)?;
        let cluster = merged.find("cluster", context.text("cluster").unwrap_or_default())?;
        let user = merged.find("user", context.text("user").unwrap_or_default())?;
        let mut servers = vec![cluster.server()?];
        for other in merged.entries.iter().filter(|e| e.is_server_of(cluster)) {
            let server = other.server()?;
            if !servers.contains(&server) {
                servers.push(server);
            }
        }
        Ok(Self {
            servers,
            namespace: context.text("namespace").unwrap_or("default").to_owned(),
            cluster: cluster.clone(),
            user: user.clone(),
        })
    }
}

fn default_paths() -> Result<Vec<PathBuf>> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = std::env::home_dir().unwrap_or_default();
    let (candidates, max_files) = match variable("KUBECONFIG") {
        Some(list) => (std::env::split_paths(&list).collect(), usize::MAX),
        None => {
            let data_dir = variable("KONTIKI_DATA_DIR").map_or(home.join(".kontiki"), Into::into);
            (
                vec![home.join(".kube/config"), data_dir.join("kubeconfig")],
                1,
            )
        }
    };
    let expand = |path: &PathBuf| {
        path.strip_prefix("~")
            .map_or(path.clone(), |p| home.join(p))
    };
    let found = candidates.iter().map(expand).filter(|path| path.exists());
    let found: Vec<PathBuf> = found.take(max_files).collect();
    if found.is_empty() {
        return Err(Error::Config(format!(
            "no kubeconfig found at {candidates:?}: set KUBECONFIG to one"
        )));
    }
    Ok(found)
}

/// The contents of several files. The first file that sets a name wins.
#[derive(Default)]
struct Merged {
    current_context: Option<String>,
    entries: Vec<Entry>,
}

impl Merged {
    fn add(&mut self, path: &Path) -> Result<()> {
        let failed = |error: &dyn fmt::Display| {
            let path = path.display();
            Error::Config(format!("cannot read the kubeconfig {path}: {error}"))
        };
        let text = std::fs::read_to_string(path).map_err(|e| failed(&e))?;
        let text = text.trim_start_matches('\u{feff}');
        let file: Value = yaml_serde::from_str(text).map_err(|e| failed(&e))?;
        let path = std::path::absolute(path).map_err(|e| failed(&e))?;
        if self.current_context.is_none() {
            let current = file["current-context"].as_str();
            self.current_context = current.filter(|name| !name.is_empty()).map(Into::into);
        }
        for kind in ["cluster", "user", "context"] {
            for item in file[format!("{kind}s")].as_array().into_iter().flatten() {
                let name = item["name"].as_str().unwrap_or_default();
                if !self.of_kind(kind).any(|entry| entry.name == name) {
                    self.entries.push(Entry {
                        kind,
                        name: name.to_owned(),
                        dir: path.with_file_name(""),
                        fields: item[kind].clone(),
                    });
                }
            }
        }
        Ok(())
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.kind == kind)
    }

    fn find(&self, kind: &'static str, name: &str) -> Result<&Entry> {
        let Some(entry) = self.of_kind(kind).find(|entry| entry.name == name) else {
            let available: Vec<_> = self.of_kind(kind).map(|entry| &entry.name).collect();
            return Err(Error::Config(format!(
                "{kind} {name:?} not found in the kubeconfig; available: {available:?}"
            )));
        };
        let is_set = |field: &&str| {
            let value = &entry.fields[field];
            !(value.is_null() || *value == false || *value == "")
        };
        match UNSUPPORTED_FIELDS.into_iter().find(is_set) {
            Some(field) => Err(Error::Config(format!(
                "{entry} sets `{field}`, which is not supported: use a context without it"
            ))),
            None => Ok(entry),
        }
    }
}

/// A cluster, user or context, with the directory that its relative paths start from.
#[derive(Clone)]
pub(crate) struct Entry {
    kind: &'static str,
    name: String,
    pub(crate) dir: PathBuf,
    pub(crate) fields: Value,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?} in the kubeconfig", self.kind, self.name)
    }
}

/// Omits the fields, which hold secrets.
impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Entry {
    pub(crate) fn text(&self, field: &str) -> Option<&str> {
        self.fields[field].as_str().filter(|text| !text.is_empty())
    }

    /// Reads the file that `field` names.
    pub(crate) fn read(&self, field: &str) -> Result<Option<Vec<u8>>> {
        let Some(path) = self.text(field).map(|path| self.dir.join(path)) else {
            return Ok(None);
        };
        std::fs::read(&path).map(Some).map_err(|error| {
            let path = path.display();
            Error::Config(format!(
                "cannot read {path}, the {field} of {self}: {error}"
            ))
        })
    }

    /// Returns the decoded value of `FIELD-data`, or else the contents of the file in `FIELD`.
    pub(crate) fn pem(&self, field: &str) -> Result<Option<Vec<u8>>> {
        let Some(data) = self.text(&format!("{field}-data")) else {
            return self.read(field);
        };
        let decoded = STANDARD.decode(data.split_whitespace().collect::<String>());
        decoded
            .map(Some)
            .map_err(|_| Error::Config(format!("{field}-data of {self} is not valid base64")))
    }

    pub(crate) fn ca(&self) -> Result<Vec<u8>> {
        self.pem("certificate-authority")?.ok_or_else(|| {
            Error::Config(format!(
                "{self} has no certificate-authority: add the cluster's CA"
            ))
        })
    }

    fn server(&self) -> Result<Uri> {
        let server = self.text("server").unwrap_or_default();
        let is_supported = |uri: &Uri| uri.scheme_str() == Some("https") && uri.path() == "/";
        server.parse().ok().filter(is_supported).ok_or_else(|| {
            Error::Config(format!(
                "{self} has the server {server:?}: use the form https://HOST:PORT"
            ))
        })
    }

    /// `kontiki up` and `kontiki login` name the entry of each server `CLUSTER-SUFFIX`. An entry
    /// whose CA is unknown belongs to another cluster.
    fn is_server_of(&self, cluster: &Self) -> bool {
        self.kind == "cluster"
            && self.name.starts_with(&format!("{}-", cluster.name))
            && ["tls-server-name", "proxy-url"]
                .iter()
                .all(|field| self.text(field) == cluster.text(field))
            && matches!((self.ca(), cluster.ca()), (Ok(own), Ok(other)) if own == other)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Loads a kubeconfig from `dir` with the given fields for its cluster and its user.
    pub(crate) fn load(dir: &Path, cluster: &str, user: &str) -> Result<Config> {
        let text = format!(
            "current-context: c
contexts: [{{name: c, context: {{cluster: c, user: u}}}}]
clusters: [{{name: c, cluster: {{certificate-authority-data: Y2E=, {cluster}}}}}]
users: [{{name: u, user: {{{user}}}}}]"
        );
        std::fs::write(dir.join("config"), text).unwrap();
        Config::load(Some(&dir.join("config")), None)
    }

    #[test]
    fn servers_are_the_entries_with_the_clusters_prefix_and_ca() {
        let dir = tempfile::tempdir().unwrap();
        load(dir.path(), "server: 'https://first'", "token: secret").unwrap();
        let second = "current-context: other
contexts: [{name: other, context: {cluster: c-1, user: u, namespace: shop}}]
clusters:
- {name: c, cluster: {server: 'https://shadowed', certificate-authority: ca.crt}}
- {name: c-1, cluster: {server: 'https://one:7443/', certificate-authority: ca.crt}}
- {name: c-2, cluster: {server: 'https://foreign', certificate-authority-data: b3RoZXI=}}
- {name: c-3, cluster: {server: 'https://named', certificate-authority: ca.crt, tls-server-name: a}}
- {name: d, cluster: {server: 'https://unrelated', certificate-authority: ca.crt}}";
        std::fs::write(dir.path().join("second"), second).unwrap();
        std::fs::write(dir.path().join("ca.crt"), "ca").unwrap();
        let paths = ["config", "second"].map(|name| dir.path().join(name));

        let config = Config::from_files(&paths, None).unwrap();
        assert_eq!(config.servers, ["https://first/", "https://one:7443/"]);
        assert_eq!(config.namespace, "default");
        assert!(!format!("{config:?}").contains("secret"));
        let config = Config::from_files(&paths, Some("other")).unwrap();
        assert_eq!(config.servers, ["https://one:7443/"]);
        assert_eq!(config.namespace, "shop");
    }

    #[test]
    fn unsupported_settings_are_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for (cluster, user, expected) in [
            ("server: 'http://a'", "", "https://HOST:PORT"),
            ("server: 'https://a/prefix'", "", "https://HOST:PORT"),
            ("proxy-url: 'socks5://a'", "", "`proxy-url`"),
            ("insecure-skip-tls-verify: true", "", "`insecure-skip"),
            ("server: 'https://a'", "as-groups: [a]", "`as-groups`"),
        ] {
            let error = load(dir.path(), cluster, user).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
