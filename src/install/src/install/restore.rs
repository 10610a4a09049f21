//! `kontiki server install --restore`: reads a snapshot of Kontiki, kubeadm or k3s, and creates the
//! first server's store from it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kontiki_apiserver::{CaKeyCipher, ClusterKeys, ObjectImporter, SERVICE_ALLOCATION_KEY};
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_store::snapshot::entries::Entries;

use super::args::RestoreArgs;
use super::installer::Installer;
use super::keys::OperatorKey;
use super::later_backups;
use super::server_host::{self, PortCheck};
use crate::doctor::report::Check;
use crate::migrate::Migration;
use kontiki_cluster::backup::restore::{RestoreSource, is_upstream_snapshot};
use kontiki_cluster::backup::s3::S3Args;
use kontiki_cluster::config::policy::Policy;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::environment::{process_variables, read_env_file, server_env_file};
use kontiki_cluster::host::paths::{PKI_DIR, STORE_DIR};
use kontiki_cluster::lifecycle::policy_record;
use kontiki_cluster::lifecycle::records::{
    CAS_KEY, CLUSTER_KEY_KEY, EPOCH_KEY, NETWORK_KEY, POLICY_KEY,
};
use kontiki_cluster::lifecycle::removals;
use kontiki_cluster::pki::ca::{CaKind, CaSet, Predecessor};
use kontiki_cluster::pki::certificate::random_bytes;
use kontiki_cluster::pki::cluster_key::{KeyRecord, KeySet};

const PLAINTEXT_WARNING: &str = "the server will store encrypted objects of the snapshot in \
    plaintext, because --encryption-provider-config has `identity` first for their resource, or \
    does not list it. To encrypt them, make a key its first provider";

/// A snapshot that has been read and checked. Nothing has been written yet.
pub(super) struct Restore {
    source: RestoreSource,
    cas: CaSet,
    /// `None` if the snapshot's cluster had no cluster key.
    cluster_keys: Option<KeySet>,
    /// The contents to restore, if they differ from the snapshot's.
    converted: Option<Entries>,
}

async fn check_policy(installer: &Installer<ServerArgs>, source: &RestoreSource) -> Result<()> {
    let ignored = &installer.args.ignore_preflight_errors;
    let Some(record) = source
        .value(POLICY_KEY)?
        .filter(|_| !ignored.contains(&Check::Settings))
    else {
        return Ok(());
    };
    let policy = Policy::of(&*installer.service_args()?);
    policy_record::check_restore(&record, &policy).await
}

