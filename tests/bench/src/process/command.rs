//! Commands whose processes do not outlive the benchmark.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use kontiki_local::host::tool;

use super::cgroup::MemoryCgroup;

const SETPRIV: &str = "setpriv --pdeathsig=KILL";

static HAS_SETPRIV: LazyLock<bool> =
    LazyLock::new(|| tool::run_line(&format!("{SETPRIV} true")).is_ok());

/// Returns a command that the kernel kills when this process exits for any reason. Without
/// `setpriv`, the command is killed only on an orderly exit.
pub(crate) fn killed_with_parent(binary: &Path, cgroup: Option<&MemoryCgroup>) -> Command {
    let mut words = Vec::new();
    if *HAS_SETPRIV {
        words.extend(SETPRIV.split(' ').map(OsString::from));
    }
    if let Some(cgroup) = cgroup {
        words.extend(cgroup.command_prefix().into_iter().map(OsString::from));
    }
    words.push(binary.into());
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).process_group(0);
    command
}
