//! The faults that hit only pods or API clients, and those that no plan can name.

use super::info::Mode::{self, Experiment, External, Operator, Real, Schedule};
use super::info::TargetKind::{self, Client, Cluster, Node, Pods, Server};
use super::info::{DEFAULTS, Damage, FaultInfo};

#[rustfmt::skip]
pub(super) const OTHER_FAULTS: &[FaultInfo] = &[
    fault("pod-delete", &[Pods], &[Real, Experiment, External],
        "delete a pod").with_aliases(&["delete-pods"]),
    fault("container-kill", &[Pods], &[Real, Experiment], "kill containers with SIGKILL"),
    fault("dns-error", &[Pods], &[Real, Experiment], "answer a pod's DNS queries with an error"),
    fault("dns-delay", &[Pods], &[Real, Experiment], "delay the answers to a pod's DNS queries"),
    fault("cpu-pressure", &[Pods], &[Real, Experiment], "run busy threads in a container"),
    fault("memory-pressure", &[Pods], &[Real, Experiment], "hold memory in a container"),
    fault("volume-full", &[Pods], &[Real, Experiment], "take all free space of a volume"),
    fault("volume-error", &[Pods], &[Real, Experiment], "make opening the files of a volume fail"),
    fault("node-drain", &[Pods], &[Real, Experiment, External],
        "cordon a pod's node and evict its pods").with_aliases(&["drain"]),

    fault("lost-response", &[Client], &[Real, Experiment, Operator],
        "execute a write, and respond with 504 Timeout"),
    fault("api-error", &[Client], &[Real, Experiment, Operator],
        "reject a request with 429, 500 or 503, or cause a 409 by writing the object first")
        .with_aliases(&["error-409", "error-429", "error-500", "error-503"]),
    fault("api-delay", &[Client], &[Real, Experiment, Operator],
        "delay a request before it is executed").with_aliases(&["delay"]),
    fault("watch-cut", &[Client], &[Real, Experiment, Operator], "close open watches"),
    fault("watch-lag", &[Client], &[Real, Experiment, Operator], "delay the events of watches"),
    fault("watch-expired", &[Client], &[Real, Experiment, Operator],
        "make open watches miss events, and end them with 410 Gone"),
    fault("stale-list", &[Client], &[Real, Experiment, Operator],
        "answer lists with resourceVersion=0 from the state before the fault"),
    fault("client-kill", &[Client], &[Real, Experiment, Operator],
        "execute a write, and kill the client before it gets the response").with_aliases(&["kill"]),
    fault("down", &[Client], &[Operator],
        "stop the operator before a step, and start it afterwards"),
    fault("missed-state", &[Client], &[Operator],
        "hide events from the operator until the objects have stopped changing"),
    fault("time-travel", &[Client], &[Operator],
        "one step later, restart the operator against a stale server that is back at a write"),

    fault("agent-pause", &[Node], &[External],
        "suspend a node agent with SIGSTOP; its containers keep running")
        .with_aliases(&["stop-agents"]),

    fault("flapping", &[Server], &[Schedule], "start and end a partition repeatedly"),
    fault("reset", &[Server], &[Schedule], "reset all connections of a server"),
    fault("flush", &[Server], &[Schedule], "flush a server's storage engine"),
    fault("transfer", &[Server], &[Schedule], "transfer leadership to a server"),
    fault("compact", &[Cluster], &[Schedule], "compact the MVCC history up to a recent revision"),
    fault("remove-member", &[Server], &[Schedule],
        "remove a running member, which must notice that, and then replace it"),
    fault("add-member", &[Cluster], &[Schedule],
        "add a member on a spare machine, and remove it when the fault ends"),

    // The simulator injects these by itself.
    fault("backup-outage", &[Cluster], &[],
        "make the backup location unavailable, in a simulation with backups"),
    fault("new-member", &[Server], &[],
        "wipe the disk of a simulated member after its removal").with_damage(Damage::DataLoss),
    fault("watchdog-restart", &[Server], &[],
        "restart a simulated server that its watchdog has terminated").with_damage(Damage::Restart),
];

const fn fault(
    name: &'static str,
    targets: &'static [TargetKind],
    modes: &'static [Mode],
    description: &'static str,
) -> FaultInfo {
    FaultInfo {
        name,
        description,
        targets,
        modes,
        ..DEFAULTS
    }
}

impl FaultInfo {
    const fn with_aliases(self, aliases: &'static [&'static str]) -> Self {
        Self { aliases, ..self }
    }

    const fn with_damage(self, damage: Damage) -> Self {
        Self { damage, ..self }
    }
}
