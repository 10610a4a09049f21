//! The epoch of an installed cluster, which each recovery and each restore raises.
//!
//! A recovered cluster keeps the CA by which clients verify servers, so only the epoch tells it from
//! the cluster that it supersedes. The epoch is part of the cluster token, because that is replaced
//! at the same moment, is passed to every server that joins, and is kept by every version.

use std::fmt;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kontiki_proto::machine as pb;
use ring::{hkdf, hmac};

use super::ca::{CaKind, CaSet};
use super::certificate::{format_time, random_bytes};

const RECOVERED: &str = "-recovered-";
const RESTORED: &str = "-restored-";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Epoch {
    /// 0 for a cluster that has never been recovered or restored.
    pub(crate) number: u64,
    /// Whether `--recover` began the epoch.
    pub(crate) is_recovery: bool,
}

fn mac_key(cas: &CaSet) -> Result<hmac::Key> {
    let secret =
        hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(cas.key(CaKind::Api)?.serialized_der());
    Ok(secret
        .expand(&[b"kontiki epochs 1"], hmac::HMAC_SHA256)
        .expect("one block is within HKDF's output limit")
        .into())
}

impl Epoch {
    /// Returns the epoch of a cluster that is created at `now` from data of the epoch `previous`.
    /// Two restores of one snapshot know nothing of each other, so the time orders those.
    pub fn after(previous: u64, now: i64, is_recovery: bool) -> Self {
        let now = u64::try_from(now).unwrap_or(0);
        Self {
            number: now.max(previous.saturating_add(1)),
            is_recovery,
        }
    }

    /// Generates the token of a new cluster in this epoch.
    pub fn new_cluster_token(self) -> Result<String> {
        let token = format!("kontiki-{:016x}", u64::from_be_bytes(random_bytes()?));
        Ok(match self.number {
            0 => token,
            number if self.is_recovery => format!("{token}{RECOVERED}{number}"),
            number => format!("{token}{RESTORED}{number}"),
        })
    }

    pub(crate) fn of_cluster_token(token: &str) -> Self {
        let parse = |separator| {
            Some(Self {
                number: token.split_once(separator)?.1.parse().ok()?,
                is_recovery: separator == RECOVERED,
            })
        };
        parse(RECOVERED)
            .or_else(|| parse(RESTORED))
            .unwrap_or_default()
    }

    /// Returns the epoch for clients. Only a recovery comes with a proof that stops the earlier
    /// servers: a restore may be a rehearsal, beside a cluster that must keep running.
    pub(crate) fn to_message(self, cas: &CaSet) -> Result<pb::Epoch> {
        let mut recovery_proof = String::new();
        if self.is_recovery {
            let mac = hmac::sign(&mac_key(cas)?, &self.number.to_be_bytes());
            recovery_proof = URL_SAFE_NO_PAD.encode(mac);
        }
        Ok(pb::Epoch {
            number: self.number,
            recovery_proof,
        })
    }

    /// Fails unless a server with the key of this cluster's CA has created the message's proof.
    pub(crate) fn verify_recovery(message: &pb::Epoch, cas: &CaSet) -> Result<()> {
        let mac = URL_SAFE_NO_PAD.decode(&message.recovery_proof)?;
        ensure!(
            hmac::verify(&mac_key(cas)?, &message.number.to_be_bytes(), &mac).is_ok(),
            "the proof of the recovery is not from this cluster"
        );
        Ok(())
    }
}

/// Formats an epoch's number as the time at which it began.
pub(crate) struct EpochTime(pub(crate) u64);

impl fmt::Display for EpochTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_time(i64::try_from(self.0).unwrap_or(i64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_rises_even_if_the_clock_is_behind() {
        assert_eq!(Epoch::after(0, 1_000, true).number, 1_000);
        assert_eq!(Epoch::after(5_000, 1_000, true).number, 5_001);
    }

    #[test]
    fn cluster_token_holds_the_epoch() {
        let restored = Epoch::after(0, 7, false);
        for epoch in [Epoch::default(), restored, Epoch::after(7, 7, true)] {
            let token = epoch.new_cluster_token().unwrap();
            assert_eq!(Epoch::of_cluster_token(&token), epoch, "{token}");
        }
    }

    #[test]
    fn only_a_recovery_of_the_same_cluster_has_a_valid_proof() {
        let [cas, other_cas] = [(); 2].map(|()| CaSet::generate().unwrap());
        let recovery = Epoch::after(0, 7, true).to_message(&cas).unwrap();
        Epoch::verify_recovery(&recovery, &cas).unwrap();
        assert!(Epoch::verify_recovery(&recovery, &other_cas).is_err());
        let restore = Epoch::after(0, 7, false).to_message(&cas).unwrap();
        let raised = pb::Epoch {
            number: 8,
            ..recovery
        };
        for message in [restore, raised] {
            assert!(Epoch::verify_recovery(&message, &cas).is_err());
        }
    }
}
