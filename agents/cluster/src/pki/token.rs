//! Join tokens. The format is `ROLE.` followed, in base64, by the hash of the API CA, the expiry
//! time, an ID, and a MAC over these and the role. A token of the role `user` ends with its
//! [`Grant`] as JSON, which the MAC covers too.
//!
//! The MAC key is derived from the API CA's key, so tokens can be created before the cluster runs.
//! The store never holds a token itself.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::ValueEnum;
use ring::{digest, hkdf, hmac};
use serde::{Deserialize, Serialize};

use super::ca::{CaKind, CaSet};
use super::ca_pin::CaPin;
use super::certificate::{format_time, random_bytes};
use super::profile::MASTERS_GROUP;

/// The role that a join token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Join as a witness, or as a server, which receives the CA keys. Also valid for the roles
    /// agent and admin
    Server,
    /// Join as a node
    Agent,
    /// Log in as a cluster administrator with `kontiki login`
    Admin,
    /// Log in with `kontiki login` as the user in --name, who has only the permissions that RBAC
    /// gives to that name and to the groups in --group
    User,
}

/// The identity that a token of the role `user` grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub user: String,
    pub(crate) groups: Vec<String>,
}

impl Grant {
    /// Keeps a token within the size of a request.
    const MAX_GROUPS: usize = 32;

    /// Fails if a name is invalid, or if a group would bypass RBAC.
    pub fn validate(&self) -> Result<()> {
        let Self { user, groups } = self;
        // The name becomes part of a directory's name and a kubeconfig context's.
        let is_allowed = |c: char| c.is_alphanumeric() || "@.-_+".contains(c);
        ensure!(
            (1..=128).contains(&user.len()) && user.chars().all(is_allowed),
            "invalid user name {user:?}: --name must have 1 to 128 letters, digits or any of @.-_+"
        );
        ensure!(
            groups.len() <= Self::MAX_GROUPS,
            "a login can have at most {} groups",
            Self::MAX_GROUPS
        );
        for group in groups {
            ensure!(
                (1..=128).contains(&group.len()) && !group.contains(char::is_control),
                "invalid group {group:?}: --group must have 1 to 128 printable characters"
            );
            ensure!(
                group != MASTERS_GROUP,
                "{MASTERS_GROUP} may do everything: create a token of the role admin for that"
            );
        }
        Ok(())
    }
}

impl Role {
    pub fn from_name(name: &str) -> Option<Self> {
        <Self as ValueEnum>::from_str(name, false).ok()
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value()
            .map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// A parsed join token. It is not necessarily authentic: see [`Self::verify`].
#[derive(Clone)]
pub struct JoinToken {
    role: Role,
    pub pin: CaPin,
    pub(crate) expires: i64,
    pub id: u64,
    mac: [u8; 32],
    /// The encoded [`Grant`]. Empty unless the role is `user`.
    grant: Vec<u8>,
}

fn mac_key(cas: &CaSet) -> Result<hmac::Key> {
    let secret =
        hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(cas.key(CaKind::Api)?.serialized_der());
    Ok(secret
        .expand(&[b"kontiki tokens 1"], hmac::HMAC_SHA256)
        .expect("one block is within HKDF's output limit")
        .into())
}

fn random_id() -> Result<u64> {
    Ok(u64::from_be_bytes(random_bytes()?))
}

fn initial_id(role: Role, cluster_token: &str) -> u64 {
    let hash = digest::digest(
        &digest::SHA256,
        format!("{role} {cluster_token}").as_bytes(),
    );
    let bytes = hash.as_ref().iter().take(8);
    bytes.fold(0, |id, byte| (id << 8) | u64::from(*byte))
}

impl JoinToken {
    pub(crate) fn new(cas: &CaSet, role: Role, expires: i64) -> Result<Self> {
        Self::sign(cas, role, Vec::new(), expires, random_id()?)
    }

    /// Creates one of the tokens that the installation of a new or restored cluster prints.
    pub fn initial(cas: &CaSet, role: Role, expires: i64, cluster_token: &str) -> Result<Self> {
        Self::sign(
            cas,
            role,
            Vec::new(),
            expires,
            initial_id(role, cluster_token),
        )
    }

    /// Returns whether [`Self::initial`] made the token for this cluster, and not for one from which
    /// it was restored.
    pub(crate) fn is_initial(&self, cluster_token: &str) -> bool {
        self.id == initial_id(self.role, cluster_token)
    }

    pub(crate) fn grants(&self, role: Role) -> bool {
        self.role == role || self.role == Role::Server && role != Role::User
    }

    /// Creates a token of the role `user`.
    pub(crate) fn for_user(cas: &CaSet, grant: &Grant, expires: i64) -> Result<Self> {
        Self::sign(
            cas,
            Role::User,
            serde_json::to_vec(grant)?,
            expires,
            random_id()?,
        )
    }

    /// Returns the identity that the token grants, if its role is `user`.
    pub fn grant(&self) -> Option<Grant> {
        serde_json::from_slice(&self.grant).ok()
    }

    fn sign(cas: &CaSet, role: Role, grant: Vec<u8>, expires: i64, id: u64) -> Result<Self> {
        let token = Self {
            role,
            pin: CaPin::from_pem(cas.cert(CaKind::Api))?,
            expires,
            id,
            mac: [0; 32],
            grant,
        };
        Ok(Self {
            mac: hmac::sign(&mac_key(cas)?, &token.mac_input())
                .as_ref()
                .try_into()?,
            ..token
        })
    }

    fn claims(&self) -> Vec<u8> {
        [
            &self.pin.0[..],
            &self.expires.to_be_bytes(),
            &self.id.to_be_bytes(),
        ]
        .concat()
    }

    fn mac_input(&self) -> Vec<u8> {
        [
            self.claims(),
            self.role.to_string().into_bytes(),
            self.grant.clone(),
        ]
        .concat()
    }

    /// Fails unless this cluster issued the token.
    pub(crate) fn verify(&self, cas: &CaSet) -> Result<()> {
        ensure!(
            hmac::verify(&mac_key(cas)?, &self.mac_input(), &self.mac).is_ok(),
            "the token was not issued by this cluster"
        );
        Ok(())
    }

    /// Fails unless the token is authentic, has not expired at `now`, and grants `role`.
    pub(crate) fn authorize(&self, cas: &CaSet, role: Role, now: i64) -> Result<()> {
        self.verify(cas)?;
        ensure!(
            self.grants(role),
            "the token is for the role {}, not {role}",
            self.role
        );
        ensure!(
            now < self.expires,
            "the token expired at {}",
            format_time(self.expires)
        );
        Ok(())
    }

    /// Returns the `install` or `login` command that uses this token.
    pub fn join_command(&self, server: impl fmt::Display) -> String {
        match self.role {
            Role::Server | Role::Agent => format!(
                "kontiki {} install --join {server} --token {self}",
                self.role
            ),
            Role::Admin | Role::User => format!("kontiki login {server} --token {self}"),
        }
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}",
            self.role,
            URL_SAFE_NO_PAD.encode([&self.claims()[..], &self.mac, &self.grant].concat())
        )
    }
}

