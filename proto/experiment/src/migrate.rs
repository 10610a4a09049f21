//! Translates the names that faults had before version 0.5.0.
//!
//! Stored Experiments, histories and schedule files have them, and so do the leases that a server of
//! version 0.4.0 sends. Each is translated where it is read. No flag, plan or new Experiment accepts
//! them.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::fault::{Fault, FaultKind};

/// Returns the fault that stored data means by `name`, which may also be its current name.
pub fn stored_kind(name: &str) -> Option<FaultKind> {
    Some(match name {
        "kill" => FaultKind::Crash,
        "pod-pause" => FaultKind::Pause,
        "node-cut" | "pod-partition" => FaultKind::Partition,
        "lossy" | "lossy-member" | "pod-loss" => FaultKind::Loss,
        "slow" | "slow-member" | "delayed-member" | "pod-delay" => FaultKind::Delay,
        "narrow-member" | "pod-bandwidth" => FaultKind::Bandwidth,
        "power" | "power-all" | "node-loss" => FaultKind::PowerLoss,
        "sync-error" | "disk-sync-error" => FaultKind::FsyncEio,
        "lying-disk" | "power-lying-disk" => FaultKind::LyingFsync,
        "slow-disk" => FaultKind::DiskSlow,
        "stalled-disk" => FaultKind::DiskStall,
        "disk-bit-rot" => FaultKind::BitRot,
        "wall-jump" => FaultKind::ClockJump,
        "drift" => FaultKind::ClockDrift,
        "busy" => FaultKind::Overload,
        "agent-kill" => FaultKind::AgentCrash,
        "runtime-kill" => FaultKind::RuntimeCrash,
        "delete-pods" => FaultKind::PodDelete,
        "drain" => FaultKind::NodeDrain,
        "stop-agents" => FaultKind::AgentPause,
        _ => return FaultKind::from_name(name),
    })
}

/// Gives the faults in the spec and status of an Experiment or ClusterExperiment their current
/// names, and returns whether that changed the object. Version 0.4.0 can still run the result.
pub fn rename_faults(experiment: &mut Value) -> bool {
    let mut is_changed = false;
    for list in ["/spec/schedule", "/status/injections"] {
        let entries = experiment.pointer_mut(list).and_then(Value::as_array_mut);
        for entry in entries.into_iter().flatten() {
            is_changed |= entry.get_mut("fault").is_some_and(rename_fault);
        }
    }
    is_changed
}

/// Renames a fault that is given as `NAME` or as `{NAME: PARAMETERS}`.
fn rename_fault(fault: &mut Value) -> bool {
    let current = |name: &str| {
        stored_kind(name)
            .map_or(name, |kind| kind.name())
            .to_owned()
    };
    let renamed = match &*fault {
        Value::String(name) => current(name).into(),
        Value::Object(forms) => forms
            .iter()
            .map(|(name, parameters)| (current(name), parameters.clone()))
            .collect(),
        _ => return false,
    };
    std::mem::replace(fault, renamed) != *fault
}

/// Deserializes the name of a fault in stored data.
///
/// # Errors
/// Fails if no version up to this one has such a fault.
pub fn deserialize_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<FaultKind, D::Error> {
    let name = String::deserialize(deserializer)?;
    stored_kind(&name).ok_or_else(|| D::Error::custom(format!("unknown fault {name:?}")))
}

pub(crate) fn deserialize_fault<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Fault, D::Error> {
    let mut fault = Value::deserialize(deserializer)?;
    rename_fault(&mut fault);
    Fault::deserialize(fault).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::lease::PodLease;
    use crate::validate::{self, Scope};

    /// Version 0.4.0 has stored and run this Experiment.
    const STORED: &str = include_str!("../testdata/experiment-0.4.0.json");

    #[test]
    fn stored_experiment_is_valid_once_its_faults_are_renamed() {
        let mut experiment: Value = serde_json::from_str(STORED).unwrap();
        let parse = |object: &Value| validate::parse(object["spec"].clone(), &Scope::Cluster);
        assert!(parse(&experiment).is_err());
        assert!(rename_faults(&mut experiment));
        let expected = [
            "pause",
            "partition",
            "loss",
            "delay",
            "bandwidth",
            "pod-delete",
        ];
        let schedule = parse(&experiment).unwrap().schedule;
        assert!(schedule.iter().map(|e| e.fault.name()).eq(expected));
        let injections = experiment["status"]["injections"].as_array().unwrap();
        assert!(
            injections
                .iter()
                .map(|i| &i["fault"])
                .eq(&expected.map(Value::from))
        );
        assert!(!rename_faults(&mut experiment));
    }

    /// An agent of version 0.4.0 accepts the current names, but rejects unknown parameters.
    #[test]
    fn leases_pass_between_this_version_and_the_previous_one() {
        for (name, parameters) in [
            ("pause", json!({})),
            ("partition", json!({"ports": [80], "direction": "both"})),
            ("loss", json!({"percent": 20, "direction": "in"})),
            ("delay", json!({"by": "100ms", "jitter": "0s"})),
            ("bandwidth", json!({"kbytes": 64})),
        ] {
            let lease = json!({
                "namespace": "default", "podUid": "1", "peerIps": [], "isConfined": true,
                "ttl": "10s", "fault": { format!("pod-{name}"): parameters },
            });
            let lease: PodLease = serde_json::from_value(lease).unwrap();
            assert_eq!(json!(lease)["fault"], json!({ name: parameters }));
        }
    }
}
