//! The four CAs of an installed cluster, and their rotation.
//!
//! Every server has all CA keys, so it can sign its own certificates without contacting another
//! machine. So has a witness, unless the cluster encrypts the keys.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_apiserver::ClientIdentity;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, PublicKeyData};
use serde::{Deserialize, Serialize};

use super::certificate::random_bytes;
use super::profile::{Subject, ca_params, leaf_params};
use super::rotation_step::{RotationPhase, RotationStep};
use crate::host::files::{create_private_dir, read_text, remove_if_exists, write_private};

/// The file that holds the whole [`CaSet`].
const STATE_FILE: &str = "authorities.json";
/// A client that has missed more rotations than this can no longer verify the servers. The limit
/// exists because TLS verifiers accept only short chains.
const MAX_CROSS_CERTS: usize = 4;

/// The purpose of a CA. Each listener trusts only the CAs of the clients that need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaKind {
    /// Signs for API servers and `kontiki login` users.
    Api,
    /// Signs for nodes.
    Node,
    /// Signs for Raft peers.
    Peer,
    /// Signs for the store's client port and its clients.
    Store,
}

const ALL_KINDS: [CaKind; 4] = [CaKind::Api, CaKind::Node, CaKind::Peer, CaKind::Store];

impl CaKind {
    fn file_stem(self) -> &'static str {
        match self {
            Self::Api => "ca",
            Self::Node => "node-ca",
            Self::Peer => "peer-ca",
            Self::Store => "store-ca",
        }
    }

    pub fn cert_file(self) -> String {
        format!("{}.crt", self.file_stem())
    }

    pub fn key_file(self) -> String {
        format!("{}.key", self.file_stem())
    }
}

/// One CA, with the additional certificates that exist during a rotation. All values are PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CaState {
    signer: CaKeyPair,
    /// The next CA. It is already trusted, and starts signing at the next step.
    coming: Option<CaKeyPair>,
    /// The certificate of the previous CA, which stays trusted until the next step.
    going: Option<String>,
    /// `signer` cross-signed by the previous CA, kept as long as `going`. It gives clients that
    /// have only the old CA certificate time to replace it.
    bridge: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaKeyPair {
    pub cert: String,
    /// In PKCS #8.
    pub key: String,
}

/// What every server of a migrated cluster needs to know about the old control plane.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Predecessor {
    /// The issuers of service account tokens.
    pub issuers: Vec<String>,
    /// The names and addresses by which clients know the API server.
    pub server_names: Vec<String>,
    /// Whether its nodes ran kubelets that can stay.
    pub has_kubelets: bool,
    /// The value of `--service-node-port-range`, unless it was the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_ports: Option<String>,
    /// `None` once the CAs have been rotated.
    pub front_proxy: Option<FrontProxyCa>,
}

/// The CA by which aggregated API servers recognize the API server, and the name that they expect.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrontProxyCa {
    pub ca: CaKeyPair,
    pub user: String,
}

/// Returns the CA certificate parameters. Each generation has its own common name, because
/// verifiers look up issuers by name.
fn generation_params(ca: CaKind, generation: u64) -> Result<CertificateParams> {
    let mut params = ca_params()?;
    params.distinguished_name.push(
        DnType::CommonName,
        format!("kontiki-{}-{generation}", ca.file_stem()),
    );
    Ok(params)
}

impl CaKeyPair {
    /// Issues a client certificate for a new key.
    fn issue_client(&self, user: &str) -> Result<ClientIdentity> {
        let key = KeyPair::generate()?;
        let params = leaf_params(&Subject {
            user: user.into(),
            groups: Vec::new(),
            names: Vec::new(),
        })?;
        let issuer = Issuer::from_ca_cert_pem(&self.cert, KeyPair::from_pem(&self.key)?)?;
        Ok(ClientIdentity {
            cert_pem: params.signed_by(&key, &issuer)?.pem().into(),
            key_pem: key.serialize_pem().into(),
            ca_pem: self.cert.clone().into(),
        })
    }

