//! The faults that a plan can inject into machines.

use super::info::Mode::{Experiment, Real, Schedule, Sim};
use super::info::TargetKind::{Cluster, Node, Pods, Server};
use super::info::{DEFAULTS, Damage, FaultInfo, Prerequisite};

const HEALED_BY_RESTART: &str = "the process is restarted when the fault ends; if the harness \
    dies, its cleanup process stops the whole cluster";

const NO_CERTIFICATES: &str = "simulated machines have no certificates";

const NO_PROCESSES: &str = "simulated servers have no threads, descriptors or memory of their own";

const NO_DISK_COPIES: &str = "a simulated disk cannot be copied";

const HEALED_BY_DELETING_COPY: &str = "the copy is killed, and its data is deleted";

const COPY_HAS_CONNECTED: &str =
    "the switch counted connections that servers accepted from the copy";

/// One row for each variant of [`crate::plan::fault::Fault`], in the order of the plan `all`.
pub const MACHINE_FAULTS: &[FaultInfo] = &[
    FaultInfo {
        name: "crash",
        aliases: &["kill"],
        description: "kill a process with SIGKILL and restart it when the fault ends",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "SIGKILL to the process",
        healing: HEALED_BY_RESTART,
        proof: "the wait status shows that the process was killed by signal 9",
        ..DEFAULTS
    },
    FaultInfo {
        name: "pause",
        aliases: &["pod-pause"],
        description: "suspend the target's processes, like a long garbage collection pause",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        injection: "SIGSTOP, later SIGCONT",
        healing: "SIGCONT when the fault ends; the cleanup process sends it if the harness does \
                  not",
        proof: "the kernel reports the process as stopped (state T), and the process does not \
                respond to probes",
        ..DEFAULTS
    },
    FaultInfo {
        name: "stop",
        description: "terminate a process gracefully and restart it",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "SIGTERM; the time until the process exits is measured",
        healing: HEALED_BY_RESTART,
        proof: "the process's exit code is 0",
        ..DEFAULTS
    },
    FaultInfo {
        name: "rolling-restart",
        description: "restart the targets one at a time, each after the previous one is serving \
            again",
        modes: &[Real, Sim],
        damage: Damage::Restart,
        injection: "SIGTERM to one server, restart it, wait until it serves reads, then continue \
                    with the next",
        healing: HEALED_BY_RESTART,
        proof: "every target exited with code 0 and has a new PID",
        ..DEFAULTS
    },
    FaultInfo {
        name: "partition",
        aliases: &["node-cut", "pod-partition"],
        description: "drop all packets between the target and others, in one or both directions",
        targets: &[Server, Node, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        injection: "addresses are added to a set in an nftables bridge table in the switch's \
                    namespace; one transaction cuts all links at once",
        healing: "the nftables set elements expire in the kernel, so the partition ends even if \
                  the harness dies",
        proof: "probes time out on every cut link and succeed on the other links",
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "loss",
        aliases: &["lossy", "lossy-member", "pod-loss"],
        description: "drop a percentage of the target's packets",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        injection: "an nftables numgen rule in the switch's namespace drops packets at random",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule's dropped-packet counter increased",
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "delay",
        aliases: &["slow", "slow-member", "delayed-member", "pod-delay"],
        description: "delay the target's packets; jitter also reorders them",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        injection: "the server's packets go through NFQUEUE to a process that delays each one, \
                    because netem is often unavailable",
        healing: "the kernel bypasses the queue once that process exits, which it does when the \
                  fault ends or the harness exits",
        proof: "a probe's round-trip time increased by at least the delay",
        prerequisites: &[Prerequisite::Netns, Prerequisite::PacketQueue],
        ..DEFAULTS
    },
    FaultInfo {
        name: "duplicate",
        description: "deliver some messages twice",
        modes: &[Sim, Schedule],
        limitation: "TCP removes duplicates before they reach Kontiki, so the fault would test \
            nothing",
        proof: "the simulated network counted duplicated messages",
        ..DEFAULTS
    },
    FaultInfo {
        name: "bandwidth",
        aliases: &["narrow-member", "pod-bandwidth"],
        description: "limit the bandwidth of the target's link",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        injection: "an nftables rule in the switch's namespace drops the server's packets above \
                    the rate limit",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule's dropped-packet counter increased",
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "power-loss",
        aliases: &["power", "power-all", "node-loss"],
        description: "cut a machine's power, losing all data that was not fsynced",
        targets: &[Server, Node],
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "`disk: ext4`: the links are cut, the process is stopped, the loop-mounted \
                    file system gets the shutdown ioctl without a journal flush, the process is \
                    killed, and the image is remounted (which replays its journal). `disk: fuse`: \
                    the file system drops or tears unsynced writes",
        healing: HEALED_BY_RESTART,
        proof: "a sentinel file that was fsynced survives, and one that was not fsynced is gone",
        prerequisites: &[Prerequisite::LoopExt4],
        ..DEFAULTS
    },
    FaultInfo {
        name: "fsync-eio",
        aliases: &["sync-error", "disk-sync-error"],
        description: "make fsync fail with an I/O error",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the FUSE file system under the data directory returns EIO from fsync and \
                    discards the unsynced data, as the kernel does",
        healing: "fsync works again when the fault ends; the file system exits with the harness",
        proof: "the file system's counter of failed fsyncs increased",
        prerequisites: &[Prerequisite::Fuse],
        ..DEFAULTS
    },
    FaultInfo {
        name: "lying-fsync",
        aliases: &["lying-disk", "power-lying-disk"],
        description: "make fsync succeed without persisting data, then cut the power; outside the \
            fault model, so acknowledged writes are lost",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the FUSE file system reports success from fsync but persists nothing; the \
                    fault ends with a power loss",
        healing: HEALED_BY_RESTART,
        proof: "the file system's counter of ignored fsyncs increased",
        prerequisites: &[Prerequisite::Fuse],
        ..DEFAULTS
    },
    FaultInfo {
        name: "disk-full",
        description: "make writes fail because the disk is full",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the FUSE file system returns ENOSPC for every write that needs a new block",
        healing: "space is available again when the fault ends; a server that exited is restarted",
        proof: "writing a sentinel file fails with ENOSPC",
        prerequisites: &[Prerequisite::Fuse],
        ..DEFAULTS
    },
    FaultInfo {
        name: "disk-slow",
        aliases: &["slow-disk"],
        description: "slow down every fsync",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the FUSE file system sleeps in fsync",
        healing: "fsync returns to normal speed when the fault ends; the file system exits with \
                  the harness",
        proof: "fsync of a sentinel file takes at least the configured delay",
        prerequisites: &[Prerequisite::Fuse],
        ..DEFAULTS
    },
    FaultInfo {
        name: "disk-stall",
        aliases: &["stalled-disk"],
        description: "make the disk unresponsive until the fault ends",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the FUSE file system blocks every write and fsync until the fault ends",
        healing: "blocked calls return when the fault ends; the file system exits with the harness",
        proof: "fsync of a sentinel file does not return before the fault ends",
        prerequisites: &[Prerequisite::Fuse],
        ..DEFAULTS
    },
    FaultInfo {
        name: "bit-rot",
        aliases: &["disk-bit-rot"],
        description: "flip a bit in a file while its server is down; the server must detect the \
            corruption and not serve the data",
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the server is killed, one bit of its newest WAL segment is flipped, and the \
                    server is restarted",
        healing: "if the server refuses to start from the corrupt disk, as it should, it is \
                  replaced as in replace-member",
        proof: "the file's content changed",
        ..DEFAULTS
    },
    FaultInfo {
        name: "clock-jump",
        aliases: &["wall-jump"],
        description: "shift a server's wall clock until the fault ends; timers are not affected",
        modes: &[Real, Sim, Schedule],
        injection: "a shim loaded into the process adds an offset from a memory-mapped file to \
                    CLOCK_REALTIME only",
        healing: "the offset is reset to zero; the cleanup process resets it if the harness does \
                  not",
        proof: "the shim's counter of shifted clock reads increased",
        prerequisites: &[Prerequisite::Compiler],
        ..DEFAULTS
    },
    FaultInfo {
        name: "clock-drift",
        aliases: &["drift"],
        description: "make a server's clocks and timers run faster or slower",
        modes: &[Sim, Schedule],
        limitation: "shifting the monotonic clock breaks every futex deadline in the process, so \
            the fault would only test the shim",
        proof: "the server's clock diverged from the other servers' clocks",
        ..DEFAULTS
    },
    FaultInfo {
        name: "overload",
        aliases: &["busy"],
        description: "add many clients that write large values concurrently (in simulation: every \
            task of a server waits for a CPU)",
        targets: &[Cluster],
        modes: &[Real, Sim, Schedule],
        injection: "additional clients send requests through all members as fast as they can",
        healing: "the clients stop; they run inside the harness",
        proof: "the additional clients got responses or were rejected with ResourceExhausted",
        ..DEFAULTS
    },
    FaultInfo {
        name: "replace-member",
        description: "remove a server, wipe its disk, and join it as a new member",
        modes: &[Real, Sim, Schedule],
        damage: Damage::DataLoss,
        injection: "SIGKILL, wipe, `kontiki server install --join --replace`; with --by-flags: \
                    MemberRemove, MemberAdd at the same address, MemberPromote",
        healing: "not needed: the replacement restores the cluster",
        proof: "the member list shows a new ID in place of the old one, and the new member is \
                serving",
        ..DEFAULTS
    },
    FaultInfo {
        name: "rotate-authorities",
        description: "rotate all CAs while the cluster is serving",
        targets: &[Cluster],
        modes: &[Real],
        limitation: NO_CERTIFICATES,
        injection: "`kontiki authority rotate --keep-old` on a server; the clients copy its new \
                    certificates; then `kontiki authority rotate`",
        healing: "not reverted; the servers continue the rotation on their own",
        proof: "a server rejects the old client certificates on both of its ports and accepts the \
                new ones",
        ..DEFAULTS
    },
    FaultInfo {
        name: "clocks-ahead",
        description: "move the clocks of all machines a year forward permanently, so that every \
            certificate expires",
        targets: &[Cluster],
        modes: &[Real],
        limitation: NO_CERTIFICATES,
        injection: "the clock-jump shim shifts all servers and nodes; the clients use the same \
                    date and copy certificates that a server has renewed",
        healing: "not reverted; the machines renew their certificates on their own",
        proof: "a server rejects the old client certificates on both of its ports and accepts the \
                new ones",
        prerequisites: &[Prerequisite::Compiler],
        ..DEFAULTS
    },
    FaultInfo {
        name: "node-freeze",
        description: "freeze everything on a node, and resume it after its pods have been \
            replaced on other nodes",
        targets: &[Node],
        modes: &[Real, Sim, Schedule],
        injection: "the node agent, which hosts the simulated pods, is stopped and its links are \
                    cut",
        healing: "the agent resumes when the fault ends; the cleanup process resumes it if the \
                  harness does not",
        proof: "the kernel reports the agent as stopped, and no heartbeat arrives",
        ..DEFAULTS
    },
    FaultInfo {
        name: "agent-crash",
        aliases: &["agent-kill"],
        description: "kill a node agent with SIGKILL and restart it when the fault ends",
        targets: &[Node],
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "SIGKILL to the agent",
        healing: HEALED_BY_RESTART,
        proof: "the wait status shows that the process was killed by signal 9",
        ..DEFAULTS
    },
    FaultInfo {
        name: "runtime-crash",
        aliases: &["runtime-kill"],
        description: "make a node's container runtime unavailable; its containers keep running",
        targets: &[Node],
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the node's simulated runtime rejects every call from the agent",
        healing: "the runtime responds again when the fault ends, even if another process has \
                  died in the meantime",
        proof: "the runtime's own log shows a rejected call",
        ..DEFAULTS
    },
    FaultInfo {
        name: "nat-reset",
        description: "silence the open connections of a node, as a NAT that restarts does; new \
            ones work",
        targets: &[Node],
        modes: &[Real],
        limitation: "simulated connections have no ports",
        injection: "an nftables rule in the switch's namespace drops the packets of each TCP \
                    connection that the node has at that moment",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule has dropped packets",
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "port-block",
        description: "block one port of a server, as a firewall rule does",
        modes: &[Real, Sim, Schedule],
        injection: "an nftables rule in the switch's namespace drops every packet to the port, \
                    also of established connections; the server still reaches itself",
        healing: "the nftables set elements expire in the kernel",
        proof: "a new connection times out, and the rule has dropped packets",
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "hang",
        description: "hang everything in a server except its store",
        modes: &[Real, Sim, Schedule],
        injection: "a helper stops the main thread and the workers of the main runtime with ptrace",
        healing: "the threads continue when the helper exits, which it does on its own; the fault \
                  also ends if the server restarts itself",
        proof: "/livez does not respond, and the store does",
        prerequisites: &[Prerequisite::Compiler],
        ..DEFAULTS
    },
    FaultInfo {
        name: "fd-exhaustion",
        description: "make a server run out of file descriptors",
        modes: &[Real],
        limitation: NO_PROCESSES,
        injection: "prlimit lowers the process's soft limit below the number of its open files",
        healing: "the limit is restored, by the cleanup process if the harness does not; the \
                  fault also ends if the server restarts itself",
        proof: "the store does not respond on a new connection",
        ..DEFAULTS
    },
    FaultInfo {
        name: "memory-limit",
        description: "make a server exceed its memory budget",
        modes: &[Real],
        limitation: NO_PROCESSES,
        injection: "the server restarts with the smallest --memory, takes its leadership back if \
                    it had it, and large ConfigMaps are created through another server",
        healing: "the ConfigMaps are deleted, and the server restarts without the flag",
        proof: "the kernel reports more anonymous memory for the process than its budget",
        ..DEFAULTS
    },
    FaultInfo {
        name: "disk-fill",
        description: "fill a server's disk with other files, except for free-mib",
        modes: &[Real],
        limitation: "a simulated disk is either full or not; use disk-full",
        damage: Damage::Restart,
        injection: "a file beside the data directory takes the free space of the ext4 image",
        healing: "the file is deleted; the image is removed with the run",
        proof: "the file system reports no more free space than requested",
        prerequisites: &[Prerequisite::LoopExt4],
        ..DEFAULTS
    },
    FaultInfo {
        name: "other-settings",
        description: "restart a server with a setting that differs from its peers'",
        modes: &[Real],
        limitation: "simulated servers share one configuration",
        injection: "the server restarts with one more flag, and takes its leadership back if it \
                    had it",
        healing: "the server restarts without the flag",
        proof: "the kernel shows the flag in the command line of the new process",
        ..DEFAULTS
    },
    FaultInfo {
        name: "stale-data",
        description: "restart a server from an older copy of its data",
        modes: &[Real],
        limitation: NO_DISK_COPIES,
        damage: Damage::DataLoss,
        injection: "the data directory is copied while the process is stopped; a few seconds \
                    later the server is killed, and restarts from the copy",
        healing: "if the server has not caught up when the fault ends, it is replaced as in \
                  replace-member",
        proof: "the server had applied log entries that the copy lacks",
        ..DEFAULTS
    },
    FaultInfo {
        name: "server-copy",
        description: "run a copy of a server beside the original",
        modes: &[Real],
        limitation: NO_DISK_COPIES,
        injection: "the data directory is copied while the process is stopped; the copy starts at \
                    another address, and restarts 2 s after each exit, as under systemd",
        healing: HEALED_BY_DELETING_COPY,
        proof: COPY_HAS_CONNECTED,
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "node-copy",
        description: "run a copy of a node beside the original; the copy must run no pod",
        targets: &[Node],
        modes: &[Real, Schedule],
        limitation: "the simulator copies a node only while no other fault is active",
        injection: "the data directory is copied while the agent is stopped; the copy starts at \
                    another address, without containers",
        healing: HEALED_BY_DELETING_COPY,
        proof: COPY_HAS_CONNECTED,
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "lost-servers-return",
        description: "boot the two servers that were lost before a recovery; they must stop \
            within 15 s",
        targets: &[Cluster],
        modes: &[Real],
        limitation: "simulated servers are not installed, so none can be recovered",
        injection: "before the run, the cluster loses two of three servers and is recovered with \
                    `kontiki server install --recover`; the lost servers boot behind a partition, \
                    which ends while the recovered server restarts",
        healing: "the lost servers are killed",
        proof: "both lost servers passed /readyz, so they had formed a second cluster",
        prerequisites: &[Prerequisite::Netns],
        ..DEFAULTS
    },
    FaultInfo {
        name: "dependency",
        description: "break a webhook, log or other outside dependency of one or all servers",
        modes: &[Real],
        limitation: "simulated servers have no outside dependencies",
        injection: "the harness serves the dependency, as a mock server or a FUSE file system, \
                    fails the calls of the targets, and sends them requests that need it",
        healing: "the dependency works again when the fault ends; it exits with the harness",
        proof: "the dependency counted a call that it failed",
        prerequisites: &[Prerequisite::Netns, Prerequisite::Fuse],
        ..DEFAULTS
    },
    FaultInfo {
        name: "reconcile-bug",
        description: "make a controller panic or loop on one object",
        modes: &[Real],
        limitation: NO_PROCESSES,
        injection: "all servers run with KONTIKI_RECONCILE_FAULTS=1, and a Deployment is created \
                    with the annotation chaos.kontiki.dev/reconcile",
        healing: "the Deployment is deleted",
        proof: "the Deployment's status has no observedGeneration when the fault ends",
        ..DEFAULTS
    },
];
