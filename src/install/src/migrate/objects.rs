//! Converts the keys of a kube-apiserver's etcd, and counts what is carried over and what is not.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use kontiki_apiserver::{ImportError, Imported, ObjectImporter};
use kontiki_base::local_storage;
use kontiki_client::json::str_at;
use kontiki_store::snapshot::entries::{Entries, Entry};
use kontiki_tree::ToValue as _;
use serde_json::{Value, json};

use super::k3s_objects::K3sObjects;
use super::old_settings::SettingsSources;
use kontiki_cluster::pki::certificate::{format_time, random_bytes, unix_now};

/// Maximum number of undecodable objects that are named.
const MAX_NAMED_FAILURES: usize = 10;

/// Marks the APIServices that an API server has registered by itself.
const AUTO_MANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

const METRICS_SERVER_WARNING: &str = "metrics-server: it cannot verify Kontiki's agents. Before \
    you replace a node, delete it and its APIService; Kontiki then serves the metrics itself";

/// The converted contents of a snapshot.
#[derive(Default)]
pub(super) struct Objects {
    pub(super) entries: Entries,
    pub(super) sources: SettingsSources,
    /// The number of objects of each resource.
    pub(super) carried: BTreeMap<String, u64>,
    /// The number of keys that are dropped, by reason.
    pub(super) dropped: BTreeMap<String, u64>,
    /// The number of objects that use each feature that has no effect.
    pub(super) warnings: BTreeMap<&'static str, u64>,
    /// Why the first objects cannot be converted.
    pub(super) failures: Vec<String>,
    pub(super) failure_count: u64,
    /// Whether a value could not be decrypted.
    pub(super) lacks_key: bool,
    /// Whether an encrypted object is carried over in plaintext.
    pub(super) loses_encryption: bool,
    /// The CA bundle that the old cluster published to its pods.
    pub(super) root_ca: Option<String>,
}

impl Objects {
    pub(super) async fn convert(importer: &ObjectImporter, old: Entries) -> Result<Self> {
        let mut objects = Self::default();
        let mut k3s = K3sObjects::default();
        for (key, Entry { stamp, value }) in old {
            let loses_encryption = importer.loses_encryption(&key, &value);
            let dropped_as = match importer.decode(&key, value).await {
                Ok(Imported::Object {
                    resource,
                    object,
                    warnings,
                }) => {
                    let mut object = json!(object);
                    if is_control_plane(&resource, &object) {
                        objects.sources.observe_control_plane(&object);
                        "mirror pods and Leases of the old control plane".into()
                    } else if is_built_in_api_service(&resource, &object) {
                        "APIServices of the old control plane's built-in groups".into()
                    } else {
                        objects.loses_encryption |= loses_encryption;
                        k3s.release(&resource, &mut object);
                        objects.observe(resource, &object, &warnings);
                        let value = importer.encode(&key, object.to_value()).await?;
                        objects.entries.insert(key, Entry { stamp, value });
                        continue;
                    }
                }
                Ok(Imported::Internal) => "internal keys of the old control plane".into(),
                Ok(Imported::Unknown { prefix }) => {
                    format!("keys under {prefix}, which is not a resource that Kontiki serves")
                }
                Err(error) => {
                    objects.lacks_key |= matches!(error, ImportError::Encryption(_));
                    objects.failure_count += 1;
                    if objects.failures.len() < MAX_NAMED_FAILURES {
                        objects.failures.push(error.to_string());
                    }
                    continue;
                }
            };
            *objects.dropped.entry(dropped_as).or_default() += 1;
        }
        objects.add_local_storage_class(importer).await?;
        Ok(objects)
    }

