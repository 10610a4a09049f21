//! The state of a login that is saved next to its key and certificate.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use kontiki_cluster::client::cert_manager::CertManager;
use kontiki_cluster::host::files::{read_text, write_private};
use kontiki_cluster::pki::token::Role;
use serde::{Deserialize, Serialize};

const PROFILE_FILE: &str = "login.json";

/// The contents of `login.json`.
#[derive(Serialize, Deserialize)]
pub(super) struct Profile {
    pub(super) name: String,
    /// URL of the server that was given to `kontiki login`.
    pub(super) server: String,
    /// Address of the local proxy.
    pub(super) listen: SocketAddr,
    /// Whether the login has the role `user` rather than `admin`.
    #[serde(default)]
    pub(super) is_user: bool,
}

impl Profile {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let read = || anyhow::Ok(serde_json::from_str(&read_text(&dir.join(PROFILE_FILE))?)?);
        read().context("cannot load the saved login: run `kontiki login` again")
    }

    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        write_private(
            &dir.join(PROFILE_FILE),
            &serde_json::to_string_pretty(self)?,
        )
    }

    pub(super) fn cert_manager(&self, dir: &Path) -> CertManager {
        CertManager {
            dir: dir.into(),
            role: if self.is_user {
                Role::User
            } else {
                Role::Admin
            },
            name: self.name.clone(),
            address: None,
            seed_servers: vec![self.server.clone()],
        }
    }
}
