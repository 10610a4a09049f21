//! Reads and writes files, with the path in each error. Writes are atomic.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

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
pub fn create_private_dir(dir: &Path) -> Result<()> {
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
    // `install` and the running service can write the same file at once, so the name is unique.
    let mut file = tempfile::Builder::new()
        .prefix(".new-")
        .permissions(fs::Permissions::from_mode(mode))
        .tempfile_in(path.with_file_name("."))?;
    // The mode of a new file depends on the umask.
    file.as_file()
        .set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    fs::File::open(path.with_file_name("."))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_of_one_file_all_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("epoch.json");
        std::thread::scope(|scope| {
            for text in ["agent", "installer"] {
                let path = &path;
                scope.spawn(move || (0..50).for_each(|_| write_atomic(path, text, 0o600).unwrap()));
            }
        });
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
