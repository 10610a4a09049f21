//! Reads and writes files, with the path in each error. Writes are atomic.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kontiki_proto::settings_file;

/// Reads a PEM file, with its path in the error.
pub fn read_file(path: &std::path::Path) -> Result<Vec<u8>> {
    settings_file::read_pem(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Reads a text file in any encoding that editors use, with its path in the error.
pub fn read_text(path: &Path) -> Result<String> {
    settings_file::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Creates a directory that only its owner can access.
pub(crate) fn create_private_dir(dir: &Path) -> Result<()> {
    let result = std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700)));
    result.with_context(|| format!("cannot create {}", dir.display()))
}

pub(crate) fn remove_if_exists(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Atomically writes a world-readable file.
pub fn write_public(path: &Path, text: &str) -> Result<()> {
    write_atomic(path, text, 0o644).with_context(|| format!("cannot write {}", path.display()))
}

/// Atomically writes a file that other users can never read, not even while it is being written.
pub fn write_private(path: &Path, text: &str) -> Result<()> {
    write_atomic(path, text, 0o600).with_context(|| format!("cannot write {}", path.display()))
}

/// Writes and fsyncs a temporary file, then renames it. Existing certificates are reused, so a
/// partly written one must never appear.
fn write_atomic(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let temp_path = PathBuf::from(name);
    // A leftover temporary file would keep its old mode.
    let _ = fs::remove_file(&temp_path);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    fs::File::open(path.with_file_name("."))?.sync_all()
}
