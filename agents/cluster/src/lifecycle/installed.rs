//! An installed server: its PKI directory, its advertised address, and the certificates that it
//! signs for itself.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_apiserver::CaKeyCipher;
use kontiki_base::format::{CLUSTER_KEY_FORMAT, INITIAL_FORMAT};
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::revocation::RevokedKeys;
use kontiki_store::config::{PeerTls, Pem, StoreConfig};
use tokio::sync::watch;

use super::records::{KeyHolder, Records};
use super::supersession::Supersession;
use crate::client::network::load_saved;
use crate::config::machine::MachineArgs;
use crate::config::server::ServerArgs;
use crate::host::address;
use crate::host::files::{read_file, remove_if_exists, write_private};
use crate::host::paths::{PKI_DIR, STARTED_MARKER, STORE_DIR};
use crate::pki::ca::CaSet;
use crate::pki::certificate::{Certificate, format_time, load_or_generate_key, unix_now};
use crate::pki::cluster_key::{KeyFile, KeyRecord, KeySet};
use crate::pki::leaf::{CertFiles, LeafCert};
use crate::pki::profile::{MASTERS_GROUP, Subject, server_names};
use crate::pki::rotation_step::RotationStep;
use crate::store::config::{initial_peer_address, member_config, peer_listen_address};

const DEFAULT_LIFETIME_SECS: i64 = 7 * 86_400;
/// Expiry is polled rather than scheduled with a timer, because the wall clock can jump.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A server that `kontiki server install` has set up.
pub struct InstalledServer {
    pub dir: PathBuf,
    cas: watch::Sender<Arc<CaSet>>,
    /// The CA rotation step that all listeners of this process have applied.
    pub active_step: watch::Sender<RotationStep>,
    pub name: String,
    pub cluster_token: String,
    pub supersession: Arc<Supersession>,
    /// Lifetime of the certificates that this server signs, in seconds.
    pub(crate) lifetime: i64,
    /// Advertised address of the API server. `None` for a witness.
    pub api: Option<SocketAddr>,
    /// The floating address, with the API's port.
    pub(super) floating_api: Option<SocketAddr>,
    pub peer_url: String,
    client_url: String,
    /// The IDs of this server's keys.
    pub(super) key_ids: Vec<String>,
    /// The keys that this server's listeners refuse.
    pub revoked_keys: RevokedKeys,
    /// Those of them that nodes must refuse too.
    pub(super) revoked_keys_for_nodes: watch::Sender<Vec<String>>,
    /// The store revision of the latest revocation in `revoked_keys`.
    pub(super) revocation_revision: watch::Sender<i64>,
    /// The subject alternative names that are particular to this server.
    own_names: Vec<String>,
    /// The cluster's network settings, once the server has read them from the store.
    pub network: watch::Sender<Option<ClusterNetwork>>,
    /// The settings that the certificates are issued for until then.
    presumed_network: ClusterNetwork,
    /// Whether this server has `--encrypt-ca-keys`.
    has_encrypt_ca_keys_flag: bool,
    /// `None` on a witness.
    key_file: Option<parking_lot::Mutex<KeyFile>>,
    /// Set once a server has loaded its encryption keys, and never on a witness.
    pub(super) ca_key_cipher: OnceLock<CaKeyCipher>,
    /// The value of `Description::upgrade_turn`.
    pub(crate) upgrade_turn: watch::Sender<bytes::Bytes>,
}

/// Rejects flags that contradict each other. Has no side effects.
pub fn validate_args(args: &ServerArgs) -> Result<()> {
    reject_ineffective_flags(args)?;
    let saved = load_saved(&args.member.data_dir)?;
    saved
        .iter()
        .try_for_each(|network| args.floating.validate_in(network))?;
    args.network.resolve(saved)?;
    Ok(member_config(&args.member, &args.tls, Arc::new(SystemEnv::new()))?.validate()?)
}

