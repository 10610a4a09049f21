//! Builds the file contents of configMap, secret, downwardAPI and projected volumes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, KeyToPath, Pod, PodCertificateProjection, Volume, VolumeProjection,
};
use kontiki_base::object::ObjectKey;
use kontiki_model::Kind;
use serde_json::Value;

use super::atomic_writer::{FileEntry, Files};
use super::paths::clean_relative_path;
use super::pod_certificate::{PodCertificates, SourceId};
use super::{token, trust_bundle};
use crate::api::object_cache::ObjectCache;
use crate::api::object_data::decode_data;
use crate::host::blocking;
use crate::pod_spec::downward_api::{DownwardApiContext, field_value, resource_value};
use crate::pod_spec::{containers, find_container, init_containers, spec};

/// The inputs from which a volume's files are built.
pub(super) struct PayloadBuilder<'a> {
    pub(super) pod: &'a Pod,
    pub(super) downward_api: &'a DownwardApiContext,
    pub(super) objects: &'a ObjectCache,
    pub(super) certificates: &'a PodCertificates,
    /// The directory with the volume's current files, if it has any.
    pub(super) current_dir: Option<PathBuf>,
    /// Seconds since the epoch.
    pub(super) now: i64,
}

/// Which keys of a ConfigMap or Secret become files, and with which default mode.
struct KeyProjection<'a> {
    items: Option<&'a [KeyToPath]>,
    mode: u32,
    optional: bool,
}

fn file_mode(item_mode: Option<i32>, default_mode: u32) -> u32 {
    item_mode
        .and_then(|mode| u32::try_from(mode).ok())
        .unwrap_or(default_mode)
        & 0o777
}

/// Validates a file's path in the volume. Names that start with `..` are reserved for the atomic
/// writer.
fn validate_file_path(text: &str) -> anyhow::Result<PathBuf> {
    let path = clean_relative_path(text)?;
    if path.as_os_str().is_empty() || path.to_string_lossy().starts_with("..") {
        bail!("path {text:?} must name a file, and must not start with '..'");
    }
    Ok(path)
}

/// Returns whether a volume's files are built from API objects.
pub fn has_api_source(volume: &Volume) -> bool {
    volume.config_map.is_some() || is_secret(volume)
}

/// Returns the contents of a volume's files, for a pod that does not run on a node.
///
/// # Errors
/// Fails if a required object or key is missing, or if the volume is not built from API objects.
pub async fn build_volume_files(
    pod: &Pod,
    volume: &Volume,
    downward_api: &DownwardApiContext,
    objects: &ObjectCache,
) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let builder = PayloadBuilder {
        pod,
        downward_api,
        objects,
        certificates: &PodCertificates::default(),
        current_dir: None,
        now: objects.now().0 / 1_000,
    };
    let files = Box::pin(builder.build_files(volume)).await?.into_iter();
    Ok(files.map(|(path, file)| (path, file.bytes)).collect())
}

