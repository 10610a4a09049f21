//! The settings that decide who may do what through a server, and what it audits. A server that
//! lacks one of them is a way around the whole cluster's policy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_proto::settings_file::parse_yaml;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::server::ServerArgs;
use crate::host::files::read_text;
use kontiki_client::json::{list_mut, remove_at, str_at};

const TOKEN_FILE: &str = "--token-auth-file";
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of each setting, by its name. A file is represented by a digest.
pub(crate) type PolicyValues = BTreeMap<String, String>;

/// A server's policy. Its files are read on demand, because some can change while it runs.
#[derive(Clone)]
pub struct Policy {
    flags: Vec<(&'static str, String)>,
    files: Vec<(&'static str, PathBuf)>,
}

impl Policy {
    pub fn of(args: &ServerArgs) -> Self {
        let files = args.security.policy_files().into_iter();
        let files = files.chain([(TOKEN_FILE, &args.token_auth_file)]);
        Self {
            flags: args.security.shared_settings(),
            files: files
                .filter_map(|(flag, path)| Some((flag, path.clone()?)))
                .collect(),
        }
    }

    /// Returns the digests of the files.
    pub(crate) async fn read_files(&self) -> Result<PolicyValues> {
        let files = self.files.clone();
        let read = tokio::task::spawn_blocking(move || {
            let entry = |(flag, path): (&str, PathBuf)| {
                anyhow::Ok((format!("the contents of {flag}"), digest(flag, &path)?))
            };
            files
                .into_iter()
                .map(entry)
                .collect::<Result<PolicyValues>>()
        });
        let read = tokio::time::timeout(READ_TIMEOUT, read).await;
        read.context("timed out reading the files that the server's settings name")??
    }

    /// Returns the flags and the digests of the files.
    pub(crate) async fn read(&self) -> Result<PolicyValues> {
        let mut values = self.read_files().await?;
        let flags = self.flags.iter();
        values.extend(flags.map(|(name, value)| ((*name).to_owned(), value.clone())));
        Ok(values)
    }
}

fn read_document(path: &Path) -> Result<Value> {
    let document = parse_yaml(&read_text(path)?);
    let document = document.with_context(|| format!("{} is not valid YAML", path.display()))?;
    Ok(document.unwrap_or_default())
}

/// Returns a digest that depends neither on the file's layout nor on the paths in it.
fn digest(flag: &str, path: &Path) -> Result<String> {
    let mut document = if flag == TOKEN_FILE {
        // Backups hold the digest, so it must not help to guess a token.
        let text = read_text(path)?;
        let users = text.lines().filter_map(|line| line.split_once(','));
        let mut users = Vec::from_iter(users.map(|(_, user)| user.trim()));
        users.sort_unstable();
        Value::from(users)
    } else {
        read_document(path)?
    };
    for plugin in list_mut(&mut document, &["plugins"]) {
        let file = path.with_file_name(str_at(plugin, &["path"]));
        // The file of a plugin that is not enabled need not exist.
        if remove_at(plugin, &["path"]).is_some()
            && plugin["configuration"].is_null()
            && file.is_file()
        {
            plugin["configuration"] = read_document(&file)?;
        }
    }
    for authorizer in list_mut(&mut document, &["authorizers"]) {
        remove_at(authorizer, &["webhook", "connectionInfo", "kubeConfigFile"]);
    }
    document.sort_all_objects();
    let hash = Sha256::digest(document.to_string());
    Ok(format!(
        "a file with the digest {}",
        hex::encode(&hash[..6])
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_follows_the_meaning_of_a_file_and_of_those_that_it_names() {
        let dir = tempfile::tempdir().unwrap();
        let of = |text: &str| {
            std::fs::write(dir.path().join("main"), text).unwrap();
            digest("--flag", &dir.path().join("main")).unwrap()
        };
        let inline = of("plugins: [{name: P, configuration: {enforce: restricted}}]");
        let by_path = "# A comment\nplugins:\n- path: other\n  name: P\n---\n";
        for (level, is_equal) in [("restricted", true), ("privileged", false)] {
            std::fs::write(dir.path().join("other"), format!("enforce: {level}")).unwrap();
            assert_eq!(of(by_path) == inline, is_equal, "{level}");
        }
    }
}
