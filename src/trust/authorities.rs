//! The authorities of an installed cluster. Every server has all of them, so it signs its own certificates without asking anybody.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, PublicKeyData};
use serde::{Deserialize, Serialize};

use super::certificate::{private_dir, random, text};
use super::step::{Phase, Step};
use crate::pki::{Subject, ca_params, leaf_params, write_private};

/// The file that has all of them.
const WHOLE: &str = "authorities.json";
/// Who has missed more rotations than this does not know the servers any more. Verifiers follow few links.
const BRIDGES: usize = 4;

/// Whom an authority vouches for. A port believes those alone that have business there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ca {
    /// API servers, and people.
    Api,
    /// Nodes.
    Node,
    /// The store's members among themselves.
    Peer,
    /// The store's client port and its clients.
    Store,
}

const ALL: [Ca; 4] = [Ca::Api, Ca::Node, Ca::Peer, Ca::Store];

impl Ca {
    fn name(self) -> &'static str {
        match self {
            Self::Api => "ca",
            Self::Node => "node-ca",
            Self::Peer => "peer-ca",
            Self::Store => "store-ca",
        }
    }

    /// The file of its certificate.
    pub(crate) fn cert(self) -> String {
        format!("{}.crt", self.name())
    }

    /// The file of its key.
    pub(crate) fn key(self) -> String {
        format!("{}.key", self.name())
    }
}

/// One authority, with what a rotation adds to it. All in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Authority {
    signer: Pair,
    /// Is believed, and will sign after the next step.
    coming: Option<Pair>,
    /// The certificate of the one that signed before: believed until the next step.
    going: Option<String>,
    /// For as long: the signer as that one has signed it. Whoever has a copy of the old certificate alone has time to replace it.
    #[serde(default)]
    bridge: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Pair {
    cert: String,
    key: String,
}

/// Each generation has a name of its own, by which verifiers find it.
fn params(ca: Ca, generation: u64) -> Result<CertificateParams> {
    let mut params = ca_params()?;
    params.distinguished_name.push(DnType::CommonName, format!("kontiki-{}-{generation}", ca.name()));
    Ok(params)
}

impl Pair {
    fn generate(ca: Ca, generation: u64) -> Result<Self> {
        let key = KeyPair::generate()?;
        Ok(Self { cert: params(ca, generation)?.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }
}

/// All authorities of a cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Authorities {
    /// How far rotations have come.
    pub(crate) step: Step,
    /// In the order of [`ALL`].
    each: [Authority; 4],
    /// The API's authority as the one before it has signed it, then that one as its own predecessor has. Servers show them, so whoever knows
    /// only an earlier authority still knows the servers: a node that was off, a pod that has read its file once.
    bridges: Vec<String>,
}

impl Authorities {
    /// Those of a new cluster.
    pub(crate) fn generate() -> Result<Self> {
        let new = |ca| anyhow::Ok(Authority { signer: Pair::generate(ca, 0)?, coming: None, going: None, bridge: None });
        Ok(Self { step: Step::default(), each: [new(Ca::Api)?, new(Ca::Node)?, new(Ca::Peer)?, new(Ca::Store)?], bridges: Vec::new() })
    }

    /// The same, but for one that nobody has known.
    pub(crate) fn with_new(mut self, ca: Ca) -> Result<Self> {
        self.each[ca as usize] = Authority { signer: Pair::generate(ca, self.step.generation())?, coming: None, going: None, bridge: None };
        Ok(self)
    }

    /// After the next step of a rotation. Whoever is at this one and whoever is at that one believe each other.
    pub(crate) fn next(&self) -> Result<Self> {
        let mut next = Self { step: self.step.next(), ..self.clone() };
        let generation = next.step.generation();
        for (ca, authority) in ALL.into_iter().zip(&mut next.each) {
            match next.step.phase() {
                Phase::Introduced => authority.coming = Some(Pair::generate(ca, generation + 1)?),
                Phase::Signing => {
                    let Some(new) = authority.coming.take() else { continue };
                    let mut bridge = params(ca, generation)?;
                    bridge.use_authority_key_identifier_extension = true;
                    authority.bridge = Some(bridge.signed_by(&KeyPair::from_pem(&new.key)?, &self.issuer(ca)?)?.pem());
                    authority.going = Some(std::mem::replace(&mut authority.signer, new).cert);
                }
                Phase::Settled => (authority.going, authority.bridge) = (None, None),
            }
        }
        if let Some(bridge) = next.each[Ca::Api as usize].bridge.take() {
            next.bridges.insert(0, bridge);
            next.bridges.truncate(BRIDGES);
        }
        Ok(next)
    }

    /// From what [`Self::to_json`] gave elsewhere.
    pub(crate) fn from_json(json: &[u8]) -> Result<Self> {
        let all: Self = serde_json::from_slice(json).context("the authorities cannot be read")?;
        ALL.into_iter().try_for_each(|ca| all.issuer(ca).map(drop))?;
        Ok(all)
    }

    pub(crate) fn to_json(&self) -> Result<String> {
        Ok(serde_json::to_string(self)?)
    }

    pub(crate) fn read(dir: &Path) -> Result<Self> {
        Self::from_json(text(&dir.join(WHOLE))?.as_bytes())
    }

    /// Writes what differs. The first file is the one that counts: the others are made from it, for those who need PEM.
    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        private_dir(dir)?;
        let parts = ALL.into_iter().flat_map(|ca| [(ca.cert(), self.believed(ca)), (ca.key(), self.each[ca as usize].signer.key.clone())]);
        for (name, now) in [(WHOLE.to_owned(), self.to_json()?)].into_iter().chain(parts) {
            if text(&dir.join(&name)).ok().as_ref() != Some(&now) {
                write_private(&dir.join(name), &now)?;
            }
        }
        Ok(())
    }