    /// Fails unless the certificates that this CA issues name it as their issuer. rcgen cannot
    /// reproduce every subject.
    pub fn check_signing(&self) -> Result<()> {
        let issued = pem::parse(self.issue_client("probe")?.cert_pem)?;
        let own = pem::parse(&self.cert)?;
        let (_, issued) = x509_parser::parse_x509_certificate(issued.contents())?;
        let (_, own) = x509_parser::parse_x509_certificate(own.contents())?;
        ensure!(
            issued.issuer().as_raw() == own.subject().as_raw(),
            "its subject has an attribute more than once"
        );
        Ok(())
    }

    fn generate(ca: CaKind, generation: u64) -> Result<Self> {
        let key = KeyPair::generate()?;
        Ok(Self {
            cert: generation_params(ca, generation)?.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// All CAs of a cluster at one rotation step.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaSet {
    pub step: RotationStep,
    /// In the order of [`ALL_KINDS`].
    each: [CaState; 4],
    /// Cross-signed certificates of the API CA, newest first: each generation signed by its
    /// predecessor.
    ///
    /// Servers present them, so a client that trusts only an earlier CA can still verify the
    /// servers. Examples are a node that was offline, and a pod that read `ca.crt` only once.
    bridges: Vec<String>,
    /// Set in a cluster that was migrated from kubeadm or k3s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
    /// Set if the store holds the keys only encrypted: the step from which on it has never held a
    /// trusted key in plaintext.
    #[serde(
        default,
        rename = "encryptedFrom",
        skip_serializing_if = "Option::is_none"
    )]
    pub encrypted_from: Option<RotationStep>,
}

impl CaSet {
    /// Generates the CAs of a new cluster.
    pub fn generate() -> Result<Self> {
        let new = |ca| {
            anyhow::Ok(CaState {
                signer: CaKeyPair::generate(ca, 0)?,
                coming: None,
                going: None,
                bridge: None,
            })
        };
        Ok(Self {
            step: RotationStep::default(),
            each: [
                new(CaKind::Api)?,
                new(CaKind::Node)?,
                new(CaKind::Peer)?,
                new(CaKind::Store)?,
            ],
            bridges: Vec::new(),
            predecessor: None,
            encrypted_from: None,
        })
    }

    /// Returns false for the result of [`Self::for_store`] in a cluster that encrypts its CA keys.
    pub fn has_keys(&self) -> bool {
        self.each.iter().any(|state| !state.signer.key.is_empty())
    }

    /// Returns what every member may read: no private key, if the cluster encrypts those.
    pub(crate) fn for_store(&self) -> Self {
        let mut cas = self.clone();
        if cas.encrypted_from.is_some() {
            let own = cas.each.iter_mut();
            let own =
                own.flat_map(|state| [&mut state.signer].into_iter().chain(&mut state.coming));
            let front_proxy = cas
                .predecessor
                .iter_mut()
                .flat_map(|old| &mut old.front_proxy);
            own.chain(front_proxy.map(|proxy| &mut proxy.ca))
                .for_each(|pair| pair.key.clear());
        }
        cas
    }

    /// Returns new CAs in place of these, whose keys are lost. They count as a later step, so that
    /// they replace these in the store.
    pub fn with_all_regenerated(mut self) -> Result<Self> {
        self.step = self.step.final_step();
        self.bridges.clear();
        self.encrypted_from = None;
        self.predecessor
            .iter_mut()
            .for_each(|old| old.front_proxy = None);
        ALL_KINDS.into_iter().try_fold(self, Self::with_regenerated)
    }

    /// Returns the CAs of a migrated cluster. `client_ca` is the old CA of clients, if that is not
    /// `server_ca`. It becomes the node CA, which the API server also trusts for clients.
    pub fn inherit(
        server_ca: CaKeyPair,
        client_ca: Option<CaKeyPair>,
        predecessor: Predecessor,
    ) -> Result<Self> {
        let mut cas = Self::generate()?;
        cas.each[CaKind::Api as usize].signer = server_ca;
        if let Some(client_ca) = client_ca {
            cas.each[CaKind::Node as usize].signer = client_ca;
        }
        cas.predecessor = Some(predecessor);
        Ok(cas)
    }

