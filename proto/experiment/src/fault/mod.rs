//! Every fault that Kontiki can inject.
//!
//! A [`Fault`] says what fails and how severely. Plans, simulator schedules, Experiments, leases and
//! operator tests all hold this type, and add when, where and for how long. Histories and reports
//! hold its [`FaultKind`]. A fault therefore has the same name and parameters everywhere.
//!
//! Faults are not split into a type for each mode, because several apply to servers, nodes and pods
//! alike, and separate types drifted apart. In exchange, whoever reads a fault from a user checks
//! [`FaultKind::supports`] and [`Fault::unsupported_parameter`].
//!
//! To add a fault:
//! 1. Define it in `catalogue.rs`.
//! 2. Inject it in each mode that it lists: `chaos/src/real/inject`, `chaos/src/sim/nemesis`, or the
//!    component that its [`Injector`] names.
//! 3. Regenerate `docs/reference/faults.md`.

mod catalogue;
mod defaults;
mod define;
mod dependency;
mod info;
mod parameters;

use std::fmt;

use schemars::{JsonSchema as _, Schema, SchemaGenerator, json_schema};
use serde_json::json;

pub use self::catalogue::{Fault, FaultKind};
pub use self::dependency::{Dependency, Failure};
pub use self::info::{Damage, Effect, FaultInfo, Injector, MODES, Mode, Prerequisite, TargetKind};
pub use self::parameters::{
    Bug, Direction, DnsCode, JoinMode, Peer, Percent, Plane, Port, Setting, Shape, Unsynced,
    name_in_plans,
};
use crate::duration::HumanDuration;

/// The default of the parameter `by` of `delay` on a server.
pub const DEFAULT_SERVER_DELAY: HumanDuration = HumanDuration::millis(50);
/// The default of the parameter `by` of `delay` on a pod.
pub const DEFAULT_POD_DELAY: HumanDuration = HumanDuration::millis(100);

impl FaultKind {
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns the faults that `mode` can inject.
    pub fn of_mode(mode: Mode) -> impl Iterator<Item = Self> {
        let all = Self::ALL.iter().copied();
        all.filter(move |kind| kind.supports(mode))
    }

    /// Returns the faults that a plan can inject into machines. Each is also a built-in plan.
    pub fn on_machines() -> impl Iterator<Item = Self> {
        let all = Self::ALL.iter().copied();
        all.filter(|kind| kind.is_on_machines())
    }

    /// Returns whether a plan can inject the fault into machines.
    pub fn is_on_machines(self) -> bool {
        (self.supports(Mode::Real) || self.supports(Mode::Sim))
            && !matches!(self.usual_target(), TargetKind::Pods | TargetKind::Client)
    }

    pub const fn name(self) -> &'static str {
        self.info().name
    }

    pub const fn usual_target(self) -> TargetKind {
        self.info().targets[0]
    }

    pub fn supports(self, mode: Mode) -> bool {
        self.info().modes.contains(&mode)
    }

    pub fn has(self, effect: Effect) -> bool {
        self.info().effects.contains(&effect)
    }

    /// Returns the fault with its default parameters, or `None` if one of them has no default.
    pub fn with_defaults(self) -> Option<Fault> {
        serde_json::from_value(json!({ self.name(): {} })).ok()
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Returns the JSON schema of a field that takes one of `kinds`, by name or with parameters.
pub fn schema(generator: &mut SchemaGenerator, kinds: impl Iterator<Item = FaultKind>) -> Schema {
    let names: Vec<_> = kinds.map(FaultKind::name).collect();
    let all = Fault::json_schema(generator).to_value();
    let mut forms = all["oneOf"].as_array().cloned().unwrap_or_default();
    forms.retain(|form| names.iter().any(|name| form["required"][0] == *name));
    forms.insert(0, json!({ "type": "string", "enum": names }));
    json_schema!({ "anyOf": forms })
}

/// The packets that a network fault affects.
#[derive(Clone, Copy, Debug)]
pub struct Traffic<'a> {
    pub peer: Option<&'a Peer>,
    pub ports: &'a [u16],
    pub direction: Direction,
}

