//! What a fault's definition says about it, apart from its parameters.

use serde::Serialize;

/// The properties of one fault.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct FaultInfo {
    pub name: &'static str,
    pub description: &'static str,
    /// What the fault can hit, with its usual target first.
    pub targets: &'static [TargetKind],
    pub modes: &'static [Mode],
    /// Why a plan can use the fault in only one of [`Mode::Real`] and [`Mode::Sim`].
    #[serde(skip)]
    pub limitation: &'static str,
    #[serde(skip)]
    pub effects: &'static [Effect],
    #[serde(skip)]
    pub damage: Damage,
    /// How real-process mode injects the fault into a machine.
    #[serde(skip)]
    pub injection: &'static str,
    /// How that heals, also if the harness dies.
    #[serde(skip)]
    pub healing: &'static str,
    /// The evidence that it took effect. A run without this evidence is invalid.
    #[serde(skip)]
    pub proof: &'static str,
    #[serde(skip)]
    pub prerequisites: &'static [Prerequisite],
    /// Which component injects the fault in an experiment.
    #[serde(skip)]
    pub injector: Option<Injector>,
    /// What an experiment counts as proof of the fault's effect.
    #[serde(skip)]
    pub hits: &'static str,
}

impl FaultInfo {
    pub(super) const EMPTY: Self = Self {
        name: "",
        description: "",
        targets: &[],
        modes: &[],
        limitation: "",
        effects: &[],
        damage: Damage::None,
        injection: "",
        healing: "",
        proof: "",
        prerequisites: &[],
        injector: None,
        hits: "",
    };
}

/// The kind of target that a fault applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetKind {
    Server,
    Node,
    /// The cluster as a whole.
    Cluster,
    Pods,
    /// A client of the Kubernetes API.
    Client,
}

/// A way to inject faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    Real,
    Sim,
    Schedule,
    Experiment,
    Operator,
    External,
}

/// Each mode, and how a user selects it.
#[rustfmt::skip]
pub const MODES: [(Mode, &str); 6] = [
    (Mode::Real, "a plan, with `kontiki chaos real`"),
    (Mode::Sim, "a plan, with `kontiki chaos sim --plan` (machines only)"),
    (Mode::Schedule, "a seed or a schedule file, with `kontiki chaos sim` or `replay` (machines only)"),
    (Mode::Experiment, "an Experiment, or `kontiki chaos inject` (pods and clients only)"),
    (Mode::Operator, "`kontiki chaos operator`"),
    (Mode::External, "`kontiki chaos real --target --allow`, in an existing cluster"),
];

/// A property of a fault that plans and injectors must allow for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// An affected server may be unable to vote or respond in time, so it counts against the budget.
    ImpairsServer,
    /// The target keeps running, but cannot do all of its work or has a rival. The fault's built-in
    /// plan has the checks `service` and `honest-status`.
    LeavesSick,
    /// An affected server may, or even should, exit on its own.
    MayExit,
    /// The fault breaks an assumption that every consensus protocol makes about disks. Only
    /// `beyond-model` plans may use it.
    BeyondModel,
    /// The fault happens once, and so has no duration.
    Instant,
}

/// The worst that a fault may do to a server or an agent. The checkers must allow for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    None,
    /// The process restarts.
    Restart,
    /// The process restarts without its data, or without the newest part.
    DataLoss,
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
            Self::Compiler => "a C compiler (cc), to build a helper",
        }
    }
}

/// Which component injects a fault of an experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Injector {
    /// Whoever runs the experiment, through the Kubernetes API.
    Runner,
    /// The agent on the pod's node.
    Node,
    /// Every API server.
    Server,
}
