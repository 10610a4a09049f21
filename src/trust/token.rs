//! Tokens: `ROLE.` and, in base64, the hash of the API's authority, the token's end, an id, and a MAC over all that.
//!
//! The MAC's key is derived from the authority's, so tokens can be made before the cluster runs, and only revoked ones are stored.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::ValueEnum;
use ring::{hkdf, hmac};

use super::authorities::{Authorities, Ca};
use super::certificate::{date, random};
use super::pin::Pin;

/// As what a token lets somebody in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// A server or a witness: it gets the cluster's authorities. Good for the other roles, too
    Server,
    /// A node
    Agent,
    /// A person who may do everything
    Admin,
}

impl Role {
    pub(crate) fn named(name: &str) -> Option<Self> {
        <Self as ValueEnum>::from_str(name, false).ok()
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// A token, genuine or not.
#[derive(Clone)]
pub(crate) struct Token {
    role: Role,
    pub(crate) pin: Pin,
    expires: i64,
    pub(crate) id: u64,
    mac: [u8; 32],
}

fn mac_key(authorities: &Authorities) -> Result<hmac::Key> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(authorities.key(Ca::Api)?.serialized_der());
    Ok(secret.expand(&[b"kontiki tokens 1"], hmac::HMAC_SHA256).expect("one block is not too long").into())
}

impl Token {
    pub(crate) fn new(authorities: &Authorities, role: Role, expires: i64) -> Result<Self> {
        let token = Self { role, pin: Pin::of(authorities.cert(Ca::Api))?, expires, id: u64::from_be_bytes(random()?), mac: [0; 32] };
        Ok(Self { mac: hmac::sign(&mac_key(authorities)?, &token.signed()).as_ref().try_into()?, ..token })
    }

    fn claims(&self) -> Vec<u8> {
        [&self.pin.0[..], &self.expires.to_be_bytes(), &self.id.to_be_bytes()].concat()
    }

    fn signed(&self) -> Vec<u8> {
        [self.claims(), self.role.to_string().into_bytes()].concat()
    }

    /// Refuses one that this cluster has not made.
    pub(crate) fn verify(&self, authorities: &Authorities) -> Result<()> {
        ensure!(hmac::verify(&mac_key(authorities)?, &self.signed(), &self.mac).is_ok(), "the token is not one of this cluster");
        Ok(())
    }

    /// Refuses one that does not let its bearer in as `role` now.
    pub(crate) fn admits(&self, authorities: &Authorities, role: Role, now: i64) -> Result<()> {
        self.verify(authorities)?;
        ensure!(self.role == role || self.role == Role::Server, "the token is for the role {}, not {role}", self.role);
        ensure!(now < self.expires, "the token ended at {}", date(self.expires));
        Ok(())
    }

    /// The command that uses it.
    pub(crate) fn command(&self, server: impl fmt::Display) -> String {
        match self.role {
            Role::Server | Role::Agent => format!("kontiki {} install --join {server} --token {self}", self.role),
            Role::Admin => format!("kontiki login {server} --token {self}"),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.role, URL_SAFE_NO_PAD.encode([&self.claims()[..], &self.mac].concat()))
    }
}

impl FromStr for Token {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let read = || {
            let (role, rest) = text.trim().split_once('.')?;
            let bytes = URL_SAFE_NO_PAD.decode(rest).ok()?;
            let (pin, rest) = bytes.split_first_chunk()?;
            let (expires, rest) = rest.split_first_chunk()?;
            let (id, mac) = rest.split_first_chunk()?;
            let (expires, id) = (i64::from_be_bytes(*expires), u64::from_be_bytes(*id));
            Some(Self { role: Role::named(role)?, pin: Pin(*pin), expires, id, mac: mac.try_into().ok()? })
        };
        read().ok_or_else(|| anyhow::anyhow!("this is no token, or not all of one: copy it again, or make one with `kontiki token create`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_for_one_cluster_one_role_and_a_time() {
        let (ours, theirs) = (Authorities::generate().unwrap(), Authorities::generate().unwrap());
        let token = Token::new(&ours, Role::Agent, 100).unwrap();
        let text = token.to_string();
        let table = [
            (format!(" {text}\r\n"), &ours, Role::Agent, 99, "admitted"),
            (text.clone(), &ours, Role::Agent, 100, "ended at 1970-01-01T00:01:40Z"),
            (text.clone(), &ours, Role::Server, 0, "for the role agent, not server"),
            (text.clone(), &theirs, Role::Agent, 0, "not one of this cluster"),
            (text.replacen("agent", "server", 1), &ours, Role::Server, 0, "not one of this cluster"),
            (Token { expires: 200, ..token }.to_string(), &ours, Role::Agent, 150, "not one of this cluster"),
            (text[..80].to_owned(), &ours, Role::Agent, 0, "not all of one"),
        ];
        for (text, cluster, role, now, expected) in table {
            let outcome = text.parse::<Token>().and_then(|token| token.admits(cluster, role, now));
            let said = outcome.map_or_else(|error| error.to_string(), |()| "admitted".into());
            assert!(said.contains(expected), "{said}, not {expected}");
        }
    }
}