impl PayloadBuilder<'_> {
    /// Returns the files of a volume.
    ///
    /// # Errors
    /// Fails if a required object or key is missing or cannot be fetched, or if the volume type is
    /// not supported.
    pub(super) async fn build_files(&self, volume: &Volume) -> anyhow::Result<Files> {
        if let Some(source) = &volume.config_map {
            let projection = KeyProjection {
                items: source.items.as_deref(),
                mode: file_mode(source.default_mode, 0o644),
                optional: source.optional == Some(true),
            };
            return self
                .object_files(Kind::ConfigMap, &source.name, projection)
                .await;
        }
        if let Some(source) = &volume.secret {
            let projection = KeyProjection {
                items: source.items.as_deref(),
                mode: file_mode(source.default_mode, 0o644),
                optional: source.optional == Some(true),
            };
            return self
                .object_files(
                    Kind::Secret,
                    source.secret_name.as_deref().unwrap_or_default(),
                    projection,
                )
                .await;
        }
        if let Some(source) = &volume.downward_api {
            return self.downward_api_files(
                source.items.as_deref().unwrap_or_default(),
                file_mode(source.default_mode, 0o644),
            );
        }
        if let Some(source) = &volume.projected {
            let mode = file_mode(source.default_mode, 0o644);
            // Concurrently, so that a source that waits for its signer does not delay the others.
            let sources = source.sources.iter().flatten().enumerate();
            let tasks: Vec<_> = sources
                .map(|(index, source)| {
                    self.projection_files((volume.name.clone(), index), source, mode)
                })
                .collect();
            let mut files = Files::new();
            for source_files in futures::future::join_all(tasks).await {
                files.extend(source_files?);
            }
            return Ok(files);
        }
        Err(anyhow!(
            "this volume type is not supported by this node agent"
        ))
    }

    async fn projection_files(
        &self,
        id: SourceId,
        projection: &VolumeProjection,
        mode: u32,
    ) -> anyhow::Result<Files> {
        if let Some(source) = &projection.config_map {
            let keys = KeyProjection {
                items: source.items.as_deref(),
                mode,
                optional: source.optional == Some(true),
            };
            return self.object_files(Kind::ConfigMap, &source.name, keys).await;
        }
        if let Some(source) = &projection.secret {
            let keys = KeyProjection {
                items: source.items.as_deref(),
                mode,
                optional: source.optional == Some(true),
            };
            return self.object_files(Kind::Secret, &source.name, keys).await;
        }
        if let Some(source) = &projection.downward_api {
            return self.downward_api_files(source.items.as_deref().unwrap_or_default(), mode);
        }
        if let Some(source) = &projection.service_account_token {
            let path = validate_file_path(&source.path)?;
            let current_token = self.read_current(&path).await;
            let bytes =
                token::get_or_renew(self.pod, source, current_token, self.now, self.objects)
                    .await?;
            return Ok(Files::from([(
                path,
                credential_file(self.pod, bytes, mode),
            )]));
        }
        if let Some(source) = &projection.cluster_trust_bundle {
            let path = validate_file_path(&source.path)?;
            let bytes = trust_bundle::trust_anchors(source, self.objects).await?;
            return Ok(Files::from([(
                path,
                credential_file(self.pod, bytes, mode),
            )]));
        }
        if let Some(source) = &projection.pod_certificate {
            return Box::pin(self.certificate_files(id, source, mode)).await;
        }
        if *projection == VolumeProjection::default() {
            return Ok(Files::new());
        }
        Err(anyhow!(
            "this projected volume source is not supported by this node agent"
        ))
    }

    /// Returns the content of a file that the volume has now. One that cannot be read is replaced.
    async fn read_current(&self, path: &Path) -> Option<Vec<u8>> {
        let file = self.current_dir.as_ref()?.join(path);
        blocking::with_path(&file, |file| std::fs::read(file))
            .await
            .ok()
    }

    /// Returns the files of a `podCertificate` source. After a restart of the agent, the volume
    /// keeps its files until a new certificate is issued, so that its other sources are refreshed
    /// and its containers can restart.
    async fn certificate_files(
        &self,
        id: SourceId,
        source: &PodCertificateProjection,
        mode: u32,
    ) -> anyhow::Result<Files> {
        let mut mounted = Files::new();
        let mut layout = Vec::new();
        for (path, has_key, has_chain) in [
            (&source.credential_bundle_path, true, true),
            (&source.key_path, true, false),
            (&source.certificate_chain_path, false, true),
        ] {
            let Some(path) = path.as_deref().filter(|path| !path.is_empty()) else {
                continue;
            };
            let path = validate_file_path(path)?;
            if let Some(bytes) = self.read_current(&path).await {
                mounted.insert(path.clone(), credential_file(self.pod, bytes, mode));
            }
            layout.push((path, has_key, has_chain));
        }
        let pem: Vec<u8> = mounted
            .values()
            .flat_map(|file| &file.bytes)
            .copied()
            .collect();
        let renewal = self
            .certificates
            .get_or_renew(self.pod, id, source, &pem, self.objects);
        let credential = match renewal.await {
            Err(_) if mounted.len() == layout.len() => return Ok(mounted),
            result => result?,
        };
        let to_file = |(path, has_key, has_chain)| {
            let key: &[u8] = if has_key { &credential.key } else { &[] };
            let chain: &[u8] = if has_chain { &credential.chain } else { &[] };
            (path, credential_file(self.pod, [key, chain].concat(), mode))
        };
        Ok(layout.into_iter().map(to_file).collect())
    }

    /// Returns a ConfigMap or Secret. A refresh does not fetch an unchanged object again, nor an
    /// immutable one, so a running pod keeps the immutable contents that it started with.
    async fn get_object(&self, kind: Kind, name: &str) -> anyhow::Result<Option<Arc<Value>>> {
        let key = ObjectKey::new(
            self.pod.metadata.namespace.as_deref().unwrap_or_default(),
            name,
        );
        if self.current_dir.is_some()
            && let Some(cached) = self.objects.get_unchanged(kind, &key)
        {
            return Ok(Some(cached));
        }
        Ok(self.objects.get(kind, &key).await?)
    }

    async fn object_files(
        &self,
        kind: Kind,
        name: &str,
        projection: KeyProjection<'_>,
    ) -> anyhow::Result<Files> {
        let kind_name = if kind == Kind::Secret {
            "secret"
        } else {
            "configmap"
        };
        let Some(object) = self.get_object(kind, name).await? else {
            return if projection.optional {
                Ok(Files::new())
            } else {
                Err(anyhow!("{kind_name} {name:?} not found"))
            };
        };
        select_keys(decode_data(kind, &object), kind_name, &projection)
    }

    fn downward_api_files(
        &self,
        items: &[DownwardAPIVolumeFile],
        default_mode: u32,
    ) -> anyhow::Result<Files> {
        let mut files = Files::new();
        for item in items {
            let value = if let Some(field) = &item.field_ref {
                field_value(self.pod, &field.field_path, self.downward_api)
                    .with_context(|| format!("unsupported fieldPath: {}", field.field_path))?
            } else if let Some(resource_ref) = &item.resource_field_ref {
                let target_container = resource_ref
                    .container_name
                    .as_deref()
                    .and_then(|name| find_container(self.pod, name))
                    .context("resourceFieldRef does not name a container of the pod")?;
                let divisor = resource_ref.divisor.as_ref().map_or("", |d| d.0.as_str());
                resource_value(
                    self.pod,
                    target_container,
                    &resource_ref.resource,
                    divisor,
                    self.downward_api,
                )
                .with_context(|| format!("unsupported resource: {}", resource_ref.resource))?
            } else {
                continue;
            };
            let file = FileEntry {
                bytes: value.into_bytes(),
                mode: file_mode(item.mode, default_mode),
                owner: None,
            };
            files.insert(validate_file_path(&item.path)?, file);
        }
        Ok(files)
    }
}

