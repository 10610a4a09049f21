//! The folder of a node or a person: a key, a certificate that the servers renew, and where the servers were last.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_client::ApiConfig;
use kontiki_proto::client::ClientTls;
use kontiki_proto::machine::CertifyRequest;
use tokio::sync::watch;

use super::directory::{Directory, urls};
use super::installed::Leaf;
use crate::pki::write_private;
use crate::store::read;
use crate::trust::certificate::{Certificate, SigningRequest, own_key, private_dir, text};
use crate::trust::pin::Pin;
use crate::trust::token::{Role, Token};

/// The file with the servers' URLs, one on a line.
const SERVERS: &str = "servers";
/// How often an agent asks where the servers are. The answer costs no consensus.
const LOOK: Duration = Duration::from_secs(5);

/// Somebody who holds a certificate of an installed cluster.
pub(crate) struct Holder {
    pub(crate) dir: PathBuf,
    pub(crate) role: Role,
    pub(crate) name: String,
    /// Where it serves.
    pub(crate) address: Option<IpAddr>,
    /// Servers that it was told of. They are asked, too: a name may lead to a restored cluster.
    pub(crate) seeds: Vec<String>,
}

impl Holder {
    /// The servers as they were last.
    pub(crate) fn servers(&self) -> Vec<String> {
        let known: Vec<String> = text(&self.dir.join(SERVERS)).unwrap_or_default().lines().map(str::to_owned).collect();
        if known.is_empty() { self.seeds.clone() } else { known }
    }

    /// Those, and the seeds.
    pub(crate) fn candidates(&self) -> Vec<String> {
        [self.servers(), self.seeds.clone()].concat()
    }

    /// The authorities as they were last.
    fn authority(&self) -> Result<String> {
        text(&Leaf::OWN.authority(&self.dir))
    }

    /// It shows no certificate: one that has expired, or is of an earlier authority, would end the handshake.
    fn directory_at(&self, urls: Vec<String>) -> Result<Directory> {
        Directory::trusting(urls, &ClientTls { ca_pem: self.authority()?.into(), identity: None })
    }

    pub(crate) fn directory(&self) -> Result<Directory> {
        self.directory_at(self.candidates())
    }

    /// Gets a certificate. Without a token, the cluster must know the key.
    pub(crate) async fn enrol(&self, token: Option<&Token>) -> Result<()> {
        let (known, urls) = (self.authority().and_then(|pem| Pin::of(&pem)).ok(), [self.seeds.clone(), self.servers()].concat());
        let pin = token.map(|token| token.pin).or(known).context("--token is needed: `kontiki token create` makes one")?;
        let mut directory = if known.is_some() { self.directory_at(urls)? } else { Directory::pinned(urls, pin)? };
        match directory.describe().await {
            // If it has only missed a rotation, the servers are known all the same.
            Err(error) if known.is_some_and(|known| known != pin) => {
                return Err(error.context(format!("{} belongs to another cluster: remove it first", self.dir.display())));
            }
            described => described?,
        };
        private_dir(&self.dir)?;
        self.certify(&mut directory, token).await?;
        self.refresh(&mut directory).await
    }

    async fn certify(&self, directory: &mut Directory, token: Option<&Token>) -> Result<()> {
        let files = Leaf::OWN.files(&self.dir);
        let request = &CertifyRequest {
            role: self.role.to_string(),
            request: SigningRequest::write(&self.name, self.address, &own_key(&files.key)?)?,
            token: token.map(Token::to_string).unwrap_or_default(),
        };
        let signed = directory.ask(async |mut server| server.certify(request.clone()).await).await?;
        // In this order: with the authorities of before, it asks again.
        write_private(&files.cert, &signed.certificate)?;
        write_private(&Leaf::OWN.authority(&self.dir), &signed.authority)?;
        *directory = self.directory()?;
        Ok(())
    }

    /// Learns where the servers are, and renews the certificate if it is due by their clock, or the authorities have changed.
    pub(crate) async fn refresh(&self, directory: &mut Directory) -> Result<()> {
        let (_, cluster) = directory.describe().await?;
        // One that is not ready may be far behind.
        if cluster.ready && urls(&cluster) != self.servers() {
            write_private(&self.dir.join(SERVERS), &urls(&cluster).join("\n"))?;
            *directory = directory.at(self.candidates())?;
        }
        let good = |have: Certificate| {
            !have.is_due(cluster.now, cluster.lifetime) && self.address.is_none_or(|ip| have.names.contains(&ip.to_string()))
        };
        let rotated = cluster.ready && cluster.authority != self.authority()?;
        if rotated || !Certificate::read(&Leaf::OWN.files(&self.dir).cert).is_some_and(good) {
            self.certify(directory, None).await.context("the certificate was not renewed")?;
        }
        Ok(())
    }

    /// How it reaches the API now.
    pub(crate) fn api(&self) -> Result<ApiConfig> {
        let (ca, files) = (Leaf::OWN.authority(&self.dir), Leaf::OWN.files(&self.dir));
        Ok(ApiConfig {
            endpoints: self.servers(),
            ca_pem: read(&ca)?,
            cert_pem: read(&files.cert)?,
            key_pem: read(&files.key)?,
            transport: None,
        })
    }

    /// Refreshes for ever, and tells the clients of this process.
    pub(crate) async fn keep(&self, clients: &watch::Sender<Arc<ApiConfig>>) -> Result<()> {
        let mut directory = self.directory()?;
        let mut said = None;
        loop {
            let trouble = self.refresh(&mut directory).await.err().map(|error| format!("{error:#}"));
            if let Some(trouble) = trouble.as_ref().filter(|_| trouble != said) {
                tracing::warn!("{trouble}");
            }
            said = trouble;
            if let Ok(now) = self.api() {
                tell(clients, now);
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Hands clients a configuration, if it is another one: they connect anew.
pub(super) fn tell(clients: &watch::Sender<Arc<ApiConfig>>, now: ApiConfig) {
    let before = clients.borrow().clone();
    if before.endpoints != now.endpoints || !same_files(&before, &now) {
        tracing::info!(servers = ?now.endpoints, renewed = !same_files(&before, &now), "servers or certificates have changed");
        clients.send_replace(Arc::new(now));
    }
}

pub(super) fn same_files(a: &ApiConfig, b: &ApiConfig) -> bool {
    (&a.ca_pem, &a.cert_pem, &a.key_pem) == (&b.ca_pem, &b.cert_pem, &b.key_pem)
}
