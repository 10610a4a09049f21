//! Makes the root directory usable for plugins that run in containers: their mounts must propagate
//! to the host, and SELinux must let them create sockets.

use std::io;
use std::path::Path;

use nix::mount::{MsFlags, mount};

use super::mountinfo::{self, Mount};
use super::paths::RootDir;
use super::{blocking, command};

const SELINUX_LABEL: &str = "system_u:object_r:container_file_t:s0";
const LABELED_DIRS: [&str; 3] = ["plugins", "plugins_registry", "device-plugins"];

/// Failures are logged, because pods that need no plugin can still run.
pub(crate) async fn set_up(root_dir: &RootDir, is_selinux_enabled: bool) {
    if root_dir.has_kubelet_layout()
        && let Err(error) = blocking::with_path(root_dir, make_shared).await
    {
        tracing::warn!(
            dir = %root_dir.display(),
            %error,
            "cannot make the root directory a shared mount; CSI drivers may not start"
        );
    }
    if !is_selinux_enabled {
        return;
    }
    for name in LABELED_DIRS {
        let dir = root_dir.join(name).display().to_string();
        if let Err(error) = command::run("chcon", &["--", SELINUX_LABEL, &dir], "").await {
            tracing::warn!(%error, "cannot set an SELinux label; unprivileged plugins may fail");
        }
    }
}

/// Returns the mounts on `dir` and its ancestors. The last one contains `dir`.
fn mounts_above<'a>(mounts: &'a [Mount], dir: &Path) -> Vec<&'a Mount> {
    let mut above = Vec::from_iter(mounts.iter().filter(|m| dir.starts_with(&m.mount_point)));
    above.sort_by_key(|m| m.mount_point.as_os_str().len());
    above
}

fn make_shared(dir: &Path) -> io::Result<()> {
    const NONE: Option<&str> = None;
    let dir = dir.canonicalize()?;
    let mounts = mountinfo::read()?;
    match mounts_above(&mounts, &dir).last() {
        Some(containing) if containing.is_shared => return Ok(()),
        Some(containing) if containing.mount_point == dir => {}
        // A bind mount would hide the volumes of running pods.
        _ if mounts.iter().any(|m| m.mount_point.starts_with(&dir)) => {
            return Err(io::Error::other(
                "volumes are mounted in it; reboot the node",
            ));
        }
        _ => mount(Some(&dir), &dir, NONE, MsFlags::MS_BIND, NONE)?,
    }
    let flags = MsFlags::MS_SHARED | MsFlags::MS_REC;
    Ok(mount(NONE, &dir, NONE, flags, NONE)?)
}

/// Returns whether `dir` is a bind mount of itself, such as [`set_up`] creates.
pub(crate) fn is_bound_to_itself(dir: &Path) -> io::Result<bool> {
    let dir = match dir.canonicalize() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        dir => dir?,
    };
    let mounts = mountinfo::read()?;
    let [.., parent, top] = mounts_above(&mounts, &dir)[..] else {
        return Ok(false);
    };
    Ok(top.mount_point == dir
        && parent.mount_point != dir
        && top.device == parent.device
        && dir
            .strip_prefix(&parent.mount_point)
            .is_ok_and(|path| parent.root.join(path) == top.root))
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn check_in_private_namespace(dir: &Path) {
        let mount_on = |path: &Path, flags| {
            std::fs::create_dir_all(path).unwrap();
            mount(Some("tmpfs"), path, Some("tmpfs"), flags, None::<&str>).unwrap();
        };
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount_on(Path::new("/"), MsFlags::MS_PRIVATE | MsFlags::MS_REC);
        std::fs::create_dir(dir.join("plain")).unwrap();
        mount_on(&dir.join("disk"), MsFlags::empty());
        mount_on(&dir.join("used/volume"), MsFlags::empty());
        for (name, expected) in [("plain", &[true][..]), ("disk", &[true]), ("used", &[])] {
            let root = dir.join(name);
            for _ in 0..2 {
                assert_eq!(make_shared(&root).is_err(), name == "used");
            }
            let mut mounts = mountinfo::read().unwrap();
            mounts.retain(|m| m.mount_point == root);
            assert_eq!(Vec::from_iter(mounts.iter().map(|m| m.is_shared)), expected);
            assert_eq!(is_bound_to_itself(&root).unwrap(), name == "plain");
        }
    }

    #[test]
    fn root_becomes_a_shared_mount_unless_that_would_hide_volumes() {
        if !nix::unistd::geteuid().is_root() {
            kontiki_skip::skip("only root can mount");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let thread = std::thread::spawn(move || check_in_private_namespace(&path));
        thread.join().unwrap();
    }

    #[tokio::test]
    async fn plugin_directories_are_labeled_for_containers() {
        if !nix::unistd::geteuid().is_root() {
            kontiki_skip::skip("only root can set labels");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let paths = LABELED_DIRS.map(|name| dir.path().join(name));
        paths.iter().try_for_each(std::fs::create_dir).unwrap();
        set_up(&RootDir::new(None, dir.path()), true).await;
        for path in paths {
            let label = command::run("stat", &["-c%C", path.to_str().unwrap()], "").await;
            assert_eq!(label.unwrap().trim(), SELINUX_LABEL);
        }
    }
}
