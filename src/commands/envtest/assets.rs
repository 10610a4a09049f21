//! Prepares a directory for `KUBEBUILDER_ASSETS`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

/// The programs that this binary acts as when it is invoked under their names.
const REPLACED: [&str; 2] = ["etcd", "kube-apiserver"];

/// Creates the links, and returns the directory's absolute path.
pub(super) fn prepare(dir: &Path) -> Result<PathBuf> {
    // `go test` runs each package in its own directory.
    let dir = std::path::absolute(dir)?;
    let binary = std::env::current_exe().context("cannot find this binary")?;
    for path in REPLACED.map(|name| dir.join(name)) {
        ensure!(
            path.is_symlink() || !path.exists(),
            "{} already exists and is not a link: choose another directory",
            path.display()
        );
    }
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for name in REPLACED {
        link(&binary, &dir, name)?;
    }
    if !dir.join("kubectl").exists() {
        match find_in_path(Path::new("kubectl")) {
            Some(kubectl) => link(&kubectl, &dir, "kubectl")?,
            None => eprintln!("warning: kubectl is not in PATH, so a suite that runs it will fail"),
        }
    }
    Ok(dir)
}

/// Without its `--`, `kontiki envtest pytest` would succeed and run no test.
pub(super) fn check_is_not_a_command(dir: &Path) -> Result<()> {
    let name = dir.to_string_lossy();
    ensure!(
        name.contains('/') || find_in_path(dir).is_none(),
        "{name} is a command: run it with `kontiki envtest -- {name}`, or write ./{name} for a \
         directory"
    );
    Ok(())
}

fn find_in_path(program: &Path) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|dir| dir.join(program));
    candidates.find(|file| file.is_absolute() && file.is_file())
}

/// Replaces the link atomically, because a suite may be using the directory.
fn link(target: &Path, dir: &Path, name: &str) -> Result<()> {
    let path = dir.join(name);
    tempfile::Builder::new()
        .make_in(dir, |temporary| symlink(target, temporary))
        .and_then(|link| Ok(link.persist(&path)?))
        .with_context(|| format!("cannot create {}", path.display()))
}
