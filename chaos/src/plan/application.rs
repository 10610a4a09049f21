//! The parts of a plan that concern the user's application: its images and manifests, the faults on
//! its pods and API clients, and its probes.
//!
//! A plan file has one `schedule`. The entries with such faults are taken out of it, and run as an
//! experiment next to the faults on machines.

use std::path::{Path, PathBuf};

use kontiki_experiment::fault::{FaultKind, Mode};
use kontiki_experiment::probe::Probe;
use kontiki_experiment::spec::{self, Spec};
use kontiki_experiment::validate::{self, FieldError, Scope, explain_integer};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Plan, PlanError};

const OWN_KEYS: [&str; 3] = ["images", "manifests", "probes"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Application {
    /// Image archives, as `docker save` writes them, to load on every node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<PathBuf>,
    /// Manifest files or directories to apply. Their workloads must be ready before the first
    /// fault.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<PathBuf>,
    /// The checks of the application that decide the verdict.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<Probe>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<spec::Entry>,
    /// The directory of the plan file, in which the commands of probes run.
    #[serde(skip)]
    pub dir: Option<PathBuf>,
}

/// Where the entries of the two schedules stand in the file, so that errors can name them.
#[derive(Default)]
pub(super) struct Positions {
    machines: Vec<usize>,
    application: Vec<usize>,
}

fn renumber(error: PlanError, positions: &[usize]) -> PlanError {
    let PlanError::Field { field, reason } = error else {
        return error;
    };
    let renumbered = field.strip_prefix("schedule[").and_then(|rest| {
        let (index, rest) = rest.split_once(']')?;
        Some(format!(
            "schedule[{}]{rest}",
            positions.get(index.parse::<usize>().ok()?)?
        ))
    });
    PlanError::field(renumbered.unwrap_or(field), reason)
}

impl Positions {
    pub(super) fn of_machines(&self, error: PlanError) -> PlanError {
        renumber(error, &self.machines)
    }

    pub(super) fn of_application(&self, error: PlanError) -> PlanError {
        renumber(error, &self.application)
    }
}

impl From<FieldError> for PlanError {
    fn from(error: FieldError) -> Self {
        Self::field(error.field, error.reason)
    }
}

fn is_application_entry(entry: &Value) -> bool {
    let names = entry["fault"].as_object().into_iter().flat_map(Map::keys);
    names
        .filter_map(|name| FaultKind::from_name(name))
        .any(|kind| kind.supports(Mode::Experiment) && !kind.is_on_machines())
        || ["pods", "client"]
            .iter()
            .any(|key| entry["where"].get(key).is_some())
}

impl Application {
    pub fn is_empty(&self) -> bool {
        self.images.is_empty()
            && self.manifests.is_empty()
            && self.probes.is_empty()
            && self.schedule.is_empty()
    }

    /// Takes the application out of a plan, and expands the bare names of all faults.
    ///
    /// A plan with an application tests that application. Unless it says otherwise, it has no
    /// clients of the store, and the only check of Kontiki is that nothing panics.
    pub(super) fn extract(plan: &mut Value) -> Result<(Self, Positions), PlanError> {
        let mut positions = Positions::default();
        let Some(plan) = plan.as_object_mut() else {
            return Ok((Self::default(), positions));
        };
        let mut own: Map<_, _> = OWN_KEYS
            .iter()
            .filter_map(|key| plan.remove_entry(*key))
            .collect();
        let mut own_entries = Vec::new();
        if let Some(Value::Array(schedule)) = plan.get_mut("schedule") {
            for (position, mut entry) in std::mem::take(schedule).into_iter().enumerate() {
                validate::expand_fault_name(&mut entry);
                if is_application_entry(&entry) {
                    validate::check_fault_name(&entry)
                        .map_err(|error| error.within(&format!("schedule[{position}]")))?;
                    positions.application.push(position);
                    own_entries.push(entry);
                } else {
                    positions.machines.push(position);
                    schedule.push(entry);
                }
            }
        }
        own.insert("schedule".into(), own_entries.into());
        let application: Self =
            serde_path_to_error::deserialize(Value::Object(own)).map_err(|e| {
                let field = e.path().to_string();
                let reason = explain_integer(&field, &e.inner().to_string());
                positions.of_application(PlanError::field(field, reason))
            })?;
        if !application.is_empty() && !plan.contains_key("workload") {
            plan.insert("workload".into(), json!({"kv": {"clients": 0}}));
            if let Value::Object(expect) = plan.entry("expect").or_insert_with(|| json!({})) {
                expect
                    .entry("checks")
                    .or_insert_with(|| json!(["panic", "converge", "coverage"]));
            }
        }
        Ok((application, positions))
    }

    /// Makes the paths absolute, starting from the directory of the plan file, and checks that they
    /// exist.
    pub(super) fn resolve_paths(&mut self, plan_file: &Path) -> Result<(), PlanError> {
        for (key, paths) in [
            ("images", &mut self.images),
            ("manifests", &mut self.manifests),
        ] {
            for (index, path) in paths.iter_mut().enumerate() {
                *path = crate::manifests::resolve(plan_file, path).map_err(|error| {
                    PlanError::field(format!("{key}[{index}]"), format!("{error:#}"))
                })?;
            }
        }
        self.dir = crate::manifests::resolve(plan_file, ".".as_ref())
            .ok()
            .filter(|_| !self.is_empty());
        Ok(())
    }
}

impl Plan {
    /// Returns the experiment that runs next to the faults on machines.
    pub fn experiment(&self) -> Spec {
        Spec {
            schedule: self.application.schedule.clone(),
            probes: self.application.probes.clone(),
            duration: Some(self.duration),
            seed: Some(self.seed),
            cron: None,
        }
    }

    pub(super) fn validate_application(&self) -> Result<(), PlanError> {
        if self.has_real_containers() && self.topology.nodes == 0 {
            return Err(PlanError::field(
                "topology.nodes",
                "real containers need at least one node",
            ));
        }
        if !self.has_real_containers() && !self.application.is_empty() {
            let reason =
                "must be cri in a plan with manifests, probes, or faults on pods or clients";
            return Err(PlanError::field("topology.runtime", reason));
        }
        Ok(validate::validate(&self.experiment(), &Scope::Plan)?)
    }
}

/// Returns the JSON schema of plan files.
pub(super) fn plan_schema() -> Value {
    let mut schema = schemars::schema_for!(Plan).to_value();
    let mut own = schemars::schema_for!(Application).to_value();
    for key in OWN_KEYS {
        schema["properties"][key] = own["properties"][key].take();
    }
    let entries = &mut schema["properties"]["schedule"]["items"];
    *entries = json!({ "anyOf": [entries.take(), own["properties"]["schedule"]["items"].take()] });
    if let (Value::Object(all), Value::Object(more)) = (&mut schema["$defs"], own["$defs"].take()) {
        all.extend(more);
    }
    schema
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: &str = "
name: mixed
topology: {servers: 1}
probes: [{name: web, check: {tcp: {service: web, port: 80}}}]
schedule:
  - {fault: pause, where: {pods: {selector: app=web}}}
  - {fault: power-loss, where: any-node, when: {at: 5s}}
  - {fault: {loss: {percent: 10}}, where: {pods: {}}}
";

    #[test]
    fn one_schedule_holds_faults_on_pods_and_on_machines() {
        let plan = Plan::parse(PLAN).unwrap();
        assert_eq!(
            (plan.schedule.len(), plan.application.schedule.len()),
            (1, 2)
        );
        assert!(plan.has_real_containers());
        assert_eq!(plan.workload.kv.clients, 0);
        assert_eq!(Plan::parse(&plan.to_yaml().unwrap()).unwrap(), plan);
    }

    #[test]
    fn errors_count_the_entries_as_the_file_does() {
        for (from, to, expected) in [
            (
                "percent: 10",
                "percent: 100",
                "schedule[2].fault.loss.percent: ",
            ),
            ("percent: 10", "share: 10", "schedule[2].fault.loss.share: "),
            (
                "any-node",
                "{pods: {}}",
                "schedule[1].fault: \"power-loss\" is not a fault on pods",
            ),
            ("at: 5s", "at: 5", "schedule[1].when.at: "),
            ("any-node", "{node: 9}", "schedule[1].where: "),
            (
                "servers: 1",
                "servers: 1, runtime: hollow",
                "schedule[1].where: power-loss must",
            ),
        ] {
            let error = Plan::parse(&PLAN.replace(from, to))
                .unwrap_err()
                .to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
