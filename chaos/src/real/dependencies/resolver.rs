//! Makes a process send its DNS queries to the mock.

use std::path::Path;

use crate::real::net::CLIENTS_IP;

/// Runs a command in a new mount namespace with the resolver files in `$dir`. The namespace first
/// drops its copies of the mounts in `$runs` that the server does not need, because a copy would
/// keep that file system alive after its owner has unmounted it.
const ENTER_SCRIPT: &str = r#"runs=$1 disk=$2 dir=$3
shift 3
findmnt -rno TARGET | while read -r target; do
  case $target in "$disk" | "$dir"/*) ;; "$runs"/*) umount -lnc "$target" ;; esac
done
for file in resolv.conf nsswitch.conf; do
  [ ! -e "/etc/$file" ] || mount -n --bind "$dir/$file" "/etc/$file" || exit
done
exec "$@""#;

/// Writes the files that make the C library ask only the mock, with its default timeouts.
pub(super) fn write_resolver_files(dir: &Path) -> std::io::Result<()> {
    let resolv_conf = format!("nameserver {CLIENTS_IP}\nsearch .\n");
    std::fs::write(dir.join("resolv.conf"), resolv_conf)?;
    std::fs::write(dir.join("nsswitch.conf"), "hosts: files dns\n")
}

/// Returns the command prefix that makes a process use the resolver files in `dir`. `runs` is the
/// parent directory of all runs, and `disk` the server's own mount in it.
pub(super) fn command_prefix(runs: &Path, disk: &Path, dir: &Path) -> Vec<String> {
    let command = ["unshare", "--mount", "--propagation=private", "--"];
    let shell = ["sh", "-c", ENTER_SCRIPT, "sh"];
    let paths = [runs, disk, dir].map(|path| path.display().to_string());
    let words = command.into_iter().chain(shell).map(str::to_owned);
    words.chain(paths).collect()
}
