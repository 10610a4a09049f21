//! `pause`: freezes containers. The kernel never thaws them by itself, so the holder first
//! records them in a file, from which the agent thaws them if the holder is killed.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::cgroup;
use super::effect::Effect;
use crate::faults::order::{Order, Process};
use crate::host::checkpoint;

const V2_CONTROL_FILE: &str = "cgroup.freeze";

/// Returns the file in which the holder with this process ID records its control files.
pub(in crate::faults) fn record_path(dir: &Path, pid: u32) -> PathBuf {
    dir.join(format!("{pid}.json"))
}

/// Prefers cgroup v2, in which a frozen container can still be killed.
fn control_file(process: &Process) -> Result<PathBuf> {
    let cgroups = cgroup::of(process)?;
    let find = |controllers: &str, file: &str| {
        let cgroup = cgroups
            .iter()
            .find(|cgroup| cgroup.controllers == controllers)?;
        Some(cgroup.top.join(file)).filter(|path| path.exists())
    };
    find("", V2_CONTROL_FILE)
        .or_else(|| find("freezer", "freezer.state"))
        .context("the container has no freezer cgroup")
}

/// Succeeds if the cgroup no longer exists.
fn set_frozen(control_file: &Path, is_frozen: bool) -> io::Result<()> {
    let values = if control_file.ends_with(V2_CONTROL_FILE) {
        ["0", "1"]
    } else {
        ["THAWED", "FROZEN"]
    };
    std::fs::write(control_file, values[usize::from(is_frozen)]).or_else(|error| {
        if control_file.exists() {
            Err(error)
        } else {
            Ok(())
        }
    })
}

/// Thaws the containers in a holder's record, if it exists, and removes the record.
pub(in crate::faults) fn thaw_recorded(record: &Path) -> io::Result<()> {
    let Some(files) = checkpoint::read::<Vec<PathBuf>>(record)? else {
        return Ok(());
    };
    files.iter().try_for_each(|file| set_frozen(file, false))?;
    std::fs::remove_file(record).or_else(|error| if record.exists() { Err(error) } else { Ok(()) })
}

pub(in crate::faults) fn thaw_all_recorded(dir: &Path) -> io::Result<()> {
    let files = checkpoint::list(dir)?;
    let mut records = files
        .iter()
        .filter(|file| file.extension().is_some_and(|e| e == "json"));
    records.try_for_each(|record| thaw_recorded(record))
}

pub(super) struct Pause {
    control_files: Vec<PathBuf>,
    record: PathBuf,
}

impl Pause {
    pub(super) fn start(order: &Order) -> Result<Self> {
        let control_files = order
            .processes
            .iter()
            .map(control_file)
            .collect::<Result<Vec<_>>>()?;
        let record = record_path(&order.state_dir, std::process::id());
        checkpoint::write(&record, &control_files)?;
        Ok(Self {
            control_files,
            record,
        })
    }
}

impl Effect for Pause {
    /// Freezes again each time, because another pause of the same container may have ended.
    fn renew(&mut self, _: &Order) -> Result<()> {
        let mut files = self.control_files.iter();
        files
            .try_for_each(|file| set_frozen(file, true))
            .context("cannot freeze the container")
    }

    fn hits(&self) -> Result<u64> {
        Ok(self.control_files.len() as u64)
    }

    fn revert(&mut self) -> Result<()> {
        Ok(thaw_recorded(&self.record)?)
    }
}