/// Rejects flags that would have no effect, depending on whether the server is installed.
fn reject_ineffective_flags(args: &ServerArgs) -> Result<()> {
    let MachineArgs {
        advertise_address,
        tls_san,
        certificate_lifetime,
        witness,
        ..
    } = &args.machine;
    let MachineArgs {
        backups,
        backup_every,
        backup_keep,
        backup_changes,
        ..
    } = args.machine;
    ensure!(
        backup_every.is_none() && backup_keep.is_none() && backup_changes.is_none()
            || backups.is_some()
            || args.backups().is_some(),
        "backup-changes, backup-every and backup-keep have no effect, because this server takes no \
         backups: set backup-to"
    );
    args.floating.validate(args.listen_api)?;
    ensure!(
        args.floating.api_address().is_none() || args.tls.installed && !witness,
        "floating-address can be set only on servers that were set up with `kontiki server \
         install`, and not on a witness"
    );
    ensure!(
        !args.security.encrypt_ca_keys || args.tls.installed && !witness,
        "encrypt-ca-keys can be set only on servers that were set up with `kontiki server \
         install`. A witness needs no flag, and must not have the encryption keys"
    );
    if args.tls.installed {
        let has_no_server_lists = args.api_servers.is_empty() && args.api_endpoints.is_empty();
        ensure!(
            has_no_server_lists,
            "api-servers and api-endpoints cannot be set on an installed server, which discovers \
             the other servers from the Raft membership"
        );
    } else {
        ensure!(
            advertise_address.is_none()
                && tls_san.is_empty()
                && certificate_lifetime.is_none()
                && !witness,
            "advertise-address, tls-san, certificate-lifetime and witness can be set only on \
             servers that were set up with `kontiki server install`"
        );
    }
    Ok(())
}

/// Returns the first available of: `--advertise-address`; the address at installation, if the host
/// still has it; the local address of the route to an initial member; the host's primary address.
fn advertise_ip(args: &ServerArgs, family: kontiki_machinery::cidr::IpFamily) -> Result<IpAddr> {
    let original = initial_peer_address(&args.member)
        .map(|peer| peer.ip())
        .filter(|ip| address::is_local(*ip));
    let route_source = || {
        args.member
            .initial_cluster
            .iter()
            .filter_map(|entry| address::resolve(entry))
            .find_map(address::source_ip_for)
    };
    args.machine
        .advertise_address
        .or(original)
        .or_else(route_source)
        .map_or_else(|| address::primary_ip(family), Ok)
}

fn open_key_file(dir: &std::path::Path, is_witness: bool) -> Result<Option<KeyFile>> {
    if is_witness {
        return Ok(None);
    }
    // The file is written with the first cluster key, so that a server starts on a full disk too.
    KeyFile::read(dir)?
        .map_or_else(|| KeyFile::new(None), Ok)
        .map(Some)
}