    /// Issues a certificate from the old cluster's front proxy CA, if that is still in use. Its key
    /// exists only in this process's memory.
    pub fn front_proxy_identity(&self) -> Result<Option<ClientIdentity>> {
        let front_proxy = self
            .predecessor
            .iter()
            .find_map(|old| old.front_proxy.as_ref());
        front_proxy
            .map(|FrontProxyCa { ca, user }| ca.issue_client(user))
            .transpose()
    }

    /// Replaces one CA with a new one that has no link to its predecessor.
    pub fn with_regenerated(mut self, ca: CaKind) -> Result<Self> {
        self.each[ca as usize] = CaState {
            signer: CaKeyPair::generate(ca, self.step.generation())?,
            coming: None,
            going: None,
            bridge: None,
        };
        Ok(self)
    }

    /// Returns the CAs after the next rotation step. Machines at adjacent steps trust each other.
    pub(crate) fn next_step(&self) -> Result<Self> {
        let mut next = Self {
            step: self.step.next(),
            ..self.clone()
        };
        let generation = next.step.generation();
        for (ca, state) in ALL_KINDS.into_iter().zip(&mut next.each) {
            match next.step.phase() {
                RotationPhase::Introduced => {
                    state.coming = Some(CaKeyPair::generate(ca, generation + 1)?)
                }
                RotationPhase::Signing => {
                    let Some(new) = state.coming.take() else {
                        continue;
                    };
                    let mut cross_cert = generation_params(ca, generation)?;
                    cross_cert.use_authority_key_identifier_extension = true;
                    state.bridge = Some(
                        cross_cert
                            .signed_by(&KeyPair::from_pem(&new.key)?, &self.issuer(ca)?)?
                            .pem(),
                    );
                    state.going = Some(std::mem::replace(&mut state.signer, new).cert);
                }
                RotationPhase::Settled => (state.going, state.bridge) = (None, None),
            }
        }
        if next.step.phase() == RotationPhase::Signing
            && let Some(predecessor) = &mut next.predecessor
        {
            predecessor.front_proxy = None;
        }
        if let Some(cross_cert) = next.each[CaKind::Api as usize].bridge.take() {
            next.bridges.insert(0, cross_cert);
            next.bridges.truncate(MAX_CROSS_CERTS);
        }
        Ok(next)
    }

    /// Parses and validates the output of [`Self::to_json`].
    pub fn from_json(json: &[u8]) -> Result<Self> {
        let cas: Self = serde_json::from_slice(json).context("cannot parse the CAs")?;
        if cas.has_keys() || cas.encrypted_from.is_none() {
            ALL_KINDS
                .into_iter()
                .try_for_each(|ca| cas.issuer(ca).map(drop))?;
        }
        Ok(cas)
    }

    pub(crate) fn to_json(&self) -> Result<String> {
        Ok(serde_json::to_string(self)?)
    }

    pub fn read(dir: &Path) -> Result<Self> {
        Self::from_json(read_text(&dir.join(STATE_FILE))?.as_bytes())
    }

    /// Writes the files that have changed. [`STATE_FILE`] is written first and is authoritative.
    /// The PEM files are derived from it, for consumers that need that format.
    pub fn write(&self, dir: &Path) -> Result<()> {
        create_private_dir(dir)?;
        let pem_files = ALL_KINDS.into_iter().flat_map(|ca| {
            [
                (ca.cert_file(), self.trust_bundle(ca)),
                (ca.key_file(), self.each[ca as usize].signer.key.clone()),
            ]
        });
        for (name, contents) in [(STATE_FILE.to_owned(), self.to_json()?)]
            .into_iter()
            .chain(pem_files)
        {
            if contents.is_empty() {
                remove_if_exists(&dir.join(name))?;
            } else if read_text(&dir.join(&name)).ok().as_ref() != Some(&contents) {
                write_private(&dir.join(name), &contents)?;
            }
        }
        Ok(())
    }

    /// Returns the certificate of the CA that currently signs.
    pub fn cert(&self, ca: CaKind) -> &str {
        &self.each[ca as usize].signer.cert
    }

    /// Returns the PEM bundle to trust: the signing CA and, during a rotation, the next or the
    /// previous one.
    pub fn trust_bundle(&self, ca: CaKind) -> String {
        let CaState {
            signer,
            coming,
            going,
            ..
        } = &self.each[ca as usize];
        [&signer.cert]
            .into_iter()
            .chain(coming.as_ref().map(|pair| &pair.cert))
            .chain(going)
            .map(String::as_str)
            .collect()
    }

