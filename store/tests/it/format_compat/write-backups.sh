#!/usr/bin/env bash
# Writes the backup location that the compatibility test restores, using a given binary: write-backups.sh KONTIKI backups-N.tar.gz
# The key `step` takes the values 1 to 4. Line N of the file `seconds` is a time at which it was N.
set -euo pipefail
program=$(realpath "$1") out=$(realpath "$2") dir=$(mktemp -d)
trap 'kill -9 "$server" 2>/dev/null || true; rm -rf "$dir"' EXIT
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=http://127.0.0.1:23791

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=system:masters/CN=test -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 -keyout "$dir/key" -out "$dir/cert" 2>/dev/null
"$program" server --name solo --data-dir "$dir/data" --listen-client 127.0.0.1:23791 --listen-peer 127.0.0.1:23801 \
  --listen-api 127.0.0.1:23811 --cert "$dir/cert" --key "$dir/key" --ca "$dir/cert" --backup-to "$dir/backups" --backup-every 9s &
server=$!
until ls "$dir"/backups/*.db >/dev/null 2>&1; do kill -0 "$server"; sleep 0.1; done
for step in 1 2 3 4; do
  etcdctl put step "$step" >/dev/null
  sleep 2
  date +%s >>"$dir/seconds"
  sleep 2
done
# An idle cluster ships its times only with the next change.
etcdctl put end "" >/dev/null
sleep 2
kill "$server"; wait "$server" || true
tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -C "$dir" -czf "$out" backups seconds
