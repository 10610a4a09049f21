//! The TLS credentials of a run's clients, either issued by the harness or copied from an installed
//! server.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki_local::host::tool::{self, ToolError};

use crate::load::dial::{ClusterWallClock, TlsCredentials};

/// A server listener, identified by the base names of its CA and client certificate files.
#[derive(Clone, Copy)]
pub(crate) struct Listener {
    ca: &'static str,
    client: &'static str,
}

impl Listener {
    pub(crate) const API: Self = Self {
        ca: "ca",
        client: "admin",
    };
    pub(crate) const STORE: Self = Self {
        ca: "store-ca",
        client: "store",
    };

    fn file_names(self) -> [String; 3] {
        [
            format!("{}.crt", self.ca),
            format!("{}.crt", self.client),
            format!("{}.key", self.client),
        ]
    }
}

/// A directory with the CA certificates, client certificates and keys for all listeners.
#[derive(Clone)]
pub(crate) struct ClientCredentials {
    pub(crate) dir: PathBuf,
    pub(crate) wall_clock: Arc<ClusterWallClock>,
}

impl ClientCredentials {
    pub(crate) fn for_listener(&self, listener: Listener) -> TlsCredentials {
        let [ca, cert, key] = listener.file_names().map(|name| self.dir.join(name));
        TlsCredentials {
            ca,
            cert,
            key,
            clock: self.wall_clock.clone(),
        }
    }

    /// Replaces the credentials with those in another directory. If a source file is missing,
    /// nothing is replaced.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub(crate) fn copy_from(&self, from: &Path) -> Result<(), ToolError> {
        let names = [Listener::API.file_names(), Listener::STORE.file_names()].concat();
        tool::with_path(&self.dir, std::fs::create_dir_all(&self.dir))?;
        let temp_path = |name: &String| self.dir.join(format!("{name}.new"));
        for name in &names {
            tool::with_path(
                &from.join(name),
                std::fs::copy(from.join(name), temp_path(name)),
            )?;
        }
        names.iter().try_for_each(|name| {
            tool::with_path(
                &self.dir,
                std::fs::rename(temp_path(name), self.dir.join(name)),
            )
        })
    }
}