    /// Returns the certificates that a server presents after its leaf certificate.
    pub(crate) fn chain(&self, ca: CaKind) -> String {
        let cross_certs = self
            .bridges
            .iter()
            .filter(|_| ca == CaKind::Api)
            .chain(&self.each[ca as usize].bridge);
        cross_certs
            .map(String::as_str)
            .chain([self.cert(ca)])
            .collect()
    }

    pub(super) fn key(&self, ca: CaKind) -> Result<KeyPair> {
        KeyPair::from_pem(&self.each[ca as usize].signer.key)
            .with_context(|| format!("{} is not a valid private key", ca.key_file()))
    }

    fn issuer(&self, ca: CaKind) -> Result<Issuer<'static, KeyPair>> {
        Issuer::from_ca_cert_pem(self.cert(ca), self.key(ca)?)
            .with_context(|| format!("{} is not a valid CA certificate", ca.cert_file()))
    }

    /// Signs a certificate that is valid from `lifetime` seconds before `now` until `lifetime`
    /// seconds after. Backdating lets a machine whose clock is behind accept it.
    pub(crate) fn sign(
        &self,
        ca: CaKind,
        subject: &Subject,
        key: &impl PublicKeyData,
        now: i64,
        lifetime: i64,
    ) -> Result<String> {
        let mut params = leaf_params(subject)?;
        let timestamp = |seconds: i64| {
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs())
        };
        (params.not_before, params.not_after) =
            (timestamp(now - lifetime), timestamp(now + lifetime));
        // By default the serial number is derived from the key, which does not change on renewal.
        params.serial_number = Some(random_bytes::<16>()?.to_vec().into());
        let certificate = params.signed_by(key, &self.issuer(ca)?)?;
        if subject.groups.len() <= 1 {
            return Ok(certificate.pem());
        }
        let Subject { user, groups, .. } = subject;
        kontiki_apiserver::certificate_with_groups(certificate.der(), user, groups, &self.key(ca)?)
            .map_err(|error| anyhow::anyhow!("cannot sign a certificate for {user}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_proto::trust::Trusted;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, UnixTime};

    use super::*;

    const NOW: u32 = 1_800_000_000;

    /// Returns whether a machine with the CAs `verifier` accepts one with the CAs `presenter`, as a
    /// server and as a client.
    fn accepts(verifier: &CaSet, presenter: &CaSet, ca: CaKind) -> [bool; 2] {
        let subject = Subject {
            user: "s".into(),
            groups: Vec::new(),
            names: vec!["s".into()],
        };
        let presented = presenter
            .sign(ca, &subject, &KeyPair::generate().unwrap(), NOW.into(), 1)
            .unwrap()
            + &presenter.chain(ca);
        let presented: Vec<_> = CertificateDer::pem_slice_iter(presented.as_bytes())
            .map(Result::unwrap)
            .collect();
        let trusted = Trusted::from_pem(
            verifier.trust_bundle(ca).as_bytes(),
            Arc::new(rustls::crypto::ring::default_provider()),
        )
        .unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW.into()));
        [
            trusted
                .servers()
                .unwrap()
                .verify_server_cert(
                    &presented[0],
                    &presented[1..],
                    &"s".try_into().unwrap(),
                    &[],
                    now,
                )
                .is_ok(),
            trusted
                .clients(true)
                .unwrap()
                .verify_client_cert(&presented[0], &presented[1..], now)
                .is_ok(),
        ]
    }

    fn rotation_steps(first: CaSet, count: usize) -> Vec<CaSet> {
        std::iter::successors(Some(first), |cas| Some(cas.next_step().unwrap()))
            .take(count + 1)
            .collect()
    }

