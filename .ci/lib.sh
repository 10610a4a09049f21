# Definitions that the scripts in this directory and the steps of `cargo verify` share.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
shopt -s inherit_errexit

repo=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-$repo/target}")
host_arch=$(uname -m)
# Debian installs runc, nft and iptables in sbin, which is not in every user's PATH.
PATH=$cache/tools/bin:$PATH:/usr/sbin:/sbin

manifest_field() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" "$repo/Cargo.toml"; }
version=$(manifest_field version)

say() { echo "${0##*/}: $*" >&2; }
die() { say "$*"; exit 1; }
have() { command -v "$1" >/dev/null; }

# Ends a script that cannot run on this machine. `cargo verify` lists the reason in its summary.
SKIPPED=77
skip() {
  say "skipped: $*"
  printf '%s\t%s\n' "${0##*/}" "$*" >>"${KONTIKI_SKIP_LOG:-/dev/null}"
  exit $SKIPPED
}
require_root() { ((EUID == 0)) || skip "needs root"; }
require() {
  local program
  for program; do have "$program" || skip "$program is not installed"; done
}

# Sets `work` to a directory that is removed when the script ends.
make_work_dir() {
  work=$(mktemp -d "${TMPDIR:-/var/tmp}/kontiki.XXXXXX")
  trap 'rm -rf --one-file-system "$work"' EXIT
}

# Selects the architecture to build for, by its name in `uname -m`.
use_arch() {
  arch=$1 triple=$1-unknown-linux-gnu tool_prefix='' emulator=() cargo_target=()
  [[ $arch != "$host_arch" ]] || return 0
  [[ $arch =~ ^(x86_64|aarch64)$ ]] || die "unknown architecture $arch; use x86_64 or aarch64"
  tool_prefix=$arch-linux-gnu- emulator=("qemu-$arch-static") cargo_target=(--target "$triple")
  export "CARGO_TARGET_${arch^^}_UNKNOWN_LINUX_GNU_LINKER=${tool_prefix}gcc"
  export "CC_${triple//-/_}=${tool_prefix}gcc" "CXX_${triple//-/_}=${tool_prefix}g++"
  export BINDGEN_EXTRA_CLANG_ARGS=--sysroot=/usr/$arch-linux-gnu
}
