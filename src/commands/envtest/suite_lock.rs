//! Stops the servers that a test suite leaves behind. envtest starts them in process groups of their
//! own, so they survive a suite that panics, times out or is killed.
//!
//! `kontiki envtest` locks a file, and each server waits for that lock. The kernel releases it
//! however the command ends.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, raise};

use super::args::variable;

/// The path of the locked file.
pub(super) const LOCK_VARIABLE: &str = "KONTIKI_SUITE_LOCK";

/// The suite's servers run until the returned file is closed.
pub(super) fn acquire(path: &Path) -> Result<File> {
    File::create(path)
        .and_then(|file| file.lock().map(|()| file))
        .with_context(|| format!("cannot lock {}", path.display()))
}

/// If this process runs under `kontiki envtest`, kills it when that command ends.
pub(crate) fn exit_with_suite() -> Result<()> {
    let Some(path) = variable(LOCK_VARIABLE) else {
        return Ok(());
    };
    let file = File::open(&path).with_context(|| {
        format!("cannot open {LOCK_VARIABLE}={path}; unset it if `kontiki envtest` has exited")
    })?;
    std::thread::spawn(move || {
        if let Err(error) = exit_when_unlocked(&file) {
            tracing::warn!(%error, "cannot wait for the end of the test suite");
        }
    });
    Ok(())
}

fn exit_when_unlocked(file: &File) -> Result<()> {
    file.lock_shared()?;
    raise(Signal::SIGKILL)?;
    Ok(())
}