    #[test]
    fn adjacent_steps_trust_each_other_and_old_cas_are_rejected() {
        let history = rotation_steps(CaSet::generate().unwrap(), 3 * (MAX_CROSS_CERTS + 1));
        for ca in ALL_KINDS {
            assert!(
                history
                    .windows(2)
                    .all(|pair| accepts(&pair[0], &pair[1], ca) == [true; 2]
                        && accepts(&pair[1], &pair[0], ca) == [true; 2])
            );
            assert!(
                accepts(&history[0], &history[2], ca)[0]
                    && accepts(&history[2], &history[0], ca)[1],
                "{ca:?}: old certificates and CA bundles work until the last step"
            );
            assert_eq!(accepts(&history[3], &history[1], ca), [false; 2], "{ca:?}");
            assert_eq!(
                accepts(&history[0], &history[3 * MAX_CROSS_CERTS], ca)[0],
                ca == CaKind::Api,
                "{ca:?}"
            );
        }
        assert!(
            !accepts(
                &history[0],
                &history[3 * (MAX_CROSS_CERTS + 1)],
                CaKind::Api
            )[0]
        );
        assert!(
            !history[2]
                .to_json()
                .unwrap()
                .contains(history[0].each[0].signer.key.lines().nth(1).unwrap()),
            "the old key is gone"
        );
    }

    #[test]
    fn rotation_completes_after_restore_with_new_peer_ca() {
        let before = CaSet::generate().unwrap().next_step().unwrap();
        let history = rotation_steps(before.clone().with_regenerated(CaKind::Peer).unwrap(), 2);
        assert_eq!(accepts(&history[2], &history[0], CaKind::Peer), [true; 2]);
        assert_eq!(
            accepts(&history[2], &before.next_step().unwrap(), CaKind::Peer),
            [false; 2]
        );
    }

    #[test]
    fn rotation_retires_the_inherited_front_proxy_ca() {
        let old_ca = || CaKeyPair::generate(CaKind::Api, 7).unwrap();
        let predecessor = Predecessor {
            issuers: Vec::new(),
            server_names: Vec::new(),
            has_kubelets: true,
            node_ports: None,
            front_proxy: Some(FrontProxyCa {
                ca: old_ca(),
                user: "proxy".into(),
            }),
        };
        let history = rotation_steps(CaSet::inherit(old_ca(), None, predecessor).unwrap(), 3);
        let in_use = history
            .iter()
            .map(|cas| cas.front_proxy_identity().unwrap().is_some());
        assert!(in_use.eq([true, true, false, false]));
    }

    #[test]
    fn witness_of_a_cluster_with_encrypted_keys_keeps_no_key() {
        let old_ca = || CaKeyPair::generate(CaKind::Api, 7).unwrap();
        let predecessor = Predecessor {
            issuers: Vec::new(),
            server_names: Vec::new(),
            has_kubelets: false,
            node_ports: None,
            front_proxy: Some(FrontProxyCa {
                ca: old_ca(),
                user: "proxy".into(),
            }),
        };
        let mut cas = CaSet::inherit(old_ca(), None, predecessor)
            .unwrap()
            .next_step()
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        let has_key = || {
            let mut files = dir.path().read_dir().unwrap();
            files.any(|file| {
                read_text(&file.unwrap().path())
                    .unwrap()
                    .contains("PRIVATE KEY")
            })
        };
        cas.for_store().write(dir.path()).unwrap();
        assert!(has_key());

        cas.encrypted_from = Some(cas.step.end_of_next_rotation());
        assert_eq!(
            cas.encrypted_from,
            Some(RotationStep(6)),
            "the next CAs are exposed too"
        );
        cas.for_store().write(dir.path()).unwrap();
        assert!(!has_key());
        let read = CaSet::read(dir.path()).unwrap();
        assert_eq!(
            read.trust_bundle(CaKind::Peer),
            cas.trust_bundle(CaKind::Peer)
        );
        assert!(read.with_all_regenerated().unwrap().next_step().is_ok());
    }

    #[test]
    fn write_regenerates_stale_pem_files_after_crash() {
        let dir = tempfile::tempdir().unwrap();
        let history = rotation_steps(CaSet::generate().unwrap(), 2);
        history[1].write(dir.path()).unwrap();
        write_private(&dir.path().join(STATE_FILE), &history[2].to_json().unwrap()).unwrap();
        CaSet::read(dir.path()).unwrap().write(dir.path()).unwrap();
        assert_eq!(
            read_text(&dir.path().join("ca.crt")).unwrap(),
            [history[2].cert(CaKind::Api), history[1].cert(CaKind::Api)].concat()
        );
    }
}
