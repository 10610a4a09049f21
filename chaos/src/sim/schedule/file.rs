//! Reads schedule files, including those of versions before 0.5.0, whose faults had other names and
//! contained their target.

use anyhow::{Context as _, Result, ensure};
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{FaultKind, Percent};
use kontiki_experiment::migrate::stored_kind;
use serde_json::{Value, json};

use super::Schedule;

impl Schedule {
    /// Parses the text of a schedule file.
    ///
    /// # Errors
    /// Fails if a field is invalid, or if the simulation cannot inject a fault.
    pub fn parse(text: &str) -> Result<Self> {
        let mut file: Value = serde_json::from_str(text)?;
        let entries = file.get_mut("faults").and_then(Value::as_array_mut);
        for entry in entries.into_iter().flatten() {
            if let Some(old) = entry.get("fault").filter(|_| entry.get("where").is_none()) {
                let (fault, target) =
                    convert(old).with_context(|| format!("invalid fault {old}"))?;
                entry["fault"] = fault;
                entry["where"] = target;
            }
        }
        let schedule: Self = serde_path_to_error::deserialize(file)?;
        for (index, entry) in schedule.faults.iter().enumerate() {
            ensure!(
                entry.target.accepts(&entry.fault),
                "faults[{index}]: the simulation cannot inject {entry}"
            );
        }
        Ok(schedule)
    }
}

/// Splits a variant of an enum, which is `NAME` or `{NAME: VALUE}`.
fn variant(value: &Value) -> Option<(&str, &Value)> {
    match value {
        Value::String(name) => Some((name, &Value::Null)),
        _ => value
            .as_object()?
            .iter()
            .map(|(name, value)| (name.as_str(), value))
            .next(),
    }
}

/// Returns the fault and the target of a fault in the form before version 0.5.0.
fn convert(fault: &Value) -> Option<(Value, Value)> {
    let (name, old) = variant(fault)?;
    let mut kind = stored_kind(name)?;
    let mut target = match name {
        "power-all" | "slow" | "lossy" | "compact" | "add-member" => json!("cluster"),
        _ if old.is_u64() => json!({ "node": old }),
        _ => old.get("who").unwrap_or(old).clone(),
    };
    let millis = |key: &str| Some(old[key].as_u64()?.div_ceil(1_000));
    let duration = |key: &str| millis(key).map(HumanDuration::millis);
    let percent = |key: &str| Some(Percent::from_ppm(old[key].as_u64()?.try_into().ok()?));
    let parameters = match kind {
        _ if old.is_u64() => json!({}),
        FaultKind::PowerLoss | FaultKind::LyingFsync => match old["torn"].as_str()? {
            "nothing" => json!({ "unsynced": "drop" }),
            "sectors" => json!({ "unsynced": "torn" }),
            other => json!({ "unsynced": other }),
        },
        FaultKind::Partition => convert_cut(old, &mut target)?,
        FaultKind::Flapping => {
            let mut cut = convert_cut(&old["shape"], &mut target)?;
            cut["every"] = json!(HumanDuration::millis(old["every_ms"].as_u64()?));
            cut
        }
        FaultKind::Delay => {
            let by = millis("least_us").unwrap_or(0);
            let jitter = millis("most_us")?.saturating_sub(by);
            json!({ "by": HumanDuration::millis(by), "jitter": HumanDuration::millis(jitter) })
        }
        FaultKind::Loss if old["loss"] == 0 && name != "lossy" => {
            kind = FaultKind::Duplicate;
            json!({ "percent": percent("duplicate")? })
        }
        FaultKind::Loss => {
            json!({ "percent": percent("loss")?, "duplicate": percent("duplicate")? })
        }
        FaultKind::DiskSlow => json!({ "by": duration("by_us")? }),
        FaultKind::Overload => json!({ "cpu-wait": duration("most_us")? }),
        FaultKind::ClockJump => json!({ "ms": old["by_ms"] }),
        FaultKind::ClockDrift => json!({ "ppm": old["ppm"] }),
        FaultKind::Bandwidth => json!({ "kbytes": old["kbytes"] }),
        FaultKind::PortBlock => json!({ "port": old["port"], "direction": old["direction"] }),
        FaultKind::AddMember => json!({ "join": old }),
        _ => json!({}),
    };
    Some((json!({ kind.name(): parameters }), target))
}

/// Returns the parameters of a partition with this shape, and sets its target.
fn convert_cut(shape: &Value, target: &mut Value) -> Option<Value> {
    let (name, member) = variant(shape)?;
    *target = match name {
        "leader-in-minority" => json!("leader"),
        _ if member.is_null() => json!("cluster"),
        _ => member.clone(),
    };
    Some(match name {
        "alone" => json!({ "plane": "peers" }),
        "deaf" => json!({ "plane": "peers", "direction": "in" }),
        "mute" => json!({ "plane": "peers", "direction": "out" }),
        "clients-of" => json!({ "plane": "clients" }),
        "leader-in-minority" => json!({ "plane": "peers", "shape": "halves" }),
        shape => json!({ "plane": "peers", "shape": shape }),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Version 0.4.0 has generated these schedules. Together, they have every form of fault that a
    /// seed can select.
    const SEEDS: &str = include_str!("../../../testdata/0.4.0/seeds.jsonl");

    #[test]
    fn seeds_have_the_faults_that_the_previous_version_wrote_for_them() {
        for line in SEEDS.lines() {
            let written = Schedule::parse(line).unwrap();
            let time = Duration::from_secs(19);
            let generated = match written.knobs.nodes {
                0 => Schedule::from_seed(written.seed, time),
                nodes => Schedule::with_nodes(written.seed, time, nodes),
            };
            assert_eq!(generated.faults, written.faults, "seed {}", written.seed);
        }
    }

    fn parse_entry(fault: Value, target: Option<Value>) -> Result<String> {
        let mut file = json!(Schedule::from_seed(0, Duration::ZERO));
        file["faults"] = json!([{ "at_ms": 0, "fault": fault, "for_ms": 1 }]);
        if let Some(target) = target {
            file["faults"][0]["where"] = target;
        }
        Ok(Schedule::parse(&file.to_string())?.faults[0].to_string())
    }

    #[test]
    fn old_faults_that_only_plans_and_scenarios_have_are_converted() {
        let who = "leader";
        for (old, expected) in [
            (json!({"node-copy": 1}), "node-copy on node 1"),
            (
                json!({"lying-disk": {"who": who, "torn": "sectors"}}),
                "lying-fsync on the leader (unsynced=torn)",
            ),
            (
                json!({"lossy-member": {"who": who, "loss": 0, "duplicate": 50_000}}),
                "duplicate on the leader (percent=5)",
            ),
            (
                json!({"delayed-member": {"who": who, "least_us": 50_000, "most_us": 60_000}}),
                "delay on the leader (by=50ms, jitter=10ms)",
            ),
        ] {
            assert_eq!(parse_entry(old, None).unwrap(), expected);
        }
    }

    #[test]
    fn fault_that_the_nemesis_would_ignore_is_rejected() {
        for (fault, target) in [
            (json!({"fd-exhaustion": {}}), json!("leader")),
            (json!({"crash": {}}), json!({"node": 0})),
            (json!({"crash": {}}), json!("cluster")),
            (json!({"compact": {}}), json!("leader")),
            (json!({"loss": {"ports": [80]}}), json!("leader")),
            (json!({"partition": {}}), json!("leader")),
        ] {
            let error = parse_entry(fault, Some(target)).unwrap_err().to_string();
            assert!(error.contains("cannot inject"), "{error}");
        }
    }
}
