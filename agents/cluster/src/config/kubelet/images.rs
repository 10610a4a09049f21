//! Reads the files of `--registries` and `--image-credential-provider-config`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kontiki_machinery::duration;
use kontiki_node::{CredentialProviderConfig, Registries, TokenAttributes};
use kontiki_proto::settings_file;
use serde::Deserialize;

/// The versions of the configuration and of the providers' protocol. They have the same fields.
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

fn read_text(path: &Path) -> Result<String> {
    settings_file::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Reads and validates a file in the format of k3s' `registries.yaml`.
pub fn load_registries(path: &Path) -> Result<Registries> {
    let dir = std::path::absolute(path)?.with_file_name("");
    Registries::parse(&read_text(path)?, &dir).with_context(|| path.display().to_string())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ProviderFile {
    api_version: String,
    kind: String,
    providers: Vec<Provider>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Provider {
    name: String,
    api_version: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    args: Option<Vec<String>>,
    env: Option<Vec<EnvVar>>,
    token_attributes: Option<TokenAttributes>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EnvVar {
    name: String,
    value: String,
}

fn check_api_version(api_version: &str, group: &str) -> Result<()> {
    let version = api_version.split_once('/');
    ensure!(
        version.is_some_and(|(found, version)| found == group && VERSIONS.contains(&version)),
        "unsupported apiVersion {api_version:?}: expected {group}/v1"
    );
    Ok(())
}

impl Provider {
    fn into_config(self, bin_dir: &Path) -> Result<CredentialProviderConfig> {
        ensure!(
            !self.name.contains(['/', ' ']) && !["", ".", ".."].contains(&self.name.as_str()),
            "the name must be that of a file, without slashes or spaces"
        );
        check_api_version(&self.api_version, "credentialprovider.kubelet.k8s.io")?;
        if let Some(attributes) = &self.token_attributes {
            attributes
                .validate(&self.api_version)
                .context("invalid tokenAttributes")?;
        }
        ensure!(
            !self.match_images.is_empty(),
            "matchImages must not be empty"
        );
        for pattern in &self.match_images {
            ensure!(
                !pattern.is_empty() && !pattern.contains("://") && !pattern.contains(' '),
                "invalid pattern {pattern:?} in matchImages: expected HOST[:PORT][/PATH]"
            );
        }
        let default_cache_duration = duration::parse_unsigned(&self.default_cache_duration)
            .context("invalid defaultCacheDuration")?;
        let program = std::path::absolute(bin_dir.join(&self.name))?;
        let metadata = std::fs::metadata(&program)
            .with_context(|| format!("cannot find {}", program.display()))?;
        ensure!(
            metadata.is_file() && metadata.permissions().mode() & 0o111 != 0,
            "{} is not an executable file",
            program.display()
        );
        let env = self.env.into_iter().flatten();
        Ok(CredentialProviderConfig {
            program,
            args: self.args.unwrap_or_default(),
            env: env.map(|var| (var.name, var.value)).collect(),
            match_images: self.match_images,
            api_version: self.api_version,
            default_cache_duration,
            token_attributes: self.token_attributes,
        })
    }
}

/// Returns `path`, or the JSON and YAML files in it if it is a directory.
fn config_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in path.read_dir()? {
        let file = entry?.path();
        let extension = file.extension().and_then(|extension| extension.to_str());
        if matches!(extension, Some("json" | "yaml" | "yml")) && !file.is_dir() {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

fn parse_providers(text: &str, bin_dir: &Path) -> Result<Vec<CredentialProviderConfig>> {
    let file: ProviderFile = settings_file::parse_yaml(text)?.context("the file is empty")?;
    ensure!(
        file.kind == "CredentialProviderConfig",
        "the kind must be CredentialProviderConfig"
    );
    check_api_version(&file.api_version, "kubelet.config.k8s.io")?;
    let convert = |provider: Provider| {
        let context = format!("provider {:?}", provider.name);
        provider.into_config(bin_dir).context(context)
    };
    file.providers.into_iter().map(convert).collect()
}

/// Reads and validates a `CredentialProviderConfig`, or a directory of them.
pub(super) fn load_credential_providers(
    path: &Path,
    bin_dir: &Path,
) -> Result<Vec<CredentialProviderConfig>> {
    let mut providers: Vec<CredentialProviderConfig> = Vec::new();
    for file in config_files(path).with_context(|| format!("cannot read {}", path.display()))? {
        let parsed = parse_providers(&read_text(&file)?, bin_dir);
        for provider in parsed.with_context(|| file.display().to_string())? {
            ensure!(
                providers
                    .iter()
                    .all(|other| other.program != provider.program),
                "{}: the provider {} is configured twice",
                file.display(),
                provider.program.display()
            );
            providers.push(provider);
        }
    }
    ensure!(!providers.is_empty(), "{} has no providers", path.display());
    Ok(providers)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: sh
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ['*.example.com']
  defaultCacheDuration: 12h
  env: [{name: PROFILE, value: a}]
";

    #[test]
    fn credential_provider_config_is_validated() {
        let dir = tempfile::tempdir().unwrap();
        let load = |text: &str| {
            std::fs::write(dir.path().join("a.yaml"), text).unwrap();
            load_credential_providers(dir.path(), "/bin".as_ref()).map_err(|e| format!("{e:#}"))
        };
        let providers = load(CONFIG).unwrap();
        assert_eq!(providers[0].program, Path::new("/bin/sh"));
        assert_eq!(providers[0].default_cache_duration.as_secs(), 12 * 3_600);
        assert_eq!(providers[0].env["PROFILE"], "a");
        for (from, to, message) in [
            ("name: sh", "name: ../sh", "without slashes"),
            ("name: sh", "name: no-such-provider", "cannot find"),
            (
                "kubelet.k8s.io/v1",
                "kubelet.k8s.io/v2",
                "unsupported apiVersion",
            ),
            ("['*.example.com']", "[]", "must not be empty"),
            ("12h", "-1h", "defaultCacheDuration"),
            ("env:", "envs:", "unknown field"),
            ("env:", "tokenAttributes: {}\n  env:", "missing field"),
        ] {
            let error = load(&CONFIG.replace(from, to)).unwrap_err();
            assert!(error.contains(message), "{to}: {error}");
        }
        std::fs::write(dir.path().join("b.yml"), CONFIG).unwrap();
        assert!(load(CONFIG).unwrap_err().contains("twice"));
    }
}
