//! Finds the kubeconfig, and checks that this client can use its context.

use std::fmt;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tonic::transport::Uri;

use crate::error::{Error, Result};
use crate::kubeconfig::{Context, FileAccess, Kubeconfig};

const FILES: FileAccess = FileAccess {
    read: |path| std::fs::read(path),
    expand_home,
};

/// One context of a kubeconfig.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) servers: Vec<Uri>,
    pub(crate) context: Context,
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
        let mut kubeconfig = Kubeconfig::default();
        for path in paths {
            kubeconfig.merge(path, &read(path)?, FILES)?;
        }
        let context = kubeconfig.context(context)?;
        let cluster = &context.cluster;
        cluster.reject_fields(&["proxy-url"])?;
        let parse = |server: &String| {
            let is_supported = |uri: &Uri| uri.scheme_str() == Some("https") && uri.path() == "/";
            server.parse().ok().filter(is_supported).ok_or_else(|| {
                Error::Config(format!(
                    "{cluster} has the server {server:?}: use the form https://HOST:PORT"
                ))
            })
        };
        let servers = context.servers.iter().map(parse).collect::<Result<_>>()?;
        Ok(Self { servers, context })
    }
}

fn read(path: &Path) -> Result<Value> {
    let failed = |error: &dyn fmt::Display| {
        let path = path.display();
        Error::Config(format!("cannot read the kubeconfig {path}: {error}"))
    };
    let text = std::fs::read_to_string(path).map_err(|e| failed(&e))?;
    yaml_serde::from_str(text.trim_start_matches('\u{feff}')).map_err(|e| failed(&e))
}

fn expand_home(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => path.to_owned(),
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
    let found = candidates
        .iter()
        .map(|path| expand_home(path))
        .filter(|path| path.exists());
    let found: Vec<PathBuf> = found.take(max_files).collect();
    if found.is_empty() {
        return Err(Error::Config(format!(
            "no kubeconfig found at {candidates:?}: set KUBECONFIG to one"
        )));
    }
    Ok(found)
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
        load(
            dir.path(),
            "server: 'https://first'",
            "token: secret, as-user-extra: {}",
        )
        .unwrap();
        let second = "current-context: other
users: [{name: unused, user: {auth-provider: {name: gcp, config: null}}}]
contexts: [{name: other, context: {cluster: c-1, user: u, namespace: shop}}]
clusters:
- {name: c, cluster: {server: 'https://shadowed', certificate-authority: ca.crt}}
- {name: c-1, cluster: {server: 'https://one:7443/', certificate-authority: ca.crt}}
- {name: c-2, cluster: {server: 'https://foreign', certificate-authority-data: b3RoZXI=}}
- {name: c-3, cluster: {server: 'https://named', certificate-authority: ca.crt, tls-server-name: a}}
- {name: c-4, cluster: {server: 'https://far', certificate-authority: ca.crt, proxy-url: 'http://p'}}
- {name: d, cluster: {server: 'https://unrelated', certificate-authority: ca.crt}}";
        std::fs::write(dir.path().join("second"), second).unwrap();
        std::fs::write(dir.path().join("ca.crt"), "ca").unwrap();
        let paths = ["config", "second"].map(|name| dir.path().join(name));

        let config = Config::from_files(&paths, None).unwrap();
        assert_eq!(config.servers, ["https://first/", "https://one:7443/"]);
        assert_eq!(config.context.namespace, "default");
        assert!(!format!("{config:?}").contains("secret"));
        let config = Config::from_files(&paths, Some("other")).unwrap();
        assert_eq!(config.servers, ["https://one:7443/"]);
        assert_eq!(config.context.namespace, "shop");
        let error = Config::from_files(&paths, Some("typo")).unwrap_err();
        assert!(error.to_string().contains(r#"available: ["c", "other"]"#));
    }

    #[test]
    fn unsupported_settings_are_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for (cluster, user, expected) in [
            ("server: 'http://a'", "", "https://HOST:PORT"),
            ("server: 'https://a/prefix'", "", "https://HOST:PORT"),
            ("server: a, proxy-url: 'socks5://a'", "", "`proxy-url`"),
            ("insecure-skip-tls-verify: true", "", "`insecure-skip"),
            ("server: 'https://a'", "as-groups: [a]", "`as-groups`"),
        ] {
            let error = load(dir.path(), cluster, user).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