impl Restore {
    /// Reads the snapshot, reports on it, and adds the old cluster's settings to the installer's. A
    /// remote snapshot is downloaded to the file `download`.
    pub(super) async fn prepare(
        installer: &mut Installer<ServerArgs>,
        snapshot: &Path,
        flags: &RestoreArgs,
        key: &OperatorKey,
        download: PathBuf,
    ) -> Result<Self> {
        // With `--no-service`, stdout must contain only the unit.
        let report = |text: &str| {
            if flags.dry_run {
                println!("{text}")
            } else {
                eprintln!("{text}")
            }
        };
        let mut variables = read_env_file(&server_env_file(&installer.file.path))?;
        variables.extend(process_variables());
        let locate = |path: &Path| S3Args::default().location_with(path, variables.clone());
        let location = locate(snapshot)?;
        let later_download = download.with_added_extension("later");
        let source =
            RestoreSource::fetch(&location, flags.at, download, flags.skip_hash_check).await?;
        let ignored = installer.args.ignore_preflight_errors.clone();
        let stored_cas = source.value(CAS_KEY)?;
        if stored_cas.is_none() && is_upstream_snapshot(&source)? {
            let cluster_keys = key.new_cluster_key()?;
            let migration = Migration::prepare(
                source.entries()?,
                flags.restore_pki.as_deref(),
                &installer.prefix,
                &*installer.service_args()?,
                installer.settings.clone(),
                &cluster_keys.for_encryption(),
            )
            .await?;
            report(&migration.report());
            migration.check(ignored.contains(&Check::Settings))?;
            if migration.loses_encryption() {
                eprintln!("warning: {PLAINTEXT_WARNING}");
            }
            for (flag, value) in migration.settings() {
                installer.set_default(flag, value);
            }
            let args = installer
                .service_args()
                .and_then(|args| args.network.for_new_cluster().map(|_| args))
                .context("cannot use the old cluster's settings; override them with flags")?;
            let (cas, entries) = migration.finish(&args)?;
            return Ok(Self {
                source,
                cas,
                cluster_keys: Some(cluster_keys),
                converted: Some(entries),
            });
        }
        anyhow::ensure!(
            flags.restore_pki.is_none(),
            "--restore-pki is only for a snapshot of kubeadm or k3s, and Kontiki wrote this one"
        );
        check_policy(installer, &source).await?;
        let is_key_lost = ignored.contains(&Check::Encryption);
        let accepts_loss = ignored.contains(&Check::Backup);
        let args = installer.service_args()?;
        let mut entries = source.entries()?;
        let own_backups = args.backups().map(|backups| locate(&backups.location));
        let locations = later_backups::locations(location, flags.at, own_backups.transpose()?);
        let revision = source.revision()?;
        let later = later_backups::find(
            &locations,
            &entries,
            revision,
            &later_download,
            accepts_loss,
        );
        let later = later.await?;
        if !is_key_lost {
            ensure_latest_key(&entries, later.as_ref(), key, &args)?;
        }
        let cluster_keys = match open_latest_cluster_keys(&entries, later.as_ref(), key, &args) {
            // A snapshot that is not from an installed cluster becomes a new one.
            Ok(None) if stored_cas.is_none() => Some(key.new_cluster_key()?),
            Ok(keys) => keys,
            Err(error) => Some(replace_cluster_key(&entries, key, is_key_lost, error)?),
        };
        let importer = ObjectImporter::open(args.security.encryption_provider_config.clone())?;
        if let Some(keys) = &cluster_keys {
            importer.set_cluster_keys(&keys.for_encryption());
        }
        if !is_key_lost {
            check_decryptable(&entries, &importer).await?;
        }
        let (cas, outcome) = restore_cas(&entries, later.as_ref(), &importer, &ignored).await?;
        report(&outcome);
        let mut is_changed = is_key_lost && drop_lost_values(&mut entries, &importer).await;
        if let Some(later) = &later {
            let carried = removals::carry_over(&mut entries, revision, later)?;
            is_changed |= carried.is_changed;
            if carried.token_keys > 0 {
                report("service account tokens were revoked after the backup, and stay invalid");
            }
            if !carried.names.is_empty() {
                let names = carried.names.join(", ");
                report(&format!(
                    "removed after the backup, and still locked out: {names}"
                ));
            }
        }
        Ok(Self {
            source,
            cas,
            cluster_keys,
            converted: is_changed.then_some(entries),
        })
    }

    /// Returns the network settings of the snapshot's cluster, if Kontiki wrote the snapshot.
    pub(super) fn network(&self) -> Result<Option<ClusterNetwork>> {
        let has_services = self
            .source
            .value(str::from_utf8(SERVICE_ALLOCATION_KEY)?)?
            .is_some();
        let stored = self.source.value(NETWORK_KEY)?;
        kontiki_cluster::lifecycle::network::from_stored(stored.as_deref(), has_services)
    }

    /// Returns the number of the epoch in which the snapshot was saved.
    pub(super) fn epoch(&self) -> Result<u64> {
        let stored = self.source.value(EPOCH_KEY)?;
        let number = stored.map(|json| serde_json::from_slice(&json)).transpose();
        Ok(number
            .context("the snapshot's epoch is damaged")?
            .unwrap_or(0))
    }

    /// Creates the store of a single-member cluster, and returns the cluster's CAs and keys.
    pub(super) async fn write(
        self,
        args: &ServerArgs,
        peer_url: String,
        cluster_token: String,
    ) -> Result<(CaSet, Option<KeySet>)> {
        let member = &args.member;
        let converted = self.converted.as_ref();
        let summary = self
            .source
            .restore(
                &member.data_dir,
                &member.name,
                peer_url,
                cluster_token,
                converted,
            )
            .await?;
        eprintln!("restored {} keys", summary.keys);
        Ok((self.cas, self.cluster_keys))
    }
}

fn key_record(entries: &Entries) -> Result<Option<KeyRecord>> {
    let entry = entries.get(CLUSTER_KEY_KEY.as_bytes());
    entry.map(|it| KeyRecord::from_json(&it.value)).transpose()
}

/// Returns the cluster keys of a snapshot, if its cluster had any.
fn open_cluster_keys(
    entries: &Entries,
    key: &OperatorKey,
    args: &ServerArgs,
) -> Result<Option<KeySet>> {
    let pki_dir = args.member.data_dir.join(PKI_DIR);
    let record = key_record(entries)?;
    record.map(|it| key.open(&it, &pki_dir)).transpose()
}

