# Definitions for the scripts that write or check artifacts. Their arguments start with `DIR [ARCH]`:
# the directory of the artifacts, and the architecture, which is the host's by default.
# shellcheck shell=bash disable=SC2034
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
umask 022

out=$(realpath -m "${1:?the first argument must be the directory of the artifacts}")
use_arch "${2:-$host_arch}"
debian_arch=${arch/x86_64/amd64}
debian_arch=${debian_arch/aarch64/arm64}
archive=$out/kontiki-$version-linux-$arch.tar.gz
offline_archive=$out/kontiki-$version-offline-linux-$arch.tar.gz
image_archive=$out/kontiki-$version-image-linux-$arch.tar
deb=$out/kontiki_${version}_$debian_arch.deb
image_name=kontiki.dev/kontiki:$version
image_user=65532
runtime_packages=(containerd runc containernetworking-plugins)

: "${SOURCE_DATE_EPOCH:=$(git -C "$repo" log -1 --format=%ct 2>/dev/null || date +%s)}"
export SOURCE_DATE_EPOCH

require_artifact() { [[ -f $1 ]] || skip "${1##*/} has not been built"; }

# Runs tar so that the same files give the same bytes.
pack() { tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"; }

# Unpacks the archive into a directory. All other formats start from it, so they have the same binary.
unpack_archive() {
  require_artifact "$archive"
  mkdir -p "$1"
  tar -C "$1" -xzf "$archive"
}

# debian_root NAME OPTION...: prints the path of a cached tree from mmdebstrap. A commit of another
# day gets a new one, with the current security updates.
debian_root() {
  require mmdebstrap
  local dir=$cache/debian/$1-$arch key="$((SOURCE_DATE_EPOCH / 86400)) $*"
  if [[ ! -f $dir/key || $(<"$dir/key") != "$key" ]]; then
    rm -rf --one-file-system "$dir"
    mkdir -p "$dir"
    timeout 3600 mmdebstrap --architectures="$debian_arch" "${@:2}" \
      bookworm "$dir/root" ${DEBIAN_MIRROR:+"$DEBIAN_MIRROR"} </dev/null &>"$dir/log" ||
      die "cannot download Debian's packages; see $dir/log"
    echo "$key" >"$dir/key"
  fi
  echo "$dir/root"
}

# Prints the path of a tree with the Debian packages that we redistribute. Their .deb files are in /debs.
bundled_packages() {
  # shellcheck disable=SC2016 # The hook's shell expands it.
  debian_root bundled --variant=extract --mode=chrootless --skip=check/chrootless \
    --include="${runtime_packages[*]} ca-certificates" \
    --extract-hook='cp -r "$1/var/cache/apt/archives" "$1/debs"'
}