impl Fault {
    pub const fn name(&self) -> &'static str {
        self.kind().name()
    }

    pub const fn info(&self) -> &'static FaultInfo {
        self.kind().info()
    }

    pub fn has(&self, effect: Effect) -> bool {
        self.kind().has(effect)
    }

    /// Returns a `partition` of machines.
    pub const fn partition(shape: Shape, direction: Direction, plane: Plane) -> Self {
        Self::Partition {
            shape,
            plane,
            direction,
            peer: None,
            ports: Vec::new(),
        }
    }

    /// Returns an `overload` for the simulator, which adds no clients but makes tasks wait.
    pub fn overload_of_cpu(cpu_wait: HumanDuration) -> Self {
        Self::Overload {
            clients: defaults::overload_clients(),
            bytes: defaults::value_bytes(),
            cpu_wait: Some(cpu_wait),
        }
    }

    /// Returns the name of a parameter that is set, but that `mode` would ignore. For the entries
    /// of a plan, the mode is [`Mode::Experiment`] on pods and clients, and [`Mode::Real`] otherwise.
    pub fn unsupported_parameter(&self, mode: Mode) -> Option<&'static str> {
        let limited = [
            (mode != Mode::Experiment).then(|| self.pod_parameter()),
            (mode == Mode::Experiment).then(|| self.machine_parameter()),
            (mode != Mode::Schedule).then(|| self.schedule_parameter()),
        ];
        limited.into_iter().find_map(Option::flatten)
    }

    fn pod_parameter(&self) -> Option<&'static str> {
        let traffic = self.traffic()?;
        match self {
            _ if traffic.peer.is_some() => Some("peer"),
            _ if !traffic.ports.is_empty() => Some("ports"),
            Self::Partition { .. } => None,
            Self::Delay { .. } => (traffic.direction != Direction::Out).then_some("direction"),
            _ => (traffic.direction != Direction::Both).then_some("direction"),
        }
    }

    fn machine_parameter(&self) -> Option<&'static str> {
        match *self {
            Self::Partition { shape, .. } if shape != Shape::Isolate => Some("shape"),
            Self::Partition { plane, .. } if plane != Plane::All => Some("plane"),
            _ => None,
        }
    }

    fn schedule_parameter(&self) -> Option<&'static str> {
        match *self {
            Self::Partition { shape, .. } => {
                matches!(shape, Shape::Ring | Shape::Random).then_some("shape")
            }
            Self::Loss { duplicate, .. } => (duplicate.ppm() > 0).then_some("duplicate"),
            Self::PowerLoss { unsynced } => (unsynced == Unsynced::Prefix).then_some("unsynced"),
            Self::LyingFsync { unsynced } => (unsynced != Unsynced::Drop).then_some("unsynced"),
            Self::Overload { cpu_wait, .. } => cpu_wait.map(|_| "cpu-wait"),
            _ => None,
        }
    }

    /// Returns the parameters that decide what the fault breaks, separated by slashes.
    pub fn variant(&self) -> String {
        match self {
            Self::PortBlock { port, direction } => {
                format!("{}/{}", name_in_plans(port), name_in_plans(direction))
            }
            Self::Dependency { which, how } => format!("{}/{}", which.name(), name_in_plans(how)),
            Self::ReconcileBug { how } => name_in_plans(how),
            Self::OtherSettings { setting } => name_in_plans(setting),
            Self::ClockJump { ms } if ms.unsigned_abs() < 10_000 => "small".into(),
            _ => String::new(),
        }
    }

    /// Returns whether the fault acts on a part of a server that a witness does not have.
    pub const fn needs_api_server(&self) -> bool {
        matches!(
            self,
            Self::PortBlock {
                port: Port::Api,
                ..
            } | Self::Hang {}
                | Self::MemoryLimit {}
                | Self::OtherSettings { .. }
                | Self::Dependency { .. }
                | Self::ReconcileBug { .. }
        )
    }

    /// Returns the outside dependency that the fault breaks.
    pub const fn dependency(&self) -> Option<Dependency> {
        match self {
            Self::Dependency { which, .. } => Some(*which),
            _ => None,
        }
    }

    /// Returns the affected packets if this is a network fault.
    pub fn traffic(&self) -> Option<Traffic<'_>> {
        match self {
            Self::Partition {
                peer,
                ports,
                direction,
                ..
            }
            | Self::Loss {
                peer,
                ports,
                direction,
                ..
            }
            | Self::Delay {
                peer,
                ports,
                direction,
                ..
            }
            | Self::Bandwidth {
                peer,
                ports,
                direction,
                ..
            } => Some(Traffic {
                peer: peer.as_ref(),
                ports,
                direction: *direction,
            }),
            _ => None,
        }
    }

    /// Returns whether an API fault can happen to a request with this verb.
    pub fn applies_to_verb(&self, verb: &str) -> bool {
        match self {
            Self::LostResponse {} | Self::ClientKill {} => is_write(verb),
            Self::ApiError { code: 409 } => matches!(verb, "update" | "patch"),
            Self::ApiError { .. } | Self::ApiDelay { .. } => true,
            Self::StaleList {} => verb == "list",
            _ => self.is_watch_fault() && verb == "watch",
        }
    }

    /// Returns whether the fault hits a write after it has succeeded.
    pub fn follows_write(&self) -> bool {
        matches!(self, Self::LostResponse {} | Self::ClientKill {})
    }

    /// Returns whether the fault acts on running watches, and not on new requests.
    pub fn is_watch_fault(&self) -> bool {
        matches!(
            self,
            Self::WatchCut {} | Self::WatchLag { .. } | Self::WatchExpired { .. }
        )
    }
}

