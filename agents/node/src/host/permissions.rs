//! Keeps the other users of the host out of the agent's directories.
//!
//! A volume is writable by every user that a container may run as, and the mount table shows its
//! path to everyone. Only a directory above it that others cannot enter protects it.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::paths::{PLUGIN_DIRS, RootDir};

const OWNER: u32 = 0o700;
/// The kubelet's mode, with which plugins in the group root can use their sockets.
const OWNER_AND_GROUP: u32 = 0o750;

/// Removes the permissions outside `allowed` from a path, if it exists.
fn restrict(path: &Path, allowed: u32) -> io::Result<()> {
    let mode = match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?.permissions().mode(),
    };
    let excess = mode & 0o777 & !allowed;
    if excess == 0 {
        return Ok(());
    }
    std::fs::set_permissions(path, Permissions::from_mode(mode & !excess))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// Leaves a path, if it exists, accessible only to the agent's user.
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    restrict(path, OWNER)
}

/// Creates a directory that only the agent's user can enter, or makes it so.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    make_private(dir)
}

/// Creates the directories of pods and plugins, and closes those that exist.
pub(crate) fn prepare_dirs(root_dir: &RootDir) -> io::Result<()> {
    std::fs::create_dir_all(root_dir.data_dir())?;
    // CSI volumes are staged in `plugins`, and the sockets of their drivers are there.
    for name in PLUGIN_DIRS {
        std::fs::create_dir_all(root_dir.join(name))?;
        restrict(&root_dir.join(name), OWNER_AND_GROUP)?;
    }
    create_private_dir(&root_dir.join("pods"))
}
