//! What a scheduled fault hits, and which faults and targets the simulation can combine.

use std::fmt;

use kontiki_experiment::fault::{Direction, Fault, FaultKind, Mode, Plane, Shape, TargetKind};
use serde::{Deserialize, Serialize};

/// What a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// All members, all links, or the store as a whole.
    Cluster,
    /// The n-th Kubernetes node.
    Node(u8),
    #[serde(untagged)]
    Server(MemberSelector),
}

/// The member that a fault targets. It is resolved when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberSelector {
    /// The current leader, or member 0 if there is none.
    Leader,
    /// The n-th member that is not the leader.
    Follower(u8),
    /// The n-th member.
    Member(u8),
}

/// The links that `partition` or `flapping` cuts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    pub shape: Shape,
    pub direction: Direction,
    pub plane: Plane,
}

impl Cut {
    /// A node and the servers cannot reach each other.
    pub const NODE: Self = Self {
        plane: Plane::All,
        ..Self::ISOLATE
    };
    /// A member and its peers cannot reach each other.
    pub const ISOLATE: Self = Self::of_peers(Shape::Isolate, Direction::Both);
    /// A member and the store's clients cannot reach each other.
    pub const CLIENTS: Self = Self {
        plane: Plane::Clients,
        ..Self::ISOLATE
    };

    pub const fn of_peers(shape: Shape, direction: Direction) -> Self {
        Self {
            shape,
            direction,
            plane: Plane::Peers,
        }
    }

    pub const fn of(fault: &Fault) -> Option<Self> {
        match *fault {
            Fault::Partition {
                shape,
                direction,
                plane,
                ..
            }
            | Fault::Flapping {
                shape,
                direction,
                plane,
                ..
            } => Some(Self {
                shape,
                direction,
                plane,
            }),
            _ => None,
        }
    }

    pub const fn partition(self) -> Fault {
        Fault::partition(self.shape, self.direction, self.plane)
    }

    fn fits(self, target: Target) -> bool {
        let is_symmetric = self == Self::of_peers(self.shape, Direction::Both);
        match (self.shape, target) {
            (Shape::Isolate, Target::Server(_)) => {
                self.plane == Plane::Peers || self == Self::CLIENTS
            }
            (Shape::Isolate, Target::Node(_)) => self == Self::NODE,
            (Shape::Halves, Target::LEADER)
            | (Shape::Bridge | Shape::Ring | Shape::Random, Target::Cluster) => is_symmetric,
            _ => false,
        }
    }
}

impl Target {
    pub const LEADER: Self = Self::Server(MemberSelector::Leader);

    pub const fn member(index: u8) -> Self {
        Self::Server(MemberSelector::Member(index))
    }

    pub const fn follower(index: u8) -> Self {
        Self::Server(MemberSelector::Follower(index))
    }

    /// Returns whether the nemesis can inject `fault`, with all of its parameters, into this target.
    pub(super) fn accepts(self, fault: &Fault) -> bool {
        let kind = fault.kind();
        let fits = match (self, kind) {
            (Self::Node(_), _) => kind.info().targets.contains(&TargetKind::Node),
            (_, FaultKind::Overload) => self != Self::Cluster,
            (Self::Server(_), _) => kind.usual_target() == TargetKind::Server,
            (_, FaultKind::Partition | FaultKind::Flapping) => true,
            (_, FaultKind::PowerLoss | FaultKind::Loss | FaultKind::Delay) => true,
            (Self::Cluster, _) => kind.usual_target() == TargetKind::Cluster,
        };
        fits && kind.supports(Mode::Schedule)
            && fault.unsupported_parameter(Mode::Schedule).is_none()
            && Cut::of(fault).is_none_or(|cut| cut.fits(self))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Node(index) => write!(f, "node {index}"),
            Self::Server(MemberSelector::Leader) => f.write_str("the leader"),
            Self::Server(MemberSelector::Follower(index)) => write!(f, "follower {index}"),
            Self::Server(MemberSelector::Member(index)) => write!(f, "member {index}"),
        }
    }
}