/// Returns the selected keys of a ConfigMap or Secret as files. One key may map to several files.
fn select_keys(
    entries: BTreeMap<String, Vec<u8>>,
    kind_name: &str,
    projection: &KeyProjection<'_>,
) -> anyhow::Result<Files> {
    let Some(items) = projection.items.filter(|items| !items.is_empty()) else {
        let file = |bytes| FileEntry {
            bytes,
            mode: projection.mode,
            owner: None,
        };
        return entries
            .into_iter()
            .map(|(name, bytes)| Ok((validate_file_path(&name)?, file(bytes))))
            .collect();
    };
    let mut files = Files::new();
    for item in items {
        match entries.get(&item.key) {
            Some(bytes) => {
                files.insert(
                    validate_file_path(&item.path)?,
                    FileEntry {
                        bytes: bytes.clone(),
                        mode: file_mode(item.mode, projection.mode),
                        owner: None,
                    },
                );
            }
            None if projection.optional => {}
            None => {
                bail!("{kind_name} references non-existent key: {}", item.key);
            }
        }
    }
    Ok(files)
}

/// Returns the file for a pod's token, certificate or trust bundle. If the pod sets an `fsGroup`, or
/// one user for all containers, the file is private to them.
fn credential_file(pod: &Pod, bytes: Vec<u8>, mode: u32) -> FileEntry {
    let security = spec(pod).security_context.as_ref();
    let user = |container_uid: Option<i64>| {
        container_uid
            .or_else(|| security?.run_as_user)
            .and_then(|uid| u32::try_from(uid).ok())
    };
    let all_containers = containers(pod).iter().chain(init_containers(pod));
    let users: Vec<Option<u32>> = all_containers
        .map(|c| user(c.security_context.as_ref().and_then(|s| s.run_as_user)))
        .collect();
    let owner = users
        .first()
        .copied()
        .flatten()
        .filter(|first| users.iter().all(|user| *user == Some(*first)));
    let is_private = owner.is_some() || security.is_some_and(|s| s.fs_group.is_some());
    FileEntry {
        bytes,
        mode: if is_private { 0o600 } else { mode },
        owner,
    }
}

