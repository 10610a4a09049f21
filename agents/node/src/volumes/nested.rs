//! Creates the mount points of volumes that are mounted inside a configMap, secret, downwardAPI or
//! projected volume. The runtime cannot create them, because it mounts the outer volume read-only.

use std::io;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use kontiki_proto::cri::Mount;

use super::atomic_writer::{create_dir_with_mode, is_reserved};
use crate::host::blocking;

/// Creates the mount points that a container's `mounts` need in the directories `file_volumes`.
pub(super) async fn create_mount_points(
    mounts: &[Mount],
    file_volumes: &[PathBuf],
) -> anyhow::Result<()> {
    let paths: Vec<PathBuf> = mounts
        .iter()
        .map(|m| normalize(&m.container_path))
        .collect();
    for (inner, path) in mounts.iter().zip(&paths) {
        let nearest = (mounts.iter().zip(&paths))
            .filter(|(_, outer)| *outer != path)
            .filter_map(|(m, outer)| {
                Some((
                    PathBuf::from(&m.host_path),
                    path.strip_prefix(outer).ok()?.to_owned(),
                ))
            })
            .min_by_key(|(_, relative)| relative.as_os_str().len());
        let Some((volume, relative)) = nearest.filter(|(dir, _)| file_volumes.contains(dir)) else {
            continue;
        };
        let context = || format!("cannot create the mount point {}", inner.container_path);
        // The runtime creates a missing host path as a directory.
        let is_dir = blocking::probe_volume(Path::new(&inner.host_path), |source| {
            Ok(source.is_dir() || !source.exists())
        })
        .await
        .with_context(context)?;
        blocking::change_volume(&volume, move |volume| create(volume, &relative, is_dir))
            .await
            .with_context(context)?;
    }
    Ok(())
}

/// Resolves `.` and `..` in a container's path, which cannot leave the container's root.
fn normalize(path: &str) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            _ => {}
        }
    }
    normal
}

fn create(volume: &Path, relative: &Path, is_dir: bool) -> io::Result<()> {
    let target = volume.join(relative);
    // A mount on a key lasts only until the next update, so a directory replaces the key's link.
    if is_reserved(relative) || (target.exists() && !(is_dir && target.is_symlink())) {
        return Ok(());
    }
    let mut path = volume.to_owned();
    for name in relative {
        path.push(name);
        if path.is_symlink() {
            std::fs::remove_file(&path)?;
        }
        if path == target && !is_dir {
            std::fs::File::create_new(&path)?;
        } else if !path.is_dir() {
            create_dir_with_mode(&path)?;
        }
    }
    Ok(())
}
