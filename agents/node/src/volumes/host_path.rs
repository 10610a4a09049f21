//! hostPath volumes: checks that a path on the host has the type that the pod specifies, and
//! creates it if requested.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::host::blocking;

/// Returns whether a file has a particular type.
type TypeCheck = fn(&Metadata) -> bool;

/// Each hostPath type with its description for errors, its check, and the mode with which a missing
/// path is created.
const HOST_PATH_TYPES: &[(&str, &str, TypeCheck, Option<u32>)] = &[
    (
        "DirectoryOrCreate",
        "directory",
        Metadata::is_dir,
        Some(0o755),
    ),
    ("Directory", "directory", Metadata::is_dir, None),
    ("FileOrCreate", "file", Metadata::is_file, Some(0o644)),
    ("File", "file", Metadata::is_file, None),
    ("Socket", "socket file", |m| m.file_type().is_socket(), None),
    (
        "CharDevice",
        "character device",
        |m| m.file_type().is_char_device(),
        None,
    ),
    (
        "BlockDevice",
        "block device",
        |m| m.file_type().is_block_device(),
        None,
    ),
];

/// Runs [`check_or_create`] on a thread that may block.
pub(super) async fn prepare(source: &HostPathVolumeSource) -> anyhow::Result<()> {
    let path_type = source.type_.clone().unwrap_or_default();
    let checked = blocking::probe_volume(Path::new(&source.path), move |path| {
        Ok(check_or_create(&path.to_string_lossy(), &path_type))
    })
    .await;
    checked.with_context(|| source.path.clone())?
}

/// Creates the missing directory of a source without a type, where the agent itself must open it.
pub(super) async fn create_if_untyped(source: &HostPathVolumeSource) -> anyhow::Result<()> {
    let is_untyped = source.type_.as_deref().unwrap_or_default().is_empty();
    let created = blocking::probe_volume(Path::new(&source.path), move |path| {
        if is_untyped && !path.try_exists()? {
            create_with_mode(&path.to_string_lossy(), 0o755, true)?;
        }
        Ok(())
    });
    created.await.with_context(|| source.path.clone())
}

/// Checks the path's type, and creates the path if the type allows that.
///
/// # Errors
/// Fails if the path is missing, has the wrong type, or cannot be created.
fn check_or_create(path: &str, path_type: &str) -> anyhow::Result<()> {
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => Some(metadata),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => return Err(e).context(path.to_owned()),
    };
    if path_type.is_empty() {
        // An init container may still create the path. Otherwise the runtime creates a directory.
        return Ok(());
    }
    let Some((_, description, has_type, mode)) =
        HOST_PATH_TYPES.iter().find(|(name, ..)| *name == path_type)
    else {
        bail!("{path_type} is an invalid volume type");
    };
    match (metadata, mode) {
        (Some(metadata), _) if has_type(&metadata) => Ok(()),
        (None, Some(mode)) => create_with_mode(path, *mode, *description == "directory")
            .with_context(|| path.to_owned()),
        _ => Err(anyhow!(
            "hostPath type check failed: {path} is not a {description}"
        )),
    }
}

/// Creates a file or directory with exactly `mode`, regardless of the umask. Parent directories get
/// the host's default mode.
fn create_with_mode(path: &str, mode: u32, is_directory: bool) -> io::Result<()> {
    if is_directory {
        std::fs::create_dir_all(path)?;
    } else {
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(path)?;
    }
    std::fs::set_permissions(Path::new(path), std::fs::Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_path_must_match_its_type() {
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
        for (name, path_type, is_valid) in table {
            assert_eq!(
                check_or_create(&path(name), path_type).is_ok(),
                is_valid,
                "{name} {path_type}"
            );
        }
        assert!(
            check_or_create("/dev/null", "CharDevice").is_ok() && !dir.path().join("no").exists()
        );
        let mode = |name: &str| std::fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
        check_or_create(&path("new/dir"), "DirectoryOrCreate").unwrap();
        check_or_create(&path("new/file"), "FileOrCreate").unwrap();
        assert_eq!((mode("new/dir"), mode("new/file")), (0o755, 0o644));
    }

    #[test]
    fn file_is_created_behind_a_dangling_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("file", &link).unwrap();
        check_or_create(link.to_str().unwrap(), "FileOrCreate").unwrap();
        assert!(dir.path().join("file").is_file());
    }
}
