#!/bin/sh
# Installs Kontiki from the artifacts of a release.
#
# The script verifies the archive, copies each file next to its destination, and tries the binaries.
# Only then does it rename the files, so an error leaves an existing installation as it was.
set -eu

usage='usage: install.sh --key FILE [OPTIONS] LOCATION

LOCATION is the directory or URL that has SHA256SUMS and the archives of one release.

  --key FILE      Public key (PEM) that verifies the signature of SHA256SUMS
  --no-signature  Instead of --key: verify only the checksum, as for your own build
  --prefix DIR    Install in DIR/bin and DIR/share [default: /usr/local for root, otherwise ~/.local]
  --with-runtime  Also install containerd, runc, the CNI plugins and the pause image. Needs root'

die() { echo "install.sh: $*" >&2; exit 1; }
have() { command -v "$1" >/dev/null; }
is_root() { [ "$(id -u)" = 0 ]; }

parse_arguments() {
  key='' no_signature='' prefix='' with_runtime='' location=''
  while [ $# -gt 0 ]; do
    case $1 in
      --key=* | --prefix=*) option=$1; shift; set -- "${option%%=*}" "${option#*=}" "$@"; continue ;;
      --key) key=${2:-}; [ -n "$key" ] || die "--key needs a file"; shift ;;
      --prefix) prefix=${2:-}; [ -n "$prefix" ] || die "--prefix needs a directory"; shift ;;
      --no-signature) no_signature=yes ;;
      --with-runtime) with_runtime=yes ;;
      -h | --help) echo "$usage"; exit ;;
      -*) die "unknown option $1; see --help" ;;
      *) [ -z "$location" ] || die "unexpected argument $1; see --help"; location=$1 ;;
    esac
    shift
  done
  [ -n "$location" ] || die "$usage"
  [ "${key:+yes}" != "$no_signature" ] || die "pass either --key FILE or --no-signature; see --help"
  [ -z "$key" ] || [ -r "$key" ] || die "cannot read the key $key"
}

# Sets `destination`, the directory that the archive's paths are relative to.
choose_destination() {
  if [ -n "$with_runtime" ]; then
    [ -z "$prefix" ] || die "--with-runtime installs in /usr/local and /opt/cni; leave out --prefix"
    is_root || die "--with-runtime needs root"
    if have containerd && [ ! -d /usr/local/share/doc/containerd ]; then
      die "this machine already has $(command -v containerd); leave out --with-runtime"
    fi
    prefix=/usr/local destination=''
  else
    if is_root; then : "${prefix:=/usr/local}"; else : "${prefix:=$HOME/.local}"; fi
    case $prefix in
      /*) ;;
      # The shell does not expand the tilde in `--prefix=~/DIR`.
      \~ | \~/*) prefix=$HOME${prefix#?} ;;
      *) prefix=$PWD/$prefix ;;
    esac
    prefix=${prefix%/}
    destination=$prefix
  fi
}

fetch() {
  case $location in
    *://*)
      if have curl; then
        curl -fsSL --connect-timeout 30 --speed-time 60 -o "$work/$1" "${location%/}/$1"
      else
        wget -q -T 60 -t 1 -O "$work/$1" "${location%/}/$1"
      fi ;;
    *) cp "$location/$1" "$work/$1" ;;
  esac || die "cannot get $1 from $location"
}

fetch_checksums() {
  fetch SHA256SUMS
  [ -n "$key" ] || return 0
  have openssl || die "cannot verify the signature; install openssl"
  fetch SHA256SUMS.sig
  openssl dgst -sha256 -verify "$key" -signature "$work/SHA256SUMS.sig" "$work/SHA256SUMS" >/dev/null ||
    die "the signature of SHA256SUMS does not match $key; check the key, or do not trust $location"
}

fetch_and_unpack_archive() {
  platform=${with_runtime:+offline-}$(uname -s | tr L l)-$(uname -m)
  entry=$(grep -E "  kontiki-[0-9.]+(-[a-z]+\.[0-9]+)?-$platform\.tar\.gz\$" "$work/SHA256SUMS") ||
    die "$location has no archive for $platform"
  [ "$(echo "$entry" | wc -l)" = 1 ] || die "SHA256SUMS lists more than one version"
  archive=${entry#*  }
  echo "Installing $archive"
  fetch "$archive"
  [ "$(cd "$work" && sha256sum "$archive")" = "$entry" ] ||
    die "the checksum of $archive is wrong: the file is incomplete or was changed; download it again"
  mkdir "$work/tree"
  tar -C "$work/tree" -xzf "$work/$archive" ||
    die "cannot unpack $archive in ${work%/*}; check the free space, or set TMPDIR"
  if [ -n "$with_runtime" ] && [ ! -e /etc/containerd/config.toml ]; then
    mkdir -p "$work/tree/etc/containerd"
    cp "$work/tree$prefix/share/kontiki/containerd.toml" "$work/tree/etc/containerd/config.toml"
  fi
  (cd "$work/tree" && find . -type f) | cut -c3- >"$work/files"
}

# Like `mkdir -p`, but records the new directories for clean_up.
make_directory() {
  [ -d "$1" ] ||
    { make_directory "$(dirname "$1")" && mkdir "$1" && printf '%s\n' "$1" >>"$work/directories"; }
}

stage() {
  while read -r file; do
    path=$destination/$file
    [ ! -d "$path" ] || die "cannot install $path: it is a directory"
    { make_directory "${path%/*}" && cp "$work/tree/$file" "$path$staged" && sync "$path$staged"; } ||
      die "cannot write $path; check the permissions and the free space, or choose another --prefix"
  done <"$work/files"
  for binary in kontiki ${with_runtime:+containerd runc}; do
    "$prefix/bin/$binary$staged" --version >/dev/null || die "$binary does not run on this machine"
  done
}

activate() {
  trap '' HUP INT TERM
  while read -r file; do mv -f "$destination/$file$staged" "$destination/$file"; done <"$work/files"
  : >"$work/files"
  : >"$work/directories"
}

clean_up() {
  set +e
  while read -r file; do rm -f "$destination/$file$staged"; done <"$work/files"
  LC_ALL=C sort -r "$work/directories" | while read -r directory; do rmdir "$directory"; done
  rm -rf "$work"
}

print_next_steps() {
  echo "Installed $("$prefix/bin/kontiki" --version) in $prefix/bin."
  [ "$(command -v kontiki)" = "$prefix/bin/kontiki" ] || echo "Put $prefix/bin first in your PATH."
  echo "To start a cluster on this machine: kontiki up"
  [ -z "$with_runtime" ] || echo "Before 'kontiki agent install': systemctl enable --now containerd"
}

# The shell parses the whole block first, so a truncated download of this script does nothing.
{
  parse_arguments "$@"
  choose_destination
  umask 022
  work=$(mktemp -d)
  staged=.new-$$
  touch "$work/files" "$work/directories"
  trap clean_up EXIT
  trap 'exit 1' HUP INT TERM
  fetch_checksums
  fetch_and_unpack_archive
  stage
  activate
  print_next_steps
}