impl InstalledServer {
    /// Renews certificates that are due, and fills in the TLS flags. Returns `None` for a server
    /// that gets its certificates from flags.
    pub fn open(args: &mut ServerArgs) -> Result<Option<Self>> {
        reject_ineffective_flags(args)?;
        if !args.tls.installed {
            return Ok(None);
        }
        let dir = args.member.data_dir.join(PKI_DIR);
        let remedy = "rejoin this server with `kontiki server install --join SERVER --token TOKEN \
            --replace`";
        let cas = CaSet::read(&dir).with_context(|| format!("cannot load the CAs; {remedy}"))?;
        // Without this check, the first server would create a second, empty cluster that all nodes
        // trust.
        ensure!(
            args.member.data_dir.join(STORE_DIR).exists() || !dir.join(STARTED_MARKER).exists(),
            "the store's data is missing: {remedy}"
        );
        ensure!(
            cas.has_keys() || args.machine.witness,
            "this witness has no CA keys, so it cannot become a server: keep the setting witness, \
             or remove the machine and join it as a server"
        );
        let presumed_network = args.network.resolve(load_saved(&args.member.data_dir)?)?;
        let ip = advertise_ip(args, presumed_network.primary_family())?;
        let listening = [args.listen_api.ip(), args.member.listen_client.ip(), ip]
            .into_iter()
            .filter(|ip| !ip.is_unspecified());
        let floating_ip = args.floating.api_address();
        let own_names = listening
            .chain(floating_ip)
            .map(|ip| ip.to_string())
            .chain([args.member.name.clone()])
            .chain(args.machine.tls_san.clone())
            .collect();
        let url = |listen: SocketAddr| format!("https://{}", SocketAddr::new(ip, listen.port()));
        let key_file = open_key_file(&dir, args.machine.witness)?;
        let installed = Self {
            key_ids: LeafCert::ALL
                .iter()
                .map(|leaf| leaf.key_id(&dir))
                .collect::<Result<_>>()?,
            revoked_keys: RevokedKeys::default(),
            revoked_keys_for_nodes: watch::Sender::default(),
            revocation_revision: watch::Sender::default(),
            dir,
            active_step: watch::Sender::new(cas.step),
            cas: watch::Sender::new(Arc::new(cas)),
            name: args.member.name.clone(),
            cluster_token: args.member.initial_cluster_token.clone(),
            supersession: Arc::new(Supersession::open(
                &args.member.data_dir,
                &args.member.initial_cluster_token,
            )?),
            lifetime: args
                .machine
                .certificate_lifetime
                .unwrap_or(DEFAULT_LIFETIME_SECS),
            api: (!args.machine.witness).then(|| SocketAddr::new(ip, args.listen_api.port())),
            floating_api: floating_ip.map(|ip| SocketAddr::new(ip, args.listen_api.port())),
            peer_url: url(peer_listen_address(&args.member)),
            client_url: url(args.member.listen_client),
            own_names,
            network: watch::Sender::default(),
            presumed_network,
            has_encrypt_ca_keys_flag: args.security.encrypt_ca_keys,
            key_file: key_file.map(parking_lot::Mutex::new),
            ca_key_cipher: OnceLock::new(),
            upgrade_turn: watch::Sender::default(),
        };
        if args.machine.witness {
            args.security.disable_signer();
        }
        installed.cas().write(&installed.dir)?;
        installed.renew_certificates()?;
        args.tls.ca = LeafCert::API.ca_file(&installed.dir);
        CertFiles {
            cert: args.tls.cert,
            key: args.tls.key,
        } = LeafCert::API.files(&installed.dir);
        args.member
            .advertise_client_url
            .get_or_insert_with(|| installed.client_url.clone());
        Ok(Some(installed))
    }

    pub fn cas(&self) -> Arc<CaSet> {
        self.cas.borrow().clone()
    }

    /// Returns `None` on a witness, and if the cluster has no cluster key.
    pub fn cluster_keys(&self) -> Option<KeySet> {
        self.key_file.as_ref()?.lock().keys.clone()
    }

    /// Returns the data format that this server's cluster key needs.
    pub fn required_format(&self) -> u32 {
        let keys = self.cluster_keys();
        keys.map_or(INITIAL_FORMAT, |_| CLUSTER_KEY_FORMAT)
    }

    pub(super) fn encrypts_ca_keys(&self) -> bool {
        let active = self.cluster_keys().and_then(|keys| keys.state.active);
        self.has_encrypt_ca_keys_flag || active.is_some()
    }

    pub(super) fn key_holder(&self) -> Option<KeyHolder> {
        let KeyFile { identity, keys } = self.key_file.as_ref()?.lock().clone();
        let state = keys.filter(KeySet::has_newest).map(|keys| keys.state);
        Some(KeyHolder {
            public_key: identity.public_key(),
            active: state.as_ref().and_then(|state| state.active.clone()),
            newest: state.map(|state| state.newest),
        })
    }

    /// Gives the API server's `cipher` the cluster keys, now and whenever they change.
    pub(super) fn set_cipher(&self, cipher: CaKeyCipher) {
        let keys = self.cluster_keys().map(|keys| keys.for_encryption());
        cipher.set_cluster_keys(&keys.unwrap_or_default());
        self.ca_key_cipher.get_or_init(|| cipher);
    }

    /// Uses and saves what is new in `record`.
    pub(super) fn adopt_cluster_keys(&self, record: &KeyRecord) -> Result<()> {
        let Some(file) = &self.key_file else {
            return Ok(());
        };
        let mut file = file.lock();
        let keys = file.merged_with(record)?;
        if file.keys.as_ref() == Some(&keys) {
            return Ok(());
        }
        // A server that cannot save the keys must still not write plaintext.
        if let Some(cipher) = self.ca_key_cipher.get() {
            cipher.set_cluster_keys(&keys.for_encryption());
        }
        let next = KeyFile {
            identity: file.identity.clone(),
            keys: Some(keys),
        };
        next.write(&self.dir)?;
        *file = next;
        Ok(())
    }

