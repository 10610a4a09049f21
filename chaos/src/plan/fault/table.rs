//! Static descriptions of all faults: supported modes, injection, healing, proof of effect and
//! prerequisites. `kontiki chaos list` and `kontiki chaos explain` print them.

/// Whether a mode (simulation or real-process) supports a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Supported,
    /// The fault is not supported, for the given reason.
    Unsupported(&'static str),
}

impl Support {
    pub const fn is_supported(self) -> bool {
        matches!(self, Self::Supported)
    }
}

/// A host capability that real-process mode needs to inject a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Prerequisite {
    /// Root privileges, network namespaces, and a bridge with nftables in one of the namespaces.
    Netns,
    /// `/dev/fuse`, and root privileges to mount it.
    Fuse,
    /// A loop device, ext4, and a C compiler for the system call that simulates a power loss.
    LoopExt4,
    /// The kernel's packet queue (the iptables NFQUEUE target).
    PacketQueue,
    /// A C compiler, for the shim that shifts a process's clock.
    Compiler,
}

impl Prerequisite {
    /// Returns the description that `explain` and `doctor` print.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Netns => "root, network namespaces, and a bridge with nftables",
            Self::Fuse => "root and /dev/fuse",
            Self::LoopExt4 => "root, a loop device, mkfs.ext4, and a C compiler",
            Self::PacketQueue => "root, iptables, and the kernel's NFQUEUE target",
            Self::Compiler => {
                "a C compiler (cc), to build the clock shim that is loaded into the process"
            }
        }
    }
}

/// The static description of one fault.
#[derive(Clone, Copy, Debug)]
pub struct FaultInfo {
    pub name: &'static str,
    /// A one-line summary.
    pub description: &'static str,
    /// Support in simulation mode.
    pub sim: Support,
    /// Support in real-process mode.
    pub real: Support,
    /// How real-process mode injects the fault.
    pub injection: &'static str,
    /// How the fault heals, also if the harness dies.
    pub healing: &'static str,
    /// The evidence that the fault took effect. A run without this evidence is invalid.
    pub proof: &'static str,
    /// Host capabilities that real-process mode needs.
    pub prerequisites: &'static [Prerequisite],
}

const HEALED_BY_RESTART: &str = "the process is restarted when the fault ends; if the harness \
    dies, its cleanup process stops the whole cluster";

const NO_CERTIFICATES: Support = Support::Unsupported("simulated machines have no certificates");

const NO_PROCESSES: Support =
    Support::Unsupported("simulated servers have no threads, descriptors or memory of their own");

const NO_DISK_COPIES: Support = Support::Unsupported("a simulated disk cannot be copied");

const HEALED_BY_DELETING_COPY: &str = "the copy is killed, and its data is deleted";

const COPY_HAS_CONNECTED: &str =
    "the switch counted connections that servers accepted from the copy";

