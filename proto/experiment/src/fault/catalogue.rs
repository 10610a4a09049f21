//! The definition of every fault: its name, its parameters, and its [`FaultInfo`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::defaults::{self, is_default};
use super::define::faults;
use super::dependency::{Dependency, Failure};
use super::info::Effect::{BeyondModel, ImpairsServer, Instant, LeavesSick, MayExit};
use super::info::Mode::{Experiment, External, Operator, Real, Schedule, Sim};
use super::info::TargetKind::{Client, Cluster, Node, Pods, Server};
use super::info::{Damage, FaultInfo, Injector, Prerequisite};
use super::parameters::{
    Bug, Direction, DnsCode, JoinMode, Peer, Percent, Plane, Port, Setting, Shape, Unsynced,
};
use crate::duration::HumanDuration;

const HEALED_BY_RESTART: &str = "the process is restarted when the fault ends; if the harness \
    dies, its cleanup process stops the whole cluster";

const NO_CERTIFICATES: &str = "simulated machines have no certificates";

const NO_PROCESSES: &str = "simulated servers have no threads, descriptors or memory of their own";

const NO_DISK_COPIES: &str = "a simulated disk cannot be copied";

const HEALED_BY_DELETING_COPY: &str = "the copy is killed, and its data is deleted";

const COPY_HAS_CONNECTED: &str =
    "the switch counted connections that servers accepted from the copy";

