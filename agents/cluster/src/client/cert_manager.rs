//! Certificate renewal and server discovery for a node or a login, similar to the kubelet's
//! certificate manager.
//!
//! The state is a directory with a private key, a certificate, the CA bundle, the last known server
//! URLs and the newest epoch.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kontiki_client::ApiConfig;
use kontiki_proto::client::ClientTls;
use kontiki_proto::machine::{CertifyRequest, Description, KeyId, KeyStatus};
use kontiki_proto::revocation::RevokedKeys;
use tokio::sync::watch;

use super::known_epoch::{EpochFilter, KnownEpoch};
use super::machines::{FailoverClient, server_urls};
use crate::host::files::{
    create_private_dir, read_file, read_text, remove_if_exists, write_private,
};
use crate::pki::ca_pin::CaPin;
use crate::pki::certificate::{Certificate, SigningRequest, load_or_generate_key};
use crate::pki::leaf::LeafCert;
use crate::pki::token::{JoinToken, Role};

/// File with the servers' URLs, one per line.
const SERVERS_FILE: &str = "servers";
/// File with the IDs of the revoked keys, one per line.
const REVOKED_KEYS_FILE: &str = "revoked-keys";
/// File that exists from when a node learns of its removal until it gets a certificate again. The
/// servers forget a revocation when the key's certificates have expired.
const REMOVED_MARKER: &str = "removed";
/// How often an agent refreshes the server list. The call does not go through Raft.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How often an agent tries to tell the servers that were lost before a recovery.
const LOST_SERVERS_INTERVAL: Duration = Duration::from_secs(5);

/// Obtains and renews the certificate of a node or a login in an installed cluster.
pub struct CertManager {
    pub dir: PathBuf,
    pub role: Role,
    pub name: String,
    /// IP address to put in the certificate. `None` for a login, which does not serve.
    pub address: Option<IpAddr>,
    /// Servers from the configuration. They are always tried too, because a DNS name may now point
    /// to a restored cluster.
    pub seed_servers: Vec<String>,
}

impl CertManager {
    /// Returns the last known servers, or the seed servers if none are saved.
    pub fn servers(&self) -> Vec<String> {
        let saved: Vec<String> = read_text(&self.dir.join(SERVERS_FILE))
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect();
        if saved.is_empty() {
            self.seed_servers.clone()
        } else {
            saved
        }
    }

    /// Returns the last known servers, followed by the seed servers.
    pub fn candidate_servers(&self) -> Vec<String> {
        [self.servers(), self.seed_servers.clone()].concat()
    }

    /// Returns the last known revoked keys. There is no file until a key has been revoked.
    pub fn revoked_keys(&self) -> BTreeSet<String> {
        let saved = read_text(&self.dir.join(REVOKED_KEYS_FILE)).unwrap_or_default();
        saved.lines().map(str::to_owned).collect()
    }