pub const FAULTS: &[FaultInfo] = &[
    FaultInfo {
        name: "crash",
        description: "kill a process with SIGKILL and restart it when the fault ends",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "SIGKILL to the process",
        healing: HEALED_BY_RESTART,
        proof: "the wait status shows that the process was killed by signal 9",
        prerequisites: &[],
    },
    FaultInfo {
        name: "pause",
        description: "suspend a process, like a suspended machine or a long garbage collection \
            pause",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "SIGSTOP, later SIGCONT",
        healing: "SIGCONT when the fault ends; the cleanup process sends it if the harness does \
                  not",
        proof: "the kernel reports the process as stopped (state T), and the process does not \
                respond to probes",
        prerequisites: &[],
    },
    FaultInfo {
        name: "stop",
        description: "terminate a process gracefully and restart it",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "SIGTERM; the time until the process exits is measured",
        healing: HEALED_BY_RESTART,
        proof: "the process's exit code is 0",
        prerequisites: &[],
    },
    FaultInfo {
        name: "rolling-restart",
        description: "restart the targets one at a time, each after the previous one is serving \
            again",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "SIGTERM to one server, restart it, wait until it serves reads, then continue \
                    with the next",
        healing: HEALED_BY_RESTART,
        proof: "every target exited with code 0 and has a new PID",
        prerequisites: &[],
    },
    FaultInfo {
        name: "partition",
        description: "partition the network (shape: isolate, halves or bridge; one or both \
            directions; all, peer or client traffic)",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "addresses are added to a set in an nftables bridge table in the switch's \
                    namespace; one transaction cuts all links at once",
        healing: "the nftables set elements expire in the kernel, so the partition ends even if \
                  the harness dies",
        proof: "probes time out on every cut link and succeed on the other links",
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "loss",
        description: "drop a percentage of a server's packets in both directions",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "an nftables numgen rule in the switch's namespace drops packets at random",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule's dropped-packet counter increased",
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "delay",
        description: "delay a server's packets; jitter also reorders them",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the server's packets go through NFQUEUE to a process that delays each one, \
                    because netem is often unavailable",
        healing: "the kernel bypasses the queue once that process exits, which it does when the \
                  fault ends or the harness exits",
        proof: "a probe's round-trip time increased by at least the delay",
        prerequisites: &[Prerequisite::Netns, Prerequisite::PacketQueue],
    },
    FaultInfo {
        name: "duplicate",
        description: "deliver some messages twice",
        sim: Support::Supported,
        real: Support::Unsupported(
            "TCP removes duplicates before they reach Kontiki, so the fault would test nothing",
        ),
        injection: "",
        healing: "",
        proof: "the simulated network counted duplicated messages",
        prerequisites: &[],
    },
    FaultInfo {
        name: "bandwidth",
        description: "limit the bandwidth of a server's link",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "an nftables rule in the switch's namespace drops the server's packets above \
                    the rate limit",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule's dropped-packet counter increased",
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "power-loss",
        description: "cut a machine's power, losing all data that was not fsynced",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "`disk: ext4`: the links are cut, the process is stopped, the loop-mounted \
                    file system gets the shutdown ioctl without a journal flush, the process is \
                    killed, and the image is remounted (which replays its journal). `disk: fuse`: \
                    the file system drops or tears unsynced writes",
        healing: HEALED_BY_RESTART,
        proof: "a sentinel file that was fsynced survives, and one that was not fsynced is gone",
        prerequisites: &[Prerequisite::LoopExt4],
    },
    FaultInfo {
        name: "fsync-eio",
        description: "make fsync fail with an I/O error",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the FUSE file system under the data directory returns EIO from fsync and \
                    discards the unsynced data, as the kernel does",
        healing: "fsync works again when the fault ends; the file system exits with the harness",
        proof: "the file system's counter of failed fsyncs increased",
        prerequisites: &[Prerequisite::Fuse],
    },
    FaultInfo {
        name: "lying-fsync",
        description: "make fsync succeed without persisting data, then cut the power; outside the \
            fault model, so acknowledged writes are lost",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the FUSE file system reports success from fsync but persists nothing; the \
                    fault ends with a power loss",
        healing: HEALED_BY_RESTART,
        proof: "the file system's counter of ignored fsyncs increased",
        prerequisites: &[Prerequisite::Fuse],
    },
    FaultInfo {
        name: "disk-full",
        description: "make writes fail because the disk is full",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the FUSE file system returns ENOSPC for every write that needs a new block",
        healing: "space is available again when the fault ends; a server that exited is restarted",
        proof: "writing a sentinel file fails with ENOSPC",
        prerequisites: &[Prerequisite::Fuse],
    },
    FaultInfo {
        name: "disk-slow",
        description: "slow down every fsync",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the FUSE file system sleeps in fsync",
        healing: "fsync returns to normal speed when the fault ends; the file system exits with \
                  the harness",
        proof: "fsync of a sentinel file takes at least the configured delay",
        prerequisites: &[Prerequisite::Fuse],
    },
    FaultInfo {
        name: "disk-stall",
        description: "make the disk unresponsive until the fault ends",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the FUSE file system blocks every write and fsync until the fault ends",
        healing: "blocked calls return when the fault ends; the file system exits with the harness",
        proof: "fsync of a sentinel file does not return before the fault ends",
        prerequisites: &[Prerequisite::Fuse],
    },
    FaultInfo {
        name: "bit-rot",
        description: "flip a bit in a file while its server is down; the server must detect the \
            corruption and not serve the data",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the server is killed, one bit of its newest WAL segment is flipped, and the \
                    server is restarted",
        healing: "if the server refuses to start from the corrupt disk, as it should, it is \
                  replaced as in replace-member",
        proof: "the file's content changed",
        prerequisites: &[],
    },
    FaultInfo {
        name: "clock-jump",
        description: "shift a server's wall clock until the fault ends; timers are not affected",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "a shim loaded into the process adds an offset from a memory-mapped file to \
                    CLOCK_REALTIME only",
        healing: "the offset is reset to zero; the cleanup process resets it if the harness does \
                  not",
        proof: "the shim's counter of shifted clock reads increased",
        prerequisites: &[Prerequisite::Compiler],
    },
    FaultInfo {
        name: "clock-drift",
        description: "make a server's clocks and timers run faster or slower",
        sim: Support::Supported,
        real: Support::Unsupported(
            "shifting the monotonic clock breaks every futex deadline in the process, so the \
             fault would only test the shim",
        ),
        injection: "",
        healing: "",
        proof: "the server's clock diverged from the other servers' clocks",
        prerequisites: &[],
    },
    FaultInfo {
        name: "overload",
        description: "add many clients that write large values concurrently (in simulation: every \
            task of a server waits for a CPU)",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "additional clients send requests through all members as fast as they can",
        healing: "the clients stop; they run inside the harness",
        proof: "the additional clients got responses or were rejected with ResourceExhausted",
        prerequisites: &[],
    },
    FaultInfo {
        name: "replace-member",
        description: "remove a server, wipe its disk, and join it as a new member",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "SIGKILL, wipe, `kontiki server install --join --replace`; with --by-flags: \
                    MemberRemove, MemberAdd at the same address, MemberPromote",
        healing: "not needed: the replacement restores the cluster",
        proof: "the member list shows a new ID in place of the old one, and the new member is \
                serving",
        prerequisites: &[],
    },
    FaultInfo {
        name: "rotate-authorities",
        description: "rotate all CAs while the cluster is serving",
        sim: NO_CERTIFICATES,
        real: Support::Supported,
        injection: "`kontiki authority rotate --keep-old` on a server; the clients copy its new \
                    certificates; then `kontiki authority rotate`",
        healing: "not reverted; the servers continue the rotation on their own",
        proof: "a server rejects the old client certificates on both of its ports and accepts the \
                new ones",
        prerequisites: &[],
    },
    FaultInfo {
        name: "clocks-ahead",
        description: "move the clocks of all machines a year forward permanently, so that every \
            certificate expires",
        sim: NO_CERTIFICATES,
        real: Support::Supported,
        injection: "the clock-jump shim shifts all servers and nodes; the clients use the same \
                    date and copy certificates that a server has renewed",
        healing: "not reverted; the machines renew their certificates on their own",
        proof: "a server rejects the old client certificates on both of its ports and accepts the \
                new ones",
        prerequisites: &[Prerequisite::Compiler],
    },
    FaultInfo {
        name: "node-freeze",
        description: "freeze everything on a node, and resume it after its pods have been \
            replaced on other nodes",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the node agent, which hosts the simulated pods, is stopped and its links are \
                    cut",
        healing: "the agent resumes when the fault ends; the cleanup process resumes it if the \
                  harness does not",
        proof: "the kernel reports the agent as stopped, and no heartbeat arrives",
        prerequisites: &[],
    },
    FaultInfo {
        name: "agent-crash",
        description: "kill a node agent with SIGKILL and restart it when the fault ends",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "SIGKILL to the agent",
        healing: HEALED_BY_RESTART,
        proof: "the wait status shows that the process was killed by signal 9",
        prerequisites: &[],
    },
    FaultInfo {
        name: "runtime-crash",
        description: "make a node's container runtime unavailable; its containers keep running",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "the node's simulated runtime rejects every call from the agent",
        healing: "the runtime responds again when the fault ends, even if another process has \
                  died in the meantime",
        proof: "the runtime's own log shows a rejected call",
        prerequisites: &[],
    },
    FaultInfo {
        name: "port-block",
        description: "block one port of a server (port: api or peer; direction: in, out or both)",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "an nftables rule in the switch's namespace drops every packet to the port, \
                    also of established connections; the server still reaches itself",
        healing: "the nftables set elements expire in the kernel",
        proof: "a new connection times out, and the rule has dropped packets",
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "hang",
        description: "hang everything in a server except its store",
        sim: Support::Supported,
        real: Support::Supported,
        injection: "a helper stops the main thread and the workers of the main runtime with ptrace",
        healing: "the threads continue when the helper exits, which it does on its own; the fault \
                  also ends if the server restarts itself",
        proof: "/livez does not respond, and the store does",
        prerequisites: &[Prerequisite::Compiler],
    },
    FaultInfo {
        name: "fd-exhaustion",
        description: "make a server run out of file descriptors",
        sim: NO_PROCESSES,
        real: Support::Supported,
        injection: "prlimit lowers the process's soft limit below the number of its open files",
        healing: "the limit is restored, by the cleanup process if the harness does not; the \
                  fault also ends if the server restarts itself",
        proof: "the store does not respond on a new connection",
        prerequisites: &[],
    },
    FaultInfo {
        name: "memory-limit",
        description: "make a server exceed its memory budget",
        sim: NO_PROCESSES,
        real: Support::Supported,
        injection: "the server restarts with the smallest --memory, takes its leadership back if \
                    it had it, and large ConfigMaps are created through another server",
        healing: "the ConfigMaps are deleted, and the server restarts without the flag",
        proof: "the kernel reports more anonymous memory for the process than its budget",
        prerequisites: &[],
    },
    FaultInfo {
        name: "disk-fill",
        description: "fill a server's disk with other files, except for free-mib",
        sim: Support::Unsupported("a simulated disk is either full or not; use disk-full"),
        real: Support::Supported,
        injection: "a file beside the data directory takes the free space of the ext4 image",
        healing: "the file is deleted; the image is removed with the run",
        proof: "the file system reports no more free space than requested",
        prerequisites: &[Prerequisite::LoopExt4],
    },
    FaultInfo {
        name: "other-settings",
        description: "restart a server with a setting that differs from its peers' (setting: \
            encryption or service-account-issuer)",
        sim: Support::Unsupported("simulated servers share one configuration"),
        real: Support::Supported,
        injection: "the server restarts with one more flag, and takes its leadership back if it \
                    had it",
        healing: "the server restarts without the flag",
        proof: "the kernel shows the flag in the command line of the new process",
        prerequisites: &[],
    },
    FaultInfo {
        name: "stale-data",
        description: "restart a server from an older copy of its data",
        sim: NO_DISK_COPIES,
        real: Support::Supported,
        injection: "the data directory is copied while the process is stopped; a few seconds \
                    later the server is killed, and restarts from the copy",
        healing: "if the server has not caught up when the fault ends, it is replaced as in \
                  replace-member",
        proof: "the server had applied log entries that the copy lacks",
        prerequisites: &[],
    },
    FaultInfo {
        name: "server-copy",
        description: "run a copy of a server beside the original",
        sim: NO_DISK_COPIES,
        real: Support::Supported,
        injection: "the data directory is copied while the process is stopped; the copy starts at \
                    another address, and restarts 2 s after each exit, as under systemd",
        healing: HEALED_BY_DELETING_COPY,
        proof: COPY_HAS_CONNECTED,
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "node-copy",
        description: "run a copy of a node beside the original; the copy must run no pod",
        sim: NO_DISK_COPIES,
        real: Support::Supported,
        injection: "the data directory is copied while the agent is stopped; the copy starts at \
                    another address, without containers",
        healing: HEALED_BY_DELETING_COPY,
        proof: COPY_HAS_CONNECTED,
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "lost-servers-return",
        description: "boot the two servers that were lost before a recovery; they must stop \
            within 15 s",
        sim: Support::Unsupported("simulated servers are not installed, so none can be recovered"),
        real: Support::Supported,
        injection: "before the run, the cluster loses two of three servers and is recovered with \
                    `kontiki server install --recover`; the lost servers boot behind a partition, \
                    which ends while the recovered server restarts",
        healing: "the lost servers are killed",
        proof: "both lost servers passed /readyz, so they had formed a second cluster",
        prerequisites: &[Prerequisite::Netns],
    },
    FaultInfo {
        name: "dependency",
        description: "break a webhook, log or other outside dependency of one or all servers \
            (which: see `kontiki chaos schema`; how: hang, slow, refuse or nonsense)",
        sim: Support::Unsupported("simulated servers have no outside dependencies"),
        real: Support::Supported,
        injection: "the harness serves the dependency, as a mock server or a FUSE file system, \
                    fails the calls of the targets, and sends them requests that need it",
        healing: "the dependency works again when the fault ends; it exits with the harness",
        proof: "the dependency counted a call that it failed",
        prerequisites: &[Prerequisite::Netns, Prerequisite::Fuse],
    },
    FaultInfo {
        name: "reconcile-bug",
        description: "make a controller panic or loop on one object (how: panic or loop)",
        sim: NO_PROCESSES,
        real: Support::Supported,
        injection: "all servers run with KONTIKI_RECONCILE_FAULTS=1, and a Deployment is created \
                    with the annotation chaos.kontiki.dev/reconcile",
        healing: "the Deployment is deleted",
        proof: "the Deployment's status has no observedGeneration when the fault ends",
        prerequisites: &[],
    },
];

/// Returns the description of the fault called `name`.
pub fn find(name: &str) -> Option<&'static FaultInfo> {
    FAULTS.iter().find(|info| info.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_table_is_complete() {
        let mut names: Vec<_> = FAULTS.iter().map(|info| info.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), FAULTS.len(), "names must be unique");
        for info in FAULTS {
            assert!(
                !info.description.is_empty() && !info.proof.is_empty(),
                "{} needs a description and a proof",
                info.name
            );
            assert!(
                info.sim.is_supported() || info.real.is_supported(),
                "{} must be supported in some mode",
                info.name
            );
            assert_eq!(
                info.real.is_supported(),
                !info.injection.is_empty() && !info.healing.is_empty(),
                "{} must describe injection and healing exactly if real-process mode supports it",
                info.name
            );
        }
        assert!(find("crash").is_some() && find("x").is_none());
    }
}
