//! What the catalogue records about a fault.

use serde::Serialize;

/// One fault.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct FaultInfo {
    pub name: &'static str,
    /// Names that released flags, files and JSON output have for this fault, or for one form of it.
    pub aliases: &'static [&'static str],
    pub description: &'static str,
    /// What the fault can hit, with its usual target first.
    pub targets: &'static [TargetKind],
    pub modes: &'static [Mode],
    /// Why a plan can use the fault in only one of [`Mode::Real`] and [`Mode::Sim`].
    #[serde(skip)]
    pub limitation: &'static str,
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
}

pub(super) const DEFAULTS: FaultInfo = FaultInfo {
    name: "",
    aliases: &[],
    description: "",
    targets: &[TargetKind::Server],
    modes: &[],
    limitation: "",
    damage: Damage::None,
    injection: "",
    healing: "",
    proof: "",
    prerequisites: &[],
};

impl FaultInfo {
    /// Returns the name and the aliases.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.aliases.iter().copied())
    }

    pub fn supports(&self, mode: Mode) -> bool {
        self.modes.contains(&mode)
    }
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
            Self::Compiler => {
                "a C compiler (cc), to build the clock shim that is loaded into the process"
            }
        }
    }
}
