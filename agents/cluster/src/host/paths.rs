//! The default locations of Kontiki's files, and the layout of a data directory.

use std::path::{Path, PathBuf};

/// Path of the file, relative to the installation prefix.
pub const CONFIG_PATH: &str = "etc/kontiki/config.yaml";

/// Returns the current user's installation prefix: `/` for root, otherwise `~/.local`.
pub fn default_prefix() -> PathBuf {
    let home = std::env::var_os("HOME").filter(|_| !nix::unistd::geteuid().is_root());
    home.map_or_else(|| "/".into(), |home| Path::new(&home).join(".local"))
}

pub fn default_config_path() -> PathBuf {
    default_prefix().join(CONFIG_PATH)
}

/// The store's subdirectory in a server's data directory.
pub const STORE_DIR: &str = "store";

/// Subdirectory of a server's data directory that holds the archives of an upgrade.
pub(crate) const RELEASES_DIR: &str = "releases";

/// Subdirectory of the data directory that holds keys and certificates.
pub const PKI_DIR: &str = "pki";

/// Marker file in [`PKI_DIR`] that records that this server has had a store.
pub const STARTED_MARKER: &str = "started";

/// File in [`PKI_DIR`] to which each run of an installed agent writes a random ID once it has
/// registered its node.
pub const REGISTERED_MARKER: &str = "registered";

/// Returns the default data directory of `kontiki up`.
pub fn default_data_dir() -> std::ffi::OsString {
    home_dir().join(".kontiki").into_os_string()
}

pub fn home_dir() -> PathBuf {
    std::env::var_os("HOME")
        .unwrap_or_else(|| "/var/lib".into())
        .into()
}
