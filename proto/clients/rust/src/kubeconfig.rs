//! Merges kubeconfig files and resolves a context, as client-go's `clientcmd` does.
//!
//! `kube-client` is not used, because it rejects a whole file for one entry that it cannot parse.
//! kubectl itself writes such entries, for example an `auth-provider` with `config: null`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::Value;

use crate::error::{Error, Result};

/// Fields that would change the verification of servers or the client's identity.
const UNSUPPORTED_FIELDS: [&str; 7] = [
    "insecure-skip-tls-verify",
    "auth-provider",
    "username",
    "as",
    "as-uid",
    "as-groups",
    "as-user-extra",
];

/// How to read the files that a kubeconfig refers to.
#[derive(Clone, Copy)]
pub struct FileAccess {
    pub read: fn(&Path) -> std::io::Result<Vec<u8>>,
    /// Replaces a leading `~`.
    pub expand_home: fn(&Path) -> PathBuf,
}

/// A context, with the entries that it names.
#[derive(Clone, Debug)]
pub struct Context {
    pub name: String,
    /// The URL of the context's own server, followed by those of the cluster's other servers.
    pub servers: Vec<String>,
    pub namespace: String,
    pub cluster: Entry,
    pub user: Entry,
}

/// The contents of several files. The first file that sets a name wins.
#[derive(Default)]
pub struct Kubeconfig {
    pub current_context: Option<String>,
    entries: Vec<Entry>,
}