impl FromStr for JoinToken {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let decode = || {
            let (role, rest) = text.trim().split_once('.')?;
            let bytes = URL_SAFE_NO_PAD.decode(rest).ok()?;
            let (pin, rest) = bytes.split_first_chunk()?;
            let (expires, rest) = rest.split_first_chunk()?;
            let (id, rest) = rest.split_first_chunk()?;
            let (mac, grant) = rest.split_first_chunk()?;
            let expires = i64::from_be_bytes(*expires);
            let id = u64::from_be_bytes(*id);
            let token = Self {
                role: Role::from_name(role)?,
                pin: CaPin(*pin),
                expires,
                id,
                mac: *mac,
                grant: grant.to_vec(),
            };
            let is_complete = match token.role {
                Role::User => token.grant().is_some(),
                _ => grant.is_empty(),
            };
            is_complete.then_some(token)
        };
        decode().ok_or_else(|| {
            anyhow::anyhow!(
                "the token is malformed or truncated: copy it \
            again, or create one with `kontiki token create`"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_token_is_bound_to_its_grant() {
        let cas = CaSet::generate().unwrap();
        let grant = |group: &str| Grant {
            user: "jane".into(),
            groups: vec![group.into()],
        };
        let text = JoinToken::for_user(&cas, &grant("devs"), 100)
            .unwrap()
            .to_string();
        let token: JoinToken = text.parse().unwrap();
        token.authorize(&cas, Role::User, 0).unwrap();
        assert_eq!(token.grant(), Some(grant("devs")));
        assert!(token.authorize(&cas, Role::Admin, 0).is_err());
        assert!(text[..text.len() - 4].parse::<JoinToken>().is_err());

        let edited = JoinToken {
            grant: serde_json::to_vec(&grant("ops")).unwrap(),
            ..token
        };
        assert!(edited.verify(&cas).is_err());
        assert!(grant(MASTERS_GROUP).validate().is_err());
    }

    #[test]
    fn token_is_bound_to_cluster_role_and_expiry() {
        let our_cas = CaSet::generate().unwrap();
        let other_cas = CaSet::generate().unwrap();
        let token = JoinToken::new(&our_cas, Role::Agent, 100).unwrap();
        let text = token.to_string();
        let cases = [
            (
                format!(" {text}\r\n"),
                &our_cas,
                Role::Agent,
                99,
                "admitted",
            ),
            (
                text.clone(),
                &our_cas,
                Role::Agent,
                100,
                "expired at 1970-01-01T00:01:40Z",
            ),
            (
                text.clone(),
                &our_cas,
                Role::Server,
                0,
                "for the role agent, not server",
            ),
            (
                text.clone(),
                &other_cas,
                Role::Agent,
                0,
                "not issued by this cluster",
            ),
            (
                text.replacen("agent", "server", 1),
                &our_cas,
                Role::Server,
                0,
                "not issued by this cluster",
            ),
            (
                JoinToken {
                    expires: 200,
                    ..token
                }
                .to_string(),
                &our_cas,
                Role::Agent,
                150,
                "not issued by this cluster",
            ),
            (
                text[..80].to_owned(),
                &our_cas,
                Role::Agent,
                0,
                "malformed or truncated",
            ),
        ];
        for (text, cas, role, now, expected) in cases {
            let outcome = text
                .parse::<JoinToken>()
                .and_then(|token| token.authorize(cas, role, now));
            let message = outcome.map_or_else(|error| error.to_string(), |()| "admitted".into());
            assert!(message.contains(expected), "{message}, not {expected}");
        }
    }
}
