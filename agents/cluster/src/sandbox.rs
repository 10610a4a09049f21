//! Turns a backup into the stores of a sandbox: a copy of a cluster that cannot affect the original.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kontiki_apiserver::{
    CaKeyCipher, ClusterKeys, Imported, ObjectImporter, SERVICE_ALLOCATION_KEY,
};
use kontiki_base::format::FORMAT_KEY;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_store::raft::node::InitialMember;
use kontiki_store::snapshot::changes::RestorePoint;
use kontiki_store::snapshot::entries::Entries;
use kontiki_store::snapshot::restore::RestorePlan;
use serde_json::Value;

use crate::backup::point::parse_restore_point;
use crate::backup::restore::{DOWNLOAD_FILE, RestoreSource, is_upstream_snapshot};
use crate::backup::s3::S3Args;
use crate::host::paths::STORE_DIR;
use crate::lifecycle::network;
use crate::lifecycle::records::{CLUSTER_KEY_KEY, NETWORK_KEY};
use crate::pki::cluster_key::KeyRecord;
use crate::pki::recovery_key::RecoveryKey;

const NODES_PREFIX: &[u8] = b"/registry/minions/";

/// The flags of `kontiki up` that start a sandbox.
#[derive(Debug, Args)]
#[command(next_help_heading = "Sandbox")]
pub struct SandboxArgs {
    /// Start with the objects of this snapshot, or with --at of this directory or s3:// URL of
    /// backups. The backup's nodes are simulated, and no webhook is called
    #[arg(long, value_name = "BACKUP")]
    pub from: Option<PathBuf>,

    /// Time to restore, such as 2027-01-01T09:30:00Z, an age such as 10m, or `latest`
    #[arg(long, value_name = "TIME", requires = "from", value_parser = parse_restore_point)]
    at: Option<RestorePoint>,

    /// File with the recovery key that opens the backup [default: KONTIKI_RECOVERY_KEY]
    #[arg(long, value_name = "FILE", requires = "from")]
    recovery_key_file: Option<PathBuf>,

    /// EncryptionConfiguration that decrypts the backup
    #[arg(long, value_name = "FILE", requires = "from")]
    pub encryption_provider_config: Option<PathBuf>,
}

/// A backup that has been read and checked.
pub struct Backup {
    source: RestoreSource,
    entries: Entries,
    /// The same for all servers.
    bump_revision: u64,
    pub network: ClusterNetwork,
    /// The Node objects, by name.
    pub nodes: Vec<Value>,
}

/// Returns whether a key belongs in a sandbox. It gets neither the keys with which it could issue
/// credentials for the original, nor the addresses of the original's servers.
fn is_copied(key: &[u8]) -> bool {
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|p| key.starts_with(p.as_bytes()));
    let slice_suffix = key.strip_prefix(b"/registry/endpointslices/default/kubernetes");
    let is_server_address = key == b"/registry/services/endpoints/default/kubernetes"
        || slice_suffix.is_some_and(|suffix| matches!(suffix, [] | [b'-', b'0'..=b'9', ..]));
    has_prefix(&["/registry/", "/kontiki/history/", NETWORK_KEY, FORMAT_KEY])
        && !has_prefix(&["/registry/tokenkeys/", CaKeyCipher::KEY])
        && !is_server_address
}

impl Backup {
    /// Reads the backup at `from`. Temporary files go to `dir`.
    pub async fn read(from: &Path, args: &SandboxArgs, dir: &Path) -> Result<Self> {
        let location = S3Args::default().location(from)?;
        let source =
            RestoreSource::fetch(&location, args.at, dir.join(DOWNLOAD_FILE), false).await?;
        ensure!(
            !is_upstream_snapshot(&source)?,
            "kube-apiserver wrote this snapshot: a sandbox needs one of Kontiki"
        );
        let mut entries = source.entries()?;
        let record = entries.remove(CLUSTER_KEY_KEY.as_bytes());
        entries.retain(|key, _| is_copied(key));
        let importer = ObjectImporter::open(args.encryption_provider_config.clone())?;
        let mut values = entries.values();
        let needs_key = values.any(|entry| ClusterKeys::have_encrypted(&entry.value));
        if let Some(record) = record.filter(|_| needs_key) {
            let key = RecoveryKey::given(args.recovery_key_file.as_deref())?;
            let keys = KeyRecord::from_json(&record.value)?.recover(key.as_ref())?;
            importer.set_cluster_keys(&keys.for_encryption());
        }
        let mut nodes = Vec::new();
        for (key, entry) in &mut entries {
            let plaintext = importer.decrypt(key.clone(), entry.value.clone());
            let plaintext = plaintext.await.context(
                "the backup's objects are encrypted: add the cluster's --encryption-provider-config",
            )?;
            // The sandbox must not keep the cluster key, which opens the original's CA keys too.
            if ClusterKeys::have_encrypted(&entry.value) {
                entry.value = plaintext;
            }
            if key.starts_with(NODES_PREFIX)
                && let Imported::Object { object, .. } =
                    importer.decode(key, entry.value.clone()).await?
            {
                nodes.push(serde_json::json!(object));
            }
        }
        let stored_network = entries.get(NETWORK_KEY.as_bytes());
        let network = network::from_stored(
            stored_network.map(|entry| &entry.value[..]),
            entries.contains_key(SERVICE_ALLOCATION_KEY),
        )?;
        Ok(Self {
            network: network.context("the snapshot is not that of a Kubernetes cluster")?,
            bump_revision: source.bump()?,
            source,
            entries,
            nodes,
        })
    }

    /// Creates the store of one server. `members` are the names and peer URLs of all servers.
    pub async fn restore(
        &self,
        data_dir: &Path,
        name: &str,
        members: &[(String, String)],
    ) -> Result<()> {
        let to_member = |(name, peer_url): &(String, String)| InitialMember {
            name: name.clone(),
            peer_urls: vec![peer_url.clone()],
            client_urls: Vec::new(),
        };
        let plan = RestorePlan {
            dir: data_dir.join(STORE_DIR),
            name: name.into(),
            initial_cluster: members.iter().map(to_member).collect(),
            cluster_token: kontiki_store::raft::DEFAULT_SERVER_TOKEN.into(),
            bump_revision: self.bump_revision,
            mark_compacted: true,
            skip_hash_check: true,
            stopped: Arc::default(),
        };
        let restored = self.source.restore_with(plan, Some(&self.entries)).await;
        restored.map(drop)
    }
}