    /// Returns whether this node has learned that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.dir.join(REMOVED_MARKER).exists()
    }

    /// Asks whether this node's key is revoked, and publishes a removal. Returns the revocation
    /// revision that the answer covers.
    async fn check_removal(
        &self,
        client: &mut FailoverClient,
        removed: &watch::Sender<bool>,
    ) -> Result<i64> {
        let id = &LeafCert::API.key_id(&self.dir)?;
        let check = client.call(async |mut server| {
            match server.check_key(KeyId { id: id.clone() }).await {
                // A server of 0.4.0 leaves the question open.
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    Ok(tonic::Response::new(KeyStatus::default()))
                }
                response => response,
            }
        });
        let status = check
            .await
            .context("cannot check whether the node was removed")?;
        if status.is_revoked {
            // The pods must stop even if the disk is full.
            removed.send_replace(true);
            write_private(&self.dir.join(REMOVED_MARKER), "")?;
        }
        Ok(status.revocation_revision)
    }

    /// Reads the saved CA bundle.
    fn ca_bundle(&self) -> Result<String> {
        read_text(&LeafCert::API.ca_file(&self.dir))
    }

    /// Creates a client that presents no certificate: an expired one, or one from an earlier CA,
    /// would fail the TLS handshake.
    fn unfiltered_client(&self, urls: Vec<String>) -> Result<FailoverClient> {
        FailoverClient::with_ca(
            urls,
            &ClientTls {
                ca_pem: self.ca_bundle()?.into(),
                identity: None,
            },
        )
    }

    pub(crate) fn epoch_filter(&self) -> Result<EpochFilter> {
        Ok(KnownEpoch::read(&self.dir)?.filter(&self.dir))
    }

    fn client_for(&self, urls: Vec<String>) -> Result<FailoverClient> {
        let client = self.unfiltered_client(urls)?;
        Ok(client.with_epoch_filter(self.epoch_filter()?))
    }

    pub fn client(&self) -> Result<FailoverClient> {
        self.client_for(self.candidate_servers())
    }

    /// Connects to the cluster that the token, or else the saved CA, belongs to.
    pub async fn connect(&self, token: Option<&JoinToken>) -> Result<FailoverClient> {
        let saved_pin = self.ca_bundle().and_then(|pem| CaPin::from_pem(&pem)).ok();
        let urls = [self.seed_servers.clone(), self.servers()].concat();
        let pin = token
            .map(|token| token.pin)
            .or(saved_pin)
            .context("--token is required: create one with `kontiki token create`")?;
        let mut client = if saved_pin.is_some() {
            self.client_for(urls)?
        } else {
            FailoverClient::with_pin(urls, pin)?
        };
        match client.describe().await {
            // A different CA hash alone is not an error: after a missed CA rotation, the saved CA
            // still verifies the servers.
            Err(error) if saved_pin.is_some_and(|saved_pin| saved_pin != pin) => {
                return Err(error.context(format!(
                    "{} belongs to another cluster: remove it first",
                    self.dir.display()
                )));
            }
            described => described?,
        };
        Ok(client)
    }

    /// Obtains a certificate. Without a token, the key must already be registered with the cluster.
    pub async fn enroll(&self, token: Option<&JoinToken>) -> Result<()> {
        let mut client = self.connect(token).await?;
        create_private_dir(&self.dir)?;
        let (_, cluster) = client.describe().await?;
        self.request_certificate(&mut client, token).await?;
        // The seed server may be in a later epoch than the saved servers, which are tried first.
        if cluster.ready {
            self.save_servers(&cluster)?;
        }
        self.refresh(&mut client).await
    }

    async fn request_certificate(
        &self,
        client: &mut FailoverClient,
        token: Option<&JoinToken>,
    ) -> Result<()> {
        let files = LeafCert::API.files(&self.dir);
        let is_key_revoked = AtomicBool::new(false);
        let certify = async |client: &mut FailoverClient| {
            let key = load_or_generate_key(&files.key)?;
            let request = &CertifyRequest {
                role: self.role.to_string(),
                request: SigningRequest::encode(&self.name, self.address, &key)?,
                token: token.map(JoinToken::to_string).unwrap_or_default(),
            };
            client
                .call(async |mut server| {
                    server.certify(request.clone()).await.inspect_err(|status| {
                        let is_revoked = status.code() == tonic::Code::FailedPrecondition;
                        is_key_revoked.store(is_revoked, Ordering::Relaxed);
                    })
                })
                .await
        };
        let signed = match certify(client).await {
            // The token is valid, so this machine was removed and now joins again.
            Err(_) if is_key_revoked.load(Ordering::Relaxed) => {
                LeafCert::API.discard_key(&self.dir)?;
                certify(client).await?
            }
            signed => signed?,
        };
        // Write the CA bundle last. If that fails, the old bundle makes the next refresh request a
        // certificate again.
        write_private(&files.cert, &signed.certificate)?;
        write_private(&LeafCert::API.ca_file(&self.dir), &signed.authority)?;
        remove_if_exists(&self.dir.join(REMOVED_MARKER))?;
        *client = self.client()?;
        Ok(())
    }

    /// Saves the epoch and the server list of a server that is ready.
    fn save_servers(&self, cluster: &Description) -> Result<()> {
        let servers = server_urls(cluster);
        let mut known = KnownEpoch::read(&self.dir)?;
        if let Some(epoch) = cluster.epoch.as_ref().filter(|e| e.number > known.number) {
            known.advance(epoch, self.servers(), &servers);
            known.write(&self.dir)?;
        }
        if servers != self.servers() {
            write_private(&self.dir.join(SERVERS_FILE), &servers.join("\n"))?;
        }
        Ok(())
    }

    /// Gives `client` the saved servers and epoch. It keeps its connections.
    fn update_client(&self, client: &mut FailoverClient) -> Result<()> {
        let updated = client.with_servers(self.candidate_servers())?;
        *client = updated.with_epoch_filter(self.epoch_filter()?);
        Ok(())
    }

    /// Updates the server list, and renews the certificate if it is due by the server's clock or
    /// the CAs have changed.
    pub async fn refresh(&self, client: &mut FailoverClient) -> Result<()> {
        let cluster = self.describe(client).await?;
        self.apply(client, &cluster).await
    }

    async fn describe(&self, client: &mut FailoverClient) -> Result<Description> {
        self.update_client(client)?;
        Ok(client.describe().await?.1)
    }

    async fn apply(&self, client: &mut FailoverClient, cluster: &Description) -> Result<()> {
        // A server that is not ready may have a stale member list.
        if cluster.ready {
            self.save_servers(cluster)?;
            self.update_client(client)?;
        }
        if self.role == Role::Agent
            && cluster.ready
            && !self.revoked_keys().iter().eq(&cluster.revoked_keys)
        {
            write_private(
                &self.dir.join(REVOKED_KEYS_FILE),
                &cluster.revoked_keys.join("\n"),
            )?;
        }
        let is_valid = |cert: Certificate| {
            !cert.needs_renewal(cluster.now, cluster.lifetime)
                && self
                    .address
                    .is_none_or(|ip| cert.names.contains(&ip.to_string()))
        };
        let rotated = cluster.ready && cluster.authority != self.ca_bundle()?;
        if rotated || !Certificate::read(&LeafCert::API.files(&self.dir).cert).is_some_and(is_valid)
        {
            self.request_certificate(client, None)
                .await
                .context("cannot renew the certificate")?;
        }
        Ok(())
    }

    /// Returns the API client configuration from the current files.
    pub fn api_config(&self) -> Result<ApiConfig> {
        let ca = LeafCert::API.ca_file(&self.dir);
        let files = LeafCert::API.files(&self.dir);
        Ok(ApiConfig {
            endpoints: self.servers(),
            ca_pem: read_file(&ca)?,
            cert_pem: read_file(&files.cert)?,
            key_pem: read_file(&files.key)?,
            transport: None,
        })
    }

    /// Tells the servers that were lost before a recovery, and have returned, that they must stop.
    async fn notify_lost_servers(&self) -> Result<()> {
        let known = KnownEpoch::read(&self.dir)?;
        let epoch = &known.to_message();
        let notify = async |url: &String| {
            let mut client = self.unfiltered_client(vec![url.clone()]).ok()?;
            let notified = client.call(async |mut server| server.supersede(epoch.clone()).await);
            // Lost servers are expected to be down.
            notified.await.ok().map(|_| url.clone())
        };
        let notified = join_all(known.lost_servers.iter().map(notify)).await;
        let notified: Vec<String> = notified.into_iter().flatten().collect();
        let mut latest = KnownEpoch::read(&self.dir)?;
        if notified.is_empty() || latest.number != known.number {
            return Ok(());
        }
        latest.lost_servers.retain(|url| !notified.contains(url));
        latest.write(&self.dir)
    }

    pub async fn keep_notifying_lost_servers(&self) -> Infallible {
        loop {
            if let Err(error) = self.notify_lost_servers().await {
                tracing::warn!("cannot notify the servers from before a recovery: {error:#}");
            }
            tokio::time::sleep(LOST_SERVERS_INTERVAL).await;
        }
    }

    /// Runs in an agent. Refreshes periodically, publishes changes to the API clients of this process
    /// and to `revoked_keys`, sets `removed` when the node is removed, and passes each description
    /// of the cluster to `observe`. Returns only if it cannot start.
    pub async fn run(
        &self,
        clients: &watch::Sender<Arc<ApiConfig>>,
        revoked_keys: &RevokedKeys,
        removed: &watch::Sender<bool>,
        observe: impl Fn(&Description),
    ) -> Result<()> {
        let mut client = self.client()?;
        let mut last_error = None;
        let mut checked_revision = 0;
        loop {
            let refresh = async {
                let cluster = self.describe(&mut client).await?;
                observe(&cluster);
                let mut checked = Ok(());
                if cluster.revocation_revision != checked_revision {
                    let revision = self.check_removal(&mut client, removed).await;
                    checked = revision.map(|revision| checked_revision = revision);
                }
                self.apply(&mut client, &cluster).await.and(checked)
            };
            let error_message = refresh.await.err().map(|error| format!("{error:#}"));
            if let Some(error_message) = error_message
                .as_ref()
                .filter(|_| error_message != last_error)
            {
                tracing::warn!("{error_message}");
            }
            last_error = error_message;
            revoked_keys.set(self.revoked_keys());
            if let Ok(config) = self.api_config() {
                publish_config(clients, config);
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}

/// Publishes `config` if it differs from the current one, which makes the API clients reconnect.
pub fn publish_config(clients: &watch::Sender<Arc<ApiConfig>>, config: ApiConfig) {
    let previous = clients.borrow().clone();
    if previous.endpoints != config.endpoints || !same_credentials(&previous, &config) {
        tracing::info!(
            servers = ?config.endpoints,
            renewed = !same_credentials(&previous, &config),
            "API servers or client credentials changed; reconnecting"
        );
        clients.send_replace(Arc::new(config));
    }
}

pub fn same_credentials(a: &ApiConfig, b: &ApiConfig) -> bool {
    (&a.ca_pem, &a.cert_pem, &a.key_pem) == (&b.ca_pem, &b.cert_pem, &b.key_pem)
}
