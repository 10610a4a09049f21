# Definitions for the checks that run an artifact.
# shellcheck shell=bash
. "$(dirname "${BASH_SOURCE[0]}")/artifacts.sh"

# isolated FUNCTION [UNSHARE_OPTION...]: runs a function in new namespaces that have no route out. It
# sees only exported variables. The kernel removes its processes and mounts when it ends.
isolated() {
  timeout --verbose --foreground --signal KILL 1800 \
    unshare "${@:2}" --net --uts --ipc --pid --kill-child --mount-proc \
    bash -euo pipefail -c "$(declare -f); ip link set lo up; $1" "$0" </dev/null
}

# Repeats a command until it succeeds. Shows its last output if it does not.
eventually() {
  local end=$((SECONDS + 300)) output
  until output=$("$@" 2>&1); do
    ((SECONDS < end)) || die "timed out waiting for '$*': $output"
    sleep 1
  done
}

roll_out_demo() {
  kubectl create deployment web --image=kontiki.dev/demo:1
  kubectl rollout status deployment web --timeout=300s
}