    /// Returns the URLs of all API servers, this one first. Works without a leader.
    pub(crate) async fn api_urls(&self, records: &Records) -> Result<Vec<String>> {
        let servers = records.servers().await?;
        let addresses = self
            .api
            .into_iter()
            .chain(servers.iter().filter_map(|server| server.api));
        Ok(addresses.map(|api| format!("https://{api}")).collect())
    }

    /// Saves `cas`, switches to them, and renews this server's certificates accordingly.
    pub(super) fn adopt_cas(&self, cas: CaSet) -> Result<()> {
        cas.write(&self.dir)?;
        self.cas.send_replace(Arc::new(cas));
        self.renew_certificates()
    }

    /// Configures TLS for the store's client and peer ports, each with its own CA.
    pub fn configure_store_tls(&self, config: &mut StoreConfig) {
        let tls_for = |leaf: LeafCert| {
            let CertFiles { cert, key } = leaf.files(&self.dir);
            PeerTls {
                ca: Pem::File(leaf.ca_file(&self.dir)),
                cert: Pem::File(cert),
                key: Pem::File(key),
                group: None,
                checks_address: false,
            }
        };
        config.client_tls = Some(tls_for(LeafCert::STORE).server_options());
        config.peer_tls = Some(tls_for(LeafCert::PEER));
        config.revoked_keys = self.revoked_keys.clone();
    }

    /// Returns the subject alternative names of this server's certificates, sorted.
    pub(super) fn sans(&self) -> Vec<String> {
        let network = self.network.borrow();
        let names = server_names(network.as_ref().unwrap_or(&self.presumed_network));
        let mut sans: Vec<String> = names.chain(self.own_names.clone()).collect();
        sans.sort();
        sans.dedup();
        sans
    }

    fn renew_certificates(&self) -> Result<()> {
        let cas = self.cas();
        if !cas.has_keys() {
            // `witness_certs` renews the others.
            return remove_if_exists(&LeafCert::ADMIN.files(&self.dir).cert);
        }
        let sans = self.sans();
        for leaf in LeafCert::ALL {
            let (user, sans) = if leaf == LeafCert::ADMIN {
                ("kontiki-admin", &[][..])
            } else {
                ("kontiki", &sans[..])
            };
            let files = leaf.files(&self.dir);
            let chain = cas.chain(leaf.issuer());
            let now = unix_now();
            let is_valid = Certificate::read(&files.cert).is_some_and(|current| {
                !current.needs_renewal(now, self.lifetime) && current.names.iter().eq(sans)
            });
            if is_valid && files.key.exists() && read_file(&files.cert)?.ends_with(chain.as_bytes())
            {
                continue;
            }
            let subject = Subject {
                user: format!("{user}:{}", self.name),
                groups: vec![MASTERS_GROUP.into()],
                names: sans.to_vec(),
            };
            let cert = cas.sign(
                leaf.issuer(),
                &subject,
                &load_or_generate_key(&files.key)?,
                now,
                self.lifetime,
            )?;
            write_private(&files.cert, &(cert + &chain))?;
            tracing::debug!(
                file = %files.cert.display(),
                until = format_time(now + self.lifetime),
                "renewed a certificate"
            );
        }
        Ok(())
    }

    /// Keeps the certificate files renewed, and creates the started marker. Users of the files
    /// detect changes themselves. Never returns.
    pub async fn run_renewal(&self) {
        let started = self.dir.join(STARTED_MARKER);
        loop {
            let sync_files = || {
                self.renew_certificates().and_then(|()| {
                    if started.exists() {
                        Ok(())
                    } else {
                        write_private(&started, "")
                    }
                })
            };
            if let Err(error) = sync_files() {
                tracing::error!("cannot renew certificates: {error:#}");
                tokio::time::sleep(RENEWAL_CHECK_INTERVAL * 10).await;
            }
            tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    }
}
