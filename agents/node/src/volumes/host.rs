//! hostPath: a path of the node itself, which must be what the pod takes it for.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::blocking;

/// Whether a file is of some sort.
type Is = fn(&Metadata) -> bool;

/// The types that a pod may name, what their check is called, and the mode with which what is missing is made.
const TYPES: &[(&str, &str, Is, Option<u32>)] = &[
    ("DirectoryOrCreate", "directory", Metadata::is_dir, Some(0o755)),
    ("Directory", "directory", Metadata::is_dir, None),
    ("FileOrCreate", "file", Metadata::is_file, Some(0o644)),
    ("File", "file", Metadata::is_file, None),
    ("Socket", "socket file", |m| m.file_type().is_socket(), None),
    ("CharDevice", "character device", |m| m.file_type().is_char_device(), None),
    ("BlockDevice", "block device", |m| m.file_type().is_block_device(), None),
];

/// Runs [`check`] on a thread that may block.
pub(super) async fn prepare(source: &HostPathVolumeSource) -> Result<(), String> {
    let kind = source.type_.clone().unwrap_or_default();
    let checked = blocking::probe_volume(Path::new(&source.path), move |path| Ok(check(&path.to_string_lossy(), &kind))).await;
    checked.map_err(|e| format!("{}: {e}", source.path))?
}

/// Checks the path, and makes it if the pod says so.
///
/// # Errors
/// What is wrong with it.
fn check(path: &str, kind: &str) -> Result<(), String> {
    let found = match std::fs::metadata(path) {
        Ok(found) => Some(found),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => return Err(format!("{path}: {e}")),
    };
    if kind.is_empty() {
        // Anything will do. The runtime would make a directory as well; here the error is the agent's, with the path in it.
        return if found.is_some() { Ok(()) } else { make(path, 0o755, true).map_err(|e| format!("{path}: {e}")) };
    }
    let Some((_, word, is, mode)) = TYPES.iter().find(|(name, ..)| *name == kind) else {
        return Err(format!("{kind} is an invalid volume type"));
    };
    match (found, mode) {
        (Some(found), _) if is(&found) => Ok(()),
        (None, Some(mode)) => make(path, *mode, *word == "directory").map_err(|e| format!("{path}: {e}")),
        _ => Err(format!("hostPath type check failed: {path} is not a {word}")),
    }
}

/// What is made gets its mode whatever the process's umask is; directories above it are the machine's affair.
fn make(path: &str, mode: u32, directory: bool) -> io::Result<()> {
    if directory {
        std::fs::create_dir_all(path)?;
    } else {
        std::fs::File::create_new(path)?;
    }
    std::fs::set_permissions(Path::new(path), std::fs::Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_must_be_what_the_pod_takes_it_for() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
        std::fs::write(path("file"), "").unwrap();
        std::fs::create_dir(path("dir")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(path("socket")).unwrap();
        let table = [
            ("dir", "Directory", true),
            ("file", "Directory", false),
            ("no", "Directory", false),
            ("file", "DirectoryOrCreate", false),
            ("dir", "FileOrCreate", false),
            ("file", "File", true),
            ("socket", "File", false),
            ("socket", "Socket", true),
            ("file", "CharDevice", false),
            ("file", "", true),
            ("file", "Pipe", false),
        ];
        for (name, kind, fine) in table {
            assert_eq!(check(&path(name), kind).is_ok(), fine, "{name} {kind}");
        }
        assert!(check("/dev/null", "CharDevice").is_ok() && !dir.path().join("no").exists());
        let mode = |name: &str| std::fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
        check(&path("new/dir"), "DirectoryOrCreate").unwrap();
        check(&path("new/file"), "FileOrCreate").unwrap();
        assert_eq!((mode("new/dir"), mode("new/file")), (0o755, 0o644));
    }
}