/// Returns whether a volume may hold secrets or data that only this pod may see.
pub(super) fn is_secret(volume: &Volume) -> bool {
    volume.secret.is_some() || volume.projected.is_some() || volume.downward_api.is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_key_can_map_to_several_files() {
        let entries = std::collections::BTreeMap::from([("ca.crt".to_owned(), b"x".to_vec())]);
        let items = |list: Value| serde_json::from_value::<Vec<KeyToPath>>(list).unwrap();
        let choose = |items: &[KeyToPath], optional| {
            let projection = KeyProjection {
                items: Some(items),
                mode: 0o644,
                optional,
            };
            let files = select_keys(entries.clone(), "configmap", &projection)
                .map_err(|e| format!("{e:#}"))?;
            Ok::<_, String>(
                files
                    .into_iter()
                    .map(|(path, file)| (path.to_string_lossy().into_owned(), file.mode))
                    .collect::<Vec<_>>(),
            )
        };
        let twice = items(json!([
            { "key": "ca.crt", "path": "./ca.crt" },
            { "key": "ca.crt", "path": "root/ca.pem", "mode": 256 },
        ]));
        assert_eq!(
            choose(&twice, false),
            Ok(vec![
                ("ca.crt".to_owned(), 0o644),
                ("root/ca.pem".to_owned(), 0o400)
            ])
        );
        let missing = items(json!([{"key": "none", "path": "a"}]));
        assert_eq!(choose(&missing, true), Ok(Vec::new()));
        assert_eq!(
            choose(&missing, false),
            Err("configmap references non-existent key: none".to_owned())
        );
        for bad in ["", ".", "..data", "../x", "/x"] {
            assert!(
                choose(&items(json!([{"key": "ca.crt", "path": bad}])), false).is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn token_file_is_private_to_the_pod_user() {
        let pod = |pod: Value, containers: Value| -> Pod {
            serde_json::from_value(
                json!({"spec": {"securityContext": pod, "containers": containers}}),
            )
            .unwrap()
        };
        let user = |uid: i64| json!({"name": "c", "securityContext": {"runAsUser": uid}});
        let table = [
            (json!({}), json!([{"name": "c"}]), None, 0o644),
            (
                json!({"runAsUser": 7}),
                json!([{"name": "c"}]),
                Some(7),
                0o600,
            ),
            (
                json!({"runAsUser": 7}),
                json!([user(7), user(8)]),
                None,
                0o644,
            ),
            (json!({}), json!([user(7), {"name": "d"}]), None, 0o644),
            (json!({"fsGroup": 9}), json!([{"name": "c"}]), None, 0o600),
        ];
        for (security, containers, owner, mode) in table {
            let file = credential_file(
                &pod(security.clone(), containers.clone()),
                Vec::new(),
                0o644,
            );
            assert_eq!(
                (file.owner, file.mode),
                (owner, mode),
                "{security} {containers}"
            );
        }
    }
}