faults! {
    // Machines, in the order of the plan `all`.
    "crash" => Crash {} with {
        description: "kill a process with SIGKILL and restart it when the fault ends",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer],
        damage: Damage::Restart,
        injection: "SIGKILL to the process",
        healing: HEALED_BY_RESTART,
        proof: "the wait status shows that the process was killed by signal 9",
    }

    "pause" => Pause {} with {
        description: "suspend the target's processes, like a long garbage collection pause",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        effects: &[ImpairsServer],
        injection: "SIGSTOP, later SIGCONT",
        healing: "SIGCONT when the fault ends; the cleanup process sends it if the harness does \
            not",
        proof: "the kernel reports the process as stopped (state T), and the process does not \
            respond to probes",
        injector: Some(Injector::Node),
        hits: "containers frozen",
    }

    "stop" => Stop {} with {
        description: "terminate a process gracefully and restart it",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer],
        damage: Damage::Restart,
        injection: "SIGTERM; the time until the process exits is measured",
        healing: HEALED_BY_RESTART,
        proof: "the process's exit code is 0",
    }

    "rolling-restart" => RollingRestart {} with {
        description: "restart the targets one at a time, each after the previous one is serving \
            again",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer],
        damage: Damage::Restart,
        injection: "SIGTERM to one server, restart it, wait until it serves reads, then continue \
            with the next",
        healing: HEALED_BY_RESTART,
        proof: "every target exited with code 0 and has a new PID",
    }

    "partition" => Partition {
        /// Machines only: which members are separated. By default, `isolate`.
        #[serde(default, skip_serializing_if = "is_default")]
        shape: Shape,
        /// Machines only: which traffic is dropped. By default, all.
        #[serde(default, skip_serializing_if = "is_default")]
        plane: Plane,
        /// The direction of the dropped packets, as seen from the target.
        #[serde(default)]
        direction: Direction,
        /// Pods only: the other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// Pods only: TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
    } with {
        description: "drop all packets between the target and others, in one or both directions",
        targets: &[Server, Node, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        effects: &[ImpairsServer],
        injection: "addresses are added to a set in an nftables bridge table in the switch's \
            namespace; one transaction cuts all links at once",
        healing: "the nftables set elements expire in the kernel, so the partition ends even if \
            the harness dies",
        proof: "probes time out on every cut link and succeed on the other links",
        prerequisites: &[Prerequisite::Netns],
        injector: Some(Injector::Node),
        hits: "packets dropped",
    }

    "loss" => Loss {
        /// Percentage of packets to drop.
        #[serde(default = "defaults::percent")]
        percent: Percent,
        /// Schedules only: percentage of messages that are also delivered twice.
        #[serde(default, skip_serializing_if = "is_default")]
        duplicate: Percent,
        /// Pods only: the direction of the affected packets. By default, both.
        #[serde(default, skip_serializing_if = "is_default")]
        direction: Direction,
        /// Pods only: the other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// Pods only: TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
    } with {
        description: "drop a percentage of the target's packets",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        effects: &[ImpairsServer],
        injection: "an nftables numgen rule in the switch's namespace drops packets at random",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule's dropped-packet counter increased",
        prerequisites: &[Prerequisite::Netns],
        injector: Some(Injector::Node),
        hits: "packets dropped",
    }

    "delay" => Delay {
        /// Minimum delay of each packet. By default, 50ms on a server and 100ms on a pod.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        by: Option<HumanDuration>,
        /// Maximum additional delay, chosen at random for each packet.
        #[serde(default)]
        jitter: HumanDuration,
        /// Pods only: the direction of the affected packets. By default, out.
        #[serde(default = "defaults::outbound", skip_serializing_if = "defaults::is_outbound")]
        direction: Direction,
        /// Pods only: the other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// Pods only: TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
    } with {
        description: "delay the target's packets; jitter also reorders them",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        effects: &[ImpairsServer],
        injection: "the server's packets go through NFQUEUE to a process that delays each one, \
            because netem is often unavailable",
        healing: "the kernel bypasses the queue once that process exits, which it does when the \
            fault ends or the harness exits",
        proof: "a probe's round-trip time increased by at least the delay",
        prerequisites: &[Prerequisite::Netns, Prerequisite::PacketQueue],
        injector: Some(Injector::Node),
        hits: "packets delayed",
    }

    "duplicate" => Duplicate {
        /// Percentage of messages to duplicate.
        #[serde(default = "defaults::percent")]
        percent: Percent,
    } with {
        description: "deliver some messages twice",
        targets: &[Server],
        modes: &[Sim, Schedule],
        limitation: "TCP removes duplicates before they reach Kontiki, so the fault would test \
            nothing",
        proof: "the simulated network counted duplicated messages",
    }

    "bandwidth" => Bandwidth {
        /// The limit, in kilobytes per second.
        #[serde(default = "defaults::kbytes")]
        kbytes: u32,
        /// Pods only: the direction of the affected packets. By default, both.
        #[serde(default, skip_serializing_if = "is_default")]
        direction: Direction,
        /// Pods only: the other side of the traffic. By default, every address.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Peer>,
        /// Pods only: TCP and UDP ports, at either end. By default, all traffic.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ports: Vec<u16>,
    } with {
        description: "limit the bandwidth of the target's link",
        targets: &[Server, Pods],
        modes: &[Real, Sim, Schedule, Experiment],
        effects: &[ImpairsServer],
        injection: "an nftables rule in the switch's namespace drops the server's packets above \
            the rate limit",
        healing: "the nftables set elements expire in the kernel",
        proof: "the rule's dropped-packet counter increased",
        prerequisites: &[Prerequisite::Netns],
        injector: Some(Injector::Node),
        hits: "packets dropped",
    }

    "power-loss" => PowerLoss {
        /// What happens to the data that a server has written but not fsynced. A node loses it.
        #[serde(default)]
        unsynced: Unsynced,
    } with {
        description: "cut a machine's power, losing all data that was not fsynced",
        targets: &[Server, Node],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer],
        damage: Damage::Restart,
        injection: "`disk: ext4`: the links are cut, the process is stopped, the loop-mounted file \
            system gets the shutdown ioctl without a journal flush, the process is killed, and the \
            image is remounted (which replays its journal). `disk: fuse`: the file system drops or \
            tears unsynced writes",
        healing: HEALED_BY_RESTART,
        proof: "a sentinel file that was fsynced survives, and one that was not fsynced is gone",
        prerequisites: &[Prerequisite::LoopExt4],
    }

    "fsync-eio" => FsyncEio {} with {
        description: "make fsync fail with an I/O error",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, MayExit],
        damage: Damage::Restart,
        injection: "the FUSE file system under the data directory returns EIO from fsync and \
            discards the unsynced data, as the kernel does",
        healing: "fsync works again when the fault ends; the file system exits with the harness",
        proof: "the file system's counter of failed fsyncs increased",
        prerequisites: &[Prerequisite::Fuse],
    }

    "lying-fsync" => LyingFsync {
        /// Schedules only: what the power loss does to the data. By default, `drop`.
        #[serde(default, skip_serializing_if = "is_default")]
        unsynced: Unsynced,
    } with {
        description: "make fsync succeed without persisting data, then cut the power; outside the \
            fault model, so acknowledged writes are lost",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, MayExit, BeyondModel],
        damage: Damage::Restart,
        injection: "the FUSE file system reports success from fsync but persists nothing; the \
            fault ends with a power loss",
        healing: HEALED_BY_RESTART,
        proof: "the file system's counter of ignored fsyncs increased",
        prerequisites: &[Prerequisite::Fuse],
    }

    "disk-full" => DiskFull {} with {
        description: "make writes fail because the disk is full",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, MayExit],
        damage: Damage::Restart,
        injection: "the FUSE file system returns ENOSPC for every write that needs a new block",
        healing: "space is available again when the fault ends; a server that exited is \
            restarted",
        proof: "writing a sentinel file fails with ENOSPC",
        prerequisites: &[Prerequisite::Fuse],
    }

    "disk-slow" => DiskSlow {
        /// Additional time that each fsync takes.
        #[serde(default = "defaults::fsync_delay")]
        by: HumanDuration,
    } with {
        description: "slow down every fsync",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer],
        damage: Damage::Restart,
        injection: "the FUSE file system sleeps in fsync",
        healing: "fsync returns to normal speed when the fault ends; the file system exits with \
            the harness",
        proof: "fsync of a sentinel file takes at least the configured delay",
        prerequisites: &[Prerequisite::Fuse],
    }

    "disk-stall" => DiskStall {} with {
        description: "make the disk unresponsive until the fault ends",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, MayExit],
        damage: Damage::Restart,
        injection: "the FUSE file system blocks every write and fsync until the fault ends",
        healing: "blocked calls return when the fault ends; the file system exits with the \
            harness",
        proof: "fsync of a sentinel file does not return before the fault ends",
        prerequisites: &[Prerequisite::Fuse],
    }

    "bit-rot" => BitRot {} with {
        description: "flip a bit in a file while its server is down; the server must detect the \
            corruption and not serve the data",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, MayExit],
        damage: Damage::Restart,
        injection: "the server is killed, one bit of its newest WAL segment is flipped, and the \
            server is restarted",
        healing: "if the server refuses to start from the corrupt disk, as it should, it is \
            replaced as in replace-member",
        proof: "the file's content changed",
    }

    "clock-jump" => ClockJump {
        /// Offset in milliseconds. A negative value moves the clock into the past.
        #[serde(default = "defaults::jump_ms")]
        ms: i64,
    } with {
        description: "shift a server's wall clock until the fault ends; timers are not affected",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        injection: "a shim loaded into the process adds an offset from a memory-mapped file to \
            CLOCK_REALTIME only",
        healing: "the offset is reset to zero; the cleanup process resets it if the harness does \
            not",
        proof: "the shim's counter of shifted clock reads increased",
        prerequisites: &[Prerequisite::Compiler],
    }

    "clock-drift" => ClockDrift {
        /// Drift in parts per million. A negative value slows the clocks down.
        #[serde(default = "defaults::ppm")]
        ppm: i32,
    } with {
        description: "make a server's clocks and timers run faster or slower",
        targets: &[Server],
        modes: &[Sim, Schedule],
        limitation: "shifting the monotonic clock breaks every futex deadline in the process, so \
            the fault would only test the shim",
        proof: "the server's clock diverged from the other servers' clocks",
    }

    "overload" => Overload {
        /// Real processes only: the number of additional clients.
        #[serde(default = "defaults::overload_clients")]
        clients: u16,
        /// Real processes only: the size of each value that they write, in bytes.
        #[serde(default = "defaults::value_bytes")]
        bytes: u32,
        /// Schedules only: the longest wait of a task for a CPU. By default, 100ms.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cpu_wait: Option<HumanDuration>,
    } with {
        description: "add many clients that write large values concurrently (in simulation: every \
            task of a server waits for a CPU)",
        targets: &[Cluster],
        modes: &[Real, Sim, Schedule],
        injection: "additional clients send requests through all members as fast as they can",
        healing: "the clients stop; they run inside the harness",
        proof: "the additional clients got responses or were rejected with ResourceExhausted",
    }

    "replace-member" => ReplaceMember {} with {
        description: "remove a server, wipe its disk, and join it as a new member",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, MayExit],
        damage: Damage::DataLoss,
        injection: "SIGKILL, wipe, `kontiki server install --join --replace`; with --by-flags: \
            MemberRemove, MemberAdd at the same address, MemberPromote",
        healing: "not needed: the replacement restores the cluster",
        proof: "the member list shows a new ID in place of the old one, and the new member is \
            serving",
    }

    "rotate-authorities" => RotateCa {} with {
        description: "rotate all CAs while the cluster is serving",
        targets: &[Cluster],
        modes: &[Real],
        limitation: NO_CERTIFICATES,
        injection: "`kontiki ca rotate --keep-old` on a server; the clients copy its new \
            certificates; then `kontiki ca rotate`",
        healing: "not reverted; the servers continue the rotation on their own",
        proof: "a server rejects the old client certificates on both of its ports and accepts the \
            new ones",
    }

    "clocks-ahead" => ClocksAhead {
        /// Number of days to move forward.
        #[serde(default = "defaults::days")]
        days: u16,
    } with {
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
    }

    "node-freeze" => NodeFreeze {} with {
        description: "freeze everything on a node, and resume it after its pods have been replaced \
            on other nodes",
        targets: &[Node],
        modes: &[Real, Sim, Schedule],
        injection: "the node agent, which hosts the simulated pods, is stopped and its links are \
            cut",
        healing: "the agent resumes when the fault ends; the cleanup process resumes it if the \
            harness does not",
        proof: "the kernel reports the agent as stopped, and no heartbeat arrives",
    }

    "agent-crash" => AgentCrash {} with {
        description: "kill a node agent with SIGKILL and restart it when the fault ends",
        targets: &[Node],
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "SIGKILL to the agent",
        healing: HEALED_BY_RESTART,
        proof: "the wait status shows that the process was killed by signal 9",
    }

    "runtime-crash" => RuntimeCrash {} with {
        description: "make a node's container runtime unavailable; its containers keep running",
        targets: &[Node],
        modes: &[Real, Sim, Schedule],
        damage: Damage::Restart,
        injection: "the node's simulated runtime rejects every call from the agent",
        healing: "the runtime responds again when the fault ends, even if another process has died \
            in the meantime",
        proof: "the runtime's own log shows a rejected call",
    }

    "nat-reset" => NatReset {} with {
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
    }

    "port-block" => PortBlock {
        /// The destination port of the connections.
        #[serde(default)]
        port: Port,
        /// `in` blocks connections to the target, and `out` those that the target makes.
        #[serde(default = "defaults::port_direction")]
        direction: Direction,
    } with {
        description: "block one port of a server, as a firewall rule does",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, LeavesSick],
        injection: "an nftables rule in the switch's namespace drops every packet to the port, \
            also of established connections; the server still reaches itself",
        healing: "the nftables set elements expire in the kernel",
        proof: "a new connection times out, and the rule has dropped packets",
        prerequisites: &[Prerequisite::Netns],
    }

    "hang" => Hang {} with {
        description: "hang everything in a server except its store",
        targets: &[Server],
        modes: &[Real, Sim, Schedule],
        effects: &[ImpairsServer, LeavesSick, MayExit],
        injection: "a helper stops the main thread and the workers of the main runtime with \
            ptrace",
        healing: "the threads continue when the helper exits, which it does on its own; the fault \
            also ends if the server restarts itself",
        proof: "/livez does not respond, and the store does",
        prerequisites: &[Prerequisite::Compiler],
    }

    "fd-exhaustion" => FdExhaustion {} with {
        description: "make a server run out of file descriptors",
        targets: &[Server],
        modes: &[Real],
        limitation: NO_PROCESSES,
        effects: &[ImpairsServer, LeavesSick, MayExit],
        injection: "prlimit lowers the process's soft limit below the number of its open files",
        healing: "the limit is restored, by the cleanup process if the harness does not; the fault \
            also ends if the server restarts itself",
        proof: "the store does not respond on a new connection",
    }

    "memory-limit" => MemoryLimit {} with {
        description: "store more objects than fit a server's memory budget",
        targets: &[Server],
        modes: &[Real],
        limitation: NO_PROCESSES,
        effects: &[ImpairsServer, LeavesSick],
        injection: "the server restarts with the smallest --memory, takes its leadership back if \
            it had it, and large ConfigMaps are created through another server",
        healing: "the ConfigMaps are deleted, and the server restarts without the flag",
        proof: "the server rejects a small ConfigMap with 507",
    }

    "disk-fill" => DiskFill {
        /// The space that stays free, in MiB.
        #[serde(default = "defaults::free_mib")]
        free_mib: u32,
    } with {
        description: "fill a server's disk with other files, except for free-mib",
        targets: &[Server],
        modes: &[Real],
        limitation: "a simulated disk is either full or not; use disk-full",
        effects: &[ImpairsServer, LeavesSick],
        damage: Damage::Restart,
        injection: "a file beside the data directory takes the free space of the ext4 image",
        healing: "the file is deleted; the image is removed with the run",
        proof: "the file system reports no more free space than requested",
        prerequisites: &[Prerequisite::LoopExt4],
    }

    "other-settings" => OtherSettings {
        /// The setting that differs.
        #[serde(default)]
        setting: Setting,
    } with {
        description: "restart a server with a setting that differs from its peers'",
        targets: &[Server],
        modes: &[Real],
        limitation: "simulated servers share one configuration",
        effects: &[ImpairsServer, LeavesSick],
        injection: "the server restarts with one more flag, and takes its leadership back if it \
            had it",
        healing: "the server restarts without the flag",
        proof: "the kernel shows the flag in the command line of the new process",
    }

    "stale-data" => StaleData {} with {
        description: "restart a server from an older copy of its data",
        targets: &[Server],
        modes: &[Real],
        limitation: NO_DISK_COPIES,
        effects: &[ImpairsServer, LeavesSick, MayExit],
        damage: Damage::DataLoss,
        injection: "the data directory is copied while the process is stopped; a few seconds later \
            the server is killed, and restarts from the copy",
        healing: "if the server has not caught up when the fault ends, it is replaced as in \
            replace-member",
        proof: "the server had applied log entries that the copy lacks",
    }

    "server-copy" => ServerCopy {} with {
        description: "run a copy of a server beside the original",
        targets: &[Server],
        modes: &[Real],
        limitation: NO_DISK_COPIES,
        effects: &[ImpairsServer, LeavesSick],
        injection: "the data directory is copied while the process is stopped; the copy starts at \
            another address, and restarts 2 s after each exit, as under systemd",
        healing: HEALED_BY_DELETING_COPY,
        proof: COPY_HAS_CONNECTED,
        prerequisites: &[Prerequisite::Netns],
    }

    "node-copy" => NodeCopy {} with {
        description: "run a copy of a node beside the original; the copy must run no pod",
        targets: &[Node],
        modes: &[Real, Schedule],
        limitation: "the simulator copies a node only while no other fault is active",
        effects: &[LeavesSick],
        injection: "the data directory is copied while the agent is stopped; the copy starts at \
            another address, without containers",
        healing: HEALED_BY_DELETING_COPY,
        proof: COPY_HAS_CONNECTED,
        prerequisites: &[Prerequisite::Netns],
    }

    "lost-servers-return" => LostServersReturn {} with {
        description: "boot the two servers that were lost before a recovery; they must stop within \
            15 s",
        targets: &[Cluster],
        modes: &[Real],
        limitation: "simulated servers are not installed, so none can be recovered",
        effects: &[LeavesSick],
        injection: "before the run, the cluster loses two of three servers and is recovered with \
            `kontiki server install --recover`; the lost servers boot behind a partition, which \
            ends while the recovered server restarts",
        healing: "the lost servers are killed",
        proof: "both lost servers passed /readyz, so they had formed a second cluster",
        prerequisites: &[Prerequisite::Netns],
    }

    "dependency" => Dependency {
        /// The dependency. The harness provides it, and configures all servers to use it.
        #[serde(default)]
        which: Dependency,
        /// How it fails.
        #[serde(default)]
        how: Failure,
    } with {
        description: "break a webhook, log or other outside dependency of one or all servers",
        targets: &[Server],
        modes: &[Real],
        limitation: "simulated servers have no outside dependencies",
        effects: &[LeavesSick],
        injection: "the harness serves the dependency, as a mock server or a FUSE file system, \
            fails the calls of the targets, and sends them requests that need it",
        healing: "the dependency works again when the fault ends; it exits with the harness",
        proof: "the dependency counted a call that it failed",
        prerequisites: &[Prerequisite::Netns, Prerequisite::Fuse],
    }

    "reconcile-bug" => ReconcileBug {
        /// What each reconcile of the Deployment does.
        #[serde(default)]
        how: Bug,
    } with {
        description: "make a controller panic or loop on one object",
        targets: &[Server],
        modes: &[Real],
        limitation: NO_PROCESSES,
        effects: &[LeavesSick, MayExit],
        injection: "all servers run with KONTIKI_RECONCILE_FAULTS=1, and a Deployment is created \
            with the annotation chaos.kontiki.dev/reconcile",
        healing: "the Deployment is deleted",
        proof: "the Deployment's status has no observedGeneration when the fault ends",
    }

    // Pods.
    "pod-delete" => PodDelete {
        /// Deletes it with a grace period of 1 s, instead of its own.
        #[serde(default)]
        now: bool,
    } with {
        description: "delete a pod",
        targets: &[Pods],
        modes: &[Real, Experiment, External],
        effects: &[Instant],
        injector: Some(Injector::Runner),
        hits: "pods deleted",
    }

    "container-kill" => ContainerKill {} with {
        description: "kill containers with SIGKILL",
        targets: &[Pods],
        modes: &[Real, Experiment],
        effects: &[Instant],
        injector: Some(Injector::Node),
        hits: "containers killed",
    }

    "dns-error" => DnsError {
        /// The response code.
        #[serde(default)]
        code: DnsCode,
        /// The affected names. Each also matches its subdomains, with any search domain appended.
        /// By default, all names.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        names: Vec<String>,
    } with {
        description: "answer a pod's DNS queries with an error",
        targets: &[Pods],
        modes: &[Real, Experiment],
        injector: Some(Injector::Node),
        hits: "queries failed",
    }

    "dns-delay" => DnsDelay {
        /// The delay of each answer.
        #[serde(default = "defaults::one_second")]
        by: HumanDuration,
        /// The affected names. Each also matches its subdomains, with any search domain appended.
        /// By default, all names.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        names: Vec<String>,
    } with {
        description: "delay the answers to a pod's DNS queries",
        targets: &[Pods],
        modes: &[Real, Experiment],
        injector: Some(Injector::Node),
        hits: "queries delayed",
    }

    "cpu-pressure" => CpuPressure {
        /// Number of threads.
        #[serde(default = "defaults::workers")]
        workers: u8,
    } with {
        description: "run busy threads in a container",
        targets: &[Pods],
        modes: &[Real, Experiment],
        injector: Some(Injector::Node),
        hits: "ms of CPU time used",
    }

    "memory-pressure" => MemoryPressure {
        /// How much, such as `256Mi`.
        #[serde(default = "defaults::memory_size")]
        size: String,
    } with {
        description: "hold memory in a container",
        targets: &[Pods],
        modes: &[Real, Experiment],
        injector: Some(Injector::Node),
        hits: "MiB held",
    }

    "volume-full" => VolumeFull {
        /// The volume's name in the pod.
        volume: String,
    } with {
        description: "take all free space of a volume",
        targets: &[Pods],
        modes: &[Real, Experiment],
        injector: Some(Injector::Node),
        hits: "KiB taken",
    }

    "volume-error" => VolumeError {
        /// The volume's name in the pod.
        volume: String,
    } with {
        description: "make opening the files of a volume fail",
        targets: &[Pods],
        modes: &[Real, Experiment],
        injector: Some(Injector::Node),
        hits: "accesses denied",
    }

    "node-drain" => NodeDrain {} with {
        description: "cordon a pod's node and evict its pods",
        targets: &[Pods],
        modes: &[Real, Experiment, External],
        injector: Some(Injector::Runner),
        hits: "pods evicted",
    }

    // Clients of the API.
    "lost-response" => LostResponse {} with {
        description: "execute a write, and respond with 504 Timeout",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "responses lost",
    }

    "api-error" => ApiError {
        /// 409, 429, 500 or 503. For 409, the object is rewritten just before an update or patch,
        /// which fails only if it names a resourceVersion. `kontiki chaos operator` and
        /// `kontiki envtest` take the fault with its code as one word, such as `error-409`.
        #[serde(default = "defaults::status_code")]
        code: u16,
    } with {
        description: "reject a request with 429, 500 or 503, or cause a 409 by writing the object \
            first",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "requests hit",
    }

    "api-delay" => ApiDelay {
        /// The delay of each request.
        #[serde(default = "defaults::one_second")]
        by: HumanDuration,
    } with {
        description: "delay a request before it is executed",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "requests delayed",
    }

    "watch-cut" => WatchCut {} with {
        description: "close open watches",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "watches closed",
    }

    "watch-lag" => WatchLag {
        /// Minimum delay of each event.
        #[serde(default = "defaults::one_second")]
        by: HumanDuration,
    } with {
        description: "delay the events of watches",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "deliveries delayed",
    }

    "watch-expired" => WatchExpired {
        /// How long a watch delivers nothing before it ends. The client misses these events.
        #[serde(default = "defaults::one_second")]
        after: HumanDuration,
    } with {
        description: "make open watches miss events, and end them with 410 Gone",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "watches expired",
    }

    "stale-list" => StaleList {} with {
        description: "answer lists with resourceVersion=0 from the state before the fault",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "stale lists",
    }

    "client-kill" => ClientKill {} with {
        description: "execute a write, and kill the client before it gets the response",
        targets: &[Client],
        modes: &[Real, Experiment, Operator],
        injector: Some(Injector::Server),
        hits: "clients killed",
    }

    "down" => Down {} with {
        description: "stop the operator before a step, and start it afterwards",
        targets: &[Client],
        modes: &[Operator],
    }

    "missed-state" => MissedState {} with {
        description: "hide events from the operator until the objects have stopped changing",
        targets: &[Client],
        modes: &[Operator],
    }

    "time-travel" => TimeTravel {} with {
        description: "one step later, restart the operator against a stale server that is back at \
            a write",
        targets: &[Client],
        modes: &[Operator],
    }

    // Faults that no plan can name.
    "agent-pause" => AgentPause {} with {
        description: "suspend a node agent with SIGSTOP; its containers keep running",
        targets: &[Node],
        modes: &[External],
    }

    "flapping" => Flapping {
        /// Which members are separated.
        #[serde(default)]
        shape: Shape,
        /// Which traffic is dropped.
        #[serde(default)]
        plane: Plane,
        /// The direction of the dropped packets, as seen from the target.
        #[serde(default)]
        direction: Direction,
        /// The time for which the links are cut, and for which they then work.
        #[serde(default = "defaults::one_second")]
        every: HumanDuration,
    } with {
        description: "start and end a partition repeatedly",
        targets: &[Server],
        modes: &[Schedule],
        effects: &[ImpairsServer],
    }

    "reset" => Reset {} with {
        description: "reset all connections of a server",
        targets: &[Server],
        modes: &[Schedule],
    }

    "flush" => Flush {} with {
        description: "flush a server's storage engine",
        targets: &[Server],
        modes: &[Schedule],
    }

    "transfer" => Transfer {} with {
        description: "transfer leadership to a server",
        targets: &[Server],
        modes: &[Schedule],
    }

    "compact" => Compact {} with {
        description: "compact the MVCC history up to a recent revision",
        targets: &[Cluster],
        modes: &[Schedule],
    }

    "remove-member" => RemoveMember {} with {
        description: "remove a running member, which must notice that, and then replace it",
        targets: &[Server],
        modes: &[Schedule],
        effects: &[ImpairsServer],
    }

    "add-member" => AddMember {
        /// How the member joins.
        #[serde(default)]
        join: JoinMode,
    } with {
        description: "add a member on a spare machine, and remove it when the fault ends",
        targets: &[Cluster],
        modes: &[Schedule],
    }

    // The simulator injects these by itself.
    "backup-outage" => BackupOutage {} with {
        description: "make the backup location unavailable, in a simulation with backups",
        targets: &[Cluster],
        modes: &[],
    }

    "new-member" => NewMember {} with {
        description: "wipe the disk of a simulated member after its removal",
        targets: &[Server],
        modes: &[],
        damage: Damage::DataLoss,
    }

    "watchdog-restart" => WatchdogRestart {} with {
        description: "restart a simulated server that its watchdog has terminated",
        targets: &[Server],
        modes: &[],
        damage: Damage::Restart,
    }
}
