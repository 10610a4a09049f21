# Helpers for every script in this directory. The test sets LEADER, FOLLOWER (etcdctl's default endpoint), ALL (the endpoints of
# all running members) and PEER (a member's peer URL), and runs each script in its own working directory.
set -u
export ETCDCTL_API=3 LC_ALL=C
NOBODY=127.0.0.1:1
# The defaults are too short for a slow machine. The dial timeout, 2 s by default, also covers the password check.
TIMEOUTS='--dial-timeout=20s --command-timeout=20s'

# Runs etcdctl without printing the command.
ctl() { etcdctl $TIMEOUTS --endpoints="$FOLLOWER" "$@"; }

# Prints an etcdctl command line.
say() { printf '$ etcdctl'; printf ' %q' "$@"; }

# Runs etcdctl; prints the command, its output, and its exit code if it fails.
e() { say "$@"; echo; ctl "$@" 2>&1 || echo "[exit $?]"; }

# Like `e`, against the endpoints in the named variable.
at() {
    local to=$1 timeouts=$TIMEOUTS; shift
    # A request to NOBODY lasts until its timeout.
    [ "$to" != NOBODY ] || timeouts=
    say "--endpoints=$to" "$@"; echo
    etcdctl $timeouts --endpoints="${!to}" "$@" 2>&1 || echo "[exit $?]"
}

# Like `e`, with standard input, which is printed too.
feed() {
    local input=$1; shift
    say "$@"; echo ' <<END'; printf '%b' "$input"; echo 'END'
    printf '%b' "$input" | ctl "$@" 2>&1 || echo "[exit $?]"
}

# Runs a command whose output is sorted by IDs that differ between runs. The order of its lines is not compared.
unordered() { echo '%unordered'; "$@"; echo '%end'; }

# Prints the nth word of the first line of a command's output.
word() { local n=$1; shift; ctl "$@" 2>/dev/null | awk -v n="$n" 'NR == 1 { print $n }'; }

# Prints the store's current revision.
revision() { ctl get nothing -w fields | sed -n 's/^"Revision" : //p'; }

# Runs etcdctl in the background; its output goes to a file.
BACKGROUND_PIDS=
background() {
    local file=$1; shift
    : > "$file"
    etcdctl $TIMEOUTS --endpoints="$FOLLOWER" "$@" > "$file" 2>&1 <&0 &
    BACKGROUND_PIDS="$BACKGROUND_PIDS $!"; disown $!
}

# Waits until a file has the given number of lines, and prints it.
lines() { await "[ \"\$(wc -l < $1)\" -ge $2 ]"; cat "$1"; }

# Waits until a shell command succeeds. After 60 seconds it prints a message and continues.
await() {
    local until=$((SECONDS + 60))
    until eval "$1"; do
        [ $SECONDS -lt $until ] || { echo "[in vain: $1]"; return; }
        sleep 0.05
    done
}

# Kills the background commands. SIGKILL is needed because etcdctl can be slow to stop waiting for a lock.
end() { kill -9 $BACKGROUND_PIDS; BACKGROUND_PIDS=; }
trap '[ -z "$BACKGROUND_PIDS" ] || end' EXIT
