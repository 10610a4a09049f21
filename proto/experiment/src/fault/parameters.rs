//! The types of the parameters of faults.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

/// A percentage from 0 to 100. Only schedules may have a fractional one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "f64")]
pub struct Percent {
    ppm: u32,
}

const PPM_PER_PERCENT: u32 = 10_000;

impl Percent {
    pub const fn whole(percent: u32) -> Self {
        Self::from_ppm(percent * PPM_PER_PERCENT)
    }

    pub const fn from_ppm(ppm: u32) -> Self {
        Self { ppm }
    }

    /// Returns the share in parts per million.
    pub const fn ppm(self) -> u32 {
        self.ppm
    }

    /// Returns whether this is an integer from 1 to 99, as plans and Experiments require.
    pub const fn is_whole_and_partial(self) -> bool {
        self.is_whole() && matches!(self.ppm / PPM_PER_PERCENT, 1..=99)
    }

    const fn is_whole(self) -> bool {
        self.ppm.is_multiple_of(PPM_PER_PERCENT)
    }

    fn as_f64(self) -> f64 {
        f64::from(self.ppm) / f64::from(PPM_PER_PERCENT)
    }
}

impl TryFrom<f64> for Percent {
    type Error = &'static str;

    fn try_from(percent: f64) -> Result<Self, Self::Error> {
        let ppm = (percent * f64::from(PPM_PER_PERCENT)).round() as u32;
        let is_valid = (0.0..=100.0).contains(&percent);
        is_valid
            .then_some(Self { ppm })
            .ok_or("must be a percentage from 0 to 100")
    }
}

impl Serialize for Percent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_whole() {
            serializer.serialize_u32(self.ppm / PPM_PER_PERCENT)
        } else {
            serializer.serialize_f64(self.as_f64())
        }
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_f64().fmt(f)
    }
}

/// The other side of the traffic that a network fault affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Peer {
    /// The pods that match this label selector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The Service with this name, and its pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The namespace of the pods or the Service. By default, that of the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Address ranges, such as `192.0.2.0/24`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cidrs: Vec<String>,
}

/// The direction of packets, as seen from the fault's target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    #[default]
    Both,
    In,
    Out,
}

/// A DNS response code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DnsCode {
    #[default]
    ServFail,
    NxDomain,
}

/// What a reconcile with a bug does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Bug {
    /// It panics.
    #[default]
    Panic,
    /// It never returns.
    Loop,
}

/// A port of a server.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Port {
    /// The Kubernetes API, which nodes use too.
    #[default]
    Api,
    /// Raft.
    Peer,
}

/// A setting that must be equal on all servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Setting {
    /// The cluster encrypts its Secrets, and the target lacks the key.
    #[default]
    Encryption,
    /// The target has another `--service-account-issuer`.
    ServiceAccountIssuer,
}

/// Which members a partition separates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Shape {
    /// Separates the targets from all other members.
    #[default]
    Isolate,
    /// Splits the cluster in two, with the target on the smaller side.
    Halves,
    /// Splits the cluster into two sides that can both reach the target but not each other.
    Bridge,
    /// Schedules only: each member can reach only its neighbours.
    Ring,
    /// Schedules only: each direction of each link is cut at random.
    Random,
}

/// The traffic that a partition drops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Plane {
    /// All traffic: peers, clients and nodes.
    #[default]
    All,
    /// Only traffic between members. Clients can still reach the target, which exposes stale reads.
    Peers,
    /// Only traffic between the target and clients, including nodes.
    Clients,
}

/// What a power loss does to data that was written but not fsynced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Unsynced {
    /// All of the data is lost.
    #[default]
    Drop,
    /// A random part survives. Writes are torn at 512-byte boundaries and reordered across files.
    Torn,
    /// Schedules only: the earlier writes survive, and the later ones are lost.
    Prefix,
}

/// How a new member joins the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JoinMode {
    /// As a learner that is never promoted.
    Learner,
    /// As a learner that is promoted once it has caught up.
    #[default]
    Promoted,
    /// As a voter from the start.
    Voter,
}

/// Returns the name that files use for a value of an enum without fields.
pub fn name_in_plans(value: impl Serialize) -> String {
    let name = serde_json::to_value(value).unwrap_or_default();
    name.as_str().unwrap_or_default().to_owned()
}