/// The verbs of the Kubernetes API.
pub const VERBS: [&str; 8] = [
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
];

pub fn is_write(verb: &str) -> bool {
    !matches!(verb, "get" | "list" | "watch")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_and_kind_are_written_with_the_one_name() {
        for &kind in FaultKind::ALL {
            assert_eq!(FaultKind::from_name(kind.name()), Some(kind));
            assert_eq!(json!(kind), kind.name());
            let Some(fault) = kind.with_defaults() else {
                assert!(kind.name().starts_with("volume-"), "{kind} needs defaults");
                continue;
            };
            assert_eq!(fault.kind(), kind);
            assert!(json!(fault).get(kind.name()).is_some(), "{kind}");
            assert_eq!(
                serde_json::from_value::<Fault>(json!(fault)).unwrap(),
                fault
            );
            for (mode, _) in MODES {
                assert_eq!(fault.unsupported_parameter(mode), None, "{kind}");
            }
        }
    }

    #[test]
    fn definitions_describe_each_of_their_modes() {
        for kind in FaultKind::on_machines() {
            let info = kind.info();
            let [real, sim] = [Mode::Real, Mode::Sim].map(|mode| kind.supports(mode));
            let texts = [info.proof, info.injection, info.healing, info.limitation];
            let present = texts.map(|text| !text.is_empty());
            assert_eq!(present, [true, real, real, real != sim], "{kind}");
            assert!(!sim || kind.supports(Mode::Schedule), "{kind}");
        }
        for kind in FaultKind::ALL {
            let info = kind.info();
            let present = [info.injector.is_some(), !info.hits.is_empty()];
            assert_eq!(present, [kind.supports(Mode::Experiment); 2], "{kind}");
            assert!(!info.targets.is_empty(), "{kind}");
        }
    }

    #[test]
    fn parameter_is_unsupported_outside_its_mode() {
        let modes = [Mode::Real, Mode::Schedule, Mode::Experiment];
        let [machines, schedules, pods] = [&modes[..2], &modes[1..2], &modes[2..]];
        for (name, parameter, value, supported) in [
            ("partition", "direction", json!("in"), &modes[..]),
            ("partition", "plane", json!("peers"), machines),
            ("partition", "shape", json!("halves"), machines),
            ("partition", "shape", json!("ring"), schedules),
            ("partition", "ports", json!([80]), pods),
            ("bandwidth", "peer", json!({"service": "db"}), pods),
            ("loss", "direction", json!("out"), pods),
            ("delay", "direction", json!("both"), pods),
            ("loss", "duplicate", json!(5), schedules),
            ("power-loss", "unsynced", json!("prefix"), schedules),
            ("lying-fsync", "unsynced", json!("torn"), schedules),
            ("overload", "cpu-wait", json!("2ms"), schedules),
        ] {
            let fault: Fault = serde_json::from_value(json!({name: {parameter: value}})).unwrap();
            for mode in modes {
                let expected = (!supported.contains(&mode)).then_some(parameter);
                assert_eq!(
                    fault.unsupported_parameter(mode),
                    expected,
                    "{fault:?} {mode:?}"
                );
            }
        }
    }
}