/// Fails if the restored cluster would return to keys that it has since replaced, perhaps because
/// they had leaked, or to having none.
fn ensure_latest_key(
    entries: &Entries,
    later: Option<&Entries>,
    key: &OperatorKey,
    args: &ServerArgs,
) -> Result<()> {
    match later.map(|later| open_cluster_keys(later, key, args)) {
        Some(Err(error)) if open_cluster_keys(entries, key, args).is_ok() => Err(error.context(
            "the cluster has got a new recovery key since this backup. Nothing was written. Give \
             that key, or return to the earlier state with --ignore-preflight-errors encryption",
        )),
        _ => Ok(()),
    }
}

/// Prefers the keys of the `later` state, because the earlier ones may have been replaced after a
/// leak. They include the earlier ones, so the current recovery key opens earlier backups too.
fn open_latest_cluster_keys(
    entries: &Entries,
    later: Option<&Entries>,
    key: &OperatorKey,
    args: &ServerArgs,
) -> Result<Option<KeySet>> {
    let needed = key_record(entries)?.map(|record| record.state.newest);
    match later.map(|later| open_cluster_keys(later, key, args)) {
        Some(Ok(Some(keys))) if needed.iter().all(|id| keys.has(id)) => Ok(Some(keys)),
        Some(Err(_)) => {
            let earlier = open_cluster_keys(entries, key, args)?;
            eprintln!(
                "warning: the cluster has got another recovery key since this backup. Without that \
                 one, the restored cluster returns to the keys that it had before"
            );
            Ok(earlier)
        }
        _ => open_cluster_keys(entries, key, args),
    }
}

/// Returns the CAs of the restored cluster, and a line that says where they are from.
async fn restore_cas(
    entries: &Entries,
    later: Option<&Entries>,
    importer: &ObjectImporter,
    ignored: &[Check],
) -> Result<(CaSet, String)> {
    let is_key_lost = ignored.contains(&Check::Encryption);
    const NEW_CAS: &str = "creating new CAs. Nodes and users must join with new tokens";
    let Some(stored) = entries.get(CAS_KEY.as_bytes()) else {
        let outcome = format!("the snapshot is not from an installed cluster: {NEW_CAS}");
        return Ok((CaSet::generate()?, outcome));
    };
    let stored =
        CaSet::from_json(&stored.value).context("cannot load the CAs from the snapshot")?;
    match decrypt_cas(entries, &stored, importer).await {
        Ok(cas) => {
            let cas = match rotated_cas(&cas, later, importer).await {
                Ok(rotated) => rotated.unwrap_or(cas),
                Err(error) => {
                    let error = error.context(
                        "retired CAs would be valid again, because the new ones cannot be read",
                    );
                    let accepts = is_key_lost || ignored.contains(&Check::Backup);
                    later_backups::fail_unless(accepts, error)?;
                    cas
                }
            };
            let outcome = "the snapshot is from an installed cluster: its objects and CAs are kept";
            // Replace the peer CA, so that members of the old cluster that come back are rejected.
            Ok((cas.with_regenerated(CaKind::Peer)?, outcome.into()))
        }
        Err(error) if is_key_lost => {
            let outcome = format!("cannot decrypt the CA keys ({error:#}): {NEW_CAS}");
            Ok((stored.with_all_regenerated()?, outcome))
        }
        Err(error) => Err(error.context(
            "cannot decrypt the CA keys. To create new CAs, add --ignore-preflight-errors encryption",
        )),
    }
}

/// Returns the CAs of the `later` state if they have been rotated, so that a restore does not make
/// the retired `restored` ones valid again.
async fn rotated_cas(
    restored: &CaSet,
    later: Option<&Entries>,
    importer: &ObjectImporter,
) -> Result<Option<CaSet>> {
    let Some((later, stored)) = later.and_then(|it| Some((it, it.get(CAS_KEY.as_bytes())?))) else {
        return Ok(None);
    };
    let stored = CaSet::from_json(&stored.value)?;
    if stored.step <= restored.step {
        return Ok(None);
    }
    decrypt_cas(later, &stored, importer).await.map(Some)
}

/// Returns a new cluster key in place of one that cannot be opened, because of `error`. Fails if
/// that would lose a value, unless the operator has accepted the loss.
fn replace_cluster_key(
    entries: &Entries,
    key: &OperatorKey,
    is_key_lost: bool,
    error: anyhow::Error,
) -> Result<KeySet> {
    let is_needed = entries
        .values()
        .any(|entry| ClusterKeys::have_encrypted(&entry.value));
    if is_needed && !is_key_lost {
        anyhow::bail!(
            "{error:#}. Nothing was written. If the key is lost, --ignore-preflight-errors \
             encryption restores everything but the Secrets and the CAs"
        );
    }
    let previous = key_record(entries)?.map_or(0, |record| record.state.serial);
    Ok(key
        .new_cluster_key()?
        .changed(|state| state.serial += previous))
}