    /// The certificate of the one that signs.
    pub(crate) fn cert(&self, ca: Ca) -> &str {
        &self.each[ca as usize].signer.cert
    }

    /// That one, and another while it is being replaced.
    pub(crate) fn believed(&self, ca: Ca) -> String {
        let Authority { signer, coming, going, .. } = &self.each[ca as usize];
        [&signer.cert].into_iter().chain(coming.as_ref().map(|pair| &pair.cert)).chain(going).map(String::as_str).collect()
    }

    /// What a server shows behind its own certificate.
    pub(crate) fn chain(&self, ca: Ca) -> String {
        let bridges = self.bridges.iter().filter(|_| ca == Ca::Api).chain(&self.each[ca as usize].bridge);
        bridges.map(String::as_str).chain([self.cert(ca)]).collect()
    }

    pub(super) fn key(&self, ca: Ca) -> Result<KeyPair> {
        KeyPair::from_pem(&self.each[ca as usize].signer.key).with_context(|| format!("{} is not a key", ca.key()))
    }

    fn issuer(&self, ca: Ca) -> Result<Issuer<'static, KeyPair>> {
        Issuer::from_ca_cert_pem(self.cert(ca), self.key(ca)?).with_context(|| format!("{} is not a certificate authority", ca.cert()))
    }

    /// A certificate for `lifetime` seconds from `now`, and as many before: a machine whose clock is behind believes it, too.
    pub(crate) fn sign(&self, ca: Ca, subject: &Subject, key: &impl PublicKeyData, now: i64, lifetime: i64) -> Result<String> {
        let mut params = leaf_params(subject)?;
        let at = |seconds: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs());
        (params.not_before, params.not_after) = (at(now - lifetime), at(now + lifetime));
        // By default it is made of the key, which stays.
        params.serial_number = Some(random::<16>()?.to_vec().into());
        Ok(params.signed_by(key, &self.issuer(ca)?)?.pem())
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

    /// Whether who is at `judge` believes a machine that is at `shower`: as a server, and as a client.
    fn believes(judge: &Authorities, shower: &Authorities, ca: Ca) -> [bool; 2] {
        let subject = Subject { user: "s".into(), groups: Vec::new(), names: vec!["s".into()] };
        let shown = shower.sign(ca, &subject, &KeyPair::generate().unwrap(), NOW.into(), 1).unwrap() + &shower.chain(ca);
        let shown: Vec<_> = CertificateDer::pem_slice_iter(shown.as_bytes()).map(Result::unwrap).collect();
        let trusted = Trusted::from_pem(judge.believed(ca).as_bytes(), Arc::new(rustls::crypto::ring::default_provider())).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW.into()));
        [
            trusted.servers().unwrap().verify_server_cert(&shown[0], &shown[1..], &"s".try_into().unwrap(), &[], now).is_ok(),
            trusted.clients(true).unwrap().verify_client_cert(&shown[0], &shown[1..], now).is_ok(),
        ]
    }

    fn steps(first: Authorities, count: usize) -> Vec<Authorities> {
        std::iter::successors(Some(first), |all| Some(all.next().unwrap())).take(count + 1).collect()
    }

    #[test]
    fn neighbours_believe_each_other_and_nobody_believes_the_past() {
        let at = steps(Authorities::generate().unwrap(), 3 * (BRIDGES + 1));
        for ca in ALL {
            assert!(at.windows(2).all(|two| believes(&two[0], &two[1], ca) == [true; 2] && believes(&two[1], &two[0], ca) == [true; 2]));
            assert!(
                believes(&at[0], &at[2], ca)[0] && believes(&at[2], &at[0], ca)[1],
                "{ca:?}: a copy of before works until the last step"
            );
            assert_eq!(believes(&at[3], &at[1], ca), [false; 2], "{ca:?}");
            assert_eq!(believes(&at[0], &at[3 * BRIDGES], ca)[0], ca == Ca::Api, "{ca:?}");
        }
        assert!(!believes(&at[0], &at[3 * (BRIDGES + 1)], Ca::Api)[0]);
        assert!(!at[2].to_json().unwrap().contains(at[0].each[0].signer.key.lines().nth(1).unwrap()), "the old key is gone");
    }

    #[test]
    fn a_cluster_that_is_restored_in_the_middle_ends_the_rotation() {
        let before = Authorities::generate().unwrap().next().unwrap();
        let at = steps(before.clone().with_new(Ca::Peer).unwrap(), 2);
        assert_eq!(believes(&at[2], &at[0], Ca::Peer), [true; 2]);
        assert_eq!(believes(&at[2], &before.next().unwrap(), Ca::Peer), [false; 2]);
    }

    #[test]
    fn files_that_a_crash_has_left_behind_are_made_again() {
        let (dir, at) = (tempfile::tempdir().unwrap(), steps(Authorities::generate().unwrap(), 2));
        at[1].write(dir.path()).unwrap();
        write_private(&dir.path().join(WHOLE), &at[2].to_json().unwrap()).unwrap();
        Authorities::read(dir.path()).unwrap().write(dir.path()).unwrap();
        assert_eq!(text(&dir.path().join("ca.crt")).unwrap(), [at[2].cert(Ca::Api), at[1].cert(Ca::Api)].concat());
    }
}