    fn observe(&mut self, resource: String, object: &Value, warnings: &[&'static str]) {
        self.sources.observe(&resource, object);
        let meta = |field| str_at(object, &["metadata", field]);
        if (resource.as_str(), meta("namespace"), meta("name"))
            == ("configmaps", "kube-system", "kube-root-ca.crt")
        {
            self.root_ca = Some(str_at(object, &["data", "ca.crt"]).into());
        }
        if resource.starts_with("apiservices.")
            && matches!(meta("name"), "v1.metrics.k8s.io" | "v1beta1.metrics.k8s.io")
        {
            *self.warnings.entry(METRICS_SERVER_WARNING).or_default() += 1;
        }
        for warning in warnings {
            *self.warnings.entry(warning).or_default() += 1;
        }
        *self.carried.entry(resource).or_default() += 1;
    }

    /// Adds a key that the snapshot does not have.
    pub(super) fn add(&mut self, key: Bytes, value: Bytes) {
        self.entries.insert(key, Entry { stamp: None, value });
    }

    /// The server would create its StorageClass as the default one. Being the newest default, it
    /// would then get the PVCs that are meant for the old cluster's.
    async fn add_local_storage_class(&mut self, importer: &ObjectImporter) -> Result<()> {
        let name = local_storage::STORAGE_CLASS;
        let key = Bytes::from(format!("/registry/storageclasses/{name}"));
        if !self.entries.contains_key(&key) {
            let class = kontiki_tree::json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {
                    "name": name,
                    "uid": random_uid()?,
                    "creationTimestamp": format_time(unix_now()),
                },
                "provisioner": local_storage::PROVISIONER,
                "reclaimPolicy": "Delete",
                "volumeBindingMode": "WaitForFirstConsumer",
                "allowVolumeExpansion": true,
            });
            let value = importer.encode(&key, class).await?;
            self.add(key, value);
        }
        Ok(())
    }
}

fn random_uid() -> Result<String> {
    let hex = format!("{:032x}", u128::from_be_bytes(random_bytes()?));
    let parts = [
        &hex[..8],
        &hex[8..12],
        &hex[13..16],
        &hex[17..20],
        &hex[20..],
    ];
    let [a, b, c, d, e] = parts;
    Ok(format!("{a}-{b}-4{c}-8{d}-{e}"))
}

/// Returns whether an object only describes a process of the old control plane. Nothing would
/// delete it once that process's machine is gone.
fn is_control_plane(resource: &str, object: &Value) -> bool {
    let meta = &object["metadata"];
    meta["namespace"] == "kube-system"
        && match resource {
            "pods" => {
                meta["labels"]["tier"] == "control-plane"
                    && meta["annotations"]["kubernetes.io/config.mirror"].is_string()
            }
            "leases.coordination.k8s.io" => {
                meta["labels"]["apiserver.kubernetes.io/identity"].is_string()
                    || meta["name"] == "kube-controller-manager"
                    || meta["name"] == "kube-scheduler"
            }
            _ => false,
        }
}

/// The servers register their own. One of a version that they do not serve would stay available.
fn is_built_in_api_service(resource: &str, object: &Value) -> bool {
    resource.starts_with("apiservices.")
        && object["metadata"]["labels"][AUTO_MANAGED_LABEL] == "onstart"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn api_services_of_built_in_groups_are_dropped() {
        let importer = ObjectImporter::open(None).unwrap();
        let key = Bytes::from("/registry/apiregistration.k8s.io/apiservices/v1beta1.batch");
        for (managed, is_carried) in [("onstart", false), ("true", true)] {
            let labels = json!({AUTO_MANAGED_LABEL: managed});
            let object = json!({
                "apiVersion": "apiregistration.k8s.io/v1",
                "kind": "APIService",
                "metadata": {"name": "v1beta1.batch", "uid": "1", "labels": labels},
            });
            let value = importer.encode(&key, object.to_value()).await.unwrap();
            let old = Entries::from([(key.clone(), Entry { stamp: None, value })]);
            let objects = Objects::convert(&importer, old).await.unwrap();
            assert_eq!(objects.entries.contains_key(&key), is_carried, "{managed}");
        }
    }

    #[tokio::test]
    async fn secret_loses_encryption_only_if_identity_is_first() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = |providers: [&Value; 2]| {
            let config = json!({
                "apiVersion": "apiserver.config.k8s.io/v1",
                "kind": "EncryptionConfiguration",
                "resources": [{"resources": ["secrets"], "providers": providers}],
            });
            std::fs::write(file.path(), config.to_string()).unwrap();
            ObjectImporter::open(Some(file.path().into())).unwrap()
        };
        let keys = json!([{"name": "one", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]);
        let aes = json!({"aesgcm": {"keys": keys}});
        let identity = json!({"identity": {}});
        let key = Bytes::from("/registry/secrets/default/db");
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"uid": "1"}});
        let encrypted = open([&aes, &identity])
            .encode(&key, secret.to_value())
            .await
            .unwrap();
        for (providers, expected) in [([&aes, &identity], false), ([&identity, &aes], true)] {
            let value = encrypted.clone();
            let old = Entries::from([(key.clone(), Entry { stamp: None, value })]);
            let objects = Objects::convert(&open(providers), old).await.unwrap();
            assert_eq!(objects.entries[&key].value.starts_with(b"{"), expected);
            assert_eq!(objects.loses_encryption, expected);
        }
    }
}