/// Returns the snapshot's CAs with their private keys, which `stored` lacks if they are encrypted.
async fn decrypt_cas(
    entries: &Entries,
    stored: &CaSet,
    importer: &ObjectImporter,
) -> Result<CaSet> {
    if stored.has_keys() {
        return Ok(stored.clone());
    }
    let encrypted = entries.get(CaKeyCipher::KEY.as_bytes());
    let encrypted = encrypted.context("the snapshot does not have them")?;
    let json = importer.decrypt(CaKeyCipher::KEY.into(), encrypted.value.clone());
    CaSet::from_json(&json.await?)
}

/// Deletes the values that a lost cluster key has encrypted. The server would never become ready
/// with them. Returns whether there were any.
async fn drop_lost_values(entries: &mut Entries, importer: &ObjectImporter) -> bool {
    let mut lost = Vec::new();
    for (key, entry) in entries.iter() {
        let value = entry.value.clone();
        if ClusterKeys::have_encrypted(&value)
            && importer.decrypt(key.clone(), value).await.is_err()
        {
            lost.push(key.clone());
        }
    }
    if !lost.is_empty() {
        eprintln!(
            "warning: the cluster key is lost, so the Secrets and the object history are left out"
        );
        entries.retain(|key, _| {
            !key.starts_with(b"/kontiki/history/") && lost.binary_search(key).is_err()
        });
    }
    !lost.is_empty()
}

/// Fails if the snapshot has objects that the server could not read. It would never become ready,
/// and would store new Secrets unencrypted. Warns if the server would decrypt objects for good.
async fn check_decryptable(entries: &Entries, importer: &ObjectImporter) -> Result<()> {
    let mut loses_encryption = false;
    for (key, entry) in entries {
        loses_encryption |= importer.loses_encryption(key, &entry.value);
        importer.decrypt(key.clone(), entry.value.clone()).await.context(
            "the cluster's objects are encrypted: add its --encryption-provider-config. If a key \
             is lost, add --ignore-preflight-errors encryption, and use etcdctl to delete the \
             objects and then the prefix /kontiki/history/",
        )?;
    }
    if loses_encryption {
        eprintln!("warning: {PLAINTEXT_WARNING}");
    }
    Ok(())
}

/// `--dry-run`: reports what a restore would do, and checks the host. It works while the old cluster
/// is running.
pub(super) async fn dry_run(
    installer: &mut Installer<ServerArgs>,
    snapshot: &Path,
    flags: &RestoreArgs,
    key: &OperatorKey,
) -> Result<()> {
    let name = format!("kontiki-{:016x}.db", u64::from_be_bytes(random_bytes()?));
    let download = std::env::temp_dir().join(name);
    let network = Restore::prepare(installer, snapshot, flags, key, download)
        .await?
        .network()?;
    let ip = server_host::choose_addresses(installer, network.as_ref())?;
    Box::pin(server_host::check(
        installer,
        ip,
        network,
        PortCheck::Skip,
        false,
    ))
    .await?;
    println!("Nothing was written. To restore, repeat the command without --dry-run.");
    Ok(())
}

/// Gives a server of a migrated cluster the settings that the old cluster's clients depend on.
pub(super) fn inherit_settings(
    installer: &mut Installer<ServerArgs>,
    old: &Predecessor,
) -> Result<()> {
    let mut names = installer.service_args()?.machine.tls_san;
    names.extend(old.server_names.iter().cloned());
    names.sort();
    names.dedup();
    installer.set("tls-san", names);
    installer.set_default("service-account-issuer", old.issuers.clone());
    if let Some(range) = &old.node_ports {
        installer.set_default("service-node-port-range", range.as_str());
    }
    if old.has_kubelets {
        installer.set_default("kubelet-insecure-tls", "true");
    }
    Ok(())
}

/// Removes what an unfinished restore has created in the data directory, so that the command can be
/// repeated.
pub(super) struct Rollback {
    created: Vec<PathBuf>,
}

impl Rollback {
    /// Call this before anything is written.
    pub(super) fn new(data_dir: &Path) -> Self {
        let mut created = vec![
            data_dir.join(STORE_DIR),
            data_dir.join(PKI_DIR),
            data_dir.into(),
        ];
        created.retain(|path| !path.exists());
        Self { created }
    }

    /// Keeps what has been written.
    pub(super) fn commit(mut self) {
        self.created.clear();
    }
}

impl Drop for Rollback {
    fn drop(&mut self) {
        for dir in self.created.iter().filter(|dir| dir.exists()) {
            if let Err(error) = std::fs::remove_dir_all(dir) {
                eprintln!(
                    "cannot remove {} after the failed restore: {error}",
                    dir.display()
                );
            }
        }
    }
}