impl Kubeconfig {
    /// Adds `file`, which was read from `path`.
    pub fn merge(&mut self, path: &Path, file: &Value, files: FileAccess) -> Result<()> {
        let path = std::path::absolute(path)
            .map_err(|error| Error::Config(format!("cannot resolve {path:?}: {error}")))?;
        if self.current_context.is_none() {
            let current = file["current-context"].as_str();
            self.current_context = current.filter(|name| !name.is_empty()).map(Into::into);
        }
        for kind in ["cluster", "user", "context"] {
            for item in file[format!("{kind}s")].as_array().into_iter().flatten() {
                let name = item["name"].as_str().unwrap_or_default();
                if !self.contains(kind, name) {
                    self.entries.push(Entry {
                        kind,
                        name: name.to_owned(),
                        dir: path.with_file_name(""),
                        fields: item[kind].clone(),
                        files,
                        token_file: Arc::default(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Resolves the context `name`, or else the current context.
    pub fn context(&self, name: Option<&str>) -> Result<Context> {
        let name = name.or(self.current_context.as_deref()).ok_or_else(|| {
            Error::Config("the kubeconfig has no current-context: name a context".into())
        })?;
        let context = self.find("context", name)?;
        let cluster = self.find("cluster", context.text("cluster").unwrap_or_default())?;
        let user_name = context.text("user").unwrap_or_default();
        let mut user = self.find("user", user_name)?.clone();
        // As in client-go, credentials are never sent in clear text.
        if !cluster.uses_tls() {
            user.fields = Value::Null;
            user.token_file = Arc::default();
        }
        let others = self.of_kind("cluster").filter(|e| e.is_server_of(cluster));
        let mut servers = Vec::new();
        for url in std::iter::once(cluster.server()?).chain(others.filter_map(|e| e.text("server")))
        {
            let url = url.trim_end_matches('/').to_owned();
            if !servers.contains(&url) {
                servers.push(url);
            }
        }
        Ok(Context {
            name: name.to_owned(),
            servers,
            namespace: context.text("namespace").unwrap_or("default").to_owned(),
            cluster: cluster.clone(),
            user,
        })
    }

    pub fn contains(&self, kind: &'static str, name: &str) -> bool {
        self.of_kind(kind).any(|entry| entry.name == name)
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.kind == kind)
    }

    /// Returns a `cluster`, `user` or `context`, unless it has a field that is not supported.
    pub fn find(&self, kind: &'static str, name: &str) -> Result<&Entry> {
        let Some(entry) = self.of_kind(kind).find(|entry| entry.name == name) else {
            let available: Vec<_> = self.of_kind(kind).map(|entry| &entry.name).collect();
            return Err(Error::Config(format!(
                "{kind} {name:?} not found in the kubeconfig; available: {available:?}"
            )));
        };
        entry.reject_fields(&UNSUPPORTED_FIELDS)?;
        Ok(entry)
    }
}

/// A cluster, user or context, with the directory that its relative paths start from.
#[derive(Clone)]
pub struct Entry {
    kind: &'static str,
    name: String,
    dir: PathBuf,
    files: FileAccess,
    pub(crate) fields: Value,
    token_file: Arc<Mutex<TokenFileState>>,
}

#[derive(Default)]
struct TokenFileState {
    last_token: Option<String>,
    /// Only the first of consecutive failures is logged.
    is_failing: bool,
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
    pub fn text(&self, field: &str) -> Option<&str> {
        self.fields[field].as_str().filter(|text| !text.is_empty())
    }

    /// Fails if one of `fields` is set. kubectl may write one that is not with an empty value.
    pub fn reject_fields(&self, fields: &[&str]) -> Result<()> {
        let is_set = |field: &&&str| match &self.fields[field] {
            Value::Array(items) => !items.is_empty(),
            Value::Object(members) => !members.is_empty(),
            value => !(value.is_null() || *value == false || *value == ""),
        };
        match fields.iter().find(is_set) {
            Some(field) => Err(Error::Config(format!(
                "{self} sets `{field}`, which is not supported: use a context without it"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.dir.join((self.files.expand_home)(path.as_ref()))
    }

    /// Reads the file that `field` names.
    fn read(&self, field: &str) -> Result<Option<Vec<u8>>> {
        let Some(path) = self.text(field).map(|path| self.resolve(path)) else {
            return Ok(None);
        };
        (self.files.read)(&path).map(Some).map_err(|error| {
            let path = path.display();
            Error::Config(format!(
                "cannot read {path}, the {field} of {self}: {error}"
            ))
        })
    }

    /// Returns the decoded value of `FIELD-data`, or else the contents of the file in `FIELD`.
    pub fn pem(&self, field: &str) -> Result<Option<Vec<u8>>> {
        let Some(data) = self.text(&format!("{field}-data")) else {
            return self.read(field);
        };
        let decoded = STANDARD.decode(data.split_whitespace().collect::<String>());
        decoded
            .map(Some)
            .map_err(|_| Error::Config(format!("{field}-data of {self} is not valid base64")))
    }

    pub fn ca(&self) -> Result<Vec<u8>> {
        self.pem("certificate-authority")?.ok_or_else(|| {
            Error::Config(format!(
                "{self} has no certificate-authority: add the cluster's CA"
            ))
        })
    }

    pub fn server(&self) -> Result<&str> {
        self.text("server")
            .ok_or_else(|| Error::Config(format!("{self} has no server")))
    }

    /// Returns the contents of a user's `tokenFile`. As in client-go, if that is unreadable or
    /// empty, returns its previous contents, or else `token`.
    pub fn token(&self) -> Result<Option<String>> {
        let file = self.read("tokenFile");
        let mut state = self.token_file.lock();
        if let Ok(Some(bytes)) = &file {
            let text = String::from_utf8_lossy(bytes);
            if !text.trim().is_empty() {
                state.last_token = Some(text.trim().to_owned());
            }
        }
        let was_failing = std::mem::replace(&mut state.is_failing, file.is_err());
        let Some(token) = state.last_token.as_deref().or_else(|| self.text("token")) else {
            return file.map(|_| None);
        };
        if !was_failing && let Err(error) = file {
            tracing::warn!(%error, "cannot reload the token; using the last one");
        }
        Ok(Some(token.to_owned()))
    }

    /// Returns a user's certificate and its key. As in client-go, a key alone has no effect.
    pub fn identity(&self) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let Some(certificate) = self.pem("client-certificate")? else {
            return Ok(None);
        };
        let key = self.pem("client-key")?.ok_or_else(|| {
            Error::Config(format!("{self} has a client-certificate but no client-key"))
        })?;
        Ok(Some((certificate, key)))
    }

    fn uses_tls(&self) -> bool {
        let url = self.text("server").and_then(|url| url.split_once("://"));
        url.is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("https"))
    }

    /// `kontiki up` and `kontiki login` name the entry of each server `CLUSTER-SUFFIX`. An entry
    /// whose CA is unknown belongs to another cluster.
    fn is_server_of(&self, cluster: &Self) -> bool {
        self.name.starts_with(&format!("{}-", cluster.name))
            && self.uses_tls() == cluster.uses_tls()
            && ["tls-server-name", "proxy-url"]
                .iter()
                .all(|field| self.text(field) == cluster.text(field))
            && matches!((self.ca(), cluster.ca()), (Ok(own), Ok(other)) if own == other)
    }
}
