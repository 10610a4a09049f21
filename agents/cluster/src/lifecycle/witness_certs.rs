//! The certificates of a witness that has no CA keys, which the servers sign for it.
//!
//! As with a node, its keys identify it, so an expired certificate can be renewed. Its certificate
//! for the API has no privileges, and cannot pose as an API server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::client::ClientTls;
use kontiki_proto::machine::{WitnessCertificates, WitnessRequest};
use kontiki_proto::revocation::key_id;
use rcgen::{KeyPair, PublicKeyData as _};
use tokio::time::sleep;

use super::installed::InstalledServer;
use super::records::Records;
use crate::client::machines::FailoverClient;
use crate::host::files::{read_file, read_text, write_private};
use crate::pki::ca::CaKind;
use crate::pki::certificate::{Certificate, SigningRequest, load_or_generate_key, unix_now};
use crate::pki::leaf::LeafCert;
use crate::pki::profile::{MASTERS_GROUP, Subject, WITNESS_USER_PREFIX, WITNESSES_GROUP};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a request. The server may be a rotation step ahead or behind for a moment.
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);

/// The private keys of a witness, in the order of [`LeafCert::WITNESS`].
pub struct WitnessKeys(Vec<KeyPair>);

impl WitnessKeys {
    pub fn generate() -> Result<Self> {
        let keys = LeafCert::WITNESS.iter().map(|_| KeyPair::generate());
        Ok(Self(keys.collect::<Result<_, _>>()?))
    }

    fn read(dir: &Path) -> Result<Self> {
        let keys = LeafCert::WITNESS.map(|leaf| load_or_generate_key(&leaf.files(dir).key));
        keys.into_iter().collect::<Result<_>>().map(Self)
    }

    pub fn request(&self, name: &str, names: Vec<String>) -> Result<WitnessRequest> {
        let requests = self
            .0
            .iter()
            .map(|key| SigningRequest::encode(name, None, key));
        Ok(WitnessRequest {
            requests: requests.collect::<Result<_>>()?,
            names,
        })
    }

    /// Writes the keys of a new witness, and their certificates.
    pub fn write(&self, dir: &Path, certificates: &WitnessCertificates) -> Result<()> {
        for (leaf, key) in LeafCert::WITNESS.iter().zip(&self.0) {
            write_private(&leaf.files(dir).key, &key.serialize_pem())?;
        }
        write_certificates(dir, certificates)
    }
}

fn write_certificates(dir: &Path, certificates: &WitnessCertificates) -> Result<()> {
    ensure!(
        certificates.chains.len() == LeafCert::WITNESS.len(),
        "the server has not signed all certificates"
    );
    let mut chains = LeafCert::WITNESS.iter().zip(&certificates.chains);
    chains.try_for_each(|(leaf, chain)| write_private(&leaf.files(dir).cert, chain))
}

/// A witness's request whose signatures have been verified.
pub(super) struct VerifiedRequest {
    csrs: Vec<SigningRequest>,
    names: Vec<String>,
}

impl VerifiedRequest {
    pub(super) fn parse(request: WitnessRequest) -> Result<Self> {
        ensure!(
            request.requests.len() == LeafCert::WITNESS.len(),
            "a witness needs {} certificates",
            LeafCert::WITNESS.len()
        );
        let csrs = request
            .requests
            .iter()
            .map(|pem| SigningRequest::parse(pem));
        Ok(Self {
            csrs: csrs.collect::<Result<_>>()?,
            names: request.names,
        })
    }

    /// Returns the name of the witness that has these keys. Works without a quorum.
    pub(super) async fn find_member(&self, records: &Records) -> Result<Option<String>> {
        let keys = self
            .csrs
            .iter()
            .map(|csr| key_id(&csr.key.subject_public_key_info()));
        let keys = Vec::from_iter(keys);
        let mut members = records.servers().await?.into_iter();
        let witness = members.find(|member| member.api.is_none() && member.keys.starts_with(&keys));
        Ok(witness.map(|witness| witness.name))
    }

    pub(super) fn sign(
        &self,
        installed: &InstalledServer,
        name: &str,
    ) -> Result<WitnessCertificates> {
        let cas = installed.cas();
        let sign = |(leaf, csr): (&LeafCert, &SigningRequest)| {
            let ca = leaf.issuer();
            let subject = match ca {
                CaKind::Api => Subject {
                    user: format!("{WITNESS_USER_PREFIX}{name}"),
                    groups: vec![WITNESSES_GROUP.into()],
                    names: Vec::new(),
                },
                _ => Subject {
                    user: format!("kontiki:{name}"),
                    groups: vec![MASTERS_GROUP.into()],
                    names: self.names.clone(),
                },
            };
            Ok(cas.sign(ca, &subject, &csr.key, unix_now(), installed.lifetime)? + &cas.chain(ca))
        };
        let chains = LeafCert::WITNESS.iter().zip(&self.csrs).map(sign);
        Ok(WitnessCertificates {
            chains: chains.collect::<Result<_>>()?,
        })
    }
}

/// Has one of the servers at `urls` sign new certificates. That succeeds only for a member.
pub async fn renew(installed: &InstalledServer, urls: Vec<String>) -> Result<()> {
    let request = &WitnessKeys::read(&installed.dir)?.request(&installed.name, installed.sans())?;
    // An expired certificate would fail the TLS handshake.
    let tls = ClientTls {
        ca_pem: read_file(&LeafCert::API.ca_file(&installed.dir))?,
        identity: None,
    };
    let certificates = FailoverClient::with_ca(urls, &tls)?
        .call(async |mut server| server.certify_witness(request.clone()).await)
        .await?;
    write_certificates(&installed.dir, &certificates)
}

fn is_current(installed: &InstalledServer, leaf: LeafCert) -> bool {
    let path = leaf.files(&installed.dir).cert;
    let names = if leaf == LeafCert::API {
        Vec::new()
    } else {
        installed.sans()
    };
    let chain = installed.cas().chain(leaf.issuer());
    read_text(&path).is_ok_and(|pem| pem.ends_with(&chain))
        && Certificate::read(&path).is_some_and(|current| {
            !current.needs_renewal(unix_now(), current.lifetime) && current.names.iter().eq(&names)
        })
}

/// Keeps the certificates renewed while this member has no CA keys. Never returns.
pub async fn run(records: &Records, installed: &InstalledServer) {
    let mut last_error = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let cas = installed.cas();
        if cas.has_keys() {
            continue;
        }
        if LeafCert::WITNESS
            .iter()
            .all(|leaf| is_current(installed, *leaf))
        {
            installed.active_step.send_replace(cas.step);
            continue;
        }
        let renewed = async {
            // The servers recognize a new witness once it has registered its keys.
            let members = records.servers().await?;
            if members.iter().all(|member| member.name != installed.name) {
                return Ok(());
            }
            let urls = installed.api_urls(records).await?;
            renew(installed, urls)
                .await
                .context("cannot renew this witness's certificates")
        };
        let error = renewed.await.err().map(|error| format!("{error:#}"));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("{error}");
        }
        last_error = error;
        sleep(REQUEST_INTERVAL).await;
    }
}
